//! The state machine that moves one member of a migration.
//!
//! The leader checks each pending member repeatedly. It starts a [`MemberCheck`], performs its [`CheckRequest`] and
//! passes the [`CheckObservation`] back, until no request is left. Each transition also returns [`CheckAction`]s,
//! which need no response. A check holds no durable state, so the leader can drop it at any point.
//!
//! ```text
//! start ─► ReadEnrollment ─► PrepareWrite ─► Record(instructed) ─► WriteEnrollment
//!   │        │      └─► Record(arrived or returned)
//!   ├────────┴─► Poll
//!   └─► ReadRegistration ─► DeleteRegistration      (only if the source is lost)
//! ```
//!
//! The caller must run at most one check per member, and finish its actions before it starts the next.

mod reasons;
mod state;
mod steps;

use std::time::Duration;

use reasons::{
    DEFERRED, DISABLED, DRIFT, INVALID_RESPONSE, NOT_ENROLLED, NOT_LINKED, REGISTERING, REGISTRATION_FAILED,
    SOURCE_MAY_BE_LOST, THIRD_HUB, UNAUTHORIZED,
};
pub use reasons::{GROUP_WITHOUT_HOOK, NOT_RETURNED};
pub use state::{
    CachedEnrollment, EnrollmentPolicy, LeaderKnowledge, MoveDirection, MoveState, RequiredChange,
};
pub use steps::{CheckAction, CheckFailure, CheckObservation, CheckRequest, PollResult};

use crate::reconcile::{ASSIGNING_TTL_MS, DriftClass, NoHubReason, ObservedRegistration, Verdict};
use crate::{HubName, MemberEvent, Status, Topology};

/// Time that a device gets to register before the first poll.
pub const FIRST_POLL_DELAY: Duration = Duration::from_secs(3);
/// Interval at which an enrollment is read again, in case another tool has overwritten it.
const REREAD_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// One check of one member.
#[derive(Debug, Clone)]
pub struct MemberCheck {
    member: MoveState,
    has_hook: bool,
    enrollment: Option<CachedEnrollment>,
    /// True if this check has read a disabled enrollment. That is never cached, because an operator may enable it.
    is_disabled: bool,
    /// True if this check has read the keys for a write. DPS may replace the keys if a write omits them.
    is_prepared: bool,
    request: Option<CheckRequest>,
    actions: Vec<CheckAction>,
}

impl MemberCheck {
    pub fn start(member: MoveState, known: LeaderKnowledge) -> (Self, Vec<CheckAction>) {
        let LeaderKnowledge { enrollment, has_hook } = known;
        let cached = enrollment.filter(|(cached, age)| {
            !matches!(cached, CachedEnrollment::UpToDate | CachedEnrollment::Webhook)
                || *age < REREAD_INTERVAL
        });
        let enrollment = cached.map(|(enrollment, _)| enrollment);
        let mut check = Self {
            member,
            has_hook,
            enrollment,
            is_disabled: false,
            is_prepared: false,
            request: None,
            actions: Vec::new(),
        };
        match cached {
            None if member.direction == MoveDirection::Paused => check.send(CheckRequest::Poll),
            None => check.send(CheckRequest::ReadEnrollment),
            // The device may still move without Berth's help.
            Some((CachedEnrollment::NoLever(_), _)) => check.send(CheckRequest::Poll),
            Some(_) if check.waits_for_hook() => check.send(CheckRequest::Poll),
            // An earlier check failed to record the instruction.
            Some(_) if member.needs_instruction() => check.accept_enrollment(),
            Some(_) if member.is_back_at_source() => check.send(CheckRequest::Poll),
            Some(_) if check.may_delete_registration() => check.send(CheckRequest::ReadRegistration),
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
        use CheckObservation::{
            Changed, Done, Enrollment, Failed, NoEnrollment, NotLinked, Polled, Registration,
        };
        use CheckRequest::{
            DeleteRegistration, Poll, PrepareWrite, ReadEnrollment, ReadRegistration, Record, WriteEnrollment,
        };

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
            (Record(MemberEvent::Instructed), Done) if self.is_prepared => self.send(WriteEnrollment),
            (WriteEnrollment, Done) => self.on_written(),
            (Poll, Polled { result, may_be_stale }) if self.confirms_return() => {
                self.on_return_poll(&result, may_be_stale)
            }
            (Poll, Polled { result, .. }) => self.on_poll(&result),
            (ReadRegistration, Registration { state, hub }) => {
                self.on_registration(topology, &state, hub.as_ref())
            }
            (DeleteRegistration, Done) => {
                self.emit(CheckAction::SchedulePoll);
                self.nudge(false);
            }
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
        self.is_disabled = *registration == ObservedRegistration::Disabled;
        if member.direction.is_rollback() && *registration == ObservedRegistration::Assigning {
            // The registration in progress may end at the target.
            return self.defer(RETRY_DELAY);
        }
        let (enrollment, obstacle) = match self.required_change(topology, policy, registration) {
            RequiredChange::Write => {
                let stays = member.is_back_at_source() && !member.is_unreachable;
                return self.send(CheckRequest::PrepareWrite { reserves_registration: !stays });
            }
            RequiredChange::Impossible(reason) => (CachedEnrollment::NoLever(reason), Some(reason)),
            RequiredChange::Nothing => (CachedEnrollment::UpToDate, None),
            RequiredChange::Webhook => (CachedEnrollment::Webhook, None),
        };
        if obstacle.is_some() || !self.is_disabled {
            self.cache(enrollment);
        }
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
            _ if member.needs_instruction() => self.accept_enrollment(),
            // A disabled enrollment does not show the device's hub.
            _ if self.is_disabled => self.send(CheckRequest::Poll),
            _ if member.is_back_at_source() && member.is_unreachable && *verdict != Verdict::Confirmed => {
                self.send(CheckRequest::Poll)
            }
            _ if self.may_delete_registration() && *registration != ObservedRegistration::Unassigned => {
                self.send(CheckRequest::ReadRegistration);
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
        // If the mapping was reset without evidence, only the registration shows the device's hub.
        let is_on_source = !member.is_unreachable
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
            self.send(CheckRequest::Poll);
        } else if self.may_delete_registration() {
            self.send(CheckRequest::ReadRegistration);
        } else if self.member.is_instructed || self.waits_for_hook() {
            self.send(CheckRequest::Poll);
        } else {
            self.accept_enrollment();
        }
    }

    fn on_prepared(&mut self) {
        self.is_prepared = true;
        self.show(None);
        if self.member.needs_instruction() {
            // The record precedes the write, because a rollback restores only the enrollments of instructed members.
            self.emit(CheckAction::CountStart);
            self.send(CheckRequest::Record(MemberEvent::Instructed));
        } else {
            self.send(CheckRequest::WriteEnrollment);
        }
    }

    fn on_written(&mut self) {
        self.emit(CheckAction::CountProgress);
        self.enrollment = Some(CachedEnrollment::UpToDate);
        if !self.member.is_back_at_source() {
            self.nudge(true);
            if self.is_disabled {
                self.block(DISABLED);
            }
        }
        // The device may have moved between the read and the write, so a rollback needs a poll too.
        self.emit(CheckAction::SchedulePoll);
    }

    fn on_poll(&mut self, result: &PollResult) {
        let is_forward_at_target = self.member.is_at_target() && !self.member.direction.is_rollback();
        let may_be_lost = is_forward_at_target && self.member.is_evacuation && !self.member.is_source_lost;
        let failed = if may_be_lost { SOURCE_MAY_BE_LOST } else { REGISTRATION_FAILED };
        let reason = match result {
            PollResult::Confirmed if is_forward_at_target => return self.settle(),
            PollResult::NoHub(NoHubReason::Disabled) => return self.block(DISABLED),
            _ if self.is_disabled => return self.block(DISABLED),
            PollResult::NoHub(NoHubReason::Unknown) => {
                self.block(NOT_ENROLLED);
                self.enrollment = None;
                return self.nudge(false);
            }
            PollResult::NoHub(NoHubReason::Failed) => Some(failed),
            PollResult::NoHub(NoHubReason::Enrolling) => Some(REGISTERING),
            PollResult::Drift(drift) if drift.theirs.status == Some(Status::Failed) => Some(failed),
            PollResult::Drift(drift) if drift.class != DriftClass::Pending => Some(DRIFT),
            _ if is_forward_at_target && self.is_group_without_hook() => Some(GROUP_WITHOUT_HOOK),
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

    /// Handles the poll that must show the device at its source, after its enrollment was restored.
    fn on_return_poll(&mut self, result: &PollResult, may_be_stale: bool) {
        match result {
            _ if may_be_stale => self.defer(RETRY_DELAY),
            // The registration in progress may end at the target.
            PollResult::NoHub(NoHubReason::Enrolling) => self.defer(Duration::from_millis(ASSIGNING_TTL_MS)),
            _ if !self.member.is_unreachable => self.accept_enrollment(),
            // Without a record, the device has not registered at the target.
            PollResult::Confirmed | PollResult::NoHub(NoHubReason::Unassigned | NoHubReason::Unknown) => {
                self.accept_enrollment();
            }
            PollResult::NoHub(NoHubReason::Disabled) => self.block(DISABLED),
            _ if self.is_disabled => self.block(DISABLED),
            PollResult::Drift(drift) if drift.theirs.hub.is_some() => {
                self.show(Some(NOT_RETURNED));
                self.nudge(false);
            }
            PollResult::Drift(_) | PollResult::NoHub(_) => self.show(Some(REGISTRATION_FAILED)),
        }
    }

    /// Deletes a record that would make DPS call the lost source. Without a record, DPS knows no previous hub.
    fn on_registration(&mut self, topology: &Topology, state: &ObservedRegistration, hub: Option<&HubName>) {
        let source = topology.hub(self.member.source).map(|source| &source.name);
        let names_source = hub.zip(source).is_some_and(|(hub, source)| hub.same_hub(source));
        match state {
            ObservedRegistration::Unassigned => {
                self.show(None);
                self.nudge(false);
            }
            ObservedRegistration::Assigned { .. } | ObservedRegistration::Failed { .. } if names_source => {
                self.show(None);
                self.emit(CheckAction::CountProgress);
                self.send(CheckRequest::DeleteRegistration);
            }
            // The record of a failure may omit the previous hub.
            ObservedRegistration::Failed { .. } if hub.is_none() => {
                self.show(Some(REGISTRATION_FAILED));
                self.send(CheckRequest::DeleteRegistration);
            }
            // The registration in progress may fail at the source, so the next check must not back off.
            ObservedRegistration::Assigning => {
                self.show(Some(REGISTERING));
                self.emit(CheckAction::CountProgress);
            }
            _ => self.send(CheckRequest::Poll),
        }
    }

    fn on_failure(&mut self, request: CheckRequest, failure: CheckFailure, retry_after: Duration) {
        let is_write = request == CheckRequest::WriteEnrollment;
        match failure {
            _ if request == CheckRequest::Poll && self.confirms_return() => {
                self.defer(retry_after.max(RETRY_DELAY / 2))
            }
            CheckFailure::Unauthorized if request == CheckRequest::DeleteRegistration => {
                self.block(reasons::CANNOT_DELETE)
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
            return self.emit(CheckAction::Record(MemberEvent::Uninstructed));
        }
        if self.member.needs_instruction() {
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

    /// True if the source is lost, and DPS would send a device without a registration record to the target.
    fn may_delete_registration(&self) -> bool {
        let is_directed = match self.enrollment {
            Some(CachedEnrollment::UpToDate | CachedEnrollment::Webhook) => true,
            Some(CachedEnrollment::Group) => self.has_hook,
            Some(CachedEnrollment::NoLever(_)) | None => false,
        };
        let member = &self.member;
        member.is_source_lost
            && member.direction == MoveDirection::Forward
            && member.is_instructed
            && is_directed
    }

    /// True if both the mapping and the enrollment point at the source again, so that a poll can end the rollback.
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

    /// Skips a device whose enrollment is disabled. It would drop its connection, and DPS would refuse it.
    fn nudge(&mut self, is_charged: bool) {
        let hub = self.member.hub_to_leave().filter(|_| !self.is_disabled);
        let is_directed = match self.enrollment {
            Some(CachedEnrollment::UpToDate) => true,
            Some(CachedEnrollment::Group | CachedEnrollment::Webhook) => self.has_hook,
            Some(CachedEnrollment::NoLever(_)) | None => false,
        };
        self.actions.extend(hub.map(|hub| CheckAction::Nudge { hub, is_charged, is_directed }));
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
