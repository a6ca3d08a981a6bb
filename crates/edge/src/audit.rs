//! The audit log: one JSON line for each change, export, backup and refusal.
//!
//! A change is recorded where it enters Raft, so no handler can omit it and no disconnect can hide it. The edge runs each
//! mutating call in an `AuditedCall` scope, which names the caller of those changes. A call that sends nothing to Raft
//! gets one line of its own. A change outside any scope is attributed to Berth.

mod call;
mod command;
mod line;
mod metrics;
mod migration;
mod queue;
mod sink;

use std::borrow::Cow;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use berth_auth::ACTOR_BINARY_HEADER;
use berth_core::Outcome;
use berth_proto::convert::{ACTOR_KEY, Envelope};
use berth_proto::error::ApiError;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;
use tonic::Status;
use tonic::metadata::MetadataMap;

pub use call::{
    AuditedCall, for_report, inherit, note_object, note_repeat, note_request, note_revision, side_effect,
};
pub use command::CommandEffects;
pub use metrics::AuditMetrics;
pub use migration::{describe_spec, describe_switch};
pub use sink::AuditFileError;

use crate::access::{Caller, CredentialKind};
use crate::trace_context::TraceContext;
use queue::AuditQueue;
use sink::Sink;

/// Error messages can quote the request, so they are truncated.
const ERROR_BYTES_MAX: usize = 512;

/// A handle to a node's audit log. The default value discards all records.
#[derive(Debug, Clone, Default)]
pub struct AuditLog {
    queue: Option<Arc<AuditQueue>>,
    /// True if this node accepts credentials.
    authenticates: bool,
}

impl AuditLog {
    /// Opens the destination and starts the writer thread, which ends with the last handle.
    ///
    /// Without a `file`, records go to the node's log.
    pub fn start(
        file: Option<&Path>,
        node_name: &str,
        authenticates: bool,
        metrics: AuditMetrics,
    ) -> Result<Self, AuditFileError> {
        let queue = Sink::open(file)?.map(|sink| AuditQueue::start(sink, node_name.to_owned(), metrics));
        Ok(Self { queue, authenticates })
    }

    /// Records a call that was refused before it reached its handler.
    pub fn refusal(&self, call: CallInfo, status: &Status) {
        self.refusal_with(call, AuditResult::from(&ApiError::from(status)), Value::Null);
    }

    pub(crate) fn refusal_with(&self, call: CallInfo, result: AuditResult, details: Value) {
        self.record(Record { call: Some(Arc::new(call)), result, details, ..Record::default() });
    }

    /// Starts the record of a change that is not a directory command. The current call, if any, is its author.
    pub fn begin(&self, action: &'static str, object: String, details: Value) -> PendingRecord {
        let base = AuditedCall::current().map(|call| call.change_record()).unwrap_or_default();
        PendingRecord { log: self.clone(), record: Record { action, object, details, ..base } }
    }

    /// Starts the record of an encoded proposal.
    pub fn begin_command(&self, call: Option<&AuditedCall>, proposal: Bytes) -> PendingRecord {
        let base = call.map(AuditedCall::change_record).unwrap_or_default();
        PendingRecord { log: self.clone(), record: Record { proposal, ..base } }
    }

    /// Waits briefly until the queued records are written, and accepts no more. Call it when the node has stopped.
    pub async fn flush(&self) {
        if let Some(queue) = &self.queue {
            queue.flush().await;
        }
    }

    fn record(&self, record: Record) {
        let is_noise = match &record.result {
            // A redirected caller retries at the leader. Berth's own tasks lose races routinely, and retry.
            AuditResult::Failed { reason, .. } => *reason == "NOT_LEADER" || record.call.is_none(),
            _ => false,
        };
        if let Some(queue) = self.queue.as_ref().filter(|_| !is_noise) {
            queue.push(berth_host::now(), record);
        }
    }
}

/// The caller and method of a call.
#[derive(Debug)]
pub struct CallInfo {
    name: String,
    credential: CredentialKind,
    /// The name that the caller declared. It is not verified.
    actor: String,
    address: SocketAddr,
    rpc: &'static str,
    trace: Option<TraceContext>,
}

impl CallInfo {
    pub fn new(caller: Option<&Caller>, address: SocketAddr, rpc: &'static str, headers: &HeaderMap) -> Self {
        Self {
            name: caller.map_or(Caller::ANONYMOUS, |caller| caller.name.as_str()).to_owned(),
            credential: caller.map_or(CredentialKind::None, |caller| caller.credential),
            actor: Envelope::actor(&declared_actor(headers).unwrap_or_default()),
            address,
            rpc,
            trace: TraceContext::from_headers(headers),
        }
    }
}

/// Reads the name as UTF-8, or else as Latin-1, which browsers and many HTTP libraries send.
fn declared_actor(headers: &HeaderMap) -> Option<String> {
    let binary = headers.get(ACTOR_BINARY_HEADER).and_then(|value| {
        let headers = HeaderMap::from_iter([(HeaderName::from_static(ACTOR_BINARY_HEADER), value.clone())]);
        MetadataMap::from_headers(headers).get_bin(ACTOR_BINARY_HEADER)?.to_bytes().ok()
    });
    let bytes = binary.as_deref().or_else(|| headers.get(ACTOR_KEY).map(HeaderValue::as_bytes))?;
    Some(
        str::from_utf8(bytes).map_or_else(|_| bytes.iter().copied().map(char::from).collect(), str::to_owned),
    )
}

#[derive(Debug, Clone, Default)]
pub enum AuditResult {
    Ok,
    /// A retry received the outcome of an earlier attempt.
    Repeated,
    /// The caller disconnected, or its deadline passed.
    Cancelled,
    /// The change may have been committed.
    #[default]
    Unknown,
    Failed {
        reason: Cow<'static, str>,
        message: String,
    },
}

impl AuditResult {
    pub fn failed(reason: impl Into<Cow<'static, str>>, error: &impl ToString) -> Self {
        let (reason, message) = (reason.into(), error.to_string());
        Self::Failed { reason, message: message[..message.floor_char_boundary(ERROR_BYTES_MAX)].to_owned() }
    }
}

impl From<&ApiError> for AuditResult {
    fn from(error: &ApiError) -> Self {
        match error {
            ApiError::OutcomeUnknown { .. } => Self::Unknown,
            ApiError::Foreign { message, .. } => Self::failed(error.reason(), message),
            _ => Self::failed(error.reason(), error),
        }
    }
}

/// The content of one line, before the writer thread formats it.
#[derive(Debug, Default)]
struct Record {
    /// `None` if Berth made the change itself.
    call: Option<Arc<CallInfo>>,
    action: &'static str,
    object: String,
    details: Value,
    reason: String,
    request_id: String,
    result: AuditResult,
    revision: Option<u64>,
    /// The encoded proposal, if the change is a directory command. Its content replaces the fields above.
    proposal: Bytes,
    outcome: Option<Outcome>,
    /// `None` for a retry, because only its outcome is stored.
    effects: Option<CommandEffects>,
}

impl Record {
    /// True if the call neither changed nor exported anything.
    fn is_refusal(&self) -> bool {
        matches!(self.result, AuditResult::Failed { .. }) && self.revision.is_none()
    }
}

/// A change in progress. Dropping it records an unknown outcome.
#[must_use]
pub struct PendingRecord {
    log: AuditLog,
    record: Record,
}

impl PendingRecord {
    pub fn with_revision(mut self, revision: u64) -> Self {
        self.record.revision = Some(revision);
        self
    }

    pub fn with_outcome(mut self, outcome: &Outcome) -> Self {
        self.record.outcome = Some(outcome.clone());
        self.with_revision(outcome.revision().0)
    }

    pub fn with_effects(mut self, effects: CommandEffects) -> Self {
        self.record.effects = Some(effects);
        self
    }

    pub fn finish(mut self, result: AuditResult) {
        self.record.result = result;
    }

    /// Writes no line, because nothing has changed.
    pub fn discard(mut self) {
        self.log = AuditLog::default();
    }

    /// Records `result` and returns it.
    pub fn observe<T, E: Clone + Into<ApiError>>(self, result: Result<T, E>) -> Result<T, E> {
        let error: Option<ApiError> = result.as_ref().err().map(|error| error.clone().into());
        self.finish(error.as_ref().map_or(AuditResult::Ok, AuditResult::from));
        result
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        self.log.record(std::mem::take(&mut self.record));
    }
}
