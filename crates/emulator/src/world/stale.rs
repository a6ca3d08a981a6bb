//! Previous values of recently changed entries, used to simulate stale reads and query lag.

use std::borrow::Borrow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use crate::clock::Time;

/// At this limit the oldest entries are evicted, and reads of them become current.
const ENTRIES_MAX: usize = 100_000;

/// Stores each key's value from before its *first* change. Stale reads return it until the lag expires.
#[derive(Debug)]
pub(crate) struct StaleValues<K, V> {
    by_key: BTreeMap<K, (Time, Option<V>)>,
    order: VecDeque<(Time, K)>,
}

impl<K, V> Default for StaleValues<K, V> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), order: VecDeque::new() }
    }
}

impl<K: Ord + Clone, V> StaleValues<K, V> {
    /// Records a key's value before a change, for the duration `lag`. A value of `None` means that the key
    /// was absent.
    pub(crate) fn record(&mut self, key: &K, value: impl FnOnce() -> Option<V>, lag: Duration, now: Time) {
        self.evict_expired(now);
        if lag.is_zero() || self.get(key, now).is_some() {
            return;
        }
        while self.order.len() >= ENTRIES_MAX {
            if let Some((_, oldest)) = self.order.pop_front() {
                self.by_key.remove(&oldest);
            }
        }
        let expiry = now.plus(lag);
        self.by_key.insert(key.clone(), (expiry, value()));
        self.order.push_back((expiry, key.clone()));
    }

    /// Returns `None` if the current value applies, and `Some(None)` if the key must appear absent.
    pub(crate) fn get(&self, key: &K, now: Time) -> Option<Option<&V>> {
        let (expiry, value) = self.by_key.get(key)?;
        (*expiry > now).then_some(value.as_ref())
    }

    /// Like `get`, but also returns the stored key.
    pub(crate) fn get_entry<Q>(&self, key: &Q, now: Time) -> Option<(&K, Option<&V>)>
    where
        K: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        let (key, (expiry, value)) = self.by_key.get_key_value(key)?;
        (*expiry > now).then_some((key, value.as_ref()))
    }

    /// Returns the unexpired entries in key order, starting at `from`.
    pub(crate) fn range<Q>(&self, from: Bound<&Q>, now: Time) -> impl Iterator<Item = (&K, Option<&V>)>
    where
        K: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        let entries = self.by_key.range::<Q, _>((from, Bound::Unbounded));
        let entries = entries.filter(move |(_, (expiry, _))| *expiry > now);
        entries.map(|(key, (_, value))| (key, value.as_ref()))
    }

    pub(crate) fn clear(&mut self) {
        self.by_key.clear();
        self.order.clear();
    }

    fn evict_expired(&mut self, now: Time) {
        while self.order.front().is_some_and(|(expiry, _)| *expiry <= now) {
            let Some((_, key)) = self.order.pop_front() else { return };
            if self.by_key.get(&key).is_some_and(|(expiry, _)| *expiry <= now) {
                self.by_key.remove(&key);
            }
        }
    }
}
