//! The task-local scope that links changes to the call that made them.
//!
//! The `note_*` functions add detail to the current call's line. Outside a scope, they do nothing.

use std::sync::Arc;

use berth_proto::convert::Envelope;
use berth_proto::disk::{ACTOR_BYTES_MAX, REASON_BYTES_MAX};
use parking_lot::Mutex;
use serde_json::Value;

use super::{AuditLog, AuditResult, CallInfo, Record};
use crate::access::Origin;
use crate::access::{Caller, CredentialKind, Roles};

tokio::task_local! {
    static CURRENT: Option<Arc<AuditedCall>>;
}

/// A call that changes or exports data. Dropping it writes a line, unless one of its changes has a line.
#[derive(Debug)]
pub struct AuditedCall {
    log: AuditLog,
    info: Arc<CallInfo>,
    notes: Mutex<CallNotes>,
}

#[derive(Debug, Default)]
struct CallNotes {
    record: Record,
    has_change: bool,
    is_dry_run: bool,
    is_repeat: bool,
}

impl AuditedCall {
    pub(crate) fn new(log: AuditLog, info: CallInfo) -> Arc<Self> {
        let record = Record { result: AuditResult::Cancelled, ..Record::default() };
        let notes = Mutex::new(CallNotes { record, ..CallNotes::default() });
        Arc::new(Self { log, info: Arc::new(info), notes })
    }

    /// Creates a call that names the caller of its changes, but has no line of its own.
    fn without_line(info: Arc<CallInfo>) -> Arc<Self> {
        Arc::new(Self { log: AuditLog::default(), info, notes: Mutex::default() })
    }

    /// Returns the caller's name, address and trace, for the leader's audit log.
    pub fn origin(&self) -> Origin {
        let (name, credential) = (self.info.name.clone(), self.info.credential);
        let caller =
            Caller { name, credential, roles: Roles::default(), expires_at: None, omits_groups: false };
        Origin { address: self.info.address, caller: Some(Arc::new(caller)), trace: self.info.trace }
    }

    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// Attributes the changes that `future` makes to this call.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(Some(self), future)
    }

    pub(crate) fn finish(&self, result: AuditResult) {
        self.notes.lock().record.result = result;
    }

    /// Returns the name to store with a change, such as `ci (anna)`.
    ///
    /// If the node accepts credentials, a declared name never comes first, so it cannot pass for a verified one.
    pub fn stored_actor(&self) -> String {
        let CallInfo { name, credential, actor, address, .. } = &*self.info;
        let room = ACTOR_BYTES_MAX.saturating_sub(name.len() + " ()".len());
        match credential {
            CredentialKind::None if actor.is_empty() => address.ip().to_string(),
            CredentialKind::None if !self.log.authenticates => actor.clone(),
            _ if actor.is_empty() || room == 0 => Envelope::actor(name),
            _ => format!("{name} ({})", &actor[..actor.floor_char_boundary(room)]),
        }
    }

    /// Returns the start of a record for one of this call's changes.
    pub(super) fn change_record(&self) -> Record {
        let mut notes = self.notes.lock();
        notes.has_change = true;
        Record {
            call: Some(Arc::clone(&self.info)),
            reason: notes.record.reason.clone(),
            ..Record::default()
        }
    }
}

impl Drop for AuditedCall {
    fn drop(&mut self) {
        let CallNotes { mut record, has_change, is_dry_run, is_repeat } =
            std::mem::take(self.notes.get_mut());
        if has_change || is_dry_run {
            return;
        }
        if is_repeat && matches!(record.result, AuditResult::Ok) {
            record.result = AuditResult::Repeated;
        }
        self.log.record(Record { call: Some(Arc::clone(&self.info)), ..record });
    }
}

/// Keeps the current call's scope for a task that the call spawns.
pub fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(AuditedCall::current(), future)
}

/// Attributes the changes that `future` makes to the current caller, if any. The call keeps its own line.
pub fn side_effect<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CURRENT
        .scope(AuditedCall::current().map(|call| AuditedCall::without_line(Arc::clone(&call.info))), future)
}

/// Attributes the repairs that a report causes to its sender.
pub fn for_report<F: Future>(origin: Option<Origin>, future: F) -> impl Future<Output = F::Output> {
    let info = origin.map(|Origin { address, caller, trace }| {
        let rpc = "berth.v1.LookupService/Report";
        CallInfo { trace, ..CallInfo::new(caller.as_deref(), address, rpc, &http::HeaderMap::new()) }
    });
    CURRENT.scope(info.map(|info| AuditedCall::without_line(Arc::new(info))), future)
}

pub fn note_request(request_id: &str, reason: &str, is_dry_run: bool) {
    note(|notes| {
        notes.record.request_id = truncated(request_id);
        notes.record.reason = truncated(reason);
        notes.is_dry_run = is_dry_run;
    });
}

/// Names the object of the call. Pass only validated values, which have a bounded size.
pub fn note_object(object: impl Into<String>, details: Value) {
    note(|notes| (notes.record.object, notes.record.details) = (object.into(), details));
}

/// Sets the revision of the data that the call exports.
pub fn note_revision(revision: u64) {
    note(|notes| notes.record.revision = Some(revision));
}

/// Marks the call as a retry of a request that has succeeded.
pub fn note_repeat() {
    note(|notes| notes.is_repeat = true);
}

fn note(update: impl FnOnce(&mut CallNotes)) {
    if let Some(call) = AuditedCall::current() {
        update(&mut call.notes.lock());
    }
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(REASON_BYTES_MAX)].to_owned()
}
