//! Takes a device's hub away, once two readings have missed the device.
//!
//! DPS deletes the old identity of a moving device up to five seconds before it shows the new hub. One reading cannot tell
//! that from a deletion. The first check therefore only notes the miss, and `repeat` takes the second reading.

use std::time::Duration;

use berth_core::reconcile::{
    Conclusion, Drift, DriftClass, HubLoss, NEGATIVE_TTL_MS, NoHubReason, ObservedRegistration,
};
use berth_core::{DeviceId, Epoch};

use super::Verifier;
use super::check::Check;
use crate::ids::DeviceQuery;
use crate::node::directory::directory_side;
use crate::outcome::{Finding, Proof, QueryError, QueryResult, Verification};

impl Verifier {
    /// Commits the write if this check completes the proof. The check must have read the scopes.
    pub(super) async fn prove_hub_loss(
        &self,
        query: &DeviceQuery,
        loss: HubLoss,
        check: &mut Check,
    ) -> QueryResult<Verification> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let may_retire = query.trigger.may_retire();
        let absent = |drift| Verification {
            proof: Proof::Absent,
            ..Verification::new(Finding::Negative { kind: NoHubReason::Missing, drift }, NEGATIVE_TTL_MS)
        };
        // The device may have registered through a scope that is down. A retirement would outrank that older registration
        // for good, so the device is listed as `MISSING` until the scope answers.
        if let Some(theirs) = self.find_in_unread_scopes(query, check).await {
            self.note_miss(device, mapping.epoch, check);
            let drift = Drift { class: DriftClass::Missing, ours: directory_side(snapshot, mapping), theirs };
            return Ok(self.record_finding(query, mapping.epoch, absent(Some(drift))));
        }
        check.evidence.require_second_reading();
        let was_proven = self.standing_proof(device, mapping.epoch).is_some();
        let mut verification = self.complete_absence(query, check, absent(None)).await?;
        if may_retire
            && matches!(verification.conclusion, Some((Conclusion::Gone(gone), _)) if gone.is_repeated())
        {
            if check.evidence.has_record() {
                // An app's own check would end here, so it must not wait for the search.
                self.cache_finding(device, mapping.epoch, verification.clone());
            } else if !was_proven {
                // An app's own check would search the hubs too, so this proof is not complete yet.
                self.term.absences.forget_proof(device);
            }
            if let Some(hub) = self.find_identity_in_use(query, check).await? {
                self.list_identity_in_use(query, hub);
                // The device may have just registered there. A new first miss makes the leader read DPS after its lag.
                self.term.absences.forget(device);
                verification = self.complete_absence(query, check, absent(None)).await?;
            }
        }
        let readings = check.readings(snapshot.topology(), mapping);
        match &verification.conclusion {
            Some((Conclusion::Gone(gone), _)) if gone.is_repeated() => {
                if let Some(assign) = gone.permit(loss) {
                    return self.repair(query, assign).await;
                }
            }
            // A sweep or an event would take the finding as final, although a failed reading has left the device
            // unchecked. The error makes them count or repeat the check. An app gets the conclusion instead, and waits.
            Some((_, problem)) if may_retire && readings.has_failed() => {
                return Err(QueryError::temporary(problem));
            }
            _ => {}
        }
        // Apps get this finding, with its shorter cache time. Their next reading may show the move sooner.
        let verification = self.record_finding(query, mapping.epoch, verification);
        // No second reading is awaited if it could not retire the device: a report never does, this check came after
        // DPS's lag already, or another hub has the device.
        if !may_retire || readings.outlasts_lag() || readings.is_seen_elsewhere {
            return Ok(verification);
        }
        self.term.absences.await_proof(device, mapping.epoch);
        Ok(Verification::awaiting_proof(self.time_until_next_reading(&readings)))
    }

    /// Returns the time for which a further check that may retire the device could prove nothing.
    pub fn time_until_proof(&self, device: &DeviceId, epoch: Epoch) -> Option<Duration> {
        self.term.absences.time_until_proof(device, epoch).filter(|wait| !wait.is_zero())
    }

    /// Lets a second reading use twins, because a registry has a far smaller budget. The first has read the registries.
    ///
    /// A hub that shows a twin, or cannot be read, is left to the judge.
    pub(super) async fn read_twins_for_proof(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
        check: &mut Check,
    ) -> QueryResult<()> {
        if !self.is_second_reading(query) {
            return Ok(());
        }
        let topology = query.snapshot.topology();
        let names_hub = matches!(registration, ObservedRegistration::Assigned { .. });
        let is_needed = |hub| {
            if query.mapping.hub == Some(hub) {
                // A report has its own rules for the hub that it is about; see `reported_hub`.
                return query.trigger.may_retire();
            }
            // Without a record, the judge reads every linked hub.
            !names_hub
                && query.scope.linked_hubs.contains(&hub)
                && topology.hub(hub).is_some_and(|hub| !self.health.is_down(hub))
        };
        check.evidence.add_earlier_miss();
        self.search_linked_hubs(query, is_needed, &mut check.evidence).await
    }

    fn is_second_reading(&self, query: &DeviceQuery) -> bool {
        let absences = &self.term.absences;
        let epoch = query.mapping.epoch;
        if query.trigger.follows_hub_miss() {
            // Twin reads count against a hub's daily messages, so an app that polls a deleted device must not keep
            // causing them. A report uses them only soon after the first miss, and only until the absence is proven.
            let is_recent = (1..NEGATIVE_TTL_MS).contains(&absences.absent_ms(&query.device, epoch, None));
            return is_recent && absences.proven_ms(&query.device, epoch).is_none();
        }
        query.trigger.may_retire() && absences.time_until_proof(&query.device, epoch).is_some()
    }
}
