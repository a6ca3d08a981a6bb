//! What a migration would do and what it would take, before anything is written.
//!
//! A [`Planner`] is shown devices one by one, as staging would be, and keeps counts: nothing is asked of anybody, nothing
//! is written. Who is a member and where seats are found is judged as staging judges it.

mod conflict;
mod drawn;
mod reckon;
mod told;

use std::collections::{BTreeMap, BTreeSet};

pub use self::conflict::{Conflict, ConflictFound, Sample};
pub use self::drawn::{Drawn, PLAN_ENROLLMENTS_MAX};
use self::reckon::{Moves, Rates, Scopes};
pub use self::told::hub_limit_warning;
use super::lever::lever;
use super::next::{Source, target_among};
use super::spec::{digest_of, mixed};
use super::{MigrationSpec, Population, TRIPLES_MAX, Target, TrafficStep, WaveCursor};
use crate::limits::QuotaConfig;
use crate::{
    BATCH_DEVICES_MAX, Capacity, Command, Decision, DeviceId, HubName, HubNo, Labels, Mapping, ObjectKind,
    Proposal, Rejection, Revision, ScopeName, ScopeNo, Seats, StampNo, Status, Timestamp, Topology, View,
    WaveNo, decide,
};

/// Most devices of a listed population that are planned at once: that one was listed before is remembered of each.
pub const PLAN_LISTED_MAX: u64 = 5_000_000;
/// Devices that a plan names for each conflict.
pub const PLAN_SAMPLES_MAX: usize = 10;
/// Pairs of source and target that a plan tells.
pub const PLAN_PAIRS_MAX: usize = 1_000;
/// Hubs and stamps whose seats a plan tells.
pub const PLAN_PLACES_MAX: usize = 1_000;
/// Limits that a plan tells: those that take longest.
pub const PLAN_LIMITS_MAX: usize = 100;
/// Devices that wait, over all hubs, for as many as staging takes together.
const WAITING_MAX: u64 = 100_000;
/// By which devices that were listed are known again, unlike shares and waves.
const LISTED_SALT: u64 = 2;

/// Devices that would go from one hub to another. Where the target is a stamp its hubs are chosen while devices are being
/// staged, by the room that they have then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// The hub that they leave.
    pub source: HubName,
    /// The hub that they go to.
    pub target: HubName,
    /// How many.
    pub devices: u64,
}

/// Seats at a hub or stamp of the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedSeats {
    /// Hub or stamp.
    pub kind: ObjectKind,
    /// Its name.
    pub name: String,
    /// Seats that the migration would take there. Within a stamp a device has its seat already.
    pub needed: u64,
    /// Seats taken now.
    pub seats: Seats,
    /// Its limits.
    pub capacity: Capacity,
}

impl PlannedSeats {
    /// Seats free now; `None` is unlimited.
    pub fn free(&self) -> Option<u64> {
        self.capacity.headroom(self.seats.taken())
    }

    /// Whether the soft limit would be passed.
    pub fn over_soft(&self) -> bool {
        let after = self.seats.taken().saturating_add(self.needed);
        self.needed > 0 && self.capacity.soft.is_some_and(|soft| after > soft)
    }
}

/// What is limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LimitKind {
    /// Berth's share of the operations of a DPS instance.
    ScopeShare,
    /// All service API operations of a DPS instance.
    ScopeQuota,
    /// Berth's share of the device registrations of a DPS instance.
    ScopeRegistrations,
    /// Registry operations of a hub, by which DPS moves identities.
    HubRegistry,
    /// New connections of a hub.
    HubConnections,
    /// Devices whose move is begun, as the migration itself says.
    Rate,
}

/// Where it is limited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LimitPlace {
    /// At a DPS instance.
    Scope(ScopeName),
    /// At a hub.
    Hub(HubName),
    /// Everywhere, by the migration itself.
    Migration,
}

/// A limit of Azure's, and what it means for the migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// What is limited.
    pub kind: LimitKind,
    /// Where.
    pub place: LimitPlace,
    /// Units a minute that are allowed.
    pub per_minute: u64,
    /// Units that the migration takes.
    pub units: u64,
    /// How long they take, wave after wave, in milliseconds.
    pub takes_ms: u64,
    /// How these figures come about, line by line.
    pub arithmetic: Vec<String>,
}

/// One wave of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedWave {
    /// Its devices.
    pub devices: u64,
    /// How long it takes, by the limit that binds it, until the last of its devices is at its target, in milliseconds.
    pub takes_ms: u64,
}

/// An endpoint of Traffic Manager that would turn with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedTraffic {
    /// What it becomes.
    pub step: TrafficStep,
    /// For how long answers of its profile were remembered when a migration last noted it, in seconds; none where none has.
    pub ttl_seconds: Option<u32>,
}

/// What a migration changes of the monthly cost in one currency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CostChange {
    /// As the stamps tell it; empty where they tell none.
    pub currency: String,
    /// Micros a month more than now; below zero for less.
    pub micros: i64,
}

/// What a migration would do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Devices that were listed, or that the selector fits.
    pub asked: u64,
    /// Of these, those that would be members.
    pub members: u64,
    /// These by their digest.
    pub digest: u64,
    /// Conflicts, by class.
    pub conflicts: BTreeMap<Conflict, ConflictFound>,
    /// Members whose enrollments tell more than the directory knows.
    pub drawn: Drawn,
    /// Members that find a seat, by source and target; the first [`PLAN_PAIRS_MAX`] pairs.
    pub pairs: Vec<Pair>,
    /// Seats at the target: a stamp first, then its hubs; at most [`PLAN_PLACES_MAX`].
    pub seats: Vec<PlannedSeats>,
    /// Limits of Azure's, the one that binds first; at most [`PLAN_LIMITS_MAX`].
    pub limits: Vec<Limit>,
    /// Waves, in order.
    pub waves: Vec<PlannedWave>,
    /// Endpoints of Traffic Manager, in order.
    pub traffic: Vec<PlannedTraffic>,
    /// How long all waves take, one after the other, and what DNS answered before, as far as that is known, in milliseconds. What lookups tell of a wave that is cut over changes
    /// at one revision; this is how long Azure takes to follow.
    pub takes_ms: u64,
    /// What it changes of the monthly cost.
    pub costs: Vec<CostChange>,
    /// What else whoever starts it should know.
    pub warnings: Vec<String>,
    /// Why it could not be staged as a whole now; empty where it could.
    pub obstacles: Vec<Rejection>,
}

impl Plan {
    /// How many devices have this conflict.
    pub fn with_conflict(&self, conflict: Conflict) -> u64 {
        self.conflicts.get(&conflict).map_or(0, |found| found.devices)
    }
}

/// Plans one migration. All that it is shown has to be of the revision that it began with.
#[derive(Debug)]
pub struct Planner {
    spec: MigrationSpec,
    quotas: QuotaConfig,
    waves: WaveCursor,
    asked: u64,
    members: u64,
    digest: u64,
    drawn: Drawn,
    /// Members of each wave.
    by_wave: Vec<u64>,
    conflicts: BTreeMap<Conflict, ConflictFound>,
    /// What was listed so far, in eight bytes each. Of [`PLAN_LISTED_MAX`] different devices two have the same with a chance
    /// of one in a million, and the second is then told as listed twice.
    listed: BTreeSet<u64>,
    /// Seats of the target's hubs and of their stamps, with those that the migration would take.
    hub_seats: BTreeMap<HubNo, Seats>,
    stamp_seats: BTreeMap<StampNo, Seats>,
    /// Members whose target is not chosen yet, by source.
    waiting: BTreeMap<Source, Waiting>,
    held: u64,
    /// Members that found no seat, by source.
    unseated: BTreeMap<HubNo, u64>,
    /// Members by wave, source and target; at most [`TRIPLES_MAX`] entries.
    moves: Moves,
    has_too_many_triples: bool,
    /// Members that DPS is told of, by wave and scope.
    scopes: Scopes,
}

/// Members of one source whose target is not chosen yet.
#[derive(Debug, Default)]
struct Waiting {
    devices: u64,
    /// By wave, and by the scope whose provisioning service can be told.
    groups: BTreeMap<(WaveNo, Option<ScopeNo>), ConflictFound>,
}

impl Planner {
    /// Starts a plan with Azure's documented quotas.
    ///
    /// # Errors
    /// The [`Rejection`] by which such a migration would not even be written down.
    pub fn new(view: &impl View, spec: MigrationSpec) -> Result<Self, Rejection> {
        let proposal = Proposal {
            request_id: None,
            payload_hash: 0,
            actor: String::new(),
            reason: String::new(),
            command: Command::CreateMigration(Box::new(spec.clone())),
        };
        match decide(view, &proposal, Revision(1), Timestamp(0)) {
            Decision::Refused(rejection) => Err(rejection),
            Decision::Accepted { .. } | Decision::Repeated(_) => Ok(Self::begin(view, spec)),
        }
    }

    /// The same for a migration that is written down, before its members are chosen.
    ///
    /// # Errors
    /// [`Rejection`] where its target takes nobody now.
    pub fn of_written(view: &impl View, spec: MigrationSpec) -> Result<Self, Rejection> {
        decide::check_target(view, &spec.target)?;
        Ok(Self::begin(view, spec))
    }

    /// For what is left to do of a migration whose members have their seats; they are shown as if they were in none.
    pub fn of_rest(view: &impl View, spec: &MigrationSpec) -> Self {
        let rest = MigrationSpec { population: Population::Listed, overcommits: true, ..spec.clone() };
        Self::begin(view, rest)
    }

    fn begin(view: &impl View, spec: MigrationSpec) -> Self {
        let topology = view.topology();
        let targets = topology.hubs().filter(|hub| spec.target.includes(topology, hub.no));
        let (mut hub_seats, mut stamp_seats) = (BTreeMap::new(), BTreeMap::new());
        for hub in targets {
            hub_seats.insert(hub.no, view.hub_seats(hub.no));
            stamp_seats.entry(hub.stamp).or_insert_with(|| view.stamp_seats(hub.stamp));
        }
        Self {
            waves: WaveCursor::new(&spec),
            by_wave: vec![0; spec.waves.len()],
            spec,
            quotas: QuotaConfig::default(),
            asked: 0,
            members: 0,
            digest: 0,
            drawn: Drawn::default(),
            conflicts: BTreeMap::new(),
            listed: BTreeSet::new(),
            hub_seats,
            stamp_seats,
            waiting: BTreeMap::new(),
            held: 0,
            unseated: BTreeMap::new(),
            moves: BTreeMap::new(),
            has_too_many_triples: false,
            scopes: BTreeMap::new(),
        }
    }

    /// Uses these quotas for the time estimates.
    #[must_use]
    pub fn with_quotas(self, quotas: QuotaConfig) -> Self {
        Self { quotas, ..self }
    }

    /// Devices of the population so far.
    pub fn asked(&self) -> u64 {
        self.asked
    }

    /// Takes up a device. Of a selected population every device of the directory may be shown: whoever does not fit is
    /// passed over. `mapping` is as in force, and none where the directory does not have the device; `labels` are its own.
    pub fn add(
        &mut self,
        topology: &Topology,
        device: &DeviceId,
        mapping: Option<&Mapping>,
        labels: Option<&Labels>,
    ) {
        if let Population::Selected(selector) = &self.spec.population {
            let fits = |mapping, labels| selector.fits(topology, device, mapping, labels);
            if !mapping.zip(labels).is_some_and(|(mapping, labels)| fits(mapping, labels)) {
                return;
            }
        }
        let sample = Sample { ordinal: self.asked, device: device.clone() };
        self.asked += 1;
        match self.judge(topology, device, mapping) {
            Ok((source, mapping)) => self.take(topology, source, mapping, labels, sample),
            Err(conflict) => self.conflicts.entry(conflict).or_default().note(sample),
        }
    }

    /// Whether staging takes a device, and from which hub.
    fn judge<'m>(
        &mut self,
        topology: &Topology,
        device: &DeviceId,
        mapping: Option<&'m Mapping>,
    ) -> Result<(Source, &'m Mapping), Conflict> {
        let is_listed = self.spec.population == Population::Listed;
        if is_listed && !self.listed.insert(mixed(device, LISTED_SALT)) {
            return Err(Conflict::Repeated);
        }
        let mapping = mapping.ok_or(Conflict::Unknown)?;
        // What is planned now is later than all that there is: see `Migrations::gives_up`.
        if mapping.member.is_some() && !self.spec.is_evacuation() {
            return Err(Conflict::InMigration);
        }
        let source = Source::of(mapping).ok_or(Conflict::NoHub)?;
        match self.spec.is_at_target(topology, source.hub) {
            true => Err(Conflict::AtTarget),
            false => Ok((source, mapping)),
        }
    }

    /// Takes up a member.
    fn take(
        &mut self,
        topology: &Topology,
        source: Source,
        mapping: &Mapping,
        labels: Option<&Labels>,
        sample: Sample,
    ) {
        self.members += 1;
        let digest = digest_of(&sample.device);
        self.digest = self.digest.wrapping_add(digest);
        let wave = self.waves.place(&sample.device);
        if let Some(count) = self.by_wave.get_mut(usize::from(wave.0)) {
            *count += 1;
        }
        let mut noted = |conflict| self.conflicts.entry(conflict).or_default().note(sample.clone());
        for (label, conflict) in [("iot-edge", Conflict::IotEdge), ("iot-edge-child", Conflict::IotEdgeChild)]
        {
            if labels.and_then(|labels| labels.get(label)) == Some("true") {
                noted(conflict);
            }
        }
        if mapping.status == Status::Disabled {
            noted(Conflict::Disabled);
        }
        let lever = lever(topology, &sample.device, mapping);
        match lever {
            Ok(_) => self.drawn.offer(digest, &sample),
            Err(conflict) => noted(conflict),
        }
        let waiting = self.waiting.entry(source).or_default();
        waiting.groups.entry((wave, lever.ok())).or_default().note(sample);
        waiting.devices += 1;
        self.held += 1;
        if waiting.devices >= BATCH_DEVICES_MAX as u64 {
            self.send(topology, source);
        } else if self.held > WAITING_MAX {
            let fullest =
                self.waiting.iter().max_by_key(|(_, waiting)| waiting.devices).map(|(source, _)| *source);
            self.send(topology, fullest.unwrap_or(source));
        }
    }

    /// Chooses the target of those that wait at a source, as staging does: of all of them, or of as many as it has room for.
    fn send(&mut self, topology: &Topology, source: Source) {
        let Some(mut waiting) = self.waiting.remove(&source) else { return };
        let of_hub = |hub| self.hub_seats.get(&hub).copied().unwrap_or_default();
        let of_stamp = |stamp| self.stamp_seats.get(&stamp).copied().unwrap_or_default();
        let Some((target, room)) = target_among(topology, &self.spec, source, of_hub, of_stamp) else {
            self.held -= waiting.devices;
            *self.unseated.entry(source.hub).or_default() += waiting.devices;
            let unseated = self.conflicts.entry(Conflict::NoSeat).or_default();
            waiting.groups.into_values().for_each(|group| unseated.add(group));
            return;
        };
        let mut room = room.min(BATCH_DEVICES_MAX as u64);
        while let Some(mut group) = waiting.groups.first_entry().filter(|_| room > 0) {
            let (wave, scope) = *group.key();
            let some = group.get_mut().split_off(room);
            if group.get().devices == 0 {
                group.remove();
            }
            room -= some.devices;
            waiting.devices -= some.devices;
            self.held -= some.devices;
            self.seat(topology, (wave, source, target), scope, some);
        }
        if waiting.devices > 0 {
            self.waiting.insert(source, waiting);
        }
    }

    /// Members of a wave go from a hub to a hub.
    fn seat(
        &mut self,
        topology: &Topology,
        (wave, Source { hub: source, kept, .. }, target): (WaveNo, Source, HubNo),
        scope: Option<ScopeNo>,
        some: ConflictFound,
    ) {
        let devices = some.devices;
        let given_back = |seats: Option<&mut Seats>| {
            if let Some(seats) = seats {
                seats.reserved = seats.reserved.saturating_sub(devices);
            }
        };
        if let Some(kept) = kept {
            given_back(self.hub_seats.get_mut(&kept));
            given_back(topology.keeps_seat_too(kept, source).and_then(|no| self.stamp_seats.get_mut(&no)));
        }
        let taken = |seats: Option<&mut Seats>| {
            if let Some(seats) = seats {
                seats.reserved = seats.reserved.saturating_add(devices);
            }
        };
        taken(self.hub_seats.get_mut(&target));
        taken(topology.keeps_seat_too(target, source).and_then(|no| self.stamp_seats.get_mut(&no)));
        let linked = scope.filter(|no| topology.scope(*no).is_some_and(|s| s.linked_hubs.contains(&target)));
        match (scope, linked) {
            (_, Some(no)) => *self.scopes.entry((wave, no)).or_default() += devices,
            (Some(_), None) => self.conflicts.entry(Conflict::TargetNotLinked).or_default().add(some),
            (None, None) => {}
        }
        if self.moves.len() >= TRIPLES_MAX && !self.moves.contains_key(&(wave, source, target)) {
            self.has_too_many_triples = true;
            return;
        }
        let moving = self.moves.entry((wave, source, target)).or_default();
        moving.devices += devices;
        moving.told += if linked.is_some() { devices } else { 0 };
    }

    /// The plan for all that was shown.
    pub fn finish(mut self, view: &impl View) -> Plan {
        let topology = view.topology();
        while let Some(source) = self.waiting.keys().next().copied() {
            self.send(topology, source);
        }
        let seats = self.seats(view);
        let obstacles = self.obstacles(&seats);
        let mut pairs: BTreeMap<(HubNo, HubNo), u64> = BTreeMap::new();
        for ((_, source, target), moving) in &self.moves {
            *pairs.entry((*source, *target)).or_default() += moving.devices;
        }
        let costs = reckon::costs(topology, &pairs);
        let planned = |step: &TrafficStep| PlannedTraffic {
            step: step.clone(),
            ttl_seconds: view.migrations().ttl_known_of(&step.profile),
        };
        let traffic: Vec<PlannedTraffic> = self.spec.traffic.iter().map(planned).collect();
        let ttl_ms =
            traffic.iter().filter_map(|planned| planned.ttl_seconds).max().map_or(0, u64::from) * 1_000;
        let warnings = self.warnings(topology, &seats, &traffic);
        let name = |no: HubNo| topology.hub(no).map(|hub| hub.name.clone());
        let pairs = pairs.into_iter().filter_map(|((source, target), devices)| {
            Some(Pair { source: name(source)?, target: name(target)?, devices })
        });
        let pairs = pairs.take(PLAN_PAIRS_MAX).collect();
        let rates = Rates { quotas: &self.quotas, per_minute: self.spec.ramp.per_minute };
        let reckoned = reckon::reckon(topology, rates, &self.by_wave, &self.moves, &self.scopes);
        Plan {
            asked: self.asked,
            members: self.members,
            digest: self.digest,
            conflicts: self.conflicts,
            drawn: self.drawn,
            pairs,
            seats: seats.into_iter().take(PLAN_PLACES_MAX).collect(),
            limits: reckoned.limits,
            takes_ms: reckoned.waves.iter().fold(ttl_ms, |sum, wave| sum.saturating_add(wave.takes_ms)),
            waves: reckoned.waves,
            traffic,
            costs,
            warnings,
            obstacles,
        }
    }

    /// Seats at the target: stamps, each before its hubs.
    fn seats(&self, view: &impl View) -> Vec<PlannedSeats> {
        let topology = view.topology();
        let all = |fits: &dyn Fn(HubNo) -> bool| {
            let of = self.unseated.iter().filter(|(source, _)| fits(**source));
            of.fold(0u64, |sum, (_, devices)| sum.saturating_add(*devices))
        };
        let is_hub = matches!(self.spec.target, Target::Hub(_));
        let mut places = Vec::new();
        for stamp in topology.stamps() {
            let Some(then) = self.stamp_seats.get(&stamp.no) else { continue };
            let seats = view.stamp_seats(stamp.no);
            let from_elsewhere = |source: HubNo| topology.hub(source).map(|hub| hub.stamp) != Some(stamp.no);
            let needed = then.reserved.saturating_sub(seats.reserved).saturating_add(all(&from_elsewhere));
            let (kind, name) = (ObjectKind::Stamp, stamp.name.to_string());
            places.push(PlannedSeats { kind, name, needed, seats, capacity: stamp.capacity });
            for hub in topology.hubs().filter(|hub| hub.stamp == stamp.no) {
                let Some(then) = self.hub_seats.get(&hub.no) else { continue };
                let seats = view.hub_seats(hub.no);
                let unseated = if is_hub { all(&|_| true) } else { 0 };
                let needed = then.reserved.saturating_sub(seats.reserved).saturating_add(unseated);
                if needed == 0 && !topology.takes_newcomers(hub) {
                    continue;
                }
                let (kind, name) = (ObjectKind::Hub, hub.name.to_string());
                places.push(PlannedSeats { kind, name, needed, seats, capacity: hub.capacity });
            }
        }
        places
    }
}
