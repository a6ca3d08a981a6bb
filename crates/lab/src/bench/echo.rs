//! A minimal gRPC service that returns one recorded response to every call.
//!
//! It shows the throughput of tonic alone on this machine. Like a node, it runs in its own process. It either
//! decodes and encodes the messages, as a real service must, or only transfers their bytes.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::task::{Context, Poll};

use berth_client::v1;
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::screen::Screen;
use berth_proto::RawCodec;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::CommandFuture;

/// The service responds at every path. Older builds respond only at this one.
pub const ECHO_PATH: &str = "/berth.bench.Echo/Call";
// These four limits match those of a node.
const STREAMS_MAX: u32 = 256;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 2 << 20;
const REQUEST_BYTES_MAX: usize = 4 << 20;

const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Message handling of the echo service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EchoMode {
    /// Decode and encode protobuf messages
    Messages,
    /// Transfer bytes without decoding
    Bytes,
}

/// The RPC that the echo service imitates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EchoMethod {
    /// `Lookup`
    Lookup,
    /// `BatchLookup`
    BatchLookup,
}

/// Flags of the hidden command.
#[derive(Debug, Args)]
pub struct EchoArgs {
    /// Message handling
    #[arg(long, value_enum)]
    echoed: EchoMode,
    /// RPC to imitate
    #[arg(long, value_enum)]
    method: EchoMethod,
    /// Size in bytes of the response to read from stdin
    #[arg(long)]
    answer_bytes: usize,
}

/// Reads the response from stdin and prints the listen address. Serves until the parent closes stdin.
pub fn serve(args: EchoArgs, screen: &mut Screen) -> CommandFuture<'_> {
    Box::pin(serve_until_parent_exits(args, screen))
}

async fn serve_until_parent_exits(args: EchoArgs, screen: &mut Screen) -> Result<u8, Failure> {
    if args.answer_bytes > RESPONSE_BYTES_MAX {
        return Err(Failure::usage(format!(
            "--answer-bytes is {}; at most {RESPONSE_BYTES_MAX} are allowed",
            args.answer_bytes
        )));
    }
    let mut response = vec![0; args.answer_bytes];
    std::io::stdin().lock().read_exact(&mut response).map_err(start_failure)?;
    let echo = EchoService::new(args.echoed, args.method, response.into())
        .map_err(|error| Failure::refused(format!("cannot decode the recorded response: {error}")))?;
    let listener = TcpListener::bind("127.0.0.1:0").await.map_err(start_failure)?;
    let address = listener.local_addr().map_err(start_failure)?;
    writeln!(screen.stdout(), "{address}")?;
    screen.flush()?;
    let (exit_sender, parent_exited) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        // Both EOF and a read error mean that the parent has exited.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = exit_sender.send(());
    });
    let incoming = tokio_stream::StreamExt::map(TcpListenerStream::new(listener), |socket| {
        socket.and_then(|socket| socket.set_nodelay(true).map(|()| socket))
    });
    let serving = tonic::transport::Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_with_incoming(echo, incoming);
    tokio::select! {
        served = serving => served.map_err(|e| Failure::refused(format!("the echo service failed: {e}")))?,
        _ = parent_exited => {}
    }
    Ok(EXIT_DONE)
}

/// Holds the recorded response in the form that its codec needs.
#[derive(Debug, Clone)]
enum EchoService {
    Bytes(Arc<Bytes>),
    Lookup(Arc<v1::LookupResponse>),
    BatchLookup(Arc<v1::BatchLookupResponse>),
}

impl EchoService {
    fn new(echoed: EchoMode, method: EchoMethod, response: Bytes) -> Result<Self, prost::DecodeError> {
        Ok(match (echoed, method) {
            (EchoMode::Bytes, _) => Self::Bytes(Arc::new(response)),
            (EchoMode::Messages, EchoMethod::Lookup) => Self::Lookup(Arc::new(Message::decode(response)?)),
            (EchoMode::Messages, EchoMethod::BatchLookup) => {
                Self::BatchLookup(Arc::new(Message::decode(response)?))
            }
        })
    }
}

impl tonic::codegen::Service<http::Request<Body>> for EchoService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self {
            Self::Bytes(response) => respond(RawCodec, response, request),
            Self::Lookup(response) => {
                respond(ProstCodec::<_, v1::LookupRequest>::default(), response, request)
            }
            Self::BatchLookup(response) => {
                respond(ProstCodec::<_, v1::BatchLookupRequest>::default(), response, request)
            }
        }
    }
}

fn respond<C>(
    codec: C,
    response: &Arc<C::Encode>,
    request: http::Request<Body>,
) -> BoxFuture<'static, Result<http::Response<Body>, !>>
where
    C: Codec + Send + 'static,
    C::Encode: Clone + Send + Sync + 'static,
    C::Decode: Send + 'static,
{
    let response = FixedResponse(Arc::clone(response));
    Box::pin(async move {
        let mut grpc = tonic::server::Grpc::new(codec).max_decoding_message_size(REQUEST_BYTES_MAX);
        Ok(grpc.unary(response, request).await)
    })
}

struct FixedResponse<T>(Arc<T>);

impl<R, T: Clone> UnaryService<R> for FixedResponse<T> {
    type Response = T;
    type Future = std::future::Ready<Result<Response<T>, Status>>;

    fn call(&mut self, _: Request<R>) -> Self::Future {
        std::future::ready(Ok(Response::new(T::clone(&self.0))))
    }
}

/// The echo service as a child process, which is killed on drop.
pub struct EchoProcess {
    child: Child,
    /// The child exits when this pipe closes.
    _stdin: Option<ChildStdin>,
    address: String,
}

impl EchoProcess {
    /// Runs `berth bench-echo` with the given `berth` binary.
    pub fn start(
        binary: &Path,
        echoed: EchoMode,
        method: EchoMethod,
        response: &[u8],
    ) -> Result<Self, Failure> {
        let mut child = Command::new(binary)
            .arg("bench-echo")
            .args(["--echoed", &flag_value(&echoed)])
            .args(["--method", &flag_value(&method)])
            .args(["--answer-bytes", &response.len().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .map_err(start_failure)?;
        let mut stdin = child.stdin.take();
        stdin.as_mut().map(|stdin| stdin.write_all(response)).transpose().map_err(start_failure)?;
        let mut line = String::new();
        let read = child.stdout.take().map(|stdout| BufReader::new(stdout).read_line(&mut line));
        read.transpose().map_err(start_failure)?;
        let address = line.trim().to_owned();
        let echo = Self { child, _stdin: stdin, address };
        if echo.address.is_empty() {
            return Err(Failure::refused("the echo service exited during startup"));
        }
        Ok(echo)
    }

    pub fn address(&self) -> &str {
        &self.address
    }
}

pub(super) fn start_failure(error: std::io::Error) -> Failure {
    Failure::refused(format!("cannot start the echo service: {error}"))
}

fn flag_value(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Drop for EchoProcess {
    fn drop(&mut self) {
        // The child may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
