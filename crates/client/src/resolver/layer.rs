//! [`Resolver::with_device`] as a tower layer around a hub client.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tower::{Layer, Service, ServiceExt};

use super::Resolver;
use super::hub::{Call, DeviceError, HubFailure};
use super::response::Resolved;

/// A request addressed to a device.
#[derive(Debug, Clone)]
pub struct ForDevice<R> {
    /// The device.
    pub device_id: String,
    /// Deadline and retry options.
    pub call: Call,
    /// The request. Each attempt gets a clone.
    pub request: R,
}

/// A request addressed to a hub, as the inner service receives it.
#[derive(Debug, Clone)]
pub struct AtHub<R> {
    /// The device's mapping.
    pub at: Resolved,
    /// The request.
    pub request: R,
}

/// Adapts a service of [`AtHub`] requests to accept [`ForDevice`] requests.
///
/// The layer inspects only the inner service's errors. An HTTP client must convert error responses into
/// errors first.
#[derive(Debug, Clone)]
pub struct WithDeviceLayer {
    resolver: Resolver,
}

/// The service that [`WithDeviceLayer`] produces.
#[derive(Debug, Clone)]
pub struct WithDevice<S> {
    resolver: Resolver,
    inner: S,
}

impl WithDeviceLayer {
    /// Creates a layer that resolves devices with `resolver`.
    pub fn new(resolver: Resolver) -> Self {
        Self { resolver }
    }
}

impl<S> Layer<S> for WithDeviceLayer {
    type Service = WithDevice<S>;

    fn layer(&self, inner: S) -> Self::Service {
        WithDevice { resolver: self.resolver.clone(), inner }
    }
}

impl<S, R> Service<ForDevice<R>> for WithDevice<S>
where
    S: Service<AtHub<R>> + Clone + Send + Sync + 'static,
    S::Future: Send,
    S::Response: Send,
    S::Error: HubFailure + Send,
    R: Clone + Send + Sync + 'static,
{
    type Response = S::Response;
    type Error = DeviceError<S::Error>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        // Each attempt waits for its own clone of the inner service to be ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: ForDevice<R>) -> Self::Future {
        let (resolver, inner) = (self.resolver.clone(), self.inner.clone());
        Box::pin(async move {
            let ForDevice { device_id, call, request } = request;
            let run = |at| inner.clone().oneshot(AtHub { at, request: request.clone() });
            resolver.with_device(&device_id, call, run).await
        })
    }
}
