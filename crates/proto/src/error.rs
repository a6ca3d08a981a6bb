//! [`ApiError`] and its mapping to and from gRPC statuses.

mod metadata;
mod rejection;
mod status;
mod table;
mod variants;

use std::time::Duration;

use berth_core::{ItemRejection, Rejection};
use tonic::Code;

use crate::v1::{DriftClass, ErrorReason, NegativeKind};

pub use status::{doubt_from_details, from_status_bytes, rejection_reason, token_from_details};

/// The domain of every [`google.rpc.ErrorInfo`](tonic_types::ErrorInfo) that Berth sends.
pub const ERROR_DOMAIN: &str = "berth.dev";

/// Maximum number of rejected batch items that an error lists. They must fit in a 16 KiB header list.
pub const REPORTED_ITEMS_MAX: usize = 8;

/// A field of a request that is malformed, too long or missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldViolation {
    /// Path of the field, such as `items[3].device_id`.
    pub field: String,
    /// The problem, including the offending value and the allowed values.
    pub problem: String,
}

/// Identifies the current leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderHint {
    pub node_id: u64,
    pub name: String,
    /// The leader's client address.
    pub address: String,
}

/// An error returned by the Berth API.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The request has invalid fields. The list is never empty.
    #[error("{}", describe_violations(.0))]
    Invalid(Vec<FieldViolation>),
    /// The directory rejected the command. Nothing was changed.
    #[error(transparent)]
    Rejected(Rejection),
    /// The whole batch was rejected because some of its items were. Nothing was changed.
    #[error("{refused} of the batch's items are refused{}; nothing was written", describe_first_item(.items))]
    BatchRefused {
        /// Total number of rejected items.
        refused: u64,
        /// The first rejected items, at most eight.
        items: Vec<ItemRejection>,
    },
    /// The device has no usable hub.
    #[error("device `{device}` {}", describe_negative(*.kind))]
    NoHub {
        device: String,
        kind: NegativeKind,
        /// The epoch of the device's mapping, or 0 if it has none.
        epoch: u64,
        /// How long the caller may cache this result.
        remember_for: Duration,
    },
    /// A read-through for an unknown device, or a requested repair, could not call Azure. Or a write is held.
    #[error("{}", describe_unverified(.device, .problem, *.retry_after, *.is_held))]
    Unverified {
        device: String,
        /// The cause of the failure.
        problem: String,
        retry_after: Duration,
        /// A write or a message has not run, because its hub could lose it.
        is_held: bool,
    },
    /// DPS has assigned the device to a hub, but the directory cannot adopt that assignment.
    #[error("device `{device}` is not in the directory, although DPS assigned it to `{hub}`: {}", describe_drift(*.drift))]
    NotAdopted {
        device: String,
        /// The hub that DPS reports.
        hub: String,
        /// The mismatch that prevents adoption.
        drift: DriftClass,
        /// How long the caller may cache this result.
        remember_for: Duration,
    },
    /// DPS or a hub was not queried, because its budget is exhausted.
    #[error("the budget of {per_minute} Azure calls per minute for `{place}` is exhausted; try again in {} ms", .retry_after.as_millis())]
    BudgetSpent {
        /// The name of the scope or hub.
        place: String,
        /// The budget, in queries per minute.
        per_minute: u64,
        /// Time until the budget allows another query.
        retry_after: Duration,
    },
    /// No device is registered under this ID.
    #[error("registration ID `{registration}` is not known{}; check the ID and its scope", scope_suffix(.scope.as_deref()))]
    RegistrationUnknown {
        registration: String,
        /// The requested scope, if any.
        scope: Option<String>,
    },
    /// The registration ID exists in several scopes.
    #[error("registration ID `{registration}` exists in several scopes ({}); specify one of them", .scopes.join(", "))]
    RegistrationAmbiguous { registration: String, scopes: Vec<String> },
    /// No drift is recorded for the device.
    #[error(
        "no drift is recorded for device `{device}`; `berth reconcile drift` lists the devices with drift"
    )]
    DriftUnknown { device: String },
    /// The drift cannot be resolved in the requested way.
    #[error("cannot resolve the drift of device `{device}`: {problem}")]
    DriftStands {
        device: String,
        /// The cause and the next step.
        problem: String,
    },
    /// The inputs of a migration plan have changed.
    #[error(
        "the migration plan from revision {planned_at} is out of date: the spec, or the capacity or \
         settings of the source or target, have changed; plan it again"
    )]
    StalePlan {
        /// The revision of the plan.
        planned_at: u64,
    },
    /// Another sweep is running.
    #[error("a sweep is already running; `berth reconcile sweep --status` shows its progress")]
    SweepRunning,
    /// No node of the cluster has this ID.
    #[error("node {node_id} is not part of the cluster; `berth cluster status` lists its nodes")]
    NodeUnknown { node_id: u64 },
    /// A change to the cluster's membership was rejected.
    #[error("{problem}")]
    MembershipRefused {
        /// The cause and the next step.
        problem: String,
    },
    /// The call requires the leader, and this node is not the leader.
    #[error("this node is not the leader; {}", leader_advice(.leader.as_ref()))]
    NotLeader {
        /// The leader, if known.
        leader: Option<LeaderHint>,
    },
    /// No leader has a quorum. Nothing was written by this call.
    #[error(
        "no quorum: {cause}; try again, and check that a majority of voters are running and can reach each other"
    )]
    NoQuorum {
        /// A clause, such as "no leader is known".
        cause: String,
    },
    /// The replica cannot meet the requested consistency level.
    #[error(
        "the replica is behind: the read requires {asked}, but the replica is at {actual}; try again, or use \
     another node"
    )]
    ReplicaBehind {
        /// The required freshness, such as "revision 9".
        asked: String,
        /// The replica's freshness.
        actual: String,
    },
    /// The node cannot serve calls, for example during startup or shutdown.
    #[error("this node is not serving: {state}; use another node, or try again")]
    NotServing {
        /// A clause, such as "it is stopping".
        state: String,
    },
    /// A limit was reached, and the call was rejected without being queued.
    #[error("overloaded: {what} (at most {limit}); try again in {} ms", .retry_after.as_millis())]
    Overloaded {
        /// The limited resource, such as "writes in flight".
        what: String,
        limit: u64,
        retry_after: Duration,
    },
    /// The disk of the leader, or of a voter that a majority needs, is nearly full.
    #[error("{}", describe_full_disk(*free_bytes, *needed_bytes))]
    DiskFull {
        free_bytes: u64,
        /// Free space required to accept writes.
        needed_bytes: u64,
    },
    /// The write may or may not be applied.
    #[error("the outcome of the write is unknown ({cause}); {}", retry_advice(.request_id.as_deref()))]
    OutcomeUnknown {
        /// The write's request ID, if known.
        request_id: Option<String>,
        /// A clause, such as "leadership was lost".
        cause: String,
        /// True if the deadline passed, false if leadership or the connection was lost.
        timed_out: bool,
    },
    /// The deadline passed before the call finished. The call wrote nothing.
    #[error("the deadline passed while {waiting_for}; try again with a longer timeout")]
    DeadlineExceeded {
        /// Completes "the deadline passed while", as in "waiting for the leader".
        waiting_for: String,
    },
    /// The token belongs to another cluster.
    #[error(
        "the token belongs to cluster {asked}, but this is cluster {actual}; check the endpoints, or drop \
         the token"
    )]
    WrongCluster {
        /// The cluster named by the token.
        asked: String,
        /// The cluster that received the call.
        actual: String,
    },
    /// The token was issued before the cluster was restored.
    #[error(
        "the cluster was restored from a backup after the token was issued (restore epoch {asked}, now \
         {actual}); drop the token and read again"
    )]
    TokenBeforeRestore {
        /// The restore epoch of the token.
        asked: u64,
        /// The restore epoch of the cluster.
        actual: u64,
    },
    /// The revision that a page or snapshot token refers to is no longer pinned.
    #[error("the snapshot at revision {revision} is no longer held; start again from the first page")]
    SnapshotExpired { revision: u64 },
    /// The page or snapshot token belongs to another node, and the call could not be forwarded.
    #[error(
        "the token refers to a snapshot on node {node_id}, and the call could not be forwarded there; use that node, or start again from the first page"
    )]
    SnapshotElsewhere {
        /// The node that holds the snapshot.
        node_id: u64,
    },
    /// A bug in Berth. The node logs the details under the correlation ID.
    #[error("internal error; give the operator the correlation ID {correlation_id}")]
    Internal { correlation_id: String },
    /// Stored data is corrupt. The node logs the details under the correlation ID.
    #[error("data is damaged on this node; give the operator the correlation ID {correlation_id}")]
    DataLoss { correlation_id: String },
    /// An error that has a reason and no other data, such as `PERMISSION_DENIED` or `HISTORY_TRIMMED`.
    #[error("{}: {message}", status::reason_text(*.reason))]
    Simple {
        code: Code,
        reason: ErrorReason,
        /// The problem and the next step.
        message: String,
    },
    /// The client cannot open a secure connection to a node. No node sends this error.
    #[error("cannot connect securely to {address}: {cause}")]
    TlsFailed { address: String, cause: String },
    /// A status without recognized Berth details, for example from a proxy or the transport.
    #[error("{message} ({code:?})")]
    Foreign { code: Code, message: String },
}

/// Starts the `problem` of a membership refusal if the new node is unreachable. This is part of the protocol:
/// nodes send no other sign of that case, and the commands of every release look for it.
pub const NEW_NODE_UNREACHABLE: &str = "nobody answers";

/// The space that a node reports as needed after it has lost its files. No disk has that much.
pub const NEEDED_WITHOUT_FILES: u64 = u64::MAX;

fn describe_full_disk(free_bytes: u64, needed_bytes: u64) -> String {
    if needed_bytes == NEEDED_WITHOUT_FILES {
        return "a voter has lost its data files, so a restart would lose this write; see `berth cluster status`".to_owned();
    }
    format!(
        "the disk of a voter has {free_bytes} bytes free and needs {needed_bytes} for writes; make room on \
         the nodes that `berth cluster status` lists as DISK_FULL"
    )
}

impl ApiError {
    /// Returns true if the leader could not reach the node that it was asked to add.
    pub fn is_new_node_unreachable(&self) -> bool {
        matches!(self, Self::MembershipRefused { problem } if problem.starts_with(NEW_NODE_UNREACHABLE))
    }

    /// Creates an error for one invalid field.
    pub fn invalid(field: impl Into<String>, problem: impl std::fmt::Display) -> Self {
        Self::Invalid(vec![FieldViolation { field: field.into(), problem: problem.to_string() }])
    }

    /// Returns the suggested delay before a retry, if there is one.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NotLeader { leader: Some(_) } => Some(Duration::ZERO),
            Self::NotLeader { leader: None } | Self::NoQuorum { .. } | Self::NotServing { .. } => {
                Some(RETRY_ELECTION)
            }
            Self::ReplicaBehind { .. } => Some(RETRY_REPLICA),
            Self::Overloaded { retry_after, .. }
            | Self::Unverified { retry_after, .. }
            | Self::BudgetSpent { retry_after, .. } => Some(*retry_after),
            Self::NoHub { kind: NegativeKind::Enrolling, remember_for, .. } => Some(*remember_for),
            Self::Rejected(Rejection::Full { .. }) | Self::DiskFull { .. } => Some(RETRY_CAPACITY),
            _ => None,
        }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Batch { mut items } => {
                let refused = items.len() as u64;
                items.truncate(REPORTED_ITEMS_MAX);
                Self::BatchRefused { refused, items }
            }
            other => Self::Rejected(other),
        }
    }
}

/// About one election.
const RETRY_ELECTION: Duration = Duration::from_millis(200);
/// About one heartbeat.
const RETRY_REPLICA: Duration = Duration::from_millis(50);
/// Long, because an operator has to add capacity.
const RETRY_CAPACITY: Duration = Duration::from_secs(60);

/// Words the refusal of a write or a message that its hub could lose.
pub fn describe_hold(problem: &str, retry_after: Duration) -> String {
    format!("{problem}. The call did not run, so try again in {} s", retry_after.as_millis().div_ceil(1_000))
}

fn describe_unverified(device: &str, problem: &str, retry_after: Duration, is_held: bool) -> String {
    if is_held {
        return format!("device `{device}`: {}", describe_hold(problem, retry_after));
    }
    let wait = retry_after.as_millis();
    format!("cannot verify or update device `{device}` in Azure ({problem}); try again in {wait} ms")
}

fn describe_violations(violations: &[FieldViolation]) -> String {
    let mut text = match violations.first() {
        None => return "the request is malformed".to_owned(),
        Some(first) => format!("{}: {}", first.field, first.problem),
    };
    if violations.len() > 1 {
        text.push_str(&format!(" (and {} more)", violations.len() - 1));
    }
    text
}

fn describe_first_item(items: &[ItemRejection]) -> String {
    items
        .first()
        .map_or_else(String::new, |item| format!(", the first at index {}: {}", item.index, item.rejection))
}

fn describe_negative(kind: NegativeKind) -> &'static str {
    match kind {
        NegativeKind::Unspecified => "has no usable hub",
        NegativeKind::Unknown => "is not in the directory; check the ID (it is case-sensitive)",
        NegativeKind::Unassigned => {
            "has never registered, or its identity was deleted; it has no hub until it registers"
        }
        NegativeKind::Enrolling => "is being assigned; try again shortly",
        NegativeKind::Disabled => {
            "is disabled at its hub, and may be revoked; `berth reconcile device` with its ID shows why"
        }
        NegativeKind::Failed => "failed to register; check its DPS enrollment and reassign it",
        NegativeKind::Missing => "has no identity at its hub; have it register again, or remove it",
    }
}

fn describe_drift(class: DriftClass) -> &'static str {
    match class {
        DriftClass::HubUnknown => {
            "the topology has no such hub; add it, or have the device register elsewhere"
        }
        DriftClass::HubNotLinked => {
            "that hub is not linked to the scope; link it, or have the device register elsewhere"
        }
        DriftClass::Duplicate => "its registration ID belongs to another device; remove one of the two",
        DriftClass::WrongHub => "that hub does not accept new devices; make it active or add capacity",
        DriftClass::Unspecified
        | DriftClass::Missing
        | DriftClass::Pending
        | DriftClass::Disabled
        | DriftClass::Enrollment
        | DriftClass::Orphan => "the assignment was not adopted; assign the device manually",
    }
}

fn scope_suffix(scope: Option<&str>) -> String {
    scope.map_or_else(String::new, |scope| format!(" in scope `{scope}`"))
}

fn leader_advice(leader: Option<&LeaderHint>) -> String {
    match leader {
        Some(leader) => format!("ask node {} (`{}`) at {}", leader.node_id, leader.name, leader.address),
        None => "no leader is known yet; try again".to_owned(),
    }
}

fn retry_advice(request_id: Option<&str>) -> String {
    match request_id {
        Some(id) => format!("retry only with the same request ID {id}"),
        None => "retry only with the same request ID; if it had none, first check whether it was applied"
            .to_owned(),
    }
}
