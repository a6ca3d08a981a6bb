//! Tells what a migration waits for. Only the leader knows that.

use std::time::Duration;

use berth_core::MigrationNo;
use berth_core::member_check::MoveDirection;
use berth_core::migration::Migration;
use berth_proto::internal::forward_request::Call;
use berth_proto::internal::forward_response::Answer;
use berth_proto::internal::{ForwardRequest, ForwardResponse, MigrationActivity};

use crate::rpc::Api;

const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    /// Returns the default if the leader does not respond in time.
    pub(crate) async fn activity(&self, migration: &Migration) -> MigrationActivity {
        if MoveDirection::from_migration(migration).is_none() {
            return MigrationActivity::default();
        }
        let no = migration.head.no;
        if self.reconciler.raft.leading_term().is_some() {
            return self.own_activity(no);
        }
        let call = self.reconciler.forward(ForwardRequest { call: Some(Call::ReadActivity(no.0)) });
        match tokio::time::timeout(LEADER_TIMEOUT, call).await {
            Ok(Ok(ForwardResponse { answer: Some(Answer::Activity(activity)), .. })) => activity,
            _ => MigrationActivity::default(),
        }
    }

    pub(crate) fn own_activity(&self, no: MigrationNo) -> MigrationActivity {
        MigrationActivity {
            rollback_idle: self.migrator.is_rollback_idle(no),
            awaited_quota: self.migrator.awaited_quota(no),
        }
    }
}
