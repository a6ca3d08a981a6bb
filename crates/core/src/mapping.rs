//! The mapping of a device to its hub.

use crate::doubt::Mark;
use crate::migration::Member;
use crate::{DeviceId, Epoch, HubNo, LabelSetNo, RegistrationId, Revision, ScopeNo, Timestamp};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Status {
    /// The device has never registered, or its identity has been deleted.
    Unassigned = 0,
    /// DPS is assigning the device, or Berth placed it and it has not registered yet.
    Enrolling = 1,
    Assigned = 2,
    /// The identity is disabled at the hub.
    Disabled = 3,
    /// The registration failed.
    Failed = 4,
}

impl Status {
    /// Returns true if the device is not known to have registered. A disabled device may have registered.
    pub fn awaits_registration(self) -> bool {
        matches!(self, Self::Unassigned | Self::Enrolling | Self::Failed)
    }
}

/// The kind of operation that set a mapping's hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Origin {
    Imported = 0,
    /// Set by an operator or by Berth's placement.
    Placed = 1,
    /// Copied from DPS.
    Adopted = 2,
    Migrated = 3,
}

/// The source of the information in a mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EvidenceSource {
    Import = 0,
    Dps = 1,
    /// A report that Azure confirmed.
    Gateway = 2,
    /// The allocation hook.
    Hook = 3,
    /// An API caller.
    Operator = 4,
}

macro_rules! from_byte {
    ($name:ident: $($variant:ident = $byte:literal),+) => {
        impl $name {
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            pub fn from_byte(byte: u8) -> Option<Self> {
                match byte {
                    $($byte => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}
from_byte!(Status: Unassigned = 0, Enrolling = 1, Assigned = 2, Disabled = 3, Failed = 4);
from_byte!(Origin: Imported = 0, Placed = 1, Adopted = 2, Migrated = 3);
from_byte!(EvidenceSource: Import = 0, Dps = 1, Gateway = 2, Hook = 3, Operator = 4);

impl EvidenceSource {
    /// Returns true if the source observes where a device is, and does not decide where it belongs.
    pub fn is_observer(self) -> bool {
        matches!(self, Self::Dps | Self::Gateway)
    }
}

/// The source and time of a hub assignment. An observed status change does not update it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Evidence {
    pub source: EvidenceSource,
    /// The command's timestamp, truncated to seconds.
    pub at: Timestamp,
}

/// The stored form of a registration ID. Only devices in a scope have one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Registration {
    /// The device has no scope, or its registration ID is unknown.
    None,
    /// Equal to the device ID, ignoring ASCII case. Needs no row in the registration table.
    SameAsDevice,
    /// Different from the device ID. Has a row in the registration table.
    Explicit(RegistrationId),
}

impl Registration {
    /// Returns the stored form of a device's registration ID.
    pub fn new(device: &DeviceId, id: &RegistrationId) -> Self {
        if id.same_as(device.as_str()) { Self::SameAsDevice } else { Self::Explicit(id.clone()) }
    }

    /// Returns the registration ID of `device`, which must own this value.
    pub fn resolve(&self, device: &DeviceId) -> Option<RegistrationId> {
        match self {
            Self::None => None,
            Self::SameAsDevice => device.as_registration(),
            Self::Explicit(id) => Some(id.clone()),
        }
    }
}

/// The directory's record of one device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    /// The device counts against this hub's capacity, whatever its status.
    pub hub: Option<HubNo>,
    pub status: Status,
    /// Increases by one with each change of hub or status.
    pub epoch: Epoch,
    /// Revision of the last change.
    pub revision: Revision,
    pub origin: Origin,
    pub evidence: Evidence,
    pub scope: Option<ScopeNo>,
    pub registration: Registration,
    pub labels: LabelSetNo,
    /// Set while the device is in a migration.
    pub member: Option<Member>,
    /// Set from feature level 11. A switch without evidence keeps it, because a rollback can undo that switch.
    pub mark: Option<Mark>,
}

impl Mapping {
    /// Returns true if a migration has chosen the hub, and Azure has not shown the device there since.
    pub fn is_switched(&self) -> bool {
        self.origin == Origin::Migrated && !self.evidence.source.is_observer()
    }

    /// Returns true if an assigned device is still switched after it has left its migration.
    pub fn is_unconfirmed(&self) -> bool {
        self.is_switched() && self.member.is_none() && self.status == Status::Assigned
    }

    /// Returns true if Azure has shown that the mapped hub has no identity for the device. The device may return.
    pub fn is_retired(&self) -> bool {
        self.status == Status::Unassigned && self.hub.is_some() && self.evidence.source == EvidenceSource::Dps
    }

    /// Returns true if a move has chosen the hub of a retired device. An identity there may be a standby's copy.
    pub fn is_retired_elsewhere(&self) -> bool {
        self.is_retired() && self.origin == Origin::Migrated
    }

    /// Returns true if the registration ID is missing or may have been derived from the device ID.
    pub fn registration_is_guess(&self) -> bool {
        match self.registration {
            Registration::None => true,
            Registration::SameAsDevice => self.evidence.source != EvidenceSource::Hook,
            Registration::Explicit(_) => false,
        }
    }
}
