//! The state machine that moves one member of a migration.
//!
//! The leader checks a pending member whenever it is due. It starts a [`MemberCheck`], performs its [`CheckRequest`] and
//! passes the [`CheckObservation`] back, until no request is left. Each transition also returns [`CheckAction`]s,
//! which need no response. A check holds no durable state, so the leader can drop it at any point.
//!
//! ```text
//! start ─► ReadEnrollment ─► ReadIdentity ─► PrepareWrite ─► Record(instructed) ─► WriteEnrollment
//!   │        │      ├─► Record(arrived or returned)
//!   │        │      └─► ReadGroup ─► ReadIdentity           (only for a member of a group)
//!   ├────────┴─► Poll ─► ReadRegistration ─► ReadIdentity   (only if DPS cannot confirm a return)
//!   └─► ReadRegistration ─► DeleteRegistration              (only if the origin is lost)
//! ```
//!
//! A check that leaves Berth nothing to do makes the member [wait](MemberCheck::waits) for its device or an operator.
//!
//! Unless the migration needs no consent, `ReadLosses` follows `ReadIdentity`, and `ConfirmEmptyQueue` can precede the write.
//!
//! A member is *held* if Berth must not redirect it yet: it is revoked, it has a risk that is not accepted, or lookups have
//! not switched and its destination does not work. The *origin* is the hub that the device leaves, so a rollback swaps origin and destination.
//!
//! The caller must run at most one check per member, and finish its actions before it starts the next.

mod consent;
mod group;
mod guard;
mod lost_hub;
mod polls;
mod reasons;
mod retired;
mod rewrite;
mod state;
mod steps;

use std::time::Duration;

use guard::Guard;
use reasons::{
    CANNOT_DELETE, CONFIRMING, DEFERRED, NOT_LINKED, REFUSED, THIRD_HUB, TWIN_NOT_CARRIED, UNAUTHORIZED,
};

use crate::hop::Record as HopRecord;
use crate::reconcile::{NoHubReason, ObservedIdentity, ObservedRegistration, Verdict};
use crate::risk::RiskKind;
use crate::{MemberEvent, Topology};

pub use consent::{HOLD_PATIENCE, Hold};
pub use reasons::{
    DEVICE_OFFLINE, ENROLLMENT_DISABLED, GROUP_ELSEWHERE, GROUP_WITHOUT_HOOK, HUB_NOT_OFFERED, Hindrance,
    IDENTITY_REFUSED, IDENTITY_UNREAD, KEEPS_HUB, LOCKED_OUT, NOT_ENROLLED, NOT_RETURNED, NUDGE_UNANSWERED,
    RETIRED, REVOKED, TWIN_WAITS, WRITE_REFUSED, held_by_hook,
};
pub use state::{
    CachedEnrollment, EnrollmentPolicy, GroupLever, KnownHub, KnownHubs, LeaderKnowledge, MoveDirection,
    MoveState, RequiredChange,
};
pub use steps::{
    CheckAction, CheckFailure, CheckObservation, CheckRequest, HubReadings, ObservedEnrollment, PollResult,
};

/// Interval at which an enrollment is read again, in case another tool has overwritten it.
const REREAD_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// One check of one member.
#[derive(Debug, Clone)]
pub struct MemberCheck {
    member: MoveState,
    has_hook: bool,
    lag_left: Duration,
    enrollment: Option<CachedEnrollment>,
    /// True if the enrollment came from the cache.
    is_cached: bool,
    /// Set for a member of a group.
    group: Option<GroupLever>,
    guard: Guard,
    /// See [`LeaderKnowledge::held_for`].
    held_for: Duration,
    /// See [`HubReadings::unread`].
    unread: Option<Hindrance>,
    /// True if a poll has shown that an immediate rollback must bring the device back.
    is_found_away: bool,
    /// The individual enrollment, while the check waits for the identity.
    observed: Option<Box<ObservedEnrollment>>,
    /// True if this check has read the keys for a write. DPS may replace the keys if a write omits them.
    is_prepared: bool,
    /// See [`LeaderKnowledge::is_restored`].
    is_restored: bool,
    /// See [`LeaderKnowledge::has_unconfirmed_write`].
    has_unconfirmed_write: bool,
    /// True if this check writes an enrollment that already names the destination.
    is_rewriting: bool,
    /// True if the poll that should confirm a return has found a failed registration.
    has_return_failed: bool,
    /// True if another check is needed, whatever the device does.
    stays_due: bool,
    request: Option<CheckRequest>,
    actions: Vec<CheckAction>,
}

impl MemberCheck {
    pub fn start(member: MoveState, known: LeaderKnowledge) -> (Self, Vec<CheckAction>) {
        let LeaderKnowledge {
            enrollment,
            has_hook,
            hubs,
            lag_left,
            is_restored,
            has_unconfirmed_write,
            guarded,
            held_for,
        } = known;
        let cached = enrollment.filter(|(cached, age)| match cached {
            // Another tool may overwrite the enrollment. A disabled member is held as revoked only while its enrollment
            // is enabled, and the cache does not show that.
            CachedEnrollment::UpToDate | CachedEnrollment::Webhook => {
                *age < REREAD_INTERVAL && !member.is_disabled
            }
            // An operator may give the device its own enrollment, which overrides the group. The member's next check
            // may come late, so this entry expires after half of the interval.
            CachedEnrollment::Group => *age < REREAD_INTERVAL / 2,
            CachedEnrollment::NoLever(_) => true,
        });
        let mut check = Self {
            member,
            has_hook,
            lag_left,
            enrollment: cached.as_ref().map(|(enrollment, _)| enrollment.clone()),
            is_cached: cached.is_some(),
            group: None,
            guard: Guard::new(member, hubs, guarded),
            held_for,
            unread: None,
            is_found_away: false,
            observed: None,
            is_prepared: false,
            is_restored,
            has_unconfirmed_write,
            is_rewriting: false,
            has_return_failed: false,
            stays_due: false,
            request: None,
            actions: Vec::new(),
        };
        match cached {
            _ if member.is_retired => check.start_retired(),
            // DPS can show a registration seconds late, so a poll right after the restored enrollment could not end the
            // rollback. An unreachable member is polled anyway, because that poll can lead to its nudge.
            Some(_) if check.confirms_return() && !member.is_unreachable && !lag_left.is_zero() => {
                check.defer(CONFIRMING, lag_left)
            }
            // A pause changes no enrollment, but an instructed device can still register at the target.
            None if member.direction == MoveDirection::Paused => check.send(CheckRequest::Poll),
            None => check.send(CheckRequest::ReadEnrollment),
            // Berth cannot redirect this device, but an operator or another tool may still move it.
            Some((CachedEnrollment::NoLever(_), _)) => check.send(CheckRequest::Poll),
            Some((CachedEnrollment::Group, _)) => check.send(CheckRequest::ReadGroup),
            Some(_) => check.resume(),
        }
        let actions = std::mem::take(&mut check.actions);
        (check, actions)
    }

    /// Continues from an enrollment that an earlier check has cached.
    fn resume(&mut self) {
        // Berth must not instruct a member that is held, or whose group may choose another hub. The device can still
        // register at its destination by itself, and the poll lets lookups follow it.
        if self.waits_for_group() || self.guard.hop.is_held() {
            self.send(CheckRequest::Poll);
        } else if self.member.needs_instruction() {
            // The member's group was not ready, or an earlier check failed to record the instruction.
            self.accept_enrollment();
        } else if self.may_delete_registration() {
            self.send(CheckRequest::ReadRegistration);
        } else {
            self.send(CheckRequest::Poll);
        }
    }

    /// Returns the request to perform next, or `None` if the check has ended.
    pub fn request(&self) -> Option<CheckRequest> {
        self.request
    }

    /// Returns true if the check has ended, and Berth has nothing to do until the device registers or an operator acts.
    pub fn waits(&self) -> bool {
        self.request.is_none() && !self.stays_due
    }

    /// Handles the result of the current request. An observation that does not fit the request ends the check.
    pub fn observe(&mut self, topology: &Topology, observation: CheckObservation) -> Vec<CheckAction> {
        use CheckObservation::{
            Changed, Done, Enrollment, Failed, Group, Hubs, Identity, NoEnrollment, NotLinked, Polled,
            Registration,
        };
        use CheckRequest::{
            ConfirmEmptyQueue, DeleteRegistration, Poll, PrepareWrite, ReadEnrollment, ReadGroup,
            ReadIdentity, ReadLosses, ReadRegistration, Record, ReserveRegistration, WriteEnrollment,
        };

        let Some(request) = self.request.take() else { return Vec::new() };
        if request == WriteEnrollment && observation == Done && self.member.direction.is_rollback() {
            self.emit(CheckAction::MarkRestored);
        }
        match (request, observation) {
            // DPS may refuse the precautionary write for good, for example because a right is missing. The move then
            // trusts its read. Throttling and server errors pass, so the move waits for those.
            (_, Failed { failure, .. }) if self.is_rewriting && failure != CheckFailure::Unavailable => {
                self.abandon_rewrite()
            }
            // Either DPS has refused the credential and `on_failure` has withdrawn the instruction, or the enrollment
            // or the mapping has changed since the read. In both cases, a later check starts again.
            (Record(MemberEvent::Uninstructed), _) | (WriteEnrollment, Changed) => self.stays_due = true,
            (_, observation) if self.member.is_retired => {
                self.observe_retired(topology, request, observation)
            }
            (ReadIdentity(hub), Identity(identity)) if hub == self.guard.origin => {
                self.on_identity(topology, identity)
            }
            // A lost hub cannot show whether the device is revoked. Waiting for that read would stop the evacuation, so
            // only the mapping's status can hold the device.
            (ReadIdentity(hub), Failed { .. }) if self.guard.is_lost(hub) => {
                self.on_identity(topology, ObservedIdentity::Unknown)
            }
            (ReadLosses(_), Hubs(readings)) => self.on_hubs(topology, *readings),
            (ConfirmEmptyQueue(_), observation) => self.on_queue(&observation),
            (ReadIdentity(_), Identity(identity)) => self.on_identity_at_source(identity),
            (_, Failed { failure, problem, retry_after }) => {
                self.on_failure(request, &failure, problem, retry_after)
            }
            (ReadEnrollment, Enrollment(observed)) => self.on_enrollment(topology, observed),
            (ReadEnrollment, NoEnrollment) => self.send(ReadGroup),
            (ReadGroup, Group { lever, resets_twin }) => self.on_group(lever, resets_twin),
            (ReadEnrollment, NotLinked) => {
                self.cache(CachedEnrollment::NoLever(NOT_LINKED));
                self.block(NOT_LINKED);
            }
            (ReserveRegistration, Done) => self.on_reserved(),
            (PrepareWrite { .. }, Done) => self.on_prepared(),
            (Record(MemberEvent::Instructed), Done) if self.is_prepared => self.on_instructed(),
            (WriteEnrollment, Done) => self.on_written(),
            (Poll, Polled { result, may_be_stale }) if self.confirms_return() => {
                self.on_return_poll(&result, may_be_stale)
            }
            (Poll, Polled { result, may_be_stale }) => {
                // The poll may have joined an older DPS call, or DPS is assigning the device right now. In both cases,
                // the result may miss an arrival, so the member must not start to wait.
                self.stays_due |= may_be_stale || result == PollResult::NoHub(NoHubReason::Enrolling);
                self.on_poll(&result);
            }
            (ReadRegistration, Registration { state, hub, .. }) if self.has_return_failed => {
                self.on_failed_return(topology, &state, hub.as_ref())
            }
            // The check has read the record to delete it, but the device has reached the target. That saves a poll.
            (ReadRegistration, Registration { is_confirmed: true, .. }) if self.is_forward_at_target() => {
                self.settle()
            }
            (ReadRegistration, Registration { state, hub, .. }) => {
                self.on_registration(topology, &state, hub.as_ref())
            }
            (DeleteRegistration, Done) => {
                self.emit(CheckAction::Watch);
                // A rollback must still find the device at its source.
                self.stays_due |= self.member.is_back_at_source();
                self.nudge(false);
            }
            (Record(_), Done) | (_, Changed) => self.check_again(),
            _ => self.stays_due = true,
        }
        std::mem::take(&mut self.actions)
    }

    fn on_enrollment(&mut self, topology: &Topology, observed: Box<ObservedEnrollment>) {
        // A registration that began before the rollback may still end at the target. Without this wait, the rollback
        // could count the device as returned just before it leaves.
        if self.member.direction.is_rollback() && observed.registration == ObservedRegistration::Assigning {
            return self.defer(DEFERRED, RETRY_DELAY);
        }
        self.stays_due |= observed.registration == ObservedRegistration::Assigning;
        self.guard.observe(topology, &observed);
        let hop = &self.guard.hop;
        let may_delete_record = hop.deletes_record && hop.record != HopRecord::Absent;
        let redirects = match self.required_change(topology, &observed.policy, &observed.registration) {
            RequiredChange::Write => true,
            RequiredChange::Impossible(_) => false,
            // Berth can move a device without a write: an instruction starts its nudges, and deleting its record frees
            // it from a lost hub. Neither must happen to a held device, and a rollback must not nudge one either.
            RequiredChange::Nothing | RequiredChange::Webhook => {
                let is_guarded_return = self.member.direction.is_rollback() && !self.guard.guarded.is_empty();
                self.member.needs_instruction() || may_delete_record || is_guarded_return
            }
        };
        if self.guard.needs_identity(redirects) {
            self.observed = Some(observed);
            return self.send(CheckRequest::ReadIdentity(self.guard.origin));
        }
        self.direct_individual(topology, &observed);
    }

    /// Continues with the identity at the hub that the device leaves.
    fn on_identity(&mut self, topology: &Topology, identity: ObservedIdentity) {
        self.guard.hop.origin.identity = identity;
        if self.needs_losses() {
            return self.send(CheckRequest::ReadLosses(self.guard.origin));
        }
        self.direct(topology);
    }

    /// Continues once the hubs have been read.
    fn direct(&mut self, topology: &Topology) {
        let is_spared = self.guard.is_held() || self.guard.has_returned(self.guard.origin);
        // The history warns of a lost twin only if the move will lose it. A held member does not move, and DPS carries
        // the twin from a lost hub that works again.
        if self.guard.hop.has(RiskKind::TwinNotCarried) && !is_spared {
            self.emit(CheckAction::Remark(TWIN_NOT_CARRIED));
        }
        match self.observed.take() {
            Some(observed) => self.direct_individual(topology, &observed),
            None if self.is_found_away => self.fetch_back(),
            None => self.direct_group_member(),
        }
    }

    fn direct_individual(&mut self, topology: &Topology, observed: &ObservedEnrollment) {
        let ObservedEnrollment { policy, registration, verdict, .. } = observed;
        let member = self.member;
        if self.guard.is_held() {
            // Berth does not redirect a held member. If the device has moved anyway, lookups must still follow it.
            return match verdict {
                Verdict::Moved(event) => self.send(CheckRequest::Record(*event)),
                _ => self.explain_risks(),
            };
        }
        let (enrollment, obstacle) = match self.required_change(topology, policy, registration) {
            RequiredChange::Write => {
                // A device that a rollback finds at its source does not register again, so it needs no DPS budget. An
                // unreachable one may still be at the target.
                let stays = member.is_back_at_source() && !member.is_unreachable;
                return self.send(CheckRequest::PrepareWrite { reserves_registration: !stays });
            }
            RequiredChange::Nothing if self.needs_rewrite(topology, policy) => return self.rewrite(),
            RequiredChange::Impossible(reason) => (CachedEnrollment::NoLever(reason.clone()), Some(reason)),
            RequiredChange::Nothing => (CachedEnrollment::UpToDate, None),
            RequiredChange::Webhook => (CachedEnrollment::Webhook, None),
        };
        // A cached entry would hide that the enrollment is disabled. Later checks would then nudge a device that DPS
        // refuses to register. A cached obstacle is safe, because a poll does not nudge such a member.
        if obstacle.is_some() || !self.is_disabled() {
            self.cache(enrollment);
        }
        // The enrollment includes the registration, which saves a poll. The member must be instructed before it
        // settles, so that a rollback restores its enrollment. If Berth cannot change the enrollment, there is nothing
        // to restore, and a device that has reached the target by other means settles too. A disabled enrollment does
        // not show the device's hub, so only an assigned record counts.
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
            _ if self.is_disabled() => self.send(CheckRequest::Poll),
            _ if self.may_delete_registration() && *registration != ObservedRegistration::Unassigned => {
                // The device has a record, which may name a lost hub. DPS cannot move it until Berth deletes that.
                self.send(CheckRequest::ReadRegistration);
            }
            // Only a poll repairs the mapping, or explains a failure.
            (Verdict::Write(_), _) => self.send(CheckRequest::Poll),
            _ if self.is_found_at_target() && *registration == ObservedRegistration::Unassigned => {
                self.send(CheckRequest::Poll)
            }
            _ if matches!(registration, ObservedRegistration::Failed { .. }) => self.send(CheckRequest::Poll),
            // Lookups name the source again, but DPS does not show the device there. It may still be at the target, so
            // the restored enrollment alone must not end its rollback.
            _ if member.is_back_at_source() && *verdict != Verdict::Confirmed => {
                self.send(CheckRequest::Poll)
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
        // An immediate rollback resets mappings without evidence, so only the registration shows such a device's hub.
        let is_on_source = !member.is_unreachable
            || matches!(registration, ObservedRegistration::Assigned { hub, .. } if hub.same_hub(source));
        // Berth cannot send a device back if its policy forbids moves, or if DPS does not offer the source to its
        // webhook. A device that is at its source needs no move, so it must not block the rollback.
        let is_unchangeable = policy.keeps_hub || policy.hides_from_webhook(source);
        if is_unchangeable && member.is_back_at_source() && is_on_source {
            return RequiredChange::Nothing;
        }
        // An enrollment that names neither hub is someone else's choice, and an ordinary move does not overwrite it. An
        // evacuation does: it takes members from other migrations, whose target the enrollment may still name.
        let names_third_hub =
            policy.only_hub().is_some_and(|hub| !hub.same_hub(source) && !hub.same_hub(target));
        if names_third_hub && !member.is_evacuation {
            return RequiredChange::Impossible(THIRD_HUB);
        }
        policy.required_change(destination)
    }

    fn on_prepared(&mut self) {
        self.is_prepared = true;
        if self.member.needs_instruction() {
            // The record precedes the write, because a rollback restores only the enrollments of instructed members.
            self.emit(CheckAction::CountStart);
            self.send(CheckRequest::Record(MemberEvent::Instructed));
        } else {
            self.send(CheckRequest::WriteEnrollment);
        }
    }

    fn on_written(&mut self) {
        self.show(None);
        self.emit(CheckAction::CountProgress);
        self.enrollment = Some(CachedEnrollment::UpToDate);
        // If a rollback's lookups name the source, the device may never have left. A poll must first show whether it
        // needs a nudge.
        if !self.member.is_back_at_source() {
            self.nudge(true);
            if self.is_disabled() {
                self.block_as_disabled();
            }
        }
        // The device may have moved between the read and the write, so a rollback needs a poll. A device whose record
        // names a lost hub cannot arrive until the next check deletes that record.
        self.stays_due |=
            self.member.is_back_at_source() || self.may_need_deletion() || self.is_found_at_target();
        self.emit(CheckAction::Watch);
    }

    fn on_failure(
        &mut self,
        request: CheckRequest,
        failure: &CheckFailure,
        problem: String,
        retry_after: Duration,
    ) {
        self.stays_due = true;
        let is_write = request == CheckRequest::WriteEnrollment;
        let reads_identity = matches!(request, CheckRequest::ReadIdentity(_) | CheckRequest::ReadLosses(_));
        // The device may have reached the target before its enrollment was restored, and only this poll would show
        // that. The rollback therefore repeats the poll after any kind of failure.
        if request == CheckRequest::Poll && self.confirms_return() {
            let reason = match failure {
                CheckFailure::Refused => REFUSED,
                CheckFailure::Unauthorized => UNAUTHORIZED,
                CheckFailure::Unavailable | CheckFailure::Permanent => DEFERRED,
            };
            return self.defer(reason.because(&problem), retry_after.max(RETRY_DELAY / 2));
        }
        match failure {
            // Without the identity, Berth could redirect a revoked device, so the member waits. The refusal comes from
            // a hub and not from DPS, so it does not suspend the scope.
            CheckFailure::Unauthorized if reads_identity => {
                self.defer(IDENTITY_REFUSED.because(&problem), retry_after)
            }
            _ if reads_identity => self.defer(IDENTITY_UNREAD.because(&problem), retry_after),
            // A deletion needs its own right, RegistrationStatusWrite. The credential may work for all other calls.
            CheckFailure::Unauthorized if request == CheckRequest::DeleteRegistration => {
                self.block(CANNOT_DELETE.because(&problem))
            }
            CheckFailure::Unavailable => self.defer(DEFERRED.because(&problem), retry_after),
            CheckFailure::Refused if is_write => self.block(WRITE_REFUSED.because(&problem)),
            CheckFailure::Refused => self.block(REFUSED.because(&problem)),
            CheckFailure::Permanent => self.block(Hindrance::worded("IMPOSSIBLE", problem)),
            CheckFailure::Unauthorized => {
                self.block(UNAUTHORIZED.because(&problem));
                self.actions.extend([CheckAction::RetryAfter(retry_after), CheckAction::SuspendScope]);
                // This check has just recorded the instruction, but DPS has refused the write. Berth withdraws the
                // instruction, so that the member starts again, under the rate limit, when the credential works.
                if is_write && self.member.needs_instruction() {
                    self.send(CheckRequest::Record(MemberEvent::Uninstructed));
                }
            }
        }
    }

    /// Continues with a member that DPS will assign to its destination without a write.
    fn accept_enrollment(&mut self) {
        self.show(None);
        if self.member.is_back_at_source() {
            // The operator has pointed the group at the target, and has not pointed it back. The device is at its
            // source, but its next registration would undo the rollback.
            if let Some(GroupLever::Blocked(reason, only_hub)) = self.group.clone()
                && only_hub == Some(self.member.target)
            {
                return self.block(reason);
            }
            // DPS can show a registration seconds late. If the rollback ended now, the device could be at the target.
            if !self.lag_left.is_zero() {
                return self.defer(CONFIRMING, self.lag_left);
            }
            return self.finish(MemberEvent::Uninstructed);
        }
        if self.member.needs_instruction() {
            return self.send(CheckRequest::ReserveRegistration);
        }
        // An instructed member is nudged too: the previous leader may have failed right after its write.
        self.nudge(false);
    }

    fn on_reserved(&mut self) {
        self.actions.extend([
            CheckAction::Record(MemberEvent::Instructed),
            CheckAction::Watch,
            CheckAction::CountStart,
        ]);
        self.stays_due |= self.may_need_deletion();
        self.nudge(true);
    }

    fn is_forward_at_target(&self) -> bool {
        self.member.is_at_target() && !self.member.direction.is_rollback()
    }

    /// True if the lookups of a handover have followed the device, and the member has not settled.
    fn is_found_at_target(&self) -> bool {
        self.is_forward_at_target() && self.member.is_instructed && !self.member.is_unreachable
    }

    /// True if this check has read a disabled enrollment. That is never cached, because an operator may enable it.
    fn is_disabled(&self) -> bool {
        self.guard.hop.enrollment.is_disabled
    }

    /// True if both the mapping and the enrollment are disabled. No migration waits for such a member.
    fn is_locked_out(&self) -> bool {
        self.member.is_disabled && self.is_disabled()
    }

    /// True if both the mapping and the enrollment point at the source again, so that a poll can end the rollback. If
    /// Berth cannot restore the enrollment, the member shows that obstacle instead.
    fn confirms_return(&self) -> bool {
        self.member.is_back_at_source() && !matches!(self.enrollment, Some(CachedEnrollment::NoLever(_)))
    }

    fn settle(&mut self) {
        self.show(None);
        self.finish(MemberEvent::Settled);
    }

    /// Records the event that ends the member's checks. The member stays due in case the commit fails.
    fn finish(&mut self, event: MemberEvent) {
        self.stays_due = true;
        self.emit(CheckAction::Record(event));
    }

    fn check_again(&mut self) {
        self.stays_due = true;
        self.emit(CheckAction::CountProgress);
    }

    fn block(&mut self, reason: Hindrance) {
        // The advice for any obstacle would help a stolen device to register.
        if self.is_locked_out() {
            return self.show(Some(LOCKED_OUT));
        }
        self.show(Some(reason.clone()));
        self.emit(CheckAction::ReportBlocked(reason));
    }

    /// Blocks a member whose enrollment or identity is disabled.
    fn block_as_disabled(&mut self) {
        if !self.member.is_disabled {
            return self.block(reasons::enrollment_disabled());
        }
        // A pause reads no enrollment. The member may be locked out, so the history must not keep this advice.
        if self.member.direction == MoveDirection::Paused {
            return self.show(Some(REVOKED));
        }
        self.block(REVOKED);
    }

    fn defer(&mut self, reason: Hindrance, delay: Duration) {
        self.show(Some(reason));
        self.stays_due = true;
        self.emit(CheckAction::RetryAfter(delay));
    }

    /// Replaces the member's reason if a risk of its hop is the cause.
    fn explain_risks(&mut self) {
        let reason = self.guard.hindrance();
        if !self.guard.awaited.is_empty() {
            return self.explain_hold(reason);
        }
        if let Some(reason) = reason {
            self.block(reason);
        }
    }

    fn nudge(&mut self, is_charged: bool) {
        // The group can send the device to another hub, so a nudge must wait until the operator has changed the group.
        if let Some(GroupLever::Blocked(reason, _)) = self.group.clone() {
            self.block(reason);
            return self.explain_risks();
        }
        self.explain_risks();
        // A nudge makes the device drop its connection. That does harm if DPS cannot register it at its destination,
        // and is useless if it has no hub to leave: the move is paused, or the device has returned.
        if !self.guard.allows_nudge() || self.member.hub_to_leave().is_none() {
            return;
        }
        self.emit(CheckAction::Nudge { is_charged, is_directed: self.is_directed() });
    }

    /// True if DPS is known to send the device to its destination.
    fn is_directed(&self) -> bool {
        match self.enrollment {
            Some(CachedEnrollment::UpToDate) => true,
            // Until DPS calls Berth's hook, the webhook may be another one, which could assign the same hub again.
            Some(CachedEnrollment::Webhook) => self.has_hook,
            Some(CachedEnrollment::Group) => self.group == Some(GroupLever::Directed),
            Some(CachedEnrollment::NoLever(_)) | None => false,
        }
    }

    fn cache(&mut self, enrollment: CachedEnrollment) {
        self.enrollment = Some(enrollment.clone());
        self.emit(CheckAction::Cache(enrollment));
    }

    fn show(&mut self, reason: Option<Hindrance>) {
        self.emit(CheckAction::ShowReason(reason));
    }

    fn send(&mut self, request: CheckRequest) {
        self.request = Some(request);
    }

    fn emit(&mut self, action: CheckAction) {
        self.actions.push(action);
    }
}
