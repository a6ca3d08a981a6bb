//! The HTTP/JSON API under `/v1/` and the web console under `/console/`.
//!
//! Both only make `berth.v1` calls through a [`Transport`], with the caller's credentials. On a node, those calls pass
//! the same layers as gRPC calls from the network, so roles, limits, metrics and audit records are the same.
//!
//! Each write route and console action names the call that it intends. If a request fails before that call, `rpc` sends
//! a probe, which `edge/listener/access` authorizes and records but does not run.
//!
//! `api/router` registers each route once, with typed inputs and a typed reply. `api/openapi` derives the OpenAPI
//! document from those types. Replies are the documents in `json`, which `commands` also prints.
//!
//! `console` renders pages with `maud`, which escapes all text. A GET of `action` runs the change with `validate_only`,
//! and a POST to the same address applies it. `crates/web/assets/console.js` only reloads the marked parts of a page.
//! `console/session` turns the sign-in cookie into an `Authorization` header, so the layers below see an ordinary
//! token.
#![deny(clippy::disallowed_methods)]

mod api;
mod console;
mod guard;
mod hub_names;
mod input;
mod problem;
mod queries;
mod rpc;
mod staging;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tonic::Status;
use tonic::body::Body;

pub use api::openapi;
pub use guard::AllowedHosts;
use rpc::Rpc;

/// The parts of the API that `berth agent` uses for its own routes.
pub mod parts {
    pub use crate::guard::check as check_origin;
    pub use crate::input::{BODY_BYTES_MAX, check_ids, form, json};
    pub use crate::problem::Problem;
}

/// Holds buffer space until it is dropped.
pub type Reservation = Box<dyn Send + Sync>;

/// An HTTP request that was refused before its call.
pub struct Refusal {
    /// The HTTP method and path.
    pub request: String,
    pub reason: String,
    pub message: String,
    /// True if the request is refused whatever the caller's roles are. Otherwise it is invalid.
    pub is_forbidden: bool,
}

/// Connects one HTTP client to the gRPC services.
pub trait Transport: Send + Sync {
    /// Runs a gRPC call. The request's body holds all its messages.
    fn call(&self, request: Request<Bytes>) -> BoxFuture<'static, Response<Body>>;

    /// Checks that the caller may make a call, without running it, and records `refusal` in the audit log. Returns
    /// `None` if the transport cannot do that.
    fn probe(
        &self,
        _request: Request<Bytes>,
        _refusal: Option<Refusal>,
    ) -> Option<BoxFuture<'static, Response<Body>>> {
        None
    }

    /// Returns true if the client's connection uses TLS.
    fn is_tls(&self) -> bool {
        false
    }

    /// Reserves space for a request body.
    fn reserve(&self, _bytes: usize) -> Result<Reservation, Status> {
        Ok(Box::new(()))
    }

    /// Counts response bytes against the client until they are dropped.
    fn meter(&self, data: Bytes) -> Bytes {
        data
    }
}

/// Returns true if `path` belongs to the API or the console. No gRPC method has such a path.
pub fn owns_path(path: &str) -> bool {
    path.starts_with("/v1/") || console::serves(path)
}

/// Returns true if a request for `path` decodes thousands of devices.
pub fn lists_devices(path: &str) -> bool {
    matches!(path, "/v1/devices" | "/console/devices")
        || path.starts_with("/v1/migrations/") && path.ends_with("/members")
}

/// Returns the response to a request that could not be served.
pub fn fail(status: Status) -> Response<Body> {
    finish(problem::Problem::from(status).into_response()).map(|content| content.into_body(|data| data))
}

/// Answers an HTTP request. The future is boxed so that other crates do not compile it again.
pub fn serve(
    mut request: Request<Body>,
    transport: Arc<dyn Transport>,
    hosts: &AllowedHosts,
) -> BoxFuture<'static, Response<Body>> {
    let checked = guard::check(&request, transport.is_tls(), hosts);
    console::resume(&mut request, transport.is_tls());
    // hyper omits the body of a response to HEAD only in HTTP/1.
    let omits_body = request.method() == http::Method::HEAD && request.version() == http::Version::HTTP_2;
    Box::pin(async move {
        let is_console = console::serves(request.uri().path());
        let intended =
            if is_console { console::intended_call(&request) } else { api::intended_call(&request) };
        let rpc = Rpc::new(Arc::clone(&transport), &request).intending(intended);
        let admitted = match checked {
            Ok(()) => rpc.clone().with_timeout_of(request.headers()),
            Err(problem) => Err(rpc.forbid(problem).await),
        };
        let result = match admitted {
            Ok(rpc) if is_console => Ok(Box::pin(console::serve(request, rpc)).await),
            Ok(rpc) => api::serve(request, rpc).await,
            Err(problem) => Err(problem),
        };
        let response = match result {
            Ok(response) => response,
            Err(problem) if is_console => console::refuse(&rpc.fail(problem).await),
            Err(problem) => rpc.fail(problem).await.into_response(),
        };
        finish(response).map(|content| match content {
            _ if omits_body => Body::empty(),
            content => content.into_body(move |data| transport.meter(data)),
        })
    })
}

/// Adds the headers of every response.
fn finish(mut response: Response<Content>) -> Response<Content> {
    let headers = response.headers_mut();
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The body of a response.
enum Content {
    Full(Bytes),
    Stream(BoxStream<'static, Bytes>),
}

impl Content {
    fn into_body(self, meter: impl Fn(Bytes) -> Bytes + Send + 'static) -> Body {
        match self {
            Self::Full(data) => Body::new(Full::new(meter(data))),
            Self::Stream(chunks) => {
                Body::new(StreamBody::new(chunks.map(move |data| Ok::<_, Status>(Frame::data(meter(data))))))
            }
        }
    }
}

fn respond(status: StatusCode, content_type: &'static str, data: impl Into<Bytes>) -> Response<Content> {
    let mut response = Response::new(Content::Full(data.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Sets a header, unless `value` has characters that a header cannot carry.
fn set_header(response: &mut Response<Content>, name: HeaderName, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        response.headers_mut().insert(name, value);
    }
}
