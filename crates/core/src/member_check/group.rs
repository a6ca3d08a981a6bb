//! The steps of a check for a member of an enrollment group. Berth never writes a group.

use super::{CachedEnrollment, CheckRequest, GroupLever, MemberCheck};

impl MemberCheck {
    pub(super) fn on_group(&mut self, lever: GroupLever, resets_twin: bool) {
        self.group = Some(lever);
        self.guard.hop.enrollment.policy.resets_twin = resets_twin;
        // An operator may enable a revoked identity again, and only its hub shows that. A disabled member therefore
        // skips the shortcut, or it would stay held.
        if self.is_cached && !self.member.is_disabled {
            return self.resume();
        }
        // Berth writes no group, but it still moves the device: it instructs it, nudges it back from the target in a
        // rollback, or deletes a record that names a lost hub. DPS could then enable a revoked device.
        let is_away = self.member.direction.is_rollback() && self.member.is_at_target();
        let redirects = self.member.needs_instruction() || is_away || self.guard.hop.deletes_record;
        if self.guard.needs_identity(redirects) {
            return self.send(CheckRequest::ReadIdentity(self.guard.origin));
        }
        self.direct_group_member();
    }

    pub(super) fn direct_group_member(&mut self) {
        let is_held = self.guard.is_held();
        // With a cached group, later checks read the identity only if the mapping is disabled. A member that is held
        // because its destination is down has not had that read. Caching its group could later move a revoked device.
        if !is_held || self.member.is_disabled {
            self.cache(CachedEnrollment::Group);
        }
        if self.may_delete_registration() {
            self.send(CheckRequest::ReadRegistration);
        } else if is_held || self.member.is_instructed || self.waits_for_group() {
            // The member is instructed already, or must not be instructed yet. Its group can move it all the same: a
            // device whose old identity is disabled may be at its destination, and would never settle without a poll.
            self.send(CheckRequest::Poll);
        } else {
            self.accept_enrollment();
        }
    }

    /// True if the member's handover cannot start until its group changes, or DPS calls the allocation hook.
    ///
    /// Until then, DPS may assign the source again. A member does not wait once lookups name the target, as in a
    /// cut-over.
    pub(super) fn waits_for_group(&self) -> bool {
        let is_undirected = self.group.as_ref().is_some_and(|lever| *lever != GroupLever::Directed);
        is_undirected && self.member.needs_instruction() && !self.member.is_at_target()
    }
}
