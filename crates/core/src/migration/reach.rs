//! Counts the members that lookups may send to the wrong hub.
//!
//! **Lookups name the hub where Azure last saw the device. Otherwise the device counts as unreachable, until Azure shows
//! it there.** A mapping that follows its device keeps this rule by itself. A cut-over and an immediate rollback switch
//! lookups without evidence, so their members count from the switch until Azure confirms them.

use std::ops::RangeInclusive;

use super::{Member, MemberOutcome, Migration, Mode, Nudge, Phase};
use crate::{HubNo, Mapping, Origin, Timestamp, Topology};

/// The options of a rollback.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rollback {
    /// Map all members to the source now. A cut-over does that by default.
    pub at_once: bool,
    /// Let each mapping return with its device. A handover does that by default, and so does an evacuation of a lost source.
    pub follows: bool,
    /// Replaces the migration's nudge.
    pub nudge: Option<Nudge>,
}

impl Migration {
    /// Returns true if the migration has changed lookups without evidence from Azure.
    pub fn has_switched_lookups(&self) -> bool {
        self.spec.mode == Mode::CutOver || self.head.returns_at_once
    }

    /// Returns true during a rollback that changes lookups first, wherever the devices are.
    ///
    /// That is the default for a cut-over, and an option for a handover. The operator can end it with `rollback
    /// --follow`.
    pub fn is_immediate_rollback(&self) -> bool {
        self.head.phase == Phase::RollingBack && self.has_switched_lookups() && !self.head.follows_devices
    }

    /// Returns true if these options make each mapping return with its device.
    ///
    /// At a lost source, lookups would otherwise name a twin that the device's return then overwrites.
    pub fn rollback_follows(&self, rollback: &Rollback) -> bool {
        let is_default = self.spec.is_source_lost && self.head.accepted.is_some();
        rollback.follows || (is_default && !rollback.at_once)
    }

    /// Returns true if a member that is mapped to `hub` counts as unreachable.
    pub fn is_unreachable(&self, member: &Member, hub: HubNo) -> bool {
        // A move does not wait for a retired device. It may never register again, so Azure might never confirm it.
        if member.is_retired {
            return false;
        }
        // In a rollback, an instructed device may have registered at the target, although lookups name the source. A
        // member that is found at its target becomes instructed too.
        let may_have_left = self.head.phase == Phase::RollingBack && member.is_instructed;
        let is_unconfirmed = self.has_switched_lookups() && !member.is_settled;
        // A cut-over maps a member to the target while the device may still be connected to the source.
        let may_be_elsewhere = is_unconfirmed && (hub == member.target || may_have_left);
        // An immediate rollback resets the mappings in chunks, and ignores what Azure says about a member until then.
        // Even a settled member therefore counts.
        let awaits_reset = self.is_immediate_rollback() && hub == member.target;
        may_be_elsewhere || awaits_reset
    }

    /// Returns true if a former member with this outcome counts as unreachable.
    pub fn is_unreachable_outcome(&self, outcome: MemberOutcome) -> bool {
        match self.head.phase {
            // A cut-over leaves its stragglers mapped to the target, where Azure has not seen them. A handover's
            // stragglers keep the hub that they use.
            Phase::Completing | Phase::Completed => {
                self.spec.mode == Mode::CutOver && outcome == MemberOutcome::Straggler
            }
            // A rollback has mapped this straggler to the source without evidence, and it may be at the target.
            _ => self.has_switched_lookups() && outcome == MemberOutcome::StragglerAway,
        }
    }

    /// Returns true if lookups are to follow this straggler, and have not done so yet.
    pub fn awaits_straggler(&self, outcome: MemberOutcome, mapping: &Mapping) -> bool {
        if outcome == MemberOutcome::StragglerFound {
            return mapping.member.is_none() && self.is_found_at_lost_source(mapping);
        }
        let Some(end) = self.history.values().next_back() else { return false };
        // A handover's straggler keeps its old hub, but can still register at the other one after the migration has
        // ended. An unreachable straggler is mapped to its destination already, so lookups have nothing to follow.
        let is_followed = outcome.is_straggler() && !self.is_unreachable_outcome(outcome);
        // The wait ends when the mapping gets another hub, or the device joins another migration. A change of the
        // status or the labels raises the revision but keeps the evidence, so it does not end the wait.
        let has_same_hub =
            mapping.revision <= end.revision || mapping.evidence.at.seconds() < end.at.seconds();
        is_followed && has_same_hub && mapping.member.is_none()
    }

    /// Returns true if Berth has mapped a straggler of a completed evacuation back to its lost source.
    ///
    /// If that hub returns, its registry shows the stragglers, and Berth adopts it. Their enrollments still name the
    /// target, so they leave when they next register. Lookups would then name a leftover identity until a sweep.
    fn is_found_at_lost_source(&self, mapping: &Mapping) -> bool {
        self.spec.is_source_lost
            && self.head.phase == Phase::Completed
            && mapping.origin == Origin::Adopted
            && self.hub_pairs().any(|(source, _)| mapping.hub == Some(source))
    }

    /// Returns the seconds in which the migration can have given a straggler its hub.
    pub(super) fn switch_span(&self) -> RangeInclusive<u32> {
        let released = self.waves.iter().take(usize::from(self.head.released));
        let start = released.map(|wave| wave.state.flipped_at.seconds()).min().unwrap_or(0);
        start..=self.ended_at().map_or(u32::MAX, Timestamp::seconds)
    }

    /// Returns `None` if no rollback has begun.
    pub fn rollback_start(&self) -> Option<Timestamp> {
        self.history.values().find(|change| change.phase == Phase::RollingBack).map(|change| change.at)
    }

    /// Counts the former members that count as unreachable.
    pub fn unreachable_stragglers(&self) -> u64 {
        let outcomes =
            MemberOutcome::STRAGGLERS.iter().filter(|outcome| self.is_unreachable_outcome(**outcome));
        outcomes.map(|outcome| self.head.outcomes.count(*outcome)).sum()
    }

    /// Counts the current and former members that count as unreachable. Without DPS, Azure confirms nothing, so none does.
    pub fn unreachable(&self, topology: &Topology) -> u64 {
        if !self.has_switched_lookups() || !topology.has_dps() {
            return 0;
        }
        let tally = self.tally();
        // These are the cases of `is_unreachable`, counted from the tally.
        let away = if self.head.phase == Phase::RollingBack { tally.unconfirmed_at_source() } else { 0 };
        let confirmed = if self.is_immediate_rollback() { 0 } else { tally.settled() };
        tally.at_target() - confirmed + away + self.unreachable_stragglers()
    }

    /// Returns true if the rollback maps a member at the target to its source without evidence.
    ///
    /// Lookups follow a member of a cut-over only if Azure has confirmed it at the target. Most others never left.
    pub fn returns_without_evidence(&self, member: &Member) -> bool {
        if member.is_retired {
            return false;
        }
        // A member without DPS settles without an instruction, and Azure has confirmed nothing about it. With
        // `--follow`, lookups would wait at the target for the return of a device that may never have left.
        let is_confirmed = member.is_settled && member.is_instructed;
        self.is_immediate_rollback() || self.spec.mode == Mode::CutOver && !is_confirmed
    }

    /// Counts the members at the target for which [`Self::returns_without_evidence`] holds.
    pub(super) fn returning_without_evidence(&self) -> u64 {
        let tally = self.tally();
        match self.spec.mode {
            _ if self.is_immediate_rollback() => tally.at_target(),
            Mode::CutOver => tally.at_target() - (tally.settled() - tally.settled_uninstructed()),
            Mode::Handover => 0,
        }
    }
}
