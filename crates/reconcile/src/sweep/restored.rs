//! Tells restored migrations which enrollments changed after the backup.

use std::collections::BTreeMap;

use berth_core::reconcile::event_after_restore;
use berth_core::{Command, EvidenceSource, MemberUpdate, MigrationAction, MigrationStep, Scope};

use super::report::SweepPlan;
use super::run::{SweepError, SweepRun, damaged};
use crate::azure::gate::Priority;
use crate::azure::listing::EnrollmentRow;
use crate::term::sweep_results::SweepTarget;

impl SweepRun {
    /// Lists the enrollments of the scopes in `plans` again. This must follow the comparison, which records arrivals.
    pub(super) async fn update_restored_members(&self, plans: &[SweepPlan]) -> Result<(), SweepError> {
        for plan in plans {
            let SweepTarget::Scope(no) = plan.target else { continue };
            let Some(scope) = self.term.directory.newest().topology().scope(no).cloned() else {
                continue;
            };
            match self.update_scope(&scope).await {
                Err(SweepError::Skipped(problem)) => self.skip_target(plan, &problem),
                result => result?,
            }
        }
        Ok(())
    }

    async fn update_scope(&self, scope: &Scope) -> Result<(), SweepError> {
        let mut pages = self.term.azure.list_enrollments(scope, Priority::Patient);
        while let Some(page) = self.next_page(SweepTarget::Scope(scope.no), &mut pages).await? {
            self.record_events(scope, &page.rows).await?;
        }
        Ok(())
    }

    /// The rows need no verification. Either event only makes a migration read the enrollment before it ends.
    async fn record_events(&self, scope: &Scope, rows: &[EnrollmentRow]) -> Result<(), SweepError> {
        let snapshot = self.term.directory.newest();
        let mut events = BTreeMap::<_, Vec<_>>::new();
        for row in rows {
            if let Some(mapping) = snapshot.device(&row.device).map_err(damaged)?
                && mapping.scope == Some(scope.no)
                && let Some(member) = mapping.member
                && let Some(event) = event_after_restore(snapshot.topology(), &mapping, &row.policy)
            {
                events
                    .entry((member.migration, event))
                    .or_default()
                    .push((row.device.clone(), mapping.epoch));
            }
        }
        drop(snapshot);
        for ((migration, event), members) in events {
            let action = MigrationAction::UpdateMembers(MemberUpdate {
                event,
                evidence: EvidenceSource::Dps,
                members,
            });
            let command = Command::Migration(MigrationStep { migration, expected: None, action });
            // Only a migration that is too close to its end rejects the event. The next sweep lists its drift.
            if let Err(error) = self.term.propose("observed in DPS after a restore", command).await {
                return Err(SweepError::Skipped(format!(
                    "cannot update migration {migration}: {}",
                    error.problem
                )));
            }
        }
        Ok(())
    }
}
