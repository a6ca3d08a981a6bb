//! Reports the hubs and stamps that are nearly full, with the seats that retired devices hold.

use berth_core::counted;
use berth_io::shell;
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::{Condition, PlaceFill, RetiredDevices};
use berth_store::machine::Snapshot;

use super::conditions::{FILL_PERCENT_MAX, warning};
use super::fleet::fullest_places;

/// Maximum number of conditions for hubs, and for stamps.
const PLACES_MAX: usize = 20;

pub(super) fn conditions(places: &[PlaceFill], retired: &[RetiredDevices]) -> Vec<Condition> {
    let conditions = nearly_full(places).map(|(place, capacity)| {
        let PlaceFill { kind, name, devices, reserved, .. } = place;
        let mut problem = format!(
            "{kind} {name} has {} and {}; its capacity is {}",
            counted(*devices, "device"),
            counted(*reserved, "reservation"),
            counted(capacity, "device")
        );
        let source = shell::option("--from", &format!("{kind}:{name}"));
        let mut fix = format!(
            "move devices with `berth migrate create {source} --percent 20 --to TARGET`, or raise its hard capacity \
             if Azure's limits allow"
        );
        let mut hubs = retired.iter().filter(|hub| is_part_of(hub, place));
        let count = hubs.clone().map(|hub| hub.devices).sum::<u64>().min(*devices);
        if count > 0 {
            problem += &format!(", and it holds {}", counted(count, "retired device"));
        }
        // The devices of an emptied hub are in use. Removing them would lose their labels.
        if count > 0 && !hubs.any(|hub| hub.may_be_emptied) {
            let place = shell::option(&format!("--{kind}"), name);
            fix = format!(
                "free the seats of scrapped devices, starting with `berth device remove {place} --retired-for 90d \
                 --dry-run`; otherwise {fix}"
            );
        }
        warning(ConditionKind::PlaceFull, name, problem, &fix)
    });
    conditions.collect()
}

/// Returns the counts that [`conditions`] needs. The leader sends them to each peer every second.
pub(super) fn keep_relevant(mut retired: Vec<RetiredDevices>, snapshot: &Snapshot) -> Vec<RetiredDevices> {
    let places = fullest_places(snapshot);
    let full = Vec::from_iter(nearly_full(&places));
    retired.retain(|hub| hub.devices > 0 && full.iter().any(|(place, _)| is_part_of(hub, place)));
    retired
}

/// Returns each such place with its capacity.
fn nearly_full(places: &[PlaceFill]) -> impl Iterator<Item = (&PlaceFill, u64)> {
    let kinds = places.chunk_by(|a, b| a.kind == b.kind);
    kinds.flat_map(|places| places.iter().take(PLACES_MAX)).filter_map(|place| {
        let capacity = place.capacity?;
        ((place.devices + place.reserved) * 100 > capacity.saturating_mul(FILL_PERCENT_MAX))
            .then_some((place, capacity))
    })
}

fn is_part_of(hub: &RetiredDevices, place: &PlaceFill) -> bool {
    place.name == *if place.kind == "hub" { &hub.hub } else { &hub.stamp }
}
