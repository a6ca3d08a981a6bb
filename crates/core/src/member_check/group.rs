//! The steps of a check for a member of an enrollment group. Berth never writes a group.

use super::{CachedEnrollment, CheckRequest, GroupLever, MemberCheck};

impl MemberCheck {
    pub(super) fn on_group(&mut self, lever: GroupLever) {
        self.group = Some(lever);
        if self.is_cached && !self.member.is_disabled {
            return self.resume();
        }
        let is_away = self.member.direction.is_rollback() && self.member.is_at_target();
        let redirects = self.member.needs_instruction() || is_away || self.guard.hop.deletes_record;
        if self.guard.needs_identity(redirects) {
            return self.send(CheckRequest::ReadIdentity(self.guard.origin));
        }
        self.direct_group_member();
    }

    pub(super) fn direct_group_member(&mut self) {
        let is_held = self.guard.hop.is_held();
        // With a cached group, later checks read the identity only if the mapping is disabled. A held member still
        // needs that read.
        if !is_held || self.member.is_disabled {
            self.cache(CachedEnrollment::Group);
        }
        if self.may_delete_registration() {
            self.send(CheckRequest::ReadRegistration);
        } else if is_held || self.member.is_instructed || self.waits_for_group() {
            self.send(CheckRequest::Poll);
        } else {
            self.accept_enrollment();
        }
    }

    /// True if the member's handover cannot start until its group changes, or DPS calls the allocation hook.
    pub(super) fn waits_for_group(&self) -> bool {
        let is_undirected = self.group.as_ref().is_some_and(|lever| *lever != GroupLever::Directed);
        is_undirected && self.member.needs_instruction() && !self.member.is_at_target()
    }
}
