//! Runs openraft's conformance suite on the log and the state machine.
//!
//! The suite passes snapshots directly between nodes. The wrappers here attach the source node to each
//! snapshot, and transfer its pages just before the install.

use std::io;
use std::sync::Arc;

use futures_util::Stream;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, RaftSnapshotBuilder, StorageError};
use tempfile::TempDir;

use crate::disk::DataDir;
use crate::log::{LogStore, PurgeGate};
use crate::machine::{Machine, MachineHandle, MachineOptions};
use crate::raft::{BerthConfig, LogId, Snapshot, SnapshotHandle, SnapshotMeta, StoredMembership};

type Builder = <Machine as RaftStateMachine<BerthConfig>>::SnapshotBuilder;
type TestSnapshot = openraft::type_config::alias::SnapshotOf<BerthConfig, SnapshotSource>;

struct SnapshotSource {
    handle: SnapshotHandle,
    node: MachineHandle,
}

struct ConformanceMachine {
    machine: Machine,
    handle: MachineHandle,
}

struct TestSnapshotBuilder {
    builder: Builder,
    handle: MachineHandle,
}

struct TestStoreBuilder;

impl StoreBuilder<BerthConfig, LogStore, ConformanceMachine, TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, ConformanceMachine), StorageError<BerthConfig>> {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::lock(&temp_dir.path().join("data")).unwrap());
        let log = LogStore::open(&dir.path().join("log"), PurgeGate::open()).unwrap();
        let (machine, _) = Machine::open(&dir, &log, MachineOptions::default()).unwrap();
        let handle = machine.handle();
        Ok((temp_dir, log, ConformanceMachine { machine, handle }))
    }
}

#[test]
fn log_and_machine_pass_conformance_suite() {
    // Snapshot installs use `block_in_place`, which needs a multi-threaded runtime.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(Suite::test_all(TestStoreBuilder)).unwrap();
}

impl ConformanceMachine {
    fn wrap(&self, snapshot: Snapshot) -> TestSnapshot {
        attach_source(&self.handle, snapshot)
    }

    /// Copies a checkpoint from its source node and stages it on this node.
    fn transfer(&self, source: &SnapshotSource) -> SnapshotHandle {
        let mut reader = source.node.send_snapshot(&source.handle).unwrap();
        let mut incoming = self.handle.receive_snapshot().unwrap();
        while let Some(chunk) = reader.next_chunk().unwrap() {
            incoming.write(chunk).unwrap();
        }
        incoming.write(reader.manifest().encode()).unwrap();
        incoming.finish().unwrap()
    }
}

impl RaftStateMachine<BerthConfig> for ConformanceMachine {
    type SnapshotData = SnapshotSource;
    type SnapshotBuilder = TestSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.machine.applied_state().await
    }

    async fn apply<Entries>(&mut self, entries: Entries) -> io::Result<()>
    where
        Entries: Stream<Item = io::Result<EntryResponder<BerthConfig>>> + Unpin + OptionalSend,
    {
        self.machine.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> TestSnapshotBuilder {
        TestSnapshotBuilder {
            builder: self.machine.get_snapshot_builder().await,
            handle: self.handle.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, source: SnapshotSource) -> io::Result<()> {
        let received = self.transfer(&source);
        self.machine.install_snapshot(meta, received).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<TestSnapshot>> {
        let current = self.machine.get_current_snapshot().await?;
        Ok(current.map(|snapshot| self.wrap(snapshot)))
    }
}

impl RaftSnapshotBuilder<BerthConfig> for TestSnapshotBuilder {
    type SnapshotData = SnapshotSource;

    async fn build_snapshot(&mut self) -> io::Result<TestSnapshot> {
        let snapshot = self.builder.build_snapshot().await?;
        Ok(attach_source(&self.handle, snapshot))
    }
}

fn attach_source(node: &MachineHandle, snapshot: Snapshot) -> TestSnapshot {
    let Snapshot { meta, snapshot: handle } = snapshot;
    TestSnapshot { meta, snapshot: SnapshotSource { handle, node: node.clone() } }
}
