//! What a plan says in sentences: what stands in the way, and what to know beforehand.

use std::collections::BTreeSet;

use super::{Conflict, PlannedSeats, PlannedTraffic, Planner};
use crate::limits::{HUB_DEVICES_MAX, QUEUED_MESSAGES_MAX};
use crate::migration::next::full;
use crate::migration::{Mode, Population, TRIPLES_MAX};
use crate::{HubNo, ObjectKind, Rejection, Topology};

/// Sources whose lack of a cordon is told by name.
const SOURCES_NAMED_MAX: usize = 5;

impl Planner {
    /// Why the migration could not be staged as a whole, and started.
    pub(super) fn obstacles(&self, seats: &[PlannedSeats]) -> Vec<Rejection> {
        let bad = |problem: String| Rejection::BadMigration { name: self.spec.name.clone(), problem };
        let mut obstacles = Vec::new();
        if self.members == 0 {
            obstacles.push(bad(match self.asked {
                0 => "no device is in its population".to_owned(),
                asked => format!("none of the {} devices of its population can be a member", figure(asked)),
            }));
        }
        if !self.unseated.is_empty() {
            obstacles.extend(narrow(seats, self.members));
        }
        if self.has_too_many_triples {
            obstacles.push(bad(format!(
                "would have more than {TRIPLES_MAX} pairs of source and target over its waves; divide it"
            )));
        }
        obstacles
    }

    /// What else whoever starts it should know.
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
                "messages to devices that wait on a hub stay behind there when a device changes hubs: up to \
                 {QUEUED_MESSAGES_MAX} for each of {} {}",
                figure(members),
                singular("device", members)
            ));
        }
        if members > 0 && self.spec.ramp.nudge.is_none() && !self.spec.is_evacuation() {
            warnings.push(
                "devices that are connected stay on their old hub until they register again by themselves, which this plan takes \
                 to be at once; where that may take long have them nudged, which can be asked for now only"
                    .to_owned(),
            );
        }
        let found = |conflict: Conflict| self.conflicts.get(&conflict).map_or(0, |found| found.devices);
        let without: u64 = Conflict::ALL.iter().filter(|c| c.is_without_lever()).map(|c| found(*c)).sum();
        if without > 0 {
            warnings.push(format!(
                "{} of {} members have no enrollment that Berth can write: they have to be brought to their target otherwise",
                figure(without),
                figure(members)
            ));
        }
        let sent_elsewhere = without - found(Conflict::NoScope);
        if self.spec.mode == Mode::Handover && without > 0 {
            warnings.push("a handover that has such members is started with that accepted".to_owned());
        }
        if self.spec.mode == Mode::CutOver && sent_elsewhere > 0 {
            warnings.push(format!(
                "the provisioning service would go on sending {} of them elsewhere: a cut-over that has them is started with that \
                 accepted",
                figure(sent_elsewhere)
            ));
        }
        if self.scopes.values().any(|devices| *devices > 0) {
            warnings.push(
                "what only the provisioning service knows is in this plan as far as enrollments were read for it, and else is \
                 seen when it is told of a device: re-provisioning policies that keep a device where it is, enrollments by \
                 group, custom allocation; each device is taken to have a symmetric key, which is read before its enrollment \
                 is written, and to be asked about once"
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
            let count = found(conflict);
            if count > 0 {
                warnings.push(format!("{} {}: {consequence}", figure(count), singular(noun, count)));
            }
        }
        for hub in seats.iter().filter(|place| place.kind == ObjectKind::Hub) {
            warnings.extend(hub_limit_warning(&hub.name, hub.seats.taken(), hub.needed));
        }
        warnings.extend(self.uncordoned(topology));
        if traffic.iter().any(|planned| planned.ttl_seconds.is_none()) {
            warnings.push(
                "for how long DNS remembers the answers of a Traffic Manager profile is not known before its first migration \
                 has noted it: that is waited out too, and is not in the time of this plan"
                    .to_owned(),
            );
        }
        for place in seats.iter().filter(|place| place.over_soft()) {
            warnings.push(format!(
                "{} `{}` would pass its soft capacity: {} of {} seats",
                place.kind,
                place.name,
                figure(place.seats.taken().saturating_add(place.needed)),
                figure(place.capacity.soft.unwrap_or_default())
            ));
        }
        for place in seats.iter().filter(|_| self.spec.overcommits) {
            if let Some(free) = place.free().filter(|free| *free < place.needed) {
                warnings.push(format!(
                    "{} `{}` would be overcommitted by {} seats",
                    place.kind,
                    place.name,
                    figure(place.needed - free)
                ));
            }
        }
        warnings
    }

    /// Sources that take newcomers, who would be no members.
    fn uncordoned(&self, topology: &Topology) -> Option<String> {
        let Population::Selected(selector) = &self.spec.population else { return None };
        if self.spec.cordons_source || (selector.hub.is_none() && selector.stamp.is_none()) {
            return None;
        }
        let sources: BTreeSet<HubNo> = self.moves.keys().map(|(_, source, _)| *source).collect();
        let open =
            sources.iter().filter_map(|no| topology.hub(*no)).filter(|hub| topology.takes_newcomers(hub));
        let mut names: Vec<String> = open.map(|hub| format!("`{}`", hub.name)).collect();
        let more = names.len().saturating_sub(SOURCES_NAMED_MAX);
        names.truncate(SOURCES_NAMED_MAX);
        if more > 0 {
            names.push(format!("{more} more"));
        }
        (!names.is_empty()).then(|| {
            format!(
                "{} still takes newcomers, who will be no members once it is staged; cordon the source first, or with the \
                 migration",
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
            figure(total),
            figure(HUB_DEVICES_MAX)
        )
    })
}

/// The hub or stamp that has fewer seats than are needed for so many members.
fn narrow(seats: &[PlannedSeats], members: u64) -> Option<Rejection> {
    let place = seats.iter().find(|place| place.free().is_some_and(|free| free < place.needed));
    if let Some(PlannedSeats { kind, name, needed, seats, capacity }) = place {
        return Some(full(*kind, name, *needed, *seats, capacity.hard));
    }
    // No place is too narrow by itself: the hubs of the stamp are together.
    let stamp = seats.iter().find(|place| place.kind == ObjectKind::Stamp)?;
    let hubs = seats.iter().filter(|place| place.kind == ObjectKind::Hub);
    let room = hubs.fold(0u64, |sum, hub| sum.saturating_add(hub.free().unwrap_or(u64::MAX)));
    let held = stamp.seats.taken().saturating_add(room);
    // Within the stamp they need none there, and yet one at a hub.
    Some(full(stamp.kind, &stamp.name, members, stamp.seats, Some(held)))
}

/// A number as people read it.
pub(super) fn figure(number: u64) -> String {
    let digits = number.to_string();
    let mut told = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            told.push(',');
        }
        told.push(digit);
    }
    told
}

/// The word for one, or for more.
pub(super) fn singular(word: &str, count: u64) -> String {
    if count == 1 { word.to_owned() } else { format!("{word}s") }
}

/// A time as people read it: its two greatest parts, rounded up to whole seconds.
pub(super) fn duration(ms: u64) -> String {
    let seconds = ms.div_ceil(1_000);
    let parts = [(86_400, "d"), (3_600, "h"), (60, "min"), (1, "s")];
    let mut left = seconds;
    let mut told = Vec::new();
    for (length, unit) in parts {
        let count = left / length;
        left %= length;
        if count > 0 {
            told.push(format!("{} {unit}", figure(count)));
        }
    }
    told.truncate(2);
    if told.is_empty() { "0 s".to_owned() } else { told.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_and_times_are_told_as_people_read_them() {
        for (number, told) in [(0, "0"), (999, "999"), (1_000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(figure(number), told);
        }
        for (ms, told) in [
            (0, "0 s"),
            (1, "1 s"),
            (60_000, "1 min"),
            (90_500, "1 min 31 s"),
            (3_601_000, "1 h 1 s"),
            (100_000_000, "1 d 3 h"),
        ] {
            assert_eq!(duration(ms), told);
        }
    }
}
