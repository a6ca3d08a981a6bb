//! Counts the retired members of a migration.
//!
//! A retired device can return, so a move takes its enrollment and its stored hub along. The move waits only for that
//! write. [`Migration::tally`] omits these members, so they affect no threshold and never become stragglers.

use super::{MemberOutcome, MemberTally, Migration, Phase};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetiredCounts {
    /// This includes the finalized members.
    pub total: u64,
    /// The members whose enrollments the move, or its rollback, has yet to check.
    pub pending: u64,
    /// The members without an enrollment that Berth could redirect. A rollback does not count them.
    pub skipped: u64,
}

impl Migration {
    pub(crate) fn retired_tally(&self) -> MemberTally {
        let pairs = self.waves.iter().flat_map(|wave| wave.pairs.values());
        pairs.fold(MemberTally::default(), |sum, counts| sum.plus(&counts.retired))
    }

    pub fn retired(&self) -> RetiredCounts {
        let tally = self.retired_tally();
        let skipped = self.head.outcomes.count(MemberOutcome::RetiredSkipped);
        let total = tally.total() + self.head.outcomes.count(MemberOutcome::Retired) + skipped;
        if self.head.phase.is_undone() {
            return RetiredCounts { total, pending: tally.not_returned(), skipped: 0 };
        }
        RetiredCounts {
            total,
            pending: tally.total() - tally.settled(),
            skipped: skipped + tally.settled_uninstructed(),
        }
    }

    /// Counts the devices ever staged, without the retired members.
    pub fn live_population(&self) -> u64 {
        self.head.population.saturating_sub(self.retired().total)
    }

    /// Returns true if the migration must check the enrollments of retired members before it ends.
    pub fn awaits_retired(&self) -> bool {
        let has_given_up = self.head.leaves_stragglers || self.head.finalized_chunks > 0;
        !has_given_up && self.retired().pending > 0
    }

    /// Returns true if an operator has completed the migration before it has redirected its retired members.
    pub fn is_completing_retired(&self) -> bool {
        self.head.phase == Phase::Completing && self.awaits_retired()
    }
}
