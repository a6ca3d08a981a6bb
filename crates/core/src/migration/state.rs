//! The replicated state of migrations.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{
    Member, MemberOutcome, MemberTally, Members, Memo, MigrationSpec, Mode, MoveKind, Nudge, TrafficState,
    TwinMark,
};
use crate::disconnect::Trial;
use crate::risk::RiskKinds;
use crate::{
    ChunkNo, DeviceId, Hub, HubNo, Mapping, MigrationNo, PlaceState, Revision, RouteKey, StampNo, Timestamp,
    Topology, WaveNo, levels,
};

/// Maximum stored migrations, including ended ones. All are held in memory. Evacuations may exceed it.
pub const MIGRATIONS_MAX: usize = 4_096;
/// Maximum migrations that have not ended. Evacuations may exceed it.
pub const OPEN_MIGRATIONS_MAX: usize = 256;
/// Maximum source-target pairs over all waves of a migration. This bounds the writes of a flip.
pub const HUB_PAIRS_MAX: usize = 4_096;
/// Maximum hubs that a migration records as unreadable.
pub const UNREADABLE_HUBS_MAX: usize = 64;
/// Maximum history entries per migration. The first and the latest entries are always kept.
pub const HISTORY_MAX: usize = 64;

/// The lifecycle phase of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Phase {
    /// Created, with no members yet.
    Planned = 0,
    /// Members are being added.
    Staging = 1,
    /// The member list is fixed and capacity is reserved.
    Staged = 2,
    /// At least one wave is released.
    Moving = 3,
    /// No new work starts until the migration is resumed.
    Paused = 4,
    /// All waves are released. The migration waits for Azure to confirm each member.
    Settling = 5,
    /// Members are being finalized. A rollback is no longer possible.
    Completing = 6,
    /// Members are returning to their source.
    RollingBack = 7,
    /// Members are being finalized without having moved.
    Cancelling = 8,
    /// Ended at the target.
    Completed = 9,
    /// Ended at the source.
    RolledBack = 10,
    /// Ended without starting.
    Cancelled = 11,
}

impl Phase {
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

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Completed | Self::RolledBack | Self::Cancelled)
    }

    /// Returns true from the start of a rollback or a cancellation.
    pub fn is_undone(self) -> bool {
        matches!(self, Self::RollingBack | Self::RolledBack | Self::Cancelling | Self::Cancelled)
    }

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

    /// Returns the default outcome of members finalized in this phase. Only exceptions are stored per device.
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

/// Counts of former members, in the order of [`MemberOutcome::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OutcomeCounts([u64; 12]);

impl OutcomeCounts {
    pub fn from_counts(counts: [u64; 12]) -> Self {
        Self(counts)
    }

    pub fn counts(&self) -> [u64; 12] {
        self.0
    }

    pub fn count(&self, outcome: MemberOutcome) -> u64 {
        self.0.get(outcome as usize).copied().unwrap_or(0)
    }

    pub fn stragglers(&self) -> u64 {
        MemberOutcome::STRAGGLERS.iter().fold(0, |sum, outcome| sum.saturating_add(self.count(*outcome)))
    }

    pub fn add(&mut self, outcome: MemberOutcome) {
        if let Some(count) = self.0.get_mut(outcome as usize) {
            *count = count.saturating_add(1);
        }
    }

    pub(crate) fn remove(&mut self, outcome: MemberOutcome) {
        if let Some(count) = self.0.get_mut(outcome as usize) {
            *count = count.saturating_sub(1);
        }
    }

    pub fn total(&self) -> u64 {
        self.0.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }
}

/// The frequently updated part of a migration, stored as one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationHead {
    pub no: MigrationNo,
    pub phase: Phase,
    /// The phase in which a paused migration resumes.
    pub paused_in: Option<Phase>,
    /// The pause also stops the enrollment updates of a cut-over. Only a restore sets this.
    pub is_frozen: bool,
    /// Revision of the last change. Serves as the etag.
    pub revision: Revision,
    /// Number of released waves.
    pub released: u16,
    /// Number of staged chunks.
    pub chunks: u32,
    /// Number of finalized chunks. Chunks are finalized in order.
    pub finalized_chunks: u32,
    /// Number of devices ever staged.
    pub population: u64,
    /// Number of members that Berth cannot make DPS assign to their target, counted during staging.
    pub without_lever: u64,
    /// Digest of the staged devices if the spec has a plan, otherwise 0.
    pub digest: u64,
    /// Counts of recently instructed members by time bucket, for the abort rule.
    pub recently_instructed: Vec<(Timestamp, u64)>,
    pub outcomes: OutcomeCounts,
    /// The failure count at the last resume. The abort rule ignores those failures.
    pub failed_at_resume: u64,
    /// Each switched route with its previous stamp.
    pub switched_routes: Vec<(RouteKey, StampNo)>,
    /// One entry per Traffic Manager step in the spec.
    pub traffic: Vec<TrafficState>,
    /// The rollback maps members to the source without waiting for them to register there.
    pub returns_at_once: bool,
    /// The rollback also finalizes members that have not returned. A completion no longer waits for retired members.
    pub leaves_stragglers: bool,
    /// Each mapping returns with its device, even after a cut-over or an immediate rollback.
    pub follows_devices: bool,
    /// The rollback began at feature level 6 or later, so it ends only when Azure has confirmed each return.
    pub confirms_returns: bool,
    /// The nudge that replaces the spec's, with the revision of that change.
    pub nudge: Option<(Revision, Option<Nudge>)>,
    /// Set once the migration has had the disconnect nudge.
    pub trial: Option<Trial>,
    /// The hubs that showed neither twins nor identities to Berth when the move, or its rollback, started. `None` stands for all hubs.
    pub unreadable_hubs: Option<Vec<HubNo>>,
    /// The risks that the operator has accepted. `None` if the migration predates [`levels::CONSENT`].
    pub accepted: Option<RiskKinds>,
    /// Key of the next history entry.
    pub next_history_key: u32,
}

impl MigrationHead {
    /// Returns the head of a migration created at `revision`.
    pub fn planned(no: MigrationNo, revision: Revision) -> Self {
        Self {
            no,
            phase: Phase::Planned,
            paused_in: None,
            is_frozen: false,
            revision,
            released: 0,
            chunks: 0,
            finalized_chunks: 0,
            population: 0,
            without_lever: 0,
            digest: 0,
            recently_instructed: Vec::new(),
            outcomes: OutcomeCounts::default(),
            failed_at_resume: 0,
            switched_routes: Vec::new(),
            traffic: Vec::new(),
            returns_at_once: false,
            leaves_stragglers: false,
            follows_devices: false,
            confirms_returns: false,
            nudge: None,
            trial: None,
            unreadable_hubs: None,
            accepted: None,
            next_history_key: 0,
        }
    }

    /// Returns the fingerprint of all devices ever staged.
    pub fn staged(&self) -> Members {
        Members { members: self.population, digest: self.digest }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WaveState {
    /// Number of flips. An odd number means that the wave is at the target.
    pub flips: u16,
    /// Revision of the last flip or, in a handover, of the release.
    pub flipped_revision: Revision,
    /// Time of that revision, truncated to seconds.
    pub flipped_at: Timestamp,
}

/// Member counts for one source-target pair in one wave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PairCounts {
    /// Members whose mappings still refer to the migration, without the retired ones.
    pub active: MemberTally,
    pub retired: MemberTally,
    /// These keep their reservation at the target until the migration ends.
    pub finalized_at_source: u64,
    /// These keep their reservation at the source until the migration ends.
    pub finalized_at_target: u64,
    /// Members that were diverted or changed elsewhere after the wave was released.
    pub failed: u64,
}

impl PairCounts {
    /// Adds `change` to the counter for a member in this state on `hub`.
    pub fn add(&mut self, member: &Member, hub: HubNo, change: i64) {
        let tally = if member.is_retired { &mut self.retired } else { &mut self.active };
        tally.add(member, hub, change);
    }

    /// Counts the active and the retired members.
    pub fn all(&self) -> MemberTally {
        self.active.plus(&self.retired)
    }

    /// Returns the reservations as `(at target, at source)`.
    pub fn reserved(&self) -> (u64, u64) {
        let all = self.all();
        (
            all.at_source().saturating_add(self.finalized_at_source),
            all.at_target().saturating_add(self.finalized_at_target),
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Wave {
    pub state: WaveState,
    /// Keyed by source and target.
    pub pairs: BTreeMap<(HubNo, HubNo), PairCounts>,
}

impl Wave {
    /// Counts the active members.
    pub fn tally(&self) -> MemberTally {
        self.pairs.values().fold(MemberTally::default(), |sum, counts| sum.plus(&counts.active))
    }
}

/// An entry in a migration's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PhaseChange {
    pub phase: Phase,
    pub revision: Revision,
    pub at: Timestamp,
    pub actor: String,
    pub reason: String,
}

/// The in-memory state of a migration. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    pub head: MigrationHead,
    pub spec: Arc<MigrationSpec>,
    /// One entry per wave in the spec.
    pub waves: Vec<Arc<Wave>>,
    /// Phase changes, wave releases and remarks. The latter two repeat the current phase.
    pub history: Arc<BTreeMap<u32, PhaseChange>>,
    /// See [`Self::merge_memo`] for the keys.
    pub memos: Arc<BTreeMap<u16, Memo>>,
}

impl Migration {
    /// Counts the active members.
    pub fn tally(&self) -> MemberTally {
        self.waves.iter().fold(MemberTally::default(), |sum, wave| sum.plus(&wave.tally()))
    }

    pub fn wave(&self, no: WaveNo) -> Option<&Wave> {
        self.waves.get(usize::from(no.0)).map(|wave| &**wave)
    }

    /// The first and last history entries are never evicted.
    pub(super) fn first_revision(&self) -> Revision {
        self.history.values().next().map_or(self.head.revision, |change| change.revision)
    }

    /// Returns the revision of the last history entry.
    pub fn last_revision(&self) -> Revision {
        self.history.values().next_back().map_or(self.head.revision, |change| change.revision)
    }

    /// Returns the time at which the migration ended, if it has.
    pub fn ended_at(&self) -> Option<Timestamp> {
        self.history.values().next_back().filter(|_| self.head.phase.is_terminal()).map(|change| change.at)
    }

    /// Returns true if the migration is open, or has ended less than `within_ms` ago.
    pub fn is_recent(&self, now_ms: u64, within_ms: u64) -> bool {
        self.ended_at().is_none_or(|at| now_ms.saturating_sub(at.0) < within_ms)
    }

    pub fn is_all_released(&self) -> bool {
        usize::from(self.head.released) == self.waves.len()
    }

    /// Returns true if members of unreleased waves can still be recorded as instructed or arrived.
    pub(crate) fn accepts_early_moves(&self, feature_level: u32) -> bool {
        self.is_open_to_early_moves() && feature_level >= levels::EARLY_MOVES
    }

    fn is_open_to_early_moves(&self) -> bool {
        match self.head.phase {
            Phase::Cancelling => self.head.finalized_chunks == 0,
            phase => !phase.is_terminal() && phase != Phase::Completing,
        }
    }

    /// Counts the source-target pairs over all waves.
    pub fn pair_count(&self) -> usize {
        self.waves.iter().map(|wave| wave.pairs.len()).sum()
    }
}

/// Members that one command staged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    pub source: HubNo,
    pub target: HubNo,
    pub members: Vec<(DeviceId, WaveNo)>,
}

/// A write to one part of a migration. `None` deletes that part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationChange {
    /// Creates the migration. Must precede its other changes.
    Spec(MigrationNo, Arc<MigrationSpec>),
    Head(MigrationHead),
    Wave(MigrationNo, WaveNo, WaveState),
    /// The hubs are the source and the target.
    Pair(MigrationNo, WaveNo, HubNo, HubNo, PairCounts),
    History(MigrationNo, u32, Option<PhaseChange>),
    Memo(MigrationNo, u16, Memo),
    Chunk(MigrationNo, ChunkNo, Option<Chunk>),
    /// A member's outcome, if it is an exception to [`Phase::usual_outcome`].
    Outcome(MigrationNo, DeviceId, Option<MemberOutcome>),
    Twin(MigrationNo, DeviceId, Option<TwinMark>),
    /// Deletes the migration. Its chunks, outcomes and twin marks must be deleted first.
    Drop(MigrationNo),
}

/// All migrations, ordered by number. Clones share the entries.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Migrations {
    by_no: BTreeMap<MigrationNo, Arc<Migration>>,
    next: u32,
    /// Each migration that has unreachable stragglers, with the seconds in which it has switched lookups.
    with_stragglers: Vec<(MigrationNo, RangeInclusive<u32>)>,
}

impl Migrations {
    /// Returns the migrations, newest first, that may have switched an unreachable straggler at `time`.
    pub(crate) fn with_stragglers_from(&self, time: Timestamp) -> impl Iterator<Item = &Migration> {
        let seconds = time.seconds();
        let candidates = self.with_stragglers.iter().rev().filter(move |(_, span)| span.contains(&seconds));
        candidates.filter_map(|(no, _)| self.get(*no))
    }

    pub fn get(&self, no: MigrationNo) -> Option<&Migration> {
        self.by_no.get(&no).map(|migration| &**migration)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Migration> {
        self.by_no.values().map(|migration| &**migration)
    }

    pub fn len(&self) -> usize {
        self.by_no.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_no.is_empty()
    }

    /// Returns the hub at which the device should register. This is the target once its wave is released, and
    /// the source during a rollback. Otherwise, and while paused, it is the mapped hub.
    pub fn hub_to_register_at(&self, mapping: &Mapping) -> Option<HubNo> {
        let Some(member) = &mapping.member else { return mapping.hub };
        let Some(head) = self.get(member.migration).map(|migration| &migration.head) else {
            return mapping.hub;
        };
        match head.phase {
            Phase::Moving | Phase::Settling if member.wave.0 < head.released => Some(member.target),
            Phase::Completing if member.is_retired => Some(member.target),
            Phase::RollingBack => Some(member.source),
            _ => mapping.hub,
        }
    }

    /// Returns true if the device is a member of a released wave.
    pub fn is_released(&self, mapping: &Mapping) -> bool {
        let is_released = |member: Member| {
            self.get(member.migration).is_some_and(|migration| member.wave.0 < migration.head.released)
        };
        mapping.member.is_some_and(is_released)
    }

    /// Returns true if the device's wave is released, but its migration has not instructed it.
    pub fn awaits_instruction(&self, mapping: &Mapping) -> bool {
        self.is_released(mapping) && mapping.member.is_some_and(|member| !member.is_instructed)
    }

    /// Returns how a registration affects a member, or `None` if it is judged like any other device.
    pub fn move_kind(&self, mapping: &Mapping) -> Option<MoveKind> {
        let migration = self.get(mapping.member?.migration)?;
        let is_released = self.is_released(mapping);
        Some(match (migration.spec.mode, migration.head.phase) {
            _ if !is_released && !migration.is_open_to_early_moves() => return None,
            _ if migration.is_immediate_rollback() => MoveKind::CutOver,
            (_, Phase::RollingBack) => MoveKind::Return,
            _ if !is_released => MoveKind::Staged,
            (Mode::CutOver, _) => MoveKind::CutOver,
            (Mode::Handover, _) => MoveKind::Handover,
        })
    }

    /// Returns true if migration `to` may take this member from its current migration.
    ///
    /// Only an evacuation may. The newer of two evacuations wins, so they cannot take a device back and
    /// forth.
    pub fn can_take_over(&self, member: &Member, to: MigrationNo) -> bool {
        let is_evacuation = |no| self.get(no).is_some_and(|migration| migration.spec.is_evacuation());
        let is_later = member.migration > to;
        member.migration != to && is_evacuation(to) && !(is_later && is_evacuation(member.migration))
    }

    /// Returns true if `migration` must not send devices to `hub`.
    ///
    /// That holds if the hub or its stamp is draining, offline, or still closed after an evacuation.
    /// Evacuations that ended before `migration` was created do not count: either the hub was reopened since,
    /// or `migration` moves their stragglers.
    pub fn is_vacated(&self, topology: &Topology, hub: &Hub, migration: &Migration) -> bool {
        let is_vacating = |state| matches!(state, PlaceState::Draining | PlaceState::Offline);
        if is_vacating(hub.state) || topology.stamp(hub.stamp).is_some_and(|stamp| is_vacating(stamp.state)) {
            return true;
        }
        !topology.accepts_new_devices(hub)
            && self.evacuations(topology, hub, Some(migration)).any(|evacuation| !evacuation.was_empty())
    }

    /// Returns the first target hub if all target hubs are vacated.
    pub fn fully_vacated_target(&self, topology: &Topology, migration: &Migration) -> Option<HubNo> {
        let mut targets =
            topology.hubs().filter(|hub| migration.spec.target.includes(topology, hub.no)).peekable();
        let first = targets.peek()?.no;
        targets.all(|hub| self.is_vacated(topology, hub, migration)).then_some(first)
    }

    /// Returns the evacuations of `hub` that overlap with `migration`, unless they were undone. `None` is a new migration.
    pub(super) fn evacuations(
        &self,
        topology: &Topology,
        hub: &Hub,
        migration: Option<&Migration>,
    ) -> impl Iterator<Item = &Migration> {
        self.iter().filter(move |other| {
            let phase = other.head.phase;
            let had_ended = phase.is_terminal()
                && migration.is_none_or(|own| other.last_revision() < own.first_revision());
            let is_undone = !other.was_empty() && phase.is_undone();
            // An evacuation may roll back to its own source.
            let is_own = migration.is_some_and(|own| own.head.no == other.head.no);
            !is_own && !had_ended && !is_undone && other.spec.evacuates(topology, hub)
        })
    }

    /// Returns a vacated hub to which this handover is still sending devices.
    pub fn vacated_destination<'a>(&self, topology: &'a Topology, migration: &Migration) -> Option<&'a Hub> {
        let is_active = matches!(migration.head.phase, Phase::Moving | Phase::Settling);
        if migration.spec.mode != Mode::Handover || !is_active {
            return None;
        }
        let released = migration.waves.iter().take(usize::from(migration.head.released));
        let unfinished =
            released.flat_map(|wave| &wave.pairs).filter(|(_, counts)| counts.all().at_source() > 0);
        let mut targets = unfinished.filter_map(|((_, target), _)| topology.hub(*target));
        targets.find(|hub| self.is_vacated(topology, hub, migration))
    }

    /// Returns true if a rollback would send members to a vacated hub.
    pub fn has_vacated_source(&self, topology: &Topology, migration: &Migration) -> bool {
        let mut sources = migration.hub_pairs().filter_map(|(source, _)| topology.hub(source));
        sources.any(|hub| self.is_vacated(topology, hub, migration))
    }

    /// Returns the migrations that have not ended.
    pub fn open(&self) -> impl Iterator<Item = &Migration> {
        self.iter().filter(|migration| !migration.head.phase.is_terminal())
    }

    pub fn next_no(&self) -> MigrationNo {
        MigrationNo(self.next.max(1))
    }

    /// Raises the next number to at least `next`, so that numbers of deleted migrations are not reused.
    pub fn raise_next_no(&mut self, next: MigrationNo) {
        self.next = self.next.max(next.0);
    }

    /// Applies one change. Changes to an unknown migration are ignored, so a loader must apply the specs
    /// first.
    pub fn apply(&mut self, change: &MigrationChange) {
        match change {
            MigrationChange::Spec(no, spec) => {
                self.next = self.next_no().0.max(no.0.saturating_add(1));
                let head = MigrationHead::planned(*no, Revision(0));
                let waves = vec![Arc::default(); spec.waves.len()];
                let migration = Migration {
                    head,
                    spec: Arc::clone(spec),
                    waves,
                    history: Arc::default(),
                    memos: Arc::default(),
                };
                self.by_no.insert(*no, Arc::new(migration));
            }
            MigrationChange::Head(head) => self.change(head.no, |m| m.head = head.clone()),
            MigrationChange::Wave(no, wave, state) => {
                self.change_wave(*no, *wave, |wave| wave.state = *state);
            }
            MigrationChange::Pair(no, wave, source, target, counts) => {
                self.change_wave(*no, *wave, |wave| {
                    wave.pairs.insert((*source, *target), *counts);
                });
            }
            MigrationChange::History(no, at, entry) => self.change(*no, |m| {
                let history = Arc::make_mut(&mut m.history);
                match entry {
                    Some(entry) => history.insert(*at, entry.clone()),
                    None => history.remove(at),
                };
            }),
            MigrationChange::Memo(no, key, memo) => self.change(*no, |m| {
                Arc::make_mut(&mut m.memos).insert(*key, memo.clone());
            }),
            MigrationChange::Chunk(..) | MigrationChange::Outcome(..) | MigrationChange::Twin(..) => {}
            MigrationChange::Drop(no) => {
                self.by_no.remove(no);
                self.with_stragglers.retain(|(other, _)| other != no);
            }
        }
    }

    fn change(&mut self, no: MigrationNo, change: impl FnOnce(&mut Migration)) {
        let Some(migration) = self.by_no.get_mut(&no) else { return };
        change(Arc::make_mut(migration));
        self.with_stragglers.retain(|(other, _)| *other != no);
        if migration.unreachable_stragglers() > 0 {
            let at = self.with_stragglers.partition_point(|(other, _)| *other < no);
            self.with_stragglers.insert(at, (no, migration.switch_span()));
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
