//! Pure retry decisions for failed hub operations.

use std::time::Duration;

use berth_proto::v1::{MemberPhase, NegativeKind};

use super::hub::HubFailureKind;
use super::response::{NoHub, ResolveError, Resolved, Source};

/// Maximum attempts of one operation. The delays grow, so this is enough for a long deadline.
pub(super) const RUNS_MAX: u32 = 32;
/// The delay for a moving device is at least the time waited so far divided by this. That adds at most 20% to
/// the wait, and limits the load on the target hub to about 15 calls in 30 seconds.
const DELAY_DIVISOR: u32 = 5;
/// How long after a mapping change a device may still be registering and connecting.
const MOVE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Maximum wait for a device that is registered at its hub but offline. A device that is registering again
/// reconnects or leaves within seconds. One that is switched off would only tie up callers.
const OFFLINE_WAIT_MAX: Duration = Duration::from_secs(8);
/// Delay for a moving device if the cluster suggested none.
pub(super) const DEFAULT_DELAY: Duration = Duration::from_secs(1);

const DELAY_MIN: Duration = Duration::from_millis(20);

/// The action after a failed attempt. Every retry uses a fresh mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryAction {
    /// Return the failure.
    Stop,
    RetryNow,
    /// Wait for the device for at least this long. See [`scale_delay`].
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
    /// Time since the mapping last changed, if known.
    pub(super) mapping_age: Option<Duration>,
    /// Azure confirmed that the device is at the reported hub.
    pub(super) confirmed: bool,
    /// The mapping is newer than Azure's record, which changes when the device registers again.
    pub(super) is_pending: bool,
    /// The hub in Azure's record, if `is_pending`.
    pub(super) previous_hub: Option<String>,
    /// Azure and the directory name different hubs. Either may be right.
    pub(super) is_disputed: bool,
    /// The mapping could not be checked against Azure this time, or the report was unanswered or skipped.
    pub(super) is_unverified: bool,
    /// The time until another report is useful, or zero if it is unknown.
    pub(super) retry_after: Duration,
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
) -> RetryAction {
    let is_first = !history.retried_immediately;
    let action = match &outcome.next {
        Some(Ok(next)) if next.hub != at.hub => RetryAction::RetryNow,
        Some(Ok(next)) => {
            let wait = migration_delay(next, outcome.mapping_age).or_else(|| registration_delay(outcome));
            match wait.or_else(|| connection_delay(kind, next, outcome)) {
                Some(wait) => RetryAction::RetryAfter(wait),
                None if kind == HubFailureKind::NotFound && outcome.confirmed && is_first => {
                    RetryAction::RetryNow
                }
                None => RetryAction::Stop,
            }
        }
        // The source hub has removed the identity, and the target does not have it yet.
        Some(Err(no_hub)) if no_hub.kind == NegativeKind::Missing => {
            migration_delay(at, None).map_or(RetryAction::Stop, RetryAction::RetryAfter)
        }
        // An immediate retry would hit the same hub. For a migration member, only the report shows the
        // assignment in progress. Lookups still return the source.
        Some(Err(no_hub)) => assignment_delay(no_hub)
            .map_or(RetryAction::Stop, |wait| RetryAction::RetryAfter(wait.min(DEFAULT_DELAY))),
        // The next fallback source may have a better mapping.
        None if kind == HubFailureKind::NotFound && !history.is_repeated_report && has_another_source(at) => {
            RetryAction::ReportAfter(Duration::ZERO)
        }
        None => migration_delay(at, None).map_or(RetryAction::Stop, RetryAction::RetryAfter),
    };
    match action {
        RetryAction::RetryAfter(_)
            if kind == HubFailureKind::Offline && history.offline_for >= OFFLINE_WAIT_MAX =>
        {
            RetryAction::Stop
        }
        // The device may have moved, and only a later report can show that.
        RetryAction::Stop if kind == HubFailureKind::NotFound && outcome.is_unverified => {
            RetryAction::ReportAfter(outcome.retry_after.max(DEFAULT_DELAY))
        }
        action => action,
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
    outcome: &ReportOutcome,
    action: RetryAction,
) -> Option<Duration> {
    let is_inconclusive = || {
        kind == HubFailureKind::NotFound
            && (at.source > Source::Linearizable
                || outcome.next.is_none()
                || outcome.is_disputed
                // Azure just confirmed this hub, so one of the two responses is outdated.
                || outcome.confirmed
                // The mapping has changed, but the device has not registered at the target yet.
                || at.moving.as_ref().is_some_and(|moving| moving.to == at.hub))
    };
    match action {
        RetryAction::RetryAfter(wait) => Some(wait),
        RetryAction::ReportAfter(wait) => Some(wait.max(DEFAULT_DELAY)),
        RetryAction::RetryNow => Some(DEFAULT_DELAY),
        RetryAction::Stop => is_inconclusive().then_some(DEFAULT_DELAY),
        RetryAction::BackOff(_) => None,
    }
}

/// Lengthens the delay in proportion to the time already waited.
pub(super) fn scale_delay(wait: Duration, waited: Duration) -> Duration {
    wait.max(waited / DELAY_DIVISOR)
}

/// Returns the delay before the next lookup, or `None` if the device is not about to get a hub.
pub(super) fn assignment_delay(no_hub: &NoHub) -> Option<Duration> {
    // DPS is assigning the device, which is new or between hubs.
    (no_hub.kind == NegativeKind::Enrolling).then(|| no_hub.remember_for.max(DELAY_MIN))
}

/// Returns true if the device definitely has no hub and is not about to get one.
pub(super) fn is_final(error: &ResolveError) -> bool {
    matches!(error, ResolveError::NoHub(no_hub) if no_hub.confirmed && assignment_delay(no_hub).is_none())
}

/// Returns a delay if the device is in a migration and may appear at its hub at any moment.
fn migration_delay(at: &Resolved, mapping_age: Option<Duration>) -> Option<Duration> {
    let moving = at.moving.as_ref()?;
    if let Some(wait) = moving.retry_after {
        return Some(wait.max(DELAY_MIN));
    }
    let has_changed = matches!(moving.phase, MemberPhase::Arrived | MemberPhase::Settled);
    let is_new = mapping_age.is_some_and(|changed| changed < MOVE_GRACE_PERIOD);
    (has_changed && is_new).then_some(DEFAULT_DELAY)
}

/// Returns a delay if the mapping changed recently and the device has yet to register again, as after a
/// rollback.
fn registration_delay(outcome: &ReportOutcome) -> Option<Duration> {
    (outcome.is_pending && outcome.mapping_age.is_some_and(|changed| changed < MOVE_GRACE_PERIOD))
        .then_some(DEFAULT_DELAY)
}

/// Returns a delay if the device finished a move recently and has yet to connect. A device that never moved
/// does not qualify: its epoch still equals its revision.
fn connection_delay(kind: HubFailureKind, next: &Resolved, outcome: &ReportOutcome) -> Option<Duration> {
    let has_moved = kind == HubFailureKind::Offline && next.revision > next.epoch;
    (has_moved && outcome.mapping_age.is_some_and(|changed| changed < MOVE_GRACE_PERIOD))
        .then_some(DEFAULT_DELAY)
}

#[cfg(test)]
mod tests {
    use berth_proto::v1::AcceptState;
    use proptest::prelude::*;

    use super::*;
    use crate::resolver::response::Moving;

    fn mapping_on(
        hub: u8,
        phase: Option<MemberPhase>,
        retry_after: Option<Duration>,
        source: Source,
    ) -> Resolved {
        let moving = phase.map(|phase| Moving {
            migration: "migrations/1".to_owned(),
            from: "hub-0".to_owned(),
            to: "hub-1".to_owned(),
            phase,
            retry_after,
            returning: false,
        });
        Resolved {
            device_id: "d".to_owned(),
            hub: format!("hub-{hub}"),
            stamp: String::new(),
            hub_state: AcceptState::Active,
            epoch: 1,
            revision: 1,
            moving,
            source,
            age: Duration::ZERO,
        }
    }

    fn resolved() -> impl Strategy<Value = Resolved> {
        let phase = prop::sample::select(vec![
            None,
            Some(MemberPhase::Staged),
            Some(MemberPhase::Instructed),
            Some(MemberPhase::Arrived),
            Some(MemberPhase::Settled),
        ]);
        let source = prop::sample::select(vec![Source::Linearizable, Source::Bounded, Source::LastKnown]);
        let retry_after = prop::option::of((0..3_000u64).prop_map(Duration::from_millis));
        (0..2u8, phase, retry_after, source, 1..4u64).prop_map(
            |(hub, phase, retry_after, source, revision)| Resolved {
                revision,
                ..mapping_on(hub, phase, retry_after, source)
            },
        )
    }

    fn outcome() -> impl Strategy<Value = ReportOutcome> {
        let no_hub = prop::sample::select(vec![
            NegativeKind::Unknown,
            NegativeKind::Enrolling,
            NegativeKind::Disabled,
            NegativeKind::Missing,
        ]);
        let no_hub = no_hub.prop_map(|kind| NoHub {
            device_id: "d".to_owned(),
            kind,
            remember_for: Duration::from_secs(1),
            confirmed: true,
            epoch: 1,
        });
        let next = prop::option::of(prop_oneof![resolved().prop_map(Ok), no_hub.prop_map(Err)]);
        let mapping_age = prop::option::of((0..200u64).prop_map(Duration::from_secs));
        let flags = (any::<bool>(), any::<bool>(), any::<bool>());
        (next, mapping_age, flags).prop_map(|(next, mapping_age, (confirmed, is_pending, is_unverified))| {
            let previous_hub = is_pending.then(|| "hub-9".to_owned());
            ReportOutcome {
                next,
                mapping_age,
                confirmed,
                is_pending,
                previous_hub,
                is_disputed: is_pending,
                is_unverified,
                retry_after: Duration::ZERO,
            }
        })
    }

    proptest! {
        /// Guards against a busy loop in which the hub fails and the cluster keeps returning that hub.
        #[test]
        fn same_hub_gets_at_most_one_immediate_retry(
            at in resolved(),
            outcome in outcome(),
            kind in prop::sample::select(vec![HubFailureKind::NotFound, HubFailureKind::Offline]),
        ) {
            let is_elsewhere = matches!(&outcome.next, Some(Ok(next)) if next.hub != at.hub);
            let waits_for_hub = matches!(&outcome.next, Some(Err(no_hub)) if assignment_delay(no_hub).is_some());
            let history = RetryHistory { retried_immediately: true, is_repeated_report: true, ..RetryHistory::default() };
            let action = action_after_report(kind, &at, &outcome, history);
            prop_assert_eq!(action == RetryAction::RetryNow, is_elsewhere);
            if let RetryAction::RetryAfter(wait) | RetryAction::ReportAfter(wait) = action {
                prop_assert!(wait >= DELAY_MIN, "{wait:?}");
            }
            // Only a device that is moving or has just moved is called again after a wait.
            let is_moving = at.moving.is_some() || matches!(&outcome.next, Some(Ok(next)) if next.moving.is_some());
            let has_moved = kind == HubFailureKind::Offline
                && matches!(&outcome.next, Some(Ok(next)) if next.revision > next.epoch)
                && outcome.mapping_age.is_some_and(|changed| changed < MOVE_GRACE_PERIOD);
            let is_in_doubt = kind == HubFailureKind::NotFound && outcome.is_unverified;
            prop_assert!(!is_in_doubt || action != RetryAction::Stop);
            let is_expected = is_moving || has_moved || waits_for_hub || outcome.is_pending;
            prop_assert!(is_expected || !matches!(action, RetryAction::RetryAfter(_)));
            // A device that stays offline never causes a wait.
            let late = action_after_report(kind, &at, &outcome, RetryHistory { offline_for: OFFLINE_WAIT_MAX, ..history });
            prop_assert!(kind != HubFailureKind::Offline || !matches!(late, RetryAction::RetryAfter(_)));
        }
    }

    #[test]
    fn recent_rollback_waits_for_device() {
        let mapping = mapping_on(0, None, None, Source::Linearizable);
        let outcome = |changed, is_pending| ReportOutcome {
            next: Some(Ok(mapping.clone())),
            mapping_age: Some(Duration::from_secs(changed)),
            is_pending,
            ..ReportOutcome::default()
        };
        let action = |outcome| {
            action_after_report(HubFailureKind::NotFound, &mapping, &outcome, RetryHistory::default())
        };
        assert_eq!(action(outcome(5, true)), RetryAction::RetryAfter(DEFAULT_DELAY));
        assert_eq!(action(outcome(61, true)), RetryAction::Stop);
        assert_eq!(action(outcome(5, false)), RetryAction::Stop);
    }

    #[test]
    fn recently_moved_offline_device_is_awaited() {
        let mapping = Resolved { revision: 9, ..mapping_on(1, None, None, Source::Linearizable) };
        let action = |next: &Resolved, changed| {
            let mapping_age = Some(Duration::from_secs(changed));
            let outcome =
                ReportOutcome { next: Some(Ok(next.clone())), mapping_age, ..ReportOutcome::default() };
            action_after_report(HubFailureKind::Offline, &mapping, &outcome, RetryHistory::default())
        };
        assert_eq!(action(&mapping, 5), RetryAction::RetryAfter(DEFAULT_DELAY));
        assert_eq!(action(&mapping, 61), RetryAction::Stop);
        let new_device = Resolved { revision: 1, ..mapping.clone() };
        assert_eq!(action(&new_device, 5), RetryAction::Stop, "the device never moved");
    }

    #[test]
    fn not_found_is_final_only_if_directory_agrees() {
        let mapping = mapping_on(0, None, None, Source::Linearizable);
        let agreeing = || ReportOutcome { next: Some(Ok(mapping.clone())), ..ReportOutcome::default() };
        let is_conclusive = |at: &Resolved, outcome: &ReportOutcome| {
            retry_hint(HubFailureKind::NotFound, at, outcome, RetryAction::Stop).is_none()
        };
        assert!(is_conclusive(&mapping, &agreeing()));
        assert!(!is_conclusive(&mapping_on(0, None, None, Source::LastKnown), &agreeing()));
        assert!(!is_conclusive(&mapping, &ReportOutcome::default()), "the report got no response");
        assert!(!is_conclusive(&mapping, &ReportOutcome { is_disputed: true, ..agreeing() }));
        assert!(!is_conclusive(&mapping, &ReportOutcome { confirmed: true, ..agreeing() }));
        assert!(
            retry_hint(HubFailureKind::Final, &mapping, &ReportOutcome::default(), RetryAction::Stop)
                .is_none()
        );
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
