//! Checks that the store's state and digest depend only on the log. Batching, checkpoints, restarts and
//! snapshot transfers must not affect them.

use berth_core::model::Model;
use berth_core::{Assign, Command, EvidenceSource, Origin, Precondition, Proposal, Timestamp};
use berth_proto::disk::{decode_proposal, encode_proposal};
use berth_store::payload::Payload;
use berth_store::raft::SnapshotMeta;
use berth_tests::strategies::{HUBS, START_TIME, anonymous, request_id};
use bytes::Bytes;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use rand::RngExt;

use crate::Fuzzer;
use crate::commands::REPLIES_MAX;
use crate::log::{TestMachine, genesis, raise_level};
use crate::migrations::model_with_migrations;
use crate::moves::effective_mappings;

/// Number of devices in a bulk assignment, enough to fill several pages.
const BATCH_SIZE: u32 = 250;
/// Maximum number of commands per entry.
const COMMANDS_MAX: usize = 4;
/// Maximum number of entries per `apply` call. It exceeds what the machine publishes as one root.
const GROUP_MAX: usize = 80;

impl TestMachine {
    /// Applies the missing entries of `log` in groups of random size.
    fn catch_up(&mut self, log: &[Payload], fuzz: &mut Fuzzer) {
        while let Some(missing) = log.get(self.next as usize - 1..).filter(|missing| !missing.is_empty()) {
            let group = fuzz.random.random_range(1..=missing.len().min(GROUP_MAX));
            self.apply(missing[..group].to_vec()).unwrap();
        }
    }

    fn checkpoint(&mut self) -> SnapshotMeta {
        let Self { machine, runtime, .. } = self;
        runtime.block_on(async { machine.get_snapshot_builder().await.build_snapshot().await }).unwrap().meta
    }

    /// Restarts the machine without a final checkpoint, as after a crash.
    fn reopen(self) -> Self {
        let Self { machine, runtime, dir, .. } = self;
        drop((machine, runtime));
        Self::open(dir)
    }

    /// Creates a node that applies a prefix of `log` and then installs a snapshot of this one.
    fn transfer_to_new_node(&mut self, log: &[Payload], fuzz: &mut Fuzzer) -> Self {
        let meta = self.checkpoint();
        let applied = meta.last_log_id.unwrap().index();
        let mut other = Self::new();
        other.catch_up(&log[..fuzz.random.random_range(1..=applied as usize)], fuzz);
        let (_, snapshot) = self.machine.handle().last_snapshot().unwrap();
        let mut reader = self.machine.handle().send_snapshot(&snapshot).unwrap();
        let mut download = other.machine.handle().receive_snapshot().unwrap();
        while let Some(chunk) = reader.next_chunk().unwrap() {
            download.write(chunk).unwrap();
        }
        download.write(reader.manifest().encode()).unwrap();
        other.machine.adopt(&meta, &download.finish().unwrap()).unwrap();
        other.next = applied + 1;
        other
    }
}

/// Generates migrations, random commands and bulk assignments that split pages.
fn generate_commands(fuzz: &mut Fuzzer, first: u32) -> Vec<Proposal> {
    let mut commands: Vec<Proposal> =
        model_with_migrations(fuzz, 80).1.iter().map(|(bytes, _)| decode_proposal(bytes).unwrap()).collect();
    commands.extend(fuzz.history(80).into_iter().map(|(proposal, _)| proposal));
    for batch in 0..8 {
        let device = |n| Assign {
            device: format!("bulk-{}", first + batch * BATCH_SIZE / 2 + n).parse().unwrap(),
            hub: (n % 3 > 0).then(|| HUBS[3].parse().unwrap()),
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
        let at = fuzz.random.random_range(2..commands.len());
        commands.insert(at, anonymous(Command::BatchAssign((0..BATCH_SIZE).map(device).collect())));
    }
    commands
}

#[test]
fn state_is_identical_after_restart_or_snapshot() {
    let mut fuzz = Fuzzer::new("restarts and snapshots", 4);
    let (mut node, mut reference) = (TestMachine::new(), TestMachine::new());
    let (mut model, mut log_time) = (Model::with_replies_max(REPLIES_MAX), START_TIME);
    let (mut log, mut pending) = (vec![genesis(), raise_level()], Vec::new().into_iter());
    reference.apply(vec![raise_level()]).unwrap();
    let (mut checkpoints, mut restarts, mut installs) = (0, 0, 0);
    for round in 0..fuzz.rounds {
        if pending.len() == 0 {
            pending = generate_commands(&mut fuzz, round * BATCH_SIZE).into_iter();
        }
        log_time = Timestamp(log_time.0 + 7);
        let mut commands: Vec<Bytes> = Vec::new();
        for mut proposal in pending.by_ref().take(fuzz.random.random_range(1..=COMMANDS_MAX)) {
            if fuzz.random.random_bool(0.5) {
                // Use few distinct request IDs, so that some repeat.
                proposal.request_id = Some(request_id(log_time, fuzz.random.random_range(0..3)));
            }
            commands.push(encode_proposal(&proposal).unwrap());
        }
        for command in &commands {
            // Rejections are expected.
            let _ = model.propose(&decode_proposal(command).unwrap(), log_time);
        }
        log.push(Payload::commands(log_time.0, &commands).unwrap());
        reference.apply(log[log.len() - 1..].to_vec()).unwrap();
        match fuzz.random.random_range(0..20) {
            0 | 1 => {
                node.checkpoint();
                checkpoints += 1;
            }
            2 => {
                node = node.reopen();
                restarts += 1;
            }
            3 => {
                node = node.transfer_to_new_node(&log, &mut fuzz);
                installs += 1;
            }
            4..8 => {}
            _ => continue,
        }
        node.catch_up(&log, &mut fuzz);
        let [actual, expected] = [&node, &reference].map(|node| node.machine.handle().reader().snapshot());
        // The digest covers all rows and the metadata, including the reply range and the next object numbers.
        assert_eq!(actual.digest(), expected.digest(), "entry {}", log.len());
        assert!(actual.label_sets().eq(expected.label_sets()));
        actual.recount().expect("the counters agree with the rows");
        assert_eq!(actual.revision(), model.revision, "the store and the model diverged");
    }
    node.catch_up(&log, &mut fuzz);
    assert_eq!(node.devices(), effective_mappings(&model));
    let snapshot = node.machine.handle().reader().snapshot();
    assert_eq!(snapshot.topology(), &model.topology);
    println!(
        "{checkpoints} checkpoints, {restarts} restarts, {installs} installs, {} pages of devices, revision {}",
        snapshot.device_pages(),
        model.revision.0
    );
}
