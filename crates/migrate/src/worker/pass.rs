//! The position and the schedule of a pass over a migration's members.

use std::time::Duration;

use berth_core::Backoff;
use berth_reconcile::millis;

use crate::members::PendingMember;

/// The interval between passes. It doubles while no member makes progress.
const PASS_INTERVALS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(120));
/// Interval after an instructing pass that deferred members.
const DEFERRED_INTERVAL_MS: u64 = 1_000;

/// 2⁶⁴ divided by the golden ratio. Its wrapping multiples are evenly spread.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PassKind {
    /// Checks the uninstructed members that are due, and the retired ones.
    Instruct,
    /// Checks the instructed members that are due, and queries the hubs about all members that wait.
    Poll,
    /// Ends the wait of members in turn, on a small share of the budget.
    Turn,
}

/// The position and schedule of one pass.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemberPass {
    /// Index of the current chunk, in the order of this pass.
    pub(super) chunk_index: u32,
    /// Position of the next member in that chunk.
    pub(super) position: usize,
    /// The index of the chunk that the last batch came from.
    pub(super) batch_chunk_index: u32,
    /// The pass has made an uninstructed member due.
    pub(super) has_woken: bool,
    pub(super) has_progress: bool,
    pub(super) has_deferred: bool,
    pub(super) not_before_ms: u64,
    /// False for a leader's first pass.
    pub(super) is_repeated: bool,
    /// The position in `PASS_INTERVALS` that follows this pass if it makes no progress.
    idle_position: u32,
}

impl MemberPass {
    /// Returns the index of the current chunk among `chunks`.
    ///
    /// Passes normally start at the first chunk. A leader's first polling pass and first turns start at an
    /// offset that depends on the term. Otherwise a series of short-lived leaders would never poll the last members.
    pub(super) fn chunk(self, kind: PassKind, term: u64, chunks: u32) -> u32 {
        let offset = match kind {
            PassKind::Poll | PassKind::Turn if !self.is_repeated => {
                (u64::from(chunks) * (term.wrapping_mul(GOLDEN) >> 32)) >> 32
            }
            _ => 0,
        };
        let chunk = (offset + u64::from(self.chunk_index)) % u64::from(chunks.max(1));
        u32::try_from(chunk).unwrap_or_default()
    }

    /// Returns the pass that follows this finished one.
    pub(super) fn next_pass(self, kind: PassKind, now_ms: u64) -> Self {
        let position = if self.has_progress || self.has_deferred { 0 } else { self.idle_position };
        let (wait_ms, idle_position) = match kind {
            // This is cheap, because the pass visits only uninstructed members.
            PassKind::Instruct if self.has_deferred => (DEFERRED_INTERVAL_MS, 0),
            _ => (millis(PASS_INTERVALS.delay(position)), position.saturating_add(1)),
        };
        let not_before_ms = self.not_before_ms.max(now_ms + wait_ms);
        Self { not_before_ms, idle_position, is_repeated: true, ..Self::default() }
    }

    /// Delays the pass by at least `wait_ms`.
    pub(super) fn wait(&mut self, now_ms: u64, wait_ms: u64) {
        self.not_before_ms = self.not_before_ms.max(now_ms.saturating_add(wait_ms));
    }

    /// Makes the next batch start with a member of the last one.
    pub(super) fn rewind(&mut self, member: &PendingMember) {
        self.chunk_index = self.batch_chunk_index;
        self.position = member.position;
    }

    /// Ends the back-off of this pass and the next.
    pub(super) fn hurry(&mut self) {
        self.not_before_ms = 0;
        self.has_progress = true;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pass_visits_each_chunk_once(term: u64, chunks in 1..500_u32) {
            for kind in [PassKind::Instruct, PassKind::Poll, PassKind::Turn] {
                for is_repeated in [false, true] {
                    let pass = |chunk_index| MemberPass { chunk_index, is_repeated, ..MemberPass::default() };
                    let visited: BTreeSet<u32> = (0..chunks).map(|chunk_index| pass(chunk_index).chunk(kind, term, chunks)).collect();
                    prop_assert_eq!(visited, (0..chunks).collect::<BTreeSet<u32>>());
                }
            }
        }

        /// Each leader processes a fifth of the chunks before it fails.
        #[test]
        fn short_lived_leaders_together_poll_all_chunks(term in 0..u64::MAX - 20, chunks in 1..500_u32) {
            let each = chunks.div_ceil(5);
            let polled: BTreeSet<u32> = (term..term + 13)
                .flat_map(|term| (0..each).map(move |chunk_index| MemberPass { chunk_index, ..MemberPass::default() }.chunk(PassKind::Poll, term, chunks)))
                .collect();
            prop_assert_eq!(polled.len(), chunks as usize);
        }
    }
}
