//! Runs an operation at a device's hub and follows the device if it moves. `attempt` chooses each attempt's hub.

use std::future::{Future, ready};

use berth_proto::follow::DEFAULT_DELAY;
use berth_proto::v1::DriftClass;
use tokio::time::{Instant, timeout, timeout_at};

use super::Resolver;
use super::attempt::RetriesEnded;
use super::hub::{Call, DeviceError, HubFailure, HubFailureKind};
use super::response::Resolved;
use crate::transport::call::DEADLINE_MAX;

impl Resolver {
    /// Runs `operation` at the device's hub. Retries it if the hub is wrong or not ready yet.
    ///
    /// [`HubFailure::seen`] classifies each failure:
    ///
    /// - If the device is not found or offline, the resolver reports it to the cluster, which may check
    ///   Azure. The retry is immediate if the device is on another hub, and delayed if it is still moving.
    ///   The wait for an offline device is limited to eight seconds. "Not found" ends the call early only after the
    ///   cluster has verified a report, or if it has no way to. Until then, the resolver repeats only the report.
    /// - If the hub is throttling or unreachable, the resolver retries with backoff. A retry after throttling starts
    ///   only in the first half of [`Call::deadline`].
    /// - If the outcome is unknown, the resolver retries only if [`Call::repeatable`] is set.
    ///
    /// A write or a message runs only at a hub that Berth does not expect to lose it. Otherwise it waits as for a moving
    /// device, and fails with `DEVICE_UNVERIFIED`. Set [`Call::kind`] for a read or a method, which are never held.
    ///
    /// With [`Call::only_reads`], the operation may also run at the previous hub while the device is still
    /// registered there. It runs at most 33 times, and never after the deadline.
    pub async fn with_device<T, E, F, Fut>(
        &self,
        device_id: &str,
        call: Call,
        operation: F,
    ) -> Result<T, DeviceError<E>>
    where
        F: FnMut(Resolved) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: HubFailure,
    {
        self.with_device_or_drift(device_id, call, &mut None, |_| ready(true), operation).await
    }

    /// Like [`Self::with_device`], for `berth gateway`. A failure also sets `drift` to [`RetriesEnded::misplaced`].
    /// A held write fails instead of waiting if `may_wait` returns false.
    #[doc(hidden)]
    pub async fn with_device_or_drift<T, E, F, Fut, Wait: Future<Output = bool>>(
        &self,
        device_id: &str,
        call: Call,
        drift: &mut Option<DriftClass>,
        mut may_wait: impl FnMut(Resolved) -> Wait,
        mut operation: F,
    ) -> Result<T, DeviceError<E>>
    where
        F: FnMut(Resolved) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: HubFailure,
    {
        let deadline = Instant::now() + call.deadline.min(DEADLINE_MAX);
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let mut attempt = self.first_attempt(device_id, call).await.map_err(DeviceError::Unresolved)?;
        // The last attempt with an unknown outcome. `Unresolved` would tell the caller that nothing has run.
        let mut may_have_run = None;
        loop {
            if attempt.is_held() {
                let held = Box::pin(self.hold(attempt, deadline, &mut may_wait)).await;
                attempt = held.map_err(|error| match may_have_run.take() {
                    Some((failure, at)) => {
                        DeviceError::Failed { failure, at, again_after: Some(DEFAULT_DELAY) }
                    }
                    None => DeviceError::Unresolved(error),
                })?;
            }
            let failure = match timeout_at(deadline, operation(attempt.target())).await {
                Ok(Ok(output)) => return Ok(output),
                Ok(Err(failure)) => failure,
                Err(_) => return Err(DeviceError::TimedOut { at: Box::new(attempt.target()) }),
            };
            let kind = failure.seen();
            let unknown_at = (kind == HubFailureKind::Unknown).then(|| Box::new(attempt.target()));
            // An attempt at the previous hub never replaces `failure`.
            attempt = loop {
                let next =
                    match self.next_attempt(attempt, kind, Call { deadline: remaining(), ..call }).await {
                        Ok(next) => next,
                        Err(RetriesEnded { at, again_after, misplaced }) => {
                            *drift = misplaced;
                            return Err(DeviceError::Failed { failure, at, again_after });
                        }
                    };
                let Some(limit) = next.previous_hub_timeout(remaining()) else { break next };
                if let Ok(Ok(output)) = timeout(limit, operation(next.target())).await {
                    return Ok(output);
                }
                attempt = next;
            };
            may_have_run = unknown_at.map(|at| (failure, at)).or(may_have_run);
        }
    }
}
