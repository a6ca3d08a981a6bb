//! The stored form of topology objects and label sets: a format byte, then a protobuf message.

use berth_core::{
    Capacity, Cost, Hub, HubName, HubNo, Labels, PlaceState, RepairRule, Revision, Route, RouteKey, Scope,
    ScopeName, ScopeNo, Stamp, StampName, StampNo, Tier,
};
use prost::Message;

use super::{CodecError, or_invalid};
use crate::internal::{DiskCapacity, DiskCost, DiskHub, DiskLabels, DiskRoute, DiskScope, DiskStamp};

pub(super) const FORMAT: u8 = 1;

/// Encodes the format byte followed by `message`.
pub(super) fn encode_versioned(message: &impl Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.encoded_len() + 1);
    out.push(FORMAT);
    // A vector never lacks room.
    let _ = message.encode(&mut out);
    out
}

pub(super) fn decode_versioned<M: Message + Default>(
    type_name: &'static str,
    bytes: &[u8],
) -> Result<M, CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Truncated { type_name }),
        Some((&FORMAT, rest)) => or_invalid(type_name, M::decode(rest)),
        Some((&found, _)) => Err(CodecError::Unknown { type_name, found: u64::from(found) }),
    }
}

pub fn encode_stamp(stamp: &Stamp) -> Vec<u8> {
    encode_versioned(&DiskStamp {
        no: stamp.no.0,
        name: stamp.name.to_string(),
        state: u32::from(stamp.state as u8),
        labels: Some(disk_labels(&stamp.labels)),
        capacity: Some(disk_capacity(stamp.capacity)),
        app_endpoint: stamp.app_endpoint.clone(),
        cost: Some(disk_cost(&stamp.cost)),
        revision: stamp.revision.0,
    })
}

pub fn decode_stamp(bytes: &[u8]) -> Result<Stamp, CodecError> {
    const TYPE_NAME: &str = "stamp";
    let disk: DiskStamp = decode_versioned(TYPE_NAME, bytes)?;
    Ok(Stamp {
        no: StampNo(disk.no),
        name: or_invalid(TYPE_NAME, StampName::parse(&disk.name))?,
        state: decode_enum(TYPE_NAME, disk.state, PlaceState::from_byte)?,
        labels: core_labels(TYPE_NAME, &disk.labels.unwrap_or_default())?,
        capacity: disk.capacity.map_or_else(Capacity::default, |c| Capacity { soft: c.soft, hard: c.hard }),
        app_endpoint: disk.app_endpoint,
        cost: disk.cost.map(core_cost).unwrap_or_default(),
        revision: Revision(disk.revision),
    })
}

pub fn encode_hub(hub: &Hub) -> Vec<u8> {
    encode_versioned(&DiskHub {
        no: hub.no.0,
        name: hub.name.to_string(),
        stamp: hub.stamp.0,
        state: u32::from(hub.state as u8),
        capacity: Some(disk_capacity(hub.capacity)),
        tier: u32::from(hub.tier as u8),
        units: hub.units,
        routing: hub.routing.clone(),
        revision: hub.revision.0,
    })
}

pub fn decode_hub(bytes: &[u8]) -> Result<Hub, CodecError> {
    const TYPE_NAME: &str = "hub";
    let disk: DiskHub = decode_versioned(TYPE_NAME, bytes)?;
    Ok(Hub {
        no: HubNo(disk.no),
        name: or_invalid(TYPE_NAME, HubName::parse(&disk.name))?,
        stamp: StampNo(disk.stamp),
        state: decode_enum(TYPE_NAME, disk.state, PlaceState::from_byte)?,
        capacity: disk.capacity.map_or_else(Capacity::default, |c| Capacity { soft: c.soft, hard: c.hard }),
        tier: decode_enum(TYPE_NAME, disk.tier, Tier::from_byte)?,
        units: disk.units,
        routing: disk.routing,
        revision: Revision(disk.revision),
    })
}

pub fn encode_scope(scope: &Scope) -> Vec<u8> {
    encode_versioned(&DiskScope {
        no: u32::from(scope.no.0),
        name: scope.name.to_string(),
        service_host: scope.service_host.clone(),
        credential_ref: scope.credential_ref.clone(),
        linked_hubs: scope.linked_hubs.iter().map(|hub| hub.0).collect(),
        budget_percent: u32::from(scope.budget_percent),
        repair: u32::from(scope.repair as u8),
        read_through: scope.read_through,
        revision: scope.revision.0,
    })
}

pub fn decode_scope(bytes: &[u8]) -> Result<Scope, CodecError> {
    const TYPE_NAME: &str = "scope";
    let disk: DiskScope = decode_versioned(TYPE_NAME, bytes)?;
    Ok(Scope {
        no: ScopeNo(or_invalid(TYPE_NAME, u16::try_from(disk.no))?),
        name: or_invalid(TYPE_NAME, ScopeName::parse(&disk.name))?,
        service_host: disk.service_host,
        credential_ref: disk.credential_ref,
        linked_hubs: disk.linked_hubs.into_iter().map(HubNo).collect(),
        budget_percent: or_invalid(TYPE_NAME, u8::try_from(disk.budget_percent))?,
        repair: decode_enum(TYPE_NAME, disk.repair, repair_from_byte)?,
        read_through: disk.read_through,
        revision: Revision(disk.revision),
    })
}

pub fn encode_route(route: &Route) -> Vec<u8> {
    encode_versioned(&DiskRoute {
        key: route.key.to_string(),
        stamp: route.stamp.0,
        revision: route.revision.0,
    })
}

pub fn decode_route(bytes: &[u8]) -> Result<Route, CodecError> {
    const TYPE_NAME: &str = "route";
    let disk: DiskRoute = decode_versioned(TYPE_NAME, bytes)?;
    Ok(Route {
        key: or_invalid(TYPE_NAME, RouteKey::parse(&disk.key))?,
        stamp: StampNo(disk.stamp),
        revision: Revision(disk.revision),
    })
}

pub fn encode_label_set(labels: &Labels) -> Vec<u8> {
    encode_versioned(&disk_labels(labels))
}

pub fn decode_label_set(bytes: &[u8]) -> Result<Labels, CodecError> {
    const TYPE_NAME: &str = "label set";
    core_labels(TYPE_NAME, &decode_versioned(TYPE_NAME, bytes)?)
}

pub(super) fn disk_labels(labels: &Labels) -> DiskLabels {
    DiskLabels { pairs: labels.iter().flat_map(|(key, value)| [key.to_owned(), value.to_owned()]).collect() }
}

pub(super) fn core_labels(type_name: &'static str, disk: &DiskLabels) -> Result<Labels, CodecError> {
    let (pairs, remainder) = disk.pairs.as_chunks::<2>();
    if !remainder.is_empty() {
        return Err(CodecError::invalid(type_name, "a label key without a value"));
    }
    or_invalid(type_name, Labels::parse(pairs.iter().map(|[key, value]| (key, value))))
}

fn disk_capacity(capacity: Capacity) -> DiskCapacity {
    DiskCapacity { soft: capacity.soft, hard: capacity.hard }
}

pub(super) fn disk_cost(cost: &Cost) -> DiskCost {
    DiskCost {
        currency: cost.currency.clone(),
        fixed_micros: cost.fixed_micros,
        per_device_micros: cost.per_device_micros,
    }
}

pub(super) fn core_cost(disk: DiskCost) -> Cost {
    Cost {
        currency: disk.currency,
        fixed_micros: disk.fixed_micros,
        per_device_micros: disk.per_device_micros,
    }
}

/// Decodes an enum number. Fails with [`CodecError::Unknown`] if no variant has it.
pub(super) fn decode_enum<T>(
    type_name: &'static str,
    number: u32,
    from_byte: impl Fn(u8) -> Option<T>,
) -> Result<T, CodecError> {
    let unknown = CodecError::Unknown { type_name, found: u64::from(number) };
    u8::try_from(number).ok().and_then(from_byte).ok_or(unknown)
}

pub(super) fn repair_from_byte(byte: u8) -> Option<RepairRule> {
    [RepairRule::Adopt, RepairRule::Enforce].into_iter().find(|rule| *rule as u8 == byte)
}
