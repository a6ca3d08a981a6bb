//! Orders a plan's target hubs, so that choosing one does not visit them all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::migration::{MemberSource, MigrationSpec, choose_target_among, hub_room, stamp_room};
use crate::{Hub, HubNo, Seats, StampNo, Topology, View};

/// A hub's usage and its position in name order, which break ties.
type Rank = (u64, usize);

/// The usage of the target's hubs and stamp, including the planned reservations.
#[derive(Debug)]
pub(super) struct Targets {
    /// In name order. All belong to one stamp.
    hubs: Vec<TargetHub>,
    positions: BTreeMap<HubNo, usize>,
    stamp: Option<(StampNo, Seats)>,
    /// The open hubs by free capacity.
    by_room: BTreeSet<(Reverse<u64>, Rank)>,
    /// The open hubs with at least `threshold` free seats. They tie if the stamp has only that many.
    roomy: BTreeSet<Rank>,
    threshold: u64,
}

#[derive(Debug)]
struct TargetHub {
    no: HubNo,
    seats: Seats,
    /// Free capacity. `None` if the hub accepts no new devices.
    room: Option<u64>,
}

impl Targets {
    pub(super) fn new(view: &impl View, spec: &MigrationSpec) -> Self {
        let topology = view.topology();
        let mut targets = Self {
            hubs: Vec::new(),
            positions: BTreeMap::new(),
            stamp: None,
            by_room: BTreeSet::new(),
            roomy: BTreeSet::new(),
            threshold: u64::MAX,
        };
        for hub in topology.hubs().filter(|hub| spec.target.includes(topology, hub.no)) {
            targets.stamp.get_or_insert_with(|| (hub.stamp, view.stamp_seats(hub.stamp)));
            targets.positions.insert(hub.no, targets.hubs.len());
            targets.hubs.push(TargetHub { no: hub.no, seats: view.hub_seats(hub.no), room: None });
            targets.add_to_hub(topology, spec, hub, 0);
        }
        targets
    }

    pub(super) fn hub_seats(&self, hub: HubNo) -> Option<Seats> {
        self.positions.get(&hub).map(|position| self.hubs[*position].seats)
    }

    pub(super) fn stamp_seats(&self, stamp: StampNo) -> Option<Seats> {
        self.stamp.filter(|(no, _)| *no == stamp).map(|(_, seats)| seats)
    }

    /// Changes the capacity that is reserved at `hub` for devices on `source`.
    pub(super) fn reserve(
        &mut self,
        topology: &Topology,
        spec: &MigrationSpec,
        (source, hub): (HubNo, HubNo),
        change: i64,
    ) {
        if let Some(hub) = topology.hub(hub) {
            self.add_to_hub(topology, spec, hub, change);
        }
        let stamp = topology.reservation_stamp(hub, source);
        if let Some((_, seats)) = self.stamp.as_mut().filter(|(no, _)| Some(*no) == stamp) {
            seats.reserved = seats.reserved.saturating_add_signed(change);
        }
    }

    fn add_to_hub(&mut self, topology: &Topology, spec: &MigrationSpec, hub: &Hub, change: i64) {
        let Some(&position) = self.positions.get(&hub.no) else { return };
        let target = &mut self.hubs[position];
        if let Some(room) = target.room {
            self.by_room.remove(&(Reverse(room), (target.seats.taken(), position)));
            self.roomy.remove(&(target.seats.taken(), position));
        }
        target.seats.reserved = target.seats.reserved.saturating_add_signed(change);
        target.room = topology.accepts_new_devices(hub).then(|| hub_room(spec, hub, target.seats));
        if let Some(room) = target.room {
            self.by_room.insert((Reverse(room), (target.seats.taken(), position)));
            if room >= self.threshold {
                self.roomy.insert((target.seats.taken(), position));
            }
        }
    }

    /// Returns the same result as [`crate::migration::choose_target`].
    pub(super) fn choose(
        &mut self,
        topology: &Topology,
        spec: &MigrationSpec,
        source: MemberSource,
    ) -> Option<(HubNo, u64)> {
        let (stamp, stamp_seats) = self.stamp?;
        let at_stamp = stamp_room(topology, spec, source, topology.stamp(stamp)?, stamp_seats);
        if at_stamp < u64::MAX {
            self.set_threshold(at_stamp);
        }
        // Two of each order, because one may be the source.
        let leading = self.by_room.iter().map(|(_, rank)| rank).take(2).chain(self.roomy.iter().take(2));
        // The orders do not know the hubs that this source prefers.
        let scope = source.scope.and_then(|no| topology.scope(no));
        let preferred = scope.into_iter().flat_map(|scope| &scope.linked_hubs).chain(&source.reserved_at);
        let preferred = preferred.copied().filter(|no| self.positions.contains_key(no));
        let shortlist = leading.map(|(_, position)| self.hubs[*position].no).chain(preferred);
        let hub_usage = |hub| self.hub_seats(hub).unwrap_or_default();
        let hubs = shortlist.filter_map(|no| topology.hub(no));
        choose_target_among(topology, spec, source, hubs, hub_usage, |_| stamp_seats)
    }

    /// Visits only the hubs whose free capacity lies between the old and the new threshold.
    fn set_threshold(&mut self, threshold: u64) {
        let (low, high) = (threshold.min(self.threshold), threshold.max(self.threshold));
        self.threshold = threshold;
        let Some(highest) = high.checked_sub(1) else { return };
        let below = self.by_room.range((Reverse(highest), (0, 0))..);
        for (Reverse(room), rank) in below.take_while(|(Reverse(room), _)| *room >= low) {
            match *room >= threshold {
                true => self.roomy.insert(*rank),
                false => self.roomy.remove(rank),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::migration::{Mode, Population, Ramp, Target, WaveSize};
    use crate::model::Model;
    use crate::{Command, HubPatch, ObjectPatch, PlaceState, Proposal, StampPatch, Timestamp, TopologyEdit};

    /// Hub 0 is in another stamp. The other hubs are in the target.
    fn model(stamp_limit: Option<u64>, hubs: &[(Option<u64>, bool)]) -> Model {
        let stamp = |name: &str| {
            ObjectPatch::Stamp(StampPatch {
                capacity_hard: Some(stamp_limit),
                ..StampPatch::new(name.parse().unwrap())
            })
        };
        let hubs = hubs.iter().enumerate().map(|(no, (limit, is_open))| {
            ObjectPatch::Hub(HubPatch {
                stamp: if no == 0 { "a" } else { "b" }.parse().ok(),
                capacity_hard: Some(*limit),
                state: (!is_open).then_some(PlaceState::Cordoned),
                ..HubPatch::new(format!("h{no}.example").parse().unwrap())
            })
        });
        let patches =
            [stamp("a"), stamp("b")].into_iter().chain(hubs).map(|patch| (Default::default(), patch));
        let command = Command::Topology(TopologyEdit { patches: patches.collect(), ..Default::default() });
        let (actor, reason) = Default::default();
        let mut model = Model::default();
        model
            .propose(&Proposal { request_id: None, payload_hash: 0, actor, reason, command }, Timestamp(0))
            .unwrap();
        model
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

        #[test]
        fn choice_equals_that_of_a_full_search(
            stamp_limit in prop::option::of(0..80_u64),
            hubs in vec((prop::option::weighted(0.8, 0..40_u64), prop::bool::weighted(0.9)), 12),
            steps in vec((prop_oneof![Just(0), 0..12_u32], prop::option::weighted(0.3, 1..12_u32), 1..9_u64), 40),
        ) {
            let model = model(stamp_limit, &hubs);
            let spec = &MigrationSpec {
                name: String::new(),
                mode: Mode::CutOver,
                population: Population::Listed,
                target: Target::Stamp("b".parse().unwrap()),
                waves: vec![WaveSize::Rest],
                routes: Vec::new(),
                traffic: Vec::new(),
                cordons_source: false,
                overcommits: false,
                is_automatic: false,
                ramp: Ramp::default(),
                planned: None,
                is_source_lost: false,
                accepted: Default::default(),
            };
            let (topology, mut targets) = (&model.topology, Targets::new(&model, spec));
            for (hub, reserved_at, devices) in steps {
                let source = MemberSource { hub: HubNo(hub), scope: None, reserved_at: reserved_at.map(HubNo), is_retired: false };
                let all = topology.hubs().filter(|hub| hub.no != HubNo(0));
                let (at_hub, at_stamp) = (|no| targets.hub_seats(no).unwrap(), |no| targets.stamp_seats(no).unwrap());
                let expected = choose_target_among(topology, spec, source, all, at_hub, at_stamp);
                prop_assert_eq!(targets.choose(topology, spec, source), expected);
                let Some((target, free)) = expected else { continue };
                let change = i64::try_from(devices.min(free)).unwrap();
                if let Some(reserved_at) = source.reserved_at {
                    targets.reserve(topology, spec, (source.hub, reserved_at), -change);
                }
                targets.reserve(topology, spec, (source.hub, target), change);
            }
        }
    }
}
