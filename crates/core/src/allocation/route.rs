//! Keeps a tenant's new devices on the stamp of its route.

use super::AllocationError;
use crate::migration::Phase;
use crate::placement::{PlacementRequest, Suggestion, suggest};
use crate::{HubNo, Route, RouteKey, ScopeName, Topology, View};

/// The route in a webhook's URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedRoute {
    Key(RouteKey),
    /// It counts as unknown, so that a known device still gets its hub.
    Malformed,
}

impl RequestedRoute {
    pub fn parse(text: &str) -> Self {
        RouteKey::parse(text).map_or(Self::Malformed, Self::Key)
    }

    pub fn key(&self) -> Option<&RouteKey> {
        match self {
            Self::Key(key) => Some(key),
            Self::Malformed => None,
        }
    }

    pub fn resolve<'t>(&self, topology: &'t Topology) -> Result<&'t Route, AllocationError> {
        let key = self.key().ok_or(AllocationError::RouteMalformed)?;
        topology.route(key).ok_or_else(|| AllocationError::RouteUnknown(key.clone()))
    }
}

/// Returns the best candidate on the route's stamp.
///
/// If that stamp is full or closed, the target of the route's move takes the device. Otherwise a tenant could add no
/// device while it leaves such a stamp.
pub(super) fn choose(
    view: &impl View,
    route: &Route,
    scope: &ScopeName,
    candidates: &[Suggestion],
) -> Option<HubNo> {
    let is_on_route = |suggestion: &&Suggestion| suggestion.stamp == route.stamp;
    let any_hub = PlacementRequest { seats: 1, scope: Some(scope.clone()), ..PlacementRequest::default() };
    if suggest(view, &any_hub).ok()?.iter().any(|open| is_on_route(&open)) {
        return Some(candidates.iter().find(is_on_route)?.hub);
    }
    // No two open migrations share a route.
    let migration = view.migrations().open().find(|migration| migration.spec.routes.contains(&route.key))?;
    let head = &migration.head;
    if !matches!(head.phase, Phase::Moving | Phase::Settling) || !head.switched_routes.is_empty() {
        return None;
    }
    candidates
        .iter()
        .map(|candidate| candidate.hub)
        .find(|hub| migration.spec.target.includes(view.topology(), *hub))
}
