//! Makes gRPC calls on behalf of one HTTP request.
//!
//! A request that is not a GET names the call that it intends. If it fails earlier, or makes other calls first, the
//! transport authorizes the intended call. A refusal therefore has one audit line, which names that call.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use berth_proto::convert::ACTOR_KEY;
use berth_proto::method::{Caller, Method};
use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri};
use http_body_util::BodyExt;
use prost::Message;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::problem::Problem;
use crate::{Refusal, Transport};

/// Size of the gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
pub(crate) const TIMEOUT_HEADER: &str = "berth-timeout-ms";
pub(crate) const TIMEOUT_MS_MAX: u32 = 3_600_000;
/// Maximum length of an HTTP method and path in the audit log.
const REQUEST_CHARS_MAX: usize = 256;
/// The only request headers that reach the gRPC layers.
static COPIED_HEADERS: [HeaderName; 5] = [
    AUTHORIZATION,
    HeaderName::from_static(berth_auth::TOKEN_HEADER),
    HeaderName::from_static(ACTOR_KEY),
    HeaderName::from_static("traceparent"),
    HeaderName::from_static("tracestate"),
];

#[derive(Clone)]
pub(crate) struct Rpc {
    pub(crate) transport: Arc<dyn Transport>,
    headers: HeaderMap,
    method: http::Method,
    uri: Uri,
    intent: Option<Arc<Intent>>,
}

struct Intent {
    path: &'static str,
    /// True once the call is made or its refusal is recorded.
    is_settled: AtomicBool,
    /// A handler may ignore the failure of an earlier call. Its later calls then get the same refusal.
    denial: OnceLock<Problem>,
}

impl Rpc {
    pub(crate) fn new(transport: Arc<dyn Transport>, request: &Request<Body>) -> Self {
        let from = request.headers();
        let mut headers = HeaderMap::with_capacity(4);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers
            .extend(COPIED_HEADERS.iter().filter_map(|name| Some((name.clone(), from.get(name)?.clone()))));
        Self {
            transport,
            headers,
            method: request.method().clone(),
            uri: request.uri().clone(),
            intent: None,
        }
    }

    pub(crate) fn intending(self, path: Option<&'static str>) -> Self {
        Self {
            intent: path.map(|path| {
                Arc::new(Intent { path, is_settled: AtomicBool::new(false), denial: OnceLock::new() })
            }),
            ..self
        }
    }

    pub(crate) fn with_authorization(mut self, header: HeaderValue) -> Self {
        self.headers.insert(AUTHORIZATION, header);
        self
    }

    pub(crate) fn with_timeout_of(self, headers: &HeaderMap) -> Result<Self, Problem> {
        let Some(timeout) = headers.get(TIMEOUT_HEADER) else { return Ok(self) };
        match timeout.to_str().unwrap_or_default().parse() {
            Ok(millis @ 1..=TIMEOUT_MS_MAX) => Ok(self.with_timeout(millis)),
            _ => Err(Problem::invalid(
                TIMEOUT_HEADER,
                format_args!("{timeout:?} is not a number of milliseconds from 1 to {TIMEOUT_MS_MAX}"),
            )),
        }
    }

    pub(crate) fn with_timeout(mut self, millis: u32) -> Self {
        if let Ok(value) = HeaderValue::try_from(format!("{millis}m")) {
            self.headers.insert("grpc-timeout", value);
        }
        self
    }

    pub(crate) async fn call<M: Method>(&self, request: M) -> Result<M::Response, Problem> {
        decode(self.unary(M::INFO.path, encode(&[request])).await?)
    }

    /// Calls a method that returns one message.
    pub(crate) async fn call_at<R: Message + Default>(
        &self,
        path: &'static str,
        requests: &[impl Message],
    ) -> Result<R, Problem> {
        decode(self.unary(path, encode(requests)).await?)
    }

    /// The future is boxed, so that its state is not part of every handler.
    #[inline(never)]
    fn unary(&self, path: &'static str, messages: Bytes) -> BoxFuture<'_, Result<Bytes, Problem>> {
        Box::pin(async move { self.open(path, messages).await?.only_message().await })
    }

    /// Calls a method that returns a stream.
    pub(crate) async fn stream(
        &self,
        path: &'static str,
        requests: &[impl Message],
    ) -> Result<Responses, Problem> {
        self.open(path, encode(requests)).await
    }

    async fn open(&self, path: &'static str, messages: Bytes) -> Result<Responses, Problem> {
        if let Some(denial) = self.intent.as_ref().and_then(|intent| intent.denial.get()) {
            return Err(denial.clone());
        }
        match self.unsettled() {
            Some(intent) if intent.path == path => self.settle(),
            Some(intent) => {
                if let Err(denial) = self.probe(intent.path, None).await {
                    return Err(intent.denial.get_or_init(|| denial).clone());
                }
            }
            None => {}
        }
        let (parts, body) = self.transport.call(self.request(path, messages)).await.into_parts();
        Ok(Responses { is_complete: has_ended(&parts.headers)?, body, unread: Bytes::new() })
    }

    /// Records a request that no caller may send.
    pub(crate) async fn forbid(&self, problem: Problem) -> Problem {
        let path = self.unsettled().map_or("/", |intent| intent.path);
        // If the credential is invalid too, that refusal is recorded instead.
        let _ = self.probe(path, Some(self.refusal(&problem, true))).await;
        problem
    }

    /// Records a request that was invalid before its call. A missing credential or role takes precedence over `problem`.
    pub(crate) async fn fail(&self, problem: Problem) -> Problem {
        let is_invalid =
            problem.status().is_client_error() && problem.status() != StatusCode::TOO_MANY_REQUESTS;
        match self.unsettled().filter(|_| is_invalid) {
            Some(intent) => {
                self.probe(intent.path, Some(self.refusal(&problem, false))).await.err().unwrap_or(problem)
            }
            None => problem,
        }
    }

    fn refusal(&self, problem: &Problem, is_forbidden: bool) -> Refusal {
        let request = format!("{:.REQUEST_CHARS_MAX$}", format!("{} {}", self.method, self.uri.path()));
        Refusal { request, reason: problem.reason.clone(), message: problem.detail.clone(), is_forbidden }
    }

    /// The future is boxed, so that its state is not part of every call.
    fn probe(&self, path: &'static str, refusal: Option<Refusal>) -> BoxFuture<'_, Result<(), Problem>> {
        Box::pin(async move {
            let is_refusal = refusal.is_some();
            let Some(response) = self.transport.probe(self.request(path, Bytes::new()), refusal) else {
                return Ok(());
            };
            let result = has_ended(response.await.headers());
            if is_refusal || result.is_err() {
                self.settle();
            }
            result.map(drop).map_err(Problem::from)
        })
    }

    fn unsettled(&self) -> Option<&Intent> {
        self.intent.as_deref().filter(|intent| !intent.is_settled.load(Ordering::Relaxed))
    }

    fn settle(&self) {
        if let Some(intent) = &self.intent {
            intent.is_settled.store(true, Ordering::Relaxed);
        }
    }

    fn request(&self, path: &'static str, messages: Bytes) -> Request<Bytes> {
        let mut request = Request::new(messages);
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = Uri::from_static(path);
        *request.headers_mut() = self.headers.clone();
        request
    }
}

/// Returns the path of the call that takes the request `M`.
pub(crate) const fn path<M: Method>() -> &'static str {
    M::INFO.path
}

impl Caller for Rpc {
    type Error = Problem;

    fn call<M: Method>(&self, request: M) -> impl Future<Output = Result<M::Response, Problem>> + Send {
        Self::call(self, request)
    }

    fn missing(_: &str) -> Problem {
        Problem::incomplete()
    }
}

/// The response messages of a call.
pub(crate) struct Responses {
    body: Body,
    unread: Bytes,
    is_complete: bool,
}

impl Responses {
    /// Returns `None` after a successful end.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Problem> {
        self.next_bytes().await?.map(decode).transpose()
    }

    /// Also reads the status, so that the call's metrics show it as complete.
    async fn only_message(mut self) -> Result<Bytes, Problem> {
        let message = self.next_bytes().await?.ok_or_else(Problem::incomplete)?;
        self.next_bytes().await.map(|_| message)
    }

    async fn next_bytes(&mut self) -> Result<Option<Bytes>, Problem> {
        loop {
            if let [_, a, b, c, d, rest @ ..] = &*self.unread
                && let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize
                && length <= rest.len()
            {
                self.unread.advance(PREFIX_BYTES);
                return Ok(Some(self.unread.split_to(length)));
            }
            if self.is_complete {
                return Ok(None);
            }
            match self.body.frame().await.ok_or_else(Problem::incomplete)??.into_data() {
                Ok(data) if self.unread.is_empty() => self.unread = data,
                Ok(data) => self.unread = [&*self.unread, &*data].concat().into(),
                Err(frame) => self.is_complete = frame.trailers_ref().map_or(Ok(false), has_ended)?,
            }
        }
    }
}

/// Returns true if `headers` carry the status OK, and an error if they carry another one.
fn has_ended(headers: &HeaderMap) -> Result<bool, Status> {
    if headers.get(Status::GRPC_STATUS).is_some_and(|code| code == "0") {
        return Ok(true);
    }
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(false), Err)
}

fn encode(messages: &[impl Message]) -> Bytes {
    let mut buffer = Vec::new();
    for message in messages {
        let length = message.encoded_len();
        buffer.reserve(PREFIX_BYTES + length);
        buffer.push(0);
        buffer.extend((length as u32).to_be_bytes());
        // A vector grows as needed, so this cannot fail.
        let _ = message.encode(&mut buffer);
    }
    buffer.into()
}

fn decode<R: Message + Default>(message: Bytes) -> Result<R, Problem> {
    R::decode(message).map_err(|_| Problem::incomplete())
}
