//! Derives the leader's next action from a migration's state, and chooses target hubs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{AbortBreach, Migration, MigrationSpec, Mode, Phase, Population, Target, TrafficDue};
use crate::{
    Capacity, ChunkNo, Hub, HubNo, Mapping, MigrationAction, ObjectKind, Rejection, ScopeNo, Seats, StampNo,
    Timestamp, Topology, View, WaveNo,
};

/// Minimum time between the last flip of a cut-over and its automatic completion. Members can settle
/// immediately, which would otherwise leave no time for a rollback.
pub const ROLLBACK_WINDOW_SECONDS: u64 = 15 * 60;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextStep {
    /// Wait for an operator, for devices or for a timer.
    Wait,
    /// Stage the devices that match the selector, then seal the migration.
    SelectMembers,
    /// Check whether Azure confirms each member.
    Settle,
    /// Map arrived members back to the source, wherever they are registered.
    ReturnAtOnce,
    /// Point the enrollments at the source again.
    Return,
    /// Apply or restore a Traffic Manager step, or wait for its DNS TTL.
    Traffic(TrafficDue),
    Propose(MigrationAction),
    /// Propose this action because the abort rule is breached.
    Abort(MigrationAction, AbortBreach),
}

pub fn next_step(migration: &Migration, now: Timestamp) -> NextStep {
    let head = &migration.head;
    if let (Some(breach), Some(rule)) = (migration.breach(now), migration.spec.ramp.abort) {
        match head.phase {
            _ if rule.rolls_back => {
                return NextStep::Abort(MigrationAction::RollBack { at_once: false }, breach);
            }
            _ if migration.has_pausable_work() => return NextStep::Abort(MigrationAction::Pause, breach),
            _ => {}
        }
    }
    next_step_ignoring_abort(migration, now)
}

pub fn next_step_ignoring_abort(migration: &Migration, now: Timestamp) -> NextStep {
    let head = &migration.head;
    let is_selected = matches!(migration.spec.population, Population::Selected(_));
    let is_automatic = migration.spec.is_automatic;
    match head.phase {
        Phase::Planned if is_automatic && is_selected => NextStep::Propose(MigrationAction::BeginStaging),
        Phase::Staging if is_selected => NextStep::SelectMembers,
        // An automatic migration needs no further confirmation.
        Phase::Staged if is_automatic => NextStep::Propose(MigrationAction::Start { accepts_no_lever: true }),
        // A handover stays in `MOVING` until enough members arrive, a cut-over until Traffic Manager is
        // updated.
        Phase::Moving if migration.is_all_released() => match migration.traffic_due(now) {
            Some(due) => NextStep::Traffic(due),
            None if migration.is_ready_for_next_wave() => NextStep::Propose(MigrationAction::Settle),
            None => NextStep::Wait,
        },
        Phase::Moving if is_automatic && migration.is_ready_for_next_wave() => {
            NextStep::Propose(MigrationAction::Release(WaveNo(head.released)))
        }
        // The next wave is released when enough members have settled.
        Phase::Moving if is_automatic && migration.spec.mode == Mode::CutOver => NextStep::Settle,
        Phase::Settling => {
            let tally = migration.tally();
            match tally.total() == tally.settled() {
                // Handover members settle when DPS reports their arrival.
                false if migration.spec.mode == Mode::Handover => NextStep::Wait,
                false => NextStep::Settle,
                true if is_automatic && !in_rollback_window(migration, now) => {
                    NextStep::Propose(MigrationAction::Complete { stragglers_max: 0 })
                }
                // A rollback remains possible until the migration is completed.
                true => NextStep::Wait,
            }
        }
        Phase::RollingBack
            if head.returns_at_once
                && migration.spec.mode == Mode::Handover
                && migration.tally().at(true) > 0 =>
        {
            NextStep::ReturnAtOnce
        }
        Phase::RollingBack if !head.leaves_stragglers && migration.tally().not_returned() > 0 => {
            NextStep::Return
        }
        Phase::Completing | Phase::RollingBack | Phase::Cancelling => {
            match head.finalized_chunks < head.chunks {
                true => NextStep::Propose(MigrationAction::Finalize {
                    chunk: ChunkNo(head.finalized_chunks),
                    leaves_stragglers: head.leaves_stragglers,
                }),
                false => migration
                    .traffic_due(now)
                    .map_or(NextStep::Propose(MigrationAction::Finish), NextStep::Traffic),
            }
        }
        _ => NextStep::Wait,
    }
}

fn in_rollback_window(migration: &Migration, now: Timestamp) -> bool {
    let flipped = migration.waves.iter().map(|wave| wave.state.flipped_at.0).max().unwrap_or(0);
    migration.spec.mode == Mode::CutOver && now.0 < flipped.saturating_add(ROLLBACK_WINDOW_SECONDS * 1_000)
}

/// Checks that the target has capacity for all devices of the selected hub or stamp.
///
/// Other populations pass, because their size is unknown before staging.
pub fn check_target_capacity(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    let Population::Selected(selector) = &spec.population else { return Ok(()) };
    let topology = view.topology();
    let sources: Vec<&Hub> = topology
        .hubs()
        .filter(|hub| match (&selector.hub, &selector.stamp) {
            (Some(name), _) => hub.name == *name,
            (None, Some(name)) => topology.stamp(hub.stamp).is_some_and(|stamp| stamp.name == *name),
            (None, None) => false,
        })
        .collect();
    let Some(first) = sources.first() else { return Ok(()) };
    let needed = sources.iter().fold(0u64, |sum, hub| sum.saturating_add(view.hub_seats(hub.no).devices));
    let targets: Vec<&Hub> = topology.hubs().filter(|hub| spec.target.includes(topology, hub.no)).collect();
    let is_source = |hub: &Hub| sources.iter().any(|source| source.no == hub.no);
    let mut open =
        targets.iter().filter(|hub| topology.accepts_new_devices(hub) && !is_source(hub)).peekable();
    // A move within a stamp needs another open hub. `check_target` rejects a stamp that has no open hub at
    // all.
    let stays_in_stamp = selector.hub.is_some()
        && matches!(spec.target, Target::Stamp(_))
        && targets.iter().any(|hub| is_source(hub) && topology.accepts_new_devices(hub));
    if needed > 0 && stays_in_stamp && open.peek().is_none() {
        return Err(no_other_hub(spec));
    }
    if spec.overcommits || needed == 0 {
        return Ok(());
    }
    let inherited = inherited_reservations(view, spec, &sources);
    let inherited_at = |hub: &Hub| inherited.get(&hub.no).copied().unwrap_or(0);
    let mut free_by_stamp: BTreeMap<StampNo, u64> = BTreeMap::new();
    for hub in open {
        let seats = view.hub_seats(hub.no);
        let free = hub.capacity.headroom(seats.taken()).unwrap_or(u64::MAX);
        let unreserved = needed.saturating_sub(inherited_at(hub));
        if free < unreserved && matches!(spec.target, Target::Hub(_)) {
            return Err(capacity_error(
                ObjectKind::Hub,
                hub.name.as_str(),
                unreserved,
                seats,
                hub.capacity.hard,
            ));
        }
        let stamp_free = free_by_stamp.entry(hub.stamp).or_default();
        *stamp_free = stamp_free.saturating_add(free).saturating_add(inherited_at(hub));
    }
    for (no, at_hubs) in free_by_stamp {
        let Some(stamp) = topology.stamp(no) else { continue };
        let seats = view.stamp_seats(no);
        let at_stamp = match first.stamp == no {
            true => u64::MAX,
            false => {
                let inherited = topology
                    .hubs()
                    .filter(|hub| hub.stamp == no)
                    .map(inherited_at)
                    .fold(0, u64::saturating_add);
                stamp.capacity.headroom(seats.taken()).unwrap_or(u64::MAX).saturating_add(inherited)
            }
        };
        if at_stamp.min(at_hubs) < needed {
            // Report the hubs' combined capacity if it is lower than the stamp's.
            let hard = Some(seats.taken().saturating_add(at_stamp.min(at_hubs)));
            return Err(capacity_error(ObjectKind::Stamp, stamp.name.as_str(), needed, seats, hard));
        }
    }
    Ok(())
}

/// Returns the rejection for a target whose only open hub is the source.
pub fn no_other_hub(spec: &MigrationSpec) -> Rejection {
    let problem = "no other hub of its target accepts new devices; make one ACTIVE".to_owned();
    Rejection::BadMigration { name: spec.name.clone(), problem }
}

/// Returns, by hub, the reservations that an evacuation would take over from other migrations.
fn inherited_reservations(view: &impl View, spec: &MigrationSpec, sources: &[&Hub]) -> BTreeMap<HubNo, u64> {
    let mut inherited: BTreeMap<HubNo, u64> = BTreeMap::new();
    let mut add = |reserved_at: HubNo, current_hub: HubNo, seats: u64| {
        if sources.iter().any(|source| source.no == current_hub) {
            let count = inherited.entry(reserved_at).or_default();
            *count = count.saturating_add(seats);
        }
    };
    let others = view.migrations().open().filter(|_| spec.is_evacuation());
    for ((source, target), counts) in others.flat_map(|other| &other.waves).flat_map(|wave| &wave.pairs) {
        add(*target, *source, counts.active.at(false));
        add(*source, *target, counts.active.at(true));
    }
    inherited
}

pub(crate) fn capacity_error(
    kind: ObjectKind,
    name: &str,
    needed: u64,
    seats: Seats,
    hard: Option<u64>,
) -> Rejection {
    let (used, reserved, hard) = (seats.devices, seats.reserved, hard.unwrap_or(u64::MAX));
    Rejection::Full { kind, name: name.to_owned(), asked: needed, used, reserved, hard }
}

/// Groups devices during staging. A group goes to one target hub while that hub has capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberSource {
    pub hub: HubNo,
    pub scope: Option<ScopeNo>,
    /// The hub at which the devices' previous migration has reserved capacity for them.
    pub reserved_at: Option<HubNo>,
}

impl MemberSource {
    /// Returns `None` if the device has no hub.
    pub fn from_mapping(mapping: &Mapping) -> Option<Self> {
        let hub = mapping.hub?;
        let reserved_at = mapping.member.map(|member| member.reserved_at(hub));
        Some(Self { hub, scope: mapping.scope, reserved_at })
    }
}

/// Chooses an open target hub and returns it with its free capacity, or `None` if all are full.
///
/// Hubs linked to the scope come first. Ties go to the most free capacity, then the lowest usage, then the
/// name.
pub fn choose_target(view: &impl View, spec: &MigrationSpec, source: MemberSource) -> Option<(HubNo, u64)> {
    let hub_usage = |hub| view.hub_seats(hub);
    choose_target_with(view.topology(), spec, source, hub_usage, |stamp| view.stamp_seats(stamp))
}

/// Like [`choose_target`], but the caller supplies the usage.
pub(crate) fn choose_target_with(
    topology: &Topology,
    spec: &MigrationSpec,
    source: MemberSource,
    hub_usage: impl Fn(HubNo) -> Seats,
    stamp_usage: impl Fn(StampNo) -> Seats,
) -> Option<(HubNo, u64)> {
    let source_stamp = topology.hub(source.hub).map(|hub| hub.stamp);
    let scope = source.scope.and_then(|no| topology.scope(no));
    let reserved_stamp =
        source.reserved_at.and_then(|reserved_at| topology.reservation_stamp(reserved_at, source.hub));
    let available = |hub: &Hub| {
        let stamp = topology.stamp(hub.stamp)?;
        if !topology.accepts_new_devices(hub) || hub.no == source.hub {
            return None;
        }
        let free = |capacity: Capacity, seats: Seats| match spec.overcommits {
            true => u64::MAX,
            false => capacity.headroom(seats.taken()).unwrap_or(u64::MAX),
        };
        // A device needs no new capacity where it is already counted or has a reservation.
        let at_hub = match source.reserved_at == Some(hub.no) {
            true => u64::MAX,
            false => free(hub.capacity, hub_usage(hub.no)),
        };
        let at_stamp = match source_stamp == Some(stamp.no) || reserved_stamp == Some(stamp.no) {
            true => u64::MAX,
            false => free(stamp.capacity, stamp_usage(stamp.no)),
        };
        Some(at_hub.min(at_stamp)).filter(|available| *available > 0)
    };
    let candidates = topology.hubs().filter(|hub| spec.target.includes(topology, hub.no));
    let candidates = candidates.filter_map(|hub| Some((hub.no, available(hub)?)));
    // DPS assigns devices only to linked hubs.
    let is_unlinked = |hub: &HubNo| scope.is_some_and(|scope| !scope.linked_hubs.contains(hub));
    // Hubs are ordered by name, and `min_by_key` returns the first minimum.
    candidates.min_by_key(|(hub, available)| (is_unlinked(hub), Reverse(*available), hub_usage(*hub).taken()))
}
