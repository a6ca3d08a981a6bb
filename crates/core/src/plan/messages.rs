//! Builds the obstacles and warnings of a plan.

use std::collections::BTreeSet;

use super::{PlannedSeats, PlannedTraffic, Planner};
use crate::limits::{HUB_DEVICES_MAX, QUEUED_MESSAGES_MAX};
use crate::migration::{Conflict, HUB_PAIRS_MAX, Mode, Population, capacity_error};
use crate::{HubNo, ObjectKind, Rejection, Topology};

/// Clients recognize a warning that blocks the start by this ending.
pub const ACCEPT_NO_LEVER: &str = "you must accept members with no lever";

/// Maximum uncordoned sources listed in a warning.
const SOURCES_NAMED_MAX: usize = 5;

impl Planner {
    /// Returns the reasons why staging would fail.
    pub(super) fn obstacles(&self, seats: &[PlannedSeats]) -> Vec<Rejection> {
        let invalid = |problem: String| Rejection::BadMigration { name: self.spec.name.clone(), problem };
        let mut obstacles = Vec::new();
        if self.members == 0 {
            obstacles.push(invalid(match self.candidates {
                0 => "no devices are listed or selected".to_owned(),
                candidates => format!("none of its {} devices can be a member", format_count(candidates)),
            }));
        }
        if !self.unplaced.is_empty() {
            obstacles.extend(capacity_obstacle(seats, self.members));
        }
        if self.has_too_many_pairs {
            obstacles.push(invalid(format!(
                "would have more than {HUB_PAIRS_MAX} source-target pairs across its waves; split the \
                 migration"
            )));
        }
        obstacles
    }

    pub(super) fn warnings(
        &self,
        topology: &Topology,
        seats: &[PlannedSeats],
        traffic: &[PlannedTraffic],
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        let members = self.members;
        if members > 0 {
            warnings.push(format!(
                "queued cloud-to-device messages stay on the old hub: up to {QUEUED_MESSAGES_MAX} for \
                 each of {} {}",
                format_count(members),
                pluralize("device", members)
            ));
        }
        if members > 0 && self.spec.ramp.nudge.is_none() && !self.spec.is_evacuation() {
            warnings.push(
                "connected devices stay on their old hub until they register again, and the estimate \
                 assumes that they do so immediately; to prompt them, add a nudge, such as \
                 `--nudge METHOD` or `--disconnect 60s`"
                    .to_owned(),
            );
        }
        let conflict_count =
            |conflict: Conflict| self.conflicts.get(&conflict).map_or(0, |group| group.devices);
        let no_lever: u64 =
            Conflict::ALL.iter().filter(|c| c.is_without_lever()).map(|c| conflict_count(*c)).sum();
        if no_lever > 0 {
            warnings.push(format!(
                "{} of {} members have no enrollment that Berth can write; you must move them to the \
                 target yourself",
                format_count(no_lever),
                format_count(members)
            ));
        }
        let sent_elsewhere = no_lever - conflict_count(Conflict::NoScope);
        if self.spec.mode == Mode::Handover && no_lever > 0 {
            warnings.push(format!("to start this handover, {ACCEPT_NO_LEVER}"));
        }
        if self.spec.mode == Mode::CutOver && sent_elsewhere > 0 {
            warnings.push(format!(
                "DPS would keep assigning {} of them to another hub; to start this cut-over, {ACCEPT_NO_LEVER}",
                format_count(sent_elsewhere)
            ));
        }
        if self.scopes.values().any(|devices| *devices > 0) {
            warnings.push(
                "the plan detects re-provisioning policies, group enrollments and custom allocation only \
                 in the enrollments that it sampled; the estimate assumes one symmetric key read and one \
                 arrival check per device"
                    .to_owned(),
            );
        }
        if !self.scopes.is_empty() {
            warnings.push(
                "the estimate counts a bulk enrollment update as one DPS operation, which Azure does not document; if \
                 each enrollment counts, the migration uses up to 29% more operations"
                    .to_owned(),
            );
        }
        for (conflict, noun, consequence) in [
            (
                Conflict::IotEdge,
                "IoT Edge device",
                "module identities, module twins and automatic deployments do not move; create the deployments on \
                 the target hub first",
            ),
            (
                Conflict::IotEdgeChild,
                "child device",
                "parent relationships do not move; move each child with its IoT Edge gateway and set the parent again \
                 on the target hub",
            ),
        ] {
            let count = conflict_count(conflict);
            if count > 0 {
                warnings.push(format!("{} {}: {consequence}", format_count(count), pluralize(noun, count)));
            }
        }
        for hub in seats.iter().filter(|place| place.kind == ObjectKind::Hub) {
            warnings.extend(hub_limit_warning(&hub.name, hub.seats.taken(), hub.needed));
        }
        warnings.extend(self.uncordoned_warning(topology));
        if traffic.iter().any(|planned| planned.ttl_seconds.is_none()) {
            warnings.push(
                "the DNS TTL of a Traffic Manager profile is not known before its first migration; the \
                 migration waits for the TTL, but the estimate does not include it"
                    .to_owned(),
            );
        }
        for place in seats.iter().filter(|place| place.over_soft()) {
            warnings.push(format!(
                "{} `{}` would exceed its soft capacity: {} of {} seats",
                place.kind,
                place.name,
                format_count(place.seats.taken().saturating_add(place.needed)),
                format_count(place.capacity.soft.unwrap_or_default())
            ));
        }
        for place in seats.iter().filter(|_| self.spec.overcommits) {
            if let Some(free) = place.free().filter(|free| *free < place.needed) {
                warnings.push(format!(
                    "{} `{}` would be overcommitted by {} seats",
                    place.kind,
                    place.name,
                    format_count(place.needed - free)
                ));
            }
        }
        warnings
    }

    /// Warns about sources that still accept new devices, which the migration would leave behind.
    fn uncordoned_warning(&self, topology: &Topology) -> Option<String> {
        let Population::Selected(selector) = &self.spec.population else { return None };
        if self.spec.cordons_source || (selector.hub.is_none() && selector.stamp.is_none()) {
            return None;
        }
        let sources: BTreeSet<HubNo> = self.moves.keys().map(|(_, source, _)| *source).collect();
        let open =
            sources.iter().filter_map(|no| topology.hub(*no)).filter(|hub| topology.accepts_new_devices(hub));
        let mut names: Vec<String> = open.map(|hub| format!("`{}`", hub.name)).collect();
        let more = names.len().saturating_sub(SOURCES_NAMED_MAX);
        names.truncate(SOURCES_NAMED_MAX);
        if more > 0 {
            names.push(format!("{more} more"));
        }
        (!names.is_empty()).then(|| {
            format!(
                "{} still accepts new devices, and those added after staging will not move; cordon the \
                 source first, or with the migration",
                names.join(", ")
            )
        })
    }
}

/// Returns a warning if adding devices leaves a hub above Azure's device limit.
pub fn hub_limit_warning(hub: &str, used: u64, added: u64) -> Option<String> {
    let total = used.saturating_add(added);
    (added > 0 && total > HUB_DEVICES_MAX).then(|| {
        format!(
            "hub `{hub}` would hold {} devices, above Azure's limit of {} devices and modules per hub; use more \
             hubs or ask Azure support to raise the limit",
            format_count(total),
            format_count(HUB_DEVICES_MAX)
        )
    })
}

/// Returns a rejection that names the hub or stamp with too little capacity.
fn capacity_obstacle(seats: &[PlannedSeats], members: u64) -> Option<Rejection> {
    let mut limited = seats.iter().filter(|place| place.capacity.hard.is_some());
    let place = limited.find(|place| place.free().is_some_and(|free| free < place.needed));
    if let Some(PlannedSeats { kind, name, needed, seats, capacity }) = place {
        return Some(capacity_error(*kind, name, *needed, *seats, capacity.hard));
    }
    // No single limit is exceeded, so the combined capacity of the stamp's hubs is too low.
    let stamp = seats.iter().find(|place| place.kind == ObjectKind::Stamp)?;
    let hubs = seats.iter().filter(|place| place.kind == ObjectKind::Hub);
    let free = hubs.fold(0u64, |sum, hub| sum.saturating_add(hub.free().unwrap_or(u64::MAX)));
    let hard = stamp.seats.taken().saturating_add(free);
    // Report all members: a move within the stamp needs no stamp capacity, but still needs hub capacity.
    Some(capacity_error(stamp.kind, &stamp.name, members, stamp.seats, Some(hard)))
}

/// Formats a number with thousands separators.
pub(crate) fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

pub(crate) fn pluralize(word: &str, count: u64) -> String {
    if count == 1 { word.to_owned() } else { format!("{word}s") }
}

/// Rounds up to seconds and formats the two largest nonzero units.
pub(crate) fn format_duration(ms: u64) -> String {
    let seconds = ms.div_ceil(1_000);
    let parts = [(86_400, "d"), (3_600, "h"), (60, "min"), (1, "s")];
    let mut remaining = seconds;
    let mut terms = Vec::new();
    for (length, unit) in parts {
        let count = remaining / length;
        remaining %= length;
        if count > 0 {
            terms.push(format!("{} {unit}", format_count(count)));
        }
    }
    terms.truncate(2);
    if terms.is_empty() { "0 s".to_owned() } else { terms.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_durations_are_formatted() {
        for (number, expected) in [(0, "0"), (999, "999"), (1_000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(format_count(number), expected);
        }
        for (ms, expected) in [
            (0, "0 s"),
            (1, "1 s"),
            (60_000, "1 min"),
            (90_500, "1 min 31 s"),
            (3_601_000, "1 h 1 s"),
            (100_000_000, "1 d 3 h"),
        ] {
            assert_eq!(format_duration(ms), expected);
        }
    }
}
