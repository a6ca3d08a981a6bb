//! Balance plans.

use std::collections::BTreeMap;

use berth_core::balance::*;
use berth_core::limits::QuotaConfig;
use berth_core::{
    Capacity, Cost, Hub, HubName, HubNo, Labels, PlaceState, Revision, Scope, ScopeName, ScopeNo, Seats,
    Stamp, StampName, StampNo, Topology, TopologyChange,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

#[derive(Debug, Clone, Default)]
struct HubCase {
    stamp: u32,
    state: PlaceState,
    soft: Option<u64>,
    is_linked: [bool; 2],
    /// Devices in each of the two scopes, then those without a scope.
    movable: [u64; 3],
    fixed: u64,
    reserved: u64,
}

/// A fleet with its own bookkeeping, independent of the solver's.
#[derive(Debug, Clone, Default)]
struct BalanceBed {
    topology: Topology,
    cohorts: BTreeMap<Cohort, u64>,
    reserved: BTreeMap<HubNo, u64>,
}

fn hub(devices: u64, soft: u64) -> HubCase {
    HubCase { soft: Some(soft), is_linked: [true; 2], movable: [devices, 0, 0], ..HubCase::default() }
}

fn unhurried() -> BalanceSpec {
    BalanceSpec { within_seconds: u64::MAX, ..BalanceSpec::default() }
}

impl BalanceBed {
    fn new(hubs: &[HubCase]) -> Self {
        Self::numbered(hubs, [None; 3], 0..)
    }

    /// Stamps 0 and 1 share a region. `numbers` stands for the order in which the hubs were created.
    fn numbered(hubs: &[HubCase], stamps: [Option<u64>; 3], numbers: impl IntoIterator<Item = u32>) -> Self {
        let mut world = Self::default();
        for (no, soft) in (0..).zip(stamps) {
            world.topology.apply(&TopologyChange::PutStamp(Stamp {
                no: StampNo(no),
                name: StampName::parse(&format!("s{no}")).unwrap(),
                state: PlaceState::Active,
                labels: Labels::parse([("region", (no / 2).to_string())]).unwrap(),
                capacity: Capacity { soft, hard: None },
                app_endpoint: String::new(),
                cost: Cost::default(),
                revision: Revision(1),
            }));
        }
        let hubs: Vec<_> = hubs.iter().zip(numbers.into_iter().map(HubNo)).collect();
        for (index, (case, no)) in hubs.iter().enumerate() {
            world.add_hub(&format!("h{index:03}.example"), *no, case);
        }
        for no in 0..2 {
            let linked = hubs.iter().filter(|(case, _)| case.is_linked[usize::from(no)]);
            world.topology.apply(&TopologyChange::PutScope(Scope {
                no: ScopeNo(no),
                name: ScopeName::parse(&format!("0ne0000000{no}")).unwrap(),
                service_host: "dps.example".to_owned(),
                credential_ref: String::new(),
                linked_hubs: linked.map(|(_, hub)| *hub).collect(),
                budget_percent: 50,
                repair: Default::default(),
                read_through: false,
                revision: Revision(1),
            }));
        }
        world
    }

    fn add_hub(&mut self, name: &str, no: HubNo, case: &HubCase) {
        self.topology.apply(&TopologyChange::PutHub(Hub {
            no,
            name: HubName::parse(name).unwrap(),
            stamp: StampNo(case.stamp),
            state: case.state,
            capacity: Capacity { soft: case.soft, hard: None },
            tier: Default::default(),
            units: 1,
            routing: Default::default(),
            revision: Revision(1),
        }));
        for (scope, devices) in [Some(ScopeNo(0)), Some(ScopeNo(1)), None].into_iter().zip(case.movable) {
            self.cohorts.insert(Cohort { hub: no, scope, mobility: Mobility::Movable }, devices);
        }
        self.cohorts.insert(Cohort { hub: no, scope: None, mobility: Mobility::Fixed }, case.fixed);
        self.reserved.insert(no, case.reserved);
    }

    fn seats(&self, includes: impl Fn(HubNo) -> bool) -> Seats {
        let reserved = self.reserved.iter().filter(|(hub, _)| includes(**hub)).map(|(_, seats)| seats).sum();
        let mut seats = Seats { devices: 0, reserved };
        for (cohort, devices) in &self.cohorts {
            match cohort.mobility {
                _ if includes(cohort.hub) => seats.devices += devices,
                Mobility::MovingTo(target) if includes(target) => seats.reserved += devices,
                _ => {}
            }
        }
        seats
    }

    fn hub_seats(&self, no: HubNo) -> Seats {
        self.seats(|hub| hub == no)
    }

    fn stamp_seats(&self, no: StampNo) -> Seats {
        self.seats(|hub| self.topology.hub(hub).unwrap().stamp == no)
    }

    fn plan(&self, spec: &BalanceSpec) -> BalancePlan {
        let fleet = Fleet {
            topology: &self.topology,
            quotas: &QuotaConfig::default(),
            cohorts: &self.cohorts,
            hub_seats: &|no| self.hub_seats(no),
            stamp_seats: &|no| self.stamp_seats(no),
        };
        plan(&fleet, spec)
    }

    fn staged(&self, plan: &BalancePlan) -> Self {
        self.after(plan, |cohort, target| Cohort { mobility: Mobility::MovingTo(target), ..cohort })
    }

    fn completed(&self, plan: &BalancePlan) -> Self {
        self.after(plan, |cohort, hub| Cohort { hub, ..cohort })
    }

    fn after(&self, plan: &BalancePlan, moved: fn(Cohort, HubNo) -> Cohort) -> Self {
        let mut world = self.clone();
        for planned in &plan.moves {
            let target = self.topology.hub_named(&planned.target).unwrap().no;
            for (cohort, devices) in &planned.cohorts {
                let left = world.cohorts.get_mut(cohort).unwrap();
                *left = left.checked_sub(*devices).expect("the plan moves devices that do not exist");
                *world.cohorts.entry(moved(*cohort, target)).or_default() += devices;
            }
        }
        world
    }
}

fn moved(plan: &BalancePlan) -> u64 {
    plan.moves.iter().map(BalanceMove::devices).sum()
}

prop_compose! {
    fn any_hub()(
        stamp in 0..3u32,
        state in prop_oneof![5 => Just(PlaceState::Active), 1 => prop::sample::select(PlaceState::ALL)],
        size in prop_oneof![1 => 0..20u64, 5 => 100..3_000u64],
        has_capacity in prop::bool::weighted(0.95),
        is_linked in [prop::bool::weighted(0.8), prop::bool::weighted(0.5)],
        percents in [0..70u64, 0..30, 0..10, 0..10, 0..10],
    ) -> HubCase {
        let [first, second, unscoped, fixed, reserved] = percents.map(|percent| size * percent / 100);
        let (soft, movable) = (has_capacity.then_some(size), [first, second, unscoped]);
        HubCase { stamp, state, soft, is_linked, movable, fixed, reserved }
    }
}

prop_compose! {
    fn any_spec()(
        goal in prop::sample::select(vec![Goal::Even, Goal::Even, Goal::EmptyHub(HubNo(0)), Goal::EmptyStamp(StampNo(0))]),
        tolerance_points in 1..20u32,
        across in prop::option::of(Just("region".to_owned())),
        within_seconds in prop_oneof![60..300u64, Just(86_400)],
    ) -> BalanceSpec {
        BalanceSpec { goal, tolerance_points, across: across.into_iter().collect(), within_seconds, ..unhurried() }
    }
}

fn any_world() -> impl Strategy<Value = BalanceBed> {
    let stamps = prop::array::uniform3(prop::option::weighted(0.3, 0..6_000u64));
    (vec(any_hub(), 2..8), stamps).prop_map(|(hubs, stamps)| BalanceBed::numbered(&hubs, stamps, 0..))
}

/// Tries every load of every hub as the lowest fill level. Returns the fewest devices that must move.
fn fewest_moves(hubs: &[(u64, u64)]) -> u64 {
    let total: u64 = hubs.iter().map(|(devices, _)| devices).sum();
    let levels = hubs.iter().flat_map(|&(_, of)| (0..=of).map(move |lowest| (lowest, of)));
    let moves_at = |(lowest, of): (u64, u64)| {
        let (mut least, mut most, mut arrivals, mut departures) = (0, 0, 0, 0);
        for &(devices, soft) in hubs {
            let (low, high) = ((soft * lowest).div_ceil(of), soft.min(soft * (10 * lowest + of) / (10 * of)));
            (least, most) = (least + low, most + high);
            arrivals += low.saturating_sub(devices);
            departures += devices.saturating_sub(high);
        }
        (least..=most).contains(&total).then_some(arrivals.max(departures))
    };
    levels.filter_map(moves_at).min().unwrap()
}

fn empties(goal: Goal, hub: &Hub) -> bool {
    goal == Goal::EmptyHub(hub.no) || goal == Goal::EmptyStamp(hub.stamp)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    /// The solver compares all hubs of a scope, but only a shortlist for devices without one.
    #[test]
    fn shortlist_gives_the_plan_of_a_full_search(
        hubs in vec(any_hub(), 2..30),
        stamps in prop::array::uniform3(prop::option::weighted(0.5, 0..9_000u64)),
        spec in any_spec(),
    ) {
        let [scoped, unscoped] = [0, 2].map(|scope| {
            let mut hubs = hubs.clone();
            for hub in &mut hubs {
                let devices = hub.movable.iter().sum();
                (hub.is_linked, hub.movable) = ([true; 2], [0; 3]);
                hub.movable[scope] = devices;
            }
            let mut world = BalanceBed::numbered(&hubs, stamps, 0..);
            let scope = world.topology.scope(ScopeNo(0)).unwrap().clone();
            world.topology.apply(&TopologyChange::PutScope(Scope { service_host: String::new(), ..scope }));
            let plan = world.plan(&spec);
            (plan.hubs, plan.deferred, plan.problems)
        });
        prop_assert_eq!(scoped, unscoped);
    }

    #[test]
    fn no_move_is_forbidden(world in any_world(), spec in any_spec()) {
        let plan = world.plan(&spec);
        let (topology, staged) = (&world.topology, world.staged(&plan));
        prop_assert!(plan.duration_ms <= spec.within_seconds * 1_000);
        for planned in &plan.moves {
            let [source, target] = [&planned.source, &planned.target].map(|name| topology.hub_named(name).unwrap());
            let [from, to] = [source, target].map(|hub| topology.stamp(hub.stamp).unwrap());
            prop_assert!(source.no != target.no && source.state != PlaceState::Offline);
            prop_assert!(spec.goal == Goal::Even || empties(spec.goal, source) && !empties(spec.goal, target));
            prop_assert_eq!(target.state, PlaceState::Active);
            prop_assert!(from.labels == to.labels || !spec.across.is_empty());
            prop_assert!(target.capacity.soft.is_none_or(|soft| staged.hub_seats(target.no).taken() <= soft));
            prop_assert!(from.no == to.no || to.capacity.soft.is_none_or(|soft| staged.stamp_seats(to.no).taken() <= soft));
            for cohort in planned.cohorts.keys() {
                prop_assert_eq!((cohort.hub, cohort.mobility), (source.no, Mobility::Movable));
                prop_assert!(cohort.scope.is_none_or(|no| topology.scope(no).unwrap().linked_hubs.contains(&target.no)));
            }
        }
    }

    #[test]
    fn no_device_is_lost(world in any_world(), spec in any_spec()) {
        let plan = world.plan(&spec);
        let completed = world.completed(&plan);
        prop_assert_eq!(plan.hubs.iter().map(|hub| hub.after).sum::<u64>(), world.cohorts.values().sum::<u64>());
        for (hub, usage) in world.topology.hubs().zip(&plan.hubs) {
            prop_assert_eq!(usage.after, completed.hub_seats(hub.no).devices);
            prop_assert!(!(plan.meets_goal && empties(spec.goal, hub)) || usage.after == 0);
        }
    }

    #[test]
    fn second_plan_is_empty(world in any_world(), spec in any_spec()) {
        let plan = world.plan(&spec);
        prop_assert_eq!(world.staged(&plan).plan(&spec).moves, []);
        if plan.deferred == 0 && plan.problems.is_empty() {
            prop_assert_eq!(world.completed(&plan).plan(&spec).moves, []);
        }
    }

    #[test]
    fn input_order_does_not_matter(hubs in vec(any_hub(), 4), numbers in Just(Vec::from_iter(0..8)).prop_shuffle()) {
        // Equal hubs force ties.
        let hubs = [hubs.clone(), hubs].concat();
        let moves = |world: BalanceBed| {
            let moves = world.plan(&unhurried()).moves.into_iter();
            moves.map(|planned| (planned.devices(), planned.source, planned.target)).collect::<Vec<_>>()
        };
        prop_assert_eq!(moves(BalanceBed::new(&hubs)), moves(BalanceBed::numbered(&hubs, [None; 3], numbers)));
    }

    #[test]
    fn moves_are_within_five_percent_of_brute_force(hubs in vec((0..=100u64, 20..2_000u64), 4)) {
        let hubs: Vec<_> = hubs.into_iter().map(|(percent, soft)| (soft * percent / 100, soft)).collect();
        let cases: Vec<_> = hubs.iter().map(|&(devices, soft)| hub(devices, soft)).collect();
        let (plan, fewest) = (BalanceBed::new(&cases).plan(&unhurried()), fewest_moves(&hubs));
        prop_assert!(plan.meets_goal && plan.moves.len() < 4, "{:?}", plan);
        prop_assert!((fewest..=fewest * 105 / 100).contains(&moved(&plan)), "{} for {}", moved(&plan), fewest);
    }
}

#[test]
fn two_hundred_hubs_need_fewer_moves_than_hubs() {
    let hubs: Vec<_> = (0..200).map(|index| hub(index * 7_919 % 500_000, 500_000 + index * 2_000)).collect();
    let plan = BalanceBed::new(&hubs).plan(&unhurried());
    assert!(plan.meets_goal && (100..200).contains(&plan.moves.len()), "{}", plan.moves.len());
}

#[test]
fn overfull_hub_is_relieved_within_the_tolerance() {
    let plan = BalanceBed::new(&[hub(1_030, 1_000), hub(980, 1_000)]).plan(&unhurried());
    assert_eq!((moved(&plan), plan.missing_seats, plan.meets_goal), (20, 10, false));
}

#[test]
fn time_limit_defers_devices() {
    let plan = BalanceBed::new(&[hub(900, 1_000), hub(0, 1_000)])
        .plan(&BalanceSpec { within_seconds: 60, ..unhurried() });
    assert_eq!((moved(&plan), plan.deferred, plan.duration_ms, plan.meets_goal), (100, 300, 60_000, false));
}

#[test]
fn hubs_without_capacity_share_their_stamp() {
    let hubs = [900, 0].map(|devices| HubCase { soft: None, ..hub(devices, 0) });
    assert_eq!(moved(&BalanceBed::numbered(&hubs, [Some(2_000); 3], 0..).plan(&unhurried())), 400);
}

#[test]
fn scope_with_one_target_gets_its_seats() {
    let source = HubCase { movable: [50, 50, 0], ..hub(0, 100) };
    let hubs = [source, hub(0, 50), HubCase { is_linked: [true, false], ..hub(50, 100) }];
    let plan = BalanceBed::new(&hubs).plan(&BalanceSpec { goal: Goal::EmptyHub(HubNo(0)), ..unhurried() });
    assert_eq!((moved(&plan), plan.meets_goal), (100, true));
}
