//! Checks the capacity of a migration's target, and chooses the target hub of each member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{MigrationSpec, Population, Target};
use crate::{Hub, HubNo, Mapping, ObjectKind, Rejection, ScopeNo, Seats, Stamp, StampNo, Topology, View};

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
    let sources: BTreeSet<HubNo> = sources.iter().map(|hub| hub.no).collect();
    let is_source = |hub: &Hub| sources.contains(&hub.no);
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
fn inherited_reservations(
    view: &impl View,
    spec: &MigrationSpec,
    sources: &BTreeSet<HubNo>,
) -> BTreeMap<HubNo, u64> {
    let mut inherited: BTreeMap<HubNo, u64> = BTreeMap::new();
    let mut add = |reserved_at: HubNo, current_hub: HubNo, seats: u64| {
        if sources.contains(&current_hub) {
            let count = inherited.entry(reserved_at).or_default();
            *count = count.saturating_add(seats);
        }
    };
    let others = view.migrations().open().filter(|_| spec.is_evacuation());
    for ((source, target), counts) in others.flat_map(|other| &other.waves).flat_map(|wave| &wave.pairs) {
        add(*target, *source, counts.active.at_source());
        add(*source, *target, counts.active.at_target());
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
    pub is_retired: bool,
}

impl MemberSource {
    /// Returns `None` if the device has no hub.
    pub fn from_mapping(mapping: &Mapping) -> Option<Self> {
        let hub = mapping.hub?;
        let reserved_at = mapping.member.map(|member| member.reserved_at(hub));
        Some(Self { hub, scope: mapping.scope, reserved_at, is_retired: mapping.is_retired() })
    }
}

/// Chooses an open target hub and returns it with its free capacity, or `None` if all are full.
///
/// Hubs linked to the scope come first. Ties go to the most free capacity, then the lowest usage, then the
/// name.
pub fn choose_target(view: &impl View, spec: &MigrationSpec, source: MemberSource) -> Option<(HubNo, u64)> {
    let topology = view.topology();
    let hubs = topology.hubs().filter(|hub| spec.target.includes(topology, hub.no));
    choose_target_among(
        topology,
        spec,
        source,
        hubs,
        |hub| view.hub_seats(hub),
        |stamp| view.stamp_seats(stamp),
    )
}

/// Like [`choose_target`], but the caller supplies the candidates and the usage.
pub(crate) fn choose_target_among<'a>(
    topology: &Topology,
    spec: &MigrationSpec,
    source: MemberSource,
    hubs: impl Iterator<Item = &'a Hub>,
    hub_usage: impl Fn(HubNo) -> Seats,
    stamp_usage: impl Fn(StampNo) -> Seats,
) -> Option<(HubNo, u64)> {
    let scope = source.scope.and_then(|no| topology.scope(no));
    let available = |hub: &Hub| {
        let stamp = topology.stamp(hub.stamp)?;
        if !topology.accepts_new_devices(hub) || hub.no == source.hub {
            return None;
        }
        let at_hub = match source.reserved_at == Some(hub.no) {
            true => u64::MAX,
            false => hub_room(spec, hub, hub_usage(hub.no)),
        };
        let at_stamp = stamp_room(topology, spec, source, stamp, stamp_usage(stamp.no));
        Some((at_hub.min(at_stamp), at_stamp)).filter(|(available, _)| *available > 0)
    };
    // DPS assigns devices only to linked hubs.
    let is_unlinked = |hub: &Hub| scope.is_some_and(|scope| !scope.linked_hubs.contains(&hub.no));
    let best = hubs.filter_map(|hub| Some((hub, available(hub)?))).min_by_key(|&(hub, (available, _))| {
        (is_unlinked(hub), Reverse(available), hub_usage(hub.no).taken(), &hub.name)
    });
    let (hub, (available, at_stamp)) = best?;
    let overflows = hub.capacity.hub_headroom(hub_usage(hub.no).taken()) == 0;
    Some((hub.no, if overflows { at_stamp } else { available }))
}

/// Only a configured limit refuses a migration. A hub at Azure's limit keeps one seat, so it is the last choice.
pub(crate) fn hub_room(spec: &MigrationSpec, hub: &Hub, seats: Seats) -> u64 {
    let room = hub.capacity.hub_headroom(seats.taken()).max(hub.capacity.hard.is_none().into());
    if spec.overcommits { u64::MAX } else { room }
}

/// Returns how many devices of `source` the stamp can take.
pub(crate) fn stamp_room(
    topology: &Topology,
    spec: &MigrationSpec,
    source: MemberSource,
    stamp: &Stamp,
    seats: Seats,
) -> u64 {
    let source_stamp = topology.hub(source.hub).map(|hub| hub.stamp);
    let reserved_stamp = source.reserved_at.and_then(|hub| topology.reservation_stamp(hub, source.hub));
    // A device needs no new capacity where it is already counted or has a reservation.
    match source_stamp == Some(stamp.no) || reserved_stamp == Some(stamp.no) {
        true => u64::MAX,
        false => stamp.capacity.headroom(seats.taken()).filter(|_| !spec.overcommits).unwrap_or(u64::MAX),
    }
}
