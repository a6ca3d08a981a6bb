//! The allocation hook: a DPS custom allocation webhook that returns the hub for a registering device.
//!
//! ```text
//! POST /hooks/dps/allocate?scope=…&code=… ─▶ secret ─▶ body ─▶ leader: barrier ─▶ core decides ─▶ commit ─▶ response
//! ```
//!
//! DPS retries on status 429 and above, and fails the registration on any other error. Transient errors
//! therefore use those codes. This includes a write with an unknown outcome, because the retry finds any
//! committed assignment.

mod allocate;
mod call;
mod guard;
mod learn;
mod metrics;
mod response;
mod secret;
#[cfg(test)]
mod tests;
mod url;
mod warnings;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_azure::KeySource;
use berth_edge::listener::ConcurrencyLimit;
use futures_util::future::BoxFuture;
use http::{Request, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use response::{HookError, Response};
use secret::{HookSecret, SecretCheck};

pub use allocate::{AllocateError, Allocator, HubAllocation};
pub use call::{HookCall, MalformedCall};
pub use metrics::HookMetrics;

pub const PATH: &str = "/hooks/dps/allocate";
/// The body holds an enrollment, its initial twin and the device's payload. DPS limits messages to 96 KB (DPS
/// docs, "quotas and limits").
pub const BODY_BYTES_MAX: usize = 256 * 1_024;
/// Maximum concurrent calls. DPS allows 1,000 registrations per minute.
const CALLS_MAX: usize = 256;
/// Time limit per call, including reading the body. DPS does not document its timeout. Comparable gateways
/// wait at least 5 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The webhook's HTTP handler.
#[derive(Debug)]
pub struct Hook {
    secret: Option<HookSecret>,
    /// Set once the directory is open.
    allocator: OnceLock<Allocator>,
    calls: Arc<ConcurrencyLimit>,
    metrics: Arc<HookMetrics>,
}

impl Hook {
    /// `source` holds the accepted secrets. `None` disables the hook.
    pub fn new(source: Option<KeySource>, metrics: Arc<HookMetrics>) -> Arc<Self> {
        let secret = source.map(HookSecret::new);
        Arc::new(Self {
            secret,
            allocator: OnceLock::new(),
            calls: ConcurrencyLimit::new(CALLS_MAX),
            metrics,
        })
    }

    /// Starts serving allocations. Only the first call has an effect.
    pub fn serve(&self, allocator: Allocator) {
        let _ = self.allocator.set(allocator);
    }

    pub fn handle(&self, request: Request<Incoming>) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let result = match self.calls.try_acquire(1) {
                None => Err(HookError::Overloaded { limit: self.calls.limit() }),
                Some(_permit) => match tokio::time::timeout(CALL_TIMEOUT, self.allocate(request)).await {
                    Ok(result) => result,
                    Err(_) => Err(HookError::unavailable("the allocation timed out")),
                },
            };
            match result {
                Ok((call, allocated)) => {
                    self.metrics.record_call(if allocated.placed { "placed" } else { "held" });
                    response::success(call.offered_name(&allocated.hub))
                }
                Err(error) => {
                    self.metrics.record_call(error.outcome());
                    // Log only the outcome, because the message may quote the request.
                    tracing::debug!(outcome = error.outcome(), "the allocation hook refused a call");
                    response::error(&error)
                }
            }
        })
    }

    async fn allocate(&self, request: Request<Incoming>) -> Result<(HookCall, HubAllocation), HookError> {
        let (parts, body) = request.into_parts();
        self.check_secret(&parts.uri).await?;
        let body = read_body(body).await?;
        let query = parts.uri.query().unwrap_or_default();
        if let Some(allocator) = self.allocator.get() {
            warnings::check_url(allocator.reconciler.directory.newest().topology(), query);
        }
        let call = HookCall::parse(query, &body)?;
        drop(body);
        let Some(allocator) = self.allocator.get() else {
            return Err(HookError::unavailable("this node is starting"));
        };
        let allocated = allocator.allocate(&call.request).await?;
        Ok((call, allocated))
    }

    async fn check_secret(&self, uri: &Uri) -> Result<(), HookError> {
        let Some(secret) = &self.secret else { return Err(HookError::Disabled) };
        match secret.check(url::code(uri.query().unwrap_or_default())).await {
            SecretCheck::Valid => Ok(()),
            SecretCheck::Invalid => Err(HookError::Unauthorized),
            SecretCheck::Unreadable => {
                Err(HookError::unavailable("the hook secret cannot be read; see the node's log"))
            }
        }
    }
}

async fn read_body(body: Incoming) -> Result<bytes::Bytes, HookError> {
    match Limited::new(body, BODY_BYTES_MAX).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(HookError::TooLarge),
        Err(error) => Err(MalformedCall::new("body", format_args!("is truncated: {error}")).into()),
    }
}
