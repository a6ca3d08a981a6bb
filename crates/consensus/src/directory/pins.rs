//! Pins snapshots, so that all pages of a listing and all partitions of an export read the same revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::Revision;
use berth_edge::listener::Holder;
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_store::machine::Snapshot;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::FreshSnapshot;

/// Maximum number of pinned revisions. Each keeps the storage pages that were replaced after it in memory.
pub const PINS_MAX: usize = 16;
const CALLER_PINS_MAX: usize = PINS_MAX / 2;
/// Time from a pin's last use until it expires.
const PIN_TTL: Duration = Duration::from_secs(600);
/// Lifetime of a pin after its last reader has finished. It allows a retry of the last page.
const RELEASED_PIN_TTL: Duration = Duration::from_secs(30);
/// Time after its last use during which a pin cannot be evicted. It is shorter than the lifetime, so that
/// abandoned listings do not block new ones.
const EVICTION_GRACE: Duration = Duration::from_secs(30);
/// Grace period of a pin that has not been reused. Most callers read only the first page, and the others
/// continue immediately.
const FIRST_PAGE_GRACE: Duration = Duration::from_secs(2);
/// Time for which local listings share a snapshot. At this rate, a caller's pins last for [`EVICTION_GRACE`].
const LOCAL_SHARING: Duration = Duration::from_secs(5);

/// The pinned snapshots of one node. Clones share state.
#[derive(Clone, Default)]
pub struct Pins {
    table: Arc<Mutex<PinTable<Snapshot>>>,
}

struct PinTable<S> {
    last_id: u64,
    pins: BTreeMap<u64, Pin<S>>,
}

struct Pin<S> {
    snapshot: S,
    revision: Revision,
    holder: Holder,
    last_used: Instant,
    /// True once a reader has looked the pin up.
    is_reused: bool,
    /// Number of unfinished listings and export partitions.
    readers: u32,
    /// Set if later listings may share the snapshot.
    freshness: Option<Freshness>,
}

/// The staleness bound that a snapshot had when it was read.
#[derive(Clone, Copy)]
struct Freshness {
    read_at: Instant,
    age_bound: Duration,
}

impl Freshness {
    fn age_bound_at(self, now: Instant) -> Duration {
        self.age_bound.saturating_add(now.duration_since(self.read_at))
    }

    fn satisfies(self, consistency: Consistency, now: Instant) -> bool {
        match consistency {
            Consistency::Bounded(age_max) => self.age_bound_at(now) <= age_max,
            Consistency::Local => now.duration_since(self.read_at) <= LOCAL_SHARING,
            Consistency::Linearizable | Consistency::AtLeast(_) => false,
        }
    }
}

#[derive(Clone)]
pub struct PinnedSnapshot {
    /// Pin ID, valid only on this node.
    pub pin: u64,
    pub snapshot: Snapshot,
}

impl Pins {
    /// Pins a snapshot for `readers` readers. A caller's readers at the same revision share one pin.
    ///
    /// Returns [`ApiError::Overloaded`] if the table or the caller's half is full and no pin can be evicted.
    pub fn hold(
        &self,
        holder: &Holder,
        snapshot: Snapshot,
        readers: u32,
    ) -> Result<PinnedSnapshot, ApiError> {
        let revision = snapshot.revision();
        self.hold_since(holder, snapshot, revision, readers)
    }

    /// Like [`Pins::hold`], but also shares an older pin that includes revision `oldest`.
    pub fn hold_since(
        &self,
        holder: &Holder,
        snapshot: Snapshot,
        oldest: Revision,
        readers: u32,
    ) -> Result<PinnedSnapshot, ApiError> {
        let revisions = (oldest, snapshot.revision());
        let (pin, snapshot) = self.table.lock().hold(Instant::now(), holder, snapshot, revisions, readers)?;
        Ok(PinnedSnapshot { pin, snapshot })
    }

    /// Joins an unfinished listing of `holder` whose snapshot satisfies `consistency`. Otherwise pins `fresh`, which was
    /// read after `read_at`, for others to join. Returns the pin and its snapshot, or `None` if no pin is free.
    pub fn share(
        &self,
        holder: &Holder,
        consistency: Consistency,
        fresh: &FreshSnapshot,
        read_at: Instant,
    ) -> Option<(u64, FreshSnapshot)> {
        let mut table = self.table.lock();
        let now = Instant::now();
        if let Some((pin, snapshot, age_bound)) = table.join(now, holder, consistency) {
            return Some((pin, FreshSnapshot { snapshot, age_bound, role: fresh.role }));
        }
        let revision = fresh.snapshot.revision();
        let (pin, _) = table.hold(now, holder, fresh.snapshot.clone(), (revision, revision), 1).ok()?;
        table.pins.get_mut(&pin)?.freshness = Some(Freshness { read_at, age_bound: fresh.age_bound });
        Some((pin, fresh.clone()))
    }

    pub fn find(&self, pin: u64) -> Option<PinnedSnapshot> {
        let snapshot = self.table.lock().find(Instant::now(), pin)?;
        Some(PinnedSnapshot { pin, snapshot })
    }

    /// Removes one reader. A pin without readers can be evicted immediately.
    pub fn release(&self, pin: u64) {
        self.table.lock().release(Instant::now(), pin);
    }

    pub fn count(&self) -> usize {
        self.table.lock().revisions().len()
    }

    /// Removes expired pins. Called periodically, so that an idle node also frees their memory.
    pub fn remove_expired(&self) {
        self.table.lock().remove_expired(Instant::now());
    }
}

impl<S> Default for PinTable<S> {
    fn default() -> Self {
        Self { last_id: 0, pins: BTreeMap::new() }
    }
}

impl<S: Clone> PinTable<S> {
    fn hold(
        &mut self,
        now: Instant,
        holder: &Holder,
        new: S,
        (oldest, newest): (Revision, Revision),
        readers: u32,
    ) -> Result<(u64, S), ApiError> {
        self.remove_expired(now);
        let fits = |pin: &Pin<S>| (oldest..=newest).contains(&pin.revision);
        let is_own = |pin: &Pin<S>| pin.holder == *holder;
        if let Some((id, pin)) = self.pins.iter_mut().find(|(_, pin)| fits(pin) && is_own(pin)) {
            pin.last_used = now;
            pin.readers = pin.readers.saturating_add(readers);
            return Ok((*id, pin.snapshot.clone()));
        }
        let full = |owner: &dyn std::fmt::Display, limit: usize| ApiError::Overloaded {
            what: format!("snapshots pinned for listings, exports, plans and watches of {owner}"),
            limit: limit as u64,
            retry_after: FIRST_PAGE_GRACE,
        };
        let owned = self.pins.values().filter(|pin| is_own(pin)).count();
        if owned >= CALLER_PINS_MAX && !self.evict_one(now, is_own) {
            return Err(full(holder, CALLER_PINS_MAX));
        }
        let shared = self.pins.values().find(|pin| fits(pin)).map(|pin| (pin.snapshot.clone(), pin.revision));
        while shared.is_none() && self.revisions().len() >= PINS_MAX {
            if !self.evict_one(now, |_| true) {
                return Err(full(&"all callers", PINS_MAX));
            }
        }
        let ((snapshot, revision), holder) = (shared.unwrap_or((new, newest)), holder.clone());
        let pin =
            Pin { snapshot, revision, holder, last_used: now, is_reused: false, readers, freshness: None };
        self.last_id += 1;
        Ok((self.last_id, self.pins.entry(self.last_id).or_insert(pin).snapshot.clone()))
    }

    /// Adds a reader to the caller's newest pin that satisfies `consistency`. Also returns its staleness bound.
    fn join(
        &mut self,
        now: Instant,
        holder: &Holder,
        consistency: Consistency,
    ) -> Option<(u64, S, Duration)> {
        let mut open = self.pins.iter_mut().rev().filter(|(_, pin)| pin.holder == *holder && pin.readers > 0);
        open.find_map(|(id, pin)| {
            let freshness = pin.freshness.filter(|freshness| freshness.satisfies(consistency, now))?;
            pin.last_used = now;
            pin.readers = pin.readers.saturating_add(1);
            Some((*id, pin.snapshot.clone(), freshness.age_bound_at(now)))
        })
    }

    fn revisions(&self) -> BTreeSet<Revision> {
        self.pins.values().map(|pin| pin.revision).collect()
    }

    fn find(&mut self, now: Instant, id: u64) -> Option<S> {
        self.remove_expired(now);
        let pin = self.pins.get_mut(&id)?;
        (pin.last_used, pin.is_reused) = (now, true);
        // A reader that retries after its release counts again.
        pin.readers = pin.readers.max(1);
        Some(pin.snapshot.clone())
    }

    fn release(&mut self, now: Instant, id: u64) {
        if let Some(pin) = self.pins.get_mut(&id) {
            pin.last_used = now;
            pin.readers = pin.readers.saturating_sub(1);
        }
    }

    fn remove_expired(&mut self, now: Instant) {
        self.pins.retain(|_, pin| {
            let ttl = if pin.readers == 0 { RELEASED_PIN_TTL } else { PIN_TTL };
            now.duration_since(pin.last_used) < ttl
        });
    }

    /// Evicts a pin without readers, or else the least recently used one. Returns false if all pins are still protected.
    fn evict_one(&mut self, now: Instant, among: impl Fn(&Pin<S>) -> bool) -> bool {
        let evictable = self.pins.iter().filter(|(_, pin)| among(pin) && pin.protected_until() <= now);
        let first = evictable.min_by_key(|(_, pin)| (pin.readers > 0, pin.last_used)).map(|(id, _)| *id);
        first.is_some_and(|id| self.pins.remove(&id).is_some())
    }
}

impl<S> Pin<S> {
    fn protected_until(&self) -> Instant {
        match (self.readers, self.is_reused) {
            (0, _) => self.last_used,
            (_, true) => self.last_used + EVICTION_GRACE,
            (_, false) => self.last_used + FIRST_PAGE_GRACE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(table: &mut PinTable<u64>, now: Instant, revision: u64) -> Option<u64> {
        let holder = Holder::Name(revision.to_string());
        table.hold(now, &holder, revision, (Revision(revision), Revision(revision)), 1).ok().map(|(id, _)| id)
    }

    fn full_table(now: Instant) -> PinTable<u64> {
        let mut table = PinTable::default();
        for revision in 0..PINS_MAX as u64 {
            assert!(hold(&mut table, now, revision).is_some());
        }
        assert_eq!(hold(&mut table, now, 100), None);
        table
    }

    #[test]
    fn released_pin_is_readable_until_evicted() {
        let now = Instant::now();
        let mut table = full_table(now);
        table.release(now, 3);
        assert_eq!(table.find(now, 3), Some(2));
        assert_eq!(hold(&mut table, now, 100), None, "the retry protects the pin again");
        table.release(now, 3);
        assert!(hold(&mut table, now, 100).is_some());
        assert_eq!(table.find(now, 3), None);
    }

    #[test]
    fn pin_with_remaining_reader_is_not_evicted() {
        let now = Instant::now();
        let mut table = full_table(now);
        assert_eq!(hold(&mut table, now, 0), Some(1));
        table.release(now, 1);
        assert_eq!(hold(&mut table, now, 100), None);
        table.release(now, 1);
        assert!(hold(&mut table, now, 100).is_some());
    }

    #[test]
    fn unused_pins_are_evicted_first() {
        let now = Instant::now();
        let mut table = full_table(now);
        for id in 2..=PINS_MAX as u64 {
            assert!(table.find(now, id).is_some());
        }
        let later = now + FIRST_PAGE_GRACE;
        assert!(hold(&mut table, later, 100).is_some());
        assert_eq!(table.find(later, 1), None);
        assert_eq!(hold(&mut table, later, 101), None);
        assert!(hold(&mut table, now + EVICTION_GRACE, 101).is_some());
    }

    #[test]
    fn pin_is_shared_only_within_the_bound() {
        let read_at = Instant::now();
        let seconds = Duration::from_secs;
        let mut table = full_table(read_at);
        table.pins.get_mut(&1).unwrap().freshness = Some(Freshness { read_at, age_bound: seconds(2) });
        let mut join = |holder: &str, after, consistency| {
            table.join(read_at + seconds(after), &Holder::Name(holder.to_owned()), consistency)
        };
        assert_eq!(join("0", 1, Consistency::Bounded(seconds(3))), Some((1, 0, seconds(3))));
        assert_eq!(join("0", 2, Consistency::Bounded(seconds(3))), None);
        assert_eq!(join("other", 2, Consistency::Local), None);
        assert_eq!(join("0", 5, Consistency::Local), Some((1, 0, seconds(7))));
        assert_eq!(join("0", 6, Consistency::Local), None);
    }

    #[test]
    fn finished_listing_is_evicted_before_an_idle_one() {
        let now = Instant::now();
        let mut table = full_table(now);
        let later = now + EVICTION_GRACE;
        table.release(later, 3);
        assert!(hold(&mut table, later, 100).is_some());
        assert_eq!(table.find(later, 3), None);
    }

    #[test]
    fn pins_expire() {
        let now = Instant::now();
        let mut table = full_table(now);
        table.release(now, 1);
        table.remove_expired(now + RELEASED_PIN_TTL);
        assert_eq!(table.pins.len(), PINS_MAX - 1);
        table.remove_expired(now + PIN_TTL);
        assert!(table.pins.is_empty());
    }
}
