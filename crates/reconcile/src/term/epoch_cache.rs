//! A bounded cache of per-device values. Each value expires and is valid for one epoch only.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::time::Duration;

use berth_core::Epoch;

use crate::outcome::Finding;

/// Maximum number of entries. The oldest is evicted first.
pub const DEVICES_MAX: usize = 65_536;

#[derive(Debug)]
pub struct EpochCache<K, V = Finding> {
    entries: FifoMap<K, CacheEntry<V>>,
}

impl<K, V> Default for EpochCache<K, V> {
    fn default() -> Self {
        Self { entries: FifoMap::default() }
    }
}

#[derive(Debug)]
struct CacheEntry<V> {
    epoch: Epoch,
    from_ms: u64,
    until_ms: u64,
    value: V,
}

impl<K: Clone + Eq + Hash, V: Clone> EpochCache<K, V> {
    pub fn put(&mut self, device: K, epoch: Epoch, value: V, ttl_ms: u64, now_ms: u64) {
        let until_ms = now_ms.saturating_add(ttl_ms);
        self.entries.put(device, CacheEntry { epoch, from_ms: now_ms, until_ms, value }, DEVICES_MAX);
    }

    pub fn remove(&mut self, device: &K) {
        self.entries.remove(device);
    }

    pub fn retain(&mut self, keep: impl Fn(&K, &V) -> bool) {
        let FifoMap { by_device, by_age, .. } = &mut self.entries;
        by_device.retain(|device, (_, entry)| keep(device, &entry.value));
        by_age.retain(|_, device| by_device.contains_key(device));
    }

    /// Returns the values that have not expired, oldest first.
    pub(crate) fn iter(&self, now_ms: u64) -> impl Iterator<Item = (&K, &V)> {
        self.entries.by_age.values().filter_map(move |device| {
            let entry = self.entries.get(device)?;
            (entry.from_ms..entry.until_ms).contains(&now_ms).then_some((device, &entry.value))
        })
    }

    /// Returns the value for `epoch` with its remaining lifetime. A value is invalid if the clock has gone
    /// back past its insertion.
    pub fn get(&self, device: &K, epoch: Epoch, now_ms: u64) -> Option<(V, Duration)> {
        let entry = self.entries.get(device).filter(|entry| entry.epoch == epoch)?;
        let is_valid = (entry.from_ms..entry.until_ms).contains(&now_ms);
        is_valid.then(|| (entry.value.clone(), Duration::from_millis(entry.until_ms - now_ms)))
    }
}

/// A map that evicts in insertion order.
#[derive(Debug)]
struct FifoMap<K, T> {
    by_device: HashMap<K, (u64, T)>,
    by_age: BTreeMap<u64, K>,
    next: u64,
}

impl<K, T> Default for FifoMap<K, T> {
    fn default() -> Self {
        Self { by_device: HashMap::new(), by_age: BTreeMap::new(), next: 0 }
    }
}

impl<K: Clone + Eq + Hash, T> FifoMap<K, T> {
    fn get(&self, device: &K) -> Option<&T> {
        self.by_device.get(device).map(|(_, value)| value)
    }

    fn put(&mut self, device: K, value: T, max: usize) {
        self.remove(&device);
        if self.by_device.len() >= max
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.by_device.remove(&oldest);
        }
        self.by_age.insert(self.next, device.clone());
        self.by_device.insert(device, (self.next, value));
        self.next += 1;
    }

    fn remove(&mut self, device: &K) {
        if let Some((age, _)) = self.by_device.remove(device) {
            self.by_age.remove(&age);
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_core::DeviceId;

    use super::*;

    fn device(n: usize) -> DeviceId {
        format!("d-{n}").parse().unwrap()
    }

    #[test]
    fn entry_is_valid_for_its_ttl_and_epoch() {
        let mut cache = EpochCache::default();
        cache.put(device(1), Epoch(3), Finding::Confirmed, 5_000, 1_000);
        assert!(cache.get(&device(1), Epoch(3), 5_999).is_some_and(|(_, left)| left.as_millis() == 1));
        assert!(cache.get(&device(1), Epoch(3), 6_000).is_none());
        assert!(cache.get(&device(1), Epoch(4), 1_000).is_none());
        assert!(cache.get(&device(1), Epoch(3), 999).is_none(), "the clock was set back");
    }

    #[test]
    fn full_cache_evicts_oldest_entry() {
        let mut cache = EpochCache::default();
        for n in 0..=DEVICES_MAX {
            cache.put(device(n), Epoch(1), Finding::Confirmed, 5_000, 0);
        }
        assert!(cache.get(&device(0), Epoch(1), 0).is_none());
        assert!(cache.get(&device(1), Epoch(1), 0).is_some());
        cache.remove(&device(1));
        assert!(cache.get(&device(1), Epoch(1), 0).is_none());
    }
}
