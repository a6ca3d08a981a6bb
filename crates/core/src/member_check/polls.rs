//! The steps of a check that follow a poll of DPS, in a move and in a rollback.

use std::time::Duration;

use super::reasons::{
    self, DEFERRED, DRIFT, GROUP_WITHOUT_HOOK, NOT_ENROLLED, REGISTERING, REGISTRATION_FAILED,
    SOURCE_MAY_BE_LOST,
};
use super::{CachedEnrollment, CheckRequest, GroupLever, Hindrance, MemberCheck, PollResult, RETRY_DELAY};
use crate::reconcile::{ASSIGNING_TTL_MS, DriftClass, NoHubReason, ObservedIdentity, ObservedRegistration};
use crate::{HubName, Topology};

impl MemberCheck {
    pub(super) fn on_poll(&mut self, result: &PollResult) {
        let is_forward_at_target = self.is_forward_at_target();
        // DPS removes a device from its previous hub, so a registration can fail while that hub is down. If the
        // operator has evacuated it without `--source-lost`, Berth deletes no record, and the reason suggests that
        // flag.
        let may_be_lost = is_forward_at_target
            && self.member.is_evacuation
            && !self.guard.hop.deletes_record
            && !self.guard.hop.origin.health.is_up();
        let failed = if may_be_lost { SOURCE_MAY_BE_LOST } else { REGISTRATION_FAILED };
        let reason = match result {
            PollResult::Confirmed if is_forward_at_target => return self.settle(),
            // DPS refuses to register a device whose enrollment is disabled, so a nudge would only cost its connection.
            PollResult::NoHub(NoHubReason::Disabled) => return self.block_as_disabled(),
            _ if self.is_disabled() => return self.block_as_disabled(),
            // The device has slept through an evacuation, so it has no record, and need never register again.
            PollResult::NoHub(NoHubReason::Unassigned | NoHubReason::Unknown)
                if self.is_found_at_target() && self.is_directed() =>
            {
                return self.settle();
            }
            PollResult::NoHub(NoHubReason::Unknown) => {
                // DPS does not know the device, but it may still register through a group, so it gets a nudge. Without
                // a known enrollment, that nudge is never a disconnect, which could lock the device out.
                self.block(NOT_ENROLLED);
                self.enrollment = None;
                return self.nudge(false);
            }
            _ if result.has_failed() => Some(failed),
            PollResult::NoHub(NoHubReason::Enrolling) => Some(REGISTERING),
            // `Pending` drift is normal while a device has yet to follow a cut-over. But if its group is not known to
            // use the hook, the device may never follow. Lookups have switched, so the operator must see that reason.
            PollResult::Drift(drift) if drift.class != DriftClass::Pending => Some(DRIFT),
            _ if is_forward_at_target && self.group == Some(GroupLever::NeedsHook) => {
                Some(GROUP_WITHOUT_HOOK)
            }
            _ => None,
        };
        match self.enrollment.clone() {
            Some(CachedEnrollment::NoLever(reason)) => return self.block(reason),
            // A leader knows that a webhook is Berth's only after DPS has called it. The member shows as blocked, but
            // still gets its nudge: if the group does use the hook, the device's registration makes DPS call it.
            _ if self.waits_for_group() && self.group == Some(GroupLever::NeedsHook) => {
                self.block(GROUP_WITHOUT_HOOK)
            }
            _ => self.show(reason),
        }
        self.nudge(false);
    }

    /// Handles the poll that must show the device at its source, after its enrollment was restored.
    ///
    /// A stale poll may predate that write, and miss a last registration at the target. If the member is not
    /// unreachable, its mapping has followed the device, so a fresh poll without a failure or a move is enough. An
    /// unreachable member was mapped back without evidence, so DPS must show that it is not at the target.
    pub(super) fn on_return_poll(&mut self, result: &PollResult, may_be_stale: bool) {
        match result {
            _ if may_be_stale => self.defer(DEFERRED, RETRY_DELAY),
            // The registration in progress may end at the target.
            PollResult::NoHub(NoHubReason::Enrolling) => {
                self.defer(DEFERRED, Duration::from_millis(ASSIGNING_TTL_MS))
            }
            // The device bypasses DPS, and is connected to its copy at the target through a fixed host name. A nudge
            // cannot change that name, and a disconnect would make the device look as if it had left the copy.
            PollResult::UsesCopy => self.await_return(reasons::USES_COPY),
            // The device may have reached the target unobserved, before a later registration failed. The failure alone
            // does not show that it is back, so the check reads which hub the record names.
            _ if result.has_failed() && !self.member.is_unreachable => {
                self.has_return_failed = true;
                self.send(CheckRequest::ReadRegistration);
            }
            // The target is lost, so Berth may have deleted a record that named it. A missing record then does not show
            // that the device has stayed at its source. Only its identity there does.
            PollResult::NoHub(NoHubReason::Unassigned | NoHubReason::Unknown)
                if self.guard.hop.deletes_record =>
            {
                self.send(CheckRequest::ReadIdentity(self.member.source));
            }
            _ if !self.member.is_unreachable => self.accept_enrollment(),
            // Without a record, the device has not registered at the target.
            PollResult::Confirmed | PollResult::NoHub(NoHubReason::Unassigned | NoHubReason::Unknown) => {
                self.accept_enrollment();
            }
            // A revoked device never registers again, so the rollback would wait for ever. Its identity decides.
            _ if self.is_locked_out() => {
                self.send(CheckRequest::ReadIdentity(self.member.source));
            }
            PollResult::NoHub(NoHubReason::Disabled) => self.block_as_disabled(),
            _ if self.is_disabled() => self.block_as_disabled(),
            // An immediate rollback has switched lookups, but DPS still has the device at another hub. Calls to it fail
            // until it registers again.
            PollResult::Drift(drift) if drift.theirs.hub.is_some() => {
                // Only this poll shows that a member of a group has left its source, and so has something to lose.
                // A member of an evacuation can register at the target just before its enrollment is restored, and a
                // nudge would then send it home without its twin.
                let is_unread = self.group.is_some() || (self.is_cached && self.member.is_source_lost);
                if is_unread && !self.guard.guarded.is_empty() {
                    self.is_found_away = true;
                    return self.send(CheckRequest::ReadIdentity(self.guard.origin));
                }
                self.fetch_back();
            }
            PollResult::Drift(_) | PollResult::NoHub(_) => self.await_return(REGISTRATION_FAILED),
        }
    }

    pub(super) fn fetch_back(&mut self) {
        self.show(Some(reasons::not_returned(self.member.migration)));
        self.nudge(false);
    }

    /// Ends a rollback if the failed registration has left the device at its source.
    pub(super) fn on_failed_return(
        &mut self,
        topology: &Topology,
        state: &ObservedRegistration,
        hub: Option<&HubName>,
    ) {
        // The device has registered again since the poll, so the next check judges the new record.
        if !matches!(state, ObservedRegistration::Failed { .. }) {
            return self.check_again();
        }
        // The record of a failure may omit the previous hub. The identity at the source must then decide.
        let Some(name) = hub else { return self.send(CheckRequest::ReadIdentity(self.member.source)) };
        if topology.resolve_hub(name).is_some_and(|hub| hub.no == self.member.source) {
            return self.accept_enrollment();
        }
        self.await_return(REGISTRATION_FAILED);
    }

    /// Ends a rollback for which DPS names no hub, unless the device may have lost its identity at the source.
    pub(super) fn on_identity_at_source(&mut self, identity: ObservedIdentity) {
        // DPS removes the identity from the source when it moves a device, so a device without one has not returned. A
        // source that is down cannot show the identity, and the rollback waits for it too.
        let is_unread = identity == ObservedIdentity::Unknown && self.guard.hop.destination.health.is_down();
        if identity != ObservedIdentity::Missing && !is_unread {
            return self.accept_enrollment();
        }
        if self.is_disabled() {
            return self.block_as_disabled();
        }
        self.await_return(reasons::NOT_AT_SOURCE);
    }

    /// Waits for the device to register at its source. It cannot while its group points elsewhere.
    fn await_return(&mut self, reason: Hindrance) {
        match self.group.clone() {
            Some(GroupLever::Blocked(blocker, _)) => self.block(blocker),
            _ => self.show(Some(reason)),
        }
        self.explain_risks();
    }
}
