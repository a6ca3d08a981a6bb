//! Tracks the twins that stay at a lost hub when their devices register elsewhere.
//!
//! The leader restores each of them once. Only the result is stored, and never the twin.

use std::collections::BTreeMap;

use super::{Migration, Migrations, Mode, Phase};
use crate::risk::RiskKind;
use crate::{Hub, HubNo, Mapping, Revision, Timestamp, Topology};

/// An old desired property can be an old command, so a device that has lived this long without its twin does not get it.
pub const RESTORE_WITHIN_MS: u64 = 7 * 86_400_000;

/// What has become of a member's twin at its lost hub. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum TwinFate {
    /// It is stored only for a device that has arrived while its old hub was down.
    Waits = 0,
    Restored = 1,
    /// It was restored, and the device has since returned. A later copy at that hub is not the restored one.
    Returned = 2,
    /// The old hub had no twin, or the device has come back to it.
    Unneeded = 3,
    /// The device came back before the restoration, and DPS replaced the twin.
    Overwritten = 4,
    /// A hub has refused Berth's credential. The leader tries again.
    Denied = 5,
    /// The new hub has rejected the merged twin.
    Rejected = 6,
    TooOld = 7,
    ResetByPolicy = 8,
    /// Berth has restored the missing keys, and cannot tell which value of another key is newer.
    Conflict = 9,
    /// See [`LostSource::restores_twins`].
    Skipped = 10,
    /// Berth has no credential for a hub, or the device has no DPS.
    NoAccess = 11,
}

impl TwinFate {
    pub const ALL: &[Self] = &[
        Self::Waits,
        Self::Restored,
        Self::Returned,
        Self::Unneeded,
        Self::Overwritten,
        Self::Denied,
        Self::Rejected,
        Self::TooOld,
        Self::ResetByPolicy,
        Self::Conflict,
        Self::Skipped,
        Self::NoAccess,
    ];

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    /// Returns true if Berth may still restore the twin.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Waits | Self::Denied)
    }

    /// Returns true if this fate may replace the stored one. A twin is restored once, so most fates are final.
    pub fn may_follow(self, stored: Option<Self>) -> bool {
        match (stored, self) {
            (stored, Self::Returned) => stored == Some(Self::Restored),
            (Some(stored), _) => stored.is_open() && stored != self && self != Self::Waits,
            (None, _) => true,
        }
    }

    /// Says why the twin stays behind, if it does.
    pub fn obstacle(self) -> Option<&'static str> {
        Some(match self {
            Self::Waits | Self::Restored | Self::Returned | Self::Unneeded | Self::Overwritten => {
                return None;
            }
            Self::Denied => "a hub refuses Berth's twin calls; run `berth doctor`, and Berth will try again",
            Self::Rejected => "the new hub rejects the merged twin, which is probably too large",
            Self::TooOld => "the device has lived without it for a week",
            Self::ResetByPolicy => "the device's reprovisioning policy resets twins",
            Self::Conflict => {
                "Berth has restored the missing keys, but cannot tell which value of another key is newer"
            }
            Self::Skipped => "the evacuation accepts TWIN_NOT_CARRIED, or is older than feature level 11",
            Self::NoAccess => "Berth has no credential for one of its hubs, or the device has no DPS",
        })
    }
}

/// The stored fate of one member's twin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TwinMark {
    /// The lost hub.
    pub hub: HubNo,
    pub fate: TwinFate,
    /// The revision that has stored the fate. [`TwinFate::Returned`] keeps that of the restoration.
    pub revision: Revision,
}

/// A hub that the members of a migration leave without their twins.
#[derive(Debug, Clone, Copy)]
pub struct LostSource<'a> {
    pub migration: &'a Migration,
    pub hub: &'a Hub,
    /// The evacuation that has `--source-lost`. It also frees the members of the cut-overs that were open at its start.
    pub declared_by: &'a Migration,
}

impl LostSource<'_> {
    pub fn restores_twins(&self) -> bool {
        let has_opted_out = |migration: &Migration| migration.spec.accepted.has(RiskKind::TwinNotCarried);
        self.declared_by.head.accepted.is_some()
            && !has_opted_out(self.declared_by)
            && !has_opted_out(self.migration)
    }

    /// Values that were written after this time are newer than the lost twins.
    pub fn since(&self) -> Timestamp {
        self.migration.first_time()
    }

    /// Returns the start of the evacuation.
    pub fn declared_at(&self) -> Timestamp {
        self.declared_by.first_time()
    }

    /// Returns the fate of a member's twin, or `None` if the device does not miss one.
    ///
    /// `has_access` says that Berth can read the device in DPS, and has credentials for both hubs.
    pub fn fate(
        &self,
        stored: Option<TwinFate>,
        mapping: Option<&Mapping>,
        has_access: bool,
    ) -> Option<TwinFate> {
        let hub = mapping.filter(|mapping| !mapping.is_retired()).and_then(|mapping| mapping.hub);
        match stored {
            Some(TwinFate::Unneeded) => None,
            Some(fate) if !fate.is_open() => Some(fate),
            _ if hub.is_none() => None,
            // A rollback has found the device at home. It gets no mark, because it may still arrive late.
            None if hub == Some(self.hub.no) => None,
            _ if !self.restores_twins() => Some(TwinFate::Skipped),
            _ if !has_access => Some(TwinFate::NoAccess),
            _ => stored.or(Some(TwinFate::Waits)),
        }
    }

    /// Returns true if the twin at this hub lacks the one that the device has left at an `earlier` lost hub.
    pub fn lacks(&self, earlier: TwinMark) -> bool {
        earlier.hub != self.hub.no
            && (earlier.fate.is_open() || earlier.revision > self.migration.first_revision())
    }
}

impl Migrations {
    /// Returns the lost sources of all stored migrations, oldest first.
    pub fn lost_sources<'a>(&'a self, topology: &'a Topology) -> Vec<LostSource<'a>> {
        let mut sources = BTreeMap::new();
        for declared_by in self.iter().filter(|migration| migration.spec.is_source_lost) {
            for migration in self.iter().filter(|migration| declared_by.frees_members_of(migration)) {
                let hubs = migration.hub_pairs().filter_map(|(source, _)| topology.hub(source));
                for hub in hubs.filter(|hub| declared_by.spec.declares_lost(topology, hub)) {
                    sources.entry((migration.head.no, hub.no)).or_insert(LostSource {
                        migration,
                        hub,
                        declared_by,
                    });
                }
            }
        }
        sources.into_values().collect()
    }

    /// Returns the hubs whose return an operator may be waiting for, each with its newest evacuation.
    pub fn evacuated_hubs<'a>(
        &'a self,
        topology: &'a Topology,
        now_ms: u64,
    ) -> Vec<(&'a Hub, &'a Migration)> {
        let mut hubs = BTreeMap::new();
        for source in self.lost_sources(topology) {
            let migration = source.migration;
            let is_awaited =
                migration.head.phase == Phase::Completed && !topology.accepts_new_devices(source.hub);
            if is_awaited && migration.is_recent(now_ms, RESTORE_WITHIN_MS) {
                hubs.insert(source.hub.no, (source.hub, migration));
            }
        }
        for migration in self.open().filter(|migration| migration.spec.is_evacuation()) {
            let sources = migration.hub_pairs().filter_map(|(source, _)| topology.hub(source));
            hubs.extend(sources.map(|hub| (hub.no, (hub, migration))));
        }
        hubs.into_values().collect()
    }
}

impl Migration {
    fn first_time(&self) -> Timestamp {
        self.history.values().next().map(|change| change.at).unwrap_or_default()
    }

    /// Returns true if this evacuation lets the leader delete the registration records of the members of `other`.
    fn frees_members_of(&self, other: &Self) -> bool {
        let was_open = !other.head.phase.is_terminal() || other.last_revision() > self.first_revision();
        let is_earlier_cut_over = other.head.no < self.head.no
            && other.spec.mode == Mode::CutOver
            && !other.spec.is_source_lost
            && was_open;
        other.head.released > 0 && (other.head.no == self.head.no || is_earlier_cut_over)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_numbers_match_their_positions() {
        for fate in TwinFate::ALL {
            assert_eq!(TwinFate::from_byte(*fate as u8), Some(*fate));
        }
    }

    #[test]
    fn no_fate_reopens_a_twin() {
        for stored in TwinFate::ALL.iter().filter(|fate| !fate.is_open()) {
            let next = Vec::from_iter(TwinFate::ALL.iter().filter(|next| next.may_follow(Some(*stored))));
            let expected: &[_] = if *stored == TwinFate::Restored { &[&TwinFate::Returned] } else { &[] };
            assert_eq!(next, expected, "after {stored:?}");
        }
    }
}
