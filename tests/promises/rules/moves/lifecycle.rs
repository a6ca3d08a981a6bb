//! Scenarios for starting, evacuating and rolling back migrations.

mod abort_rules;

use std::assert_matches;

use berth_core::migration::{
    MemberOutcome, Members, Migration, MigrationSpec, Mode, NextStep, Phase, Population,
    ROLLBACK_WINDOW_SECONDS, Ramp, Selector, Target, WaveSize, device_digest, next_step,
};
use berth_core::reconcile::{
    DriftClass, Identities, JudgeInput, ObservedRegistration, Twins, Verdict, VerifyTrigger, judge,
};
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, EvidenceSource, HubName, HubPatch, MemberEvent, MemberUpdate,
    MigrationAction, MigrationNo, MigrationStep, ObjectPatch, ObjectPrecondition, Origin, PlaceState,
    Precondition, Rejection, ScopePatch, StageChunk, StampPatch, Timestamp, TopologyEdit, View, WaveNo,
};
use berth_tests::migration_steps::initial_devices;
use berth_tests::strategies::{HUBS, SCOPES, STAMPS, START_TIME, anonymous, small_world};

use crate::rules::support::{CheckedModel, StepResult};

const START: MigrationAction = MigrationAction::Start { accepts_no_lever: false };
pub const FORCE_START: MigrationAction = MigrationAction::Start { accepts_no_lever: true };

/// A small directory. Migration 1 normally moves devices from hub 0 to hub 2, which no scope links.
pub struct LifecycleBed {
    pub checked: CheckedModel,
    pub now: Timestamp,
}

pub fn hub(index: usize) -> HubName {
    HUBS[index].parse().unwrap()
}

pub fn device(name: &str) -> DeviceId {
    name.parse().unwrap()
}

impl LifecycleBed {
    pub fn new() -> Self {
        let mut bed = Self { checked: CheckedModel::new(1_000), now: START_TIME };
        for command in [Command::Topology(small_world()), initial_devices()] {
            bed.propose(command).unwrap();
        }
        bed
    }

    pub fn propose(&mut self, command: Command) -> Result<(), Rejection> {
        self.now.0 += 1_000;
        match self.checked.step(&anonymous(command), self.now) {
            StepResult::Accepted(_) => Ok(()),
            StepResult::Rejected(rejection) => Err(rejection),
            StepResult::Repeated(_) => unreachable!("the proposal has no request ID"),
        }
    }

    pub fn assign(&mut self, name: &str, index: usize, scope: Option<&str>) {
        self.try_assign(name, index, scope).unwrap();
    }

    fn try_assign(&mut self, name: &str, index: usize, scope: Option<&str>) -> Result<(), Rejection> {
        let assign = Assign {
            device: device(name),
            hub: Some(hub(index)),
            status: None,
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: scope.map(|scope| scope.parse().unwrap()),
            registration: None,
            precondition: Precondition::None,
            origin: Origin::Imported,
            evidence: EvidenceSource::Operator,
        };
        self.propose(Command::Assign(assign))
    }

    /// Applies an action to migration 1.
    pub fn act(&mut self, action: MigrationAction) -> Result<(), Rejection> {
        let step = MigrationStep { migration: MigrationNo(1), expected: None, action };
        self.propose(Command::Migration(step))
    }

    /// Creates and stages a single-wave migration of these devices.
    fn stage(&mut self, mode: Mode, ramp: Ramp, devices: &[&str], scope: Option<&str>) {
        let members: Vec<_> = devices.iter().map(|name| (*name, 0)).collect();
        self.stage_with_spec(spec(mode, ramp), &members, scope);
    }

    /// Creates a migration, assigns each `(device, wave)` to hub 0, stages them and seals.
    pub fn stage_with_spec(&mut self, spec: MigrationSpec, members: &[(&str, u16)], scope: Option<&str>) {
        self.propose(Command::CreateMigration(Box::new(spec))).unwrap();
        for (name, _) in members {
            self.assign(name, 0, scope);
        }
        let members = members.iter().map(|(name, wave)| (device(name), WaveNo(*wave))).collect();
        let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(2), members };
        self.act(MigrationAction::Stage(chunk)).unwrap();
        self.act(MigrationAction::Seal).unwrap();
    }

    /// Applies an action to migration 2.
    pub fn act_on_second(&mut self, action: MigrationAction) -> Result<(), Rejection> {
        let step = MigrationStep { migration: MigrationNo(2), expected: None, action };
        self.propose(Command::Migration(step))
    }

    pub fn set_state(&mut self, index: usize, state: PlaceState) {
        let patch = HubPatch { state: Some(state), ..HubPatch::new(hub(index)) };
        let patches = vec![(ObjectPrecondition::Any, ObjectPatch::Hub(patch))];
        self.propose(Command::Topology(TopologyEdit { patches, ..Default::default() })).unwrap();
    }

    /// Records an event for members at their current epochs.
    pub fn record(&mut self, event: MemberEvent, devices: &[&str]) {
        let epoch = |name: &&str| self.checked.model.device(&device(name)).unwrap().epoch;
        let members = devices.iter().map(|name| (device(name), epoch(name))).collect();
        let update = MemberUpdate { event, evidence: EvidenceSource::Dps, members };
        self.act(MigrationAction::UpdateMembers(update)).unwrap();
    }

    pub fn migration(&self) -> &Migration {
        self.checked.model.migrations.get(MigrationNo(1)).unwrap()
    }

    pub fn next(&self) -> NextStep {
        next_step(self.migration(), self.now, 0)
    }
}

/// A migration of listed devices to hub 2.
pub fn spec(mode: Mode, ramp: Ramp) -> MigrationSpec {
    MigrationSpec {
        name: "some".to_owned(),
        mode,
        population: Population::Listed,
        target: Target::Hub(hub(2)),
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: true,
        is_automatic: false,
        ramp,
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    }
}

#[test]
fn start_with_no_lever_requires_acceptance() {
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::CutOver, Ramp::default(), &["d1", "d2"], Some(SCOPES[0]));
    let rejection = bed.act(START);
    assert_eq!(rejection, Err(Rejection::NoLever { migration: MigrationNo(1), members: 2 }));
    bed.act(MigrationAction::Start { accepts_no_lever: true }).unwrap();

    // A device without a scope needs no enrollment update in a cut-over, but does in a handover.
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::CutOver, Ramp::default(), &["d1", "d2"], None);
    bed.act(START).unwrap();
    for scope in [None, Some(SCOPES[0])] {
        let mut bed = LifecycleBed::new();
        bed.stage(Mode::Handover, Ramp::default(), &["d1", "d2"], scope);
        let rejection = bed.act(START);
        assert_eq!(rejection, Err(Rejection::NoLever { migration: MigrationNo(1), members: 2 }));
        bed.act(FORCE_START).unwrap();
    }
}

#[test]
fn wave_to_vacated_target_is_rejected() {
    for state in [PlaceState::Draining, PlaceState::Offline] {
        let mut bed = LifecycleBed::new();
        bed.stage(Mode::CutOver, Ramp::default(), &["d1"], None);
        bed.set_state(2, state);
        let rejection = bed.act(START);
        assert_matches!(rejection, Err(Rejection::Closed { state: actual, .. }) if actual == state);
        // A blocked migration can be paused until an operator acts.
        bed.act(MigrationAction::Pause).unwrap();
        bed.set_state(2, PlaceState::Cordoned);
        bed.act(MigrationAction::Resume).unwrap();
        bed.act(START).expect("a cordon does not block reserved capacity");
    }
}

#[test]
fn cut_over_waits_for_settling_and_rollback_window() {
    let mut bed = LifecycleBed::new();
    let canary = MigrationSpec {
        waves: vec![WaveSize::Devices(1), WaveSize::Rest],
        is_automatic: true,
        ..spec(Mode::CutOver, Ramp::default())
    };
    bed.stage_with_spec(canary, &[("d1", 0), ("d2", 1)], None);
    bed.act(START).unwrap();
    assert_eq!(bed.next(), NextStep::Settle, "wave 0 has not settled");
    bed.record(MemberEvent::Settled, &["d1"]);
    assert_eq!(bed.next(), NextStep::Propose(MigrationAction::Release(WaveNo(1))));
    bed.act(MigrationAction::Release(WaveNo(1))).unwrap();
    bed.act(MigrationAction::Settle).unwrap();
    bed.record(MemberEvent::Settled, &["d2"]);
    assert_eq!(bed.next(), NextStep::Wait, "the rollback window is open");
    bed.now.0 += ROLLBACK_WINDOW_SECONDS * 1_000;
    assert_eq!(bed.next(), NextStep::Propose(MigrationAction::Complete { stragglers_max: 0 }));
}

#[test]
fn immediate_rollback_ignores_late_arrivals() {
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, Ramp::default(), &["d1", "d2"], None);
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Arrived, &["d1"]);
    bed.act(MigrationAction::RollBack { at_once: true }).unwrap();
    assert_eq!(bed.next(), NextStep::ReturnAtOnce);
    bed.record(MemberEvent::Returned, &["d1"]);
    // A DPS query that was in flight completes after the rollback.
    bed.record(MemberEvent::Arrived, &["d1", "d2"]);
    let finalize = MigrationAction::Finalize { chunk: ChunkNo(0), leaves_stragglers: false };
    assert_eq!(bed.next(), NextStep::Propose(finalize.clone()), "all members have returned");
    bed.act(finalize).unwrap();
}

#[test]
fn empty_source_is_cordoned_and_completes() {
    let mut bed = LifecycleBed::new();
    bed.assign("d2", 0, None);
    bed.assign("d6.", 2, None);
    let selector = Selector { hub: Some(hub(3)), ..Selector::default() };
    let evacuation = MigrationSpec {
        population: Population::Selected(selector),
        cordons_source: true,
        is_automatic: true,
        ..spec(Mode::CutOver, Ramp::default())
    };
    bed.propose(Command::CreateMigration(Box::new(evacuation))).unwrap();
    let topology = &bed.checked.model.topology;
    assert_eq!(topology.hub_named(&hub(3)).unwrap().state, PlaceState::Cordoned);
    assert_eq!(bed.migration().head.phase, Phase::Completed);
    let last = bed.migration().history.values().last().unwrap();
    assert!(last.reason.contains("no device on `h3.example.net`"), "{}", last.reason);
}

pub fn evacuation(source: usize, target: usize) -> MigrationSpec {
    let selector = Selector { hub: Some(hub(source)), ..Selector::default() };
    MigrationSpec {
        population: Population::Selected(selector),
        target: Target::Hub(hub(target)),
        cordons_source: true,
        is_automatic: true,
        overcommits: false,
        ..spec(Mode::CutOver, Ramp::default())
    }
}

/// Builds the action that stages chunk 0.
pub fn stage((source, target): (usize, usize), names: &[&str]) -> MigrationAction {
    let members = names.iter().map(|name| (device(name), WaveNo(0))).collect();
    MigrationAction::Stage(StageChunk {
        chunk: ChunkNo(0),
        source: hub(source),
        target: hub(target),
        members,
    })
}

/// The evacuation must restore the enrollments that the first migration updated, even if it never starts.
#[test]
fn cancel_with_instructed_members_rolls_back() {
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, Ramp::default(), &["d1", "d2"], None);
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Instructed, &["d1"]);
    bed.propose(Command::CreateMigration(Box::new(evacuation(0, 2)))).unwrap();
    bed.act_on_second(stage((0, 2), &["d1", "d2"])).unwrap();
    bed.act_on_second(MigrationAction::Cancel).unwrap();
    let phase =
        |bed: &LifecycleBed| bed.checked.model.migrations.get(MigrationNo(2)).map(|actual| actual.head.phase);
    assert_eq!(phase(&bed), Some(Phase::RollingBack));
    let finalize = || MigrationAction::Finalize { chunk: ChunkNo(0), leaves_stragglers: false };
    let rejection = bed.act_on_second(finalize()).expect_err("one member is still instructed");
    assert_matches!(rejection, Rejection::NotReturned { members: 1, .. });
    let epoch = bed.checked.model.device(&device("d1")).unwrap().epoch;
    let members = vec![(device("d1"), epoch)];
    let update = MemberUpdate { event: MemberEvent::Uninstructed, evidence: EvidenceSource::Dps, members };
    for action in [MigrationAction::UpdateMembers(update), finalize(), MigrationAction::Finish] {
        bed.act_on_second(action).unwrap();
    }
    assert_eq!(phase(&bed), Some(Phase::RolledBack));
    let outcomes = bed.checked.model.migrations.get(MigrationNo(2)).unwrap().head.outcomes;
    assert_eq!(outcomes.count(MemberOutcome::RolledBack), 2);
}

/// The enrollment of an unsettled cut-over member may still point at its original hub.
#[test]
fn takeover_marks_unsettled_member_as_instructed() {
    let mut bed = LifecycleBed::new();
    let scope_patch = ScopePatch {
        service_host: Some("dps.example".to_owned()),
        linked_hubs: Some(vec![hub(0), hub(2)]),
        ..ScopePatch::new(SCOPES[0].parse().unwrap())
    };
    let patches = vec![(ObjectPrecondition::Any, ObjectPatch::Scope(scope_patch))];
    bed.propose(Command::Topology(TopologyEdit { patches, ..Default::default() })).unwrap();
    bed.stage(Mode::CutOver, Ramp::default(), &["d1", "d2"], Some(SCOPES[0]));
    bed.act(START).unwrap();
    bed.record(MemberEvent::Settled, &["d1"]);
    bed.assign("d3", 2, None);
    bed.propose(Command::CreateMigration(Box::new(evacuation(2, 3)))).unwrap();
    bed.act_on_second(stage((2, 3), &["d1", "d2", "d3"])).unwrap();
    let is_instructed =
        |name| bed.checked.model.device(&device(name)).and_then(|row| row.member).unwrap().is_instructed;
    assert_eq!(["d1", "d2", "d3"].map(is_instructed), [false, true, false]);
}

#[test]
fn wave_release_records_actor_and_reason() {
    let mut bed = LifecycleBed::new();
    let waves = vec![WaveSize::Devices(1), WaveSize::Rest];
    let canary = MigrationSpec { waves, ..spec(Mode::Handover, Ramp::default()) };
    bed.stage_with_spec(canary, &[("d1", 0), ("d2", 1)], None);
    bed.act(FORCE_START).unwrap();
    let step = MigrationStep {
        migration: MigrationNo(1),
        expected: None,
        action: MigrationAction::Release(WaveNo(1)),
    };
    let mut proposal = anonymous(Command::Migration(step));
    (proposal.actor, proposal.reason) = ("operator".to_owned(), "canary is healthy".to_owned());
    assert_matches!(bed.checked.step(&proposal, bed.now), StepResult::Accepted(_));
    let last = bed.migration().history.values().last().unwrap();
    assert_eq!((last.phase, last.actor.as_str()), (Phase::Moving, "operator"));
    assert_eq!(last.reason, "wave 1 begins: canary is healthy");
}

#[test]
fn seal_requires_planned_members() {
    let members = |names: &[&str]| Members {
        members: names.len() as u64,
        digest: names.iter().fold(0, |sum, name| device_digest(&device(name)).wrapping_add(sum)),
    };
    for (planned, is_sealed) in [
        (members(&["d2", "d1"]), true),
        (members(&["d1", "d3"]), false),
        (members(&["d1"]), false),
        (Members { members: 1, ..members(&["d1", "d2"]) }, false),
    ] {
        let mut bed = LifecycleBed::new();
        let listed = MigrationSpec { planned: Some(planned), ..spec(Mode::CutOver, Ramp::default()) };
        bed.propose(Command::CreateMigration(Box::new(listed))).unwrap();
        for (chunk, name) in ["d1", "d2"].into_iter().enumerate() {
            bed.assign(name, 0, None);
            let chunk = ChunkNo(u32::try_from(chunk).unwrap());
            let members = vec![(device(name), WaveNo(0))];
            bed.act(MigrationAction::Stage(StageChunk { chunk, source: hub(0), target: hub(2), members }))
                .unwrap();
        }
        let sealed = bed.act(MigrationAction::Seal);
        assert_eq!(sealed.is_ok(), is_sealed, "{planned:?}: {sealed:?}");
        assert!(is_sealed || sealed.unwrap_err().to_string().contains("was planned for"));
    }
}

#[test]
fn handover_does_not_switch_route_to_vacated_target() {
    let mut bed = LifecycleBed::new();
    let key = bed.checked.model.topology.routes().next().unwrap().key.clone();
    let with_route = MigrationSpec { routes: vec![key], ..spec(Mode::Handover, Ramp::default()) };
    bed.stage_with_spec(with_route, &[("d1", 0)], None);
    bed.act(FORCE_START).unwrap();
    bed.set_state(2, PlaceState::Draining);
    let complete = || MigrationAction::Complete { stragglers_max: 1 };
    assert_matches!(bed.act(complete()), Err(Rejection::Closed { .. }));
    bed.set_state(2, PlaceState::Active);
    bed.act(complete()).unwrap();
}

#[test]
fn source_capacity_stays_reserved_for_rollback() {
    let mut bed = LifecycleBed::new();
    let members = ["r-1", "r-2", "r-3"];
    let spec = MigrationSpec { overcommits: false, ..spec(Mode::CutOver, Ramp::default()) };
    // Allow the three members and two more devices.
    let seats = |bed: &LifecycleBed| {
        let no = bed.checked.model.topology.hub_named(&hub(0)).unwrap().no;
        bed.checked.model.hub_seats(no)
    };
    let hard = seats(&bed).taken() + 5;
    let patch = |hard| HubPatch {
        capacity_hard: Some(Some(hard)),
        capacity_soft: Some(None),
        ..HubPatch::new(hub(0))
    };
    let stamp = StampPatch { capacity_hard: Some(None), ..StampPatch::new(STAMPS[0].parse().unwrap()) };
    let patches = vec![
        (ObjectPrecondition::Any, ObjectPatch::Hub(patch(hard))),
        (ObjectPrecondition::Any, ObjectPatch::Stamp(stamp)),
    ];
    bed.propose(Command::Topology(TopologyEdit { patches, ..Default::default() })).unwrap();
    bed.stage_with_spec(spec, &members.map(|name| (name, 0)), None);
    bed.act(FORCE_START).unwrap();
    bed.try_assign("n-1", 0, None).unwrap();
    bed.try_assign("n-2", 0, None).unwrap();
    assert_matches!(bed.try_assign("n-3", 0, None), Err(Rejection::Full { reserved: 3, .. }));
    bed.act(MigrationAction::RollBack { at_once: false }).unwrap();
    let now = seats(&bed);
    assert_eq!((now.devices, now.reserved), (hard, 0));
    let source = bed.checked.model.topology.hub_named(&hub(0)).map(|hub| hub.no);
    for name in members {
        assert_eq!(bed.checked.model.device(&device(name)).unwrap().hub, source, "{name}");
    }
}

#[test]
fn member_event_with_stale_epoch_is_ignored() {
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, Ramp::default(), &["d0"], None);
    let row = |bed: &LifecycleBed| bed.checked.model.device(&device("d0")).unwrap();
    let before = row(&bed).epoch;
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Arrived, &["d0"]);
    bed.act(MigrationAction::RollBack { at_once: false }).unwrap();
    let arrived = row(&bed);
    let members = vec![(device("d0"), before)];
    let update = MemberUpdate { event: MemberEvent::Returned, evidence: EvidenceSource::Dps, members };
    // Rejecting the command and skipping the member are both correct.
    let _ = bed.act(MigrationAction::UpdateMembers(update));
    assert_eq!(row(&bed).hub, arrived.hub, "a stale event moved the device");
}

/// The device registers at the target just before the rollback, and the leader never sees it arrive.
#[test]
fn report_does_not_undo_immediate_rollback() {
    let mut bed = LifecycleBed::new();
    let spec = MigrationSpec { target: Target::Hub(hub(1)), ..spec(Mode::Handover, Ramp::default()) };
    bed.propose(Command::CreateMigration(Box::new(spec))).unwrap();
    let patch = ScopePatch {
        linked_hubs: Some([hub(0), hub(1)].into()),
        ..ScopePatch::new(SCOPES[0].parse().unwrap())
    };
    let patches = vec![(ObjectPrecondition::Any, ObjectPatch::Scope(patch))];
    bed.propose(Command::Topology(TopologyEdit { patches, ..Default::default() })).unwrap();
    let device = device("imported");
    let import = Assign {
        device: device.clone(),
        hub: Some(hub(0)),
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: Some(SCOPES[0].parse().unwrap()),
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Imported,
        evidence: EvidenceSource::Import,
    };
    bed.propose(Command::Assign(import)).unwrap();
    let members = vec![(device.clone(), WaveNo(0))];
    let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(1), members };
    for action in [MigrationAction::Stage(chunk), MigrationAction::Seal, FORCE_START] {
        bed.act(action).unwrap();
    }
    bed.record(MemberEvent::Instructed, &["imported"]);
    let registration =
        ObservedRegistration::Assigned { hub: hub(1), device: device.clone(), updated: Some(bed.now) };
    bed.act(MigrationAction::RollBack { at_once: true }).unwrap();
    bed.record(MemberEvent::Uninstructed, &["imported"]);
    bed.act(MigrationAction::Finalize { chunk: ChunkNo(0), leaves_stragglers: false }).unwrap();
    bed.act(MigrationAction::Finish).unwrap();

    let (topology, mapping) = (&bed.checked.model.topology, bed.checked.model.device(&device).unwrap());
    let case = JudgeInput {
        absent_ms: 0,
        scope: topology.scope(mapping.scope.unwrap()).unwrap(),
        device: &device,
        mapping: Some(&mapping),
        move_kind: None,
        registration: &registration,
        identities: &Identities::new(),
        twins: &Twins::new(),
        trigger: VerifyTrigger::Report,
        now: bed.now,
    };
    let verdict = judge(topology, &case);
    assert_matches!(&verdict, Verdict::Drift(drift) if drift.class == DriftClass::Pending);
}

#[test]
fn label_merge_leaves_member_in_its_migration() {
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, Ramp::default(), &["d1"], None);
    let before = bed.checked.model.device(&device("d1")).unwrap();
    let merge = Assign { hub: None, merge_labels: true, ..crate::rules::identity::labelled("d1", "new") };
    bed.checked.model.propose(&anonymous(Command::Assign(merge)), bed.now).unwrap();
    let after = bed.checked.model.device(&device("d1")).unwrap();
    assert!(after.member == before.member && after.labels != before.labels, "{after:?}");
}
