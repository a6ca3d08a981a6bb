//! Limits concurrent calls per class. Excess calls are rejected before decoding, because a queue would only
//! hide the overload.

use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use berth_proto::error::ApiError;
use http::Response;
use pin_project_lite::pin_project;
use tonic::Code;
use tonic::body::Body;
use tower::{Layer, Service};

use super::call::Call;
use super::completion::{CompletionObserver, ObservedBody};
use super::errors;
use super::method::{CallClass, Method};
use super::share::{Holder, SharePermit, Shares};
use crate::access::Caller;

/// Concurrency limits. A call over a limit fails immediately with `RESOURCE_EXHAUSTED`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Lookups and batch lookups.
    pub lookups: usize,
    /// Open lookup streams, health watches and migration watches.
    pub streams: usize,
    /// Device and topology writes.
    pub writes: usize,
    /// Import, export and list streams.
    pub bulk: usize,
    /// Cluster administration.
    pub admin: usize,
    /// Client connections.
    pub connections: usize,
    /// Client connections from one IP address.
    pub connections_per_address: usize,
    /// Bytes of buffered requests and unsent responses.
    pub buffer_bytes: usize,
}

/// Limit for health checks, reflection and unknown methods. It is far more than probes need.
const STANDARD_MAX: usize = 1_024;
/// Limit for backup calls. A node makes one backup at a time, but a finished one may still be sending.
const BACKUP_MAX: usize = 8;
/// The limit on streams covers a request with an estimate up to this size.
const UNCHARGED_COST_MAX: usize = 4 * 1024;

/// A weighted semaphore that rejects instead of waiting.
#[derive(Debug)]
pub struct ConcurrencyLimit {
    used: AtomicU64,
    limit: u64,
    rejected: AtomicU64,
}

/// A share of a [`ConcurrencyLimit`], released on drop.
pub struct ConcurrencyPermit {
    limiter: Arc<ConcurrencyLimit>,
    weight: u64,
    share: Option<Box<SharePermit>>,
    /// The memory that a stream keeps of its request.
    state: Option<Box<Self>>,
}

/// A limit, and the callers' shares of it.
type SharedLimit = (Arc<ConcurrencyLimit>, Arc<Shares>);

/// A request extension of all calls but lookups. It charges the caller for what a stream keeps in memory.
#[derive(Debug, Clone)]
pub struct Allowance {
    pub holder: Holder,
    connection: SocketAddr,
    limits: ClassLimits,
}

/// A request extension of lookup streams. The stream holds no lookup permit, so each lookup in it acquires
/// one.
#[derive(Debug, Clone)]
pub struct LookupLimit(Arc<ConcurrencyLimit>);

/// A request extension. The call is admitted only while half of its class's permits are free.
#[derive(Debug, Clone, Copy)]
pub(super) struct LowPriority;

/// One limit per class, and a last one for the bytes that streams keep.
#[derive(Debug, Clone)]
pub struct ClassLimits(Arc<[SharedLimit]>);

#[derive(Debug, Clone)]
pub struct LimitLayer(pub ClassLimits);

#[derive(Debug, Clone)]
pub struct LimitService<S> {
    inner: S,
    class_limits: ClassLimits,
}

impl ConcurrencyLimit {
    pub fn new(limit: usize) -> Arc<Self> {
        let limit = u64::try_from(limit).unwrap_or(u64::MAX);
        Arc::new(Self { used: AtomicU64::new(0), limit, rejected: AtomicU64::new(0) })
    }

    /// Acquires `weight` permits or none. The weight is capped at the limit, so a heavy call can still run
    /// alone.
    pub fn try_acquire(self: &Arc<Self>, weight: u32) -> Option<ConcurrencyPermit> {
        let weight = u64::from(weight).min(self.limit);
        let take = |used: u64| used.checked_add(weight).filter(|used| *used <= self.limit);
        if self.used.try_update(Ordering::AcqRel, Ordering::Relaxed, take).is_err() {
            self.count_rejection();
            return None;
        }
        Some(ConcurrencyPermit { limiter: Arc::clone(self), weight, share: None, state: None })
    }

    pub(super) fn count_rejection(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the total number of rejections.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }
}

impl Allowance {
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Self, tonic::Status> {
        request.extensions().get().cloned().ok_or_else(|| tonic::Status::internal("the call has no caller"))
    }

    /// Reserves `bytes` until the permit is dropped.
    pub fn reserve(&self, bytes: usize) -> Result<ConcurrencyPermit, ApiError> {
        let (limiter, shares) = &self.limits.0[CallClass::ALL.len()];
        let bytes = u32::try_from(bytes.max(1)).unwrap_or(u32::MAX);
        let share = shares.try_acquire(self.holder.clone(), self.connection, bytes.into());
        let share = share.map_err(|(holder, limit)| errors::streams_full(&holder, limit))?;
        let mut permit =
            limiter.try_acquire(bytes).ok_or_else(|| errors::streams_full(&"this node", limiter.limit()))?;
        permit.share = Some(Box::new(share));
        Ok(permit)
    }
}

impl LookupLimit {
    /// Acquires a permit for one lookup. Fails with the same error as a unary lookup.
    pub fn try_acquire(&self) -> Result<ConcurrencyPermit, ApiError> {
        self.0.try_acquire(1).ok_or_else(|| errors::overloaded(CallClass::Lookups, self.0.limit()))
    }
}

impl Drop for ConcurrencyPermit {
    fn drop(&mut self) {
        self.limiter.used.fetch_sub(self.weight, Ordering::AcqRel);
    }
}

impl fmt::Debug for ConcurrencyPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pass").field("ConcurrencyPermit", &self.weight).finish_non_exhaustive()
    }
}

impl ClassLimits {
    pub fn new(limits: &Limits) -> Self {
        let classes = CallClass::ALL.map(|class| match class {
            CallClass::Lookups => limits.lookups,
            CallClass::Streams => limits.streams,
            CallClass::Writes => limits.writes,
            CallClass::Bulk => limits.bulk,
            CallClass::Backup => BACKUP_MAX,
            CallClass::Admin => limits.admin,
            CallClass::Standard => STANDARD_MAX,
        });
        let shared = |limit| (ConcurrencyLimit::new(limit), Shares::new(limit as u64));
        Self(classes.into_iter().chain([limits.buffer_bytes]).map(shared).collect())
    }

    pub fn get(&self, class: CallClass) -> &Arc<ConcurrencyLimit> {
        &self.0[class as usize].0
    }

    /// Acquires the permits of a call.
    fn admit<B>(&self, call: &mut Call<B>) -> Result<ConcurrencyPermit, Box<ApiError>> {
        let (class, weight, streams) = (call.method.class, call.method.weight, call.method.streams());
        let extensions = call.request.extensions();
        let (limiter, shares) = &self.0[class as usize];
        let overloaded = || Box::new(errors::overloaded(class, limiter.limit()));
        if streams && extensions.get::<LowPriority>().is_some() && 2 * limiter.used() >= limiter.limit() {
            limiter.count_rejection();
            return Err(overloaded());
        }
        let mut permit = limiter.try_acquire(weight).ok_or_else(overloaded)?;
        // Lookups hold their permits only briefly, and must not take a lock.
        if class != CallClass::Lookups {
            let address = call.account.remote();
            let holder = Holder::new(extensions.get::<Arc<Caller>>().map(Arc::as_ref), address);
            let share = shares.try_acquire(holder.clone(), address, 1).map_err(|(holder, limit)| {
                limiter.count_rejection();
                Box::new(errors::share_used(class, &holder, limit))
            })?;
            permit.share = Some(Box::new(share));
            let allowance = Allowance { holder, connection: address, limits: self.clone() };
            if streams && call.cost > UNCHARGED_COST_MAX {
                // The estimate includes copies that are freed once the stream has started.
                let state = allowance.reserve(call.cost / 2).inspect_err(|_| limiter.count_rejection())?;
                permit.state = Some(Box::new(state));
            }
            call.request.extensions_mut().insert(allowance);
        }
        Ok(permit)
    }
}

impl<S> Layer<S> for LimitLayer {
    type Service = LimitService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        LimitService { inner, class_limits: self.0.clone() }
    }
}

impl<S, B> Service<Call<B>> for LimitService<S>
where
    S: Service<Call<B>, Response = Response<Body>, Error = !>,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = LimitFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut call: Call<B>) -> Self::Future {
        let method = call.method;
        if method.class == CallClass::Streams {
            call.request
                .extensions_mut()
                .insert(LookupLimit(Arc::clone(self.class_limits.get(CallClass::Lookups))));
        }
        match self.class_limits.admit(&mut call) {
            Ok(permit) => {
                LimitFuture::Admitted { inner: self.inner.call(call), permit: Some(permit), method }
            }
            Err(error) => LimitFuture::Rejected { error },
        }
    }
}

pin_project! {
    #[project = LimitFutureProjection]
    #[doc(hidden)]
    pub enum LimitFuture<F> {
        Admitted { #[pin] inner: F, permit: Option<ConcurrencyPermit>, method: Method },
        Rejected { error: Box<ApiError> },
    }
}

impl<F> Future for LimitFuture<F>
where
    F: Future<Output = Result<Response<Body>, !>>,
{
    type Output = Result<Response<Body>, !>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.project() {
            LimitFutureProjection::Admitted { inner, permit, method } => inner.poll(cx).map_ok(|response| {
                // A stream holds its permit until it ends. The buffer budget covers unsent unary responses.
                match permit.take().filter(|_| method.streams()) {
                    Some(permit) => ObservedBody::wrap(response, permit),
                    None => response,
                }
            }),
            LimitFutureProjection::Rejected { error } => {
                Poll::Ready(Ok(errors::response(ApiError::clone(error).into())))
            }
        }
    }
}

impl CompletionObserver for ConcurrencyPermit {
    fn on_complete(self, _code: Code, _message: Option<&str>) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_enforced_and_permits_are_released() {
        let limiter = ConcurrencyLimit::new(3);
        let first = limiter.try_acquire(2);
        assert!(first.is_some());
        assert!(limiter.try_acquire(2).is_none());
        let second = limiter.try_acquire(1);
        assert!(second.is_some());
        assert!(limiter.try_acquire(1).is_none());
        drop(first);
        assert_eq!(limiter.used(), 1);
        assert!(limiter.try_acquire(2).is_some());
        assert_eq!(limiter.rejected(), 2);
    }

    #[test]
    fn call_heavier_than_limit_runs_alone() {
        let limiter = ConcurrencyLimit::new(4);
        let permit = limiter.try_acquire(16);
        assert!(permit.is_some());
        assert!(limiter.try_acquire(1).is_none());
        drop(permit);
        assert_eq!(limiter.used(), 0);
    }
}
