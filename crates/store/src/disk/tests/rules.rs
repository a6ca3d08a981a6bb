//! Tests the rules that limit Berth's reliance on sled. Each test name starts with its rule number.
//!
//! 1. There is one tree with fixed-width keys.
//! 2. Values are checksummed and at most 4 KiB.
//! 3. Berth syncs the file itself and records the generation outside sled.
//! 4. Opening takes a lock and cleans up after a crash.
//! 5. Stored data is verified and scrubbed. `damage` also covers rules 3 to 5.
//! 6. Snapshots are verified and installed atomically. `snapshots` covers this rule.
//! 7. Rewrites leave a closed fallback directory.
//! 8. Lookups never read sled.
//! 9. Disk use is bounded.
//! 10. Checkpoints tolerate low disk space.

use super::keys::{ObjectKind, PartKey};
use super::seal::STORED_BYTES_MAX;
use super::*;
use crate::log::{LogStore, PurgeGate, Watermark};
use crate::machine::{Machine, MachineOptions, OpenError};
use crate::raft::log_id;
use std::assert_matches;
use std::fs;

#[test]
fn r1_one_tree_holds_pages_and_manifest() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    for table in TableId::ALL {
        node.put(table, b"a key", b"a value");
    }
    node.checkpoint(b"applied 7");
    drop(node);
    let tree = raw_tree(&temp_dir.path().join("pages-1"));
    assert_eq!(tree.raw().tree_names().len(), 1);
    let keys: Vec<PartKey> =
        tree.raw().iter().keys().map(|key| PartKey::decode(&key.unwrap()).unwrap()).collect();
    assert_eq!(keys.len(), TableId::COUNT + 1, "one page per table, plus the manifest");
}

#[test]
fn r2_million_longest_ids_fit_4_kib_values() {
    const IDS: u32 = 1_000_000;
    const BATCH: u32 = 10_000;
    let mut pages = Pages::new(KEY, row_hash, Vec::<u8>::new());
    for first in (0..IDS).step_by(BATCH as usize) {
        let mut working = pages.working();
        for number in first..first + BATCH {
            let key = format!("{number:0>128}").into_bytes();
            let hash = working.hash_of(TableId::Devices, &key);
            assert_eq!(working.put(TableId::Devices, hash, &key, &[1; 28]), Ok(false));
        }
        working.publish(Vec::new());
    }
    let root = Arc::clone(pages.root());
    assert_eq!(root.row_count(TableId::Devices), u64::from(IDS));
    let (mut rows, mut extra_parts) = (0, 0);
    for number in 0..root.page_count(TableId::Devices) {
        let page = root.rows_in_page(TableId::Devices, number).unwrap();
        rows += page.row_count();
        let key = PartKey { kind: ObjectKind::Page(TableId::Devices, number), generation: 1, part: 0 };
        seal::seal(key, page.bytes(), |key, value| {
            assert!(value.len() <= STORED_BYTES_MAX);
            assert!(seal::open(key, &value).is_ok());
            extra_parts += u32::from(key.part > 0);
        });
    }
    assert_eq!(rows as u32, IDS);
    assert!(extra_parts > 0, "some pages are larger than one value");
}

#[test]
fn r2_stored_values_are_sealed_and_at_most_4_kib() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    node.change(
        (0..20_000).map(|n: u32| (TableId::Devices, format!("{n:0>128}").into_bytes(), Some(vec![1; 300]))),
    );
    let completed = node.checkpoint(&[7; 10_000]);
    drop(node);
    let tree = raw_tree(&temp_dir.path().join("pages-1"));
    let mut values = 0;
    for item in tree.raw().iter() {
        let (key, value) = item.unwrap();
        assert!(seal::open(PartKey::decode(&key).unwrap(), &value).is_ok());
        assert!(value.len() <= STORED_BYTES_MAX, "{}", value.len());
        values += 1;
    }
    assert!(values > completed.pages_written);
    assert_eq!(fs::read_dir(temp_dir.path().join("pages-1").join("blobs")).unwrap().count(), 0);
}

#[test]
fn r3_generation_older_than_expected_is_reported() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    node.put_devices(0..10, 1);
    assert_eq!(node.checkpoint(b"").generation, 1);
    let (opened, dir, model) = node.reopen(&expecting(2));
    let opened = opened.unwrap();
    assert_matches!(&opened.source, GenerationSource::FellBack { reason } if reason.contains("generation 2 was lost"));
    let mut node = DiskBed::from_opened(&dir, opened, model);
    assert_eq!(node.checkpoint(b"").generation, 3, "generation numbers are not reused");
    let (opened, ..) = node.reopen(&expecting(3));
    assert_matches!(opened.unwrap().source, GenerationSource::Newest);
}

#[test]
fn r3_machine_checks_pages_against_watermark() {
    let temp_dir = TempDir::new().unwrap();
    let dir = Arc::new(DataDir::lock(&temp_dir.path().join("data")).unwrap());
    let log = LogStore::open(&temp_dir.path().join("log"), PurgeGate::open()).unwrap();
    let open = || Machine::open(&dir, &log, MachineOptions::default());
    assert_eq!(open().unwrap().1.fell_back, None);
    log.record_checkpoint_blocking(Watermark { generation: 7, position: None }).unwrap();
    let (_, report) = open().unwrap();
    assert!(report.fell_back.is_some_and(|reason| reason.contains("generation 7 was lost")));
    log.record_checkpoint_blocking(Watermark { generation: 7, position: Some(log_id(1, 4)) }).unwrap();
    let lost = open().map(|_| ()).unwrap_err();
    assert_matches!(lost, OpenError::Lost { pages: None, log: None, recorded: 4 });
    assert!(lost.is_damage() && Machine::open_for_rebuild(&dir, &log, MachineOptions::default()).is_ok());
}

#[test]
fn r3_failed_sync_is_fatal_and_keeps_previous_generation() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    node.put_devices(0..10, 1);
    node.checkpoint(b"before");
    let previous_model = node.model.clone();
    let DiskBed { dir, pages, checkpointer, .. } = node;
    drop(checkpointer);
    let opened = open(&dir, &options()).unwrap();
    let mut tree = Arc::into_inner(opened.checkpointer.into_tree()).unwrap();
    tree.break_sync();
    let mut checkpointer = Checkpointer::with_tree(&dir, tree);
    let failed = checkpointer.checkpoint(pages.root(), b"after").unwrap_err();
    assert!(matches!(failed, DiskError::Sync { .. }) && failed.is_fatal(), "{failed}");
    let poisoned = checkpointer.checkpoint(pages.root(), b"after").unwrap_err();
    assert!(matches!(poisoned, DiskError::Poisoned { .. }) && poisoned.is_fatal());
    drop(checkpointer);
    let opened = open(&dir, &expecting(1)).unwrap();
    assert_eq!(opened.meta, b"before");
    DiskBed::from_opened(&dir, opened, previous_model);
}

#[test]
fn copy_of_the_descriptor_does_not_keep_the_directory_locked() {
    let temp_dir = TempDir::new().unwrap();
    let dir = DataDir::lock(temp_dir.path()).unwrap();
    let _inherited = dir.lock.try_clone().unwrap();
    drop(dir);
    DataDir::lock(temp_dir.path()).unwrap();
}

#[test]
fn r4_open_is_exclusive_and_removes_partial_files() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    let second = DataDir::lock(temp_dir.path());
    assert_matches!(&second, Err(DiskError::InUse { dir }) if dir.ends_with(temp_dir.path().file_name().unwrap()));
    node.put_devices(0..10, 1);
    node.checkpoint(b"");
    let DiskBed { dir, checkpointer, pages, model } = node;
    drop((checkpointer, pages));
    let partial = temp_dir.path().join("pages-1").join("snap.00000000000FFFFF.generating");
    fs::write(&partial, b"half of it").unwrap();
    fs::write(temp_dir.path().join("CURRENT.next"), b"half").unwrap();
    let opened = open(&dir, &expecting(1)).unwrap();
    assert!(!partial.exists() && !temp_dir.path().join("CURRENT.next").exists());
    DiskBed::from_opened(&dir, opened, model);
}

#[test]
fn r5_scrub_detects_damage_and_triggers_rewrite() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    node.put_devices(0..5_000, 1);
    node.put(TableId::Objects, b"stamp", b"one");
    let generation = node.checkpoint(b"").generation;
    let disk = node.checkpointer.disk();
    let scrub = || disk.scrub(snapshots::LONG_TIMEOUT, u64::MAX);
    let scrubbed = scrub().unwrap();
    assert_eq!((scrubbed.generation, scrubbed.rows), (generation, 5_001));
    assert!(!node.checkpoint(b"").rewritten);
    let tree = disk.tree();
    let (key, _) = tree.raw().iter().next().unwrap().unwrap();
    tree.raw().remove(key).unwrap();
    drop(tree);
    assert!(scrub().unwrap_err().is_damage());
    assert!(node.checkpoint(b"").rewritten, "damage triggers a rewrite");
    assert_eq!(scrub().unwrap().rows, 5_001);
    assert!(!node.checkpoint(b"").rewritten, "only one rewrite is needed");
}

#[test]
fn r7_missing_active_directory_loads_fallback() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    node.checkpointer.force_in_place = false;
    node.put_devices(0..10, 1);
    node.checkpoint(b"");
    let (dir, fallback_model) = (Arc::clone(&node.dir), node.model.clone());
    node.put_devices(0..10, 2);
    assert_eq!(node.checkpoint(b"").new_fallback, Some(1));
    drop(node);
    fs::remove_dir_all(temp_dir.path().join("pages-2")).unwrap();
    let opened = open(&dir, &expecting(2)).unwrap();
    assert_matches!(&opened.source, GenerationSource::FellBack { reason } if reason.contains("is missing"));
    let mut node = DiskBed::from_opened(&dir, opened, fallback_model);
    let generation = node.checkpoint(b"").generation;
    assert_eq!(node.reopen(&expecting(generation)).0.unwrap().source, GenerationSource::Newest);
}

#[test]
fn r7_large_change_rewrites_and_keeps_fallback() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = rewriting_node(&temp_dir);
    let mut previous_model = Model::new();
    for round in 1..5_u8 {
        previous_model = node.model.clone();
        node.put_devices(0..5_000, round);
        let completed = node.checkpoint(&[round]);
        // The first checkpoint already has a new directory.
        assert_eq!(completed.rewritten, round > 1);
        assert_eq!((completed.generation, completed.previous), (u64::from(round), u64::from(round) - 1));
        let stats = node.checkpointer.disk().stats();
        assert_eq!((stats.rewrites, stats.generation), (u64::from(round) - 1, completed.generation));
        assert_eq!(node.dir.pages_dirs().unwrap().len(), if round > 1 { 2 } else { 1 });
    }
    let (opened, dir, model) = node.reopen(&expecting(4));
    let opened = opened.unwrap();
    assert_eq!((&opened.meta[..], &opened.source), (&[4][..], &GenerationSource::Newest));
    let node = DiskBed::from_opened(&dir, opened, model);
    drop((node.pages, node.checkpointer));

    let newest = dir.pages_dirs().unwrap().pop().unwrap();
    fs::write(newest.join("db"), b"nothing is left").unwrap();
    let opened = open(&dir, &expecting(4)).unwrap();
    assert_matches!(opened.source, GenerationSource::FellBack { .. });
    assert_eq!(opened.meta, [3]);
    assert!(!newest.exists() && temp_dir.path().join("quarantine-1").exists());
    let mut node = DiskBed::from_opened(&dir, opened, previous_model);
    let next = node.checkpoint(b"next");
    assert_eq!(next.previous, 3);
    assert!(next.generation > 4, "no generation is used twice");
    let (opened, dir, model) = node.reopen(&expecting(next.generation));
    DiskBed::from_opened(&dir, opened.unwrap(), model);
}

/// Creates a node that applies the rewrite policy for large data sets, regardless of its size.
fn rewriting_node(temp_dir: &TempDir) -> DiskBed {
    let mut node = DiskBed::new(temp_dir);
    (node.checkpointer.force_in_place, node.checkpointer.small_bytes) = (false, 0);
    node
}

/// Enough devices to make sled's fixed overhead negligible.
const MANY_DEVICES: u32 = 400_000;
/// sled's file size depends on timing. This limit is high enough that size never triggers a rewrite.
const HIGH_IN_PLACE_PERCENT: u64 = 1_000;

#[test]
fn r7_power_failure_recovers_from_fallback() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = rewriting_node(&temp_dir);
    node.checkpointer.in_place_percent = HIGH_IN_PLACE_PERCENT;
    node.put_devices(0..MANY_DEVICES, 1);
    assert_eq!(node.checkpoint(b"one").new_fallback, None);
    let first_model = node.model.clone();
    node.put_devices(0..10, 2);
    let second = node.checkpoint(b"two");
    assert!(second.rewritten, "a missing fallback triggers a rewrite");
    assert_eq!(second.new_fallback, Some(1));
    for round in 3..6 {
        node.put_devices(0..10, round);
        let completed = node.checkpoint(&[round]);
        assert!(!completed.rewritten, "little has changed");
        assert_eq!(completed.new_fallback, None, "generation 1 remains the fallback");
    }
    // Simulate a power failure while sled was relocating unchanged pages.
    let open_dir = node.checkpointer.disk().tree().dir().to_path_buf();
    let DiskBed { dir, pages, checkpointer, .. } = node;
    drop((pages, checkpointer));
    fs::write(open_dir.join("db"), b"torn").unwrap();
    let opened = open(&dir, &expecting(5)).unwrap();
    assert_matches!(opened.source, GenerationSource::FellBack { .. });
    assert_eq!((opened.generation, &opened.meta[..]), (1, &b"one"[..]));
    DiskBed::from_opened(&dir, opened, first_model);
}

#[test]
fn r7_rewrite_waits_for_snapshots_unless_urgent() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = rewriting_node(&temp_dir);
    node.checkpointer.in_place_percent = HIGH_IN_PLACE_PERCENT;
    node.put_devices(0..MANY_DEVICES, 1);
    node.checkpoint(b"one");
    let disk = node.checkpointer.disk();
    let reader = disk.snapshot(snapshots::LONG_TIMEOUT).unwrap();
    node.put_devices(0..MANY_DEVICES, 2);
    assert!(!node.checkpoint(b"two").rewritten, "an outgoing snapshot defers the rewrite");
    drop(reader);
    assert_eq!(node.checkpoint(b"three").new_fallback, Some(2));
    assert!(!node.checkpoint(b"four").rewritten);
    disk.request_rewrite(RewriteUrgency::WhenIdle);
    assert_eq!(node.checkpoint(b"five").new_fallback, Some(4));
    assert!(!node.checkpoint(b"six").rewritten, "only one rewrite is needed");
    let mut reader = disk.snapshot(snapshots::LONG_TIMEOUT).unwrap();
    disk.request_rewrite(RewriteUrgency::Now);
    let urgent = node.checkpoint(b"urgent");
    assert_eq!(
        (urgent.rewritten, urgent.new_fallback),
        (true, None),
        "a directory with a reader cannot be closed"
    );
    disk.request_rewrite(RewriteUrgency::Now);
    assert_eq!(node.checkpoint(b"more").new_fallback, Some(urgent.generation));
    while reader.next_chunk().unwrap().is_some() {}
    drop(reader);
    node.checkpointer.small_bytes = u64::MAX;
    assert!(node.checkpoint(b"seven").rewritten, "small data is always rewritten");
    drop(disk);
    let (opened, dir, model) = node.reopen(&expecting(9));
    DiskBed::from_opened(&dir, opened.unwrap(), model);
}

#[test]
fn r7_damaged_current_is_resolved_by_expected_generation() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = rewriting_node(&temp_dir);
    node.put_devices(0..10, 1);
    node.checkpoint(b"one");
    node.put_devices(0..10, 2);
    assert_eq!(node.checkpoint(b"two").new_fallback, Some(1));
    let DiskBed { dir, pages, checkpointer, model } = node;
    drop((pages, checkpointer));
    fs::write(temp_dir.path().join("CURRENT"), b"rubbish").unwrap();
    assert!(open(&dir, &options()).err().unwrap().is_damage(), "ambiguous without an expected generation");
    let opened = open(&dir, &expecting(2)).unwrap();
    assert_eq!((&opened.meta[..], &opened.source), (&b"two"[..], &GenerationSource::Newest));
    DiskBed::from_opened(&dir, opened, model);
}

#[test]
fn r9_disk_use_is_at_most_four_times_live_bytes() {
    // Below about 20 MB, sled's timing-dependent overhead can exceed the bound.
    const DEVICES: u32 = 1_000_000;
    let temp_dir = TempDir::new().unwrap();
    let mut node = rewriting_node(&temp_dir);
    let mut sizes = Vec::new();
    // Each round changes one device in `stride`.
    for (round, stride) in (1..).zip([1, 1, 300, 3, 300, 300, 20, 300]) {
        node.put_devices((0..DEVICES).step_by(stride), round);
        node.checkpoint(&[round]);
        sizes.push(node.checkpointer.disk().stats().amplification_percent());
    }
    assert!(sizes.iter().all(|size| *size <= 400), "disk bytes per 100 live bytes: {sizes:?}");
}

#[test]
fn r10_low_space_defers_checkpoint_or_writes_in_place() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = rewriting_node(&temp_dir);
    node.put_devices(0..MANY_DEVICES, 1);
    let set_free_bytes = |dir: &DataDir, free_bytes| *dir.free_bytes.lock() = free_bytes;
    let root = Arc::clone(node.pages.root());
    set_free_bytes(&node.dir, Some(1 << 20));
    for _ in 0..2 {
        let error = node.checkpointer.checkpoint(&root, b"").unwrap_err();
        assert!(matches!(error, DiskError::NoSpace { .. }) && !error.is_fatal(), "{error}");
    }
    set_free_bytes(&node.dir, None);
    node.checkpoint(b"one");
    node.put_devices(0..10, 2);
    set_free_bytes(&node.dir, Some(5 << 20));
    assert!(!node.checkpoint(b"two").rewritten, "a rewrite does not fit");
    set_free_bytes(&node.dir, None);
    node.put_devices(0..10, 3);
    assert!(node.checkpoint(b"three").rewritten);
    let (opened, dir, model) = node.reopen(&expecting(3));
    DiskBed::from_opened(&dir, opened.unwrap(), model);
}

#[test]
fn r10_free_space_is_measured_and_ballast_is_released() {
    let temp_dir = TempDir::new().unwrap();
    let dir = DataDir::lock(temp_dir.path()).unwrap();
    let space = dir.free_space().unwrap();
    assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes);
    assert!(space.is_low(space.free_bytes / 2 + 1));
    let ballast = temp_dir.path().join("BALLAST");
    dir.create_ballast(3_000_000).unwrap();
    dir.create_ballast(3_000_000).unwrap();
    assert_eq!(fs::metadata(&ballast).unwrap().len(), 3_000_000);
    dir.drop_ballast().unwrap();
    dir.drop_ballast().unwrap();
    assert!(!ballast.exists());
}

/// Lookups are served entirely from memory. sled is only for startup, checkpoints and snapshots.
#[test]
fn r8_lookups_work_after_page_store_is_deleted() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    node.put_devices(0..FEW_PAGES * 10, 1);
    let generation = node.checkpoint(b"").generation;
    let (opened, dir, model) = node.reopen(&expecting(generation));
    let DiskBed { pages, checkpointer, model, .. } = DiskBed::from_opened(&dir, opened.unwrap(), model);
    drop(checkpointer);
    // Opening the tree proves that no other handle to it remains.
    drop(raw_tree(&pages_dir(&dir)));
    fs::remove_dir_all(pages_dir(&dir)).unwrap();
    let root = pages.root();
    assert!(root.page_count(TableId::Devices) > 10);
    for ((table, key), value) in &model {
        let found = root.get(*table, row_hash(&KEY, *table, key), key);
        assert_eq!(found.as_deref(), Some(&value[..]));
    }
}
