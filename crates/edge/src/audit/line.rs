//! Formats a record as one line of JSON, in the same envelope as other log lines.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use berth_azure::Timestamp;
use berth_io::terminal::escape;
use berth_proto::disk::decode_proposal;
use serde::Serialize;
use serde_json::Value;

use super::command::{self, DeviceGroup, Subject};
use super::{AuditResult, Record};

pub(super) const TARGET: &str = "berth::audit";

#[derive(Serialize)]
struct AuditLine<'a> {
    timestamp: Option<String>,
    level: &'a str,
    target: &'a str,
    fields: AuditFields<'a>,
}

/// The long fields come last, so that a collector that truncates lines keeps the others.
#[derive(Serialize)]
struct AuditFields<'a> {
    message: &'a str,
    node: &'a str,
    caller: &'a str,
    credential: &'a str,
    actor: Option<&'a str>,
    address: Option<SocketAddr>,
    rpc: Option<&'a str>,
    action: Option<&'a str>,
    object: Option<&'a str>,
    reason: Option<&'a str>,
    request_id: Option<&'a str>,
    trace_id: Option<String>,
    result: &'a str,
    error: Option<&'a str>,
    revision: Option<u64>,
    details: &'a Value,
    devices: &'a [DeviceGroup<'a>],
}

pub(super) fn append(text: &mut String, node: &str, time: SystemTime, record: &Record) {
    let (call, proposal) = (record.call.as_deref(), decode_proposal(&record.proposal).ok());
    let proposal = proposal.as_ref();
    let subject = match proposal {
        Some(proposal) => {
            command::describe(&proposal.command, record.outcome.as_ref(), record.effects.as_ref())
        }
        None => Subject::new(record.action, record.object.clone(), record.details.clone()),
    };
    let (result, error) = match &record.result {
        AuditResult::Ok => ("OK", None),
        AuditResult::Repeated => ("REPEATED", None),
        AuditResult::Cancelled => ("CANCELLED", None),
        AuditResult::Unknown => ("WRITE_OUTCOME_UNKNOWN", None),
        AuditResult::Failed { reason, message } => (reason.as_ref(), Some(message.as_str())),
    };
    let actor = call.map(|call| &call.actor).or(proposal.map(|proposal| &proposal.actor));
    let request_id = proposal.and_then(|proposal| proposal.request_id).map(|id| id.to_string());
    let fields = AuditFields {
        message: "audit",
        node,
        caller: call.map_or("berth", |call| call.name.as_str()),
        credential: call.map_or("internal", |call| call.credential.as_str()),
        actor: actor.and_then(|actor| non_empty(actor)),
        address: call.map(|call| call.address),
        rpc: call.map(|call| call.rpc),
        action: non_empty(subject.action),
        object: non_empty(&subject.object),
        reason: non_empty(proposal.map_or(record.reason.as_str(), |proposal| proposal.reason.as_str())),
        request_id: request_id.as_deref().or(non_empty(&record.request_id)),
        trace_id: call.and_then(|call| call.trace).map(|trace| format!("{:032x}", trace.trace_id)),
        result,
        error,
        revision: record.revision,
        details: &subject.details,
        devices: if record.is_refusal() { &[] } else { subject.devices.as_slice() },
    };
    let timestamp = time.duration_since(UNIX_EPOCH).ok().and_then(Timestamp::from_unix);
    let line = AuditLine {
        timestamp: timestamp.map(|time| time.to_string()),
        level: "INFO",
        target: TARGET,
        fields,
    };
    // These types always serialize.
    text.push_str(&escape(&serde_json::to_string(&line).unwrap_or_default()));
    text.push('\n');
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
