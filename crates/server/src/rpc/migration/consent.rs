//! Adds an operator's consent to the steps of a migration.

use berth_core::migration::Phase;
use berth_core::risk::{Risk, RiskKind, RiskKinds};
use berth_core::{MigrationAction, MigrationNo, counted};
use berth_proto::error::ApiError;
use berth_proto::v1::ErrorReason;
use berth_reconcile::overloaded_error;
use tonic::Code;

use super::parse_migration_name;
use crate::rpc::Api;
use crate::rpc::common::WriteContext;

impl Api {
    /// Returns the step that also accepts the kinds in `accept`. Fails if it would switch a wave during an outage.
    pub(super) async fn with_consent(
        &self,
        write: &WriteContext,
        name: &str,
        action: MigrationAction,
        accept: &[String],
    ) -> Result<MigrationAction, ApiError> {
        let kinds = parse_kinds(accept)?;
        let no = parse_migration_name(name)?;
        let snapshot = self.directory.barrier().await?.snapshot;
        let Some(migration) = snapshot.migrations().get(no) else { return Ok(action) };
        let head = &migration.head;
        let releases_wave = match action {
            MigrationAction::Start { .. } => head.phase == Phase::Staged,
            MigrationAction::Release(wave) => head.phase == Phase::Moving && wave.0 == head.released,
            _ => false,
        };
        if releases_wave && let Some(obstacle) = self.migrator.switch_obstacle(no, kinds).await {
            // `migrate run` has created the migration by now, so the same command with a flag would be refused.
            let step = if head.phase == Phase::Staged { "start" } else { "release" };
            let Risk { text, accept, .. } = obstacle;
            let message = format!(
                "{text}; to switch it anyway, run `berth migrate {step} {no} --accept {}`",
                kinds | accept
            );
            let error =
                ApiError::with_reason(Code::FailedPrecondition, ErrorReason::RiskNotAccepted, message);
            self.unless_repeat(write, Err(error))?;
        }
        Ok(match head.accepted {
            _ if kinds.is_empty() => action,
            Some(_) => MigrationAction::Accepting(kinds, Box::new(action)),
            // The migration predates consent and holds no member, so a script that accepts a risk must not fail.
            None if action == MigrationAction::Resume && head.phase != Phase::Paused => {
                MigrationAction::Remark
            }
            None => action,
        })
    }

    /// Fails if only this migration lets Berth look after a straggler or something at a lost hub, unless `accept` has its kind.
    pub(super) async fn check_forgetting(&self, no: MigrationNo, accept: &[String]) -> Result<(), ApiError> {
        let accepted = parse_kinds(accept)?;
        let snapshot = self.directory.barrier().await?.snapshot;
        // An open migration is refused for a plainer reason.
        let Some(migration) = snapshot.migrations().get(no).filter(|ended| ended.head.phase.is_terminal())
        else {
            return Ok(());
        };
        let mut losses =
            self.migrator.losses_of_forgetting(no, accepted).await.map_err(|_| overloaded_error())?;
        let awaited = self.migrator.without_revoked(&snapshot, migration);
        let unreachable =
            awaited.as_ref().map_or(migration, |awaited| &awaited.migration).unreachable(snapshot.topology());
        if unreachable > 0 && !accepted.has(RiskKind::LeftBehind) {
            let text = format!(
                "Berth would stop holding the writes to {} that Azure has not confirmed, and a copy would lose them; \
                 `berth migrate members {no} --outcome straggler` lists them",
                counted(unreachable, "straggler")
            );
            losses.push(Risk::new(RiskKind::LeftBehind, text));
        }
        if losses.is_empty() {
            return Ok(());
        }
        // Only the leader knows which identities it has disabled, and which stragglers are revoked. A follower would refuse for ever.
        self.leader()?;
        let kinds = accepted | losses.iter().map(|loss| loss.kind).collect();
        let texts = Vec::from_iter(losses.into_iter().map(|loss| loss.text)).join("; ");
        let message = format!("migration {no} is still needed: {texts}; keep it, or add --accept {kinds}");
        Err(ApiError::with_reason(Code::FailedPrecondition, ErrorReason::RiskNotAccepted, message))
    }
}

pub(super) fn parse_kinds(accept: &[String]) -> Result<RiskKinds, ApiError> {
    RiskKinds::parse(accept).map_err(|problem| ApiError::invalid("accept", problem))
}
