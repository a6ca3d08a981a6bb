//! The steps for an enrollment that already names the destination, after Berth has sent it another hub.
//!
//! Such a read proves nothing: DPS can lag, and a write can take effect after its caller has given up. An acknowledged
//! write under the same ETag rules out both. A changed ETag does not, because the late write may have changed it.

use super::{CheckAction, CheckRequest, EnrollmentPolicy, MemberCheck, RequiredChange};
use crate::Topology;

impl MemberCheck {
    /// Returns true if an earlier write may still replace an enrollment that names the destination.
    ///
    /// In a rollback, that is the write that instructed the member. In another move, it is a write that DPS has not
    /// acknowledged, as when an evacuation takes over from a rollback. One acknowledged write in a term is enough.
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
        // A device that is not at its destination registers once more, and the nudge after a write assumes that the
        // budget for this is reserved. A retired member gets no nudge.
        let is_away = !self.member.is_back_at_source() || self.member.is_unreachable;
        self.send(CheckRequest::PrepareWrite { reserves_registration: is_away && !self.member.is_retired });
    }

    /// Gives up a rewrite that DPS has refused. The enrollment already names the destination, so a missing right must
    /// not block the move. The next check trusts its read.
    pub(super) fn abandon_rewrite(&mut self) {
        self.emit(CheckAction::MarkRestored);
        self.check_again();
    }
}
