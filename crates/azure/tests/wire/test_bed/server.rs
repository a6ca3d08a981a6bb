//! A scripted HTTP/1.1 server that controls every byte of its responses.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;

const HEADER_BYTES_MAX: usize = 128 * 1_024;

/// The server's reaction to one request.
#[derive(Debug, Clone)]
pub enum Action {
    /// Responds and keeps the connection open.
    Respond { status: u16, headers: Vec<(String, String)>, body: Vec<u8> },
    /// Responds, then closes the connection without a `Connection: close` header.
    RespondAndClose { status: u16, body: Vec<u8> },
    /// Responds, then resets the connection after [`ScriptedServer::release`].
    RespondAndReset { status: u16, body: Vec<u8> },
    /// Writes raw bytes and closes the connection.
    Bytes(Vec<u8>),
    /// Writes raw bytes and leaves the connection open.
    BytesAndStall(Vec<u8>),
    /// Streams a chunked body that never ends.
    Endless,
    /// Closes the connection without responding.
    Close,
    /// Waits for [`ScriptedServer::release`], then responds with status 200 and `{}`.
    Wait,
}

pub fn json(status: u16, body: impl AsRef<[u8]>) -> Action {
    let headers = vec![("content-type".into(), "application/json; charset=utf-8".into())];
    Action::Respond { status, headers, body: body.as_ref().to_vec() }
}

impl Action {
    pub fn with_header(mut self, name: &str, value: &str) -> Self {
        match &mut self {
            Self::Respond { headers, .. } => headers.push((name.into(), value.into())),
            other => panic!("{other:?} has no headers"),
        }
        self
    }
}

#[derive(Debug, Clone, Default)]
pub struct RecordedRequest {
    pub method: String,
    pub path: String,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl RecordedRequest {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }
}

/// Computes the action for each request, instead of a script.
type RequestHandler = Box<dyn Fn(&RecordedRequest) -> Action + Send + Sync>;

struct Script {
    actions: Mutex<VecDeque<Action>>,
    handler: Option<RequestHandler>,
    requests: Mutex<Vec<RecordedRequest>>,
    count: watch::Sender<usize>,
    release: Semaphore,
    resets: bool,
    connections: Mutex<ConnectionCounts>,
}

#[derive(Debug, Default, Clone, Copy)]
pub struct ConnectionCounts {
    pub opened: usize,
    pub open: usize,
    pub peak: usize,
}

pub struct ScriptedServer {
    address: SocketAddr,
    script: Arc<Script>,
}

struct OpenConnection(Arc<Script>);

impl OpenConnection {
    fn new(script: &Arc<Script>) -> Self {
        let mut connections = script.connections.lock();
        connections.opened += 1;
        connections.open += 1;
        connections.peak = connections.peak.max(connections.open);
        Self(Arc::clone(script))
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.lock().open -= 1;
    }
}

impl ScriptedServer {
    pub async fn plain() -> Self {
        Self::start(None, None, false).await
    }

    /// Starts a server that closes connections with a TCP reset.
    pub async fn resetting() -> Self {
        Self::start(None, None, true).await
    }

    pub async fn tls(acceptor: TlsAcceptor) -> Self {
        Self::start(Some(acceptor), None, false).await
    }

    pub async fn with_handler(
        acceptor: TlsAcceptor,
        handler: impl Fn(&RecordedRequest) -> Action + Send + Sync + 'static,
    ) -> Self {
        Self::start(Some(acceptor), Some(Box::new(handler)), false).await
    }

    async fn start(acceptor: Option<TlsAcceptor>, handler: Option<RequestHandler>, resets: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let script = Arc::new(Script {
            actions: Mutex::default(),
            handler,
            requests: Mutex::default(),
            count: watch::Sender::new(0),
            release: Semaphore::new(0),
            resets,
            connections: Mutex::default(),
        });
        let task_script = Arc::clone(&script);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (script, acceptor) = (Arc::clone(&task_script), acceptor.clone());
                if resets {
                    // A zero linger time turns a close into a reset.
                    socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO)).unwrap();
                }
                tokio::spawn(async move {
                    let _open = OpenConnection::new(&script);
                    match acceptor {
                        None => serve(socket, &script).await,
                        Some(acceptor) => {
                            if let Ok(tls) = acceptor.accept(socket).await {
                                serve(tls, &script).await;
                            }
                        }
                    }
                });
            }
        });
        Self { address, script }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Appends to the script. Requests beyond its end receive status 599.
    pub fn enqueue(&self, actions: impl IntoIterator<Item = Action>) {
        self.script.actions.lock().extend(actions);
    }

    pub fn requests(&self) -> Vec<RecordedRequest> {
        self.script.requests.lock().clone()
    }

    /// Returns and clears the recorded requests.
    pub fn take_requests(&self) -> Vec<RecordedRequest> {
        std::mem::take(&mut self.script.requests.lock())
    }

    pub fn connections(&self) -> ConnectionCounts {
        *self.script.connections.lock()
    }

    /// Waits until the server has received `count` requests in total.
    pub async fn wait_for_requests(&self, count: usize) {
        self.script.count.subscribe().wait_for(|received| *received >= count).await.unwrap();
    }

    /// Unblocks `count` waiting actions.
    pub fn release(&self, count: usize) {
        self.script.release.add_permits(count);
    }
}

async fn serve<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, script: &Script) {
    let mut buffer = Vec::new();
    while let Some(request) = read_request(&mut stream, &mut buffer).await {
        let computed = script.handler.as_ref().map(|handler| handler(&request));
        script.requests.lock().push(request);
        let action = computed.or_else(|| script.actions.lock().pop_front());
        script.count.send_modify(|count| *count += 1);
        let action = action.unwrap_or_else(|| json(599, "{\"message\":\"the script is exhausted\"}"));
        if !perform(&mut stream, action, script).await {
            if !script.resets {
                let _ = stream.shutdown().await;
            }
            return;
        }
    }
}

/// Performs an action. Returns `false` if the connection must close.
async fn perform<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, action: Action, script: &Script) -> bool {
    match action {
        Action::Respond { status, headers, body } => {
            stream.write_all(&encode_response(status, &headers, &body)).await.is_ok()
        }
        Action::RespondAndClose { status, body } => {
            let headers = [("content-type".to_owned(), "application/json".to_owned())];
            let _ = stream.write_all(&encode_response(status, &headers, &body)).await;
            false
        }
        Action::RespondAndReset { status, body } => {
            let headers = [("content-type".to_owned(), "application/json".to_owned())];
            let _ = stream.write_all(&encode_response(status, &headers, &body)).await;
            script.release.acquire().await.unwrap().forget();
            false
        }
        Action::Bytes(bytes) => {
            let _ = stream.write_all(&bytes).await;
            false
        }
        Action::BytesAndStall(bytes) => {
            let _ = stream.write_all(&bytes).await;
            let _ = stream.flush().await;
            let mut rest = [0; 64];
            // Wait for the client to disconnect.
            while stream.read(&mut rest).await.is_ok_and(|read| read > 0) {}
            false
        }
        Action::Endless => {
            let head =
                b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
            let mut chunk = b"10000\r\n".to_vec();
            chunk.extend(vec![b' '; 0x10000]);
            chunk.extend(b"\r\n");
            if stream.write_all(head).await.is_ok() {
                while stream.write_all(&chunk).await.is_ok() {}
            }
            false
        }
        Action::Close => false,
        Action::Wait => {
            script.release.acquire().await.unwrap().forget();
            let headers = [("content-type".to_owned(), "application/json".to_owned())];
            stream.write_all(&encode_response(200, &headers, b"{}")).await.is_ok()
        }
    }
}

fn encode_response(status: u16, headers: &[(String, String)], body: &[u8]) -> Vec<u8> {
    let mut bytes = format!("HTTP/1.1 {status} Scripted\r\n").into_bytes();
    for (name, value) in headers {
        bytes.extend(format!("{name}: {value}\r\n").into_bytes());
    }
    if status != 204 {
        bytes.extend(format!("content-length: {}\r\n", body.len()).into_bytes());
    }
    bytes.extend(b"\r\n");
    bytes.extend(body);
    bytes
}

async fn read_request<S: AsyncRead + Unpin>(stream: &mut S, buffer: &mut Vec<u8>) -> Option<RecordedRequest> {
    let end = loop {
        if let Some(position) = buffer.windows(4).position(|window| window == b"\r\n\r\n") {
            break position;
        }
        assert!(buffer.len() < HEADER_BYTES_MAX, "request headers are too long");
        if stream.read_buf(buffer).await.ok()? == 0 {
            return None;
        }
    };
    let head = String::from_utf8(buffer.drain(..end + 4).collect()).ok()?;
    let mut lines = head.split("\r\n");
    let mut first = lines.next()?.split(' ');
    let (method, path) = (first.next()?.to_owned(), first.next()?.to_owned());
    let headers: BTreeMap<String, String> = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .collect();
    let length: usize = headers.get("content-length").map_or(0, |text| text.parse().unwrap());
    while buffer.len() < length {
        if stream.read_buf(buffer).await.ok()? == 0 {
            return None;
        }
    }
    let body = buffer.drain(..length).collect();
    Some(RecordedRequest { method, path, headers, body })
}
