//! What keeps devices from being members, or members from arriving.

use super::PLAN_SAMPLES_MAX;
use crate::DeviceId;

/// What keeps a device from being a member, or may keep a member from arriving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Conflict {
    /// The directory does not have it.
    Unknown,
    /// It was listed before.
    Repeated,
    /// It is in another migration.
    InMigration,
    /// It is at the target already.
    AtTarget,
    /// It is on no hub, and has none to leave.
    NoHub,
    /// It would be a member, and finds no seat at the target.
    NoSeat,
    /// It is disabled: it is moved, and does not come by itself.
    Disabled,
    /// It is in no scope: there is no provisioning service to be told its target.
    NoScope,
    /// Its scope's provisioning service may not be asked by Berth.
    ScopeNotServed,
    /// It has no registration ID that its provisioning service could know it by.
    NoRegistration,
    /// Its target is not linked to its scope.
    TargetNotLinked,
    /// The device has the label `iot-edge=true`. Its modules and deployments do not move.
    IotEdge,
    /// The device has the label `iot-edge-child=true`. Its parent relationship does not move.
    IotEdgeChild,
}

impl Conflict {
    /// Every conflict, in order.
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

    /// Whether staging passes the device over or refuses it: it would be no member. Who finds no seat is counted among the
    /// members, since all of them need one.
    pub fn excludes(self) -> bool {
        matches!(self, Self::Unknown | Self::Repeated | Self::InMigration | Self::AtTarget | Self::NoHub)
    }

    /// Whether Berth has no way to have the provisioning service send the device to its target.
    pub fn is_without_lever(self) -> bool {
        matches!(self, Self::NoScope | Self::ScopeNotServed | Self::NoRegistration | Self::TargetNotLinked)
    }
}

/// A device of a conflict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    /// Its position among the devices that were listed, or that the selector fits, from 0.
    pub ordinal: u64,
    /// The device.
    pub device: DeviceId,
}

/// Devices with one conflict.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConflictFound {
    /// How many.
    pub devices: u64,
    /// The first of them; at most [`PLAN_SAMPLES_MAX`].
    pub samples: Vec<Sample>,
}

impl ConflictFound {
    pub(super) fn note(&mut self, sample: Sample) {
        self.devices += 1;
        if self.samples.len() < PLAN_SAMPLES_MAX {
            self.samples.push(sample);
        }
    }

    pub(super) fn add(&mut self, more: Self) {
        self.devices += more.devices;
        let room = PLAN_SAMPLES_MAX.saturating_sub(self.samples.len());
        self.samples.extend(more.samples.into_iter().take(room));
    }

    /// Up to so many of them.
    pub(super) fn split_off(&mut self, count: u64) -> Self {
        let devices = self.devices.min(count);
        self.devices -= devices;
        let named = usize::try_from(devices).unwrap_or(usize::MAX).min(self.samples.len());
        let rest = self.samples.split_off(named);
        Self { devices, samples: std::mem::replace(&mut self.samples, rest) }
    }
}
