//! Tests of safeguards. `.ci/break-it` disables one safeguard at a time and expects its test to fail.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_core::migration::{MigrationSpec, Mode, Population, Ramp, Target, WaveSize};
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, DeviceIdRef, EvidenceSource, HubName, HubPatch, MigrationAction,
    MigrationNo, MigrationStep, ObjectPatch, ObjectPrecondition, Origin, Precondition, Proposal, RouteKey,
    RoutePatch, StageChunk, StampPatch, TopologyEdit, WaveNo,
};
use berth_proto::disk::encode_proposal;
use berth_store::disk::{self, DataDir, OpenOptions};
use berth_store::log::{LogStore, PurgeGate};
use berth_store::machine::{Machine, MachineOptions, Snapshot};
use berth_store::pages::{HashKey, Pages, TableId, page_hash};
use berth_store::payload::{Genesis, Payload};
use berth_store::raft::{BerthConfig, Entry, EntryPayload, Vote, log_id};
use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::type_config::TypeConfigExt;

/// Large enough that writing the entries takes longer than checking the file size.
const ENTRY_BYTES: usize = 2 * 1024 * 1024;
/// A log file takes two entries, so the last one is in a file that stays open.
const ENTRIES: u64 = 9;

/// Acknowledged entries must survive a process crash right after the acknowledgement.
#[test]
fn acknowledged_append_is_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut log = LogStore::open(dir.path(), PurgeGate::closed()).unwrap();
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        log.blocking_append([Entry { log_id: log_id(1, 0), payload: EntryPayload::Blank }]).await.unwrap();
        let before = log_bytes(dir.path());
        let (done, acknowledged) = BerthConfig::oneshot();
        let large = (1..=ENTRIES).map(|index| {
            let command = Bytes::from(vec![index as u8; ENTRY_BYTES]);
            Entry {
                log_id: log_id(1, index),
                payload: EntryPayload::Normal(Payload::commands(index, &[command]).unwrap()),
            }
        });
        log.append(large.collect::<Vec<_>>(), IOFlushed::signal(done)).await.unwrap();
        acknowledged.await.unwrap().unwrap();
        let after = log_bytes(dir.path());
        let written = after - before;
        assert!(written >= ENTRIES * ENTRY_BYTES as u64, "acknowledged with {written} bytes in the file");
    });
}

/// Acknowledged votes and entries must also survive a power failure.
#[test]
fn acknowledged_writes_are_synced() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut log = LogStore::open(dir.path(), PurgeGate::closed()).unwrap();
        let before = log.syncs();
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        let voted = log.syncs();
        assert!(voted > before, "a vote was acknowledged without a sync");
        log.blocking_append([Entry { log_id: log_id(1, 0), payload: EntryPayload::Blank }]).await.unwrap();
        assert!(log.syncs() > voted, "an entry was acknowledged without a sync");
    });
}

fn log_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "wal"));
    files.map(|path| path.metadata().unwrap().len()).sum()
}

/// A value that is altered through sled passes sled's checksums. Only Berth's own checksums detect it.
#[test]
fn altered_value_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let data = Arc::new(DataDir::lock(dir.path()).unwrap());
    let options = OpenOptions::new(|key: &HashKey, _: TableId, row: &[u8]| page_hash(key, row));
    let opened = disk::open(&data, &options).unwrap();
    let mut checkpointer = opened.checkpointer;
    let mut pages = Pages::from_contents(opened.contents, opened.meta);
    pages.set_hash_key(HashKey([5; 16]), Vec::new()).unwrap();
    checkpointer.checkpoint(pages.root(), b"applied up to 41").unwrap();
    let tree_dir = only_pages_dir(dir.path());
    drop((checkpointer, pages));

    let altered = alter(&tree_dir, b"applied up to 41", b"applied up to 42");
    assert_eq!(altered, 1, "the manifest of the only checkpoint");
    if let Ok(opened) = disk::open(&data, &options) {
        assert_ne!(opened.meta, b"applied up to 42", "an altered value was accepted");
    }
}

fn only_pages_dir(data: &Path) -> PathBuf {
    let mut dirs = std::fs::read_dir(data)
        .unwrap()
        .map(|item| item.unwrap().path())
        .filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("pages-"));
    let only = dirs.next().unwrap();
    assert_eq!(dirs.next(), None);
    only
}

/// Replaces `from` with `to` in every value that contains it. Returns the number of altered values.
fn alter(tree: &Path, from: &[u8], to: &[u8]) -> usize {
    // sled releases its file lock shortly after the last handle is dropped.
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(5);
    let db = loop {
        match sled::open(tree) {
            Ok(db) => break db,
            Err(error) => assert!(std::time::Instant::now() < deadline, "{error}"),
        }
        std::thread::yield_now();
    };
    let mut altered = 0;
    for item in db.iter() {
        let (key, value) = item.unwrap();
        let Some(offset) = value.windows(from.len()).position(|window| window == from) else { continue };
        let mut modified = value.to_vec();
        modified[offset..offset + to.len()].copy_from_slice(to);
        db.insert(key, modified).unwrap();
        altered += 1;
    }
    db.flush().unwrap();
    altered
}

/// The stamp and hub before the cut-over (side 0) and after it (side 1).
const SIDES: [(&str, &str); 2] = [("old", "old.example.net"), ("new", "new.example.net")];
const ROUTE: &str = "app.example.net";
const DEVICES: u32 = 200;
const ROUNDS: u32 = 40;

/// A state machine that applies one command at a time.
struct Replica {
    machine: Machine,
    next: u64,
}

impl Replica {
    async fn apply(&mut self, payload: Payload) {
        let entry = Entry { log_id: log_id(1, self.next), payload: EntryPayload::Normal(payload) };
        self.next += 1;
        self.machine.apply(futures_util::stream::iter([Ok((entry, None))])).await.unwrap();
    }

    async fn command(&mut self, command: Command) {
        let before = self.machine.handle().reader().snapshot().revision();
        let proposal = Proposal {
            request_id: None,
            payload_hash: 0,
            actor: "test".into(),
            reason: String::new(),
            command,
        };
        let command = encode_proposal(&proposal).unwrap();
        self.apply(Payload::commands(1_000 + self.next, &[command]).unwrap()).await;
        let after = self.machine.handle().reader().snapshot().revision();
        assert!(after > before, "command was rejected: {:?}", proposal.command);
    }
}

/// A concurrent batch lookup sees all devices and their route on the same side of a cut-over.
#[test]
fn batch_sees_one_side_of_cut_over() {
    let (runtime, mut replica, _dir) = new_replica();
    let reader = replica.machine.handle().reader();
    runtime.block_on(populate(&mut replica));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader_thread = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                current_side(&reader.snapshot());
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            (1..=ROUNDS)
                .for_each(|round| runtime.block_on(cut_over_and_roll_back(&mut replica, MigrationNo(round))));
        }));
        stop.store(true, Ordering::Relaxed);
        reader_thread.join().unwrap();
        result.unwrap();
    });
}

/// Nodes run different builds during an upgrade. A change that alters this digest needs a new feature level;
/// see `berth_core::FEATURE_LEVEL`.
#[test]
fn digest_of_fixed_commands_is_stable() {
    let (runtime, mut replica, _dir) = new_replica();
    runtime.block_on(async {
        populate(&mut replica).await;
        cut_over_and_roll_back(&mut replica, MigrationNo(1)).await;
    });
    assert_eq!(
        format!("{:032x}", replica.machine.handle().reader().snapshot().digest()),
        "25da1f75f968ebbfa49d84092269a4f4"
    );
}

#[test]
fn replicas_with_same_commands_have_same_digest() {
    let (runtime, mut one, _first) = new_replica();
    let (_, mut other, _second) = new_replica();
    let digest = |replica: &Replica| replica.machine.handle().reader().snapshot().digest();
    for replica in [&mut one, &mut other] {
        runtime.block_on(populate(replica));
    }
    assert_eq!(digest(&one), digest(&other), "two replicas differ");
    for round in 1..=3 {
        for replica in [&mut one, &mut other] {
            runtime.block_on(cut_over_and_roll_back(replica, MigrationNo(round)));
        }
        assert_eq!(digest(&one), digest(&other), "two replicas differ");
    }
}

fn new_replica() -> (tokio::runtime::Runtime, Replica, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let data = Arc::new(DataDir::lock(dir.path()).unwrap());
    let log = LogStore::open(&dir.path().join("log"), PurgeGate::open()).unwrap();
    let (machine, _) = Machine::open(&data, &log, MachineOptions::default()).unwrap();
    (runtime, Replica { machine, next: 1 }, dir)
}

/// Asserts that all devices and the route are on one side of the cut-over, and returns that side.
fn current_side(snapshot: &Snapshot) -> usize {
    let ids: Vec<DeviceId> = (0..DEVICES).map(device).collect();
    let mut counts = [0u32; 2];
    let count = |mapping: Option<&berth_core::Mapping>| {
        let hub = snapshot.topology().hub(mapping.unwrap().hub.unwrap()).unwrap();
        counts[usize::from(hub.name.as_str() == SIDES[1].1)] += 1;
    };
    snapshot.devices(ids.iter().map(DeviceIdRef::from), count).unwrap();
    assert!(counts.contains(&DEVICES), "half a cut-over is seen: {counts:?}");
    let route = snapshot.topology().route(&ROUTE.parse().unwrap()).unwrap();
    let stamp = snapshot.topology().stamp(route.stamp).unwrap();
    let side = usize::from(counts[1] > 0);
    assert_eq!(stamp.name.as_str(), SIDES[side].0, "the route and the devices are on different sides");
    side
}

fn device(no: u32) -> DeviceId {
    format!("d-{no}").parse().unwrap()
}

fn hub(side: usize) -> HubName {
    SIDES[side].1.parse().unwrap()
}

async fn populate(replica: &mut Replica) {
    let genesis = Genesis { stamp_ms: 1, cluster_id: uuid::Uuid::from_u128(1), hash_key: [7; 16] };
    replica.apply(Payload::genesis(&genesis)).await;
    let mut patches = Vec::new();
    for (side, (stamp, _)) in SIDES.iter().enumerate() {
        patches.push((ObjectPrecondition::Any, ObjectPatch::Stamp(StampPatch::new(stamp.parse().unwrap()))));
        let patch = HubPatch { stamp: Some(stamp.parse().unwrap()), ..HubPatch::new(hub(side)) };
        patches.push((ObjectPrecondition::Any, ObjectPatch::Hub(patch)));
    }
    let route = RoutePatch { key: ROUTE.parse().unwrap(), stamp: Some(SIDES[0].0.parse().unwrap()) };
    patches.push((ObjectPrecondition::Any, ObjectPatch::Route(route)));
    replica.command(Command::Topology(TopologyEdit { patches, ..Default::default() })).await;
    let assign = |no| Assign {
        device: device(no),
        hub: Some(hub(0)),
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Imported,
        evidence: EvidenceSource::Import,
    };
    // Use two commands, so the devices have different epochs.
    for half in [0..DEVICES / 2, DEVICES / 2..DEVICES] {
        replica.command(Command::BatchAssign(half.map(assign).collect())).await;
    }
}

/// Cuts all devices over and rolls them back, checking their side after each step.
async fn cut_over_and_roll_back(replica: &mut Replica, migration: MigrationNo) {
    let spec = MigrationSpec {
        name: String::new(),
        mode: Mode::CutOver,
        population: Population::Listed,
        target: Target::Hub(hub(1)),
        waves: vec![WaveSize::Rest],
        routes: vec![ROUTE.parse::<RouteKey>().unwrap()],
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: false,
        is_automatic: false,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    };
    replica.command(Command::CreateMigration(Box::new(spec))).await;
    let members = (0..DEVICES).map(|no| (device(no), WaveNo(0))).collect();
    let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(1), members };
    for (action, expected_side) in [
        (MigrationAction::Stage(chunk), 0),
        (MigrationAction::Seal, 0),
        (MigrationAction::Start { accepts_no_lever: true }, 1),
        (MigrationAction::RollBack { at_once: false }, 0),
        (MigrationAction::Finalize { chunk: ChunkNo(0), leaves_stragglers: false }, 0),
        (MigrationAction::Finish, 0),
    ] {
        replica.command(Command::Migration(MigrationStep { migration, expected: None, action })).await;
        assert_eq!(current_side(&replica.machine.handle().reader().snapshot()), expected_side);
    }
}

#[test]
fn new_data_directory_is_private() {
    use std::os::unix::fs::PermissionsExt;
    let parent = tempfile::tempdir().unwrap();
    let dir = berth_store::disk::DataDir::lock(&parent.path().join("data")).unwrap();
    assert_eq!(dir.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
}
