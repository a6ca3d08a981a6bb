//! The migration state of one device, and counters over members.

use super::{Mode, WaveState};
use crate::{Epoch, Evidence, EvidenceSource, HubNo, Mapping, MigrationNo, Origin, WaveNo};

/// The migration state stored in a member's mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    pub migration: MigrationNo,
    pub wave: WaveNo,
    pub source: HubNo,
    pub target: HubNo,
    /// Number of wave flips that the stored mapping already reflects.
    pub flips_seen: u16,
    /// True if the enrollment may point at the target. Set before the enrollment is written.
    ///
    /// Also true if a previous migration may have left the enrollment pointing away from the source.
    pub is_instructed: bool,
    /// True if Azure has confirmed the mapped hub.
    pub is_settled: bool,
    /// True if the status became `ASSIGNED` during the migration. A rollback does not undo that.
    pub came_online: bool,
    /// True while the mapping is retired, from feature level 9. The migration then only redirects the enrollment, and
    /// `is_settled` means that it has done so or has skipped it.
    pub is_retired: bool,
    /// The origin to restore on rollback.
    pub source_origin: Origin,
}

impl Member {
    /// Returns the hub that holds this member's reservation while the device is on `hub`.
    pub fn reserved_at(&self, hub: HubNo) -> HubNo {
        if hub == self.target { self.source } else { self.target }
    }

    /// Returns the member's phase while it is mapped to `hub`.
    pub fn phase(&self, mode: Mode, hub: HubNo) -> MemberPhase {
        match (mode, hub == self.target) {
            (_, true) if self.is_settled && !self.is_retired => MemberPhase::Settled,
            (_, true) => MemberPhase::Arrived,
            (Mode::Handover, false) if self.is_instructed => MemberPhase::Instructed,
            (_, false) => MemberPhase::Staged,
        }
    }
}

impl Mapping {
    /// Applies the wave's flips that the stored mapping does not reflect yet.
    ///
    /// A flip moves the member to the wave's side, which increments the epoch. The result can replace the stored mapping.
    #[must_use]
    pub fn effective(mut self, wave: &WaveState) -> Self {
        let Some(member) = &mut self.member else { return self };
        let pending_flips = wave.flips.saturating_sub(member.flips_seen);
        if pending_flips == 0 {
            return self;
        }
        let was_at_target = self.hub == Some(member.target);
        // A member that arrived before its wave was released is not moved by the first flip.
        let moves = pending_flips - u16::from(was_at_target && member.flips_seen == 0);
        let is_at_target = was_at_target ^ (moves % 2 == 1);
        member.flips_seen = wave.flips;
        member.is_settled = false;
        if moves == 0 {
            return self;
        }
        self.hub = Some(if is_at_target { member.target } else { member.source });
        self.origin = if is_at_target { Origin::Migrated } else { member.source_origin };
        self.epoch = Epoch(self.epoch.0.saturating_add(moves.into()));
        self.revision = wave.flipped_revision;
        if !member.is_retired {
            self.evidence = Evidence { source: EvidenceSource::Operator, at: wave.flipped_at };
        }
        self
    }
}

/// Determines how a DPS registration affects a member's mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MoveKind {
    /// The migration sets the mapping, and DPS is updated afterwards.
    CutOver,
    /// A registration at the target moves the mapping there.
    Handover,
    /// A handover in rollback. A registration at either hub moves the mapping there.
    Return,
    /// The wave is not released. A registration at the target moves the mapping there, and any other is judged as usual.
    Staged,
    /// The device is a straggler, and DPS names a hub of its migration. The mapping follows under either repair rule.
    Late,
}

/// Page tokens hash the `Debug` output, so renaming a variant invalidates them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MemberPhase {
    /// Capacity is reserved at the target.
    Staged = 0,
    /// The enrollment update has started, but the device has not registered at the target.
    Instructed = 1,
    /// Lookups return the target.
    Arrived = 2,
    /// Lookups return the target, and DPS agrees.
    Settled = 3,
}

impl MemberPhase {
    pub const ALL: &'static [Self] = &[Self::Staged, Self::Instructed, Self::Arrived, Self::Settled];

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

/// The final result for a device that has left its migration.
///
/// Page tokens hash the `Debug` output, so renaming a variant invalidates them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MemberOutcome {
    /// Mapped to the target and confirmed by Azure.
    Settled = 0,
    /// Mapped to the target when the migration ended, but not confirmed or not returned.
    Straggler = 1,
    /// Observed on a hub that is neither source nor target.
    Diverted = 2,
    /// Changed by another command, or taken over by an evacuation.
    ChangedElsewhere = 3,
    /// Removed from the directory, or retired and given up before its enrollment was checked.
    Removed = 4,
    Cancelled = 5,
    RolledBack = 6,
    /// Mapped to the source when the migration ended, but the enrollment may point at the target.
    StragglerAway = 7,
    /// Mapped to the source when the migration ended, and not instructed.
    StragglerUntold = 8,
    /// A straggler that no longer counts as unreachable: Azure has confirmed it, or it has been moved or removed.
    StragglerFound = 9,
    /// Retired. Its enrollment was redirected, or the migration was undone.
    Retired = 10,
    /// Retired, without an enrollment that Berth could redirect.
    RetiredSkipped = 11,
}

impl MemberOutcome {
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
        Self::StragglerFound,
        Self::Retired,
        Self::RetiredSkipped,
    ];

    pub const STRAGGLERS: &'static [Self] =
        &[Self::Straggler, Self::StragglerAway, Self::StragglerUntold, Self::StragglerFound];

    /// Returns true if the outcome counts against the abort rule.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Diverted | Self::ChangedElsewhere)
    }

    /// Returns true if the migration stopped looking after the member before Azure agreed with its mapping.
    pub fn is_unconfirmed(self) -> bool {
        !matches!(self, Self::Settled | Self::Cancelled | Self::RolledBack) && !self.is_retired()
    }

    pub fn is_retired(self) -> bool {
        matches!(self, Self::Retired | Self::RetiredSkipped)
    }

    pub fn is_straggler(self) -> bool {
        Self::STRAGGLERS.contains(&self)
    }

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

/// Member counts for each combination of mapped hub, `is_instructed` and `is_settled`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemberTally([u64; 8]);

impl MemberTally {
    pub fn from_counts(counts: [u64; 8]) -> Self {
        Self(counts)
    }

    /// Returns the counts. The index is a bit set: at target (4), instructed (2), settled (1).
    pub fn counts(&self) -> [u64; 8] {
        self.0
    }

    fn index(is_at_target: bool, is_instructed: bool, is_settled: bool) -> usize {
        usize::from(is_at_target) << 2 | usize::from(is_instructed) << 1 | usize::from(is_settled)
    }

    /// Adds `change` to the counter for a member in this state on `hub`.
    pub fn add(&mut self, member: &Member, hub: HubNo, change: i64) {
        let index = Self::index(hub == member.target, member.is_instructed, member.is_settled);
        if let Some(count) = self.0.get_mut(index) {
            *count = count.saturating_add_signed(change);
        }
    }

    /// Counts the members that are mapped to their source.
    pub fn at_source(&self) -> u64 {
        self.0[..4].iter().copied().fold(0, u64::saturating_add)
    }

    /// Counts the members that are mapped to their target.
    pub fn at_target(&self) -> u64 {
        self.0[4..].iter().copied().fold(0, u64::saturating_add)
    }

    pub fn total(&self) -> u64 {
        self.at_source().saturating_add(self.at_target())
    }

    pub fn instructed(&self) -> u64 {
        [2, 3, 6, 7].iter().filter_map(|index| self.0.get(*index)).sum()
    }

    /// Counts the instructed members that have not arrived.
    pub fn awaiting_arrival(&self) -> u64 {
        self.0[2].saturating_add(self.0[3])
    }

    /// Counts the instructed members that have arrived but not settled.
    pub fn unconfirmed(&self) -> u64 {
        self.0[6]
    }

    /// Counts the instructed members that are mapped to their source and have not settled there.
    pub fn unconfirmed_at_source(&self) -> u64 {
        self.0[2]
    }

    /// Counts the members that are at the target or still instructed.
    pub fn not_returned(&self) -> u64 {
        self.0.iter().skip(2).fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Counts the settled members at the target.
    pub fn settled(&self) -> u64 {
        self.0[5].saturating_add(self.0[7])
    }

    /// Counts the settled members that were never instructed. In a released wave of a cut-over, these have no DPS
    /// instance that could confirm them.
    pub fn settled_uninstructed(&self) -> u64 {
        self.0[5]
    }

    /// Returns the counts after a flip, which moves all members to one side and clears `is_settled`.
    #[must_use]
    pub fn flipped(&self, to_target: bool) -> Self {
        let (instructed, mut counts) = (self.instructed(), [0; 8]);
        counts[Self::index(to_target, false, false)] = self.total().saturating_sub(instructed);
        counts[Self::index(to_target, true, false)] = instructed;
        Self(counts)
    }

    /// Returns the counts in the order of [`MemberPhase::ALL`].
    pub fn by_phase(&self, mode: Mode) -> [u64; 4] {
        let instructed = if mode == Mode::Handover { self.awaiting_arrival() } else { 0 };
        [self.at_source() - instructed, instructed, self.at_target() - self.settled(), self.settled()]
    }

    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let mut sum = *self;
        sum.0.iter_mut().zip(other.0).for_each(|(count, more)| *count = count.saturating_add(more));
        sum
    }
}
