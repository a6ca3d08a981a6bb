//! Declarative topology edits. In every patch, `None` leaves a field unchanged.

use super::routing::Routing;
use crate::{
    Cost, HubName, Labels, ObjectKind, PlaceState, RepairRule, Revision, RouteKey, ScopeName, StampName, Tier,
};

/// The precondition of a patch or deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ObjectPrecondition {
    #[default]
    Any,
    Absent,
    Present,
    /// The object must exist at this revision (its etag).
    At(Revision),
}

/// Stamps, hubs, scopes and routes to create, update and delete in one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TopologyEdit {
    pub patches: Vec<(ObjectPrecondition, ObjectPatch)>,
    pub deletes: Vec<(ObjectPrecondition, ObjectRef)>,
    /// Delete every object that no patch names.
    pub prune: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectPatch {
    Stamp(StampPatch),
    Hub(HubPatch),
    Scope(ScopePatch),
    Route(RoutePatch),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectRef {
    Stamp(StampName),
    Hub(HubName),
    Scope(ScopeName),
    Route(RouteKey),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StampPatch {
    pub name: StampName,
    pub state: Option<PlaceState>,
    /// Replaces all labels.
    pub labels: Option<Labels>,
    /// `Some(None)` removes the limit.
    pub capacity_soft: Option<Option<u64>>,
    /// `Some(None)` removes the limit.
    pub capacity_hard: Option<Option<u64>>,
    pub app_endpoint: Option<String>,
    pub cost: Option<Cost>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubPatch {
    pub name: HubName,
    /// Required for a new hub.
    pub stamp: Option<StampName>,
    pub state: Option<PlaceState>,
    /// `Some(None)` removes the limit.
    pub capacity_soft: Option<Option<u64>>,
    /// `Some(None)` removes the limit.
    pub capacity_hard: Option<Option<u64>>,
    pub tier: Option<Tier>,
    pub units: Option<u32>,
    /// Replaces all routing endpoints. Requires feature level 4.
    pub routing: Option<Routing>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScopePatch {
    pub name: ScopeName,
    pub service_host: Option<String>,
    pub credential_ref: Option<String>,
    /// Replaces the whole list.
    pub linked_hubs: Option<Vec<HubName>>,
    pub budget_percent: Option<u8>,
    pub repair: Option<RepairRule>,
    pub read_through: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutePatch {
    pub key: RouteKey,
    /// Required for a new route.
    pub stamp: Option<StampName>,
}

impl TopologyEdit {
    /// Maximum number of patches and deletions.
    pub const OBJECTS_MAX: usize = 10_000;
}

impl ObjectRef {
    pub fn kind(&self) -> ObjectKind {
        match self {
            Self::Stamp(_) => ObjectKind::Stamp,
            Self::Hub(_) => ObjectKind::Hub,
            Self::Scope(_) => ObjectKind::Scope,
            Self::Route(_) => ObjectKind::Route,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Stamp(name) => name.as_str(),
            Self::Hub(name) => name.as_str(),
            Self::Scope(name) => name.as_str(),
            Self::Route(key) => key.as_str(),
        }
    }
}

impl StampPatch {
    /// Returns a patch with no fields set.
    pub fn new(name: StampName) -> Self {
        Self {
            name,
            state: None,
            labels: None,
            capacity_soft: None,
            capacity_hard: None,
            app_endpoint: None,
            cost: None,
        }
    }
}

impl HubPatch {
    /// Returns a patch with no fields set.
    pub fn new(name: HubName) -> Self {
        Self {
            name,
            stamp: None,
            state: None,
            capacity_soft: None,
            capacity_hard: None,
            tier: None,
            units: None,
            routing: None,
        }
    }
}

impl ScopePatch {
    /// Returns a patch with no fields set.
    pub fn new(name: ScopeName) -> Self {
        Self {
            name,
            service_host: None,
            credential_ref: None,
            linked_hubs: None,
            budget_percent: None,
            repair: None,
            read_through: None,
        }
    }
}

impl ObjectPatch {
    pub fn object(&self) -> ObjectRef {
        match self {
            Self::Stamp(p) => ObjectRef::Stamp(p.name.clone()),
            Self::Hub(p) => ObjectRef::Hub(p.name.clone()),
            Self::Scope(p) => ObjectRef::Scope(p.name.clone()),
            Self::Route(p) => ObjectRef::Route(p.key.clone()),
        }
    }
}
