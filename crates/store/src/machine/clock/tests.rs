//! Tests clock resets on the state machine.

use std::assert_matches;

use berth_core::migration::{MigrationSpec, Mode, Population, Ramp, Target, WaveSize};
use berth_core::{
    Assign, ChunkNo, Command, EvidenceSource, HubName, HubPatch, MigrationAction, MigrationNo, MigrationStep,
    ObjectPatch, ObjectPrecondition, Origin, Precondition, Proposal, Rejection, RequestId, StageChunk,
    StampPatch, TopologyEdit,
};

use super::*;
use crate::machine::checkpoint::{decode_meta, encode_meta};
use crate::machine::writer::EntryApplier;
use crate::pages::{HashKey, Pages};
use crate::payload::{Genesis, Payload, RaiseLevel};
use crate::raft::{CommandResult, Entry, EntryPayload, log_id};

const NOW: u64 = 1_800_000_000_000;
const TOMORROW: u64 = NOW + 86_400_000;
const REPLIES_MAX: u64 = 4;

#[test]
fn reset_caps_evidence_and_timers_however_entries_are_grouped() {
    let spec = MigrationSpec {
        name: String::new(),
        mode: Mode::CutOver,
        population: Population::Listed,
        target: Target::Hub(hub("b")),
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: false,
        is_automatic: true,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    };
    let members = vec![("d-2".parse().unwrap(), WaveNo(0))];
    let chunk = StageChunk { chunk: ChunkNo(0), source: hub("a"), target: hub("b"), members };
    let step =
        |action| Command::Migration(MigrationStep { migration: MigrationNo(1), expected: None, action });
    let log = [
        payload(NOW - 5_000, None, assign(0)),
        payload(TOMORROW, None, assign(1)),
        payload(NOW, None, assign(2)),
        payload(NOW, None, Command::CreateMigration(Box::new(spec))),
        payload(NOW, None, step(MigrationAction::Stage(chunk))),
        payload(NOW, None, step(MigrationAction::Seal)),
        payload(NOW, None, step(MigrationAction::Start { accepts_no_lever: true })),
        Payload::reset_clock(NOW),
        payload(NOW + 1_000, None, assign(3)),
    ];
    let (mut grouped, mut single) = (start(), start());
    assert!(apply(&mut grouped, &log).iter().all(Result::is_ok));
    log.chunks(1).for_each(|entry| drop(apply(&mut single, entry)));
    let root = grouped.pages.root();
    assert_eq!(root.digest(), single.pages.root().digest());

    let meta = decode_meta(&encode_meta(root.meta()), root, REPLIES_MAX).unwrap();
    assert_eq!(meta.migrations, root.meta().migrations);
    let view = RowView::new(&**root, &meta);
    let times =
        ["d-0", "d-1", "d-2", "d-3"].map(|id| view.device(&id.parse().unwrap()).unwrap().evidence.at.0);
    assert_eq!(times, [NOW - 5_000, NOW, NOW, NOW + 1_000]);
    assert!(meta.migrations.get(MigrationNo(1)).unwrap().history.values().all(|entry| entry.at.0 == NOW));
}

#[test]
fn future_request_id_neither_runs_twice_nor_expires_current_ids() {
    let mut machine = start();
    let first = write(&mut machine, TOMORROW, TOMORROW).unwrap();
    apply(&mut machine, &[Payload::reset_clock(NOW)]);
    for time in NOW..NOW + 20 {
        write(&mut machine, time, time).unwrap();
    }
    assert_eq!(write(&mut machine, NOW, TOMORROW).unwrap(), first);
    for time in TOMORROW + 1..TOMORROW + 20 {
        write(&mut machine, time, time).unwrap();
    }
    assert_matches!(write(&mut machine, TOMORROW, TOMORROW), Err(Rejection::RequestIdExpired { .. }));
}

#[test]
fn future_cutoff_survives_reset_and_leaves_valid_ids() {
    let mut machine = start();
    for time in TOMORROW..TOMORROW + 20 {
        write(&mut machine, time, time).unwrap();
    }
    apply(&mut machine, &[Payload::reset_clock(NOW)]);
    let Err(Rejection::RequestIdExpired { kept_since, .. }) = write(&mut machine, NOW, TOMORROW) else {
        panic!("an evicted ID must stay expired");
    };
    write(&mut machine, NOW, kept_since.0 + 5_000).unwrap();
}

fn start() -> EntryApplier {
    let pages = Pages::new(HashKey([0; 16]), keys::row_hash, MachineMeta::new(REPLIES_MAX));
    let mut machine = EntryApplier::new(pages, 3);
    let hub = |name| ObjectPatch::Hub(HubPatch { stamp: "s".parse().ok(), ..HubPatch::new(hub(name)) });
    let patches = [ObjectPatch::Stamp(StampPatch::new("s".parse().unwrap())), hub("a"), hub("b")];
    let patches = patches.map(|patch| (ObjectPrecondition::Any, patch)).into();
    let log = [
        Payload::genesis(&Genesis { stamp_ms: 1, cluster_id: uuid::Uuid::from_u128(1), hash_key: [7; 16] }),
        Payload::raise_level(&RaiseLevel { stamp_ms: 1, feature_level: 3 }),
        payload(1, None, Command::Topology(TopologyEdit { patches, ..Default::default() })),
    ];
    apply(&mut machine, &log).remove(0).unwrap();
    machine
}

fn apply(machine: &mut EntryApplier, log: &[Payload]) -> Vec<CommandResult> {
    let entry =
        |payload: &Payload| Entry { log_id: log_id(1, 1), payload: EntryPayload::Normal(payload.clone()) };
    let entries: Vec<_> = log.iter().map(entry).collect();
    machine.apply(&entries).unwrap().into_iter().flat_map(|entry| entry.results).collect()
}

/// Creates a device under a request ID that is dated `id_ms`.
fn write(machine: &mut EntryApplier, now_ms: u64, id_ms: u64) -> CommandResult {
    let id = uuid::Builder::from_unix_timestamp_millis(id_ms, &[7; 10]).into_uuid();
    let id = RequestId::from_bytes(id.into_bytes()).unwrap();
    apply(machine, &[payload(now_ms, Some(id), assign(id_ms))]).remove(0)
}

fn payload(now_ms: u64, request_id: Option<RequestId>, command: Command) -> Payload {
    let proposal =
        Proposal { request_id, payload_hash: 0, actor: "test".into(), reason: String::new(), command };
    Payload::commands(now_ms, &[disk::encode_proposal(&proposal).unwrap()]).unwrap()
}

fn hub(name: &str) -> HubName {
    format!("hub-{name}.azure-devices.net").parse().unwrap()
}

fn assign(no: u64) -> Command {
    Command::Assign(Assign {
        device: format!("d-{no}").parse().unwrap(),
        hub: Some(hub("a")),
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::Absent,
        origin: Origin::Placed,
        evidence: EvidenceSource::Operator,
    })
}
