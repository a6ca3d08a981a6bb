//! The fallback chain: the requested consistency, then a bounded read, the last-known cache and DPS.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_core::DeviceIdRef;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use futures_util::future::{BoxFuture, Either, FutureExt, select};
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use super::ResolverState;
use super::breakers::{BOUNDED_READ_TIMEOUT, LevelBreaker};
use super::probe::ProbeGuard;
use super::response::{self, NoHub, ResolveError, Resolved, Source};
use crate::breaker::PendingCall;
use crate::error::Error;
use crate::options::bounded;

/// The cluster gets at least this much of a short deadline. It covers a hedge, which avoids one hung node.
const PATIENCE_MIN: Duration = Duration::from_millis(120);

struct Request<'a> {
    device_id: &'a str,
    consistency: Option<&'a v1::Consistency>,
    deadline: Instant,
    last_resort: Source,
}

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
        let (probe, now) = (ProbeGuard(self, consistency), Instant::now());
        let fallback_at = deadline.min(now + self.options.patience);
        let pending = breaker.admit(now, fallback_at);
        let request = Request { device_id, consistency, deadline, last_resort };
        let first = match pending {
            Some(_) if self.race_after(now, deadline).is_none() => {
                match self.lookup(device_id, consistency, fallback_at).await {
                    Err(ResolveError::Failed(error)) if error.is_outage() => Some(Box::new(error)),
                    result => {
                        probe.disarm();
                        return result;
                    }
                }
            }
            _ => None,
        };
        // Boxing the rare path keeps the future of every other lookup small.
        Box::pin(self.fall_back(request, breaker, probe, pending, first)).await
    }

    /// Continues a lookup that has failed with `error`, has a short deadline, or has no `pending` call because its
    /// breaker is open.
    async fn fall_back(
        self: &Arc<Self>,
        Request { device_id, consistency, deadline, last_resort }: Request<'_>,
        breaker: &LevelBreaker,
        probe: ProbeGuard<'_>,
        pending: Option<PendingCall>,
        error: Option<Box<Error>>,
    ) -> Result<Resolved, ResolveError> {
        let fallbacks = || self.try_fallbacks(device_id, consistency, deadline, last_resort).boxed();
        let (mut first, mut fallback) = (error.map(|error| Err((*error).into())), None);
        if let Some(pending) = pending.filter(|_| first.is_none()) {
            let lookup = pin!(self.lookup(device_id, consistency, pending.started() + pending.timeout()));
            (first, fallback) = self.race(lookup, fallbacks, pending.started(), deadline).await;
            if let Some(result) = first.take_if(|result| outage_error(result).is_none()) {
                probe.disarm();
                return result;
            }
        }
        let error = first.as_ref().and_then(outage_error);
        let timed_out_call = error.filter(|error| may_wait_for_azure(consistency, error)).and(pending);
        if fallback.is_none() {
            fallback = fallbacks().await;
        }
        if let Some(pending) = timed_out_call {
            if matches!(fallback, Some(Err(ResolveError::NoHub(_)))) {
                // The nodes are up. The first lookup timed out on a read-through, so give it more time.
                let result = self.lookup(device_id, consistency, deadline).await;
                return if outage_error(&result).is_some() { fallback.unwrap_or(result) } else { result };
            }
            breaker.record_timeout(pending);
        }
        match fallback.inspect(|_| breaker.start_fallbacks()).or(first.filter(|_| Instant::now() >= deadline))
        {
            Some(result) => result,
            // No fallback has the device. Wait for the cluster until the deadline.
            None => self.lookup(device_id, consistency, deadline).await,
        }
    }

    /// Awaits `lookup`. If the deadline is too close for the full patience, also tries the fallbacks after three
    /// fifths of the time. Only their success ends the wait. Returns the result of each, if it finished.
    async fn race<'a, T, E>(
        &self,
        lookup: impl Future<Output = Result<T, E>> + Unpin,
        fallbacks: impl FnOnce() -> BoxFuture<'a, Option<Result<T, E>>>,
        started: Instant,
        deadline: Instant,
    ) -> (Option<Result<T, E>>, Option<Result<T, E>>) {
        let Some(wait) = self.race_after(started, deadline) else { return (Some(lookup.await), None) };
        match select(lookup, Box::pin(sleep_until(started + wait).then(|()| fallbacks()))).await {
            Either::Left((result, _)) => (Some(result), None),
            Either::Right((found @ Some(Ok(_)), _)) => (None, found),
            Either::Right((fallback, lookup)) => (Some(lookup.await), fallback),
        }
    }

    fn race_after(&self, started: Instant, deadline: Instant) -> Option<Duration> {
        let wait = (deadline.saturating_duration_since(started) * 3 / 5).max(PATIENCE_MIN);
        (wait < self.options.patience).then_some(wait)
    }

    /// Tries each fallback source up to `last_resort`.
    async fn try_fallbacks(
        self: &Arc<Self>,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
        last_resort: Source,
    ) -> Option<Result<Resolved, ResolveError>> {
        if let Some((weaker, until)) = self.bounded_read(&[device_id], consistency, deadline, last_resort) {
            let result = self.lookup(device_id, Some(&weaker), until).await;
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
        self: &Arc<Self>,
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
        let probe = ProbeGuard(self, consistency);
        let fallbacks = || self.try_batch_fallbacks(device_ids, consistency, deadline, last_resort).boxed();
        let (mut first, mut fallback) = (None, None);
        if breaker.admits() {
            let lookup = pin!(self.lookup_batch(device_ids, consistency, self.fallback_deadline(deadline)));
            (first, fallback) = self.race(lookup, fallbacks, Instant::now(), deadline).await;
            if let Some(result) = first.take_if(|result| !result.as_ref().is_err_and(Error::is_outage)) {
                probe.disarm();
                return result;
            }
        }
        if fallback.is_none() {
            fallback = fallbacks().await;
        }
        match fallback.inspect(|_| breaker.start_fallbacks()).or(first.filter(|_| Instant::now() >= deadline))
        {
            Some(result) => result,
            None => self.lookup_batch(device_ids, consistency, deadline).await,
        }
    }

    async fn try_batch_fallbacks(
        &self,
        device_ids: &[&str],
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
        last_resort: Source,
    ) -> Option<Result<Vec<Result<Resolved, NoHub>>, Error>> {
        if let Some((weaker, until)) = self.bounded_read(device_ids, consistency, deadline, last_resort) {
            let result = self.lookup_batch(device_ids, Some(&weaker), until).await;
            if !result.as_ref().is_err_and(Error::is_outage) {
                return Some(result);
            }
        }
        self.sync_cache();
        let cached = |id: &&str| self.cache.get(id).filter(|_| last_resort >= Source::LastKnown).map(Ok);
        device_ids.iter().map(cached).collect::<Option<_>>().map(Ok)
    }

    fn fallback_deadline(&self, deadline: Instant) -> Instant {
        deadline.min(Instant::now() + self.options.patience)
    }

    /// Returns the bounded level to fall back to. Returns `None` if it cannot help.
    pub(super) fn weaker_consistency(
        &self,
        consistency: Option<&v1::Consistency>,
    ) -> Option<v1::Consistency> {
        let age_max = self.options.bounded_age_max;
        let helps = match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_)) => true,
            Some(Level::Bounded(age)) => response::duration(*age) < age_max,
            Some(Level::AtLeast(_) | Level::Local(_)) => false,
        };
        bounded(age_max).filter(|_| helps)
    }

    /// Returns the level and deadline of the bounded read, unless its breaker is open. The read leaves most of the
    /// time to the caller if a later source can answer.
    fn bounded_read(
        &self,
        device_ids: &[&str],
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
        last_resort: Source,
    ) -> Option<(v1::Consistency, Instant)> {
        let (weaker, now) = (self.weaker_consistency(consistency)?, Instant::now());
        let has_next = (last_resort >= Source::Dps && !self.options.dps.is_empty())
            || (last_resort >= Source::LastKnown && device_ids.iter().all(|id| self.cache.get(id).is_some()));
        let share = deadline.saturating_duration_since(now) / 4 * if has_next { 1 } else { 3 };
        let is_admitted = self.breakers.for_consistency(Some(&weaker))?.admits();
        is_admitted.then(|| (weaker, now + share.min(BOUNDED_READ_TIMEOUT)))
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
