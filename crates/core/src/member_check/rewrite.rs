//! The steps for an enrollment that already names the destination, after Berth has sent it another hub.
//!
//! Such a read proves nothing: DPS can lag, and a write can take effect after its caller has given up. An acknowledged
//! write under the same ETag rules out both. A changed ETag does not, because the late write may have changed it.

use super::{CheckAction, CheckRequest, EnrollmentPolicy, MemberCheck, RequiredChange};
use crate::Topology;

impl MemberCheck {
    /// Returns true if an earlier write may still replace an enrollment that names the destination.
    pub(super) fn needs_rewrite(&self, topology: &Topology, policy: &EnrollmentPolicy) -> bool {
        let member = &self.member;
        let undoes_write = member.direction.is_rollback() && member.is_instructed;
        if !(undoes_write || self.has_unconfirmed_write) || self.is_restored {
            return false;
        }
        let hub = topology.hub(member.arrival_hub());
        hub.is_some_and(|hub| policy.required_change(&hub.name) == RequiredChange::Nothing)
    }

    pub(super) fn rewrite(&mut self) {
        self.is_rewriting = true;
        // A member at the target registers once more. Its nudge counts as charged after a write.
        let is_away = !self.member.is_back_at_source() || self.member.is_unreachable;
        self.send(CheckRequest::PrepareWrite { reserves_registration: is_away && !self.member.is_retired });
    }

    /// A refusal must not block the move, so the next check trusts its read.
    pub(super) fn abandon_rewrite(&mut self) {
        self.emit(CheckAction::MarkRestored);
        self.check_again();
    }
}
