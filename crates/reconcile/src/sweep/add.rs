//! Adds unknown devices in batches, without a query for each. In an existing mapping, a batch sets only a first scope.

use berth_core::reconcile::{
    Identities, JudgeInput, ObservedRegistration, OtherScope, Verdict, VerifyTrigger, judge,
    judge_other_scope,
};
use berth_core::{
    Assign, Command, Evidence, EvidenceSource, Mapping, Precondition, Provenance, RegistrationId, Rejection,
    Scope, Timestamp,
};
use berth_store::machine::Snapshot;

use super::compare::Suspect;
use super::run::{SweepError, SweepRun};
use crate::node::directory::feature_level;

/// The second attempt omits the devices that the first one has rejected.
const ATTEMPTS_MAX: usize = 2;

/// A new mapping, and the suspect to verify if the directory rejects it.
pub(super) type Addition = (Assign, Suspect);

impl SweepRun {
    /// Returns the assignment that a registration calls for, unless that needs a query or is drift.
    pub(super) fn judge_row(
        &self,
        snapshot: &Snapshot,
        scope: &Scope,
        id: &RegistrationId,
        registration: &ObservedRegistration,
    ) -> Option<Assign> {
        let ObservedRegistration::Assigned { device, .. } = registration else { return None };
        let mapping = snapshot.device(device).ok()?;
        let input = JudgeInput {
            scope,
            device,
            mapping: mapping.as_ref(),
            move_kind: None,
            registration,
            identities: &Identities::new(),
            trigger: VerifyTrigger::Sweep,
            absent_ms: 0,
            now: Timestamp(self.term.clock.now_ms()),
            feature_level: feature_level(snapshot),
        };
        let verdict = match &mapping {
            None => judge(snapshot.topology(), &input),
            Some(Mapping { scope: None, .. }) => judge_other_scope(
                snapshot.topology(),
                &input,
                OtherScope {
                    id,
                    own: &ObservedRegistration::NotEnrolled,
                    is_new: false,
                    is_connected: false,
                },
            ),
            Some(_) => return None,
        };
        let Verdict::Write(assign) = verdict else { return None };
        Some(Assign { registration: Some(id.clone()), ..*assign })
    }

    /// Like an export, the listings can miss a recent move. Any DPS record overrides an import.
    pub(super) fn as_import(&self, snapshot: &Snapshot, mut assign: Assign) -> Assign {
        assign.evidence = EvidenceSource::Import;
        if feature_level(snapshot) >= 7 {
            // A provenance exempts the device from its hub's state and limits, like one that DPS has confirmed.
            let evidence = Evidence { source: assign.evidence, at: Timestamp(self.term.clock.now_ms()) };
            assign.provenance = Some(Provenance { origin: assign.origin, evidence, had_scope: true });
        }
        assign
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
            let before = self.term.directory.newest();
            match self.term.propose("adopted from Azure's listings", Command::BatchAssign(batch)).await {
                Ok(Ok(_)) => {
                    let added = additions
                        .iter()
                        .filter(|(assign, _)| assign.precondition == Precondition::Absent)
                        .count();
                    let moved = additions.iter().filter(|(Assign { device, .. }, _)| {
                        self.has_new_hub(device, before.device(device).ok().flatten().as_ref())
                    });
                    let moved = moved.count();
                    self.update_report(|report| {
                        report.hubs_changed += moved as u64;
                        report.adopted += added as u64;
                        report.repaired += (additions.len() - added) as u64;
                    });
                    for (_, suspect) in &additions {
                        if let Suspect::Unmapped(device, _, scope) = suspect {
                            suspects.extend(self.unknown.lock().take_rival(*scope, device));
                        }
                    }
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
