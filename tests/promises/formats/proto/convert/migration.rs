use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{
    Chunk, MIGRATION_NAME_BYTES_MAX, Member, MemberOutcome, MemberTally, MigrationChange, MigrationHead,
    MigrationSpec, Migrations, Mode, OutcomeCounts, Phase, PhaseChange, Population, ROUTES_MAX, Ramp,
    Selector, Target, WAVES_MAX, WaveSize,
};
use berth_core::{
    Capacity, DeviceId, Epoch, Evidence, EvidenceSource, Hub, HubName, HubNo, LabelSetNo, Labels, Mapping,
    MigrationAction, MigrationNo, Origin, PlaceState, Registration, Revision, RouteKey, Stamp, StampName,
    StampNo, Status, Tier, Timestamp, Topology, TopologyChange, WaveNo,
};
use berth_proto::convert::*;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::migration_place::Place;
use berth_proto::v1::migration_spec::Population as PopulationMessage;
use berth_proto::v1::wave_size::Size;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use crate::formats::proto::disk::migration::ramp;

fn place() -> impl Strategy<Value = v1::MigrationPlace> {
    let place =
        prop_oneof!["[a-z]{1,9}\\.example".prop_map(Place::Hub), "[a-zA-Z0-9-]{1,9}".prop_map(Place::Stamp)];
    place.prop_map(|place| v1::MigrationPlace { place: Some(place) })
}

fn selector() -> impl Strategy<Value = v1::DeviceSelector> {
    let names = ("([a-z]{1,9}\\.example)?", "[a-z0-9-]{0,9}", "[0-9a-z]{0,9}");
    let labels = btree_map("[a-z]{1,9}", "[ -~]{0,9}", 0..4);
    (names, labels, 0..=5i32, 0..=10_000u32, any::<bool>()).prop_map(
        |((hub, stamp, scope), labels, status, basis_points, everything)| v1::DeviceSelector {
            hub,
            stamp,
            scope,
            labels,
            status,
            basis_points,
            everything,
        },
    )
}

fn traffic_step() -> impl Strategy<Value = v1::TrafficStep> {
    let change = prop_oneof![
        (1..=1_000u32).prop_map(|weight| (Some(weight), None)),
        any::<bool>().prop_map(|enabled| (None, Some(enabled))),
        (1..=1_000u32, any::<bool>()).prop_map(|(weight, enabled)| (Some(weight), Some(enabled))),
    ];
    ("[a-z]{1,9}", 1..=3i32, "[A-Z().]{0,9}[a-z]", change).prop_map(
        |(profile, kind, endpoint, (weight, enabled))| v1::TrafficStep {
            subscription: "sub".to_owned(),
            resource_group: "group".to_owned(),
            profile,
            kind,
            endpoint,
            weight,
            enabled,
        },
    )
}

fn spec() -> impl Strategy<Value = v1::MigrationSpec> {
    let population = prop_oneof![
        Just(PopulationMessage::Listed(v1::ListedPopulation {})),
        selector().prop_map(PopulationMessage::Selector)
    ];
    let size = prop_oneof![
        any::<u64>().prop_map(Size::Devices),
        (1..=10_000u32).prop_map(Size::BasisPoints),
        Just(Size::Rest(v1::WaveRest {}))
    ];
    let waves = vec(size.prop_map(|size| v1::WaveSize { size: Some(size) }), 1..5);
    let routes = vec("[a-z]{1,9}\\.example", 0..4);
    let flags = any::<[bool; 3]>();
    (1..=2i32, population, place(), waves, (routes, vec(traffic_step(), 0..4)), flags, ramp()).prop_map(
        |(mode, population, target, waves, lists, [cordon_source, overcommit, automatic], ramp)| {
            let (routes, traffic) = lists;
            v1::MigrationSpec {
                mode,
                target: Some(target),
                waves,
                routes,
                cordon_source,
                overcommit,
                automatic,
                source_lost: cordon_source,
                ramp: (ramp != Ramp::default()).then(|| ramp_message(&ramp)),
                traffic,
                population: Some(population),
                accept: Vec::new(),
            }
        },
    )
}

proptest! {
    #[test]
    fn spec_round_trips(spec in spec(), name in "[ -~äß]{0,40}") {
        let parsed = migration_spec_from(&name, Some(spec.clone())).unwrap();
        prop_assert_eq!(&parsed.name, &name);
        prop_assert_eq!(migration_spec_message(&parsed), spec);
    }

    #[test]
    fn resource_name_round_trips(no in 1..=u32::MAX, text in "(migrations/)?.{0,12}") {
        prop_assert_eq!(migration_no(&migration_name(MigrationNo(no))), Ok(MigrationNo(no)));
        if let Ok(no) = migration_no(&text) {
            prop_assert_eq!(migration_name(no), text);
        }
    }
}

#[test]
fn malformed_resource_names_are_rejected() {
    for name in
        ["", "17", "migrations/", "migrations/0", "migrations/017", "migrations/+1", "migrations/4294967296"]
    {
        let problem = migration_no(name).unwrap_err();
        assert!(problem.contains(name) && problem.contains("migrations/17"), "{problem}");
    }
    let error = step_from("hubs/1", 0, MigrationAction::Seal).unwrap_err().to_string();
    assert!(error.starts_with("name: "), "{error}");
    let step = step_from("migrations/3", 0, MigrationAction::Seal).unwrap();
    assert_eq!((step.migration, step.expected), (MigrationNo(3), None));
    assert_eq!(step_from("migrations/3", 9, MigrationAction::Seal).unwrap().expected, Some(Revision(9)));
}

fn violated_fields(error: ApiError) -> Vec<String> {
    let ApiError::Invalid(violations) = error else { panic!("{error:?}") };
    violations.into_iter().map(|violation| violation.field).collect()
}

#[test]
fn invalid_spec_reports_every_field() {
    let wave = |size| v1::WaveSize { size };
    let selector = v1::DeviceSelector {
        hub: "bad name".to_owned(),
        scope: "0ne-1".to_owned(),
        status: 99,
        basis_points: 10_001,
        labels: [("ä".to_owned(), String::new())].into(),
        ..v1::DeviceSelector::default()
    };
    let spec = v1::MigrationSpec {
        mode: 9,
        population: Some(PopulationMessage::Selector(selector)),
        target: None,
        waves: vec![wave(Some(Size::Devices(1))), wave(None), wave(Some(Size::BasisPoints(0)))],
        routes: vec!["ok.example".to_owned(), "not ok".to_owned()],
        ..v1::MigrationSpec::default()
    };
    let error = migration_spec_from(&"x".repeat(129), Some(spec)).unwrap_err();
    assert!(error.to_string().contains("129"), "{error}");
    let expected = [
        "display_name",
        "spec.mode",
        "spec.selector.hub",
        "spec.selector.scope",
        "spec.selector.labels",
        "spec.selector.status",
        "spec.selector.basis_points",
        "spec.target",
        "spec.waves[1]",
        "spec.waves[2]",
        "spec.routes[1]",
    ];
    assert_eq!(violated_fields(error), expected);
    let empty = migration_spec_from("a\nb", Some(v1::MigrationSpec::default())).unwrap_err();
    assert_eq!(violated_fields(empty), ["display_name", "spec.population", "spec.target"]);
    assert_eq!(violated_fields(migration_spec_from("", None).unwrap_err()), ["spec"]);
}

#[test]
fn spec_defaults_and_size_limits_apply() {
    let spec = v1::MigrationSpec {
        population: Some(PopulationMessage::Listed(v1::ListedPopulation {})),
        target: Some(v1::MigrationPlace { place: Some(Place::Hub("B.Example".to_owned())) }),
        ..v1::MigrationSpec::default()
    };
    let parsed = migration_spec_from("", Some(spec.clone())).unwrap();
    assert_eq!((parsed.mode, parsed.waves.as_slice()), (Mode::Handover, [WaveSize::Rest].as_slice()));
    let many = v1::MigrationSpec { waves: vec![v1::WaveSize::default(); WAVES_MAX + 1], ..spec.clone() };
    let error = migration_spec_from("", Some(many)).unwrap_err();
    assert!(error.to_string().contains("65 waves"), "{error}");
    let routes = |keys| v1::MigrationSpec { routes: keys, ..spec.clone() };
    for keys in [vec!["k".to_owned(); ROUTES_MAX + 1], vec!["k".repeat(250); 5]] {
        assert_eq!(
            violated_fields(migration_spec_from("", Some(routes(keys))).unwrap_err()),
            ["spec.routes"]
        );
    }
}

#[test]
fn evacuation_is_cut_over_of_whole_source() {
    let hub = |name: &str| Some(v1::MigrationPlace { place: Some(Place::Hub(name.to_owned())) });
    let request = v1::EvacuateRequest {
        reason: "regional outage".to_owned(),
        source: hub("a.example"),
        target: hub("b.example"),
        routes: vec!["app.example".to_owned()],
        overcommit: true,
        ..v1::EvacuateRequest::default()
    };
    let spec = evacuation_from(&request).unwrap();
    assert_eq!(spec.name, "evacuation of a.example");
    assert_eq!((spec.mode, spec.waves.as_slice()), (Mode::CutOver, [WaveSize::Rest].as_slice()));
    assert!(spec.cordons_source && spec.overcommits && spec.is_automatic);
    let source = Selector { hub: Some(HubName::parse("a.example").unwrap()), ..Selector::default() };
    assert_eq!(spec.population, Population::Selected(source));
    let long = v1::EvacuateRequest { source: hub(&["x"; 64].join(".")), ..request.clone() };
    assert_eq!(evacuation_from(&long).unwrap().name.len(), MIGRATION_NAME_BYTES_MAX);
    let incomplete = v1::EvacuateRequest { reason: " ".to_owned(), target: None, ..request };
    assert_eq!(violated_fields(evacuation_from(&incomplete).unwrap_err()), ["reason", "target"]);
}

const A: HubNo = HubNo(1);
const B: HubNo = HubNo(2);
const NO: MigrationNo = MigrationNo(17);

fn topology() -> Topology {
    let mut topology = Topology::default();
    let stamp = Stamp {
        no: StampNo(1),
        name: StampName::parse("s").unwrap(),
        state: PlaceState::Active,
        labels: Labels::default(),
        capacity: Capacity::default(),
        app_endpoint: String::new(),
        cost: berth_core::Cost::default(),
        revision: Revision(1),
    };
    topology.apply(&TopologyChange::PutStamp(stamp));
    for (no, name) in [(A, "a.example"), (B, "b.example")] {
        let hub = Hub {
            no,
            name: HubName::parse(name).unwrap(),
            stamp: StampNo(1),
            state: PlaceState::Active,
            capacity: Capacity::default(),
            tier: Tier::Unknown,
            units: 0,
            routing: berth_core::Routing::new(),
            revision: Revision(1),
        };
        topology.apply(&TopologyChange::PutHub(hub));
    }
    topology
}

fn core_spec(mode: Mode, population: Population, waves: usize) -> MigrationSpec {
    MigrationSpec {
        name: "n".to_owned(),
        mode,
        population,
        target: Target::Hub(HubName::parse("b.example").unwrap()),
        waves: vec![WaveSize::Rest; waves],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: false,
        is_automatic: false,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    }
}

fn migrations(spec: MigrationSpec, phase: Phase, change: impl Fn(&mut MigrationHead)) -> Migrations {
    let mut migrations = Migrations::default();
    migrations.apply(&MigrationChange::Spec(NO, Arc::new(spec)));
    let mut head = migrations.get(NO).unwrap().head.clone();
    head.phase = phase;
    change(&mut head);
    migrations.apply(&MigrationChange::Head(head));
    migrations
}

fn mapping(hub: HubNo, is_instructed: bool) -> Mapping {
    let member = Member {
        migration: NO,
        wave: WaveNo(1),
        source: A,
        target: B,
        flips_seen: 0,
        is_instructed,
        is_settled: false,
        came_online: false,
        is_retired: false,
        source_origin: Origin::Placed,
    };
    Mapping {
        hub: Some(hub),
        status: Status::Assigned,
        epoch: Epoch(9),
        revision: Revision(9),
        origin: Origin::Placed,
        evidence: Evidence { source: EvidenceSource::Operator, at: Timestamp(0) },
        scope: None,
        registration: Registration::None,
        labels: LabelSetNo::EMPTY,
        member: Some(member),
        mark: None,
    }
}

#[test]
fn move_has_retry_after_only_if_hub_may_change() {
    let second = Some(Duration::from_secs(1));
    let move_in = |phase, mapping: &Mapping| {
        let migrations = migrations(core_spec(Mode::Handover, Population::Listed, 2), phase, |_| {});
        move_message(&topology(), &migrations, mapping, second).unwrap()
    };
    let staged = move_in(Phase::Moving, &mapping(A, false));
    assert_eq!(
        (staged.migration.as_str(), staged.from.as_str(), staged.to.as_str()),
        ("migrations/17", "a.example", "b.example")
    );
    assert_eq!(
        (staged.phase(), staged.retry_after, staged.returning),
        (v1::MemberPhase::Staged, None, false)
    );
    let instructed = move_in(Phase::Moving, &mapping(A, true));
    assert_eq!(instructed.phase(), v1::MemberPhase::Instructed);
    assert_eq!(instructed.retry_after.map(|after| after.seconds), Some(1));
    let arrived = move_in(Phase::Settling, &mapping(B, true));
    assert_eq!((arrived.phase(), arrived.retry_after), (v1::MemberPhase::Arrived, None));
    let returning = move_in(Phase::RollingBack, &mapping(B, true));
    assert!(returning.returning && returning.retry_after.is_some());

    let no_migrations = Migrations::default();
    assert_eq!(move_message(&topology(), &no_migrations, &mapping(A, true), second), None);
    let non_member = Mapping { member: None, ..mapping(A, false) };
    let moving = migrations(core_spec(Mode::Handover, Population::Listed, 2), Phase::Moving, |_| {});
    assert_eq!(move_message(&topology(), &moving, &non_member, second), None);
}

#[test]
fn member_has_either_phase_or_outcome() {
    let topology = topology();
    let chunk = Chunk { source: A, target: B, members: vec![(DeviceId::parse("d").unwrap(), WaveNo(1))] };
    let member_in = |phase, mapping: Option<&Mapping>, outcome| {
        let migrations = migrations(core_spec(Mode::Handover, Population::Listed, 2), phase, |_| {});
        member_message(&topology, migrations.get(NO).unwrap(), &chunk, 0, mapping, outcome).unwrap()
    };
    let active = member_in(Phase::Moving, Some(&mapping(B, true)), None);
    assert_eq!(
        (active.phase(), active.outcome()),
        (v1::MemberPhase::Arrived, v1::MemberOutcome::Unspecified)
    );
    assert_eq!((active.device_id.as_str(), active.wave, active.hub.as_str()), ("d", 1, "b.example"));
    assert_eq!(active.straggler_reason(), v1::StragglerReason::Unspecified);
    let waiting = member_in(Phase::Moving, Some(&mapping(A, false)), None);
    assert_eq!(waiting.straggler_reason(), v1::StragglerReason::NoLever, "the device has no scope");
    let finalized = Mapping { member: None, ..mapping(B, true) };
    let settled = member_in(Phase::Completed, Some(&finalized), None);
    assert_eq!(
        (settled.phase(), settled.outcome()),
        (v1::MemberPhase::Unspecified, v1::MemberOutcome::Settled)
    );
    let straggler = member_in(Phase::Completed, Some(&finalized), Some(MemberOutcome::Straggler));
    assert_eq!(straggler.outcome(), v1::MemberOutcome::Straggler);
    let removed = member_in(Phase::Moving, None, Some(MemberOutcome::Removed));
    assert_eq!((removed.outcome(), removed.hub.as_str(), removed.epoch), (v1::MemberOutcome::Removed, "", 0));
    // A device that has joined another migration is no longer a member of this one.
    let elsewhere = Member { migration: MigrationNo(18), ..mapping(B, true).member.unwrap() };
    let joined = Mapping { member: Some(elsewhere), ..mapping(B, true) };
    assert_eq!(member_in(Phase::Completed, Some(&joined), None).outcome(), v1::MemberOutcome::Settled);
    let migrations = migrations(core_spec(Mode::Handover, Population::Listed, 2), Phase::Moving, |_| {});
    assert_eq!(member_message(&topology, migrations.get(NO).unwrap(), &chunk, 1, None, None), None);
}

#[test]
fn next_steps_depend_on_phase() {
    use v1::MigrationVerb::*;
    let steps = |population, phase, change: &dyn Fn(&mut MigrationHead)| {
        let migrations = migrations(core_spec(Mode::Handover, population, 2), phase, change);
        let message = migration_message(&topology(), migrations.get(NO).unwrap());
        message.next_steps().collect::<Vec<_>>()
    };
    let listed = |phase, change: &dyn Fn(&mut MigrationHead)| steps(Population::Listed, phase, change);
    assert_eq!(listed(Phase::Planned, &|_| {}), [Stage, Cancel]);
    assert_eq!(listed(Phase::Staging, &|_| {}), [Stage, Pause, Cancel]);
    assert_eq!(listed(Phase::Staging, &|head| head.population = 1), [Stage, Seal, Pause, Cancel]);
    let selected = Population::Selected(Selector::default());
    assert_eq!(steps(selected, Phase::Staging, &|head| head.population = 1), [Pause, Cancel]);
    assert_eq!(listed(Phase::Moving, &|head| head.released = 1), [Release, Pause, RollBack]);
    assert_eq!(listed(Phase::Moving, &|head| head.released = 2), [Complete, Pause, RollBack]);
    assert_eq!(listed(Phase::Paused, &|head| head.paused_in = Some(Phase::Staging)), [Resume, Cancel]);
    assert_eq!(listed(Phase::Paused, &|head| head.paused_in = Some(Phase::Moving)), [Resume, RollBack]);
    let paused_after_last_wave =
        |head: &mut MigrationHead| (head.paused_in, head.released) = (Some(Phase::Moving), 2);
    assert_eq!(
        listed(Phase::Paused, &paused_after_last_wave),
        [Resume, Complete, RollBack],
        "all waves are released"
    );
    assert_eq!(
        listed(Phase::RollingBack, &|_| {}),
        [Complete],
        "completing abandons members that cannot return"
    );
    for phase in Phase::ALL {
        let is_ending = matches!(phase, Phase::Completing | Phase::Cancelling);
        assert_eq!(listed(*phase, &|_| {}).is_empty(), is_ending, "{phase}");
    }
}

#[test]
fn migration_counts_add_up() {
    let topology = topology();
    let mut migrations =
        migrations(core_spec(Mode::Handover, Population::Listed, 2), Phase::Moving, |head| {
            head.population = 36 + 21;
            head.released = 1;
            head.outcomes = OutcomeCounts::from_counts([1, 2, 3, 4, 0, 0, 0, 5, 6, 0, 0, 0]);
            head.switched_routes = vec![
                (RouteKey::parse("k").unwrap(), StampNo(1)),
                (RouteKey::parse("l").unwrap(), StampNo(9)),
            ];
        });
    let pointing = MemberTally::from_counts([1, 2, 3, 4, 5, 6, 7, 8]);
    let counts = berth_core::migration::PairCounts {
        active: pointing,
        finalized_at_source: 4,
        retired: MemberTally::default(),
        finalized_at_target: 5,
        failed: 0,
    };
    migrations.apply(&MigrationChange::Pair(NO, WaveNo(0), A, B, counts));
    let at = Timestamp(1_700_000_000_123);
    let change = PhaseChange {
        phase: Phase::Planned,
        revision: Revision(3),
        at,
        actor: "me".to_owned(),
        reason: "why".to_owned(),
    };
    migrations.apply(&MigrationChange::History(NO, 0, Some(change)));
    let message = migration_message(&topology, migrations.get(NO).unwrap());
    let members = message.members.unwrap();
    let outcomes = message.outcomes.unwrap();
    assert_eq!((members.staged, members.instructed, members.arrived, members.settled), (3, 7, 12, 14));
    assert_eq!(
        (outcomes.settled, outcomes.stragglers, outcomes.diverted, outcomes.changed_elsewhere),
        (1, 2 + 5 + 6, 3, 4)
    );
    assert_eq!((outcomes.not_agreed, outcomes.not_come, outcomes.not_told), (2, 5, 6));
    assert_eq!(message.population, 57);
    assert_eq!(
        message.waves.iter().map(|wave| (wave.released, wave.let_go)).collect::<Vec<_>>(),
        [(true, 9), (false, 0)]
    );
    assert_eq!(message.turned_routes.iter().map(|route| route.stamp.as_str()).collect::<Vec<_>>(), ["s", ""]);
    let time = message.history[0].time.unwrap();
    assert_eq!((time.seconds, time.nanos), (1_700_000_000, 123_000_000));
}
