//! Pure retry decisions for failed hub operations. Those for an answered report are in `berth_proto::follow`.

use std::time::{Duration, SystemTime};

use berth_proto::follow::{self, DEFAULT_DELAY, DELAY_MIN, Decision, Failure, OFFLINE_WAIT_MAX};
use berth_proto::v1::{Move, NegativeKind, ReportResponse};

use super::hub::HubFailureKind;
use super::response::{NoHub, ResolveError, Resolved, Source};

/// The action after a failed attempt. Every retry uses a fresh mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryAction {
    /// Return the failure.
    Stop,
    /// Return the failure as a transient one.
    StopForNow,
    RetryNow,
    /// Wait for the device for at least this long. See [`follow::scale_delay`].
    RetryAfter(Duration),
    /// Like `RetryAfter`, but repeat only the report while the mapping stays the same. That spares the hub's quota.
    ReportAfter(Duration),
    /// Wait this long, plus jittered exponential backoff.
    BackOff(Duration),
}

/// The cluster's response to a report.
#[derive(Debug, Default)]
pub(super) struct ReportOutcome {
    /// The mapping to use next, if the cluster returned one.
    pub(super) next: Option<Result<Resolved, NoHub>>,
    /// `None` if the report failed or was skipped.
    pub(super) response: Option<ReportResponse>,
    /// The hub in Azure's record, if the mapping is newer than that record.
    pub(super) previous_hub: Option<String>,
    /// The cluster could not take the report this time.
    pub(super) is_unavailable: bool,
}

/// State from the earlier attempts of one call.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RetryHistory {
    /// An immediate retry already ran without a mapping change.
    pub(super) retried_immediately: bool,
    /// This failure has been reported before.
    pub(super) is_repeated_report: bool,
    /// How long the current hub has reported the device as offline.
    pub(super) offline_for: Duration,
    /// The time since the attempt failed.
    pub(super) failure_age: Duration,
}

/// Decides from the error alone. Returns `None` if the failure must be reported to the cluster first.
pub(super) fn action_for_error(kind: HubFailureKind, repeatable: bool) -> Option<RetryAction> {
    match kind {
        HubFailureKind::NotFound | HubFailureKind::Offline => None,
        HubFailureKind::Throttled { retry_after } => {
            Some(RetryAction::BackOff(retry_after.unwrap_or_default()))
        }
        HubFailureKind::Unreached => Some(RetryAction::BackOff(Duration::ZERO)),
        HubFailureKind::Unknown if repeatable => Some(RetryAction::BackOff(Duration::ZERO)),
        HubFailureKind::Unknown | HubFailureKind::Final => Some(RetryAction::Stop),
    }
}

/// Decides after reporting that the device was not found or offline at `at`.
pub(super) fn action_after_report(
    kind: HubFailureKind,
    at: &Resolved,
    outcome: &ReportOutcome,
    history: RetryHistory,
    now: SystemTime,
) -> RetryAction {
    match decide(kind, at, outcome, history, now) {
        None => action_without_response(kind, at, outcome, history),
        Some(Decision::CallNow) => RetryAction::RetryNow,
        Some(Decision::CallAfter(wait)) => RetryAction::RetryAfter(wait),
        Some(Decision::ReportAfter(wait)) => RetryAction::ReportAfter(wait),
        Some(Decision::Final(_)) => RetryAction::Stop,
        Some(Decision::Inconclusive(_)) => RetryAction::StopForNow,
    }
}

/// Returns what `Follow` would decide, or `None` if the report has no answer.
pub(super) fn decide(
    kind: HubFailureKind,
    at: &Resolved,
    outcome: &ReportOutcome,
    history: RetryHistory,
    now: SystemTime,
) -> Option<Decision> {
    let moving = at.moving.as_ref().map(Move::from);
    let failure = Failure {
        hub: &at.hub,
        moving: moving.as_ref(),
        age: history.failure_age,
        offline_for: (kind == HubFailureKind::Offline).then_some(history.offline_for),
        retried_immediately: history.retried_immediately,
    };
    Some(follow::decide(&failure, outcome.response.as_ref()?, now))
}

fn action_without_response(
    kind: HubFailureKind,
    at: &Resolved,
    outcome: &ReportOutcome,
    history: RetryHistory,
) -> RetryAction {
    let is_removed = matches!(outcome.next, Some(Err(_)));
    if is_removed || history.offline_for >= OFFLINE_WAIT_MAX {
        return RetryAction::Stop;
    }
    // The next fallback source may have a better mapping.
    if kind == HubFailureKind::NotFound && !history.is_repeated_report && has_another_source(at) {
        return RetryAction::ReportAfter(Duration::ZERO);
    }
    match at.moving.as_ref().and_then(|moving| moving.retry_after) {
        Some(wait) => RetryAction::RetryAfter(wait.max(DELAY_MIN)),
        None if kind == HubFailureKind::Offline => RetryAction::Stop,
        // The device may have moved, and only a later report can show that.
        None if outcome.is_unavailable => RetryAction::ReportAfter(DEFAULT_DELAY),
        None => RetryAction::StopForNow,
    }
}

/// Returns true if `at` came from a fallback source other than the last one, DPS.
fn has_another_source(at: &Resolved) -> bool {
    at.source > Source::Linearizable && at.source < Source::Dps
}

/// Returns a retry delay for the caller if the last failure may be transient, and so does not prove that the
/// device is gone.
pub(super) fn retry_hint(
    kind: HubFailureKind,
    at: &Resolved,
    action: RetryAction,
    outcome: &ReportOutcome,
) -> Option<Duration> {
    let is_confirmed = match at.source {
        Source::Linearizable => true,
        // A report is linearizable, and the cluster compares its epoch with the mapping's.
        Source::Bounded => outcome.next.is_some(),
        Source::LastKnown | Source::Dps => false,
    };
    let may_be_stale = kind == HubFailureKind::NotFound && !is_confirmed;
    match action {
        RetryAction::RetryAfter(wait) => Some(wait),
        RetryAction::ReportAfter(wait) => Some(wait.max(DEFAULT_DELAY)),
        RetryAction::RetryNow | RetryAction::StopForNow => Some(DEFAULT_DELAY),
        RetryAction::Stop => may_be_stale.then_some(DEFAULT_DELAY),
        RetryAction::BackOff(_) => None,
    }
}

/// Returns the delay before the next lookup, or `None` if the device is not about to get a hub.
pub(super) fn assignment_delay(no_hub: &NoHub) -> Option<Duration> {
    // DPS is assigning the device, which is new or between hubs.
    (no_hub.kind == NegativeKind::Enrolling).then(|| no_hub.remember_for.max(DELAY_MIN))
}

/// Returns true if no quorum has answered the lookup.
pub(super) fn is_unanswered(error: &ResolveError) -> bool {
    match error {
        ResolveError::NoHub(no_hub) => !no_hub.confirmed,
        ResolveError::Failed(error) => error.is_outage(),
    }
}

/// Returns true if the device definitely has no hub and is not about to get one.
pub(super) fn is_final(error: &ResolveError) -> bool {
    matches!(error, ResolveError::NoHub(no_hub) if no_hub.confirmed && assignment_delay(no_hub).is_none())
}

#[cfg(test)]
mod tests {
    use berth_proto::v1::report_response::Result as ReportResult;
    use berth_proto::v1::{DriftClass, Evidence, LookupResult, Negative, ReportFinding};

    use super::HubFailureKind::{NotFound, Offline};
    use super::*;
    use crate::resolver::response::decode_found;

    const WAIT: RetryAction = RetryAction::RetryAfter(DEFAULT_DELAY);

    fn found(revision: u64) -> LookupResult {
        let evidence = Some(Evidence { time: Some(SystemTime::UNIX_EPOCH.into()), ..Default::default() });
        LookupResult { hub: "hub-0".to_owned(), epoch: 1, revision, evidence, ..Default::default() }
    }

    fn mapping(source: Source) -> Resolved {
        decode_found("d", found(1), source, Duration::ZERO)
    }

    fn same_hub(revision: u64) -> ReportResponse {
        ReportResponse { result: Some(ReportResult::Found(found(revision))), ..Default::default() }
    }

    fn disputed(drift: DriftClass) -> ReportResponse {
        ReportResponse { drift: drift.into(), other_hub: "hub-9".to_owned(), ..same_hub(1) }
    }

    fn negative(kind: NegativeKind, drift: DriftClass) -> ReportResponse {
        let result = Some(ReportResult::Negative(Negative { kind: kind.into(), ..Default::default() }));
        ReportResponse { result, drift: drift.into(), ..Default::default() }
    }

    /// Decides `seconds` after both the mapping's last change and the failure.
    fn action(
        kind: HubFailureKind,
        response: impl Into<Option<ReportResponse>>,
        seconds: u64,
    ) -> RetryAction {
        let outcome = ReportOutcome { response: response.into(), ..Default::default() };
        let failure_age = Duration::from_secs(seconds);
        let history = RetryHistory { retried_immediately: true, failure_age, ..Default::default() };
        let now = SystemTime::UNIX_EPOCH + failure_age;
        action_after_report(kind, &mapping(Source::Linearizable), &outcome, history, now)
    }

    #[test]
    fn recent_rollback_waits_for_device() {
        assert_eq!(action(NotFound, disputed(DriftClass::Pending), 5), WAIT);
        assert_eq!(action(NotFound, disputed(DriftClass::Pending), 61), RetryAction::StopForNow);
    }

    #[test]
    fn recently_moved_offline_device_is_awaited() {
        assert_eq!(action(Offline, same_hub(9), 5), WAIT);
        assert_eq!(action(Offline, same_hub(9), 61), RetryAction::Stop);
        assert_eq!(action(Offline, same_hub(1), 5), RetryAction::Stop, "the device never moved");
    }

    #[test]
    fn evacuated_device_is_awaited() {
        let unassigned = |drift| action(NotFound, negative(NegativeKind::Unassigned, drift), 600);
        assert_eq!(unassigned(DriftClass::Pending), WAIT);
        assert_eq!(unassigned(DriftClass::Unspecified), RetryAction::Stop);
    }

    #[test]
    fn assignment_repeats_only_the_report_at_first() {
        let after =
            |seconds| action(NotFound, negative(NegativeKind::Enrolling, DriftClass::Unspecified), seconds);
        assert_eq!(after(0), RetryAction::ReportAfter(Duration::from_millis(250)));
        assert_eq!(after(3), WAIT);
    }

    #[test]
    fn not_found_is_final_only_if_directory_agrees() {
        let is_conclusive = |source, response: Option<ReportResponse>| {
            let next = response.is_some().then(|| Ok(mapping(Source::Linearizable)));
            let outcome = ReportOutcome { next, ..Default::default() };
            retry_hint(NotFound, &mapping(source), action(NotFound, response, 5), &outcome).is_none()
        };
        let unverifiable = ReportResponse { finding: ReportFinding::NotVerified.into(), ..same_hub(1) };
        let misplaced = ReportResponse { drift: DriftClass::WrongHub.into(), ..unverifiable.clone() };
        assert!(is_conclusive(Source::Linearizable, Some(unverifiable.clone())));
        assert!(is_conclusive(Source::Linearizable, Some(disputed(DriftClass::Duplicate))));
        assert!(is_conclusive(Source::Bounded, Some(unverifiable.clone())));
        assert!(!is_conclusive(Source::Bounded, None));
        assert!(!is_conclusive(Source::LastKnown, Some(unverifiable)));
        assert!(!is_conclusive(Source::Linearizable, Some(misplaced)));
        assert!(!is_conclusive(Source::Linearizable, Some(same_hub(1))));
        assert!(!is_conclusive(Source::Linearizable, None));
        assert!(!is_conclusive(Source::Linearizable, Some(disputed(DriftClass::WrongHub))));
        for finding in [ReportFinding::Confirmed, ReportFinding::Stale, ReportFinding::NotVerified] {
            let retry_after = DEFAULT_DELAY.try_into().ok();
            let response = ReportResponse { finding: finding.into(), retry_after, ..same_hub(1) };
            assert!(!is_conclusive(Source::Linearizable, Some(response)), "{finding:?}");
        }
        let cached = mapping(Source::LastKnown);
        assert!(retry_hint(HubFailureKind::Final, &cached, RetryAction::Stop, &Default::default()).is_none());
    }

    #[test]
    fn unknown_outcome_retries_only_if_repeatable() {
        for (kind, runs) in [
            (HubFailureKind::Unknown, false),
            (HubFailureKind::Final, false),
            (HubFailureKind::Unreached, true),
            (HubFailureKind::Throttled { retry_after: None }, true),
        ] {
            assert_eq!(action_for_error(kind, false) != Some(RetryAction::Stop), runs, "{kind:?}");
        }
        assert_ne!(action_for_error(HubFailureKind::Unknown, true), Some(RetryAction::Stop));
        assert_eq!(action_for_error(HubFailureKind::Final, true), Some(RetryAction::Stop));
    }
}
