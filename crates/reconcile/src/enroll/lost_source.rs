//! Reads and deletes the registration records of members whose source hub is lost.
//!
//! A deletion has the conditions of an enrollment write: an unchanged etag, epoch and destination, and the write fence.

use berth_consensus::fence::FenceError;
use berth_core::member_check::CheckObservation;
use berth_core::reconcile::{ObservedRegistration, Verdict, VerifyTrigger};
use berth_core::{DeviceId, Epoch, HubNo};

use crate::azure::authority::{RegistrationRecord, recorded_hub};
use crate::outcome::{QueryError, QueryResult};
use crate::reconciler::Reconciler;
use crate::verify::device::DeviceQuery;

impl Reconciler {
    /// Reads a member's registration record. Also returns the record for [`Self::delete_member_registration`].
    pub async fn read_member_registration(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
    ) -> QueryResult<(CheckObservation, Option<RegistrationRecord>)> {
        let query = self.device_query(term, VerifyTrigger::Move, device, epoch)?;
        let DeviceQuery { scope, registration, .. } = &query;
        let gate = self.dps_gate(term, scope);
        // The deletion must follow at once, because each registration attempt changes the etag.
        gate.wait_for_spare(2).await?;
        let read = || self.authority.read_registration(scope, registration);
        let Some(record) = gate.call("get registration", read).await? else {
            let state = ObservedRegistration::Unassigned;
            return Ok((CheckObservation::Registration { state, hub: None, is_confirmed: false }, None));
        };
        if record.body.device_id.as_ref().is_some_and(|named| named.as_str() != device.as_str()) {
            return Err(QueryError::permanent(
                "its registration record belongs to another device; correct its registration ID",
            ));
        }
        let hub = recorded_hub(&record.body);
        let state = record.state.clone();
        self.remember_failure(term, device, &state);
        let is_assigned = matches!(state, ObservedRegistration::Assigned { .. });
        let is_confirmed = is_assigned && self.judge(&query, &state).await?.0 == Verdict::Confirmed;
        Ok((CheckObservation::Registration { state, hub, is_confirmed }, Some(record)))
    }

    pub async fn delete_member_registration(
        &self,
        term: u64,
        (device, epoch): (&DeviceId, Epoch),
        destination: HubNo,
        record: &RegistrationRecord,
    ) -> QueryResult<CheckObservation> {
        let scope = self.device_query(term, VerifyTrigger::Move, device, epoch)?.scope;
        let permit = || match self.has_destination(device, epoch, destination) {
            true => self.fence.permit(term),
            false => Err(FenceError::Superseded),
        };
        let delete = || self.authority.delete_registration(&scope, record, &permit);
        let is_deleted = self.dps_gate(term, &scope).call("delete registration", delete).await?;
        self.with_term(term, |state| state.findings.remove(device));
        Ok(if is_deleted { CheckObservation::Done } else { CheckObservation::Changed })
    }
}
