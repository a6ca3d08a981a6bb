//! Runs an operation at a device's hub and follows the device if it moves. The retry decisions are in
//! `rules`.

use std::future::Future;
use std::time::{Duration, SystemTime};

use berth_core::Backoff;
use berth_proto::v1::report_response::Result as ReportResult;
use berth_proto::v1::{self, DriftClass, HubObservation, ReportFinding};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::Resolver;
use super::hub::{Call, DeviceError, HubFailure, HubFailureKind};
use super::response::{self, NoHub, ResolveError, Resolved, Source};
use super::rules::{self, RUNS_MAX, ReportOutcome, RetryAction, RetryHistory};
use crate::call::DEADLINE_MAX;
use crate::session::ReadPosition;

/// Timeout for a read at the device's previous hub.
const PREVIOUS_HUB_TIMEOUT: Duration = Duration::from_secs(5);

impl Resolver {
    /// Runs `operation` at the device's hub. Retries it if the hub is wrong or not ready yet.
    ///
    /// [`HubFailure::seen`] classifies each failure:
    ///
    /// - If the device is not found or offline, the resolver reports it to the cluster, which may check
    ///   Azure. The retry is immediate if the device is on another hub, and delayed if it is still moving.
    ///   The wait for an offline device is limited to eight seconds.
    /// - If the hub is throttling or unreachable, the resolver retries with backoff.
    /// - If the outcome is unknown, the resolver retries only if [`Call::repeatable`] is set.
    ///
    /// With [`Call::only_reads`], the operation may also run at the previous hub while the device is still
    /// registered there. It runs at most 33 times, and never after the deadline.
    pub async fn with_device<T, E, F, Fut>(
        &self,
        device_id: &str,
        call: Call,
        mut operation: F,
    ) -> Result<T, DeviceError<E>>
    where
        F: FnMut(Resolved) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: HubFailure,
    {
        let started = Instant::now();
        let deadline = started + call.deadline.min(DEADLINE_MAX);
        self.shared.hub_retries.record_call(started);
        let options = self.shared.client.options();
        let mut backoff = Backoff::new(options.backoff_first, options.backoff_max);
        let mut at =
            self.resolve_when_assigned(device_id, deadline).await.map_err(DeviceError::Unresolved)?;
        let (mut runs, mut history, mut skip_previous_hub) = (0, RetryHistory::default(), !call.only_reads);
        // Start of the current series of "offline" failures at this hub.
        let mut offline_since: Option<Instant> = None;
        // Start of the first attempt that led to a wait for the device.
        let mut awaited_since: Option<Instant> = None;
        loop {
            runs += 1;
            let run_started = Instant::now();
            let failure = match tokio::time::timeout_at(deadline, operation(at.clone())).await {
                Ok(Ok(output)) => return Ok(output),
                Ok(Err(failure)) => failure,
                Err(_) => return Err(DeviceError::TimedOut { at: Box::new(at) }),
            };
            let kind = failure.seen();
            tracing::debug!(device = device_id, hub = at.hub, seen = ?kind, runs, "hub operation failed");
            offline_since = (kind == HubFailureKind::Offline).then(|| offline_since.unwrap_or(run_started));
            history.offline_for = offline_since.map(|since| since.elapsed()).unwrap_or_default();
            let (action, outcome) = match rules::action_for_error(kind, call.repeatable) {
                Some(action) => (action, ReportOutcome::default()),
                None => {
                    let outcome = self.start_report(&at, kind, deadline).await;
                    (rules::action_after_report(kind, &at, &outcome, history), outcome)
                }
            };
            let again_after = rules::retry_hint(kind, &at, &outcome, action);
            if let Some(hub) =
                outcome.previous_hub.filter(|_| !skip_previous_hub && kind == HubFailureKind::NotFound)
            {
                skip_previous_hub = true;
                let remaining = deadline.saturating_duration_since(Instant::now());
                let (stamp, hub_state) = (String::new(), v1::AcceptState::Unspecified);
                let read_previous = operation(Resolved { hub, stamp, hub_state, ..at.clone() });
                // The previous hub may be down. Save half the time for the device to reach the new hub.
                if let Ok(Ok(output)) =
                    tokio::time::timeout(PREVIOUS_HUB_TIMEOUT.min(remaining / 2), read_previous).await
                {
                    return Ok(output);
                }
            }
            let mut next = outcome.next.and_then(Result::ok);
            let wait = match action {
                RetryAction::Stop => None,
                RetryAction::RetryNow => Some(Duration::ZERO),
                RetryAction::RetryAfter(wait) => {
                    let scaled = rules::scale_delay(wait, awaited_since.get_or_insert(run_started).elapsed());
                    let remaining = deadline.saturating_duration_since(Instant::now());
                    Some(if scaled < remaining { scaled } else { wait })
                }
                // The retry budget prevents a retry storm at an overloaded hub.
                RetryAction::BackOff(retry_after) => {
                    let now = Instant::now();
                    let remaining = deadline.saturating_duration_since(now);
                    // Spend a token only if the retry fits within the deadline.
                    let budget_wait = if retry_after < remaining {
                        self.shared.hub_retries.take(now, remaining)
                    } else {
                        None
                    };
                    budget_wait.map(|budget_wait| {
                        (backoff.next_jittered(rand::random(), None) + retry_after).max(budget_wait)
                    })
                }
            };
            // Give up if the next attempt would start after the deadline.
            let Some(wait) = wait
                .filter(|wait| runs < RUNS_MAX && *wait < deadline.saturating_duration_since(Instant::now()))
            else {
                return Err(DeviceError::Failed { failure, at: Box::new(at), again_after });
            };
            history.retried_immediately |=
                action == RetryAction::RetryNow && next.as_ref().is_none_or(|next| next.hub == at.hub);
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
                next = None;
            }
            let resolved = match next {
                Some(next) => next,
                None => match self.resolve_when_assigned(device_id, deadline).await {
                    Ok(next) => next,
                    // The hub's error is more useful than the lookup error.
                    Err(error) => {
                        let again_after = again_after.filter(|_| !rules::is_final(&error));
                        return Err(DeviceError::Failed { failure, at: Box::new(at), again_after });
                    }
                },
            };
            if resolved.hub != at.hub {
                offline_since = None;
            }
            at = resolved;
        }
    }

    /// Resolves a device, waiting while DPS is still assigning it.
    async fn resolve_when_assigned(
        &self,
        device_id: &str,
        deadline: Instant,
    ) -> Result<Resolved, ResolveError> {
        let consistency = self.shared.options.consistency.as_ref();
        for _ in 1..RUNS_MAX {
            let result = self.resolve_until(device_id, consistency, deadline).await;
            let wait = match &result {
                Err(ResolveError::NoHub(no_hub)) => rules::assignment_delay(no_hub),
                _ => None,
            };
            match wait.filter(|wait| *wait < deadline.saturating_duration_since(Instant::now())) {
                Some(wait) => tokio::time::sleep(wait).await,
                None => return result,
            }
        }
        self.resolve_until(device_id, consistency, deadline).await
    }

    /// Boxes the report, so that callers of `with_device` do not compile it again.
    #[inline(never)]
    fn start_report<'a>(
        &'a self,
        at: &'a Resolved,
        kind: HubFailureKind,
        deadline: Instant,
    ) -> BoxFuture<'a, ReportOutcome> {
        Box::pin(self.report_failure(at, kind, deadline))
    }

    /// Reports a hub failure to the cluster, which returns the mapping to use next.
    async fn report_failure(&self, at: &Resolved, kind: HubFailureKind, deadline: Instant) -> ReportOutcome {
        let observation =
            if kind == HubFailureKind::NotFound { HubObservation::NotFound } else { HubObservation::Offline };
        let request = v1::ReportRequest {
            device_id: at.device_id.clone(),
            hub: at.hub.clone(),
            epoch: at.epoch,
            observation: observation as i32,
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let client = self.shared.client.with_deadline(remaining.min(self.shared.client.deadline()));
        // The cluster is unavailable, so skip the report.
        if at.source == Source::Dps || self.shared.breakers.linearizable().is_open() {
            return self.invalidate_caches(at, kind);
        }
        let (mut read_at, sent_at) = (client.session.position(), Instant::now());
        let outcome = match client.report(request).await {
            Ok(report) => {
                read_at = report.header.as_ref().map(ReadPosition::from_header);
                decode_report(at, report)
            }
            Err(error) if error.is_outage() => return self.invalidate_caches(at, kind),
            Err(error) => {
                if error.is_access_denied() {
                    tracing::warn!(%error, "cannot report a hub failure");
                }
                let next = match response::decode_error(&at.device_id, error) {
                    ResolveError::NoHub(no_hub) => Some(Err(no_hub)),
                    ResolveError::Failed(_) => None,
                };
                ReportOutcome { next, ..ReportOutcome::default() }
            }
        };
        self.shared.record_results(sent_at, read_at, outcome.next.as_ref().map(Result::as_ref));
        outcome
    }

    /// Handles a failure that cannot be reported. If the hub did not find the device, drops the cached
    /// mapping.
    fn invalidate_caches(&self, at: &Resolved, kind: HubFailureKind) -> ReportOutcome {
        if kind == HubFailureKind::NotFound && at.source != Source::Linearizable {
            self.shared.cache.invalidate(at);
            self.shared.dps.invalidate(at);
        }
        ReportOutcome::default()
    }
}

fn decode_report(at: &Resolved, report: v1::ReportResponse) -> ReportOutcome {
    let confirmed = report.finding() == ReportFinding::Confirmed;
    let is_pending = report.drift() == DriftClass::Pending && !report.other_hub.is_empty();
    // `retry_after` is absent if the cluster has no way to verify the device.
    let is_unverified = match report.finding() {
        ReportFinding::NotVerified => report.retry_after.is_some(),
        // The cluster does not check a stale report against Azure.
        ReportFinding::Stale => true,
        _ => false,
    };
    let previous_hub = is_pending.then(|| report.other_hub.clone());
    let is_disputed = !report.other_hub.is_empty() && report.drift() != DriftClass::Duplicate;
    let age = response::age_bound(report.header.as_ref());
    let (next, mapping_age) = match report.result {
        Some(ReportResult::Found(found)) => {
            let mapping_age = found.evidence.as_ref().and_then(|evidence| elapsed_since(evidence.time?));
            (Some(Ok(response::decode_found(&at.device_id, found, Source::Linearizable, age))), mapping_age)
        }
        Some(ReportResult::Negative(negative)) => {
            (Some(Err(NoHub::from_proto(&at.device_id, &negative))), None)
        }
        None => (None, None),
    };
    ReportOutcome { next, mapping_age, confirmed, is_pending, previous_hub, is_disputed, is_unverified }
}

/// Returns the time since `time`, or zero if clock skew puts it in the future.
fn elapsed_since(time: prost_types::Timestamp) -> Option<Duration> {
    let time = SystemTime::try_from(time).ok()?;
    Some(SystemTime::now().duration_since(time).unwrap_or_default())
}
