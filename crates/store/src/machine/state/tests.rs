//! Tests checkpoints during installs, outgoing snapshots and low disk space, and unsupported feature levels.

use std::assert_matches;

use futures_util::FutureExt;
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use prost::Message as _;
use tempfile::TempDir;

use super::*;
use crate::log::PurgeGate;
use crate::payload::{Genesis, RaiseLevel};
use crate::raft::{Payload, Vote, log_id};

struct MachineBed {
    machine: Machine,
    log: LogStore,
    dir: Arc<DataDir>,
    _temp_dir: TempDir,
}

impl MachineBed {
    fn new() -> Self {
        let temp_dir = TempDir::new().unwrap();
        let dir = Arc::new(DataDir::lock(temp_dir.path()).unwrap());
        let log = LogStore::open(&dir.path().join("log"), PurgeGate::closed()).unwrap();
        let (machine, _) = Machine::open(&dir, &log, MachineOptions::default()).unwrap();
        Self { machine, log, dir, _temp_dir: temp_dir }
    }

    /// Appends and applies blank entries up to `index`.
    async fn advance_to(&mut self, index: u64) {
        let first = self.log.last().map_or(0, |last| last.index + 1);
        if first == 0 {
            self.log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        }
        let entry = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        self.log.blocking_append((first..=index).map(entry)).await.unwrap();
        let entries = self.log.get_log_reader().await.try_get_log_entries(first..=index).await.unwrap();
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        self.machine.apply(futures_util::stream::iter(entries)).await.unwrap();
    }

    /// Applies `payload` as the next entry, without appending it to the log.
    async fn write(&mut self, payload: Payload) -> io::Result<()> {
        let index =
            self.machine.handle().reader().position().borrow().applied.map_or(0, |last| last.index + 1);
        let entry = Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(payload) };
        self.machine.apply(futures_util::stream::iter([Ok((entry, None))])).await
    }

    async fn checkpoint(&mut self) -> Snapshot {
        self.machine.get_snapshot_builder().await.build_snapshot().await.unwrap()
    }

    /// Receives another node's newest checkpoint without installing it.
    fn receive(&self, from: &Self) -> (SnapshotMeta, SnapshotHandle) {
        let (meta, handle) = from.machine.handle().last_snapshot().unwrap();
        let mut reader = from.machine.handle().send_snapshot(&handle).unwrap();
        let mut incoming = self.machine.handle().receive_snapshot().unwrap();
        while let Some(chunk) = reader.next_chunk().unwrap() {
            incoming.write(chunk).unwrap();
        }
        incoming.write(reader.manifest().encode()).unwrap();
        (meta, incoming.finish().unwrap())
    }

    fn pages_dirs(&self) -> usize {
        self.dir.pages_dirs().unwrap().len()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_checkpoint_yields_to_concurrent_install() {
    let (mut target, mut source) = (MachineBed::new(), MachineBed::new());
    source.advance_to(9).await;
    source.checkpoint().await;
    target.advance_to(2).await;
    let mut builder = target.machine.get_snapshot_builder().await;
    let (meta, handle) = target.receive(&source);
    target.machine.shared.begin_install();
    let mut building = Box::pin(builder.build_snapshot());
    assert!(building.as_mut().now_or_never().is_none(), "the builder must wait for the install");
    tokio::task::block_in_place(|| target.machine.adopt(&meta, &handle)).unwrap();
    assert_eq!(building.await.unwrap().meta.last_log_id, Some(log_id(1, 9)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_does_not_overwrite_watermark_of_install() {
    let mut node = MachineBed::new();
    node.advance_to(2).await;
    node.checkpoint().await;
    node.advance_to(4).await;
    let mut builder = node.machine.get_snapshot_builder().await;
    let mut building = Box::pin(async move { builder.build_snapshot().await });
    {
        let _stalled_writer = node.dir.free_bytes.lock();
        assert!(building.as_mut().now_or_never().is_none());
    }
    let installed = Watermark { generation: 1_001, position: Some(log_id(1, 9)) };
    let building = tokio::task::block_in_place(|| {
        let mut install_guard = node.machine.checkpoints.lock();
        install_guard.take().unwrap().stop();
        node.log.record_checkpoint_blocking(installed).unwrap();
        // A builder that checks without the lock sees no install yet, and writes its watermark last.
        let building = tokio::spawn(building);
        std::thread::sleep(Duration::from_millis(200));
        node.machine.shared.begin_install();
        building
    });
    building.await.unwrap().unwrap();
    assert_eq!(node.log.watermark(), Some(installed));
}

/// A checkpoint that has waited for disk space can capture its root at any time.
#[test]
fn root_captured_during_install_is_superseded() {
    let node = MachineBed::new();
    let shared = &node.machine.shared;
    shared.begin_install();
    assert_ne!(CheckpointInput::capture(shared).installs_finished, shared.installs_started());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_snapshot_keeps_old_pages() {
    let (mut target, mut source) = (MachineBed::new(), MachineBed::new());
    source.advance_to(9).await;
    source.checkpoint().await;
    target.advance_to(2).await;
    target.checkpoint().await;
    let (mut meta, handle) = target.receive(&source);
    meta.last_log_id = Some(log_id(1, 8));
    let error = tokio::task::block_in_place(|| target.machine.adopt(&meta, &handle)).unwrap_err();
    assert_matches!(error, InstallError::PositionMismatch { .. });
    drop(target.machine);
    let (_, report) = Machine::open(&target.dir, &target.log, MachineOptions::default()).unwrap();
    assert_eq!(report.position, Some(log_id(1, 2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_retained_back_to_fallback() {
    let mut node = MachineBed::new();
    let purgeable = |node: &MachineBed| node.log.gate().clamp(log_id(1, 1_000));
    node.advance_to(10).await;
    node.checkpoint().await;
    assert_eq!(purgeable(&node), None);
    node.advance_to(20).await;
    node.checkpoint().await;
    assert_eq!(purgeable(&node), Some(log_id(1, 10)));
    // An outgoing snapshot keeps its directory open, so the next checkpoints are in place.
    let (_, sent) = node.machine.handle().last_snapshot().unwrap();
    let reader = node.machine.handle().send_snapshot(&sent).unwrap();
    for index in [30, 40] {
        node.advance_to(index).await;
        node.checkpoint().await;
        assert_eq!(purgeable(&node), Some(log_id(1, 10)));
    }
    drop(reader);
    node.advance_to(50).await;
    node.checkpoint().await;
    assert_eq!(purgeable(&node), Some(log_id(1, 40)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_waits_for_space_then_writes_newest_state() {
    let mut node = MachineBed::new();
    node.advance_to(3).await;
    *node.dir.free_bytes.lock() = Some(0);
    let mut builder = node.machine.get_snapshot_builder().await;
    let building = tokio::spawn(async move { builder.build_snapshot().await });
    node.advance_to(7).await;
    tokio::time::sleep(SPACE_RETRY_INTERVAL / 4).await;
    assert!(!building.is_finished());
    *node.dir.free_bytes.lock() = None;
    assert_eq!(building.await.unwrap().unwrap().meta.last_log_id, Some(log_id(1, 7)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarded_snapshot_leaves_no_files() {
    let (target, mut source) = (MachineBed::new(), MachineBed::new());
    source.advance_to(9).await;
    source.checkpoint().await;
    let before = target.pages_dirs();
    let (_, handle) = target.receive(&source);
    assert_eq!(target.pages_dirs(), before + 1);
    target.machine.handle().drop_received(&handle);
    assert_eq!(target.pages_dirs(), before);
}

/// A newer feature level can also change the stored formats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_with_unsupported_level_is_not_damage() {
    let mut node = MachineBed::new();
    node.advance_to(3).await;
    node.checkpoint().await;
    let MachineBed { machine, log, dir, _temp_dir } = node;
    let (root, mut stored) = {
        let writer = machine.shared.writer.lock();
        let root = Arc::clone(writer.pages.root());
        let stored =
            berth_proto::internal::CheckpointMeta::decode(encode_meta(root.meta()).as_slice()).unwrap();
        (root, stored)
    };
    stored.feature_level = berth_core::FEATURE_LEVEL + 1;
    stored.membership = bytes::Bytes::from_static(b"in another form");
    let mut writer = machine.checkpoints.lock().take().and_then(CheckpointWriter::stop).unwrap();
    writer.checkpoint(&root, &stored.encode_to_vec()).unwrap();
    drop((writer, machine));
    let Err(error) = Machine::open(&dir, &log, MachineOptions::default()) else { panic!("open must fail") };
    assert!(matches!(error, OpenError::UnsupportedLevel(_)) && !error.is_damage(), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_level_is_rejected_and_level_never_drops() {
    let mut node = MachineBed::new();
    let genesis = Genesis { stamp_ms: 1, cluster_id: uuid::Uuid::from_u128(7), hash_key: [1; 16] };
    let raise_to = |feature_level| Payload::raise_level(&RaiseLevel { stamp_ms: 2, feature_level });
    node.write(Payload::genesis(&genesis)).await.unwrap();
    let supported = berth_core::FEATURE_LEVEL;
    node.write(raise_to(supported)).await.unwrap();
    let error = node.write(raise_to(supported + 1)).await.unwrap_err();
    assert!(error.to_string().contains("install the version that the other nodes run"), "{error}");
    let levels = node.machine.handle().feature_levels();
    assert_eq!(levels, FeatureLevels { active: supported, supported });
    // A leader that missed a later raise can propose a lower level. That has no effect.
    node.machine.shared.writer.lock().supported_level = supported + 1;
    node.write(raise_to(supported + 1)).await.unwrap();
    node.write(raise_to(supported)).await.unwrap();
    assert_eq!(node.machine.handle().feature_levels().active, supported + 1);
}
