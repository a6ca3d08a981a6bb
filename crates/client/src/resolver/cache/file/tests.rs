#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use berth_azure::KeySource;
use berth_proto::v1::NegativeKind;
use proptest::prelude::*;
use tokio::time::Instant;

use super::*;
use crate::resolver::cache::{LastKnownCache, ReadContext};
use crate::resolver::{LastKnownOptions, NoHub, Resolved, Source};
use crate::transport::session::ReadPosition;

fn found(device: &str, hub: u64, epoch: u64) -> Resolved {
    Resolved {
        device_id: device.to_owned(),
        hub: format!("hub-{hub}.azure-devices.net"),
        stamp: format!("stamp-{hub}"),
        hub_state: AcceptState::Active,
        epoch,
        revision: epoch,
        moving: None,
        doubt: None,
        source: Source::Linearizable,
        age: Duration::ZERO,
    }
}

fn location(hub: u64) -> Option<Arc<CachedHub>> {
    let Resolved { hub, stamp, hub_state: state, .. } = found("", hub, 0);
    Some(Arc::new(CachedHub { hub, stamp, state }))
}

fn file(key: Option<KeySource>, path: PathBuf) -> CacheFile {
    CacheFile::open(&LastKnownFile { path, key }).unwrap()
}

/// Encodes `(hub, epoch)` pairs as a file with two shards.
fn encode(file: &CacheFile, devices: &[(u64, u64)], now_ms: i64) -> Vec<u8> {
    let mut shards = [CacheShard::default(), CacheShard::default()];
    for (n, (hub, epoch)) in devices.iter().enumerate() {
        let read = ReadContext {
            position: None,
            revision: *epoch,
            newest: *epoch,
            now_ms: i64::try_from(n).unwrap(),
        };
        let entry =
            CacheEntry { location: location(*hub), epoch: *epoch, revision: *epoch, read_ms: read.now_ms };
        shards[n % 2].record_found(&format!("d-{n}"), entry, read, 1_000);
    }
    let mut unsigned = file.begin();
    shards.iter().for_each(|shard| unsigned.add_shard(shard, now_ms));
    file.sign(unsigned)
}

fn entry<'a>(read: &'a CacheSnapshot, device: &str) -> &'a CacheEntry {
    read.devices.iter().find(|(id, _)| &**id == device).map(|(_, entry)| entry).unwrap()
}

proptest! {
    #[test]
    fn file_round_trips_and_corruption_is_detected(
        devices in prop::collection::vec((0..5u64, 1..99u64), 0..40),
        at in any::<prop::sample::Index>(),
        bit in 0..8u8,
        cut in any::<prop::sample::Index>(),
    ) {
        let file = file(None, PathBuf::new());
        let bytes = encode(&file, &devices, 1_000);
        let read = file.decode(&bytes, SystemTime::now()).unwrap();
        prop_assert_eq!(read.devices.len(), devices.len());
        for (n, (hub, epoch)) in devices.iter().enumerate() {
            let entry = entry(&read, &format!("d-{n}"));
            prop_assert_eq!(entry.epoch, *epoch);
            prop_assert_eq!(&entry.location, &location(*hub));
            let age_ms = 1_000 - i64::try_from(n).unwrap();
            prop_assert!((age_ms..age_ms + 5_000).contains(&-entry.read_ms), "{} for {age_ms}", entry.read_ms);
        }
        let mut damaged = bytes.clone();
        let at = at.index(bytes.len());
        damaged[at] ^= 1 << bit;
        prop_assert!(file.decode(&damaged, SystemTime::now()).is_err());
        prop_assert!(file.decode(&bytes[..cut.index(bytes.len())], SystemTime::now()).is_err());
    }
}

#[test]
fn decode_rejects_wrong_key_and_future_timestamp() {
    let folder = tempfile::tempdir().unwrap();
    let key = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        Some(KeySource::File(path))
    };
    let own = file(key("a", "a key of the test"), PathBuf::new());
    let bytes = encode(&own, &[(1, 7)], 0);
    let now = SystemTime::now();
    assert_eq!(own.decode(&bytes, now).unwrap().devices.len(), 1);
    for other in [key("b", "another key"), None] {
        let problem = file(other, PathBuf::new()).decode(&bytes, now).unwrap_err();
        assert!(problem.contains("another key"), "{problem}");
    }
    let before = own.decode(&bytes, now - Duration::from_secs(3_600)).unwrap_err();
    assert!(before.contains("in the future"), "{before}");
    let later = own.decode(&bytes, now + Duration::from_secs(3_600)).unwrap();
    assert!(entry(&later, "d-0").read_ms <= -3_600_000, "entries age while no process runs");
}

#[test]
fn corrupt_file_is_replaced_and_size_is_bounded() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("known");
    let options = LastKnownOptions {
        devices_max: 10,
        file: Some(LastKnownFile { path: path.clone(), key: None }),
        ..LastKnownOptions::default()
    };
    std::fs::write(&path, b"no such file").unwrap();
    let cache = LastKnownCache::open(&options).unwrap();
    assert_eq!(cache.get("d-1"), None);
    for n in 0..100 {
        cache.record(cache.begin_read(Instant::now(), None, None), Ok(&found(&format!("d-{n}"), 1, n + 1)));
    }
    cache.save().unwrap();
    let reopened = LastKnownCache::open(&options).unwrap();
    let retained = (0..100).filter(|n| reopened.get(&format!("d-{n}")).is_some()).count();
    assert!((5..=10).contains(&retained), "{retained}");
    assert_eq!(reopened.get("d-99").unwrap().epoch, 100, "the newest entries are retained");
    // Restarts that each add a few devices must not grow the cache past its limit.
    for start in 0..20 {
        let cache = LastKnownCache::open(&options).unwrap();
        for n in 0..3 {
            let read = cache.begin_read(Instant::now(), None, None);
            cache.record(read, Ok(&found(&format!("s-{start}-{n}"), 1, 1_000)));
        }
        cache.save().unwrap();
    }
    let read = file(None, path.clone()).read(10).unwrap().unwrap();
    assert!(read.devices.len() <= 10, "{}", read.devices.len());
    std::fs::write(&path, vec![0; 8 << 20]).unwrap();
    assert!(file(None, path).read(10).err().unwrap().contains("too large"));
}

/// A cache with helpers for the single device `d-1`.
struct TestCache(LastKnownCache);

impl TestCache {
    fn new() -> Self {
        Self(LastKnownCache::open(&LastKnownOptions::default()).unwrap())
    }

    /// Records a result read at revision `read_at`, while the session is at revision `newest`.
    fn record_results(&self, newest: u64, read_at: u64, result: Result<&Resolved, &NoHub>) {
        let [newest, read_at] =
            [newest, read_at].map(|revision| ReadPosition { revision, ..ReadPosition::default() });
        self.0.record(self.0.begin_read(Instant::now(), Some(newest), Some(read_at)), result);
    }

    fn record_found(&self, epoch: u64, read_at: u64) {
        self.record_results(read_at, read_at, Ok(&found("d-1", 1, epoch)));
    }

    fn record_no_hub(&self, epoch: u64, read_at: u64, newest: u64) {
        let (device_id, remember_for) = ("d-1".to_owned(), Duration::ZERO);
        let no_hub = NoHub { device_id, kind: NegativeKind::Unknown, remember_for, confirmed: true, epoch };
        self.record_results(newest, read_at, Err(&no_hub));
    }

    fn epoch(&self) -> Option<u64> {
        self.0.get("d-1").map(|cache| cache.epoch)
    }
}

#[test]
fn delayed_response_is_ignored() {
    let cache = TestCache::new();
    cache.record_found(5, 5);
    cache.record_found(4, 4);
    assert_eq!(cache.epoch(), Some(5));
    cache.record_no_hub(4, 4, 5);
    assert_eq!(cache.epoch(), Some(5));
    cache.record_no_hub(0, 7, 7);
    cache.record_found(5, 6);
    assert_eq!(cache.epoch(), None, "a delayed response must not restore a removed device");
    cache.record_found(9, 9);
    assert_eq!(cache.epoch(), Some(9));
    cache.0.invalidate(&found("d-1", 1, 8));
    assert_eq!(cache.epoch(), Some(9), "the invalidation was for an older mapping");
    cache.0.invalidate(&found("d-1", 1, 9));
    assert_eq!(cache.epoch(), None);
    cache.record_found(9, 9);
    assert_eq!(cache.epoch(), Some(9), "the cluster confirmed the mapping again");
}

#[test]
fn delayed_negative_does_not_hide_device() {
    let cache = TestCache::new();
    cache.record_found(5, 5);
    cache.record_no_hub(0, 4, 5);
    assert_eq!(cache.epoch(), Some(5), "the negative predates the device");
    // A temporarily missing identity does not change the epoch.
    cache.record_no_hub(5, 5, 6);
    assert_eq!(cache.epoch(), None);
    cache.record_found(5, 6);
    assert_eq!(cache.epoch(), Some(5));
}

#[test]
fn rejected_file_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("known");
    std::fs::write(&path, "not a cache file").unwrap();
    let options = Some(LastKnownFile { path: path.clone(), key: None });
    LastKnownCache::open(&LastKnownOptions { file: options, ..Default::default() }).unwrap().save().unwrap();
    assert!(file(None, path).read(10).unwrap().unwrap().devices.is_empty());
}
