//! Runs random migrations against the store and the model. They must match, also after a restart.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use berth_core::migration::MemberOutcome;
use berth_core::model::Model;
use berth_core::{ChunkNo, Command, DeviceId, Mapping, MigrationNo, Timestamp, View};
use berth_proto::disk::{decode_proposal, encode_proposal};
use berth_store::disk::{DataDir, DiskError};
use berth_store::log::{LogStore, PurgeGate};
use berth_store::machine::{Machine, MachineOptions, Snapshot};
use berth_store::payload::Payload;
use berth_tests::migration_steps::{initial_devices, intention, resolve_intention};
use berth_tests::process::WAIT_TIMEOUT;
use berth_tests::strategies::{START_TIME, anonymous, small_world};
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};

use crate::Fuzzer;
use crate::commands::REPLIES_MAX;
use crate::log::{TestMachine, raise_level};

/// Number of commands per round.
const STEPS: u32 = 200;

#[test]
fn migrations_in_store_match_model() {
    let mut fuzz = Fuzzer::new("migrations in the store", 100);
    let (mut accepted, mut migrations) = (0, 0);
    for _ in 0..fuzz.rounds {
        let mut node = TestMachine::new();
        node.apply(vec![raise_level()]).unwrap();
        let mut model = Model::with_replies_max(REPLIES_MAX);
        let mut commands = vec![Command::Topology(small_world()), initial_devices()].into_iter();
        for step in 0..STEPS {
            let command = match commands.next() {
                Some(command) => command,
                None => {
                    let intention = fuzz.draw(&intention());
                    resolve_intention(&model, &intention)
                }
            };
            let bytes = encode_proposal(&anonymous(command)).expect("a valid command encodes");
            let proposal = decode_proposal(&bytes).expect("an encoded value decodes");
            let now = Timestamp(START_TIME.0 + u64::from(step) * 1_000);
            node.apply(vec![Payload::commands(now.0, &[bytes]).unwrap()]).expect("the entry applies");
            let result = model.propose(&proposal, now);
            let snapshot = node.snapshot();
            assert_eq!(snapshot.revision(), model.revision, "the store and the model diverged: {result:?}");
            if result.is_ok() {
                assert_eq!(node.devices(), effective_mappings(&model), "after {:?}", proposal.command);
            }
        }
        assert_matches_model(&node.snapshot(), &model);
        let digest = node.snapshot().digest();
        let restored = node.checkpoint_and_reopen();
        assert_matches_model(&restored, &model);
        assert_eq!(restored.digest(), digest, "the digest changed after reopening");
        accepted += model.revision.0;
        migrations += u64::from(model.migrations.next_no().0);
    }
    println!("migrations in the store: {accepted} revisions, {migrations} migrations");
    assert!(migrations > u64::from(fuzz.rounds) * 4, "too few migrations: {migrations}");
}

/// Returns the effective mappings. After a cut-over, a member's row names the source until it is finalized.
pub fn effective_mappings(model: &Model) -> BTreeMap<DeviceId, Mapping> {
    model.devices.keys().filter_map(|device| Some((device.clone(), model.device(device)?))).collect()
}

fn assert_matches_model(snapshot: &Snapshot, model: &Model) {
    assert_eq!(snapshot.migrations(), &model.migrations);
    assert_eq!(snapshot.topology(), &model.topology);
    for (&(no, chunk), members) in &model.chunks {
        assert_eq!(snapshot.chunk(no, chunk).expect("the row decodes").as_ref(), Some(members));
    }
    let outcomes: BTreeMap<(MigrationNo, DeviceId), MemberOutcome> = model
        .chunks
        .iter()
        .flat_map(|(&(no, _), chunk)| chunk.members.iter().map(move |(device, _)| (no, device.clone())))
        .filter_map(|(no, device)| {
            let outcome = snapshot.member_outcome(no, &device).expect("the row decodes")?;
            Some(((no, device), outcome))
        })
        .collect();
    assert_eq!(outcomes, model.member_outcomes);
    for migration in model.migrations.iter() {
        let beyond = ChunkNo(migration.head.chunks);
        assert_eq!(snapshot.chunk(migration.head.no, beyond).expect("the row decodes"), None);
    }
    snapshot.recount().expect("the counters agree with the rows");
}

impl TestMachine {
    fn snapshot(&self) -> Snapshot {
        self.machine.handle().reader().snapshot()
    }

    /// Writes a checkpoint, reopens the machine and returns its state.
    fn checkpoint_and_reopen(self) -> Snapshot {
        let Self { mut machine, runtime, dir, .. } = self;
        runtime.block_on(async {
            let mut builder = machine.get_snapshot_builder().await;
            builder.build_snapshot().await.expect("a checkpoint can be written");
        });
        drop(machine);
        drop(runtime);
        let data = Arc::new(wait_for_lock(dir.path()));
        let log = LogStore::open(&dir.path().join("log"), PurgeGate::open()).unwrap();
        let options = MachineOptions { replies_max: REPLIES_MAX, ..MachineOptions::default() };
        let (machine, _) = Machine::open(&data, &log, options).expect("the checkpoint opens");
        machine.handle().reader().snapshot()
    }
}

/// Locks `dir`. The checkpoint writer of a dropped machine holds the lock for a moment longer.
fn wait_for_lock(dir: &Path) -> DataDir {
    let start = Instant::now();
    loop {
        match DataDir::lock(dir) {
            Ok(data) => return data,
            Err(DiskError::InUse { .. }) if start.elapsed() < WAIT_TIMEOUT => std::thread::yield_now(),
            Err(error) => panic!("the directory cannot be opened again: {error}"),
        }
    }
}
