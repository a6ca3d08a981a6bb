//! Tracks how a command changes device counts, reservations and migration counters.

use std::collections::BTreeMap;

use crate::migration::{Member, MemberOutcome, MigrationChange, MigrationHead, PairCounts, Wave, WaveState};
use crate::{
    Capacity, Delta, DeviceId, HubNo, Mapping, MigrationNo, ObjectKind, Rejection, Revision, Seats,
    SoftLimit, StampNo, Timestamp, View, WaveNo,
};

/// The pending counter changes of one command.
pub(super) struct Ledger<'v, V> {
    view: &'v V,
    revision: Revision,
    hub_devices: BTreeMap<HubNo, i64>,
    hub_reserved: BTreeMap<HubNo, i64>,
    stamp_reserved: BTreeMap<StampNo, i64>,
    pairs: BTreeMap<(MigrationNo, WaveNo, HubNo, HubNo), PairCounts>,
    waves: BTreeMap<(MigrationNo, WaveNo), WaveState>,
    heads: BTreeMap<MigrationNo, MigrationHead>,
    outcomes: Vec<(MigrationNo, DeviceId, MemberOutcome)>,
}

impl<'v, V: View> Ledger<'v, V> {
    pub(super) fn new(view: &'v V, revision: Revision) -> Self {
        Self {
            view,
            revision,
            hub_devices: BTreeMap::new(),
            hub_reserved: BTreeMap::new(),
            stamp_reserved: BTreeMap::new(),
            pairs: BTreeMap::new(),
            waves: BTreeMap::new(),
            heads: BTreeMap::new(),
            outcomes: Vec::new(),
        }
    }

    pub(super) fn add_devices(&mut self, hub: HubNo, change: i64) {
        bump(&mut self.hub_devices, hub, change);
    }

    /// Adjusts the capacity reserved at `hub` for devices that are on `other`.
    pub(super) fn reserve(&mut self, hub: HubNo, other: HubNo, change: i64) {
        bump(&mut self.hub_reserved, hub, change);
        if let Some(stamp) = self.view.topology().reservation_stamp(hub, other) {
            bump(&mut self.stamp_reserved, stamp, change);
        }
    }

    /// Returns the pending copy of a migration's head.
    pub(super) fn head(&mut self, no: MigrationNo) -> Option<&mut MigrationHead> {
        if !self.heads.contains_key(&no) {
            let head = self.view.migrations().get(no)?.head.clone();
            self.heads.insert(no, head);
        }
        self.heads.get_mut(&no)
    }

    /// Returns the pending counts of a wave's members that move from `source` to `target`.
    pub(super) fn pair_counts(
        &mut self,
        no: MigrationNo,
        wave: WaveNo,
        source: HubNo,
        target: HubNo,
    ) -> &mut PairCounts {
        let view = self.view;
        self.pairs.entry((no, wave, source, target)).or_insert_with(|| {
            let wave = view.migrations().get(no).and_then(|migration| migration.wave(wave));
            wave.and_then(|wave| wave.pairs.get(&(source, target))).copied().unwrap_or_default()
        })
    }

    /// Counts a migration's source-target pairs over all waves, including pending ones.
    pub(super) fn pair_count(&self, no: MigrationNo) -> usize {
        let Some(migration) = self.view.migrations().get(no) else { return 0 };
        let new = self.pairs.keys().filter(|(migration_no, wave, source, target)| {
            let has_pair = |wave: &Wave| wave.pairs.contains_key(&(*source, *target));
            *migration_no == no && !migration.wave(*wave).is_some_and(has_pair)
        });
        migration.pair_count() + new.count()
    }

    /// Adds a member that is on `hub` and reserves capacity at its other hub.
    pub(super) fn join(&mut self, member: &Member, hub: HubNo) {
        self.pair_counts(member.migration, member.wave, member.source, member.target).add(member, hub, 1);
        self.reserve(member.reserved_at(hub), hub, 1);
    }

    /// Removes a member that an outside command changed, and releases its reservation.
    pub(super) fn leave(&mut self, device: &DeviceId, member: &Member, hub: HubNo, outcome: MemberOutcome) {
        let migration = self.view.migrations().get(member.migration);
        let is_released = migration.is_some_and(|migration| member.wave.0 < migration.head.released);
        let has_failed = is_released && outcome.is_failure() && !member.is_retired;
        let counts = self.pair_counts(member.migration, member.wave, member.source, member.target);
        counts.failed = counts.failed.saturating_add(has_failed.into());
        self.remove_member(device, member, hub, outcome);
    }

    /// Removes a member that an evacuation takes over. This does not count as a failure, because the abort
    /// rule could then send other members back to the evacuated hub.
    pub(super) fn yield_to_evacuation(&mut self, device: &DeviceId, member: &Member, hub: HubNo) {
        self.remove_member(device, member, hub, MemberOutcome::ChangedElsewhere);
    }

    fn remove_member(&mut self, device: &DeviceId, member: &Member, hub: HubNo, outcome: MemberOutcome) {
        self.pair_counts(member.migration, member.wave, member.source, member.target).add(member, hub, -1);
        self.reserve(member.reserved_at(hub), hub, -1);
        self.record_outcome(member.migration, device, outcome);
    }

    /// Finalizes a member that is on `hub`. Its reservation remains until the migration ends.
    pub(super) fn finalize(
        &mut self,
        device: &DeviceId,
        member: &Member,
        hub: HubNo,
        outcome: MemberOutcome,
    ) {
        // The counts of finalized members show the progress of live devices.
        if member.is_retired {
            return self.remove_member(device, member, hub, outcome);
        }
        let counts = self.pair_counts(member.migration, member.wave, member.source, member.target);
        counts.add(member, hub, -1);
        let finalized = if hub == member.target {
            &mut counts.finalized_at_target
        } else {
            &mut counts.finalized_at_source
        };
        *finalized = finalized.saturating_add(1);
        self.record_outcome(member.migration, device, outcome);
    }

    /// Replaces the outcome of a straggler that no longer counts as unreachable.
    pub(super) fn find_straggler(&mut self, no: MigrationNo, device: &DeviceId, outcome: MemberOutcome) {
        if let Some(head) = self.head(no) {
            head.outcomes.remove(outcome);
        }
        self.record_outcome(no, device, MemberOutcome::StragglerFound);
    }

    fn record_outcome(&mut self, no: MigrationNo, device: &DeviceId, outcome: MemberOutcome) {
        let Some(head) = self.head(no) else { return };
        head.outcomes.add(outcome);
        if head.phase.usual_outcome() != Some(outcome) {
            self.outcomes.push((no, device.clone(), outcome));
        }
    }

    /// Accounts for a change of a member's mapping. Both mappings must belong to the same migration.
    pub(super) fn update_member(&mut self, before: &Mapping, after: &Mapping) {
        let (Some(old), Some(new), Some(from), Some(to)) =
            (before.member, after.member, before.hub, after.hub)
        else {
            return;
        };
        let counts = self.pair_counts(old.migration, old.wave, old.source, old.target);
        counts.add(&old, from, -1);
        counts.add(&new, to, 1);
        if from != to {
            self.add_devices(from, -1);
            self.add_devices(to, 1);
            self.reserve(old.reserved_at(from), from, -1);
            self.reserve(new.reserved_at(to), to, 1);
        }
    }

    /// Moves all active members of a wave to their target, or back to their source.
    pub(super) fn flip(&mut self, no: MigrationNo, wave_no: WaveNo, now: Timestamp) {
        let view = self.view;
        let Some(wave) = view.migrations().get(no).and_then(|migration| migration.wave(wave_no)) else {
            return;
        };
        for (&(source, target), counts) in &wave.pairs {
            let to_target = wave.state.flips.is_multiple_of(2);
            let flipped = PairCounts {
                active: counts.active.flipped(to_target),
                retired: counts.retired.flipped(to_target),
                ..*counts
            };
            let arrivals = signed(flipped.all().at_target()) - signed(counts.all().at_target());
            self.add_devices(source, -arrivals);
            self.add_devices(target, arrivals);
            self.reserve(target, source, -arrivals);
            self.reserve(source, target, arrivals);
            self.pairs.insert((no, wave_no, source, target), flipped);
        }
        let state = WaveState {
            flips: wave.state.flips.saturating_add(1),
            flipped_revision: self.revision,
            flipped_at: Timestamp::from_seconds(now.seconds()),
        };
        self.waves.insert((no, wave_no), state);
    }

    /// Records when a handover wave was released.
    pub(super) fn release_wave(&mut self, no: MigrationNo, wave_no: WaveNo, now: Timestamp) {
        let wave = self.view.migrations().get(no).and_then(|migration| migration.wave(wave_no));
        let flips = wave.map_or(0, |wave| wave.state.flips);
        let flipped_at = Timestamp::from_seconds(now.seconds());
        self.waves.insert((no, wave_no), WaveState { flips, flipped_revision: self.revision, flipped_at });
    }

    pub(super) fn release_reservations(&mut self, no: MigrationNo) {
        let view = self.view;
        let Some(migration) = view.migrations().get(no) else { return };
        for (&(source, target), counts) in migration.waves.iter().flat_map(|wave| &wave.pairs) {
            let (at_target, at_source) = counts.reserved();
            self.reserve(target, source, -signed(at_target));
            self.reserve(source, target, -signed(at_source));
        }
    }

    /// Rejects growth beyond a hard limit, unless `overcommits` is set. Returns the exceeded soft limits.
    pub(super) fn check_capacity(&self, overcommits: bool) -> Result<Vec<SoftLimit>, Rejection> {
        let topology = self.view.topology();
        let mut over_soft = Vec::new();
        let mut hubs = self.hub_devices.clone();
        let mut stamps = self.stamp_reserved.clone();
        for (&no, &change) in &self.hub_devices {
            if let Some(hub) = topology.hub(no) {
                bump(&mut stamps, hub.stamp, change);
            }
        }
        self.hub_reserved.iter().for_each(|(&no, &change)| bump(&mut hubs, no, change));
        let mut check = |kind, name: &str, capacity: Capacity, seats, change| {
            let capacity = if overcommits { Capacity { hard: None, ..capacity } } else { capacity };
            check_seats(kind, name, capacity, seats, change).map(|exceeded| over_soft.extend(exceeded))
        };
        for (no, change) in hubs {
            let Some(hub) = topology.hub(no) else { continue };
            check(ObjectKind::Hub, hub.name.as_str(), hub.capacity, self.view.hub_seats(no), change)?;
        }
        for (no, change) in stamps {
            let Some(stamp) = topology.stamp(no) else { continue };
            check(ObjectKind::Stamp, stamp.name.as_str(), stamp.capacity, self.view.stamp_seats(no), change)?;
        }
        Ok(over_soft)
    }

    pub(super) fn write_to(self, delta: &mut Delta) {
        delta.hub_devices = nonzero(self.hub_devices);
        delta.hub_reserved = nonzero(self.hub_reserved);
        delta.stamp_reserved = nonzero(self.stamp_reserved);
        let revision = self.revision;
        let heads =
            self.heads.into_values().map(|head| MigrationChange::Head(MigrationHead { revision, ..head }));
        let waves = self.waves.into_iter().map(|((no, wave), state)| MigrationChange::Wave(no, wave, state));
        let pairs = self.pairs.into_iter().map(|((no, wave, source, target), counts)| {
            MigrationChange::Pair(no, wave, source, target, counts)
        });
        let outcomes = self
            .outcomes
            .into_iter()
            .map(|(no, device, outcome)| MigrationChange::Outcome(no, device, Some(outcome)));
        delta.migrations.extend(heads.chain(waves).chain(pairs).chain(outcomes));
    }
}

/// Rejects growth beyond the hard limit. Returns the soft limit if the growth exceeds it.
fn check_seats(
    kind: ObjectKind,
    name: &str,
    capacity: Capacity,
    seats: Seats,
    change: i64,
) -> Result<Option<SoftLimit>, Rejection> {
    let Ok(added) = u64::try_from(change) else { return Ok(None) };
    let after = seats.taken().saturating_add(added);
    if added == 0 {
        return Ok(None);
    }
    if let Some(hard) = capacity.hard.filter(|&hard| after > hard) {
        let (name, used, reserved) = (name.to_owned(), seats.devices, seats.reserved);
        return Err(Rejection::Full { kind, name, asked: added, used, reserved, hard });
    }
    let exceeded = capacity.soft.filter(|&soft| after > soft);
    Ok(exceeded.map(|limit| SoftLimit { kind, name: name.to_owned(), used: after, limit }))
}

pub(super) fn bump<K: Ord>(counts: &mut BTreeMap<K, i64>, key: K, change: i64) {
    let count = counts.entry(key).or_default();
    *count = count.saturating_add(change);
}

pub(super) fn nonzero<K: Ord>(counts: BTreeMap<K, i64>) -> Vec<(K, i64)> {
    counts.into_iter().filter(|(_, change)| *change != 0).collect()
}

fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
