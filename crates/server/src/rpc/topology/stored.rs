//! Looks up topology objects by name and converts them to API messages.

use std::collections::BTreeMap;

use berth_core::{HubName, ObjectKind, RouteKey, ScopeName, StampName};
use berth_proto::convert::{hub_message, route_message, routing_messages, scope_message, stamp_message};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_store::machine::Snapshot;

use crate::rpc::names;

pub(in crate::rpc) fn stamp(snapshot: &Snapshot, name: &str) -> Result<v1::Stamp, ApiError> {
    let name = StampName::parse(name).map_err(|error| ApiError::invalid("name", error))?;
    let message = snapshot.topology().stamp_named(&name).map(stamp_message);
    message.ok_or_else(|| names::unknown(ObjectKind::Stamp, &name))
}

pub(in crate::rpc) fn hub(
    snapshot: &Snapshot,
    typed: &str,
) -> Result<(v1::Hub, BTreeMap<String, v1::Routing>), ApiError> {
    let name = HubName::parse(typed).map_err(|error| ApiError::invalid("name", error))?;
    let topology = snapshot.topology();
    let message = topology.resolve_hub(&name).map(|hub| hub_message(topology, hub));
    let hub = message.ok_or_else(|| names::unknown_caseless(ObjectKind::Hub, typed))?;
    let routing = routing_messages(topology, [&hub.name]);
    Ok((hub, routing))
}

pub(in crate::rpc) fn scope(snapshot: &Snapshot, name: &str) -> Result<v1::Scope, ApiError> {
    let name = ScopeName::parse(name).map_err(|error| ApiError::invalid("name", error))?;
    let topology = snapshot.topology();
    let message = topology.scope_named(&name).map(|scope| scope_message(topology, scope));
    message.ok_or_else(|| names::unknown(ObjectKind::Scope, &name))
}

pub(in crate::rpc) fn route(snapshot: &Snapshot, typed: &str) -> Result<v1::Route, ApiError> {
    let key = RouteKey::parse(typed).map_err(|error| ApiError::invalid("key", error))?;
    let topology = snapshot.topology();
    let message = topology.route(&key).map(|route| route_message(topology, route));
    message.ok_or_else(|| names::unknown_caseless(ObjectKind::Route, typed))
}
