//! The driver's steps in a rollback. They do not call Azure.

use berth_core::{EvidenceSource, MemberEvent, MemberUpdate, MigrationAction, MigrationNo};
use berth_store::machine::RowDamage;

use super::throttle::StepThrottle;
use super::{Driver, StepOutcome};
use crate::members::{MemberRow, member_rows};
use crate::status::idle_rollback::ROLLBACK_ENDS_AFTER;

impl Driver {
    /// Ends an immediate rollback whose devices have stopped returning, unless a nudge may still bring them back.
    pub(super) async fn end_idle_rollback(&self, no: MigrationNo) -> StepOutcome {
        let Some(migration) = self.directory.newest().migrations().get(no).cloned() else {
            return StepOutcome::Idle;
        };
        if migration.nudge().is_some()
            || migration.awaits_retired()
            || !self.moves.rollbacks.is_idle(no, ROLLBACK_ENDS_AFTER)
            // A held member would end as a straggler, with an enrollment that names the target.
            || !self.moves.holds.of(no).by_kind.is_empty()
        {
            return StepOutcome::Idle;
        }
        let action = MigrationAction::Complete { stragglers_max: migration.tally().not_returned() };
        let reason =
            format!("automatic: no device has returned for {} min", ROLLBACK_ENDS_AFTER.as_secs() / 60);
        self.step(no, Some(migration.head.revision), action, &reason).await
    }

    /// Maps the next chunk's arrived members back to their source. Wraps around after the last chunk.
    pub(super) async fn reset_mappings(&mut self, no: MigrationNo) -> StepOutcome {
        let snapshot = self.directory.newest();
        let Some(migration) = snapshot.migrations().get(no) else { return StepOutcome::Idle };
        let chunks = migration.head.chunks;
        let chunk = self.next_chunks.get(&no).copied().filter(|chunk| *chunk < chunks).unwrap_or(0);
        self.next_chunks.insert(no, chunk + 1);
        let arrived = |row: Result<MemberRow, RowDamage>| match row {
            Ok(row) if row.mapping.hub != Some(row.member.target) => None,
            Ok(row) if !migration.returns_without_evidence(&row.member) => None,
            Ok(row) => Some(Ok((row.device, row.mapping.epoch))),
            Err(damage) => Some(Err(damage)),
        };
        let arrived: Result<Vec<_>, _> = member_rows(&snapshot, no, chunk, 0).filter_map(arrived).collect();
        drop(snapshot);
        match arrived {
            Err(damage) => {
                tracing::error!(%damage, "a chunk of members cannot be read");
                StepOutcome::Failed
            }
            Ok(members) if members.is_empty() => {
                tokio::task::yield_now().await;
                StepOutcome::Progress
            }
            Ok(members) => {
                let evidence = EvidenceSource::Operator;
                let update = MemberUpdate { event: MemberEvent::Returned, evidence, members };
                let throttle = StepThrottle::start(self.directory.work());
                let outcome =
                    self.step(no, None, MigrationAction::UpdateMembers(update), "immediate rollback").await;
                throttle.pause(self.directory.work()).await;
                outcome
            }
        }
    }
}
