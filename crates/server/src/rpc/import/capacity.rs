//! Finds the rows of a chunk that exceed a hard capacity.
//!
//! A rejection names only one full hub or stamp, and every retry costs a log entry. This module therefore
//! checks all of them at once.

use std::collections::{BTreeMap, VecDeque};

use berth_core::{Assign, Capacity, Hub, HubNo, ObjectKind, Rejection, Seats, StampNo, View};
use berth_store::machine::ViewQuery;

/// Query for the assignments, by index, that must be rejected so that the rest fit.
pub(super) struct OverCapacity<'a>(pub(super) Vec<&'a Assign>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CapacityKey {
    Hub(HubNo),
    Stamp(StampNo),
}

/// The usage of a hub or stamp, and the effect of the assignments on it.
struct ProjectedUsage {
    kind: ObjectKind,
    name: String,
    capacity: Capacity,
    seats: Seats,
    /// Arrivals minus departures.
    delta: i64,
    /// Indexes of the assignments that add a device here.
    arriving: Vec<usize>,
}

impl ViewQuery for OverCapacity<'_> {
    type Output = BTreeMap<usize, Rejection>;

    fn run(self, view: &impl View) -> Self::Output {
        let topology = view.topology();
        let (mut usage, mut transfers_by_row) = (BTreeMap::new(), Vec::with_capacity(self.0.len()));
        for (index, assign) in self.0.iter().enumerate() {
            let to = assign.hub.as_ref().and_then(|name| topology.resolve_hub(name));
            let from =
                view.device(&assign.device).and_then(|mapping| mapping.hub).and_then(|no| topology.hub(no));
            let transfers = to.map_or_else(Vec::new, |to| transfers(from, to));
            for (source, target) in &transfers {
                if let Some(source) = source {
                    usage_entry(&mut usage, view, *source).delta -= 1;
                }
                let target = usage_entry(&mut usage, view, *target);
                target.delta += 1;
                target.arriving.push(index);
            }
            transfers_by_row.push(transfers);
        }
        let mut rejected = BTreeMap::new();
        let mut queue: VecDeque<CapacityKey> = usage.keys().copied().collect();
        while let Some(key) = queue.pop_front() {
            // Reject the latest arrivals first. A rejected device stays at its source, which must then be
            // checked again.
            while let Some((index, rejection)) = usage.get_mut(&key).and_then(ProjectedUsage::reject_last) {
                if rejected.contains_key(&index) {
                    continue;
                }
                for (source, target) in &transfers_by_row[index] {
                    if let Some(source) = source {
                        usage_entry(&mut usage, view, *source).delta += 1;
                        queue.push_back(*source);
                    }
                    usage_entry(&mut usage, view, *target).delta -= 1;
                }
                rejected.insert(index, rejection);
            }
        }
        rejected
    }
}

/// Returns the (source, target) pairs of a move: one if the hub changes, and one if the stamp changes.
fn transfers(from: Option<&Hub>, to: &Hub) -> Vec<(Option<CapacityKey>, CapacityKey)> {
    let mut transfers = Vec::new();
    if from.is_none_or(|from| from.no != to.no) {
        transfers.push((from.map(|from| CapacityKey::Hub(from.no)), CapacityKey::Hub(to.no)));
    }
    if from.is_none_or(|from| from.stamp != to.stamp) {
        transfers.push((from.map(|from| CapacityKey::Stamp(from.stamp)), CapacityKey::Stamp(to.stamp)));
    }
    transfers
}

fn usage_entry<'p>(
    usage: &'p mut BTreeMap<CapacityKey, ProjectedUsage>,
    view: &impl View,
    key: CapacityKey,
) -> &'p mut ProjectedUsage {
    usage.entry(key).or_insert_with(|| {
        let topology = view.topology();
        let (kind, name_and_capacity, seats) = match key {
            CapacityKey::Hub(no) => {
                let name_and_capacity = topology.hub(no).map(|hub| (hub.name.to_string(), hub.capacity));
                (ObjectKind::Hub, name_and_capacity, view.hub_seats(no))
            }
            CapacityKey::Stamp(no) => {
                let name_and_capacity =
                    topology.stamp(no).map(|stamp| (stamp.name.to_string(), stamp.capacity));
                (ObjectKind::Stamp, name_and_capacity, view.stamp_seats(no))
            }
        };
        let (name, capacity) = name_and_capacity.unwrap_or_default();
        ProjectedUsage { kind, name, capacity, seats, delta: 0, arriving: Vec::new() }
    })
}

impl ProjectedUsage {
    /// Removes and rejects the last arrival if the hard capacity is exceeded.
    fn reject_last(&mut self) -> Option<(usize, Rejection)> {
        let asked = u64::try_from(self.delta).ok().filter(|asked| *asked > 0)?;
        let hard = self.capacity.hard.filter(|hard| self.seats.taken().saturating_add(asked) > *hard)?;
        let index = self.arriving.pop()?;
        let (used, reserved) = (self.seats.devices, self.seats.reserved);
        let full = Rejection::Full { kind: self.kind, name: self.name.clone(), asked, used, reserved, hard };
        Some((index, full))
    }
}

#[cfg(test)]
mod tests {
    use berth_core::model::Model;
    use berth_core::{
        Command, DeviceId, EvidenceSource, HubName, HubPatch, ObjectPatch, ObjectPrecondition, Origin,
        Outcome, Precondition, Proposal, StampName, StampPatch, Timestamp, TopologyEdit,
    };

    use super::*;

    fn assign(device: &str, hub: &str) -> Assign {
        Assign {
            device: DeviceId::parse(device).unwrap(),
            hub: Some(HubName::parse(hub).unwrap()),
            status: None,
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: None,
            registration: None,
            precondition: Precondition::None,
            origin: Origin::Imported,
            evidence: EvidenceSource::Import,
        }
    }

    fn propose(model: &mut Model, command: Command) -> Result<Outcome, Rejection> {
        let proposal = Proposal {
            request_id: None,
            payload_hash: 0,
            actor: String::new(),
            reason: String::new(),
            command,
        };
        model.propose(&proposal, Timestamp(1))
    }

    /// Creates one stamp with these hubs and hard capacities.
    fn directory(hubs: &[(&str, u64)], stamp_hard: Option<u64>) -> Model {
        let stamp = StampName::parse("s").unwrap();
        let stamp_patch = StampPatch { capacity_hard: Some(stamp_hard), ..StampPatch::new(stamp.clone()) };
        let hub_patch = |(name, hard): &(&str, u64)| HubPatch {
            stamp: Some(stamp.clone()),
            capacity_hard: Some(Some(*hard)),
            ..HubPatch::new(HubName::parse(name).unwrap())
        };
        let patches = std::iter::once(ObjectPatch::Stamp(stamp_patch))
            .chain(hubs.iter().map(|hub| ObjectPatch::Hub(hub_patch(hub))))
            .map(|patch| (ObjectPrecondition::Any, patch))
            .collect();
        let mut model = Model::default();
        let edit = TopologyEdit { patches, ..TopologyEdit::default() };
        propose(&mut model, Command::Topology(edit)).unwrap();
        model
    }

    /// Returns the indexes of the rejected rows, and checks that the other rows are accepted.
    fn rejected_rows(model: &mut Model, rows: &[Assign]) -> Vec<usize> {
        let rejected = OverCapacity(rows.iter().collect()).run(model);
        assert!(
            rejected.values().all(|rejection| matches!(rejection, Rejection::Full { .. })),
            "{rejected:?}"
        );
        let fits: Vec<Assign> = rows
            .iter()
            .enumerate()
            .filter(|(index, _)| !rejected.contains_key(index))
            .map(|(_, row)| row.clone())
            .collect();
        if !fits.is_empty() {
            propose(model, Command::BatchAssign(fits)).unwrap();
        }
        rejected.into_keys().collect()
    }

    #[test]
    fn all_full_hubs_are_found_at_once() {
        let names: Vec<String> = (0..40).map(|n| format!("h{n}.example")).collect();
        let hubs: Vec<(&str, u64)> = names.iter().map(|name| (name.as_str(), 2)).collect();
        let mut model = directory(&hubs, None);
        let rows: Vec<Assign> = (0..120).map(|n| assign(&format!("d{n}"), &names[n / 3])).collect();
        let last_of_each: Vec<usize> = (0..40).map(|n| 3 * n + 2).collect();
        assert_eq!(rejected_rows(&mut model, &rows), last_of_each);
    }

    #[test]
    fn full_stamp_allows_moves_within_it() {
        let mut model = directory(&[("a.example", 9), ("b.example", 9)], Some(3));
        assert!(rejected_rows(&mut model, &[assign("x", "a.example"), assign("y", "a.example")]).is_empty());
        let rows = [assign("n1", "b.example"), assign("n2", "b.example"), assign("x", "b.example")];
        assert_eq!(rejected_rows(&mut model, &rows), [1]);
    }

    #[test]
    fn rejected_move_keeps_source_capacity() {
        let mut model = directory(&[("a.example", 1), ("b.example", 1), ("c.example", 1)], None);
        let initial = [assign("x", "a.example"), assign("y", "b.example"), assign("w", "c.example")];
        assert!(rejected_rows(&mut model, &initial).is_empty());
        let chain = [assign("z", "a.example"), assign("x", "b.example"), assign("y", "c.example")];
        assert_eq!(rejected_rows(&mut model, &chain), [0, 1, 2]);
    }
}
