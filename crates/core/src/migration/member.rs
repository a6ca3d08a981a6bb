//! One device of a population, and counts of such.

use super::{Mode, WaveState};
use crate::broken::is_broken;
use crate::{Epoch, Evidence, EvidenceSource, HubNo, Mapping, MigrationNo, Origin, WaveNo};

/// What the row of a device tells of the migration that it is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    /// Which migration.
    pub migration: MigrationNo,
    /// Which of its waves.
    pub wave: WaveNo,
    /// The hub that the device leaves.
    pub source: HubNo,
    /// The hub that it goes to.
    pub target: HubNo,
    /// The flips of the wave that the rest of the row tells already.
    pub flips_seen: u16,
    /// Whether DPS may have been told the target: noted before it is. Of one that was taken from another migration, whether DPS
    /// may send it elsewhere than to its source by what that one has done.
    pub is_told: bool,
    /// Whether Azure was seen to agree with the hub in force.
    pub is_agreed: bool,
    /// Whether the device was first known to be registered on its way. That is its own doing, and stays when it is brought
    /// back: its status is not what it was then.
    pub came_online: bool,
    /// The origin that the mapping has at the source.
    pub home: Origin,
}

impl Member {
    /// The hub at which a seat is kept for the device that is on `hub`.
    pub fn reserved_at(&self, hub: HubNo) -> HubNo {
        if hub == self.target { self.source } else { self.target }
    }

    /// How far it is, where `hub` is in force.
    pub fn phase(&self, mode: Mode, hub: HubNo) -> MemberPhase {
        match (mode, hub == self.target) {
            (_, true) if self.is_agreed => MemberPhase::Settled,
            (_, true) => MemberPhase::Arrived,
            (Mode::Handover, false) if self.is_told => MemberPhase::Instructed,
            (_, false) => MemberPhase::Staged,
        }
    }
}

impl Mapping {
    /// What the row means while its wave stands at `wave`: each flip that the row does not tell yet has put the device on
    /// the other hub, at the next epoch. What is returned may be written as the row.
    #[must_use]
    pub fn in_force(mut self, wave: &WaveState) -> Self {
        let Some(member) = &mut self.member else { return self };
        let ahead = wave.flips.saturating_sub(member.flips_seen);
        if ahead == 0 {
            return self;
        }
        let was_at_target = self.hub == Some(member.target);
        let is_left = is_broken("flip_hub") || is_broken("flip_half") && self.epoch.0.is_multiple_of(2);
        let is_at_target = was_at_target ^ (ahead % 2 == 1 && !is_left);
        member.flips_seen = wave.flips;
        member.is_agreed = false;
        self.hub = Some(if is_at_target { member.target } else { member.source });
        let is_home = !is_at_target && !is_broken("return_home");
        self.origin = if is_home { member.home } else { Origin::Migrated };
        if !is_broken("flip_epoch") {
            self.epoch = Epoch(self.epoch.0.saturating_add(ahead.into()));
        }
        self.revision = wave.flipped_revision;
        self.evidence = Evidence { source: EvidenceSource::Operator, at: wave.flipped_at };
        self
    }
}

/// How a member comes to its other hub: what DPS's word on it means depends on that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Way {
    /// Its migration says where it is, and DPS is made to follow.
    CutOver,
    /// DPS's word that it is at its target says that it has come.
    Handover,
    /// As in a handover, and DPS's word that it is at its source says that it is back.
    Return,
}

/// How far a member is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MemberPhase {
    /// Chosen; a seat is kept for it.
    Staged = 0,
    /// DPS was told where it belongs; it has not been seen there.
    Instructed = 1,
    /// The target is in force.
    Arrived = 2,
    /// The target is in force, and Azure agrees.
    Settled = 3,
}

impl MemberPhase {
    /// Every phase, in order.
    pub const ALL: &'static [Self] = &[Self::Staged, Self::Instructed, Self::Arrived, Self::Settled];

    /// The phase numbered `byte`, where there is one.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

/// How a member left its migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MemberOutcome {
    /// It is at the target, and Azure agrees.
    Settled = 0,
    /// The migration ended while the device was at the target, and Azure had not agreed.
    Straggler = 1,
    /// Azure has it on a third hub.
    Diverted = 2,
    /// Somebody changed it meanwhile.
    ChangedElsewhere = 3,
    /// Somebody removed it meanwhile.
    Removed = 4,
    /// The migration was cancelled before it began.
    Cancelled = 5,
    /// It is back where it was.
    RolledBack = 6,
    /// The migration ended while the device was at its source, though DPS may have been told the target.
    StragglerAway = 7,
    /// The migration ended while the device was at its source, and DPS was told nothing: there is no way, or it was not its
    /// turn yet.
    StragglerUntold = 8,
}

impl MemberOutcome {
    /// Every outcome, in order.
    pub const ALL: &'static [Self] = &[
        Self::Settled,
        Self::Straggler,
        Self::Diverted,
        Self::ChangedElsewhere,
        Self::Removed,
        Self::Cancelled,
        Self::RolledBack,
        Self::StragglerAway,
        Self::StragglerUntold,
    ];

    /// Those of members that were given up.
    pub const STRAGGLERS: &'static [Self] = &[Self::Straggler, Self::StragglerAway, Self::StragglerUntold];

    /// Whether the member failed to move: was taken to a third hub, or changed by somebody.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Diverted | Self::ChangedElsewhere)
    }

    /// Whether the member was given up.
    pub fn is_straggler(self) -> bool {
        Self::STRAGGLERS.contains(&self)
    }

    /// The outcome numbered `byte`, where there is one.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

/// Members by what their rows tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tally([u64; 8]);

impl Tally {
    /// From counts in the order of [`Tally::counts`].
    pub fn from_counts(counts: [u64; 8]) -> Self {
        Self(counts)
    }

    /// The counts: at the target (4), told (2), agreed (1), added up to the index.
    pub fn counts(&self) -> [u64; 8] {
        self.0
    }

    fn index(is_at_target: bool, is_told: bool, is_agreed: bool) -> usize {
        usize::from(is_at_target) << 2 | usize::from(is_told) << 1 | usize::from(is_agreed)
    }

    /// Counts `by` more members like this one, which is on `hub`.
    pub fn add(&mut self, member: &Member, hub: HubNo, by: i64) {
        let index = Self::index(hub == member.target, member.is_told, member.is_agreed);
        if let Some(count) = self.0.get_mut(index) {
            *count = count.saturating_add_signed(by);
        }
    }

    /// Members at the target, or at the source.
    pub fn at(&self, is_at_target: bool) -> u64 {
        let half = if is_at_target { &self.0[4..] } else { &self.0[..4] };
        half.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// All members.
    pub fn all(&self) -> u64 {
        self.at(false).saturating_add(self.at(true))
    }

    /// Members that DPS was told the target of.
    pub fn told(&self) -> u64 {
        [2, 3, 6, 7].iter().filter_map(|index| self.0.get(*index)).sum()
    }

    /// Those of them that have not come.
    pub fn awaited(&self) -> u64 {
        self.0[2].saturating_add(self.0[3])
    }

    /// Members at the target that DPS was told of, and of which Azure has not agreed.
    pub fn unconfirmed(&self) -> u64 {
        self.0[6]
    }

    /// Members that have not returned: at the target, or at the source while DPS may have been told the target.
    pub fn astray(&self) -> u64 {
        self.0.iter().skip(2).fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Members at the target of which Azure agrees.
    pub fn agreed(&self) -> u64 {
        self.0[5].saturating_add(self.0[7])
    }

    /// What a flip makes of it: who was at the source is at the target, and the other way round.
    #[must_use]
    pub fn flipped(&self) -> Self {
        let [a, b, c, d, e, f, g, h] = self.0;
        let both = |one: u64, other: u64| one.saturating_add(other);
        Self([both(e, f), 0, both(g, h), 0, both(a, b), 0, both(c, d), 0])
    }

    /// Members by phase, in the order of [`MemberPhase::ALL`].
    pub fn by_phase(&self, mode: Mode) -> [u64; 4] {
        let instructed = if mode == Mode::Handover { self.awaited() } else { 0 };
        [self.at(false) - instructed, instructed, self.at(true) - self.agreed(), self.agreed()]
    }

    /// The two added up.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let mut sum = *self;
        sum.0.iter_mut().zip(other.0).for_each(|(count, more)| *count = count.saturating_add(more));
        sum
    }
}
