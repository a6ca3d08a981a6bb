//! Describes the work of a move, and counts the DPS operations that it needs.

use std::collections::BTreeMap;

use crate::limits::DPS_BULK_ENROLLMENTS_MAX;
use crate::risk::Affected;
use crate::{HubNo, ScopeNo, WaveNo};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct MoveCounts {
    pub(crate) devices: u64,
    pub(crate) enrollment_updates: u64,
}

/// Keyed by wave, source and target.
pub(crate) type MovesByPair = BTreeMap<(WaveNo, HubNo, HubNo), MoveCounts>;
/// Enrollment updates by wave and scope.
pub(crate) type UpdatesByScope = BTreeMap<(WaveNo, ScopeNo), u64>;

/// The kinds of enrollment in a sample of the members. Without a sample, every member counts as an individual
/// enrollment with keys, which costs the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EnrollmentMix {
    pub sampled: u32,
    pub in_groups: u32,
    /// Individual X.509 and TPM enrollments.
    pub without_keys: u32,
}

/// The cause that makes the devices register again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Prompt {
    /// A nudge, a disconnect or the loss of their hub.
    #[default]
    Given,
    /// Nothing, so the move only updates enrollments. A handover does that at the pace of the hubs' registries.
    Missing { is_handover: bool },
}

/// Everything about a move that decides its duration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Workload {
    /// Member count of each wave.
    pub(crate) by_wave: Vec<u64>,
    pub(crate) moves: MovesByPair,
    pub(crate) scopes: UpdatesByScope,
    /// The migration's own limit, in devices.
    pub(crate) per_minute: Option<u32>,
    pub(crate) is_evacuation: bool,
    pub(crate) is_source_lost: bool,
    pub(crate) disconnects: bool,
    pub(crate) prompt: Prompt,
    pub(crate) mix: EnrollmentMix,
}

impl Workload {
    /// Returns the DPS operations that move `devices` members of one wave, by kind.
    pub(super) fn dps_operations(&self, devices: u64) -> [(&'static str, u64); 6] {
        let scale = |found: u32| Affected::extrapolate(found.into(), self.mix.sampled as usize, devices);
        let individual = devices.saturating_sub(scale(self.mix.in_groups));
        let with_keys =
            devices.saturating_sub(scale(self.mix.in_groups.saturating_add(self.mix.without_keys)));
        let records = if self.is_source_lost { devices } else { 0 };
        let arrivals = if self.prompt == Prompt::Given { devices } else { 0 };
        [
            ("enrollment read", individual),
            ("key read", with_keys),
            ("bulk write", individual.div_ceil(DPS_BULK_ENROLLMENTS_MAX)),
            // An individual enrollment contains its record.
            ("record read", records.saturating_sub(individual)),
            ("record deletion", records),
            ("arrival read", arrivals),
        ]
    }

    pub(super) fn dps_total(&self, devices: u64) -> u64 {
        self.dps_operations(devices).iter().fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }
}

/// Returns the most devices that `operations` DPS operations can move, whatever their enrollments are.
pub(crate) fn devices_within_dps_operations(operations: u64) -> u64 {
    operations.saturating_mul(DPS_BULK_ENROLLMENTS_MAX)
        / Workload::default().dps_total(DPS_BULK_ENROLLMENTS_MAX)
}
