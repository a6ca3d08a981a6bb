//! Helpers shared by the handlers: response headers, the write path and internal errors.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::FreshSnapshot;
use berth_consensus::raft::Role;
use berth_core::{Command, Outcome, Proposal, RequestId, Revision};
use berth_edge::audit::{self, AuditedCall};
use berth_proto::convert::{Envelope, duration_message};
use berth_proto::error::ApiError;
use berth_proto::v1::{NodeRole, ResponseHeader};
use berth_store::machine::Snapshot;
use tonic::{Request, Status};

use super::Api;
use super::lookup::LookupError;

/// The fields common to all write requests.
#[derive(Debug, Clone)]
pub(crate) struct WriteContext {
    envelope: Envelope,
    actor: String,
    validate_only: bool,
}

impl WriteContext {
    pub(crate) fn parse(
        actor: String,
        request_id: &str,
        reason: &str,
        validate_only: bool,
    ) -> Result<Self, ApiError> {
        audit::note_request(request_id, reason, validate_only);
        Ok(Self { envelope: Envelope::from_fields(request_id, reason)?, actor, validate_only })
    }

    pub(crate) fn request_id(&self) -> Option<RequestId> {
        self.envelope.request_id
    }

    pub(crate) fn validate_only(&self) -> bool {
        self.validate_only
    }

    pub(crate) fn actor(&self) -> &str {
        &self.actor
    }

    pub(crate) fn reason(&self) -> &str {
        &self.envelope.reason
    }

    pub(crate) fn with_request_id(mut self, id: Option<RequestId>) -> Self {
        self.envelope.request_id = id;
        self
    }

    /// Builds a proposal without a request ID, for a step that is safe to repeat.
    pub(super) fn proposal_without_id(&self, command: Command) -> Proposal {
        Proposal { request_id: None, ..self.proposal(command) }
    }

    pub(crate) fn proposal(&self, command: Command) -> Proposal {
        Proposal {
            request_id: self.envelope.request_id,
            // The decoder computes it from the command's bytes.
            payload_hash: 0,
            actor: self.actor.clone(),
            reason: self.envelope.reason.clone(),
            command,
        }
    }
}

/// Returns the name to store with the changes of a request.
pub(super) fn request_actor<T>(request: &Request<T>) -> String {
    request.extensions().get::<Arc<AuditedCall>>().map(|call| call.stored_actor()).unwrap_or_default()
}

impl Api {
    /// Builds the response header of a read.
    pub(crate) fn header(&self, fresh: &FreshSnapshot) -> ResponseHeader {
        let role = match fresh.role {
            Role::Leader => NodeRole::Leader,
            Role::Follower => NodeRole::Follower,
            Role::Learner => NodeRole::Learner,
        };
        self.header_at(&fresh.snapshot, fresh.snapshot.revision(), fresh.age_bound, role)
    }

    /// Converts a lookup error to a status. If the error describes directory state, the status carries a
    /// token for the latest local revision, which is at least the revision that was read.
    pub(super) fn lookup_status(&self, failure: impl Into<LookupError>) -> Status {
        let LookupError { error, doubt } = failure.into();
        let describes_state = matches!(
            error,
            ApiError::NoHub { .. }
                | ApiError::NotAdopted { .. }
                | ApiError::Unverified { .. }
                | ApiError::RegistrationUnknown { .. }
                | ApiError::RegistrationAmbiguous { .. }
                | ApiError::Rejected(_)
        );
        let newest = self.directory.newest();
        let read_at = self.directory.token(&newest, newest.revision()).filter(|_| describes_state);
        error.into_status_with_doubt(read_at, doubt.as_deref())
    }

    /// Builds the response header of a write. Only the leader writes, so the age is zero.
    pub(crate) fn write_header(&self, revision: Revision) -> ResponseHeader {
        self.header_at(&self.directory.newest(), revision, Duration::ZERO, NodeRole::Leader)
    }

    fn header_at(
        &self,
        snapshot: &Snapshot,
        revision: Revision,
        age_bound: Duration,
        role: NodeRole,
    ) -> ResponseHeader {
        ResponseHeader {
            token: self.directory.token(snapshot, revision).map(|token| token.encode()).unwrap_or_default(),
            // `Duration::MAX` means that the age is unknown.
            age_bound: (age_bound != Duration::MAX).then(|| duration_message(age_bound)),
            served_by: self.directory.node().name.clone(),
            role: role as i32,
            revision: revision.0,
        }
    }

    /// Proposes `command`, or performs a dry run if `validate_only` is set.
    pub(crate) async fn execute(
        &self,
        write: &WriteContext,
        command: Command,
    ) -> Result<(ResponseHeader, Outcome), ApiError> {
        let proposal = write.proposal(command);
        if write.validate_only() {
            let (fresh, outcome) = self.directory.dry_run(proposal).await?;
            return Ok((self.header(&fresh), outcome));
        }
        let outcome = self.directory.propose(proposal).await?;
        Ok((self.write_header(outcome.revision()), outcome))
    }
}

/// Logs an outcome that does not match its command. This indicates a bug.
pub(crate) fn unexpected_outcome(outcome: &Outcome) -> ApiError {
    let correlation_id = berth_host::new_uuid().to_string();
    tracing::error!(%correlation_id, ?outcome, "unexpected outcome for the proposed command");
    ApiError::Internal { correlation_id }
}
