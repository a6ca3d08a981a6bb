//! Changes mappings from the rows of DPS's listings, in batches and without a read for each device.

use berth_core::reconcile::{
    Identities, JudgeInput, ObservedRegistration, Twins, VerifyTrigger, judge_group_row,
};
use berth_core::{Assign, Command, DeviceId, Epoch, Rejection, Scope, ScopeNo, Timestamp};
use berth_store::machine::Snapshot;

use super::Term;
use crate::azure::listing::RegistrationRow;

/// The second attempt omits the devices that the first one has rejected.
const ATTEMPTS_MAX: usize = 2;
/// This is twice the longest lag that IoT Hub documents for its queries. DPS documents none.
const RECORD_KEPT_MS: u64 = 3_600_000;

impl Term {
    /// Gives `judge` the case of a row that assigns a hub. The case has no identities.
    pub(crate) fn judge_row(
        &self,
        snapshot: &Snapshot,
        scope: &Scope,
        registration: &ObservedRegistration,
        judge: impl FnOnce(&JudgeInput<'_>) -> Option<Assign>,
    ) -> Option<Assign> {
        let ObservedRegistration::Assigned { device, .. } = registration else { return None };
        let mapping = snapshot.device(device).ok()?;
        judge(&JudgeInput {
            scope,
            device,
            mapping: mapping.as_ref(),
            move_kind: None,
            registration,
            identities: &Identities::new(),
            twins: &Twins::new(),
            trigger: VerifyTrigger::Background,
            absent_ms: 0,
            now: Timestamp(self.clock.now_ms()),
        })
    }

    /// Remembers the result of a single read, so that no older row contradicts it.
    pub(crate) fn note_record(&self, device: &DeviceId, epoch: Epoch, registration: &ObservedRegistration) {
        if let Some(registered) = registration.updated() {
            self.records.lock().put(device.clone(), epoch, registered, RECORD_KEPT_MS, self.clock.now_ms());
        }
    }

    /// Counts a change of hub that a single read has found. Its record stays remembered, so that a lagging page shows itself.
    pub(crate) fn note_move(&self, scope: ScopeNo, device: &DeviceId, before: Epoch, after: Epoch) {
        if let Some(registered) = self.recorded_at(device, before) {
            self.records.lock().put(device.clone(), after, registered, RECORD_KEPT_MS, self.clock.now_ms());
            self.listings.lock().entry(scope).or_default().note_move();
        }
    }

    /// Returns the time of the registration that [`Self::note_record`] has remembered.
    pub(crate) fn recorded_at(&self, device: &DeviceId, epoch: Epoch) -> Option<Timestamp> {
        self.records.lock().get(device, epoch, self.clock.now_ms()).map(|(registered, _)| registered)
    }

    /// Returns the repair that a row of a group justifies by itself.
    pub(crate) fn judge_group_row(
        &self,
        snapshot: &Snapshot,
        scope: &Scope,
        row: &RegistrationRow,
    ) -> Option<Assign> {
        self.judge_row(snapshot, scope, &row.state, |input| {
            // A read that confirms a mapping does not renew its evidence. The device may have left and returned before it.
            let read = self.recorded_at(input.device, input.mapping?.epoch);
            if row.state.updated() < read {
                return None;
            }
            judge_group_row(snapshot.topology(), input, &row.registration)
        })
    }

    /// Commits one batch. Returns the rows that were stored, and the others.
    pub(crate) async fn commit_rows<T>(
        &self,
        mut rows: Vec<T>,
        assign_of: impl Fn(&T) -> &Assign,
    ) -> (Vec<T>, Vec<T>) {
        let mut rejected = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            if rows.is_empty() {
                break;
            }
            let batch = rows.iter().map(|row| assign_of(row).clone()).collect();
            match self.propose("adopted from Azure's listings", Command::BatchAssign(batch)).await {
                Ok(Ok(_)) => {
                    let mut repeats = self.repeats.lock();
                    rows.iter().for_each(|row| repeats.leave_backlog(&assign_of(row).device));
                    return (rows, rejected);
                }
                Ok(Err(Rejection::Batch { items })) => {
                    // The items are sorted by index, so a removal does not move the earlier ones.
                    for item in items.iter().rev() {
                        if (item.index as usize) < rows.len() {
                            rejected.push(rows.swap_remove(item.index as usize));
                        }
                    }
                }
                Ok(Err(_)) | Err(_) => break,
            }
        }
        rejected.append(&mut rows);
        (Vec::new(), rejected)
    }
}
