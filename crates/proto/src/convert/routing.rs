//! Conversions for the routing endpoints of hubs.

use std::collections::BTreeMap;

use berth_core::secret::redact;
use berth_core::{HubName, ObjectPatch, Topology, TopologyEdit, check_routing, redact_routing};

use super::desired_edit;
use crate::error::ApiError;
use crate::v1;

/// Returns the endpoints of the named hubs. Omits hubs without endpoints.
pub fn routing_messages<'a>(
    topology: &Topology,
    hubs: impl IntoIterator<Item = &'a String>,
) -> BTreeMap<String, v1::Routing> {
    hubs.into_iter()
        .filter_map(|name| topology.hub_named(&HubName::parse(name).ok()?))
        .filter(|hub| !hub.routing.is_empty())
        .map(|hub| (hub.name.to_string(), v1::Routing { endpoints: redact_routing(&hub.routing) }))
        .collect()
}

/// Like [`desired_edit`], and replaces the endpoints of the hubs in `routing`.
pub fn desired_edit_with_routing(
    desired: Option<v1::DesiredTopology>,
    mut routing: BTreeMap<String, v1::Routing>,
    prune: bool,
) -> Result<TopologyEdit, ApiError> {
    let hubs = desired.iter().flat_map(|desired| &desired.hubs);
    let by_position: Vec<_> = hubs.map(|hub| routing.remove(&hub.name)).collect();
    if !routing.is_empty() {
        return Err(ApiError::invalid(
            "routing",
            "has a hub that is not in `desired.hubs`; list it there too",
        ));
    }
    let mut edit = desired_edit(desired, prune)?;
    let patches = edit.patches.iter_mut().filter_map(|(_, patch)| match patch {
        ObjectPatch::Hub(hub) => Some(hub),
        _ => None,
    });
    for (patch, routing) in patches.zip(by_position) {
        let Some(v1::Routing { endpoints }) = routing else { continue };
        check_routing(&endpoints).map_err(|error| {
            ApiError::invalid("routing", format_args!("hub `{}`: {error}", redact(patch.name.as_str())))
        })?;
        patch.routing = Some(endpoints);
    }
    Ok(edit)
}
