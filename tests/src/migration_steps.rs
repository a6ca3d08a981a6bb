//! Proptest strategies for histories that mix migrations with other commands.
//!
//! The valid steps of a migration depend on its state. A history is therefore a list of [`Intention`]s, and
//! each is resolved to a command just before it is applied. Some commands are invalid on purpose.
//!
//! The tests of `berth-core` include this file by path. It may import only `berth_core`, `proptest` and
//! `crate::strategies`.

use berth_core::migration::{
    AbortRule, EndpointKind, EndpointSetting, Migration, MigrationSpec, Mode, Nudge, Phase, Population, Ramp,
    Rollback, SHARE_PARTS, Selector, Target, TrafficBaseline, TrafficDue, TrafficEvent, TrafficProfile,
    TrafficStep, TrafficUpdate, WaveSize,
};
use berth_core::{
    ArmName, Assign, ChunkNo, Command, DeviceId, Epoch, EvidenceSource, MemberEvent, MemberUpdate,
    MigrationAction, MigrationNo, MigrationStep, Origin, Precondition, Revision, RouteKey, StageChunk,
    Status, Timestamp, View, WaveNo,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use crate::strategies::{DEVICES, HUBS, ROUTES, STAMPS, assign, command, labels, named};

// The objects that `small_world` creates.
const INITIAL_HUBS: [&str; 4] = [HUBS[0], HUBS[1], HUBS[2], HUBS[3]];
const INITIAL_ROUTES: [&str; 1] = [ROUTES[0]];
const INITIAL_STAMPS: [&str; 2] = [STAMPS[0], STAMPS[1]];

/// Returns a command that spreads all test devices over the initial hubs.
pub fn initial_devices() -> Command {
    let placements = DEVICES.iter().zip(INITIAL_HUBS.iter().cycle());
    let assigns = placements.filter_map(|(device, hub)| {
        Some(Assign {
            device: DeviceId::parse(device).ok()?,
            hub: hub.parse().ok(),
            status: None,
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: None,
            registration: None,
            precondition: Precondition::None,
            origin: Origin::Imported,
            evidence: EvidenceSource::Import,
        })
    });
    Command::BatchAssign(assigns.collect())
}

/// A command template, resolved against the current directory.
#[derive(Debug, Clone)]
pub enum Intention {
    /// A command that does not depend on the state.
    Plain(Command),
    Create(Box<MigrationSpec>),
    /// Stages a chunk of members.
    Stage {
        migration_index: Index,
        device_indexes: Vec<Index>,
        target: Index,
        mistake: Mistake,
    },
    /// Takes a step that suits the migration's phase.
    Advance {
        migration_index: Index,
        device_indexes: Vec<Index>,
        target: Index,
    },
    /// Applies a verb regardless of the phase.
    Step {
        migration_index: Index,
        action: ActionKind,
        mistake: Mistake,
    },
    /// Records an event for some members.
    UpdateMembers {
        migration_index: Index,
        device_indexes: Vec<Index>,
        event: MemberEvent,
        evidence: EvidenceSource,
        mistake: Mistake,
    },
}

/// A verb without the arguments that depend on the migration's state.
#[derive(Debug, Clone, Copy)]
pub enum ActionKind {
    Open,
    Seal,
    Start,
    Release,
    Pause,
    Resume,
    Cancel,
    RollBack(bool),
    /// A rollback whose lookups follow the devices.
    Follow,
    Settle,
    Complete(bool),
    Fold(bool),
    Finish,
    Forget,
    Remark,
}

/// A deliberate error in a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mistake {
    None,
    /// A wrong chunk number or epoch.
    Number,
    /// A wrong expected revision.
    Etag,
    /// A migration that does not exist.
    Unknown,
}

/// Generates intentions, mostly for migrations.
pub fn intention() -> impl Strategy<Value = Intention> {
    let index = any::<Index>;
    prop_oneof![
        3 => command().prop_map(Intention::Plain),
        3 => assign().prop_map(|assign| Intention::Plain(Command::Assign(assign))),
        1 => assign().prop_map(|assign| Intention::Plain(Command::Assign(retirement(assign)))),
        4 => prop_oneof![9 => spec().boxed(), 1 => evacuation().boxed()]
            .prop_map(|spec| Intention::Create(Box::new(spec))),
        5 => (index(), vec(index(), 1..6), index(), mistake())
            .prop_map(|(migration_index, device_indexes, target, mistake)| Intention::Stage { migration_index, device_indexes, target, mistake }),
        12 => (index(), vec(index(), 1..6), index())
            .prop_map(|(migration_index, device_indexes, target)| Intention::Advance { migration_index, device_indexes, target }),
        3 => (index(), action_kind(), mistake()).prop_map(|(migration_index, action, mistake)| Intention::Step { migration_index, action, mistake }),
        5 => (index(), vec(index(), 1..6), event(), select(EvidenceSource::ALL), mistake())
            .prop_map(|(migration_index, device_indexes, event, evidence, mistake)| Intention::UpdateMembers { migration_index, device_indexes, event, evidence, mistake }),
    ]
}

fn retirement(assign: Assign) -> Assign {
    Assign {
        hub: None,
        status: Some(Status::Unassigned),
        scope: None,
        registration: None,
        provenance: None,
        precondition: Precondition::None,
        evidence: EvidenceSource::Dps,
        ..assign
    }
}

/// Generates handover settings, mostly the defaults.
pub fn ramp() -> impl Strategy<Value = Ramp> {
    let shares = (option::of(0..=SHARE_PARTS), option::of((0..=SHARE_PARTS, 0..100u32)), any::<bool>());
    let abort = option::of(shares).prop_map(|abort| {
        abort.map(|(failed_parts, late, rolls_back)| AbortRule { failed_parts, late, rolls_back })
    });
    let nudge = ("[a-z .]{0,66}", any::<bool>()).prop_map(|(name, is_method)| match is_method {
        true => Nudge::Method(name),
        false => Nudge::Property(name),
    });
    let custom = (option::of(0..9u32), 0..=SHARE_PARTS, abort, option::of(nudge))
        .prop_map(|(per_minute, ready_parts, abort, nudge)| Ramp { per_minute, ready_parts, abort, nudge });
    prop_oneof![3 => Just(Ramp::default()), 1 => custom]
}

/// Generates Traffic Manager steps, mostly none. Migrations sometimes share an endpoint.
pub fn traffic() -> impl Strategy<Value = Vec<TrafficStep>> {
    let changes =
        [(Some(500), None), (None, Some(false)), (Some(1), Some(true)), (None, None), (Some(0), None)];
    let change = prop::sample::select(changes.to_vec());
    let step = (select(&["blue", "green", "red", "grey"][..]), change).prop_filter_map(
        "a legal name",
        |(endpoint, (weight, is_enabled))| {
            let name = |text| ArmName::parse(text).ok();
            let profile = TrafficProfile {
                subscription: name("sub")?,
                resource_group: name("group")?,
                profile: name("fleet")?,
            };
            let change = EndpointSetting { weight, is_enabled };
            Some(TrafficStep { profile, kind: EndpointKind::External, endpoint: name(endpoint)?, change })
        },
    );
    prop_oneof![3 => Just(Vec::new()), 1 => vec(step, 1..3)]
}

/// Generates migration specs, mostly valid ones.
pub fn spec() -> impl Strategy<Value = MigrationSpec> {
    let target = prop_oneof![
        4 => named(&INITIAL_HUBS).prop_map(Target::Hub),
        4 => named(&INITIAL_STAMPS).prop_map(Target::Stamp),
        1 => named(&HUBS).prop_map(Target::Hub),
    ];
    let waves = prop_oneof![
        4 => Just(vec![WaveSize::Rest]),
        3 => Just(vec![WaveSize::Devices(1), WaveSize::Rest]),
        2 => Just(vec![WaveSize::Devices(1), WaveSize::Parts(5_000), WaveSize::Rest]),
        1 => Just(vec![WaveSize::Rest, WaveSize::Parts(0)]),
    ];
    let mode = select(&[Mode::Handover, Mode::CutOver][..]);
    let flags = (prop::bool::weighted(0.1), prop::bool::weighted(0.15), any::<bool>());
    let routes = vec(named::<RouteKey>(&INITIAL_ROUTES), 0..2);
    (mode, population(), target, waves, (routes, traffic()), flags, ramp()).prop_map(
        |(mode, population, target, waves, lists, (cordons_source, overcommits, is_automatic), ramp)| {
            let (routes, traffic) = lists;
            let traffic = if mode == Mode::CutOver { traffic } else { Vec::new() };
            let ramp = if mode == Mode::Handover { ramp } else { Ramp::default() };
            let name = "some".to_owned();
            MigrationSpec {
                name,
                mode,
                population,
                target,
                waves,
                routes,
                traffic,
                cordons_source,
                overcommits,
                is_automatic,
                ramp,
                planned: None,
                is_source_lost: false,
                accepted: Default::default(),
            }
        },
    )
}

fn evacuation() -> impl Strategy<Value = MigrationSpec> {
    (named(&INITIAL_HUBS), spec()).prop_map(|(hub, spec)| MigrationSpec {
        mode: Mode::CutOver,
        population: Population::Selected(Selector { hub: Some(hub), ..Selector::default() }),
        waves: vec![WaveSize::Rest],
        cordons_source: true,
        is_automatic: true,
        ramp: Ramp::default(),
        ..spec
    })
}

fn population() -> impl Strategy<Value = Population> {
    let selector = (
        option::weighted(0.6, named(&INITIAL_HUBS)),
        option::weighted(0.3, named(&INITIAL_STAMPS)),
        option::weighted(0.1, labels()),
        option::weighted(0.1, 1u16..10_000),
        any::<bool>(),
    )
        .prop_map(|(hub, stamp, labels, parts, is_everything)| Selector {
            hub,
            stamp,
            scope: None,
            labels: labels.unwrap_or_default(),
            status: None,
            parts,
            is_everything,
        });
    prop_oneof![3 => Just(Population::Listed), 2 => selector.prop_map(Population::Selected)]
}

fn action_kind() -> impl Strategy<Value = ActionKind> {
    prop_oneof![
        Just(ActionKind::Open),
        Just(ActionKind::Seal),
        Just(ActionKind::Start),
        Just(ActionKind::Release),
        Just(ActionKind::Pause),
        Just(ActionKind::Resume),
        Just(ActionKind::Cancel),
        any::<bool>().prop_map(ActionKind::RollBack),
        Just(ActionKind::Follow),
        Just(ActionKind::Settle),
        any::<bool>().prop_map(ActionKind::Complete),
        any::<bool>().prop_map(ActionKind::Fold),
        Just(ActionKind::Finish),
        Just(ActionKind::Forget),
        Just(ActionKind::Remark),
    ]
}

fn mistake() -> impl Strategy<Value = Mistake> {
    prop_oneof![
        12 => Just(Mistake::None),
        1 => Just(Mistake::Number),
        1 => Just(Mistake::Etag),
        1 => Just(Mistake::Unknown),
    ]
}

fn event() -> impl Strategy<Value = MemberEvent> {
    prop_oneof![
        3 => Just(MemberEvent::Instructed),
        1 => Just(MemberEvent::Uninstructed),
        4 => Just(MemberEvent::Arrived),
        2 => Just(MemberEvent::Returned),
        4 => Just(MemberEvent::Settled),
        1 => Just(MemberEvent::Online),
        1 => Just(MemberEvent::Unsettled),
    ]
}

/// Builds the command for an intention from the current state.
pub fn resolve_intention(view: &impl View, intention: &Intention) -> Command {
    match intention {
        Intention::Plain(command) => command.clone(),
        Intention::Create(spec) => Command::CreateMigration(spec.clone()),
        Intention::Stage { migration_index, device_indexes, target, mistake } => {
            let can_stage = |m: &Migration| matches!(m.head.phase, Phase::Planned | Phase::Staging);
            let migration = pick_migration(view, migration_index, can_stage);
            let chunk = migration.map_or(0, |m| m.head.chunks);
            let staged = stage(
                view,
                migration,
                device_indexes,
                target,
                chunk + u32::from(*mistake == Mistake::Number),
            );
            step(migration, *mistake, MigrationAction::Stage(staged))
        }
        Intention::Advance { migration_index, device_indexes, target } => {
            let migration = pick_migration(view, migration_index, |m| !m.head.phase.is_terminal());
            let action = match migration {
                Some(m) if m.head.phase == Phase::Planned => {
                    MigrationAction::Stage(stage(view, migration, device_indexes, target, m.head.chunks))
                }
                Some(m) => match (next_event(m), next_traffic_event(m)) {
                    (Some(event), _) => MigrationAction::UpdateMembers(event_for_all_devices(view, event)),
                    (None, Some(traffic_update)) => MigrationAction::Traffic(traffic_update),
                    (None, None) => build_action(m, next_action(m)),
                },
                None => MigrationAction::Seal,
            };
            step(migration, Mistake::None, action)
        }
        Intention::Step { migration_index, action, mistake } => {
            let migration = pick_migration(view, migration_index, |_| true);
            let action = match migration {
                Some(migration) => build_action(migration, *action),
                None => MigrationAction::Start { accepts_no_lever: false },
            };
            step(migration, *mistake, action)
        }
        Intention::UpdateMembers { migration_index, device_indexes, event, evidence, mistake } => {
            let migration = pick_migration(view, migration_index, |m| !m.head.phase.is_terminal());
            let epoch_offset = u64::from(*mistake == Mistake::Number);
            let members = devices(device_indexes).into_iter().map(|device| {
                let epoch = view.device(&device).map_or(Epoch(7), |mapping| mapping.epoch);
                (device, Epoch(epoch.0 + epoch_offset))
            });
            let update = MemberUpdate { event: *event, evidence: *evidence, members: members.collect() };
            step(migration, *mistake, MigrationAction::UpdateMembers(update))
        }
    }
}

fn pick_migration<'v>(
    view: &'v impl View,
    migration_index: &Index,
    filter: impl Fn(&Migration) -> bool,
) -> Option<&'v Migration> {
    let candidates: Vec<&Migration> = view.migrations().iter().filter(|m| filter(m)).collect();
    if candidates.is_empty() {
        view.migrations().iter().last()
    } else {
        Some(*migration_index.get(&candidates))
    }
}

fn step(migration: Option<&Migration>, mistake: Mistake, action: MigrationAction) -> Command {
    let no = migration.map_or(MigrationNo(1), |m| m.head.no);
    let revision = migration.map_or(Revision(1), |m| m.head.revision);
    let expected = match mistake {
        Mistake::Etag => Some(Revision(revision.0 + 1)),
        _ => Some(revision).filter(|revision| revision.0 % 2 == 0),
    };
    let migration = if mistake == Mistake::Unknown { MigrationNo(no.0 + 90) } else { no };
    Command::Migration(MigrationStep { migration, expected, action })
}

fn devices(device_indexes: &[Index]) -> Vec<DeviceId> {
    device_indexes.iter().filter_map(|index| DeviceId::parse(index.get::<&str>(&DEVICES)).ok()).collect()
}

/// Builds a chunk from the selected devices that share the first one's hub.
fn stage(
    view: &impl View,
    migration: Option<&Migration>,
    device_indexes: &[Index],
    target: &Index,
    chunk: u32,
) -> StageChunk {
    let topology = view.topology();
    let ids = devices(device_indexes);
    let source = ids.iter().find_map(|device| view.device(device)?.hub);
    let hubs: Vec<_> = topology.hubs().collect();
    let candidates: Vec<_> = hubs
        .iter()
        .filter(|hub| migration.is_some_and(|m| m.spec.target.includes(topology, hub.no)))
        .collect();
    let fallback = HUBS.first().and_then(|name| name.parse().ok());
    let target = match candidates.is_empty() {
        true => fallback.clone(),
        false => Some(target.get(&candidates).name.clone()),
    };
    let waves = migration.map_or(1, |m| m.waves.len());
    let on_source = ids.iter().filter(|device| view.device(device).and_then(|m| m.hub) == source);
    let members = on_source
        .enumerate()
        .map(|(index, device)| (device.clone(), WaveNo(u16::try_from(index % waves).unwrap_or_default())));
    let members = members.collect();
    let source = source.and_then(|no| topology.hub(no)).map(|hub| hub.name.clone());
    #[allow(clippy::expect_used, reason = "fixture names are valid")]
    let named = |name: Option<_>| name.or_else(|| fallback.clone()).expect("a legal name");
    StageChunk { chunk: ChunkNo(chunk), source: named(source), target: named(target), members }
}

/// Picks a member event that the leader could record next. The revision serves as the random number.
fn next_event(migration: &Migration) -> Option<MemberEvent> {
    if migration.is_completing_retired() {
        return Some(MemberEvent::Settled);
    }
    let event = match migration.head.revision.0 % 6 {
        0 => MemberEvent::Instructed,
        1 => MemberEvent::Arrived,
        2 => MemberEvent::Settled,
        3 => MemberEvent::Online,
        _ => return None,
    };
    matches!(migration.head.phase, Phase::Moving | Phase::Settling).then_some(event)
}

/// Picks an event for the next Traffic Manager step. It is sometimes missing or out of order.
pub fn next_traffic_event(migration: &Migration) -> Option<TrafficUpdate> {
    let chance = migration.head.revision.0;
    let now = if chance.is_multiple_of(11) { Timestamp(0) } else { Timestamp(u64::MAX) };
    let (step, is_rollback) = match migration.traffic_due(now)? {
        TrafficDue::Apply(step) => (step, false),
        TrafficDue::Restore(step) => (step, true),
        TrafficDue::WaitUntil(_) => return None,
    };
    let setting = EndpointSetting { weight: Some(5), is_enabled: Some(true) };
    let ttl_seconds = u32::try_from(chance % 6).unwrap_or(0);
    let event = match (is_rollback, chance % 7) {
        (_, 0) => return None,
        (_, 1) => TrafficEvent::Failed("ARM is unavailable".to_owned()),
        (false, 2..=4) => TrafficEvent::Done,
        (false, _) => TrafficEvent::Intended(TrafficBaseline { setting, ttl_seconds }),
        (true, 2) => TrafficEvent::LeftAlone("changed externally".to_owned()),
        (true, 3..=4) => TrafficEvent::Returning,
        (true, _) => TrafficEvent::Returned,
    };
    Some(TrafficUpdate { step, event })
}

fn event_for_all_devices(view: &impl View, event: MemberEvent) -> MemberUpdate {
    let devices = DEVICES.iter().filter_map(|device| DeviceId::parse(device).ok());
    let members = devices.filter_map(|device| Some((device.clone(), view.device(&device)?.epoch)));
    MemberUpdate { event, evidence: EvidenceSource::Dps, members: members.collect() }
}

/// Picks a verb that suits the migration's phase.
fn next_action(migration: &Migration) -> ActionKind {
    let head = &migration.head;
    let one_in = |n: u64| head.revision.0.is_multiple_of(n);
    let abandons_rollback = head.phase == Phase::RollingBack && !head.leaves_stragglers && one_in(7);
    let finalize_or =
        |last| if head.finalized_chunks < head.chunks { ActionKind::Fold(one_in(2)) } else { last };
    match head.phase {
        Phase::Moving | Phase::Settling if one_in(4) => ActionKind::RollBack(one_in(8)),
        Phase::Moving | Phase::Settling if one_in(7) => ActionKind::Follow,
        Phase::Planned | Phase::Staging => ActionKind::Seal,
        // Covers a cancellation that must revert the enrollment updates of earlier migrations.
        Phase::Staged if migration.tally().instructed() > 0 && one_in(2) => ActionKind::Cancel,
        Phase::Staged => ActionKind::Start,
        Phase::Moving if usize::from(head.released) < migration.waves.len() => ActionKind::Release,
        Phase::Moving => ActionKind::Settle,
        Phase::Paused => ActionKind::Resume,
        Phase::Settling => ActionKind::Complete(!one_in(3) && !one_in(2)),
        Phase::RollingBack if abandons_rollback => ActionKind::Complete(true),
        Phase::Completing | Phase::RollingBack | Phase::Cancelling => finalize_or(ActionKind::Finish),
        Phase::Completed | Phase::RolledBack | Phase::Cancelled => ActionKind::Forget,
    }
}

fn build_action(migration: &Migration, kind: ActionKind) -> MigrationAction {
    match kind {
        ActionKind::Open => MigrationAction::BeginStaging,
        ActionKind::Seal => MigrationAction::Seal,
        ActionKind::Start => {
            MigrationAction::Start { accepts_no_lever: !migration.head.revision.0.is_multiple_of(3) }
        }
        ActionKind::Release => MigrationAction::Release(WaveNo(migration.head.released)),
        ActionKind::Pause => MigrationAction::Pause,
        ActionKind::Resume => MigrationAction::Resume,
        ActionKind::Cancel => MigrationAction::Cancel,
        ActionKind::RollBack(at_once) => MigrationAction::RollBack { at_once },
        ActionKind::Follow => MigrationAction::Return(Rollback { follows: true, ..Rollback::default() }),
        ActionKind::Settle => MigrationAction::Settle,
        ActionKind::Complete(all) => {
            MigrationAction::Complete { stragglers_max: if all { u64::MAX } else { 0 } }
        }
        ActionKind::Fold(leaves_stragglers) => {
            MigrationAction::Finalize { chunk: ChunkNo(migration.head.finalized_chunks), leaves_stragglers }
        }
        ActionKind::Finish => MigrationAction::Finish,
        ActionKind::Forget => MigrationAction::Forget,
        ActionKind::Remark => MigrationAction::Remark,
    }
}
