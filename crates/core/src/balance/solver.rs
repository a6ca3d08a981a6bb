//! Shifts device counts from the fullest hubs to the emptiest in small steps.
//!
//! The solver records only each hub's net change by scope, and pairs sources with targets at the end. No device
//! moves twice, and a scope with `n` hubs needs fewer than `n` moves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};

use super::shortlist::{Candidate, Shortlist};
use super::{BalanceSpec, Cohort, Fleet, Goal, Mobility};
use crate::limits::hub_connection_limit;
use crate::plan::workload::devices_within_dps_operations;
use crate::{Capacity, Hub, HubNo, PlaceState, ScopeNo, Seats, Stamp, StampNo};

/// The fill level of a hub at its capacity. Also the cap on all counts, so that their products fit in 63 bits.
const FULL: i64 = 1_000_000_000;
/// A step closes at most one such part of the remaining gap. Larger steps would move devices needlessly.
const STEP_PARTS: i64 = 8;
/// Maximum hub comparisons per pass, which take about a second.
const WORK_MAX: usize = 200_000_000;
/// The cost of a step without its comparisons, in the unit of [`WORK_MAX`].
const STEP_WORK: usize = 50;

/// Device counts by the positions of source and target in [`Solver::hubs`].
pub(super) type Transfers = BTreeMap<(usize, usize), BTreeMap<Cohort, u64>>;

#[derive(Clone)]
pub(super) struct Solver<'a> {
    pub(super) spec: &'a BalanceSpec,
    /// In name order, which breaks all ties.
    pub(super) hubs: Vec<HubState<'a>>,
    pub(super) has_time_limit: bool,
    stamps: Vec<StampState>,
    /// Scopes with few targets come first. The last entry is for devices without a scope.
    scopes: Vec<ScopeState>,
    /// `None` if every movable device has a scope.
    shortlist: Option<Shortlist>,
}

#[derive(Clone)]
pub(super) struct HubState<'a> {
    pub(super) hub: &'a Hub,
    pub(super) stamp: &'a Stamp,
    /// Devices move only within a pool: the hubs whose stamps have equal labels.
    pub(super) pool: usize,
    pub(super) capacity: u64,
    pub(super) is_source: bool,
    pub(super) is_target: bool,
    pub(super) initial_load: i64,
    pub(super) load: i64,
    /// The load relative to the capacity, out of [`FULL`].
    pub(super) fill: i64,
    stamp_index: usize,
    /// Departures free no seats, because a migration reserves them for a rollback.
    free_seats: i64,
    budget: HubBudget,
    /// Keyed by the position in [`Solver::scopes`].
    stock: BTreeMap<usize, Stock>,
    /// The hub's entry in the shortlist.
    listed: Option<Candidate>,
}

/// Devices that a hub's throttles still allow within the time limit.
#[derive(Clone, Copy)]
struct HubBudget {
    connections: i64,
    arrivals: i64,
    departures: i64,
}

#[derive(Clone, Copy, Default)]
struct Stock {
    /// Includes the planned change.
    movable: i64,
    change: i64,
}

#[derive(Clone)]
struct StampState {
    free_seats: i64,
    change_by_scope: BTreeMap<usize, i64>,
}

#[derive(Clone)]
struct ScopeState {
    no: Option<ScopeNo>,
    /// Pools and positions, in ascending order.
    targets: Vec<(usize, usize)>,
    /// Devices that DPS can still move within the time limit. `None` if Berth does not call DPS.
    budget: Option<i64>,
}

/// A way to move devices, given as positions in the solver's lists.
#[derive(Clone, Copy)]
struct Lane {
    source: usize,
    target: usize,
    scope: usize,
}

fn capped(count: u64) -> i64 {
    i64::try_from(count).map_or(FULL, |count| count.min(FULL))
}

fn limit(capacity: Capacity) -> Option<u64> {
    capacity.soft.or(capacity.hard)
}

fn free_seats(limit: u64, seats: Seats) -> i64 {
    capped(limit.saturating_sub(seats.taken()))
}

fn within_time_limit(spec: &BalanceSpec, per_minute: u64) -> u64 {
    per_minute.saturating_mul(spec.within_seconds) / 60
}

/// Adds `devices` to a net change. Returns the resulting growth of the arrivals and of the departures.
fn add_change(change: &mut i64, devices: i64) -> (i64, i64) {
    let before = *change;
    *change += devices;
    ((*change).max(0) - before.max(0), before.min(0) - (*change).min(0))
}

impl HubState<'_> {
    pub(super) fn movable(&self) -> i64 {
        self.stock.values().map(|stock| stock.movable).sum()
    }

    fn movable_scopes(&self) -> impl Iterator<Item = usize> {
        self.stock.iter().filter(|(_, stock)| stock.movable > 0).map(|(scope, _)| *scope)
    }

    pub(super) fn size(&self) -> i64 {
        capped(self.capacity)
    }

    pub(super) fn excess(&self) -> i64 {
        (self.load - self.size()).max(0)
    }

    fn fill_at(&self, load: i64) -> i64 {
        load.saturating_mul(FULL) / self.size().max(1)
    }

    fn add_load(&mut self, devices: i64) {
        self.load += devices;
        self.fill = self.fill_at(self.load);
    }
}

fn hub_states<'a>(fleet: &Fleet<'a>, spec: &BalanceSpec) -> Vec<HubState<'a>> {
    let topology = fleet.topology;
    let stamps: BTreeMap<StampNo, _> =
        topology.stamps().enumerate().map(|entry| (entry.1.no, entry)).collect();
    let mut hub_counts: BTreeMap<StampNo, u64> = BTreeMap::new();
    for hub in topology.hubs().filter(|hub| hub.state == PlaceState::Active) {
        *hub_counts.entry(hub.stamp).or_default() += 1;
    }
    let mut pools = BTreeMap::new();
    let state = |hub: &'a Hub| {
        let (stamp_index, stamp) = *stamps.get(&hub.stamp)?;
        let labels: Vec<_> = stamp.labels.iter().filter(|(key, _)| !spec.across.contains(*key)).collect();
        let next_pool = pools.len();
        let share =
            limit(stamp.capacity).zip(hub_counts.get(&stamp.no)).map(|(seats, hubs)| seats.div_ceil(*hubs));
        let own = hub.capacity.soft.unwrap_or(hub.capacity.hub_limit());
        let capacity = limit(hub.capacity).or(share).unwrap_or(own).min(own);
        let is_online = hub.state != PlaceState::Offline && stamp.state != PlaceState::Offline;
        let registry = capped(within_time_limit(spec, fleet.quotas.hub_registry(hub)));
        let connections = hub_connection_limit(hub).saturating_mul(60 * fleet.quotas.hub_factor(hub));
        let connections = capped(within_time_limit(spec, connections));
        Some(HubState {
            hub,
            stamp,
            pool: *pools.entry(labels).or_insert(next_pool),
            capacity,
            is_source: is_online && (spec.goal.empties(hub) || spec.goal == Goal::Even),
            is_target: topology.accepts_new_devices(hub) && !spec.goal.empties(hub) && capacity != 0,
            initial_load: 0,
            load: 0,
            fill: 0,
            stamp_index,
            free_seats: free_seats(own, (fleet.hub_seats)(hub.no)),
            budget: HubBudget { connections, arrivals: registry, departures: registry },
            stock: BTreeMap::new(),
            listed: None,
        })
    };
    topology.hubs().filter_map(state).collect()
}

fn scope_states(fleet: &Fleet<'_>, spec: &BalanceSpec, hubs: &[HubState<'_>]) -> Vec<ScopeState> {
    let targets = hubs.iter().zip(0..).filter(|(state, _)| state.is_target);
    let targets: BTreeMap<HubNo, _> =
        targets.map(|(state, index)| (state.hub.no, (state.pool, index))).collect();
    let mut scopes = Vec::new();
    for scope in fleet.topology.scopes() {
        let operations = within_time_limit(spec, fleet.quotas.operation_budget(scope).max(1));
        let registrations = within_time_limit(spec, fleet.quotas.registration_budget(scope).max(1));
        let budget = capped(devices_within_dps_operations(operations).min(registrations));
        scopes.push(ScopeState {
            no: Some(scope.no),
            targets: scope.linked_hubs.iter().filter_map(|no| targets.get(no).copied()).collect(),
            budget: scope.has_dps().then_some(budget),
        });
    }
    scopes.sort_by_key(|scope| scope.targets.len());
    scopes.push(ScopeState { no: None, targets: targets.into_values().collect(), budget: None });
    scopes.iter_mut().for_each(|scope| scope.targets.sort_unstable());
    scopes
}

impl<'a> Solver<'a> {
    pub(super) fn new(fleet: &Fleet<'a>, spec: &'a BalanceSpec) -> Self {
        let hubs = hub_states(fleet, spec);
        let scopes = scope_states(fleet, spec, &hubs);
        let stamps = fleet.topology.stamps().map(|stamp| StampState {
            free_seats: free_seats(limit(stamp.capacity).unwrap_or(u64::MAX), (fleet.stamp_seats)(stamp.no)),
            change_by_scope: BTreeMap::new(),
        });
        let is_unscoped = |cohort: &Cohort| cohort.scope.is_none() && cohort.mobility == Mobility::Movable;
        let (stamps, shortlist) =
            (stamps.collect(), fleet.cohorts.keys().any(is_unscoped).then(Shortlist::default));
        let mut solver = Self { spec, hubs, has_time_limit: true, stamps, scopes, shortlist };
        solver.add_cohorts(fleet.cohorts);
        solver
    }

    fn add_cohorts(&mut self, cohorts: &BTreeMap<Cohort, u64>) {
        let hubs: BTreeMap<HubNo, usize> = self.hubs.iter().map(|state| state.hub.no).zip(0..).collect();
        let scopes: BTreeMap<_, usize> = self.scopes.iter().map(|state| state.no).zip(0..).collect();
        for (cohort, devices) in cohorts {
            let (Some(&hub), Some(&scope)) = (hubs.get(&cohort.hub), scopes.get(&cohort.scope)) else {
                continue;
            };
            let (devices, mut destination) = (capped(*devices), hub);
            match cohort.mobility {
                Mobility::Movable => self.hubs[hub].stock.entry(scope).or_default().movable += devices,
                Mobility::Fixed | Mobility::Retired => {}
                Mobility::MovingTo(target) => {
                    destination = hubs.get(&target).copied().unwrap_or(hub);
                    self.charge_budgets(hub, scope, (0, devices));
                    self.charge_budgets(destination, scope, (devices, 0));
                }
            }
            self.hubs[destination].add_load(devices);
            self.hubs[destination].initial_load += devices;
        }
    }

    /// Shifts devices until no allowed step comes closer to the goal. A plan for the result is therefore empty.
    pub(super) fn solve(&mut self) {
        let mut work = 0;
        (0..self.hubs.len()).for_each(|index| self.update_shortlist(index));
        let sources: Vec<usize> = (0..self.hubs.len()).filter(|index| self.hubs[*index].is_source).collect();
        if self.spec.goal != Goal::Even {
            let mut by_scope: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
            for &source in &sources {
                self.hubs[source]
                    .movable_scopes()
                    .for_each(|scope| by_scope.entry(scope).or_default().push(source));
            }
            // Devices with few targets choose first, so that other devices do not take their seats.
            for (scope, sources) in by_scope {
                self.drain(&sources, Some(scope), &mut work);
            }
        }
        while self.drain(&sources, None, &mut work) {}
    }

    /// Takes steps from the fullest source, and drops each source that has none. Returns true if it took any.
    fn drain(&mut self, sources: &[usize], only_scope: Option<usize>, work: &mut usize) -> bool {
        let mut sources: BinaryHeap<_> =
            sources.iter().map(|index| (self.hubs[*index].fill, Reverse(*index))).collect();
        let mut has_moved = false;
        while let Some((_, Reverse(source))) = sources.pop().filter(|_| *work < WORK_MAX) {
            let Some((lane, devices)) = self.best_step(source, only_scope, work) else { continue };
            *work += STEP_WORK;
            self.shift(source, lane.scope, -devices);
            self.shift(lane.target, lane.scope, devices);
            sources.push((self.hubs[source].fill, Reverse(source)));
            has_moved = true;
        }
        has_moved
    }

    /// Returns the lane to the emptiest target that accepts a step, and the size of that step.
    fn best_step(&self, source: usize, only_scope: Option<usize>, work: &mut usize) -> Option<(Lane, i64)> {
        let rank = |lane: Lane| (self.hubs[lane.target].fill, lane.scope, lane.target);
        let mut best: Option<(Lane, i64)> = None;
        let mut compare = |lane: Lane| {
            *work += 1;
            if best.is_none_or(|(best, _)| rank(lane) < rank(best)) {
                let devices = self.wanted(lane).min(self.allowed(lane));
                best = if devices > 0 { Some((lane, devices)) } else { best };
            }
        };
        let hub = &self.hubs[source];
        for scope in hub.movable_scopes().filter(|scope| only_scope.is_none_or(|only| only == *scope)) {
            if self.scopes[scope].no.is_some() {
                self.lanes(source, scope).for_each(&mut compare);
            } else if let Some(shortlist) = &self.shortlist {
                let targets = shortlist.targets(hub.pool, hub.stamp_index);
                targets
                    .filter(|target| *target != source)
                    .for_each(|target| compare(Lane { source, target, scope }));
            }
        }
        best
    }

    /// Lists the targets that labels and links allow for the devices of `source` in `scope`.
    fn lanes(&self, source: usize, scope: usize) -> impl Iterator<Item = Lane> {
        let (pool, targets) = (self.hubs[source].pool, &self.scopes[scope].targets);
        let targets = &targets[targets.partition_point(|(other, _)| *other < pool)..];
        let targets = targets.iter().take_while(move |(other, _)| *other == pool);
        targets
            .map(move |&(_, target)| Lane { source, target, scope })
            .filter(move |lane| lane.target != source)
    }

    /// Returns the targets to which a step would help to even out the hubs.
    pub(super) fn wanted_targets(&self) -> BTreeSet<usize> {
        // The most loaded source of a pool and scope wants every target that another one does.
        let mut fullest: BTreeMap<(usize, usize), (bool, i64, usize)> = BTreeMap::new();
        for (index, hub) in self.hubs.iter().enumerate().filter(|(_, hub)| hub.is_source) {
            for scope in hub.movable_scopes() {
                let entry = fullest.entry((hub.pool, scope)).or_default();
                *entry = (hub.excess() > 0, hub.fill, index).max(*entry);
            }
        }
        let lanes = fullest.into_iter().flat_map(|((_, scope), (.., source))| self.lanes(source, scope));
        lanes.filter(|lane| self.wanted(*lane) > 0).map(|lane| lane.target).collect()
    }

    /// Lists the hub unless its own limits rule out every step to it. See [`Self::wanted`] and [`Self::allowed`].
    fn update_shortlist(&mut self, index: usize) {
        let tolerance = self.tolerance();
        let Some(shortlist) = &mut self.shortlist else { return };
        let (hub, is_even) = (&self.hubs[index], self.spec.goal == Goal::Even);
        let accepts = hub.is_target
            && hub.free_seats > 0
            && (!self.has_time_limit || hub.budget.connections > 0)
            && (!is_even || hub.load < hub.size());
        // If one device fills more of a hub than the tolerance, its size decides whether it accepts a step.
        let class = if is_even && FULL / hub.size().max(1) >= tolerance { hub.size() } else { 0 };
        let listed = accepts.then_some(Candidate { class, fill: hub.fill, hub: index });
        let is_open = self.stamps[hub.stamp_index].free_seats > 0;
        shortlist.replace((hub.pool, hub.stamp_index), (hub.listed, listed), is_open);
        self.hubs[index].listed = listed;
    }

    pub(super) fn tolerance(&self) -> i64 {
        i64::from(self.spec.tolerance_points.min(100)) * (FULL / 100)
    }

    /// Returns the size of the next step toward the goal, or 0 if the lane does not help.
    fn wanted(&self, lane: Lane) -> i64 {
        let (source, target) = (&self.hubs[lane.source], &self.hubs[lane.target]);
        if self.spec.goal != Goal::Even {
            return (target.size() * self.tolerance() / FULL).max(1);
        }
        let gap = (source.fill - target.fill - self.tolerance()).min(FULL);
        // The target must stay below the source's level. Otherwise two small hubs would trade a device forever.
        let devices = match gap > 0 && target.fill_at(target.load + 1) < source.fill {
            true => gap * source.size().min(target.size()) / FULL,
            false if source.excess() > 0 => 0,
            false => return 0,
        };
        let vacant = (target.size() - target.load).max(0);
        (devices.max(source.excess().min(vacant)) / STEP_PARTS).max(1).min(vacant)
    }

    /// Returns how many devices the capacities and the time limit allow. The result can be negative.
    fn allowed(&self, lane: Lane) -> i64 {
        let (source, target) = (&self.hubs[lane.source], &self.hubs[lane.target]);
        let mut devices =
            source.stock.get(&lane.scope).map_or(0, |stock| stock.movable).min(target.free_seats);
        if source.stamp_index != target.stamp_index {
            devices = devices.min(self.stamps[target.stamp_index].free_seats);
        }
        if self.has_time_limit {
            devices = devices.min(target.budget.connections);
            if let Some(budget) = self.scopes[lane.scope].budget {
                devices = devices.min(budget).min(source.budget.departures).min(target.budget.arrivals);
            }
        }
        devices
    }

    fn shift(&mut self, index: usize, scope: usize, devices: i64) {
        let hub = &mut self.hubs[index];
        hub.add_load(devices);
        let stock = hub.stock.entry(scope).or_default();
        stock.movable += devices;
        let (arrivals, departures) = add_change(&mut stock.change, devices);
        hub.free_seats -= arrivals;
        let stamp = &mut self.stamps[hub.stamp_index];
        stamp.free_seats -= add_change(stamp.change_by_scope.entry(scope).or_default(), devices).0;
        self.charge_budgets(index, scope, (arrivals, departures));
        self.update_shortlist(index);
    }

    fn charge_budgets(&mut self, hub: usize, scope: usize, (arrivals, departures): (i64, i64)) {
        let budget = &mut self.hubs[hub].budget;
        budget.connections -= arrivals;
        if let Some(dps_budget) = &mut self.scopes[scope].budget {
            *dps_budget -= arrivals;
            budget.arrivals -= arrivals;
            budget.departures -= departures;
        }
    }

    /// Pairs the hubs that lose devices with those that gain them. Pairs within a stamp come first, because the
    /// solver has charged each stamp only for its net gain.
    pub(super) fn transfers(&self) -> Transfers {
        let mut changes: BTreeMap<(usize, usize), Vec<(i64, usize)>> = BTreeMap::new();
        for (index, hub) in self.hubs.iter().enumerate() {
            for (scope, stock) in &hub.stock {
                changes.entry((hub.pool, *scope)).or_default().push((stock.change, index));
            }
        }
        let mut transfers = Transfers::new();
        for ((_, scope), mut changes) in changes {
            changes.sort_by_key(|(change, _)| Reverse(change.abs()));
            let (mut losses, mut gains): (Vec<_>, Vec<_>) =
                changes.into_iter().partition(|(change, _)| *change < 0);
            for may_leave_stamp in [false, true] {
                let group = |hub: usize| (!may_leave_stamp).then_some(self.hubs[hub].stamp_index);
                let mut queues: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
                for entry in gains.iter_mut().filter(|(gain, _)| *gain > 0) {
                    queues.entry(group(entry.1)).or_default().push_back(entry);
                }
                for (loss, source) in &mut losses {
                    let Some(queue) = queues.get_mut(&group(*source)) else { continue };
                    let (hub, scope) = (self.hubs[*source].hub.no, self.scopes[scope].no);
                    while let Some((gain, target)) = queue.front_mut().filter(|_| *loss < 0) {
                        let devices = (*gain).min(-*loss);
                        (*loss, *gain) = (*loss + devices, *gain - devices);
                        let cohorts = transfers.entry((*source, *target)).or_default();
                        cohorts.insert(
                            Cohort { hub, scope, mobility: Mobility::Movable },
                            devices.unsigned_abs(),
                        );
                        if *gain == 0 {
                            queue.pop_front();
                        }
                    }
                }
            }
        }
        transfers
    }
}
