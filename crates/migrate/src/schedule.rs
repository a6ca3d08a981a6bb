//! Schedules the passes over a migration's members, and limits the rate at which moves start.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use berth_core::member_check::KnownHubs;
use berth_core::token_bucket::{RefillRate, TokenBucket};
use berth_core::{Backoff, HubNo, ScopeNo};
use berth_reconcile::{BULK_WRITE_MAX, millis};

use super::blocked::BlockedMembers;
use super::members::{ActiveMigration, PendingMember};
use super::return_polls::ReturnPolls;

/// The interval between passes. It doubles while no member makes progress.
const PASS_INTERVALS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(120));
/// Interval after an instructing pass that deferred members.
const DEFERRED_INTERVAL_MS: u64 = 1_000;

/// 2⁶⁴ divided by the golden ratio. Its wrapping multiples are evenly spread.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Bucket capacity, in milliseconds of refill.
const BURST_MS: u32 = 5_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PassKind {
    /// Visits uninstructed members.
    Instruct,
    /// Visits instructed members.
    Poll,
}

/// The state of both passes over one migration.
#[derive(Debug, Default)]
pub(super) struct MigrationPasses {
    instructing: MemberPass,
    polling: MemberPass,
    /// The blocked members that each current pass has found.
    pub(super) blocked: BTreeMap<PassKind, BlockedMembers>,
    /// Newly instructed members, each with the time of its first poll.
    pub(super) first_polls: VecDeque<(u64, PendingMember)>,
    pub(super) hubs: KnownHubs,
    /// The version of the scope's enrollment groups, once a member has needed them.
    groups: Option<u64>,
    pub(super) returns: Option<ReturnPolls>,
}

/// A limit on the moves started per minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StartLimit {
    /// The migration's configured rate.
    Ramp(ActiveMigration),
    /// The registry quota of a source or target hub.
    Registry(HubNo),
    /// The disconnects at a source hub.
    Disconnects(HubNo),
}

/// One token bucket per limit. A new leader's buckets start empty.
#[derive(Debug, Default)]
pub(super) struct StartLimiter {
    buckets: BTreeMap<StartLimit, TokenBucket>,
    /// The latest time seen. Workers can pass times out of order.
    now_ms: u64,
}

impl StartLimiter {
    /// Takes permits for up to `requested` devices from all `limits`, each given with its rate per minute. If
    /// none are available, returns the wait in milliseconds.
    pub(super) fn take(
        &mut self,
        limits: &[(StartLimit, u64)],
        now_ms: u64,
        requested: usize,
    ) -> Result<usize, u64> {
        self.now_ms = self.now_ms.max(now_ms);
        let mut permits = requested as u64;
        for (limit, per_minute) in limits {
            let rate = RefillRate::new(*per_minute, BURST_MS, 1);
            let bucket = self.buckets.entry(*limit).or_insert(TokenBucket::empty(self.now_ms));
            bucket.refill(rate, self.now_ms);
            // To keep writes batched, wait for a full bulk write or half the capacity.
            let batch = (rate.capacity() / 2).clamp(1, BULK_WRITE_MAX as u64).min(permits);
            if let Some(wait) = bucket.wait(rate, batch) {
                return Err(millis(wait));
            }
            permits = permits.min(bucket.available());
        }
        for (limit, _) in limits {
            self.buckets.entry(*limit).and_modify(|bucket| bucket.take(permits));
        }
        Ok(permits as usize)
    }

    /// Returns unused permits.
    pub(super) fn refund(&mut self, limits: &[(StartLimit, u64)], devices: usize) {
        for (limit, _) in limits {
            self.buckets.entry(*limit).and_modify(|bucket| bucket.refund(devices as u64));
        }
    }

    /// Drops the buckets of inactive migrations.
    pub(super) fn retain(&mut self, active: &[ActiveMigration]) {
        self.buckets
            .retain(|limit, _| !matches!(limit, StartLimit::Ramp(migration) if !active.contains(migration)));
    }
}

/// The position and schedule of one pass.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemberPass {
    /// Index of the current chunk, in the order of this pass.
    pub(super) chunk_index: u32,
    /// Position of the next member in that chunk.
    pub(super) position: usize,
    pub(super) has_progress: bool,
    pub(super) has_deferred: bool,
    pub(super) not_before_ms: u64,
    /// False for a leader's first pass.
    is_repeated: bool,
    /// The position in `PASS_INTERVALS` that follows this pass if it makes no progress.
    idle_position: u32,
}

impl MemberPass {
    /// Returns the index of the current chunk among `chunks`.
    ///
    /// Passes normally start at the first chunk. A leader's first polling pass starts at an offset that
    /// depends on the term. Otherwise a series of short-lived leaders would never poll the last members.
    pub(super) fn chunk(self, kind: PassKind, term: u64, chunks: u32) -> u32 {
        let offset = match kind {
            PassKind::Poll if !self.is_repeated => {
                (u64::from(chunks) * (term.wrapping_mul(GOLDEN) >> 32)) >> 32
            }
            PassKind::Poll | PassKind::Instruct => 0,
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
}

impl MigrationPasses {
    /// Ends the back-off of both passes if a hub has failed or returned, or a group has changed.
    pub(super) fn set_surroundings(&mut self, hubs: KnownHubs, groups: Option<u64>) {
        let has_hub_changed =
            hubs.iter().any(|(no, hub)| self.hubs.get(no).is_some_and(|before| before != hub));
        let has_group_changed = self.groups.is_some() && self.groups != groups;
        self.hubs = hubs;
        self.groups = groups;
        if has_hub_changed || has_group_changed {
            for pass in [&mut self.instructing, &mut self.polling] {
                pass.not_before_ms = 0;
                pass.has_progress = true;
            }
        }
    }

    pub(super) fn new(migration: ActiveMigration, scope: Option<ScopeNo>) -> Self {
        Self { returns: ReturnPolls::new(migration, scope), ..Self::default() }
    }

    pub(super) fn pass_mut(&mut self, kind: PassKind) -> &mut MemberPass {
        match kind {
            PassKind::Instruct => &mut self.instructing,
            PassKind::Poll => &mut self.polling,
        }
    }

    pub(super) fn not_before_ms(&self) -> u64 {
        let expected_ms = self.first_polls.front().map_or(u64::MAX, |(at_ms, _)| *at_ms);
        self.instructing.not_before_ms.min(self.polling.not_before_ms).min(expected_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn moves_start_in_batches_at_the_lowest_rate() {
        let limits = [(StartLimit::Registry(HubNo(1)), 600), (StartLimit::Registry(HubNo(2)), 100)];
        let (mut limiter, mut now_ms, mut started) = (StartLimiter::default(), 1_000, Vec::new());
        while now_ms < 601_000 {
            match limiter.take(&limits, now_ms, 250) {
                Ok(permits) => started.push(permits),
                Err(wait_ms) => now_ms += wait_ms,
            }
        }
        assert!(started.iter().all(|permits| *permits == 4), "{started:?}");
        assert!(
            (990..=1_000).contains(&started.iter().sum::<usize>()),
            "ten minutes at a hundred: {started:?}"
        );
        // Refunded permits are available again.
        limiter.take(&limits, now_ms + 60_000, 250).unwrap();
        assert!(limiter.take(&limits, now_ms + 60_000, 1).is_err());
        limiter.refund(&limits, 1);
        assert_eq!(limiter.take(&limits, now_ms + 60_000, 1), Ok(1));
    }

    proptest! {
        #[test]
        fn pass_visits_each_chunk_once(term: u64, chunks in 1..500_u32) {
            for kind in [PassKind::Instruct, PassKind::Poll] {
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
