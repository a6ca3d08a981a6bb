//! Conversions between core types and API messages.
//!
//! `*_message` functions build messages, and `*_from` functions parse them. Invalid input is reported as
//! [`ApiError::Invalid`], with a [`FieldViolation`] for each field.

mod device;
mod enums;
mod migration;
mod packed;
mod provenance;
mod risk;
mod routing;
mod target_check;
mod topology;

use std::fmt::Display;
use std::time::Duration;

use berth_core::{LabelError, Labels, RequestId, SoftLimit};
use uuid::Uuid;

pub use device::{
    AssignReader, assignment_message, doubt_message, filter_labels, mapping_evidence_message,
    mapping_message, precondition_from,
};
pub use enums::{
    absence_from, absence_message, drift_from, drift_message, evidence_from, evidence_message, kind_message,
    member_phase_from, member_phase_message, mode_from, mode_message, origin_from, origin_message,
    outcome_message, parse_enum, phase_from, phase_message, repair_from, repair_message, state_from,
    state_message, status_from, status_message, tier_from, tier_message,
};
pub use migration::{
    NEWEST_FIRST, evacuation_from, member_message, migration_message, migration_name, migration_no,
    migration_spec_from, migration_spec_message, move_message, pair_message, plan_message, ramp_message,
    step_from, time_message,
};
pub use packed::{PackedIds, PackedIdsError, pack_ids};
pub use provenance::{PROVENANCE_LABEL, attach_provenance, take_provenance};
pub use risk::{CONFLICT_RISKS, risk_message, split_risks};
pub use routing::{desired_edit_with_routing, routing_messages};
pub use target_check::{target_not_checked, target_warning};
pub use topology::{
    ExpectedPatch, change_message, cost_message, desired_edit, hub_message, hub_update, new_hub, new_route,
    new_scope, new_stamp, route_message, route_update, scope_message, scope_update, stamp_message,
    stamp_update,
};

use crate::disk::{ACTOR_BYTES_MAX, REASON_BYTES_MAX};
use crate::error::{ApiError, FieldViolation};
use crate::token::ReadToken;
use crate::v1;

/// Request metadata that names the caller, in ASCII. The value is not authenticated.
pub const ACTOR_KEY: &str = "berth-actor";
/// Request metadata of `Status` and `Digest`: the ID of the node that should answer.
pub const NODE_KEY: &str = "berth-node-id";
/// Response metadata of a forwarded call: the leader's client address.
pub const LEADER_KEY: &str = "berth-leader";
/// Response metadata of a forwarded call: the cluster's ID.
pub const CLUSTER_KEY: &str = "berth-cluster-id";
/// Response metadata of a batch with negative results: no scope reads through, so `Lookup` finds no further device.
pub const NO_READ_THROUGH_KEY: &str = "berth-no-read-through";

/// Maximum number of violations collected for one request.
const VIOLATIONS_MAX: usize = 16;
/// Maximum age that a bounded read can request.
pub const BOUNDED_AGE_MAX: Duration = Duration::from_secs(600);

/// Collects the invalid fields of a request.
#[derive(Debug, Default)]
pub struct Violations(Vec<FieldViolation>);

impl Violations {
    /// Records a violation, unless the limit is reached.
    pub fn add(&mut self, field: impl Into<String>, problem: impl Display) {
        if !self.is_full() {
            self.0.push(FieldViolation { field: field.into(), problem: problem.to_string() });
        }
    }

    /// Returns the value, or records its error as a violation of `field`.
    pub fn check<T, E: Display>(&mut self, field: impl Into<String>, value: Result<T, E>) -> Option<T> {
        value.map_err(|problem| self.add(field, problem)).ok()
    }

    /// Returns true once the limit is reached, so the caller can stop parsing.
    pub fn is_full(&self) -> bool {
        self.0.len() >= VIOLATIONS_MAX
    }

    /// Returns [`ApiError::Invalid`] if any violation was recorded.
    pub fn finish(self) -> Result<(), ApiError> {
        if self.0.is_empty() { Ok(()) } else { Err(ApiError::Invalid(self.0)) }
    }
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Every change acknowledged before the call began.
    #[default]
    Linearizable,
    /// At least as new as the token.
    AtLeast(ReadToken),
    /// At most this old.
    Bounded(Duration),
    /// The node's current state.
    Local,
}

impl Consistency {
    /// Parses a consistency level. The default is linearizable.
    pub fn from_message(message: Option<&v1::Consistency>) -> Result<Self, ApiError> {
        Self::from_field("consistency", message)
    }

    /// Like [`Self::from_message`], for a field with another name.
    pub fn from_field(field: &str, message: Option<&v1::Consistency>) -> Result<Self, ApiError> {
        use v1::consistency::Level;
        match message.and_then(|m| m.level.as_ref()) {
            None | Some(Level::Linearizable(_)) => Ok(Self::Linearizable),
            Some(Level::Local(_)) => Ok(Self::Local),
            Some(Level::AtLeast(token)) => ReadToken::decode(token)
                .map(Self::AtLeast)
                .map_err(|error| ApiError::invalid(format!("{field}.at_least"), error)),
            Some(Level::Bounded(age)) => match Duration::try_from(*age) {
                Ok(age) if age <= BOUNDED_AGE_MAX => Ok(Self::Bounded(age)),
                _ => Err(ApiError::invalid(
                    format!("{field}.bounded"),
                    format_args!(
                        "{} s is out of range; expected an age from 0 to {} s",
                        age.seconds,
                        BOUNDED_AGE_MAX.as_secs()
                    ),
                )),
            },
        }
    }

    pub fn to_message(self) -> v1::Consistency {
        use v1::consistency::Level;
        let level = match self {
            Self::Linearizable => Level::Linearizable(v1::Linearizable {}),
            Self::AtLeast(token) => Level::AtLeast(token.encode()),
            Self::Bounded(age) => Level::Bounded(duration_message(age)),
            Self::Local => Level::Local(v1::Local {}),
        };
        v1::Consistency { level: Some(level) }
    }
}

/// The fields that all write requests share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// Deduplicates retries of the write.
    pub request_id: Option<RequestId>,
    pub reason: String,
}

impl Envelope {
    /// Checks the length of `reason`, and that `request_id` is empty or a UUIDv7.
    pub fn from_fields(request_id: &str, reason: &str) -> Result<Self, ApiError> {
        let mut violations = Violations::default();
        let parsed = match request_id {
            "" => None,
            text => violations.check("request_id", parse_request_id(text)),
        };
        if reason.len() > REASON_BYTES_MAX {
            let problem = format!("is {} bytes long; at most {REASON_BYTES_MAX} are allowed", reason.len());
            violations.add("reason", problem);
        }
        violations.finish()?;
        Ok(Self { request_id: parsed, reason: reason.to_owned() })
    }

    /// Truncates a caller's name to the length that is stored.
    pub fn actor(name: &str) -> String {
        name[..name.floor_char_boundary(ACTOR_BYTES_MAX)].to_owned()
    }
}

pub fn parse_request_id(text: &str) -> Result<RequestId, String> {
    let uuid = Uuid::parse_str(text).map_err(|_| {
        format!("`{}` is not a UUID; use a version 7 UUID", text.chars().take(64).collect::<String>())
    })?;
    RequestId::from_bytes(*uuid.as_bytes()).map_err(|error| error.to_string())
}

pub fn labels_from(map: &std::collections::BTreeMap<String, String>) -> Result<Labels, LabelError> {
    Labels::parse(map)
}

pub fn labels_message(labels: &Labels) -> std::collections::BTreeMap<String, String> {
    labels.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

pub fn warning_message(limit: &SoftLimit) -> v1::CapacityWarning {
    v1::CapacityWarning {
        kind: kind_message(limit.kind) as i32,
        name: limit.name.clone(),
        used: limit.used,
        limit: limit.limit,
    }
}

/// Converts a duration. The seconds saturate at `i64::MAX`.
pub fn duration_message(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(duration.subsec_nanos()).unwrap_or_default(),
    }
}
