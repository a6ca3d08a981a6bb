//! Writes the topology, the mapping and the migration of a case.

use berth_core::migration::{MigrationSpec, Mode, Population, Ramp, Selector, Target, WaveSize};
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, EvidenceSource, HubPatch, MemberEvent, MemberUpdate, MigrationAction,
    MigrationStep, ObjectPatch, ObjectPrecondition, Origin, Outcome, PlaceState, Precondition, Rejection,
    Remove, ScopePatch, StageChunk, StampPatch, Status, Tier, TopologyEdit, WaveNo,
};

use super::case::{A, B, C, Case, HUBS, Mapped, Move, SCOPES};
use crate::reconciler::Reconciler;

const END: [MigrationAction; 3] = [
    MigrationAction::Complete { stragglers_max: 1 },
    MigrationAction::Finalize { chunk: ChunkNo(0), leaves_stragglers: true },
    MigrationAction::Finish,
];

pub(super) async fn set_up(node: &Reconciler, device: &DeviceId, case: &Case) {
    // A closed or unlinked hub would refuse the device.
    let open = Case { hubs: Case::default().hubs, ..case.clone() };
    propose(node, topology(&open)).await.unwrap();
    if let Some(assign) = mapping(device, case) {
        propose(node, Command::Assign(assign)).await.unwrap();
    }
    migrate(node, device, case.migration, [A, B]).await;
    if case.migration == Move::EvacuatedAndCutOver {
        migrate(node, device, Move::Straggler, [B, C]).await;
    }
    if case.status == Status::Disabled {
        revoke(node, device).await;
    }
    propose(node, topology(case)).await.unwrap();
}

pub(super) async fn clear(node: &Reconciler, device: &DeviceId) {
    let remove = Remove { device: device.clone(), precondition: Precondition::None };
    let _ = propose(node, Command::Remove(remove)).await;
    let forget = [MigrationAction::Forget, MigrationAction::Forget];
    for _ in 0..node.directory.newest().migrations().len() {
        // The phase decides which of these steps apply.
        for action in [MigrationAction::Cancel].into_iter().chain(END).chain(forget.clone()) {
            let _ = step(node, action).await;
        }
    }
    assert_eq!(node.directory.newest().migrations().iter().count(), 0);
}

/// An operator's assignment.
pub(super) async fn assign(node: Reconciler, device: DeviceId, hub: &str) {
    let assign = Assign { hub: hub.parse().ok(), ..assignment(&device) };
    propose(&node, Command::Assign(assign)).await.unwrap();
}

async fn propose(node: &Reconciler, command: Command) -> Result<Outcome, Rejection> {
    node.propose("", command).await.unwrap()
}

fn topology(case: &Case) -> Command {
    let mut patches = vec![ObjectPatch::Stamp(StampPatch::new("s".parse().unwrap()))];
    let mut linked = Vec::new();
    for (name, hub) in HUBS.into_iter().zip(case.hubs) {
        patches.push(ObjectPatch::Hub(HubPatch {
            stamp: "s".parse().ok(),
            state: Some(if hub.is_offline { PlaceState::Offline } else { PlaceState::Active }),
            tier: Some(Tier::S1),
            units: Some(1),
            ..HubPatch::new(name.parse().unwrap())
        }));
        if hub.is_linked {
            linked.push(name.parse().unwrap());
        }
    }
    for (name, dps) in SCOPES.into_iter().zip(case.scopes) {
        patches.push(ObjectPatch::Scope(ScopePatch {
            service_host: Some(if dps.exists { format!("{name}.test") } else { String::new() }),
            credential_ref: Some(if dps.exists { "env:DPS".to_owned() } else { String::new() }),
            linked_hubs: Some(linked.clone()),
            repair: Some(case.repair),
            read_through: Some(dps.exists),
            ..ScopePatch::new(name.parse().unwrap())
        }));
    }
    let patches = patches.into_iter().map(|patch| (ObjectPrecondition::Any, patch)).collect();
    Command::Topology(TopologyEdit { patches, deletes: Vec::new(), prune: false })
}

fn assignment(device: &DeviceId) -> Assign {
    Assign {
        device: device.clone(),
        hub: None,
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Placed,
        evidence: EvidenceSource::Operator,
    }
}

fn mapping(device: &DeviceId, case: &Case) -> Option<Assign> {
    let (origin, evidence) = match case.mapping {
        Mapped::Not => return None,
        Mapped::ByDps => (Origin::Adopted, EvidenceSource::Dps),
        Mapped::ByImport | Mapped::WithoutHub => (Origin::Imported, EvidenceSource::Import),
        Mapped::ByOperator => (Origin::Placed, EvidenceSource::Operator),
        Mapped::ByHook => (Origin::Placed, EvidenceSource::Hook),
    };
    let (hub, status) = match case.status {
        _ if case.mapping == Mapped::WithoutHub => (None, Status::Unassigned),
        // The revocation follows the migration's steps.
        Status::Disabled => (HUBS[A].parse().ok(), Status::Assigned),
        status => (HUBS[A].parse().ok(), status),
    };
    let scope = case.has_scope.then(|| SCOPES[0].parse().unwrap());
    Some(Assign { hub, status: Some(status), scope, origin, evidence, ..assignment(device) })
}

/// Stores that Azure has shown a disabled identity.
async fn revoke(node: &Reconciler, device: &DeviceId) {
    let origin = node.mapping(device).unwrap().unwrap().origin;
    let assign = Assign {
        status: Some(Status::Disabled),
        origin,
        evidence: EvidenceSource::Dps,
        ..assignment(device)
    };
    propose(node, Command::Assign(assign)).await.unwrap();
}

async fn migrate(node: &Reconciler, device: &DeviceId, migration: Move, hubs: [usize; 2]) {
    use MemberEvent::{Arrived, Instructed, Returned, Settled};
    let is_evacuation = matches!(migration, Move::Evacuation | Move::Evacuated | Move::EvacuatedAndCutOver);
    let (mode, events): (_, &[_]) = match migration {
        Move::None => return,
        Move::Staged => (Mode::Handover, &[]),
        Move::Instructed | Move::LeftBehind => (Mode::Handover, &[Instructed]),
        Move::Arrived => (Mode::Handover, &[Instructed, Arrived, Settled]),
        Move::Returning | Move::RolledBackBlindly => (Mode::Handover, &[Instructed, Arrived]),
        Move::CutOver | Move::Evacuation | Move::Straggler | Move::Evacuated | Move::EvacuatedAndCutOver => {
            (Mode::CutOver, &[Instructed])
        }
    };
    let update = |event, evidence| {
        let members = vec![(device.clone(), node.mapping(device).unwrap().unwrap().epoch)];
        MigrationAction::UpdateMembers(MemberUpdate { event, evidence, members })
    };
    propose(node, Command::CreateMigration(spec(mode, is_evacuation, hubs))).await.unwrap();
    let [source, target] = hubs.map(|hub| HUBS[hub].parse().unwrap());
    let target_no = node.directory.newest().topology().hub_named(&target).unwrap().no;
    let chunk = StageChunk { chunk: ChunkNo(0), source, target, members: vec![(device.clone(), WaveNo(0))] };
    step(node, MigrationAction::Stage(chunk)).await.unwrap();
    step(node, MigrationAction::Seal).await.unwrap();
    if migration == Move::Staged {
        return;
    }
    step(node, MigrationAction::Start { accepts_no_lever: true }).await.unwrap();
    for &event in events {
        step(node, update(event, EvidenceSource::Dps)).await.unwrap();
    }
    let last_steps = match migration {
        Move::Returning => vec![MigrationAction::RollBack { at_once: false }],
        Move::RolledBackBlindly => vec![
            MigrationAction::RollBack { at_once: true },
            MigrationAction::RecordUnreadable(vec![target_no]),
            update(Returned, EvidenceSource::Operator),
        ],
        Move::LeftBehind | Move::Straggler | Move::Evacuated | Move::EvacuatedAndCutOver => END.to_vec(),
        _ => Vec::new(),
    };
    for action in last_steps {
        step(node, action).await.unwrap();
    }
}

fn spec(mode: Mode, is_evacuation: bool, [source, target]: [usize; 2]) -> Box<MigrationSpec> {
    Box::new(MigrationSpec {
        name: String::new(),
        mode,
        population: Population::Selected(Selector { hub: HUBS[source].parse().ok(), ..Selector::default() }),
        target: Target::Hub(HUBS[target].parse().unwrap()),
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: is_evacuation,
        overcommits: true,
        is_automatic: is_evacuation,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: is_evacuation,
        accepted: Default::default(),
    })
}

/// Applies a step to the newest migration, if there is one.
async fn step(node: &Reconciler, action: MigrationAction) -> Result<(), Rejection> {
    let migration =
        node.directory.newest().migrations().iter().next_back().map(|migration| migration.head.no);
    let Some(migration) = migration else { return Ok(()) };
    propose(node, Command::Migration(MigrationStep { migration, expected: None, action })).await.map(drop)
}
