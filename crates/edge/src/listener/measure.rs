//! Records the duration of each call by method and status, including calls that inner layers reject.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::Response;
use pin_project_lite::pin_project;
use tokio::time::Instant;
use tonic::Code;
use tonic::body::Body;
use tower::{Layer, Service};

use super::call::Call;
use super::completion::{CompletionObserver, ObservedBody, header_code};
use super::method::Method;
use super::rpc_metrics::RpcMetrics;

#[derive(Debug, Clone)]
pub struct MeasureLayer(pub Arc<RpcMetrics>);

#[derive(Debug, Clone)]
pub struct MeasureService<S> {
    inner: S,
    rpc: Arc<RpcMetrics>,
}

/// Records the call as CANCELLED if it is dropped before completion.
#[derive(Debug)]
struct CancelGuard(Option<CallTimer>);

#[derive(Debug)]
struct CallTimer {
    rpc: Arc<RpcMetrics>,
    method: Method,
    arrived: Instant,
    /// A probe counts as a call only if it fails.
    is_probe: bool,
}

impl<S> Layer<S> for MeasureLayer {
    type Service = MeasureService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        MeasureService { inner, rpc: Arc::clone(&self.0) }
    }
}

impl<S, B> Service<Call<B>> for MeasureService<S>
where
    S: Service<Call<B>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = MeasureFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, call: Call<B>) -> Self::Future {
        let (method, arrived) = (call.method, call.arrived);
        let is_probe = call.request.extensions().get::<super::Probe>().is_some();
        let guard = CancelGuard(Some(CallTimer { rpc: Arc::clone(&self.rpc), method, arrived, is_probe }));
        MeasureFuture { inner: self.inner.call(call), guard }
    }
}

pin_project! {
    #[doc(hidden)]
    pub struct MeasureFuture<F> {
        #[pin]
        inner: F,
        guard: CancelGuard,
    }
}

impl<F> Future for MeasureFuture<F>
where
    F: Future<Output = Result<Response<Body>, Infallible>>,
{
    type Output = Result<Response<Body>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        this.inner.poll(cx).map_ok(|response| {
            let Some(timer) = this.guard.0.take() else { return response };
            if timer.method.streams() {
                return ObservedBody::wrap(response, timer);
            }
            // A unary response with a message always ends with OK.
            timer.on_complete(header_code(&response), None);
            response
        })
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        if let Some(timer) = self.0.take() {
            timer.on_complete(Code::Cancelled, None);
        }
    }
}

impl CompletionObserver for CallTimer {
    fn on_complete(self, code: Code, _message: Option<&str>) {
        if !self.is_probe || code != Code::Ok {
            self.rpc.record(self.method, code, self.arrived.elapsed());
        }
    }
}
