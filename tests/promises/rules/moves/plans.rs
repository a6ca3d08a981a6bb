//! Checks that plans match real staging, and checks their estimates.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::limits::{DPS_OPERATIONS_PER_MINUTE, QuotaConfig};
use berth_core::migration::{
    Conflict, MemberSource, MigrationSpec, Mode, Nudge, Population, Ramp, Selector, Target, WaveCursor,
    WaveSize, choose_target,
};
use berth_core::model::Model;
use berth_core::plan::{CostChange, EnrollmentMix, LimitKind, Plan, Planner};
use berth_core::{
    Assign, ChunkNo, Command, Cost, DeviceId, Epoch, Evidence, EvidenceSource, HubNo, HubPatch, LabelSetNo,
    Labels, Mapping, MigrationAction, MigrationNo, MigrationStep, ObjectKind, ObjectPatch,
    ObjectPrecondition, Origin, Precondition, Registration, Rejection, Remove, Revision, ScopePatch,
    StageChunk, StampPatch, Status, Tier, Timestamp, TopologyEdit, View, WaveNo,
};
use berth_tests::migration_steps::{Intention, initial_devices, intention, resolve_intention, spec};
use berth_tests::strategies::{DEVICES, HUBS, SCOPES, START_TIME, anonymous, small_world};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

const UNKNOWN_DEVICES: [&str; 2] = ["unknown-1", "unknown-2"];

/// Builds a directory that can produce every conflict, then applies `intentions`.
pub fn model_after(intentions: &[Intention]) -> Model {
    let mut model = Model::default();
    let scope = ScopePatch {
        service_host: Some("dps.example".to_owned()),
        ..ScopePatch::new(SCOPES[0].parse().unwrap())
    };
    let edit = vec![(ObjectPrecondition::Any, ObjectPatch::Scope(scope))];
    let edit = TopologyEdit { patches: edit, deletes: Vec::new(), prune: false };
    let remove = Remove { device: device("d8"), precondition: Precondition::None };
    let scoped = |id: &str, scope: Option<&str>| {
        Command::Assign(Assign {
            device: device(id),
            hub: None,
            status: None,
            labels: (id == "d3")
                .then(|| Labels::parse([("iot-edge", "true"), ("iot-edge-child", "true")]).unwrap()),
            merge_labels: false,
            provenance: None,
            scope: scope.map(|name| name.parse().unwrap()),
            registration: None,
            precondition: Precondition::None,
            origin: Origin::Placed,
            evidence: EvidenceSource::Operator,
        })
    };
    for command in [
        Command::Topology(small_world()),
        Command::Topology(edit),
        initial_devices(),
        Command::Remove(remove),
        scoped("d8", None),
        scoped("d2", Some(SCOPES[0])),
        scoped("d3", Some(SCOPES[0])),
        // This device ID is not a valid registration ID.
        scoped("d#7", Some(SCOPES[0])),
    ] {
        model.propose(&anonymous(command), START_TIME).unwrap();
    }
    for intention in intentions {
        let command = resolve_intention(&model, intention);
        // Rejected commands change nothing.
        let _ = model.propose(&anonymous(command), START_TIME);
    }
    model
}

fn device(id: &str) -> DeviceId {
    DeviceId::parse(id).unwrap()
}

pub fn plan(model: &Model, spec: &MigrationSpec, listed: &[DeviceId]) -> Result<Plan, Rejection> {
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

/// Stages a migration through `decide`, on a copy of the directory.
struct Staging {
    model: Model,
    no: MigrationNo,
    chunk: u32,
}

impl Staging {
    fn new(model: &Model, spec: &MigrationSpec) -> Result<Self, Rejection> {
        let mut model = model.clone();
        let no = model.migrations.next_no();
        model.propose(&anonymous(Command::CreateMigration(Box::new(spec.clone()))), START_TIME)?;
        Ok(Self { model, no, chunk: 0 })
    }

    fn stage_chunk(
        &mut self,
        source: HubNo,
        target: HubNo,
        members: Vec<(DeviceId, WaveNo)>,
    ) -> Result<(), Rejection> {
        let name = |no| self.model.topology.hub(no).unwrap().name.clone();
        let chunk =
            StageChunk { chunk: ChunkNo(self.chunk), source: name(source), target: name(target), members };
        let step =
            MigrationStep { migration: self.no, expected: None, action: MigrationAction::Stage(chunk) };
        self.model.propose(&anonymous(Command::Migration(step)), START_TIME)?;
        self.chunk += 1;
        Ok(())
    }

    /// Stages each device individually, ignoring capacity, and returns the accepted ones. Returns `None` if a
    /// device has no open target hub.
    fn eligible(
        model: &Model,
        spec: &MigrationSpec,
        devices: &[DeviceId],
    ) -> Option<Vec<(DeviceId, MemberSource)>> {
        let mut staging = Self::new(model, &MigrationSpec { overcommits: true, ..spec.clone() }).unwrap();
        let mut accepted = Vec::new();
        for device in devices {
            // Devices that are already at the target are not proposed.
            let Some(mapping) = staging.model.device(device) else { continue };
            let source = MemberSource::from_mapping(&mapping)
                .filter(|from| !spec.is_at_target(&model.topology, from.hub));
            let Some(source) = source else { continue };
            let (target, _) = choose_target(&staging.model, &staging.spec(), source)?;
            if staging.stage_chunk(source.hub, target, vec![(device.clone(), WaveNo(0))]).is_ok() {
                accepted.push((device.clone(), source));
            }
        }
        Some(accepted)
    }

    fn spec(&self) -> MigrationSpec {
        MigrationSpec::clone(&self.model.migrations.get(self.no).unwrap().spec)
    }
}

/// Stages the members. Returns their counts by wave, source and target, and the number that did not fit.
fn stage_all(
    model: &Model,
    spec: &MigrationSpec,
    members: &[(DeviceId, MemberSource)],
) -> (BTreeMap<(WaveNo, HubNo, HubNo), u64>, u64) {
    let mut staging = Staging::new(model, spec).unwrap();
    let (mut waves, mut pending) = (WaveCursor::new(spec), BTreeMap::<MemberSource, Vec<_>>::new());
    for (device, source) in members {
        pending.entry(*source).or_default().push((device.clone(), waves.assign(device)));
    }
    let (mut placed, mut unplaced) = (BTreeMap::new(), 0);
    for (source, mut remaining) in pending {
        // Earlier waves get capacity first.
        remaining.sort_by_key(|(_, wave)| *wave);
        while !remaining.is_empty() {
            let Some((target, free)) = choose_target(&staging.model, spec, source) else { break };
            let rest = remaining.split_off(remaining.len().min(usize::try_from(free).unwrap_or(usize::MAX)));
            for (_, wave) in &remaining {
                *placed.entry((*wave, source.hub, target)).or_default() += 1;
            }
            staging.stage_chunk(source.hub, target, std::mem::replace(&mut remaining, rest)).unwrap();
        }
        unplaced += remaining.len() as u64;
    }
    (placed, unplaced)
}

pub fn check_against_staging(model: &Model, spec: &MigrationSpec, listed: &[DeviceId]) -> Option<Plan> {
    let before = model.clone();
    let planned = plan(model, spec, listed);
    assert_eq!(&before, model, "a plan writes nothing");
    let create_error = Staging::new(model, spec).err();
    let plan = match planned {
        Ok(plan) => plan,
        Err(rejection) => {
            assert_eq!(Some(rejection), create_error, "planning and creation must fail alike");
            return None;
        }
    };
    assert_eq!(create_error, None, "a planned migration can be created");
    let all: Vec<DeviceId> = match spec.population {
        Population::Listed => listed.to_vec(),
        Population::Selected(_) => model.devices.keys().cloned().collect(),
    };
    let eligible = Staging::eligible(model, spec, &all)?;
    assert_eq!(plan.members, eligible.len() as u64, "the member count differs from staging: {plan:?}");
    let (placed, unplaced) = stage_all(model, spec, &eligible);
    assert_eq!(
        plan.conflict_count(Conflict::NoSeat),
        unplaced,
        "the unplaced count differs from staging: {plan:?}"
    );
    let mut pairs = BTreeMap::new();
    for ((_, source, target), devices) in &placed {
        let name = |no: &HubNo| model.topology.hub(*no).unwrap().name.clone();
        *pairs.entry((name(source), name(target))).or_insert(0) += devices;
    }
    let planned: BTreeMap<_, _> =
        plan.pairs.iter().map(|p| ((p.source.clone(), p.target.clone()), p.devices)).collect();
    assert_eq!(planned, pairs, "the hub pairs differ from staging");
    assert_eq!(plan.obstacles.is_empty(), unplaced == 0 && plan.members > 0, "{:?}", plan.obstacles);
    check_sums(model, spec, listed, &plan);
    Some(plan)
}

/// Checks that the plan's totals are consistent.
fn check_sums(model: &Model, spec: &MigrationSpec, listed: &[DeviceId], plan: &Plan) {
    let excluded: u64 =
        plan.conflicts.iter().filter(|(c, _)| c.excludes()).map(|(_, group)| group.devices).sum();
    assert_eq!(plan.candidates, plan.members + excluded, "each candidate is a member or is excluded once");
    if spec.population == Population::Listed {
        assert_eq!(plan.candidates, listed.len() as u64);
        let distinct: BTreeSet<_> = listed.iter().collect();
        let repeated = listed.len() - distinct.len();
        assert_eq!(plan.conflict_count(Conflict::Repeated), repeated as u64);
        let unknown = distinct.iter().filter(|device| model.device(device).is_none()).count();
        assert_eq!(plan.conflict_count(Conflict::Unknown), unknown as u64);
    }
    for group in plan.conflicts.values() {
        assert!(group.devices > 0 && group.samples.len() as u64 == group.devices.min(10));
    }
    assert_eq!(plan.waves.iter().map(|wave| wave.devices).sum::<u64>(), plan.members);
    assert_eq!(plan.waves.len(), spec.waves.len());
    assert_eq!(plan.duration_ms, plan.waves.iter().map(|wave| wave.duration_ms).sum::<u64>());
    assert!(plan.limits.is_sorted_by_key(|limit| std::cmp::Reverse(limit.duration_ms)));
    assert!(plan.limits.iter().all(|limit| limit.units > 0 && !limit.arithmetic.is_empty()));
    let longest = plan.limits.first().map_or(0, |limit| limit.duration_ms);
    assert!(longest <= plan.duration_ms, "the plan takes at least as long as its slowest limit");
    let needed = |kind| plan.seats.iter().filter(|p| p.kind == kind).map(|p| p.needed).sum::<u64>();
    match &spec.target {
        // An evacuation can inherit reservations from other migrations.
        _ if spec.is_evacuation() => assert!(needed(ObjectKind::Stamp) <= plan.members),
        Target::Hub(_) => assert_eq!(needed(ObjectKind::Hub), plan.members),
        Target::Stamp(name) => {
            // A move within a stamp needs no stamp capacity.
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
    let all = [DEVICES.as_slice(), UNKNOWN_DEVICES.as_slice()].concat();
    vec(select(all).prop_map(device), 0..24)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn plan_matches_staging(
        intentions in vec(intention(), 0..40),
        spec in spec(),
        listed in lists(),
    ) {
        check_against_staging(&model_after(&intentions), &spec, &listed);
    }
}

/// Checks the generators' coverage.
#[test]
fn plans_cover_every_conflict() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut counts = BTreeMap::<Conflict, u64>::new();
    let strategy = (vec(intention(), 0..40), spec(), lists());
    for _ in 0..800 {
        let (intentions, spec, listed) = strategy.new_tree(&mut runner).unwrap().current();
        let Some(plan) = check_against_staging(&model_after(&intentions), &spec, &listed) else { continue };
        for (conflict, group) in plan.conflicts {
            *counts.entry(conflict).or_default() += group.devices;
        }
    }
    let missing: Vec<_> = Conflict::ALL.iter().filter(|conflict| !counts.contains_key(conflict)).collect();
    assert!(missing.is_empty(), "{missing:?} of {counts:?}");
}

/// Builds two stamps with costs and one hub each, and one scope.
fn two_stamps(target: HubPatch) -> Model {
    let mut model = Model::default();
    let stamp = |name: &str, micros| {
        let cost = Cost { currency: "EUR".to_owned(), fixed_micros: 5, per_device_micros: micros };
        let patch = StampPatch { cost: Some(cost), ..StampPatch::new(name.parse().unwrap()) };
        (ObjectPrecondition::Any, ObjectPatch::Stamp(patch))
    };
    let source = HubPatch {
        stamp: Some("old".parse().unwrap()),
        tier: Some(Tier::S2),
        units: Some(50),
        ..HubPatch::new("a.example".parse().unwrap())
    };
    let scope = ScopePatch {
        service_host: Some("dps.example".to_owned()),
        linked_hubs: Some(vec!["a.example".parse().unwrap(), "b.example".parse().unwrap()]),
        budget_percent: Some(60),
        ..ScopePatch::new("0ne1".parse().unwrap())
    };
    let patches = vec![
        stamp("old", 3_000_000),
        stamp("new", 1_000_000),
        (ObjectPrecondition::Any, ObjectPatch::Hub(source)),
        (
            ObjectPrecondition::Any,
            ObjectPatch::Hub(HubPatch { stamp: Some("new".parse().unwrap()), ..target }),
        ),
        (ObjectPrecondition::Any, ObjectPatch::Scope(scope)),
    ];
    let edit = TopologyEdit { patches, deletes: Vec::new(), prune: false };
    model.propose(&anonymous(Command::Topology(edit)), START_TIME).unwrap();
    model
}

pub fn target(tier: Tier, units: u32) -> HubPatch {
    HubPatch { tier: Some(tier), units: Some(units), ..HubPatch::new("b.example".parse().unwrap()) }
}

fn nudged() -> Ramp {
    Ramp { nudge: Some(Nudge::Method("reprovision".to_owned())), ..Ramp::default() }
}

fn default_plan(model: &Model, waves: Vec<WaveSize>, devices: u64) -> Plan {
    plan_with(model, waves, devices, nudged(), QuotaConfig::default())
}

/// Plans a handover of identical devices from hub `a` to hub `b`.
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
        is_source_lost: false,
        accepted: Default::default(),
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
        mark: None,
    };
    let mut planner = Planner::new(model, spec).unwrap().with_quotas(quotas);
    for no in 0..devices {
        planner.add(topology, &device(&format!("d{no}")), Some(&mapping), None);
    }
    planner.finish(model)
}

fn limit(plan: &Plan, kind: LimitKind) -> (u64, u64, u64) {
    let limit = plan.limits.iter().find(|limit| limit.kind == kind).unwrap();
    (limit.units, limit.per_minute, limit.duration_ms)
}

#[test]
fn estimate_counts_azure_operations() {
    let model = two_stamps(target(Tier::S3, 1));
    let plan = default_plan(&model, vec![WaveSize::Rest], 25_000);
    // Read, keys, arrival, a tenth of a write. Registrations have their own limit.
    assert_eq!(limit(&plan, LimitKind::ScopeRegistrations), (25_000, 450, 3_333_334));
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (77_500, 600, 7_750_000));
    assert_eq!(limit(&plan, LimitKind::ScopeQuota), (77_500, DPS_OPERATIONS_PER_MINUTE, 4_650_000));
    assert_eq!(limit(&plan, LimitKind::HubConnections), (25_000, 360_000, 4_167));
    assert_eq!((plan.limits[0].kind, plan.duration_ms), (LimitKind::ScopeShare, 7_750_000));
    assert_eq!(
        plan.limits[0].arithmetic,
        [
            "25,000 devices need 25,000 enrollment reads + 25,000 key reads + 2,500 bulk writes + 25,000 arrival reads = 77,500 operations",
            "60 % of 1,000 a minute, Berth's share, = 600 a minute: 2 h 9 min",
        ]
    );
    assert_eq!(plan.costs, [CostChange { currency: "EUR".to_owned(), micros: -50_000_000_000 }]);
    assert!(
        plan.advice.iter().any(|advice| advice.text.contains("bulk enrollment update as one")),
        "{:?}",
        plan.advice
    );

    // A bulk update holds ten enrollments and never spans waves.
    let waves = vec![WaveSize::Devices(15), WaveSize::Rest];
    let plan = default_plan(&model, waves, 30);
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (2 * (45 + 2), 600, 2 * 4_700));
    assert_eq!(plan.waves.iter().map(|wave| wave.duration_ms).collect::<Vec<_>>(), [4_700, 4_700]);

    // Raised quotas shorten the estimate, until the migration's own rate is the limit.
    let ramp = Ramp { per_minute: Some(20_000), ..nudged() };
    let plan = plan_with(
        &model,
        vec![WaveSize::Rest],
        25_000,
        ramp,
        QuotaConfig { factor: 100, ..Default::default() },
    );
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (77_500, 60_000, 77_500));
    assert_eq!(limit(&plan, LimitKind::Rate), (25_000, 20_000, 75_000));
    let ramp = Ramp { per_minute: Some(5_000), ..nudged() };
    let plan = plan_with(
        &model,
        vec![WaveSize::Rest],
        25_000,
        ramp,
        QuotaConfig { factor: 100, ..Default::default() },
    );
    assert_eq!((plan.limits[0].kind, plan.duration_ms), (LimitKind::Rate, 300_000));
}

/// Plans a nudged handover of 45,000 devices between large hubs, from a sample of 50.
fn sampled_plan(in_groups: u32, without_keys: u32) -> Plan {
    let model = two_stamps(target(Tier::S3, 1));
    let mut plan = default_plan(&model, vec![WaveSize::Rest], 45_000);
    let mix = EnrollmentMix { sampled: 50, in_groups, without_keys };
    plan.estimate(model.topology(), &QuotaConfig::default(), mix);
    plan
}

#[test]
fn estimate_follows_a_mixed_sample() {
    let plan = sampled_plan(10, 15);
    assert_eq!(
        plan.limits[0].arithmetic[0],
        "45,000 devices need 36,000 enrollment reads + 22,500 key reads + 3,600 bulk writes + 45,000 arrival reads = 107,100 operations"
    );
    assert_eq!((plan.duration_ms, plan.waves[0].duration_ms), (10_710_000, 10_710_000));
}

#[test]
fn registrations_limit_a_group() {
    let plan = sampled_plan(50, 0);
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (45_000, 600, 4_500_000));
    assert_eq!(plan.duration_ms, 6_000_000);
    assert_eq!(
        plan.limits[0].arithmetic[1],
        "45 % of 1,000 operations a minute, Berth's limit for registrations, = 450 a minute: 1 h 40 min"
    );
}

#[test]
fn estimate_without_a_nudge_covers_only_the_updates() {
    let model = two_stamps(target(Tier::S3, 1));
    let plan = plan_with(&model, vec![WaveSize::Rest], 5_700, Ramp::default(), QuotaConfig::default());
    assert_eq!(limit(&plan, LimitKind::ScopeShare), (11_970, 570, 1_260_000));
    assert_eq!(plan.duration_ms, 1_260_000);
}

#[test]
fn each_quota_is_raised_separately() {
    let model = two_stamps(target(Tier::S1, 1));
    let slowest = |quotas: &QuotaConfig| {
        let plan = plan_with(&model, vec![WaveSize::Rest], 100, nudged(), quotas.clone());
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
fn slowest_limit_sets_duration() {
    for (tier, units, slowest, takes_ms) in [
        // The hub allows 100 identities per minute, which is slower than the DPS budget.
        (Tier::S1, 1, LimitKind::HubRegistry, 900_000),
        (Tier::S2, 3, LimitKind::ScopeShare, 465_000),
        (Tier::Unknown, 0, LimitKind::HubRegistry, 900_000),
    ] {
        let model = two_stamps(target(tier, units.max(1)));
        let plan = default_plan(&model, vec![WaveSize::Rest], 1_500);
        assert_eq!((plan.limits[0].kind, plan.duration_ms), (slowest, takes_ms), "{tier} {units}");
        let mentions_tier = plan.limits[0].arithmetic.join(" ").contains("tier not set");
        assert_eq!(mentions_tier, tier == Tier::Unknown, "{:?}", plan.limits[0].arithmetic);
    }
}

#[test]
fn capacity_shortfall_is_reported_with_counts() {
    let tight =
        HubPatch { capacity_soft: Some(Some(5)), capacity_hard: Some(Some(7)), ..target(Tier::S1, 1) };
    let plan = default_plan(&two_stamps(tight), vec![WaveSize::Rest], 12);
    assert_eq!((plan.members, plan.conflict_count(Conflict::NoSeat)), (12, 5));
    assert_eq!(
        plan.conflicts[&Conflict::NoSeat].samples[0].device,
        device("d7"),
        "the first device that does not fit"
    );
    let Rejection::Full { name, asked, used, reserved, hard, .. } = &plan.obstacles[0] else {
        panic!("{:?}", plan.obstacles)
    };
    assert_eq!((name.as_str(), *asked, *used, *reserved, *hard), ("b.example", 12, 0, 0, 7));
    assert!(
        plan.advice.iter().any(|advice| advice.text.contains("soft capacity: 12 of 5")),
        "{:?}",
        plan.advice
    );
}

pub fn evacuation(hub: &str, target: Target) -> MigrationSpec {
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
        is_source_lost: false,
        accepted: Default::default(),
    }
}

#[test]
fn target_choice_prefers_linked_hub() {
    let mut model = model_after(&[]);
    let linked = ScopePatch {
        linked_hubs: Some(vec![HUBS[0].parse().unwrap(), HUBS[1].parse().unwrap()]),
        ..ScopePatch::new(SCOPES[0].parse().unwrap())
    };
    let patches = vec![(ObjectPrecondition::Any, ObjectPatch::Scope(linked))];
    let edit = TopologyEdit { patches, deletes: Vec::new(), prune: false };
    model.propose(&anonymous(Command::Topology(edit)), START_TIME).unwrap();
    let no = |name: &str| model.topology.hub_named(&name.parse().unwrap()).unwrap().no;
    let scope = model.topology.scope_named(&SCOPES[0].parse().unwrap()).map(|scope| scope.no);
    let spec = evacuation(HUBS[0], Target::Stamp("beta".parse().unwrap()));
    // Hub 3 has more free capacity, but is not linked.
    for (scope, expected) in [(None, HUBS[3]), (scope, HUBS[1])] {
        let chosen = choose_target(
            &model,
            &spec,
            MemberSource { hub: no(HUBS[0]), scope, reserved_at: None, is_retired: false },
        );
        assert_eq!(chosen.map(|(hub, _)| hub), Some(no(expected)), "{scope:?}");
    }
}
