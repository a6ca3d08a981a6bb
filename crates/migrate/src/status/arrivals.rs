//! Samples the arrivals of each running migration, and decides whether it has stalled.
//!
//! The samples come from the migration's counters, and stay in memory. A new leader starts again.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_core::migration::{Migration, Mode, Phase};
use berth_core::{MigrationNo, Revision, Timestamp};
use berth_reconcile::Leader;
use parking_lot::Mutex;

use super::quota_waits::QuotaWaits;
use crate::revoked::RevokedMembers;

const SAMPLES_MAX: usize = 200;
const FIRST_INTERVAL_MS: u64 = 1_000;
const STALLED_AFTER_MS: u64 = 5 * 60_000;

/// The arrivals of a migration in one direction. In a rollback, they are its returns.
#[derive(Debug, Clone)]
pub struct ArrivalHistory {
    /// Times with their counts, evenly spread. The first is the start of the watch, and the last is the present.
    pub samples: Vec<(Timestamp, u64)>,
    pub last_arrival: Option<Timestamp>,
    pub is_stalled: bool,
    interval_ms: u64,
    /// The time of the last arrival, or of the last work that can cause one.
    active_at: Timestamp,
    work: Work,
}

/// A change of these gives the devices a new reason to move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Work {
    is_rollback: bool,
    instructed: u64,
    released_waves: u16,
    nudge: Option<Revision>,
}

impl ArrivalHistory {
    fn new(now: Timestamp, count: u64, work: Work) -> Self {
        Self {
            samples: vec![(now, count); 2],
            last_arrival: None,
            is_stalled: false,
            interval_ms: FIRST_INTERVAL_MS,
            active_at: now,
            work,
        }
    }

    /// `may_stall` is false while the migration waits for anything other than its devices.
    fn record(&mut self, now: Timestamp, count: u64, work: Work, may_stall: bool) {
        let has_risen = self.samples.pop().is_some_and(|(_, previous)| count > previous);
        if has_risen {
            self.last_arrival = Some(now);
        }
        if has_risen || !may_stall || work != self.work {
            self.active_at = now;
        }
        self.work = work;
        self.is_stalled = now.0 >= self.active_at.0 + STALLED_AFTER_MS;

        if self.samples.last().is_some_and(|(at, _)| now.0 >= at.0 + self.interval_ms) {
            self.samples.push((now, count));
        }
        if self.samples.len() >= SAMPLES_MAX {
            self.samples = self.samples.iter().step_by(2).copied().collect();
            self.interval_ms *= 2;
        }
        self.samples.push((now, count));
    }
}

pub struct Arrivals {
    leader: Arc<Leader>,
    quota_waits: Arc<QuotaWaits>,
    revoked: Arc<RevokedMembers>,
    histories: Mutex<BTreeMap<MigrationNo, ArrivalHistory>>,
}

impl Arrivals {
    pub fn new(leader: Arc<Leader>, quota_waits: Arc<QuotaWaits>, revoked: Arc<RevokedMembers>) -> Self {
        Self { leader, quota_waits, revoked, histories: Mutex::default() }
    }

    /// Returns `None` unless the migration has started, and is not ending.
    pub fn of(&self, no: MigrationNo) -> Option<ArrivalHistory> {
        self.sample();
        self.histories.lock().get(&no).cloned()
    }

    pub fn sample(&self) {
        // An older snapshot must not follow a newer one.
        let mut histories = self.histories.lock();
        let snapshot = self.leader.term.directory.newest();
        let now = Timestamp(self.leader.term.clock.now_ms());
        histories.retain(|no, _| snapshot.migrations().get(*no).is_some_and(is_watched));
        for migration in snapshot.migrations().open().filter(|migration| is_watched(migration)) {
            let count = arrived(migration);
            let work = work(migration);
            let first = || ArrivalHistory::new(now, count, work);
            let history = histories.entry(migration.head.no).or_insert_with(first);
            if history.work.is_rollback != work.is_rollback {
                *history = first();
            }
            let was_stalled = history.is_stalled;
            let awaited = self.revoked.omit(&snapshot, migration).migration;
            history.record(now, count, work, self.awaits_only_devices(&awaited));
            if history.is_stalled && !was_stalled {
                tracing::warn!(
                    migration = migration.head.no.0,
                    rollback = work.is_rollback,
                    "migration stalled: no device has arrived for five minutes"
                );
            }
        }
    }

    /// A blocked member is not queued, so it does not hide a stall.
    fn awaits_only_devices(&self, migration: &Migration) -> bool {
        let tally = migration.released_tally();
        let (pending, may_queue) = match migration.head.phase {
            Phase::Paused => return false,
            Phase::RollingBack => (tally.not_returned(), true),
            _ => (tally.total() - tally.settled(), tally.instructed() < tally.total()),
        };
        let is_held = || {
            self.quota_waits.holds_members(migration.head.no)
                || !self.leader.outages.failing_scopes().is_empty()
        };
        pending > 0 && !(may_queue && is_held())
    }
}

fn is_watched(migration: &Migration) -> bool {
    let head = &migration.head;
    // Finalizing takes the members out of the counters.
    head.released > 0
        && head.finalized_chunks == 0
        && matches!(head.phase, Phase::Moving | Phase::Paused | Phase::Settling | Phase::RollingBack)
}

/// Counts the members that Azure has confirmed at their destination.
fn arrived(migration: &Migration) -> u64 {
    let tally = migration.released_tally();
    match (migration.head.phase, migration.spec.mode) {
        (Phase::RollingBack, _) => tally.total() - tally.not_returned(),
        (_, Mode::CutOver) => tally.settled() - tally.settled_uninstructed(),
        // A group can send a member to the target before its wave.
        (_, Mode::Handover) => migration.tally().settled(),
    }
}

fn work(migration: &Migration) -> Work {
    Work {
        is_rollback: migration.head.phase == Phase::RollingBack,
        instructed: migration.tally().instructed(),
        released_waves: migration.head.released,
        nudge: migration.nudge_revision(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const WORK: Work = Work { is_rollback: false, instructed: 9, released_waves: 1, nudge: None };

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn samples_are_bounded_and_spread_over_the_age(seconds in 400..20_000_u64) {
            let mut history = ArrivalHistory::new(Timestamp(0), 0, WORK);
            for second in 1..=seconds {
                history.record(Timestamp(second * 1_000), second, WORK, true);
                prop_assert!(history.samples.len() <= SAMPLES_MAX);
            }
            let counts = Vec::from_iter(history.samples.iter().map(|(_, count)| *count));
            prop_assert_eq!((counts[0], counts[counts.len() - 1]), (0, seconds));
            prop_assert!(counts.array_windows().all(|[count, next]| next - count <= seconds / 90), "{counts:?}");
        }
    }

    #[test]
    fn stall_needs_five_minutes_without_an_arrival_a_queue_or_new_work() {
        let released = Work { released_waves: 2, ..WORK };
        for (count, work, may_stall) in [(1, WORK, true), (0, WORK, false), (0, released, true)] {
            let mut history = ArrivalHistory::new(Timestamp(0), 0, WORK);
            history.record(Timestamp(STALLED_AFTER_MS), count, work, may_stall);
            history.record(Timestamp(2 * STALLED_AFTER_MS - 1), count, work, true);
            assert!(!history.is_stalled);
            history.record(Timestamp(2 * STALLED_AFTER_MS), count, work, true);
            assert!(history.is_stalled);
        }
    }
}
