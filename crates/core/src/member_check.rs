//! The state machine that moves one member of a migration.
//!
//! The leader checks each pending member repeatedly. It starts a [`MemberCheck`], performs its [`CheckRequest`] and
//! passes the [`CheckObservation`] back, until no request is left. Each transition also returns [`CheckAction`]s,
//! which need no response. A check holds no durable state, so the leader can drop it at any point.
//!
//! ```text
//! start ─► ReadEnrollment ─► PrepareWrite ─► Record(instructed) ─► WriteEnrollment
//!   │        │      └─► Record(arrived or returned)
//!   └────────┴─► Poll
//! ```
//!
//! The caller must run at most one check per member, and finish its actions before it starts the next.

mod state;

use std::time::Duration;

pub use state::{CachedEnrollment, EnrollmentPolicy, MoveDirection, MoveState, RequiredChange};

use crate::broken::is_broken;
use crate::reconcile::{ASSIGNING_TTL_MS, Drift, DriftClass, NoHubReason, ObservedRegistration, Verdict};
use crate::{HubNo, MemberEvent, Status, Topology};

/// Time that a device gets to register before the first poll.
pub const FIRST_POLL_DELAY: Duration = Duration::from_secs(3);
/// Interval at which an enrollment is read again, in case another tool has overwritten it.
const REREAD_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(1);

// Reasons that operators see for a member that does not settle.
pub const GROUP_WITHOUT_HOOK: &str = "a group enrolled it, and DPS has not called the allocation hook; configure the group to use Berth's hook";
const NOT_ENROLLED: &str = "DPS has neither an enrollment nor a registration for it; enroll it, or let it register through its group";
const NOT_LINKED: &str = "its scope is not linked to the hub that it moves to; link the hub";
const THIRD_HUB: &str = "its enrollment names a third hub; change the enrollment or the mapping";
const REGISTRATION_FAILED: &str = "its last registration failed; see its registration record in DPS";
const REGISTERING: &str = "DPS is still assigning the device to a hub";
const DRIFT: &str = "DPS disagrees with the directory; run `berth reconcile device` with its ID";
const INVALID_RESPONSE: &str = "DPS returned an invalid response for it; see the leader's log";
const UNAUTHORIZED: &str =
    "DPS refuses the credential of its scope, or none is set; fix it (see the leader's log)";
const DEFERRED: &str =
    "DPS is unavailable or its budget is spent; the leader will retry (see `berth reconcile budget`)";

/// An operation whose result the check waits for. Any request can also end as `Changed` or `Failed`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckRequest {
    /// Read the individual enrollment with a new DPS call. Yields `Enrollment`, `NoEnrollment` or `NotLinked`.
    ReadEnrollment,
    /// Read the enrollment's keys and reserve budget. Yields `Done`.
    PrepareWrite { reserves_registration: bool },
    /// Commit the event at the member's epoch. Yields `Done`.
    Record(MemberEvent),
    /// Point the enrollment at the destination, if its etag, the epoch and the destination are unchanged. Clear the
    /// cached enrollment before the write, and set it afterwards. Yields `Done`.
    WriteEnrollment,
    /// Verify the registration. Yields `Polled`, or `Changed` if the verification has recorded a move.
    Poll,
}

/// The result of a [`CheckRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckObservation {
    /// An individual enrollment, with the registration that it contains and the verdict on that registration.
    Enrollment {
        policy: EnrollmentPolicy,
        registration: ObservedRegistration,
        verdict: Verdict,
    },
    NoEnrollment,
    /// The scope is not linked to the destination.
    NotLinked,
    Polled {
        result: PollResult,
        /// True if the result may come from a DPS call that began before the request.
        may_be_stale: bool,
    },
    Done,
    /// The mapping, the enrollment, the migration's direction or the leader has changed.
    Changed,
    Failed {
        failure: CheckFailure,
        retry_after: Duration,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PollResult {
    /// DPS names the hub that lookups return.
    Confirmed,
    Drift(Drift),
    NoHub(NoHubReason),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckFailure {
    /// A temporary failure. A write may have been applied.
    Unavailable,
    /// The credential is missing or was rejected. A write was not applied.
    Unauthorized,
    InvalidResponse,
    /// A retry cannot succeed, for this reason.
    Permanent(String),
}

/// An effect that needs no response. If it is lost while the member is pending, a later check repeats it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckAction {
    Cache(CachedEnrollment),
    /// Commit the event at the member's epoch. It may wait for a batch.
    Record(MemberEvent),
    /// Nudge the device at `hub`. `is_charged` is true if budget for its registration is already reserved.
    Nudge {
        hub: HubNo,
        is_charged: bool,
    },
    /// Check the member again after [`FIRST_POLL_DELAY`].
    SchedulePoll,
    /// Set or clear the reason that member listings show.
    ShowReason(Option<String>),
    /// Add the reason to the migration's history, because an operator has to act.
    ReportBlocked(String),
    /// Count the member against the migration's start rate.
    CountStart,
    /// The member has changed or soon will, so the next check should not back off.
    CountProgress,
    RetryAfter(Duration),
    /// Skip the scope's other members for now. They would fail in the same way.
    SuspendScope,
}

/// One check of one member.
#[derive(Debug, Clone)]
pub struct MemberCheck {
    member: MoveState,
    /// True if DPS has called the allocation hook for the member's scope in this term.
    has_hook: bool,
    enrollment: Option<CachedEnrollment>,
    request: Option<CheckRequest>,
    actions: Vec<CheckAction>,
}

impl MemberCheck {
    /// Starts a check. `cached` is the cached enrollment with its age.
    pub fn start(
        member: MoveState,
        cached: Option<(CachedEnrollment, Duration)>,
        has_hook: bool,
    ) -> (Self, Vec<CheckAction>) {
        let cached =
            cached.filter(|(cached, age)| *cached != CachedEnrollment::UpToDate || *age < REREAD_INTERVAL);
        let enrollment = cached.map(|(enrollment, _)| enrollment);
        let mut check = Self { member, has_hook, enrollment, request: None, actions: Vec::new() };
        match cached {
            None if member.direction == MoveDirection::Paused => check.send(CheckRequest::Poll),
            None => check.send(CheckRequest::ReadEnrollment),
            // The device may still move without Berth's help.
            Some((CachedEnrollment::NoLever(_), _)) => check.send(CheckRequest::Poll),
            Some(_) if check.waits_for_hook() => check.send(CheckRequest::Poll),
            // An earlier check failed to record the instruction.
            Some(_) if member.needs_instruction() => check.accept_enrollment(),
            Some(_) if member.is_back_at_source() => check.confirm_return(),
            Some((_, age)) if age < FIRST_POLL_DELAY => check.emit(CheckAction::CountProgress),
            Some(_) => check.send(CheckRequest::Poll),
        }
        let actions = std::mem::take(&mut check.actions);
        (check, actions)
    }

    /// Returns the request to perform next, or `None` if the check has ended.
    pub fn request(&self) -> Option<CheckRequest> {
        self.request
    }

    /// Handles the result of the current request. An observation that does not fit the request ends the check.
    pub fn observe(&mut self, topology: &Topology, observation: CheckObservation) -> Vec<CheckAction> {
        use CheckObservation::{Changed, Done, Enrollment, Failed, NoEnrollment, NotLinked, Polled};
        use CheckRequest::{Poll, PrepareWrite, ReadEnrollment, Record, WriteEnrollment};

        let Some(request) = self.request.take() else { return Vec::new() };
        match (request, observation) {
            (Record(MemberEvent::Uninstructed), _) | (WriteEnrollment, Changed) => {}
            (_, Failed { failure, retry_after }) => self.on_failure(request, failure, retry_after),
            (ReadEnrollment, Enrollment { policy, registration, verdict }) => {
                self.on_enrollment(topology, &policy, &registration, &verdict);
            }
            (ReadEnrollment, NoEnrollment) => self.on_group(),
            (ReadEnrollment, NotLinked) => {
                self.cache(CachedEnrollment::NoLever(NOT_LINKED));
                self.block(NOT_LINKED);
            }
            (PrepareWrite { .. }, Done) => self.on_prepared(),
            (Record(MemberEvent::Instructed), Done) => self.send(WriteEnrollment),
            (WriteEnrollment, Done) => self.on_written(),
            (Poll, Polled { result, may_be_stale }) if self.confirms_return() => {
                self.on_return_poll(&result, may_be_stale)
            }
            (Poll, Polled { result, .. }) => self.on_poll(&result),
            (Record(_), Done) | (_, Changed) => self.emit(CheckAction::CountProgress),
            _ => {}
        }
        std::mem::take(&mut self.actions)
    }

    fn on_enrollment(
        &mut self,
        topology: &Topology,
        policy: &EnrollmentPolicy,
        registration: &ObservedRegistration,
        verdict: &Verdict,
    ) {
        let member = self.member;
        let is_normal_rollback = member.direction == MoveDirection::Rollback;
        if is_normal_rollback && *registration == ObservedRegistration::Assigning {
            // The registration in progress may end at the target.
            return self.defer(RETRY_DELAY);
        }
        let obstacle = match self.required_change(topology, policy, registration) {
            RequiredChange::Write => {
                let stays = is_normal_rollback && member.is_back_at_source();
                return self.send(CheckRequest::PrepareWrite { reserves_registration: !stays });
            }
            RequiredChange::Impossible(reason) => Some(reason),
            RequiredChange::Nothing | RequiredChange::Webhook => None,
        };
        self.cache(obstacle.map_or(CachedEnrollment::UpToDate, CachedEnrollment::NoLever));
        // The enrollment includes the registration, which saves a poll. The member must be instructed before it
        // settles, so that a rollback restores its enrollment.
        let can_settle = matches!(registration, ObservedRegistration::Assigned { .. })
            && member.is_at_target()
            && !member.direction.is_rollback()
            && (member.is_instructed || obstacle.is_some());
        match (verdict, obstacle) {
            (Verdict::Moved(event), _) => self.send(CheckRequest::Record(*event)),
            (Verdict::Confirmed, _) if can_settle => self.settle(),
            (_, Some(reason)) => self.block(reason),
            // A disabled enrollment does not show the device's hub.
            _ if member.is_back_at_source()
                && *registration == ObservedRegistration::Disabled
                && !is_broken("check_disabled") =>
            {
                self.confirm_return()
            }
            _ => self.accept_enrollment(),
        }
    }

    fn required_change(
        &self,
        topology: &Topology,
        policy: &EnrollmentPolicy,
        registration: &ObservedRegistration,
    ) -> RequiredChange {
        let member = &self.member;
        let names = [member.source, member.target, member.destination]
            .map(|no| topology.hub(no).map(|hub| &hub.name));
        let [Some(source), Some(target), Some(destination)] = names else {
            return RequiredChange::Impossible(NOT_LINKED);
        };
        // An immediate rollback resets mappings without evidence, so only the registration shows the device's hub.
        let is_on_source = member.direction == MoveDirection::Rollback
            || matches!(registration, ObservedRegistration::Assigned { hub, .. } if hub.same_hub(source));
        if policy.keeps_hub && member.is_back_at_source() && is_on_source {
            return RequiredChange::Nothing;
        }
        // An evacuation overrides a third hub, which may be the target of the device's previous migration.
        let names_third_hub =
            policy.only_hub().is_some_and(|hub| !hub.same_hub(source) && !hub.same_hub(target));
        if names_third_hub && !member.is_evacuation {
            return RequiredChange::Impossible(THIRD_HUB);
        }
        policy.required_change(destination)
    }

    fn on_group(&mut self) {
        self.cache(CachedEnrollment::Group);
        if self.member.is_back_at_source() {
            self.confirm_return();
        } else if self.member.is_instructed || self.waits_for_hook() {
            self.send(CheckRequest::Poll);
        } else {
            self.accept_enrollment();
        }
    }

    fn on_prepared(&mut self) {
        self.show(None);
        if self.member.needs_instruction() && !is_broken("check_write_first") {
            // The record precedes the write, because a rollback restores only the enrollments of instructed members.
            self.emit(CheckAction::CountStart);
            self.send(CheckRequest::Record(MemberEvent::Instructed));
        } else {
            self.send(CheckRequest::WriteEnrollment);
        }
    }

    fn on_written(&mut self) {
        self.emit(CheckAction::CountProgress);
        self.nudge(true);
        match self.member.direction {
            MoveDirection::Forward | MoveDirection::Paused => self.emit(CheckAction::SchedulePoll),
            MoveDirection::ImmediateRollback if self.member.is_back_at_source() => {
                self.emit(CheckAction::Record(MemberEvent::Uninstructed));
            }
            // The device may have moved between the read and the write, so a normal rollback needs another check.
            MoveDirection::Rollback | MoveDirection::ImmediateRollback => {}
        }
    }

    fn on_poll(&mut self, result: &PollResult) {
        let is_forward_at_target = self.member.is_at_target() && !self.member.direction.is_rollback();
        let reason = match result {
            PollResult::Confirmed if is_forward_at_target => return self.settle(),
            PollResult::NoHub(NoHubReason::Unknown) => {
                self.block(NOT_ENROLLED);
                return self.nudge(false);
            }
            PollResult::NoHub(NoHubReason::Failed) => Some(REGISTRATION_FAILED),
            PollResult::NoHub(NoHubReason::Enrolling) => Some(REGISTERING),
            PollResult::Drift(drift) if drift.theirs.status == Some(Status::Failed) => {
                Some(REGISTRATION_FAILED)
            }
            PollResult::Drift(drift) if drift.class != DriftClass::Pending => Some(DRIFT),
            _ if is_forward_at_target && self.is_group_without_hook() && !is_broken("check_silent") => {
                Some(GROUP_WITHOUT_HOOK)
            }
            _ => None,
        };
        match self.enrollment {
            Some(CachedEnrollment::NoLever(reason)) => return self.block(reason),
            // If the group does use the hook, the nudge makes DPS call it.
            _ if self.waits_for_hook() => self.block(GROUP_WITHOUT_HOOK),
            _ => self.show(reason),
        }
        self.nudge(false);
    }

    /// Handles the poll that must show that the device did not move before its enrollment was restored.
    fn on_return_poll(&mut self, result: &PollResult, may_be_stale: bool) {
        if may_be_stale && !is_broken("check_stale_poll") {
            self.defer(RETRY_DELAY);
        } else if *result == PollResult::NoHub(NoHubReason::Enrolling) {
            // The registration in progress may end at the target.
            self.defer(Duration::from_millis(ASSIGNING_TTL_MS));
        } else {
            self.accept_enrollment();
        }
    }

    fn on_failure(&mut self, request: CheckRequest, failure: CheckFailure, retry_after: Duration) {
        let is_write = request == CheckRequest::WriteEnrollment;
        match failure {
            _ if request == CheckRequest::Poll && self.confirms_return() => {
                self.defer(retry_after.max(RETRY_DELAY / 2))
            }
            CheckFailure::Unavailable => self.defer(retry_after),
            CheckFailure::InvalidResponse => self.block(INVALID_RESPONSE),
            // The writer has cached the refusal. The next check reports it if the device has not moved.
            CheckFailure::Permanent(reason) if is_write => self.show(Some(&reason)),
            CheckFailure::Permanent(reason) => self.block(&reason),
            CheckFailure::Unauthorized => {
                self.block(UNAUTHORIZED);
                self.actions.extend([CheckAction::RetryAfter(retry_after), CheckAction::SuspendScope]);
                if is_write && self.member.needs_instruction() {
                    // Nothing was written. The member starts again, under the rate limit, when the credential works.
                    self.send(CheckRequest::Record(MemberEvent::Uninstructed));
                }
            }
        }
    }

    /// Ends the check of a member that DPS will assign to its destination without a write.
    fn accept_enrollment(&mut self) {
        self.show(None);
        if self.member.is_back_at_source() {
            self.emit(CheckAction::Record(MemberEvent::Uninstructed));
        } else if self.member.needs_instruction() {
            self.actions.extend([
                CheckAction::Record(MemberEvent::Instructed),
                CheckAction::SchedulePoll,
                CheckAction::CountStart,
            ]);
        } else {
            self.emit(CheckAction::CountProgress);
        }
        // An instructed member is nudged too: the previous leader may have failed right after its write.
        self.nudge(false);
    }

    /// Continues a rollback in which both the mapping and the enrollment point at the source.
    fn confirm_return(&mut self) {
        match self.member.direction {
            MoveDirection::ImmediateRollback => self.accept_enrollment(),
            _ => self.send(CheckRequest::Poll),
        }
    }

    /// True if the current poll was sent by [`Self::confirm_return`].
    fn confirms_return(&self) -> bool {
        self.member.is_back_at_source() && !matches!(self.enrollment, Some(CachedEnrollment::NoLever(_)))
    }

    fn is_group_without_hook(&self) -> bool {
        self.enrollment == Some(CachedEnrollment::Group) && !self.has_hook
    }

    /// True if the member's handover cannot start until DPS calls the allocation hook.
    fn waits_for_hook(&self) -> bool {
        self.is_group_without_hook() && self.member.needs_instruction() && !self.member.is_at_target()
    }

    fn settle(&mut self) {
        self.show(None);
        self.emit(CheckAction::Record(MemberEvent::Settled));
    }

    fn block(&mut self, reason: &str) {
        self.show(Some(reason));
        self.emit(CheckAction::ReportBlocked(reason.to_owned()));
    }

    fn defer(&mut self, delay: Duration) {
        self.show(Some(DEFERRED));
        self.emit(CheckAction::RetryAfter(delay));
    }

    fn nudge(&mut self, is_charged: bool) {
        self.actions.extend(self.member.hub_to_leave().map(|hub| CheckAction::Nudge { hub, is_charged }));
    }

    fn cache(&mut self, enrollment: CachedEnrollment) {
        self.enrollment = Some(enrollment);
        self.emit(CheckAction::Cache(enrollment));
    }

    fn show(&mut self, reason: Option<&str>) {
        self.emit(CheckAction::ShowReason(reason.map(str::to_owned)));
    }

    fn send(&mut self, request: CheckRequest) {
        self.request = Some(request);
    }

    fn emit(&mut self, action: CheckAction) {
        self.actions.push(action);
    }
}
