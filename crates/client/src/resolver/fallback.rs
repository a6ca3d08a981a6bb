//! The fallback chain: the requested consistency, then a bounded read, the last-known cache and DPS.

use std::sync::Arc;

use berth_core::DeviceIdRef;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use tokio::time::Instant;
use tonic::Code;

use super::ResolverState;
use super::breakers::BOUNDED_READ_TIMEOUT;
use super::response::{self, NoHub, ResolveError, Resolved, Source};
use crate::breaker::Admission;
use crate::error::Error;
use crate::options::bounded;

impl ResolverState {
    pub(super) async fn resolve(
        self: &Arc<Self>,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
        last_resort: Source,
    ) -> Result<Resolved, ResolveError> {
        // Validate here, so that one invalid ID cannot fail a whole batch.
        if let Err(problem) = DeviceIdRef::parse(device_id) {
            let reason = Box::new(ApiError::invalid("device_id", problem));
            return Err(Error::Refused { code: Code::InvalidArgument, reason }.into());
        }
        let breaker =
            self.breakers.for_consistency(consistency).filter(|_| last_resort > Source::Linearizable);
        let Some(breaker) = breaker else { return self.lookup(device_id, consistency, deadline).await };
        let mut timed_out_call = None;
        match breaker.admit() {
            Admission::Allow => {
                let fallback_at = self.fallback_deadline(deadline);
                let pending = breaker.begin_call(fallback_at);
                let result = self.lookup(device_id, consistency, fallback_at).await;
                match outage_error(&result) {
                    None => return result,
                    Some(error) => timed_out_call = may_wait_for_azure(consistency, error).then_some(pending),
                }
            }
            // Probe in the background, so that this caller does not wait.
            Admission::Probe => self.probe(device_id, consistency),
            Admission::Reject => {}
        }
        let fallback = Box::pin(self.try_fallbacks(device_id, consistency, deadline, last_resort)).await;
        if let Some(pending) = timed_out_call {
            if matches!(fallback, Some(Err(ResolveError::NoHub(_)))) {
                // The nodes are up. The first lookup timed out on a read-through, so give it more time.
                let result = self.lookup(device_id, consistency, deadline).await;
                return if outage_error(&result).is_some() { fallback.unwrap_or(result) } else { result };
            }
            breaker.record_timeout(pending);
        }
        match fallback {
            Some(result) => result,
            // No fallback has the device. Wait for the cluster until the deadline.
            None => self.lookup(device_id, consistency, deadline).await,
        }
    }

    /// Tries each fallback source up to `last_resort`.
    async fn try_fallbacks(
        self: &Arc<Self>,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
        last_resort: Source,
    ) -> Option<Result<Resolved, ResolveError>> {
        if let Some(weaker) = self.weaker_consistency(consistency) {
            let bounded_deadline = deadline.min(Instant::now() + BOUNDED_READ_TIMEOUT);
            let result = self.lookup(device_id, Some(&weaker), bounded_deadline).await;
            if outage_error(&result).is_none() {
                return Some(result);
            }
        }
        self.sync_cache();
        if last_resort >= Source::LastKnown
            && let Some(cached) = self.cache.get(device_id)
        {
            return Some(Ok(cached));
        }
        if last_resort >= Source::Dps {
            return self.dps.find(device_id, &self.cache, deadline).await.map(Ok);
        }
        None
    }

    /// Resolves many devices. Skips the DPS fallback, which costs one operation per device.
    pub(super) async fn resolve_batch(
        &self,
        device_ids: &[&str],
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
        last_resort: Source,
    ) -> Result<Vec<Result<Resolved, NoHub>>, Error> {
        let breaker =
            self.breakers.for_consistency(consistency).filter(|_| last_resort > Source::Linearizable);
        let Some(breaker) = breaker else {
            return self.lookup_batch(device_ids, consistency, deadline).await;
        };
        if breaker.admit() != Admission::Reject {
            let result = self.lookup_batch(device_ids, consistency, self.fallback_deadline(deadline)).await;
            if !result.as_ref().is_err_and(Error::is_outage) {
                return result;
            }
        }
        if let Some(weaker) = self.weaker_consistency(consistency) {
            let bounded_deadline = deadline.min(Instant::now() + BOUNDED_READ_TIMEOUT);
            let result = self.lookup_batch(device_ids, Some(&weaker), bounded_deadline).await;
            if !result.as_ref().is_err_and(Error::is_outage) {
                return result;
            }
        }
        if last_resort >= Source::LastKnown {
            self.sync_cache();
            let cached = device_ids.iter().map(|id| self.cache.get(id).map(Ok));
            if let Some(cached) = cached.collect() {
                return Ok(cached);
            }
        }
        self.lookup_batch(device_ids, consistency, deadline).await
    }

    fn fallback_deadline(&self, deadline: Instant) -> Instant {
        deadline.min(Instant::now() + self.options.patience)
    }

    /// Returns the bounded level to fall back to. Returns `None` if it cannot help or its breaker is open.
    fn weaker_consistency(&self, consistency: Option<&v1::Consistency>) -> Option<v1::Consistency> {
        let age_max = self.options.bounded_age_max;
        let helps = match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_)) => true,
            Some(Level::Bounded(age)) => response::duration(*age) < age_max,
            Some(Level::AtLeast(_) | Level::Local(_)) => false,
        };
        let weaker = bounded(age_max).filter(|_| helps)?;
        (self.breakers.for_consistency(Some(&weaker))?.admit() != Admission::Reject).then_some(weaker)
    }

    /// Checks in the background whether the cluster has recovered. Uses a batch lookup, which never waits for
    /// Azure.
    fn probe(self: &Arc<Self>, device_id: &str, consistency: Option<&v1::Consistency>) {
        let (shared, device_id, consistency) = (Arc::clone(self), device_id.to_owned(), consistency.cloned());
        tokio::spawn(async move {
            let deadline = Instant::now() + shared.options.patience;
            // `lookup_batch` updates the breaker.
            let _ = shared.lookup_batch(&[&device_id], consistency.as_ref(), deadline).await;
        });
    }
}

/// Returns true if a single lookup may have timed out because its node was doing a read-through.
pub(super) fn may_wait_for_azure(consistency: Option<&v1::Consistency>, error: &Error) -> bool {
    error.is_timeout() && Source::for_consistency(consistency) == Source::Linearizable
}

fn outage_error(result: &Result<Resolved, ResolveError>) -> Option<&Error> {
    match result {
        Err(ResolveError::Failed(error)) if error.is_outage() => Some(error),
        _ => None,
    }
}
