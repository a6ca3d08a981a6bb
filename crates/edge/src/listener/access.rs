//! Authorizes every call before its body is read and before it counts against a concurrency limit.
//!
//! The method table states who may call a method. [`AccessControl`] identifies the caller, and the connection's
//! [`Session`] caches the result. Inner layers find an `Arc<Caller>` and its `SocketAddr` in the request
//! extensions, except on unary lookups.

mod control;
mod insecure;
mod probe;
mod refusal;
mod session;

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, Shared};
use http::{HeaderName, Response};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

pub use control::AccessControl;
pub use probe::{Probe, WebRefusal};
pub(super) use session::Session;

use super::call::Call;
use super::catch::trailers;
use super::limit::LowPriority;
use super::receive::{header_bytes, stream_body};
use super::{ResponseFuture, errors};
use crate::access::Caller;
use crate::call_log;

/// The headers that can carry a bearer token, in order of precedence.
pub(super) static TOKEN_HEADERS: [HeaderName; 2] =
    [HeaderName::from_static(berth_auth::TOKEN_HEADER), http::header::AUTHORIZATION];
/// Estimated memory of a call that waits for a signing key, without its headers.
const WAITING_BYTES: usize = 4 * 1024;

/// Completes when the caller of a stream loses its permission.
pub(super) type Revocation = Shared<BoxFuture<'static, Status>>;

pub(super) struct AccessLayer(pub(super) Arc<AccessControl>);

#[derive(Clone)]
pub(super) struct AccessService<S> {
    control: Arc<AccessControl>,
    inner: S,
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        AccessService { control: Arc::clone(&self.0), inner }
    }
}

impl<S, B> Service<Call<B>> for AccessService<S>
where
    S: Service<Call<B>, Response = Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send + 'static,
    B: Send + 'static,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = Either<S::Future, ResponseFuture>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut call: Call<B>) -> Self::Future {
        if call.request.extensions().get::<Probe>().is_none() && self.control.admits_unidentified(&call) {
            call_log::note_caller(Caller::ANONYMOUS);
            // Anyone can open health watches, so they must leave permits for callers with roles.
            if call.method.streams() && self.control.requires_tls() {
                call.request.extensions_mut().insert(LowPriority);
            }
            return Either::Left(self.inner.call(call));
        }
        if let Some(caller) = self.control.known_caller(&call) {
            return self.call_as(caller, call);
        }
        let charge = match call.account.try_charge(WAITING_BYTES + header_bytes(&call.request)) {
            Ok(charge) => charge,
            Err(status) => return Either::Right(respond(status)),
        };
        let mut service = self.clone();
        Either::Right(Box::pin(async move {
            let headers = call.request.headers();
            let identified = service.control.identify(call.method, &call.account, headers).await;
            drop(charge);
            let response = match identified {
                Ok(caller) => service.call_as(caller, call),
                Err(status) => return Ok(errors::response(status)),
            };
            response.await
        }))
    }
}

impl<S> AccessService<S> {
    fn call_as<B>(&mut self, caller: Arc<Caller>, mut call: Call<B>) -> Either<S::Future, ResponseFuture>
    where
        S: Service<Call<B>, Response = Response<Body>, Error = !>,
        S::Future: Send + 'static,
    {
        call_log::note_caller(&caller.name);
        if let Some(probe) = call.request.extensions().get::<Probe>() {
            return Either::Right(respond(self.control.probe(probe, &caller, &call)));
        }
        if let Err(status) = self.control.admit(&caller, &call) {
            return Either::Right(respond(status));
        }
        call.account.set_caller(&caller);
        let revocation = self.control.watch_stream(&call).map(FutureExt::shared);
        // A write stream is read by its own task, so `receive` must end the request too.
        if let Some(revocation) = revocation.as_ref().filter(|_| call.method.mutates) {
            call.request.extensions_mut().insert(revocation.clone());
        }
        // An extension costs an allocation.
        if !call.method.is_lookup || call.method.streams() {
            call.request.extensions_mut().insert(caller);
            call.request.extensions_mut().insert(call.account.remote());
        }
        let response = self.inner.call(call);
        match revocation {
            Some(revocation) => Either::Right(run_until_revoked(response.boxed(), revocation).boxed()),
            None => Either::Left(response),
        }
    }
}

fn respond(status: Status) -> ResponseFuture {
    std::future::ready(Ok(errors::response(status))).boxed()
}

/// Runs `read`, unless the caller has lost its permission or loses it meanwhile.
pub(super) async fn unless_revoked<T>(
    revocation: Option<&mut Revocation>,
    read: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(revocation) = revocation else { return read.await };
    tokio::select! {
        biased;
        status = revocation => Err(status),
        result = read => result,
    }
}

/// Runs a streaming call, and ends it early with the status that `revocation` returns.
async fn run_until_revoked(
    response: ResponseFuture,
    mut revocation: Revocation,
) -> Result<Response<Body>, !> {
    let response = tokio::select! {
        biased;
        status = &mut revocation => errors::response(status),
        response = response => response?,
    };
    if response.body().is_end_stream() {
        return Ok(response);
    }
    Ok(response.map(|mut body| {
        stream_body(async_stream::stream! {
            let status = loop {
                let frame = tokio::select! {
                    biased;
                    status = &mut revocation => break status,
                    frame = body.frame() => frame,
                };
                let Some(frame) = frame else { return };
                yield frame;
            };
            drop(body);
            yield Ok(trailers(&status));
        })
    }))
}
