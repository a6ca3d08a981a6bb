//! The step between two attempts of a hub operation. `with_device` and the agent share it. The retry decisions are
//! in `rules`.

mod hold;
mod token;

use std::borrow::Cow;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::follow::{CALLS_MAX, DEFAULT_DELAY, is_guarded, is_misplaced, scale_delay};
use berth_proto::v1;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::hub::{Call, HubFailureKind};
use super::hub_retries::hub_backoff;
use super::response::{ResolveError, Resolved, Source};
use super::rules::{self, ReportOutcome, RetryAction, RetryHistory};
use super::{Resolver, problem};
use crate::transport::call::DEADLINE_MAX;

/// Timeout for a read at the device's previous hub.
const PREVIOUS_HUB_TIMEOUT: Duration = Duration::from_secs(5);

/// One attempt of a hub operation, with the history of its call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    at: Resolved,
    kind: v1::OperationKind,
    accept_loss: bool,
    /// Replaces `at.hub` for this attempt only.
    previous_hub: Option<String>,
    has_tried_previous_hub: bool,
    /// Failed attempts, other than the one at the previous hub.
    runs: u32,
    /// Backoffs at this hub.
    backoffs: u32,
    retried_immediately: bool,
    call_started: Instant,
    started: Instant,
    /// Start of the current series of "offline" failures at this hub.
    offline_since: Option<Instant>,
    /// Start of the first attempt that led to a wait for the device.
    awaited_since: Option<Instant>,
}

/// The operation must not run again. The first two fields are those of [`DeviceError::Failed`](crate::DeviceError::Failed).
#[derive(Debug)]
pub struct RetriesEnded {
    /// The mapping of the last attempt.
    pub at: Box<Resolved>,
    /// Set if the failure may be transient.
    pub again_after: Option<Duration>,
    /// The drift of the last report, if a search of the hubs may find the device.
    pub misplaced: Option<v1::DriftClass>,
}

impl Attempt {
    /// Returns a first attempt that starts now.
    pub fn new(at: Resolved) -> Self {
        Self {
            at,
            kind: v1::OperationKind::Unspecified,
            accept_loss: false,
            previous_hub: None,
            has_tried_previous_hub: false,
            runs: 0,
            backoffs: 0,
            retried_immediately: false,
            call_started: Instant::now(),
            started: Instant::now(),
            offline_since: None,
            awaited_since: None,
        }
    }

    /// Returns where the operation must run.
    pub fn target(&self) -> Resolved {
        let at = self.at.clone();
        match self.previous_hub.clone() {
            Some(hub) => {
                Resolved { hub, stamp: String::new(), hub_state: v1::AcceptState::Unspecified, ..at }
            }
            None => at,
        }
    }

    /// Returns the time limit of this attempt, if it is a read at the device's previous hub.
    pub fn previous_hub_timeout(&self, remaining: Duration) -> Option<Duration> {
        // The previous hub may be down. Save half the time for the device to reach the new hub.
        self.previous_hub.as_ref().map(|_| PREVIOUS_HUB_TIMEOUT.min(remaining / 2))
    }
}

// The futures are boxed, so that other crates do not compile them again.
impl Resolver {
    /// Starts a call. Waits up to its deadline while DPS is assigning the device. Pass each attempt to [`Self::hold`].
    #[doc(hidden)]
    #[inline(never)]
    pub fn first_attempt<'a>(
        &'a self,
        device_id: &'a str,
        call: Call,
    ) -> BoxFuture<'a, Result<Attempt, ResolveError>> {
        Box::pin(async move {
            let now = Instant::now();
            let deadline = now + call.deadline.min(DEADLINE_MAX);
            let kind = call.stated_kind();
            let accept_loss = call.accept_loss;
            let resolver = self.for_operation(kind, accept_loss);
            let found = match self.first_step_age_max {
                // Boxing keeps the default's future small.
                Some(age_max) => Box::pin(resolver.resolve_first_step(device_id, age_max, deadline)).await,
                None => resolver.resolve_when_assigned(device_id, deadline).await,
            };
            let at = found?;
            self.shared.hub_retries.record_call(&at.hub, now);
            Ok(Attempt { kind, accept_loss, call_started: now, ..Attempt::new(at) })
        })
    }

    /// A fallback may have missed a move. If the old hub keeps a copy, it would accept a write and lose it.
    fn for_operation(&self, kind: v1::OperationKind, accept_loss: bool) -> Cow<'_, Self> {
        if is_guarded(kind, accept_loss) && self.last_resort != Source::Linearizable {
            return Cow::Owned(self.with_last_resort(Source::Linearizable));
        }
        Cow::Borrowed(self)
    }

    /// Reports a failure, waits if necessary, and returns the next attempt. `call.deadline` is the remaining time.
    #[doc(hidden)]
    #[inline(never)]
    pub fn next_attempt(
        &self,
        mut failed: Attempt,
        kind: HubFailureKind,
        call: Call,
    ) -> BoxFuture<'_, Result<Attempt, RetriesEnded>> {
        // An app of the agent can state `only_reads` with its retries alone.
        if failed.kind == v1::OperationKind::Unspecified {
            failed.kind = call.stated_kind();
        }
        Box::pin(async move {
            self.for_operation(failed.kind, failed.accept_loss).advance(failed, kind, call).await
        })
    }

    async fn advance(
        &self,
        mut attempt: Attempt,
        kind: HubFailureKind,
        call: Call,
    ) -> Result<Attempt, RetriesEnded> {
        let failed_at = Instant::now();
        let deadline = failed_at + call.deadline.min(DEADLINE_MAX);
        // The previous hub is tried only because the current one did not find the device. That failure still stands.
        let kind = if attempt.previous_hub.take().is_some() {
            HubFailureKind::NotFound
        } else {
            attempt.runs = attempt.runs.saturating_add(1);
            kind
        };
        let at = &attempt.at;
        tracing::debug!(device = at.device_id, hub = at.hub, seen = ?kind, runs = attempt.runs, "hub operation failed");
        if matches!(kind, HubFailureKind::Throttled { .. }) {
            self.log_throttling(&at.hub);
        }
        attempt.offline_since =
            (kind == HubFailureKind::Offline).then(|| attempt.offline_since.unwrap_or(attempt.started));
        let mut history =
            RetryHistory { retried_immediately: attempt.retried_immediately, ..RetryHistory::default() };
        let may_read_previous = attempt.kind == v1::OperationKind::Read
            && !attempt.has_tried_previous_hub
            && kind == HubFailureKind::NotFound;
        loop {
            let (action, outcome) = match rules::action_for_error(kind, call.repeatable) {
                Some(action) => (action, ReportOutcome::default()),
                None => {
                    let outcome = self.report_failure(&attempt.at, kind, deadline).await;
                    history.failure_age = failed_at.elapsed();
                    history.offline_for =
                        attempt.offline_since.map(|since| since.elapsed()).unwrap_or_default();
                    let now = berth_host::now();
                    problem::note_decision(rules::decide(kind, &attempt.at, &outcome, history, now));
                    (rules::action_after_report(kind, &attempt.at, &outcome, history, now), outcome)
                }
            };
            if may_read_previous && outcome.previous_hub.is_some() {
                return Ok(Attempt {
                    previous_hub: outcome.previous_hub,
                    has_tried_previous_hub: true,
                    ..attempt
                });
            }
            let next = self.wait_for_mapping(&mut attempt, kind, action, outcome, deadline).await?;
            let is_same_hub = next.hub == attempt.at.hub;
            let is_unchanged = is_same_hub && next.epoch <= attempt.at.epoch;
            attempt.at = next;
            if is_unchanged && matches!(action, RetryAction::ReportAfter(_)) {
                history.is_repeated_report = true;
                continue;
            }
            if is_same_hub {
                attempt.retried_immediately |= action == RetryAction::RetryNow;
            } else {
                attempt.offline_since = None;
                attempt.backoffs = 0;
            }
            return Ok(Attempt { started: Instant::now(), ..attempt });
        }
    }

    /// Waits as `action` requires, and returns the device's mapping after that.
    async fn wait_for_mapping(
        &self,
        attempt: &mut Attempt,
        kind: HubFailureKind,
        action: RetryAction,
        outcome: ReportOutcome,
        deadline: Instant,
    ) -> Result<Resolved, RetriesEnded> {
        let at = Box::new(attempt.at.clone());
        let again_after = rules::retry_hint(kind, &at, action, &outcome);
        // Give up if the next attempt would start after the deadline.
        let Some(wait) = self.delay(attempt, kind, action, deadline).filter(|wait| {
            attempt.runs < CALLS_MAX && *wait < deadline.saturating_duration_since(Instant::now())
        }) else {
            let is_expected = at.moving.as_ref().is_some_and(|moving| moving.to == at.hub);
            let report = outcome.response.filter(|report| is_misplaced(report) && !is_expected);
            return Err(RetriesEnded { at, again_after, misplaced: report.map(|report| report.drift()) });
        };
        tracing::debug!(device = at.device_id, ?action, ?wait, "retrying a hub operation");
        if wait.is_zero()
            && let Some(Ok(next)) = outcome.next
        {
            return Ok(next);
        }
        let next = if matches!(action, RetryAction::BackOff(_)) {
            self.back_off(&at, wait, deadline).await
        } else {
            tokio::time::sleep(wait).await;
            self.resolve_again(&at.device_id, deadline).await
        };
        // The hub's error is more useful than a lookup error.
        match next {
            Ok(next) => Ok(next),
            Err(error) if rules::is_final(&error) => {
                Err(RetriesEnded { at, again_after: None, misplaced: None })
            }
            Err(_) => Err(RetriesEnded { at, again_after, misplaced: None }),
        }
    }

    /// Returns the wait before the next attempt, or `None` if there must be none.
    fn delay(
        &self,
        attempt: &mut Attempt,
        kind: HubFailureKind,
        action: RetryAction,
        deadline: Instant,
    ) -> Option<Duration> {
        let now = Instant::now();
        let remaining = deadline.saturating_duration_since(now);
        match action {
            RetryAction::Stop | RetryAction::StopForNow => None,
            RetryAction::RetryNow => Some(Duration::ZERO),
            RetryAction::RetryAfter(wait) | RetryAction::ReportAfter(wait) => {
                let waited = attempt.awaited_since.get_or_insert(attempt.started).elapsed();
                let scaled = scale_delay(wait, waited);
                Some(if scaled < remaining { scaled } else { wait })
            }
            RetryAction::BackOff(retry_after) => {
                let mut wait_max = remaining;
                // A throttling hub can hold a late request past the deadline, which would leave its outcome unknown.
                if matches!(kind, HubFailureKind::Throttled { .. }) && !self.retries_late {
                    wait_max = remaining.saturating_sub(attempt.call_started.elapsed()) / 2;
                }
                let wait = retry_after.saturating_add(hub_backoff(attempt.backoffs));
                // Spend a token only if the retry fits.
                if wait >= wait_max {
                    return None;
                }
                // The retry budget prevents a retry storm at an overloaded hub.
                let budget_wait = self.shared.hub_retries.take(&attempt.at.hub, now, wait_max)?;
                attempt.backoffs = attempt.backoffs.saturating_add(1);
                Some(wait.max(budget_wait))
            }
        }
    }

    /// Returns the device's mapping after `wait`, or as soon as it names another hub, as after an evacuation.
    async fn back_off(
        &self,
        at: &Resolved,
        wait: Duration,
        deadline: Instant,
    ) -> Result<Resolved, ResolveError> {
        let end = Instant::now() + wait;
        loop {
            tokio::time::sleep_until(end.min(Instant::now() + DEFAULT_DELAY)).await;
            let next = self.resolve_again(&at.device_id, deadline).await?;
            if next.hub != at.hub || Instant::now() >= end {
                return Ok(next);
            }
        }
    }

    /// Resolves a device for a retry. An outage of the cluster must not end the call before its deadline.
    async fn resolve_again(&self, device_id: &str, deadline: Instant) -> Result<Resolved, ResolveError> {
        loop {
            match self.resolve_when_assigned(device_id, deadline).await {
                // The cluster has answered. Its doubt about the device can last for days, so the app must not wait.
                Err(ResolveError::Failed(error))
                    if matches!(error.api_error(), Some(ApiError::Unverified { .. })) =>
                {
                    return Err(error.into());
                }
                Err(ResolveError::Failed(error))
                    if error.is_unavailable() && Instant::now() + DEFAULT_DELAY < deadline =>
                {
                    tokio::time::sleep(DEFAULT_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Resolves a device, waiting while DPS is still assigning it.
    pub(super) async fn resolve_when_assigned(
        &self,
        device_id: &str,
        deadline: Instant,
    ) -> Result<Resolved, ResolveError> {
        let consistency = self.shared.options.consistency.as_ref();
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let mut result = self.resolve_within(device_id, consistency, remaining()).await;
        for _ in 1..CALLS_MAX {
            let Err(ResolveError::NoHub(no_hub)) = &result else { break };
            let Some(wait) = rules::assignment_delay(no_hub).filter(|wait| *wait < remaining()) else {
                break;
            };
            tokio::time::sleep(wait).await;
            let is_short = remaining() < self.shared.options.patience;
            let next = self.resolve_within(device_id, consistency, remaining()).await;
            // A lookup that the deadline cuts short shows no outage, so the previous answer stands.
            if is_short && next.as_ref().is_err_and(rules::is_unanswered) {
                break;
            }
            result = next;
        }
        result
    }
}
