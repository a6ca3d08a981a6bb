//! The last-known cache: recent lookup results, served only while the cluster is unavailable.

mod file;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_azure::KeySource;
use berth_proto::v1::{AcceptState, BatchLookupResponse};
use foldhash::HashMap;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::time::Instant;
use uuid::Uuid;

use super::options::ResolverError;
use super::response::{NoHub, Resolved, Source, age_bound, table_entry};
use crate::transport::session::ReadPosition;
use file::CacheFile;

/// Maximum cache capacity. A full cache takes about 100 MB of memory and 60 MB on disk.
pub const KNOWN_DEVICES_MAX: usize = 1_000_000;
/// Sharding lets lookups continue while the cache is being saved.
const SHARDS_MAX: usize = 16;
/// Minimum capacity of a shard. A small cache uses fewer shards.
const SHARD_DEVICES_MIN: usize = 1_000;

/// Options for the cache that the resolver uses while the cluster is unavailable.
#[derive(Debug, Clone)]
pub struct LastKnownOptions {
    /// Cache capacity. The least recently resolved devices are evicted first. 0 disables the cache.
    pub devices_max: usize,
    /// Maximum age of a result that the cache returns.
    pub age_max: Duration,
    /// Persists the cache across restarts. `None` keeps it in memory only.
    pub file: Option<LastKnownFile>,
}

/// Location and signing key of the cache file.
#[derive(Debug, Clone)]
pub struct LastKnownFile {
    /// Only one resolver may use the path at a time. A dropped resolver may write to it for a few more
    /// seconds. The file lists device IDs, so only its owner can read it.
    pub path: PathBuf,
    /// The key that signs the file. Without one, the signature detects corruption but not tampering.
    pub key: Option<KeySource>,
}

impl Default for LastKnownOptions {
    /// 100,000 devices, for a day, in memory.
    fn default() -> Self {
        Self { devices_max: 100_000, age_max: Duration::from_secs(86_400), file: None }
    }
}

/// Identifies a cluster between restores. Epochs from different incarnations are not comparable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Incarnation {
    cluster: Uuid,
    restore_epoch: u32,
}

impl Incarnation {
    fn supersedes(self, position: ReadPosition) -> bool {
        self.cluster == position.cluster && self.restore_epoch > position.restore_epoch
    }
}

/// Hub details, shared by all entries on that hub.
#[derive(Debug, PartialEq, Eq)]
struct CachedHub {
    hub: String,
    stamp: String,
    state: AcceptState,
}

#[derive(Debug, Clone)]
struct CacheEntry {
    /// `None` if the device has no hub.
    location: Option<Arc<CachedHub>>,
    epoch: u64,
    /// Revision of the mapping's last change. For a "no hub" result, the session's revision at that time.
    revision: u64,
    /// When the entry was known to be current, in milliseconds since the cache was opened. Negative for
    /// entries loaded from the file.
    read_ms: i64,
}

/// When a set of results was read.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadContext {
    position: Option<ReadPosition>,
    /// Lower bound on the revision of the read.
    revision: u64,
    /// The session's revision at that time.
    newest: u64,
    now_ms: i64,
}

#[derive(Debug, Default)]
struct CacheSnapshot {
    incarnation: Incarnation,
    revision: u64,
    devices: Vec<(SmolStr, CacheEntry)>,
}

/// One shard of the cache. Two generations approximate LRU eviction: when `newer` reaches half the capacity,
/// it replaces `older`.
#[derive(Debug, Default)]
struct CacheShard {
    incarnation: Incarnation,
    newer: HashMap<SmolStr, CacheEntry>,
    older: HashMap<SmolStr, CacheEntry>,
    /// The newest revision seen. Only the first shard updates it.
    revision: u64,
    /// The file lacks new or refreshed entries.
    has_additions: bool,
    /// The file contains entries that are now wrong.
    has_changes: bool,
}

#[derive(Debug)]
pub(super) struct LastKnownCache {
    shards: Vec<Mutex<CacheShard>>,
    locations: Mutex<HashMap<Box<str>, Arc<CachedHub>>>,
    /// Fingerprint of the last recorded position. It avoids locking when the position is unchanged.
    fingerprint: AtomicU64,
    opened_at: Instant,
    /// Capacity of one shard.
    devices_max: usize,
    age_max: Duration,
    file: Option<CacheFile>,
}

impl LastKnownCache {
    /// Creates the cache and loads its file, if any. An unusable file is logged and soon overwritten.
    pub(super) fn open(options: &LastKnownOptions) -> Result<Self, ResolverError> {
        if options.devices_max > KNOWN_DEVICES_MAX {
            let problem = format!("is {}; at most {KNOWN_DEVICES_MAX} are allowed", options.devices_max);
            return Err(ResolverError::Option { name: "last_known.devices_max", problem });
        }
        let shards = (options.devices_max / SHARD_DEVICES_MIN).clamp(1, SHARDS_MAX);
        let devices_max = options.devices_max.div_ceil(shards);
        let file = options.file.as_ref().map(CacheFile::open).transpose()?;
        // Take the reference time before reading, so that ages are never underestimated.
        let opened_at = Instant::now();
        let (mut snapshot, mut has_changes) = (CacheSnapshot::default(), false);
        if let Some(file) = &file {
            match file.read(options.devices_max) {
                Ok(Some(read)) => snapshot = read,
                Ok(None) => {}
                Err(problem) => {
                    tracing::warn!(path = %file.path().display(), %problem, "cannot load the last-known cache; starting empty");
                    // Otherwise a file from before the clock went back would load later, with ages that are too low.
                    has_changes = true;
                }
            }
        }
        let CacheSnapshot { incarnation, revision, devices } = snapshot;
        let shard =
            |_| Mutex::new(CacheShard { incarnation, revision, has_changes, ..CacheShard::default() });
        let shards = (0..shards).map(shard).collect();
        let (fingerprint, age_max) = (AtomicU64::new(0), options.age_max);
        let cache =
            Self { shards, locations: Mutex::default(), fingerprint, opened_at, devices_max, age_max, file };
        // Refill both generations only up to capacity, so that restarts cannot grow the cache. The file
        // stores newer entries last.
        for (device_id, entry) in devices.into_iter().rev() {
            let mut shard = cache.shard_for(&device_id).lock();
            let half = devices_max.div_ceil(2);
            if shard.newer.len() < half {
                shard.newer.insert(device_id, entry);
            } else if shard.older.len() < half {
                shard.older.insert(device_id, entry);
            }
        }
        Ok(cache)
    }

    /// Returns the hub names in recent results.
    pub(super) fn hubs(&self) -> impl Iterator<Item = String> {
        let locations = self.locations.lock();
        let used = locations.values().filter(|location| Arc::strong_count(location) > 1);
        Vec::from_iter(used.map(|location| location.hub.clone())).into_iter()
    }

    fn shard_for(&self, device_id: &str) -> &Mutex<CacheShard> {
        let hash = |sum: usize, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
        &self.shards[device_id.bytes().fold(0, hash) % self.shards.len()]
    }

    fn now_ms(&self) -> i64 {
        millis(self.opened_at.elapsed())
    }

    /// Prepares to cache the results of one read. `newest` is the session's position. `read_at` is a lower bound on
    /// the position of the read, and `None` counts as newer than every entry. Ages start at `sent_at`, because the
    /// network delay is unknown.
    pub(super) fn begin_read(
        &self,
        sent_at: Instant,
        newest: Option<ReadPosition>,
        read_at: Option<ReadPosition>,
    ) -> ReadContext {
        if let Some(newest) = newest.filter(|_| self.devices_max > 0) {
            self.record_position(newest);
        }
        ReadContext {
            position: read_at,
            revision: read_at.map_or(u64::MAX, |position| position.revision),
            newest: newest.map_or(0, |position| position.revision),
            now_ms: millis(sent_at.saturating_duration_since(self.opened_at)),
        }
    }

    pub(super) fn record(&self, read: ReadContext, result: Result<&Resolved, &NoHub>) {
        if self.devices_max == 0 {
            return;
        }
        let device_id = result.map_or_else(|no_hub| &no_hub.device_id, |found| &found.device_id);
        let mut shard = self.shard_for(device_id).lock();
        match result {
            _ if read.position.is_some_and(|position| shard.incarnation.supersedes(position)) => {}
            Ok(found) => {
                let location = Some(self.intern_hub(&found.hub, &found.stamp, found.hub_state));
                let read_ms = read.now_ms.saturating_sub(millis(found.age));
                let entry = CacheEntry { location, epoch: found.epoch, revision: found.revision, read_ms };
                shard.record_found(device_id, entry, read, self.devices_max);
            }
            Err(no_hub) => shard.record_no_hub(no_hub, read),
        }
    }

    /// Records a whole batch on one thread, which keeps the locks and the hubs in one CPU's cache.
    pub(super) fn record_batch(&self, read: ReadContext, ids: &[&str], batch: &BatchLookupResponse) {
        if self.devices_max == 0 {
            return;
        }
        let hubs =
            Vec::from_iter(batch.hubs.iter().map(|hub| self.intern_hub(&hub.hub, &hub.stamp, hub.state())));
        let read_ms = read.now_ms.saturating_sub(millis(age_bound(batch.header.as_ref())));
        let rows = ids.iter().zip(&batch.hub_numbers).zip(batch.epochs.iter().zip(&batch.revisions));
        for ((id, number), (&epoch, &revision)) in rows {
            let (mut shard, location) =
                (self.shard_for(id).lock(), table_entry(&hubs, Some(number)).cloned());
            if location.is_some()
                && !read.position.is_some_and(|position| shard.incarnation.supersedes(position))
            {
                shard.record_found(
                    id,
                    CacheEntry { location, epoch, revision, read_ms },
                    read,
                    self.devices_max,
                );
            }
        }
        for row in &batch.negatives {
            if let Some((id, negative)) = ids.get(row.index as usize).zip(row.negative.as_ref()) {
                self.record(read, Err(&NoHub::from_proto(id, negative)));
            }
        }
    }

    fn intern_hub(&self, hub: &str, stamp: &str, state: AcceptState) -> Arc<CachedHub> {
        let mut locations = self.locations.lock();
        if let Some(known) = locations.get(hub).filter(|known| known.stamp == stamp && known.state == state) {
            return Arc::clone(known);
        }
        if locations.len() == locations.capacity() {
            locations.retain(|_, location| Arc::strong_count(location) > 1);
        }
        let location = Arc::new(CachedHub { hub: hub.to_owned(), stamp: stamp.to_owned(), state });
        locations.insert(hub.into(), Arc::clone(&location));
        location
    }

    /// Records the newest revision. Clears the cache if the cluster incarnation has changed.
    fn record_position(&self, position: ReadPosition) {
        // An odd factor spreads the epoch over all bits and loses none.
        let epoch = u64::from(position.restore_epoch).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let fingerprint = position.cluster.as_u64_pair().1 ^ position.revision ^ epoch;
        if self.fingerprint.load(Ordering::Acquire) == fingerprint {
            return;
        }
        let incarnation = Incarnation { cluster: position.cluster, restore_epoch: position.restore_epoch };
        let Some((first, others)) = self.shards.split_first() else { return };
        let mut first = first.lock();
        if first.incarnation.supersedes(position) {
            return;
        }
        if first.incarnation != incarnation {
            first.set_incarnation(incarnation);
            others.iter().for_each(|shard| shard.lock().set_incarnation(incarnation));
        }
        first.revision = first.revision.max(position.revision);
        self.fingerprint.store(fingerprint, Ordering::Release);
    }

    /// Returns the newest recorded position. A new process resumes its session from it.
    pub(super) fn position(&self) -> Option<ReadPosition> {
        let shard = self.shards.first()?.lock();
        let Incarnation { cluster, restore_epoch } = shard.incarnation;
        (shard.revision > 0).then_some(ReadPosition { cluster, restore_epoch, revision: shard.revision })
    }

    /// Returns the cached mapping, unless it has expired or the device has no hub.
    pub(super) fn get(&self, device_id: &str) -> Option<Resolved> {
        let now_ms = self.now_ms();
        let shard = self.shard_for(device_id).lock();
        let entry = shard.entry(device_id)?;
        let age = Duration::from_millis(u64::try_from(now_ms.saturating_sub(entry.read_ms)).unwrap_or(0));
        let location = entry.location.as_ref().filter(|_| age <= self.age_max)?;
        Some(Resolved {
            device_id: device_id.to_owned(),
            hub: location.hub.clone(),
            stamp: location.stamp.clone(),
            hub_state: location.state,
            epoch: entry.epoch,
            revision: entry.revision,
            moving: None,
            doubt: None,
            source: Source::LastKnown,
            age,
        })
    }

    /// Returns true if the device has changed after a read at `revision` that showed `epoch`, or 0 for no mapping.
    pub(super) fn has_newer(&self, device_id: &str, epoch: u64, revision: u64) -> bool {
        let shard = self.shard_for(device_id).lock();
        shard
            .entry(device_id)
            .is_some_and(|entry| entry.revision > revision || epoch > 0 && entry.epoch > epoch)
    }

    /// Returns the age and hub of a device's entry, even if it has expired.
    pub(super) fn peek(&self, device_id: &str) -> Option<(Duration, String)> {
        let now_ms = self.now_ms();
        let shard = self.shard_for(device_id).lock();
        let entry = shard.entry(device_id)?;
        let age = u64::try_from(now_ms.saturating_sub(entry.read_ms)).unwrap_or(0);
        Some((Duration::from_millis(age), entry.location.as_ref()?.hub.clone()))
    }

    /// Drops a mapping that a hub contradicted.
    pub(super) fn invalidate(&self, wrong: &Resolved) {
        let mut shard = self.shard_for(&wrong.device_id).lock();
        if let Some(entry) = shard.entry_mut(&wrong.device_id)
            && entry.epoch == wrong.epoch
            && entry.location.as_ref().is_some_and(|location| location.hub == wrong.hub)
        {
            // Lower the epoch so that the cluster can confirm the same mapping again.
            (entry.location, entry.epoch) = (None, entry.epoch.saturating_sub(1));
            shard.has_changes = true;
        }
    }

    /// Returns true if the file has wrong entries or, with `include_additions`, lacks new ones.
    pub(super) fn needs_save(&self, include_additions: bool) -> bool {
        let needs_save = |shard: &CacheShard| shard.has_changes || include_additions && shard.has_additions;
        self.file.is_some() && self.shards.iter().any(|shard| needs_save(&shard.lock()))
    }

    /// Writes the file if it is out of date. This call blocks.
    pub(super) fn save(&self) -> std::io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let _guard = file.lock_for_write();
        if !self.needs_save(true) {
            return Ok(());
        }
        let mut unsigned = file.begin();
        for shard in &self.shards {
            let mut shard = shard.lock();
            (shard.has_additions, shard.has_changes) = (false, false);
            unsigned.add_shard(&shard, self.now_ms());
        }
        file.write(unsigned)
            .inspect_err(|_| self.shards.iter().for_each(|shard| shard.lock().has_additions = true))
    }
}

impl CacheShard {
    fn entry(&self, device_id: &str) -> Option<&CacheEntry> {
        self.newer.get(device_id).or_else(|| self.older.get(device_id))
    }

    fn entry_mut(&mut self, device_id: &str) -> Option<&mut CacheEntry> {
        match self.newer.get_mut(device_id) {
            Some(entry) => Some(entry),
            None => self.older.get_mut(device_id),
        }
    }

    /// Clears the shard if it belongs to another incarnation.
    fn set_incarnation(&mut self, incarnation: Incarnation) {
        if self.incarnation != incarnation {
            let has_changes = !self.newer.is_empty() || !self.older.is_empty();
            *self = Self { incarnation, has_changes, ..Self::default() };
        }
    }

    fn record_found(&mut self, device_id: &str, found: CacheEntry, read: ReadContext, devices_max: usize) {
        let cached = match self.newer.get_mut(device_id) {
            Some(cached) if cached.epoch == found.epoch && cached.location == found.location => {
                cached.read_ms = cached.read_ms.max(found.read_ms);
                cached.revision = cached.revision.max(found.revision);
                self.has_additions = true;
                return;
            }
            Some(cached) => Some(&*cached),
            None => self.older.get(device_id),
        };
        // Epochs never fall, so a lower one marks a delayed response. A device can regain its hub or join a
        // migration at the same epoch, so compare revisions too.
        let is_older = |cached: &CacheEntry| found.epoch < cached.epoch || read.revision < cached.revision;
        if cached.is_some_and(is_older) {
            return;
        }
        self.has_changes |= cached.is_some_and(|cached| cached.epoch != found.epoch);
        self.has_additions = true;
        self.put(device_id.into(), found, devices_max);
    }

    fn record_no_hub(&mut self, no_hub: &NoHub, read: ReadContext) {
        if let Some(cached) = self.entry_mut(&no_hub.device_id)
            // An unknown device has no epoch, so compare revisions. It may have been created since the read.
            && (if no_hub.epoch == 0 { read.revision >= cached.revision } else { no_hub.epoch >= cached.epoch })
            && (cached.location.is_some() || cached.epoch < no_hub.epoch)
        {
            cached.location = None;
            cached.epoch = cached.epoch.max(no_hub.epoch);
            cached.revision = cached.revision.max(read.newest);
            cached.read_ms = read.now_ms;
            self.has_changes = true;
        }
    }

    fn put(&mut self, device_id: SmolStr, entry: CacheEntry, devices_max: usize) {
        if self.newer.len() >= devices_max.div_ceil(2) && !self.newer.contains_key(&device_id) {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
        self.newer.insert(device_id, entry);
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
