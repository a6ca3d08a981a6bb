//! Fuzzes the Raft log's frames, entries, memberships and files, and applies the entries that decode.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_core::model::Model;
use berth_core::{DeviceId, Mapping, Timestamp};
use berth_proto::disk::{decode_proposal, encode_proposal};
use berth_store::disk::{DataDir, DiskError};
use berth_store::log::{LogStore, PurgeGate};
use berth_store::machine::{Machine, MachineOptions};
use berth_store::payload::{Admit, Frame, Genesis, Payload, RaiseLevel};
use berth_store::raft::codec::{
    decode_entry, decode_membership, decode_stored_membership, encode_entry, encode_membership,
    encode_stored_membership,
};
use berth_store::raft::{BerthNode, Entry, EntryPayload, Membership, StoredMembership, Vote, log_id};
use berth_tests::process::{copy_dir, files_below};
use bytes::Bytes;
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use rand::RngExt;
use tempfile::TempDir;
use uuid::Uuid;

use crate::Fuzzer;
use crate::commands::{REPLIES_MAX, proposal_corpus, random_timestamp};
use crate::moves::effective_mappings;

/// Number of entries in the log file that gets corrupted.
const ENTRIES: u64 = 30;
/// Maximum number of commands per entry.
const COMMANDS_MAX: usize = 6;

/// A state machine and its log in a temporary directory.
pub struct TestMachine {
    pub machine: Machine,
    pub runtime: tokio::runtime::Runtime,
    /// Index of the next entry to apply.
    pub next: u64,
    pub dir: TempDir,
}

/// Maximum wait for a dropped machine to release its directory lock.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the first entry of every test log.
pub fn genesis() -> Payload {
    Payload::genesis(&Genesis { stamp_ms: 1, cluster_id: Uuid::from_u128(1), hash_key: [7; 16] })
}

/// Returns the entry that gives a machine the feature level of [`Model`].
pub fn raise_level() -> Payload {
    Payload::raise_level(&RaiseLevel { stamp_ms: 1, feature_level: berth_core::FEATURE_LEVEL })
}

impl TestMachine {
    /// Creates a machine and applies the genesis entry.
    pub fn new() -> Self {
        let mut node = Self::open(tempfile::tempdir().unwrap());
        node.apply(vec![genesis()]).unwrap();
        node
    }

    /// Opens the machine in `dir` at its last checkpoint.
    pub fn open(dir: TempDir) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let deadline = Instant::now() + UNLOCK_TIMEOUT;
        let data = loop {
            match DataDir::lock(dir.path()) {
                Err(DiskError::InUse { .. }) if Instant::now() < deadline => std::thread::yield_now(),
                locked => break Arc::new(locked.unwrap()),
            }
        };
        let log = LogStore::open(&dir.path().join("log"), PurgeGate::open()).unwrap();
        let options = MachineOptions { replies_max: REPLIES_MAX, ..MachineOptions::default() };
        let (machine, report) = Machine::open(&data, &log, options).unwrap();
        let next = report.position.map_or(1, |applied| applied.index() + 1);
        Self { machine, runtime, next, dir }
    }

    /// Applies payloads as one group of entries.
    pub fn apply(&mut self, payloads: Vec<Payload>) -> std::io::Result<()> {
        let first = self.next;
        self.next += payloads.len() as u64;
        let entries = (first..).zip(payloads).map(|(index, payload)| {
            Ok((Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(payload) }, None))
        });
        let entries = futures_util::stream::iter(entries.collect::<Vec<_>>());
        self.runtime.block_on(self.machine.apply(entries))
    }

    /// Returns all mappings.
    pub fn devices(&self) -> BTreeMap<DeviceId, Mapping> {
        let snapshot = self.machine.handle().reader().snapshot();
        let mut devices = BTreeMap::new();
        for page in 0..snapshot.device_pages() {
            let decoded = snapshot.devices_in_page(page, |id, mapping| {
                devices.insert(DeviceId::parse(id).expect("stored IDs are valid"), mapping);
            });
            decoded.expect("every row can be read");
        }
        devices
    }
}

#[test]
fn mutated_frames_round_trip() {
    let mut fuzz = Fuzzer::new("frames", 1);
    let corpus = frame_corpus(&mut fuzz);
    let mut decoded = 0;
    for _ in 0..fuzz.rounds * 2 {
        let bytes = fuzz.mutate_any(&corpus);
        let _dump = fuzz.dump_on_panic("a frame", &bytes);
        let payload = Payload::from_slice(&bytes).unwrap();
        let Ok(frame) = payload.frame() else { continue };
        decoded += 1;
        let round_trip = match &frame {
            Frame::Commands { stamp_ms, commands } => {
                let commands: Vec<Bytes> =
                    commands.iter().map(|command| Bytes::copy_from_slice(command)).collect();
                Payload::commands(*stamp_ms, &commands)
            }
            Frame::Genesis(genesis) => Ok(Payload::genesis(genesis)),
            Frame::Admit(admit) => Payload::admit(admit),
            Frame::ReleaseHold { stamp_ms } => Ok(Payload::release_hold(*stamp_ms)),
            Frame::ResetClock { stamp_ms } => Ok(Payload::reset_clock(*stamp_ms)),
            Frame::RaiseLevel(rise) => Ok(Payload::raise_level(rise)),
            Frame::TrimHistory { stamp_ms, bytes_max } => Ok(Payload::trim_history(*stamp_ms, *bytes_max)),
        };
        assert_eq!(round_trip.expect("a decoded frame encodes").frame().as_ref(), Ok(&frame));
    }
    assert!(decoded > fuzz.rounds / 20, "too few mutated frames decoded: {decoded}");
}

fn frame_corpus(fuzz: &mut Fuzzer) -> Vec<Vec<u8>> {
    let commands: Vec<Bytes> = proposal_corpus(fuzz).into_iter().map(Bytes::from).collect();
    let admit = |node_id| Admit {
        stamp_ms: 5,
        node_id,
        incarnation: Uuid::from_u128(2),
        name: "n2".to_owned(),
        peer_addr: "10.0.0.2:7401".to_owned(),
        client_addr: "10.0.0.2:7400".to_owned(),
    };
    let genesis = Genesis { stamp_ms: 1, cluster_id: Uuid::from_u128(3), hash_key: [1; 16] };
    let mut frames = vec![
        Payload::genesis(&genesis),
        Payload::raise_level(&RaiseLevel { stamp_ms: 6, feature_level: 2 }),
        Payload::admit(&admit(None)).unwrap(),
        Payload::admit(&admit(Some(0))).unwrap(),
    ];
    frames.extend(commands.chunks(COMMANDS_MAX).map(|batch| Payload::commands(7, batch).unwrap()));
    frames.iter().map(|frame| frame.as_slice().to_vec()).collect()
}

#[test]
fn mutated_entries_and_memberships_round_trip() {
    let mut fuzz = Fuzzer::new("entries and memberships", 1);
    let node = |id: u64| BerthNode {
        name: format!("n{id}"),
        peer_addr: format!("10.0.0.{id}:7401"),
        client_addr: format!("10.0.0.{id}:7400"),
    };
    let nodes: BTreeMap<u64, BerthNode> = (1..5).map(|id| (id, node(id))).collect();
    let memberships = [vec![[1, 2, 3].into()], vec![[1, 2, 3].into(), [2, 3, 4].into()]]
        .map(|configs| Membership::new(configs, nodes.clone()).unwrap());
    let stored = memberships.clone().map(|m| StoredMembership::new(Some(log_id(3, 9)), m));
    let mut corpus: Vec<Vec<u8>> = memberships.iter().map(encode_membership).collect();
    corpus.extend(stored.iter().map(encode_stored_membership));
    corpus.push(encode_stored_membership(&StoredMembership::default()));
    for _ in 0..fuzz.rounds * 2 {
        let bytes = fuzz.mutate_any(&corpus);
        let _dump = fuzz.dump_on_panic("a membership", &bytes);
        if let Ok(membership) = decode_membership(&bytes) {
            assert_eq!(decode_membership(&encode_membership(&membership)), Ok(membership));
        }
        if let Ok(stored) = decode_stored_membership(&bytes) {
            // Nodes rely on every voter having a node record.
            let voters = stored.membership().voter_ids().count();
            assert!(voters <= stored.membership().nodes().count());
            assert_eq!(decode_stored_membership(&encode_stored_membership(&stored)), Ok(stored));
        }
        let kind = fuzz.random.random_range(0..5);
        if let Ok(payload) = decode_entry(kind, &bytes) {
            let (round_trip, body) = encode_entry(&payload);
            assert_eq!(decode_entry(round_trip, &body), Ok(payload));
        }
    }
}

/// Every command that decodes must apply, because a failing entry would halt every node permanently. The
/// store must also match the model.
#[test]
fn decodable_entries_apply_and_match_model() {
    let mut fuzz = Fuzzer::new("applying", 4);
    let corpus = proposal_corpus(&mut fuzz);
    let mut node = TestMachine::new();
    node.apply(vec![raise_level()]).unwrap();
    let mut model = Model::with_replies_max(REPLIES_MAX);
    let mut log_time = Timestamp(1);
    let mut history = Vec::new().into_iter();
    for round in 0..fuzz.rounds {
        if history.len() == 0 {
            history = fuzz.history(60).into_iter();
        }
        let now = match round % 16 {
            0 => random_timestamp(&mut fuzz),
            _ => Timestamp(log_time.0.saturating_add(7)),
        };
        // Include valid commands, so that the mutated ones run against a populated directory.
        let mutated_count = if round % 3 == 0 { 0 } else { fuzz.random.random_range(0..COMMANDS_MAX) };
        let mut commands: Vec<Bytes> =
            history.next().iter().map(|(p, _)| encode_proposal(p).unwrap()).collect();
        commands.extend((0..mutated_count).map(|_| fuzz.mutate_any(&corpus).into()));
        if round % 3 == 1 {
            commands.retain(|bytes| decode_proposal(bytes).is_ok());
        }
        let decoded: Vec<_> = commands.iter().map(|bytes| decode_proposal(bytes)).collect();
        let payload = Payload::commands(now.0, &commands).unwrap();
        let _dump = fuzz.dump_on_panic("an entry", payload.as_slice());
        let before = node.machine.handle().reader().snapshot().revision();
        if decoded.iter().all(Result::is_ok) {
            node.apply(vec![payload.clone()]).expect("a decodable entry applies");
            log_time = log_time.max(now);
            for proposal in decoded.into_iter().flatten() {
                // The revision check below verifies that both reject the same commands.
                let _ = model.propose(&proposal, log_time);
            }
        } else {
            node.apply(vec![payload.clone()]).expect_err("an undecodable entry must fail");
            assert_eq!(
                node.machine.handle().reader().snapshot().revision(),
                before,
                "an entry was partially applied"
            );
        }
        let snapshot = node.machine.handle().reader().snapshot();
        assert_eq!(snapshot.revision(), model.revision, "the store and the model diverged");
    }
    let snapshot = node.machine.handle().reader().snapshot();
    assert_eq!(node.devices(), effective_mappings(&model));
    assert_eq!(snapshot.topology(), &model.topology);
    snapshot.recount().expect("the counters agree with the rows");
    println!("applying: {} revisions, {} devices", model.revision.0, model.devices.len());
    assert!(
        model.revision.0 > u64::from(fuzz.rounds) / 20,
        "too few commands were accepted: {:?}",
        model.revision
    );
}

/// A corrupt log either fails to open or contains only entries that were written.
#[test]
fn corrupt_log_never_yields_unwritten_entries() {
    let mut fuzz = Fuzzer::new("log files", 15);
    let dir = tempfile::tempdir().unwrap();
    let (original, copy) = (dir.path().join("original"), dir.path().join("copy"));
    let frames = frame_corpus(&mut fuzz);
    let written: Vec<Entry> = (0..ENTRIES)
        .map(|index| {
            let payload = match index {
                0 => EntryPayload::Membership(Membership::default()),
                _ => {
                    EntryPayload::Normal(Payload::from_slice(&frames[index as usize % frames.len()]).unwrap())
                }
            };
            Entry { log_id: log_id(1, index), payload }
        })
        .collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut log = LogStore::open(&original, PurgeGate::open()).unwrap();
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        log.blocking_append(written.clone()).await.unwrap();
        log.save_committed(Some(log_id(1, ENTRIES - 5))).await.unwrap();
    });
    let file = log_file(&original);
    let bytes = fs::read(&file).unwrap();
    let name = file.strip_prefix(&original).unwrap().to_owned();
    let (mut opened, mut rejected) = (0, 0);
    for _ in 0..fuzz.rounds {
        copy_dir(&original, &copy);
        let damaged = fuzz.mutate(&bytes, &bytes);
        let _dump = fuzz.dump_on_panic("a log file", &damaged);
        fs::write(copy.join(&name), &damaged).unwrap();
        match LogStore::open(&copy, PurgeGate::open()) {
            Ok(mut log) => {
                opened += 1;
                let end = log.last().map_or(0, |last| last.index() + 1);
                let decoded = runtime.block_on(async {
                    log.get_log_reader().await.try_get_log_entries(0..end.min(ENTRIES * 2)).await
                });
                for entry in decoded.expect("an open log can be read") {
                    assert_eq!(Some(&entry), written.get(entry.log_id.index() as usize), "never written");
                }
            }
            Err(error) => {
                rejected += 1;
                assert!(error.to_string().contains("--join"), "the error must suggest a fix: {error}");
            }
        }
    }
    println!("log files: {opened} opened, {rejected} rejected");
}

fn log_file(dir: &Path) -> PathBuf {
    let mut files = files_below(dir);
    files.retain(|file| file.extension().is_some_and(|end| end == "wal"));
    assert_eq!(files.len(), 1, "{files:?}");
    files.remove(0)
}
