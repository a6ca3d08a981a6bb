//! Reasons why a device cannot join a migration, or may not reach its target.

use super::PLAN_SAMPLES_MAX;
use crate::DeviceId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Conflict {
    /// The device is not in the directory.
    Unknown,
    /// The device is listed more than once.
    Repeated,
    /// The device is in another migration.
    InMigration,
    /// The device is already at the target.
    AtTarget,
    NoHub,
    /// The target has no capacity for the device.
    NoSeat,
    /// The device is disabled. It becomes a member, but will not connect to the target.
    Disabled,
    /// The device has no DPS instance.
    NoScope,
    /// The scope has no service host, so Berth cannot call its DPS instance.
    ScopeNotServed,
    /// The device has no registration ID.
    NoRegistration,
    /// The target hub is not linked to the device's scope.
    TargetNotLinked,
    /// The device has the label `iot-edge=true`. Its modules and deployments do not move.
    IotEdge,
    /// The device has the label `iot-edge-child=true`. Its parent relationship does not move.
    IotEdgeChild,
}

impl Conflict {
    pub const ALL: &'static [Self] = &[
        Self::Unknown,
        Self::Repeated,
        Self::InMigration,
        Self::AtTarget,
        Self::NoHub,
        Self::NoSeat,
        Self::Disabled,
        Self::NoScope,
        Self::ScopeNotServed,
        Self::NoRegistration,
        Self::TargetNotLinked,
        Self::IotEdge,
        Self::IotEdgeChild,
    ];

    /// Returns true if the device would not become a member. `NoSeat` devices count as members, because the
    /// migration needs capacity for all of them.
    pub fn excludes(self) -> bool {
        matches!(self, Self::Unknown | Self::Repeated | Self::InMigration | Self::AtTarget | Self::NoHub)
    }

    /// Returns true if Berth cannot make DPS assign the device to its target.
    pub fn is_without_lever(self) -> bool {
        matches!(self, Self::NoScope | Self::ScopeNotServed | Self::NoRegistration | Self::TargetNotLinked)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
// RENAME Sample=SampleDevice
pub struct Sample {
    /// Zero-based position among the listed or selected devices.
    pub ordinal: u64,
    pub device: DeviceId,
}

/// A device count with a few examples.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
// RENAME ConflictFound=DeviceGroup
pub struct ConflictFound {
    pub devices: u64,
    /// The first [`PLAN_SAMPLES_MAX`] devices.
    pub samples: Vec<Sample>,
}

impl ConflictFound {
    pub(super) fn record(&mut self, sample: Sample) {
        self.devices += 1;
        if self.samples.len() < PLAN_SAMPLES_MAX {
            self.samples.push(sample);
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.devices += other.devices;
        let remaining = PLAN_SAMPLES_MAX.saturating_sub(self.samples.len());
        self.samples.extend(other.samples.into_iter().take(remaining));
    }

    /// Removes and returns the first `count` devices, or all if there are fewer.
    pub(super) fn split_off(&mut self, count: u64) -> Self {
        let devices = self.devices.min(count);
        self.devices -= devices;
        let sample_count = usize::try_from(devices).unwrap_or(usize::MAX).min(self.samples.len());
        let rest = self.samples.split_off(sample_count);
        Self { devices, samples: std::mem::replace(&mut self.samples, rest) }
    }
}
