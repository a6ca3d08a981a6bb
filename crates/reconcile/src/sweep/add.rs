//! Adds unknown devices and repairs moved ones in batches, without a query for each.

use berth_core::reconcile::{ObservedRegistration, OtherScope, Verdict, judge, judge_other_scope};
use berth_core::{
    Assign, Evidence, EvidenceSource, Mapping, Precondition, Provenance, RegistrationId, Scope, Timestamp,
};
use berth_store::machine::Snapshot;

use super::compare::Suspect;
use super::run::{SweepError, SweepRun};

/// An assignment, and the suspect to verify if the directory rejects it.
pub(super) type Addition = (Assign, Suspect);

impl SweepRun {
    /// Returns the assignment that adds a device, or gives it a first scope, unless that needs a query or is drift.
    pub(super) fn judge_new_row(
        &self,
        snapshot: &Snapshot,
        scope: &Scope,
        id: &RegistrationId,
        registration: &ObservedRegistration,
    ) -> Option<Assign> {
        self.term.judge_row(snapshot, scope, registration, |input| {
            let own = &ObservedRegistration::NotEnrolled;
            let verdict = match input.mapping {
                None => judge(snapshot.topology(), input),
                Some(Mapping { scope: None, .. }) => {
                    let other = OtherScope { id, own, is_new: false, is_connected: false };
                    judge_other_scope(snapshot.topology(), input, other)
                }
                Some(_) => return None,
            };
            let Verdict::Write(assign) = verdict else { return None };
            Some(Assign { registration: Some(id.clone()), ..*assign })
        })
    }

    /// Like an export, the listings can miss a recent move. Any DPS record overrides an import.
    pub(super) fn as_import(&self, mut assign: Assign) -> Assign {
        assign.evidence = EvidenceSource::Import;
        // A provenance exempts the device from its hub's state and limits, like one that DPS has confirmed.
        let evidence = Evidence { source: assign.evidence, at: Timestamp(self.term.clock.now_ms()) };
        assign.provenance = Some(Provenance { origin: assign.origin, evidence, had_scope: true });
        assign
    }

    /// Commits one batch. Returns the suspects of the devices that were not stored.
    pub(super) async fn add(&self, additions: Vec<Addition>) -> Result<Vec<Suspect>, SweepError> {
        if additions.is_empty() {
            return Ok(Vec::new());
        }
        self.ensure_running()?;
        let before = self.term.directory.newest();
        let (stored, rejected) = self.term.commit_rows(additions, |(assign, _)| assign).await;
        let added = stored.iter().filter(|(assign, _)| assign.precondition == Precondition::Absent).count();
        let moved = stored.iter().filter(|(Assign { device, .. }, _)| {
            self.has_new_hub(device, before.device(device).ok().flatten().as_ref())
        });
        let moved = moved.count();
        self.update_report(|report| {
            report.hubs_changed += moved as u64;
            report.adopted += added as u64;
            report.repaired += (stored.len() - added) as u64;
        });
        let mut suspects = Vec::from_iter(rejected.into_iter().map(|(_, suspect)| suspect));
        for (_, suspect) in &stored {
            if let Suspect::Unmapped(device, _, scope) = suspect {
                suspects.extend(self.unknown.lock().take_rival(*scope, device));
            }
        }
        Ok(suspects)
    }
}
