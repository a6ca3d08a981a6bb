//! Describes cluster changes for the audit log.

use std::collections::BTreeMap;

use berth_edge::audit::{AuditLog, PendingRecord};
use berth_store::payload::Frame;
use berth_store::raft::{BerthNode, Payload};
use openraft::ChangeMembers;
use serde_json::{Value, json};

pub(super) fn begin_change(
    log: &AuditLog,
    change: &ChangeMembers<u64, BerthNode>,
    members: &BTreeMap<u64, BerthNode>,
) -> PendingRecord {
    let (action, id, nodes) = match change {
        ChangeMembers::AddNodes(nodes) => ("cluster.add", nodes.keys().next(), nodes),
        ChangeMembers::SetNodes(nodes) => ("cluster.set_addresses", nodes.keys().next(), nodes),
        ChangeMembers::AddVoterIds(ids) => ("cluster.promote", ids.first(), members),
        ChangeMembers::RemoveNodes(ids) | ChangeMembers::RemoveVoters(ids) => {
            ("cluster.remove", ids.first(), members)
        }
        _ => ("", None, members),
    };
    match id {
        Some(id) => begin_node_change(log, action, *id, nodes),
        None => log.begin("cluster.change_membership", "cluster".to_owned(), Value::Null),
    }
}

pub(super) fn begin_node_change(
    log: &AuditLog,
    action: &'static str,
    id: u64,
    nodes: &BTreeMap<u64, BerthNode>,
) -> PendingRecord {
    let details = nodes
        .get(&id)
        .map(|node| json!({ "name": node.name, "peer_address": node.peer_addr, "client_address": node.client_addr }));
    log.begin(action, format!("nodes/{id}"), details.unwrap_or_default())
}

pub(super) fn begin_entry(log: &AuditLog, payload: &Payload) -> Option<PendingRecord> {
    let (action, details) = match payload.frame().ok()? {
        Frame::RaiseLevel(raise) => {
            ("cluster.raise_feature_level", json!({ "feature_level": raise.feature_level }))
        }
        Frame::ReleaseHold { .. } => ("cluster.resume_azure_writes", Value::Null),
        Frame::ResetClock { .. } => ("cluster.reset_clock", Value::Null),
        // An admission only prepares `cluster.add`, and a trim is routine. The membership manager writes no other frames.
        Frame::Admit(_) | Frame::TrimHistory { .. } | Frame::Genesis(_) | Frame::Commands { .. } => {
            return None;
        }
    };
    Some(log.begin(action, "cluster".to_owned(), details))
}
