//! Stamps, hubs, scopes and routes.
//!
//! Each object's `revision` is the revision of its last change and serves as its etag.

pub mod edit;
pub mod hosts;
pub mod routing;
pub mod secrets;

use std::collections::BTreeMap;

use crate::{HubName, HubNo, Labels, Revision, RouteKey, ScopeName, ScopeNo, StampName, StampNo};

/// The administrative state of a stamp or hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum PlaceState {
    /// Accepts new devices.
    #[default]
    Active = 0,
    /// Accepts no new devices. Existing devices stay.
    Cordoned = 1,
    /// Accepts no new devices and is being emptied.
    Draining = 2,
    /// Out of service.
    Offline = 3,
}

impl PlaceState {
    pub const ALL: &'static [Self] = &[Self::Active, Self::Cordoned, Self::Draining, Self::Offline];

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

impl std::fmt::Display for PlaceState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Active => "ACTIVE",
            Self::Cordoned => "CORDONED",
            Self::Draining => "DRAINING",
            Self::Offline => "OFFLINE",
        })
    }
}

/// The device limits of a hub or stamp, as configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Capacity {
    /// Devices beyond this limit are accepted with a warning.
    pub soft: Option<u64>,
    /// Devices beyond this limit are rejected.
    pub hard: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("soft capacity {soft} is above hard capacity {hard}; soft must not exceed hard")]
pub struct CapacityError {
    pub soft: u64,
    pub hard: u64,
}

impl Capacity {
    /// Returns a hub's hard limit, or else Azure's. A higher soft limit shows that Azure has raised its own.
    ///
    /// Placement, plans and reports use this limit. `decide` enforces only a configured one.
    pub fn hub_limit(&self) -> u64 {
        self.hard.unwrap_or(crate::limits::HUB_DEVICES_MAX.max(self.soft.unwrap_or(0)))
    }

    /// Returns the free capacity below [`Self::hub_limit`].
    pub fn hub_headroom(&self, taken: u64) -> u64 {
        self.hub_limit().saturating_sub(taken)
    }

    /// Returns the free capacity below the hard limit. `None` means unlimited.
    pub fn headroom(&self, taken: u64) -> Option<u64> {
        self.hard.map(|hard| hard.saturating_sub(taken))
    }

    /// Checks that the soft limit does not exceed the hard limit.
    pub fn check(&self) -> Result<(), CapacityError> {
        match (self.soft, self.hard) {
            (Some(soft), Some(hard)) if soft > hard => Err(CapacityError { soft, hard }),
            _ => Ok(()),
        }
    }
}

/// The monthly cost of a stamp, in millionths of the currency unit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cost {
    /// An ISO 4217 code such as `EUR`, or empty.
    pub currency: String,
    pub fixed_micros: u64,
    pub per_device_micros: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stamp {
    pub no: StampNo,
    pub name: StampName,
    pub state: PlaceState,
    pub labels: Labels,
    /// Applies to the total over all hubs of the stamp.
    pub capacity: Capacity,
    /// The application's URL, or empty.
    pub app_endpoint: String,
    pub cost: Cost,
    pub revision: Revision,
}

/// Tier of an IoT hub, which sets its throttles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum Tier {
    #[default]
    Unknown = 0,
    F1 = 1,
    B1 = 2,
    B2 = 3,
    B3 = 4,
    S1 = 5,
    S2 = 6,
    S3 = 7,
}

impl Tier {
    pub const ALL: &'static [Self] =
        &[Self::Unknown, Self::F1, Self::B1, Self::B2, Self::B3, Self::S1, Self::S2, Self::S3];

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

impl std::fmt::Display for Tier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unknown => "",
            Self::F1 => "F1",
            Self::B1 => "B1",
            Self::B2 => "B2",
            Self::B3 => "B3",
            Self::S1 => "S1",
            Self::S2 => "S2",
            Self::S3 => "S3",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hub {
    pub no: HubNo,
    pub name: HubName,
    pub stamp: StampNo,
    pub state: PlaceState,
    pub capacity: Capacity,
    pub tier: Tier,
    /// Number of IoT Hub units.
    pub units: u32,
    pub routing: routing::Routing,
    pub revision: Revision,
}

/// A scope's policy for repairing drift.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum RepairRule {
    /// Update the directory if the DPS record takes precedence.
    #[default]
    Adopt = 0,
    /// Update DPS to match the directory.
    Enforce = 1,
}

/// A DPS instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scope {
    pub no: ScopeNo,
    /// ID scope.
    pub name: ScopeName,
    /// Host of the service API. If empty, Berth does not call this instance.
    pub service_host: String,
    /// The name of the credential. Never the secret itself.
    pub credential_ref: String,
    /// Hubs that DPS may assign to.
    pub linked_hubs: Vec<HubNo>,
    /// The share of the DPS quotas that Berth may use.
    pub budget_percent: u8,
    pub repair: RepairRule,
    /// Query DPS for devices that are not in the directory.
    pub read_through: bool,
    pub revision: Revision,
}

impl Scope {
    /// Returns true if Berth can query the scope's DPS instance.
    pub fn has_dps(&self) -> bool {
        !self.service_host.is_empty()
    }
}

/// Points a key, such as a host or tenant, to a stamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub key: RouteKey,
    pub stamp: StampNo,
    pub revision: Revision,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopologyChange {
    PutStamp(Stamp),
    DropStamp(StampNo),
    PutHub(Hub),
    DropHub(HubNo),
    PutScope(Scope),
    DropScope(ScopeNo),
    PutRoute(Route),
    DropRoute(RouteKey),
}

/// Every stamp, hub, scope and route, by number and by name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Topology {
    stamps: BTreeMap<StampNo, Stamp>,
    stamp_names: BTreeMap<StampName, StampNo>,
    hubs: BTreeMap<HubNo, Hub>,
    hub_names: BTreeMap<HubName, HubNo>,
    scopes: BTreeMap<ScopeNo, Scope>,
    scope_names: BTreeMap<ScopeName, ScopeNo>,
    routes: BTreeMap<RouteKey, Route>,
    /// The next numbers to allocate. Numbers of deleted objects are never reused.
    next_stamp: u32,
    next_hub: u32,
    next_scope: u16,
}

impl Topology {
    /// The highest hub number that a row can hold.
    pub const HUB_NO_MAX: u32 = (1 << 24) - 2;
    pub const STAMP_NO_MAX: u32 = u32::MAX;
    pub const SCOPE_NO_MAX: u16 = u16::MAX - 1;
    // The object counts are bounded because every edit clones the topology.
    pub const STAMPS_MAX: usize = 10_000;
    pub const HUBS_MAX: usize = 20_000;
    pub const SCOPES_MAX: usize = 1_000;
    pub const ROUTES_MAX: usize = 100_000;

    /// Returns true if the hub and its stamp are both active.
    pub fn accepts_new_devices(&self, hub: &Hub) -> bool {
        let stamp = self.stamps.get(&hub.stamp).map(|stamp| stamp.state);
        hub.state == PlaceState::Active && stamp == Some(PlaceState::Active)
    }

    /// Returns true if the hub or its stamp is offline. Such a hub is down, or is a standby.
    pub fn is_offline(&self, hub: &Hub) -> bool {
        let stamp = self.stamps.get(&hub.stamp).map(|stamp| stamp.state);
        hub.state == PlaceState::Offline || stamp == Some(PlaceState::Offline)
    }

    /// Returns the stamp against which a reservation at `hub` counts, for a device that is on `other`.
    ///
    /// Returns `None` if both hubs are in one stamp, which already counts the device.
    pub fn reservation_stamp(&self, hub: HubNo, other: HubNo) -> Option<StampNo> {
        let stamp = |no| self.hub(no).map(|hub| hub.stamp);
        stamp(hub).filter(|at| stamp(other) != Some(*at))
    }

    pub fn stamp(&self, no: StampNo) -> Option<&Stamp> {
        self.stamps.get(&no)
    }

    pub fn stamp_named(&self, name: &StampName) -> Option<&Stamp> {
        self.stamp_names.get(name).and_then(|no| self.stamps.get(no))
    }

    pub fn hub(&self, no: HubNo) -> Option<&Hub> {
        self.hubs.get(&no)
    }

    /// The hub stored under exactly this name. Use [`Self::resolve_hub`] for names from users or Azure.
    pub fn hub_named(&self, name: &HubName) -> Option<&Hub> {
        self.hub_names.get(name).and_then(|no| self.hubs.get(no))
    }

    pub fn scope(&self, no: ScopeNo) -> Option<&Scope> {
        self.scopes.get(&no)
    }

    pub fn scope_named(&self, name: &ScopeName) -> Option<&Scope> {
        self.scope_names.get(name).and_then(|no| self.scopes.get(no))
    }

    pub fn route(&self, key: &RouteKey) -> Option<&Route> {
        self.routes.get(key)
    }

    /// Iterates in name order.
    pub fn stamps(&self) -> impl Iterator<Item = &Stamp> {
        self.stamp_names.values().filter_map(|no| self.stamps.get(no))
    }

    /// Iterates in name order.
    pub fn hubs(&self) -> impl Iterator<Item = &Hub> {
        self.hub_names.values().filter_map(|no| self.hubs.get(no))
    }

    /// Iterates in name order.
    pub fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.scope_names.values().filter_map(|no| self.scopes.get(no))
    }

    /// Returns true if Berth can call the DPS instance of at least one scope.
    pub fn has_dps(&self) -> bool {
        self.scopes().any(|scope| scope.has_dps())
    }

    /// Iterates in key order.
    pub fn routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.values()
    }

    /// Returns false for a new cluster, and for one whose nodes have all started without their data.
    pub fn has_had_hub(&self) -> bool {
        self.next_hub > 0
    }

    /// Returns the next stamp, hub and scope numbers. A checkpoint must store them with the objects.
    pub fn next_numbers(&self) -> (u32, u32, u16) {
        (self.next_stamp, self.next_hub, self.next_scope)
    }

    /// Raises the next numbers to at least these values. Used when loading a checkpoint.
    pub fn raise_next_numbers(&mut self, (stamp, hub, scope): (u32, u32, u16)) {
        self.next_stamp = self.next_stamp.max(stamp);
        self.next_hub = self.next_hub.max(hub);
        self.next_scope = self.next_scope.max(scope);
    }

    pub fn apply(&mut self, change: &TopologyChange) {
        match change {
            TopologyChange::PutStamp(stamp) => {
                self.next_stamp = self.next_stamp.max(stamp.no.0.saturating_add(1));
                self.stamp_names.insert(stamp.name.clone(), stamp.no);
                self.stamps.insert(stamp.no, stamp.clone());
            }
            TopologyChange::DropStamp(no) => {
                if let Some(stamp) = self.stamps.remove(no) {
                    self.stamp_names.remove(&stamp.name);
                }
            }
            TopologyChange::PutHub(hub) => {
                self.next_hub = self.next_hub.max(hub.no.0.saturating_add(1));
                self.hub_names.insert(hub.name.clone(), hub.no);
                self.hubs.insert(hub.no, hub.clone());
            }
            TopologyChange::DropHub(no) => {
                if let Some(hub) = self.hubs.remove(no) {
                    self.hub_names.remove(&hub.name);
                }
            }
            TopologyChange::PutScope(scope) => {
                self.next_scope = self.next_scope.max(scope.no.0.saturating_add(1));
                self.scope_names.insert(scope.name.clone(), scope.no);
                self.scopes.insert(scope.no, scope.clone());
            }
            TopologyChange::DropScope(no) => {
                if let Some(scope) = self.scopes.remove(no) {
                    self.scope_names.remove(&scope.name);
                }
            }
            TopologyChange::PutRoute(route) => {
                self.routes.insert(route.key.clone(), route.clone());
            }
            TopologyChange::DropRoute(key) => {
                self.routes.remove(key);
            }
        }
    }
}
