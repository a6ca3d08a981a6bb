//! Plans: who is told to be a member, and where seats are told to be, is what staging makes of it, device by device.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::limits::{DPS_OPERATIONS_PER_MINUTE, QuotaConfig};
use berth_core::migration::{
    Conflict, CostChange, LimitKind, MigrationSpec, Mode, Plan, Planner, Population, Ramp, Selector, Source,
    Target, WaveCursor, WaveSize, target_for,
};
use berth_core::model::Model;
use berth_core::{
    Assign, ChunkNo, Command, Cost, DeviceId, Epoch, Evidence, EvidenceSource, Expect, HubNo, HubPatch,
    LabelSetNo, Labels, Mapping, MigrationNo, MigrationStep, ObjectKind, ObjectPatch, Origin, Precondition,
    Registration, Rejection, Remove, Revision, ScopePatch, StageChunk, StampPatch, Status, Tier, Timestamp,
    TopologyEdit, Verb, View, WaveNo,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::intentions::{Intention, inhabitants, intend, intention, spec};
use crate::strategies::{DEVICES, HUBS, NOW_FIRST, SCOPES, anonymous, small_world};

/// Nobody in the small world.
const STRANGERS: [&str; 2] = ["nobody", "noone"];

/// A directory in which this happened.
fn lived(intentions: &[Intention]) -> Model {
    let mut model = Model::default();
    let scope = ScopePatch {
        service_host: Some("dps.example".to_owned()),
        ..ScopePatch::of(SCOPES[0].parse().unwrap())
    };
    let served = vec![(Expect::Any, ObjectPatch::Scope(scope))];
    let served = TopologyEdit { patches: served, deletes: Vec::new(), prune: false };
    let gone = Remove { device: device("d8"), precondition: Precondition::None };
    let scoped = |id: &str, scope: Option<&str>| {
        Command::Assign(Assign {
            device: device(id),
            hub: None,
            status: None,
            labels: (id == "d3")
                .then(|| Labels::parse([("iot-edge", "true"), ("iot-edge-child", "true")]).unwrap()),
            scope: scope.map(|name| name.parse().unwrap()),
            registration: None,
            precondition: Precondition::None,
            origin: Origin::Placed,
            evidence: EvidenceSource::Operator,
        })
    };
    for command in [
        Command::Topology(small_world()),
        Command::Topology(served),
        inhabitants(),
        Command::Remove(gone),
        scoped("d8", None),
        scoped("d2", Some(SCOPES[0])),
        scoped("d3", Some(SCOPES[0])),
        // No registration ID is like that.
        scoped("d#7", Some(SCOPES[0])),
    ] {
        model.propose(&anonymous(command), NOW_FIRST).unwrap();
    }
    for intention in intentions {
        let command = intend(&model, intention);
        // What is refused has changed nothing.
        let _ = model.propose(&anonymous(command), NOW_FIRST);
    }
    model
}

fn device(id: &str) -> DeviceId {
    DeviceId::parse(id).unwrap()
}

fn plan(model: &Model, spec: &MigrationSpec, listed: &[DeviceId]) -> Result<Plan, Rejection> {
    let mut planner = Planner::new(model, spec.clone())?;
    let all: Vec<DeviceId> = match spec.population {
        Population::Listed => listed.to_vec(),
        Population::Selected(_) => model.devices.keys().cloned().collect(),
    };
    for device in &all {
        let mapping = model.device(device);
        let labels = mapping.as_ref().and_then(|mapping| model.label_set(mapping.labels));
        planner.add(&model.topology, device, mapping.as_ref(), labels);
    }
    Ok(planner.finish(model))
}

/// A staging by `decide`, on a copy of a directory.
struct Staging {
    model: Model,
    no: MigrationNo,
    chunk: u32,
}

impl Staging {
    fn begin(model: &Model, spec: &MigrationSpec) -> Result<Self, Rejection> {
        let mut model = model.clone();
        let no = model.migrations.next_no();
        model.propose(&anonymous(Command::CreateMigration(Box::new(spec.clone()))), NOW_FIRST)?;
        Ok(Self { model, no, chunk: 0 })
    }

    fn take(
        &mut self,
        source: HubNo,
        target: HubNo,
        members: Vec<(DeviceId, WaveNo)>,
    ) -> Result<(), Rejection> {
        let name = |no| self.model.topology.hub(no).unwrap().name.clone();
        let chunk =
            StageChunk { chunk: ChunkNo(self.chunk), source: name(source), target: name(target), members };
        let step = MigrationStep { migration: self.no, expected: None, verb: Verb::Stage(chunk) };
        self.model.propose(&anonymous(Command::Migration(step)), NOW_FIRST)?;
        self.chunk += 1;
        Ok(())
    }

    /// Whom staging takes, seats left aside: each by itself, until it is refused. None where somebody has no hub to go to
    /// whatever its room, so that staging cannot tell.
    fn eligible(
        model: &Model,
        spec: &MigrationSpec,
        devices: &[DeviceId],
    ) -> Option<Vec<(DeviceId, Source)>> {
        let mut staging = Self::begin(model, &MigrationSpec { overcommits: true, ..spec.clone() }).unwrap();
        let mut taken = Vec::new();
        for device in devices {
            // Who is at the target already is not proposed at all.
            let Some(mapping) = staging.model.device(device) else { continue };
            let source = Source::of(&mapping).filter(|from| !spec.is_at_target(&model.topology, from.hub));
            let Some(source) = source else { continue };
            let (target, _) = target_for(&staging.model, &staging.spec(), source)?;
            if staging.take(source.hub, target, vec![(device.clone(), WaveNo(0))]).is_ok() {
                taken.push((device.clone(), source));
            }
        }
        Some(taken)
    }

    fn spec(&self) -> MigrationSpec {
        MigrationSpec::clone(&self.model.migrations.get(self.no).unwrap().spec)
    }
}

/// Members by wave, source and target after staging them hub by hub, and how many found no seat.
fn seated(
    model: &Model,
    spec: &MigrationSpec,
    members: &[(DeviceId, Source)],
) -> (BTreeMap<(WaveNo, HubNo, HubNo), u64>, u64) {
    let mut staging = Staging::begin(model, spec).unwrap();
    let (mut waves, mut waiting) = (WaveCursor::new(spec), BTreeMap::<Source, Vec<_>>::new());
    for (device, source) in members {
        waiting.entry(*source).or_default().push((device.clone(), waves.place(device)));
    }
    let (mut seated, mut unseated) = (BTreeMap::new(), 0);
    for (source, mut left) in waiting {
        // Waves go first to last where not all have room.
        left.sort_by_key(|(_, wave)| *wave);
        while !left.is_empty() {
            let Some((target, room)) = target_for(&staging.model, spec, source) else { break };
            let rest = left.split_off(left.len().min(usize::try_from(room).unwrap_or(usize::MAX)));
            for (_, wave) in &left {
                *seated.entry((*wave, source.hub, target)).or_default() += 1;
            }
            staging.take(source.hub, target, std::mem::replace(&mut left, rest)).expect("there is room");
        }
        unseated += left.len() as u64;
    }
    (seated, unseated)
}

fn check(model: &Model, spec: &MigrationSpec, listed: &[DeviceId]) -> Option<Plan> {
    let before = model.clone();
    let planned = plan(model, spec, listed);
    assert_eq!(&before, model, "a plan writes nothing");
    let refused = Staging::begin(model, spec).err();
    let plan = match planned {
        Ok(plan) => plan,
        Err(rejection) => {
            assert_eq!(Some(rejection), refused, "a plan is refused as its migration would be");
            return None;
        }
    };
    assert_eq!(refused, None, "what can be planned can be written down");
    let all: Vec<DeviceId> = match spec.population {
        Population::Listed => listed.to_vec(),
        Population::Selected(_) => model.devices.keys().cloned().collect(),
    };
    let eligible = Staging::eligible(model, spec, &all)?;
    assert_eq!(plan.members, eligible.len() as u64, "members are those that staging takes: {plan:?}");
    let (seated, unseated) = seated(model, spec, &eligible);
    assert_eq!(plan.with_conflict(Conflict::NoSeat), unseated, "who finds no seat: {plan:?}");
    let mut pairs = BTreeMap::new();
    for ((_, source, target), devices) in &seated {
        let name = |no: &HubNo| model.topology.hub(*no).unwrap().name.clone();
        *pairs.entry((name(source), name(target))).or_insert(0) += devices;
    }
    let planned: BTreeMap<_, _> =
        plan.pairs.iter().map(|p| ((p.source.clone(), p.target.clone()), p.devices)).collect();
    assert_eq!(planned, pairs, "seats are where staging finds them");
    assert_eq!(plan.obstacles.is_empty(), unseated == 0 && plan.members > 0, "{:?}", plan.obstacles);
    check_sums(model, spec, listed, &plan);
    Some(plan)
}

/// What a plan says adds up, whoever is a member.
fn check_sums(model: &Model, spec: &MigrationSpec, listed: &[DeviceId], plan: &Plan) {
    let excluded: u64 =
        plan.conflicts.iter().filter(|(c, _)| c.excludes()).map(|(_, found)| found.devices).sum();
    assert_eq!(plan.asked, plan.members + excluded, "each is a member, or has one reason not to be");
    if spec.population == Population::Listed {
        assert_eq!(plan.asked, listed.len() as u64);
        let different: BTreeSet<_> = listed.iter().collect();
        let repeated = listed.len() - different.len();
        assert_eq!(plan.with_conflict(Conflict::Repeated), repeated as u64);
        let unknown = different.iter().filter(|device| model.device(device).is_none()).count();
        assert_eq!(plan.with_conflict(Conflict::Unknown), unknown as u64);
    }
    for found in plan.conflicts.values() {
        assert!(found.devices > 0 && found.samples.len() as u64 == found.devices.min(10));
    }
    assert_eq!(plan.waves.iter().map(|wave| wave.devices).sum::<u64>(), plan.members);
    assert_eq!(plan.waves.len(), spec.waves.len());
    assert_eq!(plan.takes_ms, plan.waves.iter().map(|wave| wave.takes_ms).sum::<u64>());
    assert!(plan.limits.is_sorted_by_key(|limit| std::cmp::Reverse(limit.takes_ms)));
    assert!(plan.limits.iter().all(|limit| limit.units > 0 && !limit.arithmetic.is_empty()));
    let longest = plan.limits.first().map_or(0, |limit| limit.takes_ms);
    assert!(longest <= plan.takes_ms, "a limit binds at least its own time");
    let needed = |kind| plan.seats.iter().filter(|p| p.kind == kind).map(|p| p.needed).sum::<u64>();
    match &spec.target {
        // Some may have their seats there already, kept by the migrations that they leave.
        _ if spec.is_evacuation() => assert!(needed(ObjectKind::Stamp) <= plan.members),
        Target::Hub(_) => assert_eq!(needed(ObjectKind::Hub), plan.members),
        Target::Stamp(name) => {
            // Who is only to leave its hub has its seat at the stamp.
            let source = match &spec.population {
                Population::Selected(selector) => selector.hub.as_ref(),
                Population::Listed => None,
            };
            let source = source.and_then(|hub| model.topology.hub_named(hub));
            let stamp = source.and_then(|hub| model.topology.stamp(hub.stamp));
            let stays = stamp.is_some_and(|stamp| stamp.name == *name);
            assert_eq!(needed(ObjectKind::Stamp), if stays { 0 } else { plan.members });
        }
    }
}

fn lists() -> impl Strategy<Value = Vec<DeviceId>> {
    let all = [DEVICES.as_slice(), STRANGERS.as_slice()].concat();
    vec(select(all).prop_map(device), 0..24)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    /// Eligible are exactly those whom staging takes, and seats are found or lacking where staging finds or lacks them.
    #[test]
    fn a_plan_is_what_staging_makes_of_it(
        intentions in vec(intention(), 0..40),
        spec in spec(),
        listed in lists(),
    ) {
        check(&lived(&intentions), &spec, &listed);
    }
}

/// The strategies reach what they are meant to reach.
#[test]
fn plans_meet_every_conflict() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut met = BTreeMap::<Conflict, u64>::new();
    let strategy = (vec(intention(), 0..40), spec(), lists());
    for _ in 0..800 {
        let (intentions, spec, listed) = strategy.new_tree(&mut runner).unwrap().current();
        let Some(plan) = check(&lived(&intentions), &spec, &listed) else { continue };
        for (conflict, found) in plan.conflicts {
            *met.entry(conflict).or_default() += found.devices;
        }
    }
    let missing: Vec<_> = Conflict::ALL.iter().filter(|conflict| !met.contains_key(conflict)).collect();
    assert!(missing.is_empty(), "{missing:?} of {met:?}");
}

/// Two stamps of one hub each, one scope, and figures of cost.
fn two_stamps(target: HubPatch) -> Model {
    let mut model = Model::default();
    let stamp = |name: &str, micros| {
        let cost = Cost { currency: "EUR".to_owned(), fixed_micros: 5, per_device_micros: micros };
        let patch = StampPatch { cost: Some(cost), ..StampPatch::of(name.parse().unwrap()) };
        (Expect::Any, ObjectPatch::Stamp(patch))
    };
    let source = HubPatch {
        stamp: Some("old".parse().unwrap()),
        tier: Some(Tier::S2),
        units: Some(50),
        ..HubPatch::of("a.example".parse().unwrap())
    };
    let scope = ScopePatch {
        service_host: Some("dps.example".to_owned()),
        linked_hubs: Some(vec!["a.example".parse().unwrap(), "b.example".parse().unwrap()]),
        budget_percent: Some(60),
        ..ScopePatch::of("0ne1".parse().unwrap())
    };
    let patches = vec![
        stamp("old", 3_000_000),
        stamp("new", 1_000_000),
        (Expect::Any, ObjectPatch::Hub(source)),
        (Expect::Any, ObjectPatch::Hub(HubPatch { stamp: Some("new".parse().unwrap()), ..target })),
        (Expect::Any, ObjectPatch::Scope(scope)),
    ];
    let edit = TopologyEdit { patches, deletes: Vec::new(), prune: false };
    model.propose(&anonymous(Command::Topology(edit)), NOW_FIRST).unwrap();
    model
}

fn target(tier: Tier, units: u32) -> HubPatch {
    HubPatch { tier: Some(tier), units: Some(units), ..HubPatch::of("b.example".parse().unwrap()) }
}

fn plan_of(model: &Model, waves: Vec<WaveSize>, devices: u64) -> Plan {
    plan_with(model, waves, devices, Ramp::default(), QuotaConfig::default())
}

/// A plan for so many devices that are all alike.
fn plan_with(model: &Model, waves: Vec<WaveSize>, devices: u64, ramp: Ramp, quotas: QuotaConfig) -> Plan {
    let spec = MigrationSpec {
        name: String::new(),
        mode: Mode::Handover,
        population: Population::Listed,
        target: Target::Hub("b.example".parse().unwrap()),
        waves,
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: false,
        is_automatic: false,
        ramp,
        planned: None,
    };
    let topology = &model.topology;
    let mapping = Mapping {
        hub: topology.hub_named(&"a.example".parse().unwrap()).map(|hub| hub.no),
        status: Status::Assigned,
        epoch: Epoch(1),
        revision: Revision(1),
        origin: Origin::Imported,
        evidence: Evidence { source: EvidenceSource::Import, at: Timestamp(0) },
        scope: topology.scope_named(&"0ne1".parse().unwrap()).map(|scope| scope.no),
        registration: Registration::SameAsDevice,
        labels: LabelSetNo::EMPTY,
        member: None,
    };
    let mut planner = Planner::new(model, spec).unwrap().with_quotas(quotas);
    for no in 0..devices {
        planner.add(topology, &device(&format!("d{no}")), Some(&mapping), None);
    }
    planner.finish(model)
}

fn limit(plan: &Plan, kind: LimitKind) -> (u64, u64, u64) {
    let limit = plan.limits.iter().find(|limit| limit.kind == kind).unwrap();
    (limit.units, limit.per_minute, limit.takes_ms)
}

#[test]
fn operations_are_counted_as_they_will_be_sent() {
    let model = two_stamps(target(Tier::S3, 1));
    let plan = plan_of(&model, vec![WaveSize::Rest], 25_000);
    // Read, keys, arrival, a tenth of a write. Registrations have their own limit.
    assert_eq!(limit(&plan, LimitKind::ScopeRegistrations), (25_000, 600, 2_500_000));
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (77_500, 600, 7_750_000));
    assert_eq!(limit(&plan, LimitKind::ScopeQuota), (77_500, DPS_OPERATIONS_PER_MINUTE, 4_650_000));
    assert_eq!(limit(&plan, LimitKind::HubConnections), (25_000, 360_000, 4_167));
    assert_eq!((plan.limits[0].kind, plan.takes_ms), (LimitKind::ScopeShare, 7_750_000));
    assert_eq!(
        plan.limits[0].arithmetic,
        [
            "25,000 devices × 3 (enrollment read, keys read, arrival read) + 1 write for every 10 of them = 77,500 operations",
            "60 % of 1,000 a minute, Berth's share, = 600 a minute: 2 h 9 min",
        ]
    );
    assert_eq!(plan.costs, [CostChange { currency: "EUR".to_owned(), micros: -50_000_000_000 }]);
    assert!(plan.warnings[0].contains("up to 50 for each of 25,000 devices"), "{:?}", plan.warnings);

    // Bulks are of ten, and each wave ends with its own.
    let waves = vec![WaveSize::Devices(15), WaveSize::Rest];
    let plan = plan_of(&model, waves, 30);
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (2 * (45 + 2), 600, 2 * 4_700));
    assert_eq!(plan.waves.iter().map(|wave| wave.takes_ms).collect::<Vec<_>>(), [4_700, 4_700]);

    // Where Azure has raised its quotas all goes faster, but not faster than the migration itself says.
    let ramp = Ramp { per_minute: Some(20_000), ..Ramp::default() };
    let plan = plan_with(
        &model,
        vec![WaveSize::Rest],
        25_000,
        ramp,
        QuotaConfig { factor: 100, ..Default::default() },
    );
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (77_500, 60_000, 77_500));
    assert_eq!(limit(&plan, LimitKind::Rate), (25_000, 20_000, 75_000));
    let ramp = Ramp { per_minute: Some(5_000), ..Ramp::default() };
    let plan = plan_with(
        &model,
        vec![WaveSize::Rest],
        25_000,
        ramp,
        QuotaConfig { factor: 100, ..Default::default() },
    );
    assert_eq!((plan.limits[0].kind, plan.takes_ms), (LimitKind::Rate, 300_000));
}

#[test]
fn each_quota_is_raised_separately() {
    let model = two_stamps(target(Tier::S1, 1));
    let slowest = |quotas: &QuotaConfig| {
        let plan = plan_with(&model, vec![WaveSize::Rest], 100, Ramp::default(), quotas.clone());
        (plan.limits[0].kind, plan.limits[0].per_minute)
    };
    let mut quotas = QuotaConfig::default();
    quotas.operations.insert("0ne1".parse().unwrap(), 5_000);
    assert_eq!(slowest(&quotas), (LimitKind::HubRegistry, 100));
    quotas.hub_factors.insert("b.example".parse().unwrap(), 20);
    assert_eq!(slowest(&quotas), (LimitKind::ScopeRegistrations, 600));
    quotas.registrations.insert("0ne1".parse().unwrap(), 5_000);
    assert_eq!(slowest(&quotas), (LimitKind::ScopeShare, 3_000));
    quotas.factor = 100;
    assert_eq!(slowest(&quotas), (LimitKind::ScopeShare, 3_000), "explicit figures override the factor");
}

#[test]
fn the_narrowest_place_binds() {
    for (tier, units, binding, takes_ms) in [
        // A hundred identities a minute, where Berth could have 1,500 devices follow in ten.
        (Tier::S1, 1, LimitKind::HubRegistry, 900_000),
        (Tier::S2, 3, LimitKind::ScopeShare, 465_000),
        (Tier::Unknown, 0, LimitKind::HubRegistry, 900_000),
    ] {
        let model = two_stamps(target(tier, units.max(1)));
        let plan = plan_of(&model, vec![WaveSize::Rest], 1_500);
        assert_eq!((plan.limits[0].kind, plan.takes_ms), (binding, takes_ms), "{tier} {units}");
        let said = plan.limits[0].arithmetic.join(" ").contains("tier not told");
        assert_eq!(said, tier == Tier::Unknown, "{:?}", plan.limits[0].arithmetic);
    }
}

#[test]
fn who_lacks_seats_and_why_is_said_with_figures() {
    let tight =
        HubPatch { capacity_soft: Some(Some(5)), capacity_hard: Some(Some(7)), ..target(Tier::S1, 1) };
    let plan = plan_of(&two_stamps(tight), vec![WaveSize::Rest], 12);
    assert_eq!((plan.members, plan.with_conflict(Conflict::NoSeat)), (12, 5));
    assert_eq!(plan.conflicts[&Conflict::NoSeat].samples[0].device, device("d7"), "the last to come");
    let Rejection::Full { name, asked, used, reserved, hard, .. } = &plan.obstacles[0] else {
        panic!("{:?}", plan.obstacles)
    };
    assert_eq!((name.as_str(), *asked, *used, *reserved, *hard), ("b.example", 12, 0, 0, 7));
    assert!(
        plan.warnings.iter().any(|warning| warning.contains("soft capacity: 12 of 5")),
        "{:?}",
        plan.warnings
    );
}

/// A move of all that is on one hub to another place.
fn emptying(hub: &str, target: Target) -> MigrationSpec {
    MigrationSpec {
        name: String::new(),
        mode: Mode::CutOver,
        population: Population::Selected(Selector { hub: Some(hub.parse().unwrap()), ..Default::default() }),
        target,
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: true,
        overcommits: false,
        is_automatic: true,
        ramp: Ramp::default(),
        planned: None,
    }
}

#[test]
fn a_hub_is_emptied_into_its_own_stamp() {
    let model = lived(&[]);
    let alpha = Target::Stamp("alpha".parse().unwrap());
    let plan = check(&model, &emptying(HUBS[0], alpha), &[]).unwrap();
    assert!(plan.members > 0, "its devices are not there already: {plan:?}");
    assert_eq!(plan.pairs[0].target, HUBS[2].parse().unwrap(), "the other hub of the stamp");
}

#[test]
fn devices_go_where_their_provisioning_service_can_send_them() {
    let mut model = lived(&[]);
    let linked = ScopePatch {
        linked_hubs: Some(vec![HUBS[0].parse().unwrap(), HUBS[1].parse().unwrap()]),
        ..ScopePatch::of(SCOPES[0].parse().unwrap())
    };
    let patches = vec![(Expect::Any, ObjectPatch::Scope(linked))];
    let edit = TopologyEdit { patches, deletes: Vec::new(), prune: false };
    model.propose(&anonymous(Command::Topology(edit)), NOW_FIRST).unwrap();
    let no = |name: &str| model.topology.hub_named(&name.parse().unwrap()).unwrap().no;
    let scope = model.topology.scope_named(&SCOPES[0].parse().unwrap()).map(|scope| scope.no);
    let spec = emptying(HUBS[0], Target::Stamp("beta".parse().unwrap()));
    // The other hub of the stamp has more room, and is not linked.
    for (scope, wanted) in [(None, HUBS[3]), (scope, HUBS[1])] {
        let found = target_for(&model, &spec, Source { hub: no(HUBS[0]), scope, kept: None });
        assert_eq!(found.map(|(hub, _)| hub), Some(no(wanted)), "{scope:?}");
    }
}
