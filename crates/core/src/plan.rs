//! Dry run of a migration: members, conflicts, capacity, duration and cost.
//!
//! The caller passes devices to a [`Planner`] one at a time. The planner applies the same rules as staging,
//! but writes nothing and does not call Azure.

pub(crate) mod estimate;
pub(crate) mod messages;
mod pending;
mod rollback;
mod sample;
mod targets;
pub(crate) mod workload;

use std::collections::{BTreeMap, BTreeSet};

use self::pending::Pending;
pub use self::rollback::RollbackEstimate;
pub use self::sample::{DeviceGroup, EnrollmentSample, PLAN_ENROLLMENTS_MAX, SampleDevice};
use self::targets::Targets;
pub use self::workload::EnrollmentMix;
use self::workload::{MovesByPair, Prompt, UpdatesByScope, Workload};
use crate::limits::QuotaConfig;
use crate::migration::{
    Conflict, HUB_PAIRS_MAX, MemberSource, MigrationSpec, Mode, Nudge, Population, Target, TrafficStep,
    WaveCursor, controlling_scope, device_digest, stable_hash,
};
use crate::risk::{Risk, RiskKind, Switch};
use crate::{
    BATCH_DEVICES_MAX, Capacity, Command, Decision, DeviceId, HubName, HubNo, Labels, Mapping, ObjectKind,
    Proposal, Rejection, Revision, ScopeName, ScopeNo, Seats, Status, Timestamp, Topology, View, WaveNo,
    decide,
};

/// Maximum listed devices in a plan. The planner stores a hash of each to detect duplicates.
pub const PLAN_LISTED_MAX: u64 = 5_000_000;
/// Maximum example devices per conflict.
pub const PLAN_SAMPLES_MAX: usize = 10;
pub const PLAN_PAIRS_MAX: usize = 1_000;
/// Maximum hubs and stamps in [`Plan::seats`].
pub const PLAN_PLACES_MAX: usize = 1_000;
pub const PLAN_LIMITS_MAX: usize = 100;
/// Maximum members that are buffered, over all sources, before a target is chosen for the largest group.
const PENDING_MAX: u64 = 100_000;
/// Hash salt for duplicate detection.
const LISTED_SALT: u64 = 2;

/// The number of devices that would move between two hubs. If the target is a stamp, staging may choose other
/// hubs, depending on their free capacity at that time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedMove {
    pub source: HubName,
    pub target: HubName,
    pub devices: u64,
}

/// The capacity that the migration needs at one target hub or stamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedSeats {
    pub kind: ObjectKind,
    pub name: String,
    /// A move within a stamp needs no capacity at the stamp.
    pub needed: u64,
    /// Current usage.
    pub seats: Seats,
    pub capacity: Capacity,
}

impl PlannedSeats {
    /// Returns the current free capacity. `None` means unlimited.
    pub fn free(&self) -> Option<u64> {
        match self.kind {
            ObjectKind::Hub => Some(self.capacity.hub_headroom(self.seats.taken())),
            _ => self.capacity.headroom(self.seats.taken()),
        }
    }

    /// Returns true if the migration would exceed the soft limit.
    pub fn over_soft(&self) -> bool {
        let after = self.seats.taken().saturating_add(self.needed);
        self.needed > 0 && self.capacity.soft.is_some_and(|soft| after > soft)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LimitKind {
    /// Berth's share of the operations of a DPS instance.
    ScopeShare,
    /// All service API operations of a DPS instance.
    ScopeQuota,
    /// Berth's share of the device registrations of a DPS instance.
    ScopeRegistrations,
    /// Registry operations of a hub. DPS uses them to move identities.
    HubRegistry,
    /// New connections to a hub.
    HubConnections,
    /// The migration's own rate limit.
    Rate,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LimitOwner {
    Scope(ScopeName),
    Hub(HubName),
    Migration,
}

/// A rate limit and its effect on the migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedLimit {
    pub kind: LimitKind,
    pub owner: LimitOwner,
    pub per_minute: u64,
    /// Number of operations, registrations or connections that the migration needs.
    pub units: u64,
    /// Total over all waves.
    pub duration_ms: u64,
    /// The calculation, as lines for display.
    pub arithmetic: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedWave {
    pub devices: u64,
    /// Time until the last device reaches its target, under the slowest limit. If nothing makes the devices register
    /// again, it is the time until the last enrollment is updated.
    pub duration_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedTraffic {
    pub step: TrafficStep,
    /// The profile's DNS TTL, if an earlier migration recorded it.
    pub ttl_seconds: Option<u32>,
}

/// The change in monthly cost in one currency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CostChange {
    /// Empty if the stamps have no currency.
    pub currency: String,
    /// Millionths of the currency unit. Negative for a saving.
    pub micros: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Number of listed or selected devices.
    pub candidates: u64,
    /// Number of candidates that would become members.
    pub members: u64,
    /// Number of those members that are retired.
    pub retired: u64,
    /// Order-independent digest of the members.
    pub digest: u64,
    pub conflicts: BTreeMap<Conflict, DeviceGroup>,
    pub enrollment_sample: EnrollmentSample,
    /// Members that fit at the target, by hub pair. At most [`PLAN_PAIRS_MAX`] entries.
    pub pairs: Vec<PlannedMove>,
    /// The target stamp, then its hubs. At most [`PLAN_PLACES_MAX`] entries.
    pub seats: Vec<PlannedSeats>,
    /// Slowest first. At most [`PLAN_LIMITS_MAX`] entries.
    pub limits: Vec<PlannedLimit>,
    pub waves: Vec<PlannedWave>,
    pub traffic: Vec<PlannedTraffic>,
    /// The sum over all waves, plus the longest known DNS TTL. For a cut-over, lookups change at once, and
    /// this is the time that Azure needs to catch up.
    pub duration_ms: u64,
    pub costs: Vec<CostChange>,
    /// Findings about the options and the capacity. The risks for devices come from [`crate::hop`].
    pub advice: Vec<Risk>,
    /// Reasons why staging would fail now.
    pub obstacles: Vec<Rejection>,
    /// See [`Planner::listed`].
    listed: BTreeSet<u64>,
    workload: Workload,
}

impl Plan {
    /// Returns true if the plan's list of devices has this one.
    pub fn lists(&self, device: &DeviceId) -> bool {
        self.listed.contains(&stable_hash(device, LISTED_SALT))
    }

    /// Sets the limits, the durations and the advice that quotes them, for members with this mix of enrollments.
    pub fn estimate(&mut self, topology: &Topology, quotas: &QuotaConfig, mix: EnrollmentMix) {
        self.workload.mix = mix;
        let estimate = estimate::estimate(topology, quotas, &self.workload);
        let ttl_seconds = self.traffic.iter().filter_map(|planned| planned.ttl_seconds).max();
        self.duration_ms = estimate.duration_ms().saturating_add(ttl_seconds.map_or(0, u64::from) * 1_000);
        self.limits = estimate.limits;
        self.waves = estimate.waves;
        if self.workload.is_source_lost && self.members > 0 {
            self.advice.retain(|advice| advice.kind != RiskKind::SourceLost);
            self.advice.extend(messages::source_lost_advice(
                topology,
                quotas,
                &self.limits,
                self.duration_ms,
            ));
        }
        if self.workload.is_evacuation {
            self.advice.retain(|advice| advice.kind != RiskKind::DpsShare);
            self.advice.extend(messages::share_advice(topology, &self.limits));
        }
    }

    pub fn conflict_count(&self, conflict: Conflict) -> u64 {
        self.conflicts.get(&conflict).map_or(0, |group| group.devices)
    }

    pub fn switch(&self, spec: &MigrationSpec) -> Switch {
        let is_first = spec.mode == Mode::CutOver;
        let enabled = self.members.saturating_sub(self.conflict_count(Conflict::Disabled) + self.retired);
        Switch {
            devices: if is_first { enabled } else { 0 },
            is_first,
            duration_ms: self.waves.iter().map(|wave| wave.duration_ms).max().unwrap_or(0),
            has_nudge: spec.ramp.nudge.is_some(),
            rollback: None,
        }
    }
}

/// Builds a [`Plan`]. All inputs must come from the same revision.
#[derive(Debug)]
pub struct Planner {
    spec: MigrationSpec,
    quotas: QuotaConfig,
    waves: WaveCursor,
    candidates: u64,
    members: u64,
    digest: u64,
    enrollment_sample: EnrollmentSample,
    retired: u64,
    /// A plan reads the enrollments of retired members only if it has no others.
    retired_sample: EnrollmentSample,
    /// Member count of each wave.
    by_wave: Vec<u64>,
    conflicts: BTreeMap<Conflict, DeviceGroup>,
    /// Hashes of the listed devices. With [`PLAN_LISTED_MAX`] devices, the chance of any collision is about
    /// one in a million. A collision is reported as a duplicate.
    listed: BTreeSet<u64>,
    targets: Targets,
    /// Indexed by hub number, because a tree lookup for each device would dominate the time.
    hubs: Vec<HubRole>,
    pending: Pending,
    /// Members that do not fit at the target, by source hub.
    unplaced: BTreeMap<HubNo, u64>,
    /// At most [`HUB_PAIRS_MAX`] entries.
    moves: MovesByPair,
    has_too_many_pairs: bool,
    scopes: UpdatesByScope,
}

#[derive(Debug, Clone, Copy, Default)]
struct HubRole {
    /// The selector's hub and stamp match.
    is_selected: bool,
    is_at_target: bool,
}

impl Planner {
    /// Starts a plan with Azure's documented quotas. Fails if creating the migration would fail.
    pub fn new(view: &impl View, spec: MigrationSpec) -> Result<Self, Rejection> {
        let proposal = Proposal {
            request_id: None,
            payload_hash: 0,
            actor: String::new(),
            reason: String::new(),
            command: Command::CreateMigration(Box::new(spec.clone())),
        };
        match decide(view, &proposal, Revision(1), Timestamp(0)) {
            Decision::Rejected(rejection) => Err(rejection),
            Decision::Accepted { .. } | Decision::Repeated(_) => Ok(Self::empty(view, spec)),
        }
    }

    /// Starts a plan for a migration that exists but is not staged. Fails if the target accepts no new
    /// devices.
    pub fn for_existing(view: &impl View, spec: MigrationSpec) -> Result<Self, Rejection> {
        decide::check_target(view, &spec.target)?;
        Ok(Self::empty(view, spec))
    }

    /// Starts a plan for the remaining work of a staged migration. Add its members with their membership
    /// cleared.
    pub fn for_remaining(view: &impl View, spec: &MigrationSpec) -> Self {
        let rest = MigrationSpec { population: Population::Listed, overcommits: true, ..spec.clone() };
        Self::empty(view, rest)
    }

    fn empty(view: &impl View, spec: MigrationSpec) -> Self {
        let topology = view.topology();
        let mut hubs = Vec::new();
        for hub in topology.hubs() {
            let index = hub.no.0 as usize;
            hubs.resize(hubs.len().max(index + 1), HubRole::default());
            let is_selected = matches!(&spec.population, Population::Selected(selector) if selector.matches_hub(topology, Some(hub.no)));
            hubs[index] = HubRole { is_selected, is_at_target: spec.is_at_target(topology, hub.no) };
        }
        Self {
            targets: Targets::new(view, &spec),
            waves: WaveCursor::new(&spec),
            by_wave: vec![0; spec.waves.len()],
            spec,
            quotas: QuotaConfig::default(),
            candidates: 0,
            members: 0,
            digest: 0,
            enrollment_sample: EnrollmentSample::default(),
            retired: 0,
            retired_sample: EnrollmentSample::default(),
            conflicts: BTreeMap::new(),
            listed: BTreeSet::new(),
            hubs,
            pending: Pending::default(),
            unplaced: BTreeMap::new(),
            moves: BTreeMap::new(),
            has_too_many_pairs: false,
            scopes: BTreeMap::new(),
        }
    }

    /// Uses these quotas for the time estimates.
    #[must_use]
    pub fn with_quotas(self, quotas: QuotaConfig) -> Self {
        Self { quotas, ..self }
    }

    /// Returns the number of listed or selected devices so far.
    pub fn candidates(&self) -> u64 {
        self.candidates
    }

    /// Adds a device with its effective mapping and its labels, or with `None` if it is unknown. Ignores a
    /// device that does not match the selector.
    pub fn add(
        &mut self,
        topology: &Topology,
        device: &DeviceId,
        mapping: Option<&Mapping>,
        labels: Option<&Labels>,
    ) {
        if let Population::Selected(selector) = &self.spec.population {
            let is_selected = |hub| {
                self.role(hub).map_or_else(|| selector.matches_hub(topology, hub), |role| role.is_selected)
            };
            let fits = |mapping: &Mapping, labels| {
                is_selected(mapping.hub) && selector.matches_device(topology, device, mapping, labels)
            };
            if !mapping.zip(labels).is_some_and(|(mapping, labels)| fits(mapping, labels)) {
                return;
            }
        }
        let sample = SampleDevice { ordinal: self.candidates, device: device.clone() };
        self.candidates += 1;
        match self.check_eligible(device, mapping) {
            Ok((source, mapping)) => self.add_member(topology, source, mapping, labels, sample),
            Err(conflict) => self.conflicts.entry(conflict).or_default().record(sample),
        }
    }

    fn role(&self, hub: Option<HubNo>) -> Option<HubRole> {
        self.hubs.get(hub?.0 as usize).copied()
    }

    /// Returns the device's source if staging would accept it.
    fn check_eligible<'m>(
        &mut self,
        device: &DeviceId,
        mapping: Option<&'m Mapping>,
    ) -> Result<(MemberSource, &'m Mapping), Conflict> {
        let is_listed = self.spec.population == Population::Listed;
        if is_listed && !self.listed.insert(stable_hash(device, LISTED_SALT)) {
            return Err(Conflict::Repeated);
        }
        let mapping = mapping.ok_or(Conflict::Unknown)?;
        // A planned evacuation is the newest one, so it can take any member. See `Migrations::can_take_over`.
        if mapping.member.is_some() && !self.spec.is_evacuation() {
            return Err(Conflict::InMigration);
        }
        let source = MemberSource::from_mapping(mapping).ok_or(Conflict::NoHub)?;
        match self.role(mapping.hub).is_some_and(|role| role.is_at_target) {
            true => Err(Conflict::AtTarget),
            false => Ok((source, mapping)),
        }
    }

    fn add_member(
        &mut self,
        topology: &Topology,
        source: MemberSource,
        mapping: &Mapping,
        labels: Option<&Labels>,
        sample: SampleDevice,
    ) {
        self.members += 1;
        let digest = device_digest(&sample.device);
        self.digest = self.digest.wrapping_add(digest);
        let wave = if source.is_retired { self.waves.last() } else { self.waves.assign(&sample.device) };
        if let Some(count) = self.by_wave.get_mut(usize::from(wave.0)) {
            *count += 1;
        }
        let scope = controlling_scope(topology, &sample.device, mapping);
        if source.is_retired {
            self.retired += 1;
        } else {
            self.record_conflicts(mapping, labels, scope.err(), &sample);
        }
        if scope.is_ok() {
            let sampled =
                if source.is_retired { &mut self.retired_sample } else { &mut self.enrollment_sample };
            sampled.offer(digest, &sample);
        }
        if self.pending.add(source, (wave, scope.ok()), sample) >= BATCH_DEVICES_MAX as u64 {
            self.place_pending(topology, source);
        } else if self.pending.devices() > PENDING_MAX {
            let fullest = self.pending.fullest();
            self.place_pending(topology, fullest.unwrap_or(source));
        }
    }

    /// Records what can harm or hold a live member.
    fn record_conflicts(
        &mut self,
        mapping: &Mapping,
        labels: Option<&Labels>,
        in_dps: Option<Conflict>,
        sample: &SampleDevice,
    ) {
        let mut record = |conflict| self.conflicts.entry(conflict).or_default().record(sample.clone());
        for (label, conflict) in [("iot-edge", Conflict::IotEdge), ("iot-edge-child", Conflict::IotEdgeChild)]
        {
            if labels.and_then(|labels| labels.get(label)) == Some("true") {
                record(conflict);
            }
        }
        if mapping.status == Status::Disabled {
            record(Conflict::Disabled);
        }
        if let Some(conflict) = in_dps {
            record(conflict);
        }
    }

    /// Chooses a target for the pending members of `source` and places as many as fit, as staging does. Returns true
    /// if some still wait for a target.
    fn place_pending(&mut self, topology: &Topology, source: MemberSource) -> bool {
        let Some(mut pending) = self.pending.take(source) else { return false };
        let Some((target, free)) = self.targets.choose(topology, &self.spec, source) else {
            *self.unplaced.entry(source.hub).or_default() += pending.devices;
            let unplaced = self.conflicts.entry(Conflict::NoSeat).or_default();
            pending.groups.into_iter().for_each(|(_, group)| unplaced.add(group));
            return false;
        };
        let mut free = free.min(BATCH_DEVICES_MAX as u64);
        for ((wave, scope), group) in &mut pending.groups {
            if free == 0 {
                break;
            }
            let batch = group.split_off(free);
            free -= batch.devices;
            pending.devices -= batch.devices;
            self.reserve(topology, (*wave, source, target), *scope, batch);
        }
        pending.groups.retain(|(_, group)| group.devices > 0);
        let has_rest = pending.devices > 0;
        if has_rest {
            self.pending.put_back(pending);
        }
        has_rest
    }

    /// Reserves capacity for a batch of members and counts their move.
    fn reserve(
        &mut self,
        topology: &Topology,
        (wave, MemberSource { hub: source, reserved_at, .. }, target): (WaveNo, MemberSource, HubNo),
        scope: Option<ScopeNo>,
        batch: DeviceGroup,
    ) {
        let devices = batch.devices;
        let change = i64::try_from(devices).unwrap_or(i64::MAX);
        if let Some(reserved_at) = reserved_at {
            self.targets.reserve(topology, &self.spec, (source, reserved_at), -change);
        }
        self.targets.reserve(topology, &self.spec, (source, target), change);
        let linked = scope.filter(|no| topology.scope(*no).is_some_and(|s| s.linked_hubs.contains(&target)));
        match (scope, linked) {
            (_, Some(no)) => *self.scopes.entry((wave, no)).or_default() += devices,
            (Some(_), None) => self.conflicts.entry(Conflict::TargetNotLinked).or_default().add(batch),
            (None, None) => {}
        }
        if self.moves.len() >= HUB_PAIRS_MAX && !self.moves.contains_key(&(wave, source, target)) {
            self.has_too_many_pairs = true;
            return;
        }
        let counts = self.moves.entry((wave, source, target)).or_default();
        counts.devices += devices;
        counts.enrollment_updates += if linked.is_some() { devices } else { 0 };
    }

    pub fn finish(mut self, view: &impl View) -> Plan {
        let topology = view.topology();
        for source in self.pending.sources() {
            while self.place_pending(topology, source) {}
        }
        let seats = self.seats(view);
        let obstacles = self.obstacles(&seats);
        let mut pairs: BTreeMap<(HubNo, HubNo), u64> = BTreeMap::new();
        for ((_, source, target), counts) in &self.moves {
            *pairs.entry((*source, *target)).or_default() += counts.devices;
        }
        let costs = estimate::costs(topology, &pairs);
        let planned = |step: &TrafficStep| PlannedTraffic {
            step: step.clone(),
            ttl_seconds: view.migrations().recorded_ttl(&step.profile),
        };
        let traffic: Vec<PlannedTraffic> = self.spec.traffic.iter().map(planned).collect();
        let name = |no: HubNo| topology.hub(no).map(|hub| hub.name.clone());
        let pairs = pairs.into_iter().filter_map(|((source, target), devices)| {
            Some(PlannedMove { source: name(source)?, target: name(target)?, devices })
        });
        let pairs = pairs.take(PLAN_PAIRS_MAX).collect();
        let advice = self.advice(view, &seats, &traffic);
        let prompt = if self.spec.ramp.nudge.is_some() || self.spec.is_source_lost {
            Prompt::Given
        } else {
            Prompt::Missing { is_handover: self.spec.mode == Mode::Handover }
        };
        let workload = Workload {
            by_wave: self.by_wave,
            moves: self.moves,
            scopes: self.scopes,
            per_minute: self.spec.ramp.per_minute,
            is_evacuation: self.spec.is_evacuation(),
            is_source_lost: self.spec.is_source_lost,
            disconnects: matches!(self.spec.ramp.nudge, Some(Nudge::Disconnect(_))),
            prompt,
            mix: EnrollmentMix::default(),
        };
        let mut plan = Plan {
            candidates: self.candidates,
            members: self.members,
            digest: self.digest,
            conflicts: self.conflicts,
            listed: self.listed,
            retired: self.retired,
            enrollment_sample: if self.retired == self.members {
                self.retired_sample
            } else {
                self.enrollment_sample
            },
            pairs,
            seats: seats.into_iter().take(PLAN_PLACES_MAX).collect(),
            limits: Vec::new(),
            duration_ms: 0,
            waves: Vec::new(),
            traffic,
            costs,
            advice,
            obstacles,
            workload,
        };
        plan.estimate(topology, &self.quotas, EnrollmentMix::default());
        plan
    }

    /// Returns the capacity needed at each target stamp, followed by its hubs.
    fn seats(&self, view: &impl View) -> Vec<PlannedSeats> {
        let topology = view.topology();
        let count_unplaced = |filter: &dyn Fn(HubNo) -> bool| {
            let matching = self.unplaced.iter().filter(|(source, _)| filter(**source));
            matching.fold(0u64, |sum, (_, devices)| sum.saturating_add(*devices))
        };
        let is_hub = matches!(self.spec.target, Target::Hub(_));
        let mut places = Vec::new();
        for stamp in topology.stamps() {
            let Some(planned) = self.targets.stamp_seats(stamp.no) else { continue };
            let seats = view.stamp_seats(stamp.no);
            let from_elsewhere = |source: HubNo| topology.hub(source).map(|hub| hub.stamp) != Some(stamp.no);
            let needed = planned
                .reserved
                .saturating_sub(seats.reserved)
                .saturating_add(count_unplaced(&from_elsewhere));
            let (kind, name) = (ObjectKind::Stamp, stamp.name.to_string());
            places.push(PlannedSeats { kind, name, needed, seats, capacity: stamp.capacity });
            for hub in topology.hubs().filter(|hub| hub.stamp == stamp.no) {
                let Some(planned) = self.targets.hub_seats(hub.no) else { continue };
                let seats = view.hub_seats(hub.no);
                let unplaced = if is_hub { count_unplaced(&|_| true) } else { 0 };
                let needed = planned.reserved.saturating_sub(seats.reserved).saturating_add(unplaced);
                if needed == 0 && !topology.accepts_new_devices(hub) {
                    continue;
                }
                let (kind, name) = (ObjectKind::Hub, hub.name.to_string());
                places.push(PlannedSeats { kind, name, needed, seats, capacity: hub.capacity });
            }
        }
        places
    }
}
