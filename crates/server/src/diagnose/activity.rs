//! Tells what a migration waits for. Only the leader knows that.

use std::time::Duration;

use berth_core::MigrationNo;
use berth_core::member_check::MoveDirection;
use berth_core::migration::Migration;
use berth_migrate::WithoutRevoked;
use berth_proto::error::ApiError;
use berth_proto::internal::forward_request::Call;
use berth_proto::internal::forward_response::Answer;
use berth_proto::internal::{ForwardRequest, ForwardResponse, MigrationActivity};
use berth_proto::v1;
use berth_store::machine::Snapshot;

use crate::rpc::Api;

const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    /// Describes a migration as the leader sees it, without its revoked members. If the leader does not respond, the
    /// counts are those of `snapshot`.
    pub(crate) async fn describe_live(
        &self,
        snapshot: &Snapshot,
        migration: &Migration,
    ) -> Result<(v1::Migration, MigrationActivity), ApiError> {
        let mut activity = self.activity(migration).await;
        let mut message = match activity.without_revoked.take() {
            Some(message) => message,
            None => self.describe(snapshot, migration).await?,
        };
        message.revoked = activity.revoked;
        Ok((message, activity))
    }

    /// Returns the default if the leader does not respond in time.
    async fn activity(&self, migration: &Migration) -> MigrationActivity {
        if MoveDirection::from_migration(migration).is_none() && !migration.has_outstanding() {
            return MigrationActivity { revoked: Some(0), ..Default::default() };
        }
        let no = migration.head.no;
        if self.reconciler.raft.leading_term().is_some() {
            return self.own_activity(no).await;
        }
        let call = self.reconciler.forward(ForwardRequest { call: Some(Call::ReadActivity(no.0)) });
        match tokio::time::timeout(LEADER_TIMEOUT, call).await {
            Ok(Ok(ForwardResponse { answer: Some(Answer::Activity(activity)), .. })) => activity,
            _ => MigrationActivity::default(),
        }
    }

    pub(crate) async fn own_activity(&self, no: MigrationNo) -> MigrationActivity {
        let mut activity = MigrationActivity {
            rollback_idle: self.migrator.is_rollback_idle(no),
            awaited_quota: self.migrator.awaited_quota(no),
            ..Default::default()
        };
        let snapshot = self.directory.newest();
        let found =
            snapshot.migrations().get(no).and_then(|stored| self.migrator.without_revoked(&snapshot, stored));
        let Some(WithoutRevoked { migration, revoked, is_checked }) = found else { return activity };
        if revoked > 0 {
            let Ok(message) = self.describe(&snapshot, &migration).await else { return activity };
            activity.without_revoked = Some(message);
            activity.rollback_idle &= migration.pending() > 0;
        }
        activity.revoked = is_checked.then_some(revoked);
        activity
    }
}
