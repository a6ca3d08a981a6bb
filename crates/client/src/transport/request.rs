//! Requests and responses whose message types are erased, so that the retry loop and tonic's client are compiled
//! once for all methods.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::method::{HasHeader, Kind, Method, MethodInfo};
use berth_proto::v1;
use futures_util::future::BoxFuture;
use http::uri::PathAndQuery;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use prost::{DecodeError, EncodeError, Message};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};
use tower::ServiceExt as _;

use crate::error::Error;
use crate::transport::channel::Channel;
use crate::transport::node::Tolerance;
use crate::transport::trust::TRUST;

type Attempt = Result<Response<AnyResponse>, Status>;
type OpenStream = dyn Fn(Channel, tonic::Request<()>) -> BoxFuture<'static, Attempt> + Send + Sync;

/// A request that can be sent more than once.
pub(crate) struct Request {
    /// Identifies the call in traces.
    pub(crate) name: &'static str,
    pub(crate) if_superseded: IfSuperseded,
    /// The caller may stop reading the stream. It then needs its own connection, or it would fill the flow-control
    /// window that lookups share.
    pub(crate) may_stall: bool,
    /// False if a second copy of a slow read would cost a node too much.
    pub(crate) may_hedge: bool,
    /// True for a lookup that a node can answer without a quorum.
    pub(crate) is_weak: bool,
    pub(crate) tolerance: Tolerance,
    /// How recently a node must have named the chosen cluster to get this request. It is `None` if every answer names
    /// its cluster, and the call changes nothing.
    pub(crate) trust: Option<Duration>,
    pub(crate) last_heard: LastHeard,
    payload: Payload,
}

/// When a part of a unary response last arrived.
#[derive(Clone, Default)]
pub(crate) struct LastHeard(Arc<Mutex<Option<Instant>>>);

impl LastHeard {
    pub(crate) fn is_within(&self, time: Duration) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < time)
    }

    fn set(&self, at: Option<Instant>) {
        *self.0.lock() = at;
    }

    fn observe(self, response: http::Response<Body>) -> http::Response<Body> {
        self.set(Some(Instant::now()));
        let observe_frame = move |frame| {
            self.set(Some(Instant::now()));
            frame
        };
        response.map(|body| Body::new(body.map_frame(observe_frame)))
    }
}

enum Payload {
    Unary(&'static MethodInfo, AnyMessage, AnyCodec),
    Stream(Box<OpenStream>),
}

/// How the retry loop treats the response of a node that a restore has superseded.
#[derive(Debug, Clone, Copy)]
pub(crate) enum IfSuperseded {
    /// The loop returns it, and its caller decides.
    Return,
    /// The loop tries another node.
    Retry,
    /// The restored data may include the write, so its outcome is unknown.
    Unknown,
}

impl Request {
    pub(crate) fn new<M: Method>(message: M) -> Self {
        Self::unary::<M::Response>(&M::INFO, message)
    }

    /// Creates a request for a method that responds with an `R`.
    pub(crate) fn unary<R: Message + Default + HasHeader>(
        method: &'static MethodInfo,
        message: impl Message + 'static,
    ) -> Self {
        let codec = AnyCodec(|buffer| Ok(AnyResponse::new(R::decode(buffer)?)));
        let if_superseded = match method.kind {
            Kind::Read | Kind::Lookup => IfSuperseded::Return,
            Kind::Leader => IfSuperseded::Retry,
            Kind::Write | Kind::Admin => IfSuperseded::Unknown,
        };
        let trust = match method.kind {
            Kind::Lookup => None,
            Kind::Read if method.path == v1::StatusRequest::INFO.path => None,
            // Only an error does not name its cluster.
            Kind::Read => Some(Duration::MAX),
            Kind::Leader | Kind::Write | Kind::Admin => Some(TRUST),
        };
        let tolerance = Tolerance::of(&message);
        let payload = Payload::Unary(method, AnyMessage(Arc::new(message)), codec);
        Self {
            name: method.request_type,
            if_superseded,
            may_stall: false,
            may_hedge: true,
            is_weak: false,
            tolerance,
            trust,
            last_heard: LastHeard::default(),
            payload,
        }
    }

    /// Creates a request for a streaming method. Each attempt calls `open` with its metadata.
    pub(crate) fn stream<R: HasHeader, F>(
        name: &'static str,
        open: impl Fn(Channel, tonic::Request<()>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Response<R>, Status>> + Send + 'static,
    {
        let open: Box<OpenStream> = Box::new(move |channel, metadata| {
            let opening = open(channel, metadata);
            Box::pin(async move { Ok(opening.await?.map(AnyResponse::new)) })
        });
        Self {
            name,
            if_superseded: IfSuperseded::Return,
            may_stall: false,
            may_hedge: true,
            is_weak: false,
            tolerance: Tolerance::Current,
            trust: Some(TRUST),
            last_heard: LastHeard::default(),
            payload: Payload::Stream(open),
        }
    }

    /// Like [`Request::stream`], for a call that consumes its input and makes only one attempt.
    pub(crate) fn stream_once<R: HasHeader, F>(
        name: &'static str,
        open: impl FnOnce(Channel, tonic::Request<()>) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Response<R>, Status>> + Send + 'static,
    {
        let open = Mutex::new(Some(open));
        Self::stream(name, move |channel, metadata| {
            let opening = open.lock().take().map(|open| open(channel, metadata));
            async move { opening.ok_or_else(|| Status::internal("the stream was opened twice"))?.await }
        })
    }

    pub(crate) fn without_hedge(self) -> Self {
        Self { may_hedge: false, ..self }
    }

    pub(crate) fn retry_if_superseded(self) -> Self {
        Self { if_superseded: IfSuperseded::Retry, ..self }
    }

    /// Returns the size of a unary request, or 0 for a stream.
    pub(crate) fn bytes(&self) -> usize {
        match &self.payload {
            Payload::Unary(_, message, _) => message.0.bytes(),
            Payload::Stream(_) => 0,
        }
    }

    pub(crate) async fn send(&self, channel: Channel, metadata: tonic::Request<()>) -> Attempt {
        match &self.payload {
            Payload::Unary(method, message, codec) => {
                let last_heard = self.last_heard.clone();
                let channel = channel.map_response(|response| last_heard.observe(response));
                let mut grpc = tonic::client::Grpc::new(channel)
                    .max_encoding_message_size(method.request_bytes_max)
                    .max_decoding_message_size(method.response_bytes_max);
                grpc.ready()
                    .await
                    .map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
                let path = PathAndQuery::from_static(method.path);
                let response = grpc.unary(metadata.map(|()| message.clone()), path, *codec).await;
                self.last_heard.set(None);
                response
            }
            Payload::Stream(open) => open(channel, metadata).await,
        }
    }
}

/// A write. Its request ID is separate, because the client may have to replace it.
pub(crate) struct Write {
    /// Empty if the client generates the ID.
    pub(crate) request_id: String,
    pub(crate) validate_only: bool,
    pub(crate) with_id: Box<dyn Fn(&str) -> Request + Send + Sync>,
}

impl Write {
    pub(crate) fn new<M: Method>(mut message: M) -> Self {
        let fields = message.write_fields().map(|(id, validate_only)| (std::mem::take(id), validate_only));
        let (request_id, validate_only) = fields.unwrap_or_default();
        let with_id = Box::new(move |id: &str| {
            let mut message = message.clone();
            if let Some((field, _)) = message.write_fields() {
                id.clone_into(field);
            }
            Request::new(message)
        });
        Self { request_id, validate_only, with_id }
    }
}

/// Removes the timeout, which must apply only to opening the stream and not to the whole call.
pub(crate) fn stream_request<Q>(mut metadata: tonic::Request<()>, messages: Q) -> tonic::Request<Q> {
    metadata.metadata_mut().remove("grpc-timeout");
    metadata.map(|()| messages)
}

/// A decoded message, or an open stream.
pub(crate) struct AnyResponse {
    message: Box<dyn HasHeader>,
    /// The retry loop fills this in.
    pub(crate) metadata: MetadataMap,
}

impl AnyResponse {
    fn new(message: impl HasHeader) -> Self {
        Self { message: Box::new(message), metadata: MetadataMap::new() }
    }

    pub(crate) fn header(&self) -> Option<&v1::ResponseHeader> {
        self.message.header()
    }

    /// `R` must be the response type that the [`Request`] was created with.
    pub(crate) fn downcast<R: HasHeader>(self) -> Result<R, Error> {
        let response: Box<dyn Any> = self.message;
        match response.downcast() {
            Ok(response) => Ok(*response),
            Err(_) => Err(Error::Protocol { problem: "the response has an unexpected type".to_owned() }),
        }
    }
}

/// Attempts share the message, and each encodes it straight into its send buffer.
#[derive(Clone)]
struct AnyMessage(Arc<dyn Encode>);

trait Encode: Send + Sync {
    fn bytes(&self) -> usize;
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), EncodeError>;
}

impl<M: Message> Encode for M {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), EncodeError> {
        self.encode(buffer)
    }
}

/// Decodes within the attempt, so that a damaged response is retried like any other failure.
#[derive(Clone, Copy)]
struct AnyCodec(fn(&mut DecodeBuf<'_>) -> Result<AnyResponse, DecodeError>);

impl Codec for AnyCodec {
    type Encode = AnyMessage;
    type Decode = AnyResponse;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.encode_into(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for AnyCodec {
    type Item = AnyResponse;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<AnyResponse>, Status> {
        self.0(buffer).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
