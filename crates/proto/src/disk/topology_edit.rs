//! The log encoding of topology edits: one protobuf message.

use berth_core::{
    HubName, HubPatch, ObjectKind, ObjectPatch, ObjectPrecondition, ObjectRef, PlaceState, Revision,
    RouteKey, RoutePatch, ScopeName, ScopePatch, StampName, StampPatch, Tier, TopologyEdit,
};
use prost::Message;

use super::object::{core_cost, core_labels, decode_enum, disk_cost, disk_labels, repair_from_byte};
use super::{CodecError, or_invalid};
use crate::internal::disk_expect::Expect as DiskExpectKind;
use crate::internal::disk_patch::Patch;
use crate::internal::{
    DiskDelete, DiskExpect, DiskHubPatch, DiskLimit, DiskLinkedHubs, DiskPatch, DiskRoutePatch, DiskRouting,
    DiskScopePatch, DiskStampPatch, DiskTopologyEdit,
};

const TYPE_NAME: &str = "topology edit";

pub(super) fn encode_topology_edit(edit: &TopologyEdit, out: &mut Vec<u8>) {
    let disk = DiskTopologyEdit {
        patches: edit.patches.iter().map(|(expect, patch)| disk_patch(*expect, patch)).collect(),
        deletes: edit.deletes.iter().map(|(expect, object)| disk_delete(*expect, object)).collect(),
        prune: edit.prune,
    };
    out.extend_from_slice(&disk.encode_to_vec());
}

pub(super) fn decode_topology_edit(bytes: &[u8]) -> Result<TopologyEdit, CodecError> {
    let disk = or_invalid(TYPE_NAME, DiskTopologyEdit::decode(bytes))?;
    Ok(TopologyEdit {
        patches: disk.patches.into_iter().map(core_patch).collect::<Result<_, _>>()?,
        deletes: disk.deletes.into_iter().map(core_delete).collect::<Result<_, _>>()?,
        prune: disk.prune,
    })
}

fn disk_expect(expect: ObjectPrecondition) -> Option<DiskExpect> {
    let kind = match expect {
        ObjectPrecondition::Any => return None,
        ObjectPrecondition::Absent => DiskExpectKind::Absent(true),
        ObjectPrecondition::Present => DiskExpectKind::Present(true),
        ObjectPrecondition::At(revision) => DiskExpectKind::At(revision.0),
    };
    Some(DiskExpect { expect: Some(kind) })
}

fn core_expect(disk: Option<DiskExpect>) -> Result<ObjectPrecondition, CodecError> {
    match disk {
        None => Ok(ObjectPrecondition::Any),
        Some(DiskExpect { expect: Some(kind) }) => Ok(match kind {
            DiskExpectKind::Absent(_) => ObjectPrecondition::Absent,
            DiskExpectKind::Present(_) => ObjectPrecondition::Present,
            DiskExpectKind::At(revision) => ObjectPrecondition::At(Revision(revision)),
        }),
        // An unknown precondition must not be treated as no precondition.
        Some(DiskExpect { expect: None }) => Err(CodecError::Unknown { type_name: TYPE_NAME, found: 0 }),
    }
}

fn disk_patch(expect: ObjectPrecondition, patch: &ObjectPatch) -> DiskPatch {
    let patch = match patch {
        ObjectPatch::Stamp(p) => Patch::Stamp(DiskStampPatch {
            name: p.name.to_string(),
            state: p.state.map(|state| u32::from(state as u8)),
            labels: p.labels.as_ref().map(disk_labels),
            capacity_soft: p.capacity_soft.map(|devices| DiskLimit { devices }),
            capacity_hard: p.capacity_hard.map(|devices| DiskLimit { devices }),
            app_endpoint: p.app_endpoint.clone(),
            cost: p.cost.as_ref().map(disk_cost),
        }),
        ObjectPatch::Hub(p) => Patch::Hub(DiskHubPatch {
            name: p.name.to_string(),
            stamp: p.stamp.as_ref().map(ToString::to_string),
            state: p.state.map(|state| u32::from(state as u8)),
            capacity_soft: p.capacity_soft.map(|devices| DiskLimit { devices }),
            capacity_hard: p.capacity_hard.map(|devices| DiskLimit { devices }),
            tier: p.tier.map(|tier| u32::from(tier as u8)),
            units: p.units,
            routing: p.routing.clone().map(|endpoints| DiskRouting { endpoints }),
        }),
        ObjectPatch::Scope(p) => Patch::Scope(DiskScopePatch {
            name: p.name.to_string(),
            service_host: p.service_host.clone(),
            credential_ref: p.credential_ref.clone(),
            linked_hubs: p
                .linked_hubs
                .as_ref()
                .map(|hubs| DiskLinkedHubs { hubs: hubs.iter().map(ToString::to_string).collect() }),
            budget_percent: p.budget_percent.map(u32::from),
            repair: p.repair.map(|rule| u32::from(rule as u8)),
            read_through: p.read_through,
        }),
        ObjectPatch::Route(p) => Patch::Route(DiskRoutePatch {
            key: p.key.to_string(),
            stamp: p.stamp.as_ref().map(ToString::to_string),
        }),
    };
    DiskPatch { expect: disk_expect(expect), patch: Some(patch) }
}

fn core_patch(disk: DiskPatch) -> Result<(ObjectPrecondition, ObjectPatch), CodecError> {
    let state =
        |number: Option<u32>| number.map(|n| decode_enum(TYPE_NAME, n, PlaceState::from_byte)).transpose();
    let stamp = |name: Option<String>| name.map(|n| or_invalid(TYPE_NAME, StampName::parse(&n))).transpose();
    let patch = match disk.patch.ok_or(CodecError::Unknown { type_name: TYPE_NAME, found: 0 })? {
        Patch::Stamp(p) => ObjectPatch::Stamp(StampPatch {
            name: or_invalid(TYPE_NAME, StampName::parse(&p.name))?,
            state: state(p.state)?,
            labels: p.labels.map(|labels| core_labels(TYPE_NAME, &labels)).transpose()?,
            capacity_soft: p.capacity_soft.map(|limit| limit.devices),
            capacity_hard: p.capacity_hard.map(|limit| limit.devices),
            app_endpoint: p.app_endpoint,
            cost: p.cost.map(core_cost),
        }),
        Patch::Hub(p) => ObjectPatch::Hub(HubPatch {
            name: or_invalid(TYPE_NAME, HubName::parse(&p.name))?,
            stamp: stamp(p.stamp)?,
            state: state(p.state)?,
            capacity_soft: p.capacity_soft.map(|limit| limit.devices),
            capacity_hard: p.capacity_hard.map(|limit| limit.devices),
            tier: p.tier.map(|n| decode_enum(TYPE_NAME, n, Tier::from_byte)).transpose()?,
            units: p.units,
            routing: p.routing.map(|routing| routing.endpoints),
        }),
        Patch::Scope(p) => ObjectPatch::Scope(ScopePatch {
            name: or_invalid(TYPE_NAME, ScopeName::parse(&p.name))?,
            service_host: p.service_host,
            credential_ref: p.credential_ref,
            linked_hubs: p
                .linked_hubs
                .map(|linked| {
                    linked.hubs.iter().map(|hub| or_invalid(TYPE_NAME, HubName::parse(hub))).collect()
                })
                .transpose()?,
            budget_percent: p.budget_percent.map(|n| or_invalid(TYPE_NAME, u8::try_from(n))).transpose()?,
            repair: p.repair.map(|n| decode_enum(TYPE_NAME, n, repair_from_byte)).transpose()?,
            read_through: p.read_through,
        }),
        Patch::Route(p) => ObjectPatch::Route(RoutePatch {
            key: or_invalid(TYPE_NAME, RouteKey::parse(&p.key))?,
            stamp: stamp(p.stamp)?,
        }),
    };
    Ok((core_expect(disk.expect)?, patch))
}

fn disk_delete(expect: ObjectPrecondition, object: &ObjectRef) -> DiskDelete {
    let (kind, name) = match object {
        ObjectRef::Stamp(name) => (ObjectKind::Stamp, name.to_string()),
        ObjectRef::Hub(name) => (ObjectKind::Hub, name.to_string()),
        ObjectRef::Scope(name) => (ObjectKind::Scope, name.to_string()),
        ObjectRef::Route(key) => (ObjectKind::Route, key.to_string()),
    };
    DiskDelete { expect: disk_expect(expect), kind: u32::from(kind as u8), name }
}

fn core_delete(disk: DiskDelete) -> Result<(ObjectPrecondition, ObjectRef), CodecError> {
    let object = match decode_enum(TYPE_NAME, disk.kind, ObjectKind::from_byte)? {
        ObjectKind::Stamp => ObjectRef::Stamp(or_invalid(TYPE_NAME, StampName::parse(&disk.name))?),
        ObjectKind::Hub => ObjectRef::Hub(or_invalid(TYPE_NAME, HubName::parse(&disk.name))?),
        ObjectKind::Scope => ObjectRef::Scope(or_invalid(TYPE_NAME, ScopeName::parse(&disk.name))?),
        ObjectKind::Route => ObjectRef::Route(or_invalid(TYPE_NAME, RouteKey::parse(&disk.name))?),
        kind @ (ObjectKind::Device | ObjectKind::Migration) => {
            return Err(CodecError::invalid(TYPE_NAME, format_args!("cannot delete a {kind}")));
        }
    };
    Ok((core_expect(disk.expect)?, object))
}
