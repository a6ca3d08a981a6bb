//! Adds unknown devices in batches, without a query for each. A batch cannot change an existing mapping.

use berth_core::reconcile::{Identities, JudgeInput, ObservedRegistration, Verdict, VerifyTrigger, judge};
use berth_core::{Assign, Command, RegistrationId, Rejection, Scope, Timestamp};
use berth_store::machine::Snapshot;

use super::compare::Suspect;
use super::run::{SweepError, SweepRun};
use crate::directory::feature_level;

/// The second attempt omits the devices that the first one has rejected.
const ATTEMPTS_MAX: usize = 2;

/// A new mapping, and the suspect to verify if the directory rejects it.
pub(super) type Addition = (Assign, Suspect);

impl SweepRun {
    /// Returns the assignment that creates a mapping for a registration, unless that needs a query or is drift.
    pub(super) fn judge_unknown(
        &self,
        snapshot: &Snapshot,
        scope: &Scope,
        id: &RegistrationId,
        registration: &ObservedRegistration,
    ) -> Option<Assign> {
        let ObservedRegistration::Assigned { device, .. } = registration else { return None };
        let input = JudgeInput {
            scope,
            device,
            mapping: None,
            move_kind: None,
            registration,
            identities: &Identities::new(),
            trigger: VerifyTrigger::Sweep,
            now: Timestamp(self.term.clock.now_ms()),
            feature_level: feature_level(snapshot),
        };
        let Verdict::Write(assign) = judge(snapshot.topology(), &input) else { return None };
        Some(Assign { registration: Some(id.clone()), ..*assign })
    }

    /// Commits one batch. Returns the suspects of the devices that were not added.
    pub(super) async fn add(&self, mut additions: Vec<Addition>) -> Result<Vec<Suspect>, SweepError> {
        let mut suspects = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            if additions.is_empty() {
                break;
            }
            self.ensure_running()?;
            let batch = additions.iter().map(|(assign, _)| assign.clone()).collect();
            match self.term.propose("adopted from Azure's listings", Command::BatchAssign(batch)).await {
                Ok(Ok(_)) => {
                    self.update_report(|report| report.adopted += additions.len() as u64);
                    return Ok(suspects);
                }
                Ok(Err(Rejection::Batch { items })) => {
                    // The items are sorted by index, so a removal does not move the earlier ones.
                    for item in items.iter().rev() {
                        if (item.index as usize) < additions.len() {
                            suspects.push(additions.swap_remove(item.index as usize).1);
                        }
                    }
                }
                Ok(Err(_)) | Err(_) => break,
            }
        }
        suspects.extend(additions.into_iter().map(|(_, suspect)| suspect));
        Ok(suspects)
    }
}
