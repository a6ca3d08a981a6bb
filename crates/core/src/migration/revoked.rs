//! Takes revoked members out of a migration's counts.
//!
//! A member whose mapping and enrollment are both disabled never registers again, so nothing waits for it. Only the
//! leader knows the enrollments, so the stored counts keep such a member. Decisions and reports use a copy without it.

use std::sync::Arc;

use super::{MemberOutcome, Migration, PairCounts, Phase};
use crate::{HubNo, Mapping, WaveNo};

/// The place of a current or former member in the counts of its migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seat {
    pub wave: WaveNo,
    pub source: HubNo,
    pub target: HubNo,
}

impl Migration {
    /// Returns true if the device is a member that has yet to arrive, or to return.
    pub fn is_pending(&self, mapping: &Mapping) -> bool {
        let Some(member) = mapping.member.filter(|member| member.migration == self.head.no) else {
            return false;
        };
        let is_at_target = mapping.hub == Some(member.target);
        match self.head.phase {
            Phase::RollingBack => is_at_target || member.is_instructed,
            _ => member.wave.0 < self.head.released && !(is_at_target && member.is_settled),
        }
    }

    /// Counts the live members for which [`Self::is_pending`] holds.
    pub fn pending(&self) -> u64 {
        if self.head.phase == Phase::RollingBack {
            return self.tally().not_returned();
        }
        let tally = self.released_tally();
        tally.total() - tally.settled()
    }

    /// Returns true if a member is pending, or has become a straggler.
    pub fn has_outstanding(&self) -> bool {
        self.pending() > 0 || self.head.outcomes.stragglers() > 0
    }

    /// Takes a pending member out of the counts.
    pub fn omit_member(&mut self, mapping: &Mapping) {
        let Some((member, hub)) = mapping.member.zip(mapping.hub) else { return };
        let seat = Seat { wave: member.wave, source: member.source, target: member.target };
        self.omit(seat, |counts| counts.add(&member, hub, -1));
    }

    pub fn omit_straggler(&mut self, seat: Seat, outcome: MemberOutcome) {
        // Only a switched straggler is found, and the switch has mapped it to its destination.
        let was_at_target = outcome == MemberOutcome::Straggler
            || (outcome == MemberOutcome::StragglerFound && !self.head.phase.is_undone());
        self.head.outcomes.remove(outcome);
        self.omit(seat, |counts| {
            let finalized =
                if was_at_target { &mut counts.finalized_at_target } else { &mut counts.finalized_at_source };
            *finalized = finalized.saturating_sub(1);
        });
    }

    fn omit(&mut self, seat: Seat, change: impl FnOnce(&mut PairCounts)) {
        self.head.population = self.head.population.saturating_sub(1);
        if let Some(wave) = self.waves.get_mut(usize::from(seat.wave.0))
            && let Some(counts) = Arc::make_mut(wave).pairs.get_mut(&(seat.source, seat.target))
        {
            change(counts);
        }
    }
}
