//! Adds reasons, times, costs and obstacles to the solver's result.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::solver::{HubState, Solver, Transfers};
use super::{BalanceMove, BalancePlan, Cohort, Fleet, Goal, HubUsage, Mobility};
use crate::plan::CostChange;
use crate::plan::estimate::costs;
use crate::plan::messages::{counted, format_duration};
use crate::plan::workload::{EnrollmentMix, MovesByPair, UpdatesByScope, Workload};
use crate::secret::redact;
use crate::{Cost, HubNo, ScopeNo, WaveNo};

/// Maximum hub names in one message.
const NAMES_MAX: usize = 3;
/// Maximum route keys in one note.
const ROUTES_MAX: usize = 16;

/// `unhurried` is the result without the time limit.
pub(super) fn describe(fleet: &Fleet<'_>, solver: &Solver<'_>, unhurried: &Solver<'_>) -> BalancePlan {
    let transfers = solver.transfers();
    let (workload, costs) = effects(fleet, solver, &transfers);
    let pending = fleet.cohorts.iter().filter(|(cohort, _)| matches!(cohort.mobility, Mobility::MovingTo(_)));
    let later_gains =
        solver.hubs.iter().zip(&unhurried.hubs).map(|(now, later)| (later.load - now.load).max(0));
    let mut plan = BalancePlan {
        moves: transfers.iter().map(|(pair, cohorts)| describe_move(fleet, solver, *pair, cohorts)).collect(),
        hubs: solver.hubs.iter().map(usage).collect(),
        workload,
        costs,
        pending: pending.map(|(_, devices)| devices).sum(),
        deferred: later_gains.sum::<i64>().unsigned_abs(),
        ..BalancePlan::default()
    };
    plan.estimate(fleet.topology, fleet.quotas, EnrollmentMix::default());
    plan.moves.sort_by_key(|planned| Reverse(planned.devices()));
    let is_reachable = match solver.spec.goal {
        Goal::Even => check_even(unhurried, &mut plan),
        Goal::EmptyHub(_) | Goal::EmptyStamp(_) => check_empty(unhurried, &mut plan),
    };
    plan.meets_goal = is_reachable && plan.deferred == 0 && plan.problems.is_empty();
    add_notes(fleet, solver, &mut plan);
    plan
}

fn usage(state: &HubState<'_>) -> HubUsage {
    let (before, after) = (state.initial_load.unsigned_abs(), state.load.unsigned_abs());
    HubUsage { hub: state.hub.name.clone(), capacity: Some(state.capacity), before, after }
}

fn describe_move(
    fleet: &Fleet<'_>,
    solver: &Solver<'_>,
    pair: (usize, usize),
    cohorts: &BTreeMap<Cohort, u64>,
) -> BalanceMove {
    let (source, target) = (&solver.hubs[pair.0], &solver.hubs[pair.1]);
    let (workload, costs) = effects(fleet, solver, &Transfers::from([(pair, cohorts.clone())]));
    let reason = format!(
        "the source {} {} and the target is at {}; after all moves, {} and {}",
        if solver.spec.goal == Goal::Even { "is at" } else { "is to be emptied from" },
        level(source, source.initial_load),
        level(target, target.initial_load),
        level(source, source.load),
        level(target, target.load),
    );
    let (source, target) = (source.hub.name.clone(), target.hub.name.clone());
    BalanceMove { source, target, cohorts: cohorts.clone(), reason, duration_ms: 0, costs, workload }
}

/// Returns the cohort's scope if Berth can update its enrollments.
fn served_scope(fleet: &Fleet<'_>, cohort: &Cohort) -> Option<ScopeNo> {
    cohort.scope.filter(|no| fleet.topology.scope(*no).is_some_and(|scope| scope.has_dps()))
}

/// Counts work and cost as the plan of a migration does.
fn effects(fleet: &Fleet<'_>, solver: &Solver<'_>, transfers: &Transfers) -> (Workload, Vec<CostChange>) {
    let (mut moves, mut updates, mut pairs) = (MovesByPair::new(), UpdatesByScope::new(), BTreeMap::new());
    let mut is_cost_known = true;
    for (&(source, target), cohorts) in transfers {
        let (source, target) = (&solver.hubs[source], &solver.hubs[target]);
        is_cost_known &= source.stamp.no == target.stamp.no
            || [source, target].iter().all(|hub| hub.stamp.cost != Cost::default());
        let counts = moves.entry((WaveNo(0), source.hub.no, target.hub.no)).or_default();
        for (cohort, devices) in cohorts {
            counts.devices += devices;
            if let Some(scope) = served_scope(fleet, cohort) {
                counts.enrollment_updates += devices;
                *updates.entry((WaveNo(0), scope)).or_default() += devices;
            }
        }
        pairs.insert((source.hub.no, target.hub.no), counts.devices);
    }
    let by_wave = vec![pairs.values().sum()];
    let costs = if is_cost_known { costs(fleet.topology, &pairs) } else { Vec::new() };
    (Workload { by_wave, moves, scopes: updates, ..Workload::default() }, costs)
}

/// Reports why hubs stay full or uneven. Returns true if every pool is within the tolerance.
fn check_even(solver: &Solver<'_>, plan: &mut BalancePlan) -> bool {
    if !solver.hubs.iter().any(|hub| hub.is_target) {
        plan.problems.push("no hub accepts new devices; create or uncordon one".to_owned());
    }
    let mut pools: BTreeMap<usize, Vec<&HubState<'_>>> = BTreeMap::new();
    for hub in solver.hubs.iter().filter(|hub| hub.is_source) {
        pools.entry(hub.pool).or_default().push(hub);
    }
    pools.values().for_each(|pool| check_seats(pool, plan));
    let blocked: Vec<_> = solver.wanted_targets().into_iter().map(|index| &solver.hubs[index]).collect();
    if !blocked.is_empty() {
        plan.problems.push(format!(
            "a stamp's capacity or reserved seats keep more devices from moving to {}; raise the limit that \
             `berth capacity` shows, or plan again when the migrations have ended",
            names(&blocked)
        ));
    }
    let gaps: Vec<_> = pools.values().filter_map(|pool| describe_gap(solver, pool)).collect();
    let is_even = gaps.is_empty();
    plan.notes.extend(gaps);
    is_even
}

fn check_seats(pool: &[&HubState<'_>], plan: &mut BalancePlan) {
    let overfull: Vec<_> = pool.iter().copied().filter(|hub| hub.excess() > 0).collect();
    let missing = overfull.iter().map(|hub| hub.excess().unsigned_abs()).sum::<u64>();
    let devices = pool.iter().map(|hub| hub.load.unsigned_abs()).sum::<u64>();
    plan.missing_seats += missing;
    if missing > 0 {
        plan.problems.push(format!(
            "{} missing on {}, and no more devices can move; raise a capacity or add a hub",
            counted(missing, "seat"),
            names(&overfull)
        ));
    } else if devices > 0 && pool.iter().all(|hub| hub.load == hub.size()) {
        plan.problems.push(format!(
            "no seat is free on {}: {} missing to get down to 90%; raise a capacity or add a hub",
            names(pool),
            counted(devices.div_ceil(9), "seat")
        ));
    }
}

fn describe_gap(solver: &Solver<'_>, pool: &[&HubState<'_>]) -> Option<String> {
    let fullest = pool.iter().max_by_key(|hub| hub.fill)?;
    let emptiest = pool.iter().filter(|hub| hub.is_target).min_by_key(|hub| hub.fill)?;
    let cause = match fullest.movable() {
        0 => "its other devices are in migrations, not ASSIGNED, IoT Edge devices or excluded by --label",
        _ => "the scopes' linked hubs and the capacities allow no further move",
    };
    (fullest.fill - emptiest.fill > solver.tolerance()).then(|| {
        let (high, low) = (level(fullest, fullest.load), level(emptiest, emptiest.load));
        format!("`{}` stays at {high}, against {low} on `{}`: {cause}", fullest.hub.name, emptiest.hub.name)
    })
}

/// Reports why devices stay on the hubs to be emptied. Returns true if none do.
fn check_empty(solver: &Solver<'_>, plan: &mut BalancePlan) -> bool {
    for hub in solver.hubs.iter().filter(|hub| solver.spec.goal.empties(hub.hub) && hub.load > 0) {
        let (name, unplaced, fixed) = (&hub.hub.name, hub.movable().unsigned_abs(), hub.load - hub.movable());
        if !hub.is_source {
            plan.problems.push(format!("`{name}` or its stamp is OFFLINE; use `berth evacuate`"));
            continue;
        }
        plan.missing_seats += unplaced;
        if unplaced > 0 {
            plan.problems.push(format!(
                "{} missing for the devices of `{name}`; add capacity on an ACTIVE hub that has the same stamp \
                 labels and is linked to their scope",
                counted(unplaced, "seat")
            ));
        }
        if fixed > 0 {
            let cause = match solver.spec.labels.is_empty() {
                true => "in other migrations; end those and plan again",
                false => "in other migrations or excluded by --label; plan again without it",
            };
            plan.problems.push(format!("`{name}` keeps {} {cause}", counted(fixed.unsigned_abs(), "device")));
        }
    }
    plan.problems.is_empty()
}

fn add_notes(fleet: &Fleet<'_>, solver: &Solver<'_>, plan: &mut BalancePlan) {
    let mut keys = BTreeSet::new();
    for pair in solver.hubs.windows(2) {
        let (left, right) = (&pair[0].stamp.labels, &pair[1].stamp.labels);
        let all = left.iter().chain(right.iter()).map(|(key, _)| key);
        keys.extend(all.filter(|key| left.get(key) != right.get(key) && !solver.spec.across.contains(*key)));
    }
    if !keys.is_empty() {
        let keys = Vec::from_iter(keys.into_iter().map(redact)).join(",");
        plan.notes.push(format!(
            "devices move only between stamps with equal labels; `--across={keys}` lifts this"
        ));
    }
    plan.notes.extend(route_notes(fleet, solver));
    plan.notes.extend(retired_note(fleet, solver));
    if plan.pending > 0 {
        let devices = counted(plan.pending, "device");
        plan.notes.push(format!(
            "the figures assume that open migrations move {devices}; see `berth migrate list`"
        ));
    }
    if plan.deferred > 0 {
        plan.notes.push(format!(
            "Azure's throttles leave no time for {} within {}; plan again after the moves, or raise --within",
            counted(plan.deferred, "more device"),
            format_duration(solver.spec.within_seconds.saturating_mul(1_000))
        ));
    }
    let cohorts = plan.moves.iter().flat_map(|planned| &planned.cohorts);
    let unserved: u64 =
        cohorts.filter(|(cohort, _)| served_scope(fleet, cohort).is_none()).map(|(_, n)| n).sum();
    if unserved > 0 {
        plan.notes.push(format!(
            "Berth cannot update DPS for {} without a scope or service host; a handover would wait for them, and \
             --cut-over changes only their lookups",
            counted(unserved, "device")
        ));
    }
}

/// Counts the retired devices, for whose sake a plan can move live ones.
fn retired_note(fleet: &Fleet<'_>, solver: &Solver<'_>) -> Option<String> {
    let mut retired = BTreeMap::<HubNo, u64>::new();
    for (cohort, devices) in fleet.cohorts.iter().filter(|(cohort, _)| cohort.mobility == Mobility::Retired) {
        *retired.entry(cohort.hub).or_default() += devices;
    }
    let sources = Vec::from_iter(
        solver.hubs.iter().filter(|state| state.is_source && retired.contains_key(&state.hub.no)),
    );
    let devices = sources.iter().filter_map(|state| retired.get(&state.hub.no)).sum();
    (devices > 0).then(|| {
        format!(
            "the load of {} includes {}; list them with `berth device list --status unassigned`, and remove the \
             decommissioned ones with `berth device remove ID`",
            names(&sources),
            counted(devices, "retired device")
        )
    })
}

/// Names the routes of each stamp that loses devices. Berth does not store which devices belong to a route.
fn route_notes(fleet: &Fleet<'_>, solver: &Solver<'_>) -> Vec<String> {
    let pairs =
        solver.transfers().into_keys().map(|(from, to)| (solver.hubs[from].stamp, solver.hubs[to].stamp));
    let losing = BTreeMap::from_iter(
        pairs.filter(|(from, to)| from.no != to.no).map(|(from, _)| (&from.name, from.no)),
    );
    let mut notes = Vec::new();
    for (name, no) in losing {
        let routes = fleet.topology.routes().filter(|route| route.stamp == no);
        let keys = Vec::from_iter(routes.map(|route| route.key.as_str()));
        if !keys.is_empty() {
            notes.push(format!(
                "devices leave stamp `{name}`, but its routes stay ({}); to keep a tenant together, move it with \
                 --label and --route in `berth migrate run`, or give the stamps distinct labels",
                list(&keys, ROUTES_MAX)
            ));
        }
    }
    notes
}

/// Formats a load as a percentage, or as a count if the hub has no capacity.
fn level(hub: &HubState<'_>, load: i64) -> String {
    let load = load.unsigned_abs();
    format_fill(load, hub.capacity).unwrap_or_else(|| counted(load, "device"))
}

/// Formats a percentage with one decimal. Returns `None` if `capacity` is 0.
pub fn format_fill(devices: u64, capacity: u64) -> Option<String> {
    let tenths = devices.saturating_mul(1_000).checked_div(capacity)?;
    Some(format!("{}.{}%", tenths / 10, tenths % 10))
}

fn names(hubs: &[&HubState<'_>]) -> String {
    list(&Vec::from_iter(hubs.iter().map(|state| state.hub.name.as_str())), NAMES_MAX)
}

fn list(all: &[&str], max: usize) -> String {
    let names = Vec::from_iter(all.iter().take(max).map(|name| format!("`{name}`")));
    match all.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
