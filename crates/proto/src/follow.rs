//! Decides what follows an answered report. A node's `Follow` and the Rust client share these pure rules.

use std::time::{Duration, SystemTime};

use crate::v1::report_response::Result as ReportResult;
use crate::v1::{
    DriftClass, LookupResult, MemberPhase, Move, NegativeKind, OperationKind, ReportFinding, ReportResponse,
};

/// Maximum hub calls of one operation. The delays grow, so this is enough for a long deadline.
pub const CALLS_MAX: u32 = 32;
/// Delay for a moving device if the cluster suggested none.
pub const DEFAULT_DELAY: Duration = Duration::from_secs(1);
pub const DELAY_MIN: Duration = Duration::from_millis(20);
/// Maximum wait for a device that is registered at its hub but offline. A device that is registering again
/// reconnects or leaves within seconds. One that is switched off would only tie up callers.
pub const OFFLINE_WAIT_MAX: Duration = Duration::from_secs(8);

/// The delay for a moving device is at least the time waited so far divided by this. That adds at most 20% to
/// the wait, and limits the load on the target hub to about 15 calls in 30 seconds.
const DELAY_DIVISOR: u32 = 5;
/// How long after a mapping change a device may still be registering and connecting.
pub const MOVE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Interval of the reports while DPS assigns a device, which takes about a second.
const ASSIGNMENT_POLL: Duration = Duration::from_millis(250);
/// After this time, the hub is called again. The device may be back there while its absence is still cached.
const ASSIGNMENT_WAIT_MAX: Duration = Duration::from_secs(3);
/// The second call to an offline member at the hub that it is leaving. The third follows at [`OFFLINE_WAIT_MAX`].
const OFFLINE_RECALL: Duration = Duration::from_secs(2);
/// Maximum delay between the calls to a device whose mapping has just switched.
const PENDING_DELAY_MAX: Duration = Duration::from_secs(5);

/// In the `problem` of a report, only the text after these words can name a file or a credential.
/// Gateways hide that text by these words. They are upgraded after the nodes, so the words must not change.
pub const NO_ACCESS: &str = "no access to Azure";

/// Returns true if an operation must not run at a hub that could lose it.
pub fn is_guarded(kind: OperationKind, accept_loss: bool) -> bool {
    !accept_loss && !matches!(kind, OperationKind::Read | OperationKind::Method)
}

/// Returns the wait for a device that has yet to reach the hub that lookups name, or `None` if the caller must give up.
///
/// The cluster scales `suggested` by the age of the switch. A device that is over a minute late is probably asleep, so the
/// caller gets a temporary error instead of waiting until its deadline.
pub fn pending_delay(suggested: Duration) -> Option<Duration> {
    (suggested < scale_delay(DEFAULT_DELAY, MOVE_GRACE_PERIOD)).then(|| suggested.min(PENDING_DELAY_MAX))
}

/// A hub call that has not reached its device.
#[derive(Debug, Clone, Copy)]
pub struct Failure<'a> {
    pub hub: &'a str,
    /// The move in the mapping that named `hub`.
    pub moving: Option<&'a Move>,
    /// The time since the call failed.
    pub age: Duration,
    /// How long this hub has reported the device as offline. `None` means that it did not find the device.
    pub offline_for: Option<Duration>,
    /// The operation has already called one hub twice without a wait.
    pub retried_immediately: bool,
}

impl Failure<'_> {
    fn is_at_target(&self) -> bool {
        self.moving.is_some_and(|moving| moving.to == self.hub)
    }

    /// Returns true if the device may leave the called hub at any moment: the source in a move, or the target in a
    /// rollback.
    fn is_leaving(&self) -> bool {
        self.moving
            .is_some_and(|moving| moving.retry_after.is_some() && moving.returning == self.is_at_target())
    }
}

/// The step after a report. Pass each delay through [`scale_delay`], and look up the device after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Call the hub that the report names.
    CallNow,
    CallAfter(Duration),
    /// Repeat only the report while the mapping stays the same. That spares the hub's quota.
    ReportAfter(Duration),
    /// The hub's answer stands, for this reason.
    Final(&'static str),
    /// The operation ends, but the hub's answer does not prove that the device is gone.
    Inconclusive(&'static str),
}

const OFFLINE: Decision = Decision::Final("the device is offline");
pub const NOT_ARRIVED: Decision = Decision::Inconclusive("the device has not registered at its new hub");

pub fn decide(failure: &Failure<'_>, report: &ReportResponse, now: SystemTime) -> Decision {
    let retry = match &report.result {
        Some(ReportResult::Found(found)) if found.hub != failure.hub => return Decision::CallNow,
        Some(ReportResult::Found(found)) => {
            arrival_delay(failure, found, report, now).map(Decision::CallAfter)
        }
        Some(ReportResult::Negative(negative)) => retry_without_hub(failure, negative.kind(), report),
        None => None,
    };
    match (failure.offline_for, retry) {
        (None, Some(retry)) => retry,
        (None, None) => decide_not_found(failure, report),
        // A member is offline at its old hub while it registers again, but most offline members are only asleep.
        // A call each second would spend that hub's quota, and a lookup shows the move as well.
        (Some(offline_for), Some(Decision::CallAfter(delay))) if failure.is_leaving() => {
            await_departure(offline_for, failure.age, delay)
        }
        // A device that has just moved needs a few seconds to connect. One that is switched off would tie up each
        // caller until its deadline, so "offline" is final after that time.
        (Some(offline_for), Some(retry)) if offline_for < OFFLINE_WAIT_MAX => retry,
        (Some(_), _) => OFFLINE,
    }
}

/// Returns true if the cluster has seen or expects the device at another hub, and cannot say where to call it.
/// The report's `drift` is `WRONG_HUB` if no check has failed.
pub fn is_misplaced(report: &ReportResponse) -> bool {
    report.finding() == ReportFinding::NotVerified && report.drift() != DriftClass::Unspecified
}

/// Lengthens the delay in proportion to the time already waited.
pub fn scale_delay(wait: Duration, waited: Duration) -> Duration {
    wait.max(waited / DELAY_DIVISOR)
}

/// Returns the reason to give up on a device without a usable hub.
pub fn no_hub_reason(kind: NegativeKind) -> &'static str {
    match kind {
        NegativeKind::Disabled => "the device is disabled",
        _ => "Azure has no usable hub for the device",
    }
}

/// Waits for an offline member. Most are asleep, so lookups replace all but two further calls to the hub.
fn await_departure(offline_for: Duration, last_call_age: Duration, delay: Duration) -> Decision {
    let last_call = offline_for.saturating_sub(last_call_age);
    let Some(next_call) = [OFFLINE_RECALL, OFFLINE_WAIT_MAX].into_iter().find(|at| last_call < *at) else {
        return OFFLINE;
    };
    if offline_for + delay >= next_call { Decision::CallAfter(delay) } else { Decision::ReportAfter(delay) }
}

/// Returns a delay if the device may appear at its mapped hub at any moment.
fn arrival_delay(
    failure: &Failure<'_>,
    found: &LookupResult,
    report: &ReportResponse,
    now: SystemTime,
) -> Option<Duration> {
    if let Some(delay) = move_delay(found.r#move.as_ref()) {
        return Some(delay);
    }
    let changed_at = SystemTime::try_from(found.evidence.as_ref()?.time?).ok()?;
    if now.duration_since(changed_at).unwrap_or_default() >= MOVE_GRACE_PERIOD {
        return None;
    }
    let phase = found.r#move.as_ref().map(Move::phase);
    // The mapping changed less than a minute ago, so the device may still be on its way. A migration can switch
    // lookups before the device registers or connects.
    let has_switched = matches!(phase, Some(MemberPhase::Arrived | MemberPhase::Settled));
    // An operator or a rollback has changed the mapping, and DPS names the other hub until the device registers again.
    let must_register = report.drift() == DriftClass::Pending && !report.other_hub.is_empty();
    // The device has its identity here but has yet to connect, and its migration may have ended. A device that never
    // moved gets no such wait: its epoch still equals its revision.
    let must_connect = failure.offline_for.is_some() && found.revision > found.epoch;
    (has_switched || must_register || must_connect).then_some(DEFAULT_DELAY)
}

/// Returns `None` unless the device is about to get a hub.
fn retry_without_hub(failure: &Failure<'_>, kind: NegativeKind, report: &ReportResponse) -> Option<Decision> {
    // DPS removes the identity from the old hub before it names the new one. Calling the old hub again would only spend
    // its quota, so the caller repeats the report. At the target, or for an offline device, the next call can succeed.
    let has_just_left =
        failure.offline_for.is_none() && !failure.is_at_target() && failure.age < ASSIGNMENT_WAIT_MAX;
    match kind {
        NegativeKind::Enrolling if has_just_left => Some(Decision::ReportAfter(ASSIGNMENT_POLL)),
        NegativeKind::Enrolling => Some(Decision::CallAfter(DEFAULT_DELAY)),
        // Lookups have switched before the device, as in an evacuation. The finding is cached and can outlast the
        // arrival, so only a call to the hub shows it.
        _ if report.drift() == DriftClass::Pending => {
            Some(pending_delay(suggested_delay(report)).map_or(NOT_ARRIVED, Decision::CallAfter))
        }
        // The source hub has removed a member's identity, and the target does not have it yet. Outside a move, the
        // same answer means that the device is gone.
        NegativeKind::Missing | NegativeKind::Unassigned => {
            move_delay(failure.moving).map(Decision::CallAfter)
        }
        _ => None,
    }
}

/// Decides for a device that its hub did not find, and that is not expected anywhere.
fn decide_not_found(failure: &Failure<'_>, report: &ReportResponse) -> Decision {
    let report_again = Decision::ReportAfter(suggested_delay(report));
    match (report.finding(), &report.result) {
        // Azure has the device at the hub that has just missed it, so one of the two answers is outdated. The device
        // may just have arrived. Only one call follows at once, or a lasting contradiction would flood the hub.
        (ReportFinding::Confirmed, _) if !failure.retried_immediately => Decision::CallNow,
        (ReportFinding::Confirmed, _) => {
            Decision::Inconclusive("Azure confirms the hub that did not find the device")
        }
        // The cluster does not check a stale report against Azure.
        (ReportFinding::Stale, _) => report_again,
        // The check has stored a scope or a status, and the device is still unexplained.
        (ReportFinding::Changed, Some(ReportResult::Found(_))) => Decision::ReportAfter(ASSIGNMENT_POLL),
        // Azure has not answered, the budget is spent, or DPS may lag, so a later report can decide.
        // `retry_after` is absent if waiting would not help.
        (ReportFinding::NotVerified, _) if report.retry_after.is_some() => report_again,
        // DPS names another hub, and the mapping does not follow, as under the rule `enforce`. Either may be right, so
        // the device is not gone. A duplicate names the hub of another device, and says nothing about this one.
        _ if !report.other_hub.is_empty() && report.drift() != DriftClass::Duplicate => {
            Decision::Inconclusive("Azure and the directory name different hubs")
        }
        // A hub answers "not found" for a disabled device too. No move explains that, so it is final even at a target.
        (_, Some(ReportResult::Negative(negative))) if negative.kind() == NegativeKind::Disabled => {
            Decision::Final(no_hub_reason(negative.kind()))
        }
        // A cut-over has switched lookups to this hub, and the device may sleep for days before it registers there.
        // With a final "not found", the app would treat a working device as deleted.
        _ if failure.is_at_target() => NOT_ARRIVED,
        _ if is_misplaced(report) => Decision::Inconclusive("the device may be at another hub"),
        (_, Some(ReportResult::Negative(negative))) => Decision::Final(no_hub_reason(negative.kind())),
        // Berth has access to neither a DPS nor a hub for this device, so the hub's own answer is all that is known.
        (ReportFinding::NotVerified, _) => Decision::Final("no other hub is known for the device"),
        _ if report.drift() == DriftClass::Duplicate => {
            Decision::Final("its registration belongs to another device")
        }
        _ => Decision::Inconclusive("Azure has not confirmed that the device is gone"),
    }
}

/// Returns a delay if the device can change hubs at any moment.
fn move_delay(moving: Option<&Move>) -> Option<Duration> {
    Some(Duration::try_from(moving?.retry_after?).unwrap_or_default().max(DELAY_MIN))
}

fn suggested_delay(report: &ReportResponse) -> Duration {
    Duration::try_from(report.retry_after.unwrap_or_default()).unwrap_or_default().max(DEFAULT_DELAY)
}
