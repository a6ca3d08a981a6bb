//! Encodes the verification of a report. An absence is final only with the conclusion that the device is gone.

use std::time::Duration;

use berth_core::reconcile::{Conclusion, DriftClass, Gone, NEGATIVE_TTL_MS, NoHubReason};
use berth_core::{Mapping, Timestamp};
use berth_proto::convert::{absence_message, drift_message, duration_message};
use berth_proto::follow::MOVE_GRACE_PERIOD;
use berth_proto::v1::report_response::Result as ReportResult;
use berth_proto::v1::{ReportFinding, ReportResponse};
use berth_reconcile::{Finding, RETRY_DELAY, Verification, millis};
use berth_store::machine::Snapshot;

use crate::rpc::lookup::negative_message;
use crate::rpc::moves::arrival_delay;

#[derive(Default)]
struct Answer {
    finding: ReportFinding,
    /// Replaces the mapping in the response.
    negative: Option<NoHubReason>,
    drift: Option<DriftClass>,
    other_hub: String,
    problem: String,
    /// The response has no `retry_after`, so the caller does not repeat its report.
    ends_operation: bool,
}

/// The response lacks its header, and has a result only if that is not the mapping.
pub(super) fn encode(
    snapshot: &Snapshot,
    mapping: &Mapping,
    verification: Verification,
    now: Timestamp,
) -> ReportResponse {
    let mut answer = match verification.conclusion {
        Some((conclusion, problem)) => {
            Answer::for_absence(conclusion, problem, verification.finding, mapping)
        }
        None => Answer::for_finding(verification.finding),
    };
    // The check of an evacuated device can fail while its lost hub is not marked offline. With `retry_after`, each
    // caller would repeat its report until its deadline, for a device that is probably asleep.
    if answer.finding == ReportFinding::NotVerified && is_late_evacuee(snapshot, mapping, now) {
        answer = Answer::undecided(Some(DriftClass::Pending), answer.problem);
    }
    let is_pending = answer.drift == Some(DriftClass::Pending);
    let retry_after = match arrival_delay(snapshot, mapping, is_pending, now) {
        _ if answer.ends_operation => Duration::ZERO,
        // A negative has no time of change, so only this delay shows callers how late the device is. They stop waiting
        // once it is long, so the remaining time of the cached finding must not shorten it.
        Some(delay) if is_pending && answer.negative.is_some() => {
            delay.min(Duration::from_millis(NEGATIVE_TTL_MS))
        }
        // A moving device can arrive long before the cached finding expires. A caller that waited so long would miss it.
        Some(delay) => delay.min(verification.retry_after),
        None => verification.retry_after,
    };
    let negative = |kind| {
        negative_message(Some((absence_message(kind), retry_after.max(RETRY_DELAY))), Some(mapping), true)
    };
    ReportResponse {
        header: None,
        result: answer.negative.map(negative).map(ReportResult::Negative),
        finding: answer.finding.into(),
        drift: answer.drift.map(drift_message).unwrap_or_default().into(),
        other_hub: answer.other_hub,
        retry_after: (!retry_after.is_zero()).then(|| duration_message(retry_after)),
        problem: answer.problem,
    }
}

/// Returns true if an evacuation from a lost hub switched the mapping over a minute ago, and the device has not
/// registered at its target. Most such devices are asleep, so callers do not wait for their checks.
pub(super) fn is_late_evacuee(snapshot: &Snapshot, mapping: &Mapping, now: Timestamp) -> bool {
    let Some(member) = mapping.member else { return false };
    let migration = snapshot.migrations().get(member.migration);
    migration.is_some_and(|migration| migration.spec.is_source_lost)
        && mapping.hub == Some(member.target)
        && !member.is_settled
        && now.0 >= mapping.evidence.at.0 + millis(MOVE_GRACE_PERIOD)
}

impl Answer {
    fn for_finding(finding: Finding) -> Self {
        let plain = |finding| Self { finding, ..Self::default() };
        match finding {
            Finding::Confirmed => plain(ReportFinding::Confirmed),
            Finding::Changed => plain(ReportFinding::Changed),
            Finding::Superseded => plain(ReportFinding::Stale),
            Finding::Drift(drift) => Self {
                drift: Some(drift.class),
                other_hub: drift.theirs.hub.map(|hub| hub.to_string()).unwrap_or_default(),
                ..plain(ReportFinding::Drift)
            },
            Finding::Negative { kind: kind @ (NoHubReason::Enrolling | NoHubReason::Disabled), drift } => {
                Self::negative(kind, drift.map(|drift| drift.class))
            }
            // Clients take any other negative as a final "not found". That needs a conclusion, and this check has none.
            Finding::Negative { .. } => {
                Self::unverified("the absence of the device is not proven".to_owned())
            }
            Finding::NotVerified { problem, .. } => Self::unverified(problem),
        }
    }

    fn for_absence(conclusion: Conclusion, problem: String, finding: Finding, mapping: &Mapping) -> Self {
        let drift = finding.drift().map(|drift| drift.class);
        let is_at_target = mapping.member.is_some_and(|member| mapping.hub == Some(member.target));
        // Lookups have switched before the device. Clients wait on pending drift, and never end at a move's target
        // with "not found". A group's member is an orphan there if an evacuation has deleted its record.
        // Any other finding about an expected device could become final, so it is replaced.
        let is_temporary =
            drift == Some(DriftClass::Pending) || (is_at_target && drift == Some(DriftClass::Orphan));
        match (conclusion, finding) {
            (Conclusion::Registering, _) => Self::negative(NoHubReason::Enrolling, None),
            (Conclusion::Expected, Finding::Negative { kind, .. }) if is_temporary => {
                Self::negative(kind, drift)
            }
            (Conclusion::Expected, finding) if is_temporary => Self::for_finding(finding),
            (Conclusion::Expected | Conclusion::Elsewhere { is_complete: false }, _) => {
                Self::undecided(Some(DriftClass::Pending), problem)
            }
            (Conclusion::Elsewhere { is_complete: true }, _) => {
                Self::undecided(Some(DriftClass::WrongHub), problem)
            }
            (Conclusion::Unread | Conclusion::TooEarly, _) => Self::unverified(problem),
            (Conclusion::Gone(gone), finding) => Self::gone(gone, &finding, problem),
        }
    }

    fn gone(gone: Gone, finding: &Finding, problem: String) -> Self {
        // Berth can read neither a DPS nor a hub, so only the app's report shows the absence. A negative would claim a
        // proof, and keep a gateway from searching the hubs itself.
        if !gone.is_proven() {
            return Self::undecided(None, problem);
        }
        // The absence is proven, but clients would take pending drift for a device on its way, and keep waiting.
        let drift = finding.drift().map(|drift| drift.class).filter(|class| *class != DriftClass::Pending);
        match finding {
            Finding::Negative { kind, .. } if *kind != NoHubReason::Missing => Self::negative(*kind, drift),
            _ => Self::negative(NoHubReason::Missing, Some(DriftClass::Missing)),
        }
    }

    fn negative(kind: NoHubReason, drift: Option<DriftClass>) -> Self {
        Self { finding: ReportFinding::Negative, negative: Some(kind), drift, ..Self::default() }
    }

    fn unverified(problem: String) -> Self {
        Self { finding: ReportFinding::NotVerified, problem, ..Self::default() }
    }

    /// Ends the operation without a verdict on the device.
    ///
    /// Gateways of earlier releases search the hubs only if this answer has neither `retry_after` nor `other_hub`.
    fn undecided(drift: Option<DriftClass>, problem: String) -> Self {
        Self { drift, ends_operation: true, ..Self::unverified(problem) }
    }
}
