//! How far a migration is.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Member, MemberOutcome, Members, MigrationSpec, Mode, Tally, TrafficState, Way};
use crate::{
    ChunkNo, DeviceId, Hub, HubNo, Mapping, MigrationNo, PlaceState, Revision, RouteKey, StampNo, Timestamp,
    Topology, WaveNo,
};

/// Most migrations that are kept, ended ones included: each is held decoded.
pub const MIGRATIONS_MAX: usize = 4_096;
/// Most migrations that have not ended.
pub const OPEN_MAX: usize = 256;
/// Most pairs of source and target over all waves of a migration: what one flip writes.
pub const TRIPLES_MAX: usize = 4_096;
/// Most entries that are kept of a migration's history: changes of phase before all else, of these the first and the latest.
pub const HISTORY_MAX: usize = 64;

/// Where a migration stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Phase {
    /// Written down; it has no members yet.
    Planned = 0,
    /// Its members are being chosen.
    Staging = 1,
    /// Its members are chosen, and their seats kept.
    Staged = 2,
    /// Its waves are on their way.
    Moving = 3,
    /// Nothing new is begun until it is resumed.
    Paused = 4,
    /// All waves are on their way; it waits until Azure agrees of each member.
    Settling = 5,
    /// It can no longer be rolled back; its members are let go.
    Completing = 6,
    /// Its members return.
    RollingBack = 7,
    /// Its members are let go before anything was moved.
    Cancelling = 8,
    /// Ended: members are at the target.
    Completed = 9,
    /// Ended: members are where they were.
    RolledBack = 10,
    /// Ended before it began.
    Cancelled = 11,
}

impl Phase {
    /// Every phase, in order.
    pub const ALL: &'static [Self] = &[
        Self::Planned,
        Self::Staging,
        Self::Staged,
        Self::Moving,
        Self::Paused,
        Self::Settling,
        Self::Completing,
        Self::RollingBack,
        Self::Cancelling,
        Self::Completed,
        Self::RolledBack,
        Self::Cancelled,
    ];

    /// The phase numbered `byte`, where there is one.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    /// Whether it has ended.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Completed | Self::RolledBack | Self::Cancelled)
    }

    /// Its name, as operators know it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Planned => "PLANNED",
            Self::Staging => "STAGING",
            Self::Staged => "STAGED",
            Self::Moving => "MOVING",
            Self::Paused => "PAUSED",
            Self::Settling => "SETTLING",
            Self::Completing => "COMPLETING",
            Self::RollingBack => "ROLLING_BACK",
            Self::Cancelling => "CANCELLING",
            Self::Completed => "COMPLETED",
            Self::RolledBack => "ROLLED_BACK",
            Self::Cancelled => "CANCELLED",
        }
    }

    /// What becomes of a member that nothing else became of, once a migration ended so.
    pub fn usual_outcome(self) -> Option<MemberOutcome> {
        match self {
            Self::Completing | Self::Completed => Some(MemberOutcome::Settled),
            Self::RollingBack | Self::RolledBack => Some(MemberOutcome::RolledBack),
            Self::Cancelling | Self::Cancelled => Some(MemberOutcome::Cancelled),
            _ => None,
        }
    }
}

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// Members that have left a migration, by outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Outcomes([u64; 9]);

impl Outcomes {
    /// From counts in the order of [`MemberOutcome::ALL`].
    pub fn from_counts(counts: [u64; 9]) -> Self {
        Self(counts)
    }

    /// The counts in the order of [`MemberOutcome::ALL`].
    pub fn counts(&self) -> [u64; 9] {
        self.0
    }

    /// How many left so.
    pub fn of(&self, outcome: MemberOutcome) -> u64 {
        self.0.get(outcome as usize).copied().unwrap_or(0)
    }

    /// How many were given up.
    pub fn stragglers(&self) -> u64 {
        MemberOutcome::STRAGGLERS.iter().fold(0, |sum, outcome| sum.saturating_add(self.of(*outcome)))
    }

    /// Counts one more.
    pub fn add(&mut self, outcome: MemberOutcome) {
        if let Some(count) = self.0.get_mut(outcome as usize) {
            *count = count.saturating_add(1);
        }
    }

    /// All that have left.
    pub fn all(&self) -> u64 {
        self.0.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }
}

/// What of a migration changes with most of its commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationHead {
    /// Its number.
    pub no: MigrationNo,
    /// Where it stands.
    pub phase: Phase,
    /// Where it goes on from when it is resumed.
    pub paused_in: Option<Phase>,
    /// Revision of its last change; its etag.
    pub revision: Revision,
    /// Waves that are on their way.
    pub released: u16,
    /// Chunks of members.
    pub chunks: u32,
    /// Chunks whose members have been let go, from the first on.
    pub folded: u32,
    /// Members ever.
    pub population: u64,
    /// Members whose provisioning service, when they were staged, could not be told where they go.
    pub without_lever: u64,
    /// Those of [`Self::population`] by their digest, where they are compared with a plan; else 0.
    pub digest: u64,
    /// Members that DPS was told of lately, and how many at about the same time; see `Self::note_told`.
    pub told: Vec<(Timestamp, u64)>,
    /// Members that have left it.
    pub outcomes: Outcomes,
    /// Members that had failed on their way when it was last resumed: whoever resumed it knows of them.
    pub excused: u64,
    /// Routes that were turned, with the stamp each had before.
    pub turned: Vec<(RouteKey, StampNo)>,
    /// Where each endpoint of Traffic Manager stands that turns with it.
    pub traffic: Vec<TrafficState>,
    /// Whether, rolling back, the source is in force at once rather than with the evidence of a return.
    pub returns_at_once: bool,
    /// Whether, rolling back, members that cannot be brought back are let go.
    pub leaves_stragglers: bool,
    /// Number that the next change of phase is kept under.
    pub next_change: u32,
}

impl MigrationHead {
    /// That of a migration which is written down at `revision`.
    pub fn planned(no: MigrationNo, revision: Revision) -> Self {
        Self {
            no,
            phase: Phase::Planned,
            paused_in: None,
            revision,
            released: 0,
            chunks: 0,
            folded: 0,
            population: 0,
            without_lever: 0,
            digest: 0,
            told: Vec::new(),
            outcomes: Outcomes::default(),
            excused: 0,
            turned: Vec::new(),
            traffic: Vec::new(),
            returns_at_once: false,
            leaves_stragglers: false,
            next_change: 0,
        }
    }

    /// Members ever.
    pub fn staged(&self) -> Members {
        Members { members: self.population, digest: self.digest }
    }
}

/// The flips of a wave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WaveState {
    /// How often it was flipped.
    pub flips: u16,
    /// At which revision last; in a handover, at which it was released.
    pub flipped_revision: Revision,
    /// When last, or when it was released, in whole seconds.
    pub flipped_at: Timestamp,
}

/// Members of one wave from one hub to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Triple {
    /// Those whose rows point at the migration.
    pub pointing: Tally,
    /// Those that were let go at the source; their seats at the target are kept until the end.
    pub folded_at_source: u64,
    /// Those that were let go at the target; their seats at the source are kept until the end.
    pub folded_at_target: u64,
    /// Those that have failed while their wave was on its way: were taken to a third hub, or changed by somebody.
    pub failed: u64,
}

impl Triple {
    /// Seats kept at the target, and at the source.
    pub fn reserved(&self) -> (u64, u64) {
        (
            self.pointing.at(false).saturating_add(self.folded_at_source),
            self.pointing.at(true).saturating_add(self.folded_at_target),
        )
    }
}

/// A wave: its flips, and its members by source and target.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Wave {
    /// Its flips.
    pub state: WaveState,
    /// Its members by source and target.
    pub triples: BTreeMap<(HubNo, HubNo), Triple>,
}

impl Wave {
    /// Members whose rows point at the migration.
    pub fn tally(&self) -> Tally {
        self.triples.values().fold(Tally::default(), |sum, triple| sum.plus(&triple.pointing))
    }
}

/// Who brought a migration into a phase, when and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PhaseChange {
    /// The phase.
    pub phase: Phase,
    /// The command's revision.
    pub revision: Revision,
    /// The leader's stamp.
    pub at: Timestamp,
    /// Who asked.
    pub actor: String,
    /// Why.
    pub reason: String,
}

/// A migration, as the core sees it. A clone shares what is large.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// What changes most.
    pub head: MigrationHead,
    /// What was asked for.
    pub spec: Arc<MigrationSpec>,
    /// Its waves, as many as the specification has.
    pub waves: Vec<Arc<Wave>>,
    /// Its changes of phase, waves that were begun, and remarks, by number; the latter two have the phase that they were made in.
    pub history: Arc<BTreeMap<u32, PhaseChange>>,
}

impl Migration {
    /// Members whose rows point at it.
    pub fn tally(&self) -> Tally {
        self.waves.iter().fold(Tally::default(), |sum, wave| sum.plus(&wave.tally()))
    }

    /// The wave numbered `no`.
    pub fn wave(&self, no: WaveNo) -> Option<&Wave> {
        self.waves.get(usize::from(no.0)).map(|wave| &**wave)
    }

    /// The revision of its first change of phase, and of its last: both are kept however many there were.
    fn first(&self) -> Revision {
        self.history.values().next().map_or(self.head.revision, |change| change.revision)
    }

    fn last(&self) -> Revision {
        self.history.values().next_back().map_or(self.head.revision, |change| change.revision)
    }

    /// Whether all its waves are on their way.
    pub fn is_all_released(&self) -> bool {
        usize::from(self.head.released) == self.waves.len()
    }

    /// How many pairs of source and target it has over all waves.
    pub fn triple_count(&self) -> usize {
        self.waves.iter().map(|wave| wave.triples.len()).sum()
    }
}

/// Members that were staged together. They have one source and one target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The hub that they leave.
    pub source: HubNo,
    /// The hub that they go to.
    pub target: HubNo,
    /// The members, each with its wave.
    pub members: Vec<(DeviceId, WaveNo)>,
}

/// One part of a migration written or dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationChange {
    /// What it is asked to do; the first change of a new one.
    Spec(MigrationNo, Arc<MigrationSpec>),
    /// What changes most.
    Head(MigrationHead),
    /// The flips of a wave.
    Wave(MigrationNo, WaveNo, WaveState),
    /// Members of a wave from one hub to another.
    Triple(MigrationNo, WaveNo, HubNo, HubNo, Triple),
    /// A change of phase, or one to forget.
    History(MigrationNo, u32, Option<PhaseChange>),
    /// A chunk of members, or one to forget.
    Chunk(MigrationNo, ChunkNo, Option<Chunk>),
    /// How a member left, where that is not what usually becomes of its members; or one to forget.
    Outcome(MigrationNo, DeviceId, Option<MemberOutcome>),
    /// All but chunks and outcomes, which are forgotten before.
    Drop(MigrationNo),
}

/// Every migration by number. A clone shares them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Migrations {
    by_no: BTreeMap<MigrationNo, Arc<Migration>>,
    next: u32,
}

impl Migrations {
    /// The migration numbered `no`.
    pub fn get(&self, no: MigrationNo) -> Option<&Migration> {
        self.by_no.get(&no).map(|migration| &**migration)
    }

    /// All of them by number.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Migration> {
        self.by_no.values().map(|migration| &**migration)
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.by_no.len()
    }

    /// True where there is none.
    pub fn is_empty(&self) -> bool {
        self.by_no.is_empty()
    }

    /// The hub at which a device of this mapping is to register: the one in force, but the target for a member of a wave
    /// that is on its way, and the source while members return.
    pub fn hub_to_register_at(&self, mapping: &Mapping) -> Option<HubNo> {
        let Some(member) = &mapping.member else { return mapping.hub };
        let Some(head) = self.get(member.migration).map(|migration| &migration.head) else {
            return mapping.hub;
        };
        match head.phase {
            Phase::Moving | Phase::Settling if member.wave.0 < head.released => Some(member.target),
            Phase::RollingBack => Some(member.source),
            _ => mapping.hub,
        }
    }

    /// The way that a device of this mapping has set out on, or is back from. Until its wave is released it is like any
    /// other.
    pub fn way_of(&self, mapping: &Mapping) -> Option<Way> {
        let member = mapping.member.as_ref()?;
        let migration = self.get(member.migration).filter(|found| member.wave.0 < found.head.released)?;
        Some(match (migration.spec.mode, migration.head.phase) {
            (Mode::CutOver, _) => Way::CutOver,
            // Who is back at once is where its migration says.
            (Mode::Handover, Phase::RollingBack) if migration.head.returns_at_once => Way::CutOver,
            (Mode::Handover, Phase::RollingBack) => Way::Return,
            (Mode::Handover, _) => Way::Handover,
        })
    }

    /// Whether a device that is in a migration is let go to another one, `to`, on its way: only to an evacuation, and of two
    /// evacuations to the later one, so that they do not take devices from each other in turn.
    pub fn gives_up(&self, member: &Member, to: MigrationNo) -> bool {
        let is_evacuation = |no| self.get(no).is_some_and(|migration| migration.spec.is_evacuation());
        let is_later = member.migration > to;
        member.migration != to && is_evacuation(to) && !(is_later && is_evacuation(member.migration))
    }

    /// Whether devices are sent away from a hub, as far as a migration has to know: it or its stamp is DRAINING or OFFLINE, or
    /// was evacuated and nobody has opened it since. An evacuation that had ended before the migration was written down says
    /// nothing to it: either the hub was opened in between, or the migration takes those whom the evacuation gave up.
    pub fn is_left(&self, topology: &Topology, hub: &Hub, of: &Migration) -> bool {
        let had_ended = |other: &Migration| other.head.phase.is_terminal() && other.last() < of.first();
        // One may return to where it has itself sent devices away from.
        let concerns = |other: &Migration| other.head.no != of.head.no && !had_ended(other);
        self.is_left_by(topology, hub, concerns)
    }

    /// Whether all hubs that the target of a migration means are being left.
    pub fn is_target_left(&self, topology: &Topology, migration: &Migration) -> Option<HubNo> {
        let mut meant =
            topology.hubs().filter(|hub| migration.spec.target.includes(topology, hub.no)).peekable();
        let first = meant.peek()?.no;
        meant.all(|hub| self.is_left(topology, hub, migration)).then_some(first)
    }

    fn is_left_by(&self, topology: &Topology, hub: &Hub, concerns: impl Fn(&Migration) -> bool) -> bool {
        let goes = |state| matches!(state, PlaceState::Draining | PlaceState::Offline);
        if goes(hub.state) || topology.stamp(hub.stamp).is_some_and(|stamp| goes(stamp.state)) {
            return true;
        }
        let is_undone = |phase| {
            matches!(phase, Phase::RollingBack | Phase::RolledBack | Phase::Cancelling | Phase::Cancelled)
        };
        let empties = |other: &Migration| {
            concerns(other) && !is_undone(other.head.phase) && other.spec.empties(topology, hub)
        };
        !topology.takes_newcomers(hub) && self.iter().any(empties)
    }

    /// A hub that devices are sent away from, and to which a handover is still sending some, where there is one.
    pub fn dead_end<'a>(&self, topology: &'a Topology, migration: &Migration) -> Option<&'a Hub> {
        let sends = matches!(migration.head.phase, Phase::Moving | Phase::Settling);
        if migration.spec.mode != Mode::Handover || !sends {
            return None;
        }
        let released = migration.waves.iter().take(usize::from(migration.head.released));
        let going =
            released.flat_map(|wave| &wave.triples).filter(|(_, triple)| triple.pointing.at(false) > 0);
        let mut targets = going.filter_map(|((_, target), _)| topology.hub(*target));
        targets.find(|hub| self.is_left(topology, hub, migration))
    }

    /// Whether members of a migration would return to where devices are sent away from.
    pub fn returns_to_left(&self, topology: &Topology, migration: &Migration) -> bool {
        let sources = migration.waves.iter().flat_map(|wave| wave.triples.keys());
        sources
            .filter_map(|(source, _)| topology.hub(*source))
            .any(|hub| self.is_left(topology, hub, migration))
    }

    /// Those that have not ended.
    pub fn open(&self) -> impl Iterator<Item = &Migration> {
        self.iter().filter(|migration| !migration.head.phase.is_terminal())
    }

    /// The number of the next one.
    pub fn next_no(&self) -> MigrationNo {
        MigrationNo(self.next.max(1))
    }

    /// Raises the next number to at least `next`; numbers of forgotten ones are not given again.
    pub fn raise_next_no(&mut self, next: MigrationNo) {
        self.next = self.next.max(next.0);
    }

    /// Writes one change. Parts of a migration that was not begun by its specification are passed over: rows that are
    /// read back come in any order, and [`Migrations::apply`] is given the specifications first.
    pub fn apply(&mut self, change: &MigrationChange) {
        match change {
            MigrationChange::Spec(no, spec) => {
                self.next = self.next_no().0.max(no.0.saturating_add(1));
                let head = MigrationHead::planned(*no, Revision(0));
                let waves = vec![Arc::default(); spec.waves.len()];
                let migration = Migration { head, spec: Arc::clone(spec), waves, history: Arc::default() };
                self.by_no.insert(*no, Arc::new(migration));
            }
            MigrationChange::Head(head) => self.change(head.no, |m| m.head = head.clone()),
            MigrationChange::Wave(no, wave, state) => {
                self.change_wave(*no, *wave, |wave| wave.state = *state);
            }
            MigrationChange::Triple(no, wave, source, target, triple) => {
                self.change_wave(*no, *wave, |wave| {
                    wave.triples.insert((*source, *target), *triple);
                });
            }
            MigrationChange::History(no, at, entry) => self.change(*no, |m| {
                let history = Arc::make_mut(&mut m.history);
                match entry {
                    Some(entry) => history.insert(*at, entry.clone()),
                    None => history.remove(at),
                };
            }),
            MigrationChange::Chunk(..) | MigrationChange::Outcome(..) => {}
            MigrationChange::Drop(no) => {
                self.by_no.remove(no);
            }
        }
    }

    fn change(&mut self, no: MigrationNo, change: impl FnOnce(&mut Migration)) {
        if let Some(migration) = self.by_no.get_mut(&no) {
            change(Arc::make_mut(migration));
        }
    }

    fn change_wave(&mut self, no: MigrationNo, wave: WaveNo, change: impl FnOnce(&mut Wave)) {
        self.change(no, |migration| {
            if let Some(wave) = migration.waves.get_mut(usize::from(wave.0)) {
                change(Arc::make_mut(wave));
            }
        });
    }
}
