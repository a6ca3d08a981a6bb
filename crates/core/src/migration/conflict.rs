//! Reasons why a device cannot join a migration, or may not reach its target.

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
