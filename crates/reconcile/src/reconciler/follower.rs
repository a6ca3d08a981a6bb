//! Handles calls that need Azure on a follower. Only the leader calls Azure.

use std::time::Duration;

use berth_core::{DeviceId, Epoch, Mapping, ScopeNo};
use berth_edge::audit::side_effect;
use berth_proto::convert::duration_message;
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_proto::v1::{ReportFinding, ReportRequest, ReportResponse};
use berth_store::machine::Snapshot;
use tokio::time::Instant;

use super::Reconciler;
use crate::node::budget::ReportRank;
use crate::node::directory::served_scope;
use crate::outcome::{Verification, overloaded_error};
use crate::term::repeats::backlog::may_join_backlog;
use crate::verify::priority::report_rank;

/// A follower collects the devices of refused reports for this long.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// With the delay, this passes on 10,000 devices a second. DPS can check ten.
const BATCH_MAX: usize = 1_000;

impl Reconciler {
    /// Forwards a call to the leader. Fails with [`ApiError::NoQuorum`] if no leader can be reached.
    pub async fn forward(&self, call: peer::ForwardRequest) -> Result<peer::ForwardResponse, ApiError> {
        let _permit = self.waiting.try_acquire().map_err(|_| overloaded_error())?;
        let Some(response) = self.raft.forward(call).await else {
            return Err(ApiError::NoQuorum { cause: "no leader is known".to_owned() });
        };
        response.map_err(|status| match ApiError::from(&status) {
            ApiError::NotLeader { .. } => ApiError::NoQuorum { cause: "the leadership changed".to_owned() },
            // A refusal of this node's certificate says nothing about the caller.
            ApiError::Foreign { .. } | ApiError::Simple { .. } => {
                ApiError::NoQuorum { cause: format!("cannot reach the leader: {}", status.message()) }
            }
            error => error,
        })
    }

    /// Answers a report on a follower if the scope's budget is exhausted.
    ///
    /// `snapshot` must have passed a read barrier, so that this node knows the current leader.
    pub fn answer_on_follower(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Option<Verification> {
        let scope = served_scope(snapshot, mapping).ok()?.no;
        let leadership = self.raft.leadership()?;
        let key = (scope, report_rank(snapshot, mapping));
        let verification = self.exhausted_scopes.lock().answer(leadership, key, Instant::now())?;
        self.metrics.record_unforwarded_report();
        if may_join_backlog(snapshot.migrations(), mapping) {
            self.pass_on(device, mapping.epoch);
        }
        Some(verification)
    }

    /// Adds the device of a refused report to the next batch for the leader's backlog.
    fn pass_on(&self, device: &DeviceId, epoch: Epoch) {
        let mut batch = self.refused_reports.lock();
        let is_first = batch.is_empty();
        if batch.len() < BATCH_MAX {
            batch.insert(device.to_string(), epoch.0);
        }
        drop(batch);
        if !is_first {
            return;
        }
        let reconciler = self.clone();
        let send = async move {
            tokio::time::sleep(BATCH_DELAY).await;
            let epochs = std::mem::take(&mut *reconciler.refused_reports.lock());
            let call = peer::forward_request::Call::RefusedReports(peer::RefusedReports { epochs });
            drop(reconciler.forward(peer::ForwardRequest { call: Some(call) }).await);
        };
        self.spawn("refused-reports", side_effect(send));
    }

    /// Adds a follower's batch to the leader's backlog.
    pub fn keep_reports(&self, batch: &peer::RefusedReports) {
        let Some(leader) = self.leader() else { return };
        for (device, epoch) in batch.epochs.iter().take(BATCH_MAX) {
            if let Ok(device) = DeviceId::parse(device) {
                leader.verifier.keep_report(&device, Epoch(*epoch));
            }
        }
    }

    /// Forwards a report to the leader, and caches the response if the scope has no budget for its priority.
    pub async fn forward_report(
        &self,
        request: ReportRequest,
        priority: ReportRank,
    ) -> Result<ReportResponse, ApiError> {
        // Read both before the call: the leader may change during it, and its retry delay starts after this
        // point.
        let (leadership, sent) = (self.raft.leadership(), Instant::now());
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::Report(request)) };
        let response = self.forward(call).await?;
        let Some(peer::forward_response::Answer::Report(answer)) = response.answer else {
            return Err(ApiError::NoQuorum { cause: "the leader did not respond to the report".to_owned() });
        };
        if let (Some(leadership), Some(hint)) = (leadership, response.no_leave)
            && answer.finding() == ReportFinding::NotVerified
            && let (Ok(scope), Some(retry_after)) = (u16::try_from(hint.scope), hint.retry_after)
            && let Ok(retry_after) = Duration::try_from(retry_after)
        {
            let mut cache = self.exhausted_scopes.lock();
            cache.record(leadership, (ScopeNo(scope), priority), &answer.problem, retry_after, sent);
        }
        Ok(answer)
    }
}

/// Returns the hint that lets a follower answer further reports for an exhausted scope itself.
pub fn exhausted_scope_hint(verification: &Verification) -> Option<peer::NoLeave> {
    let scope = verification.exhausted_scope()?;
    Some(peer::NoLeave {
        scope: scope.0.into(),
        retry_after: Some(duration_message(verification.retry_after)),
    })
}
