//! Reads and deletes the registration records of members whose source hub is lost.
//!
//! A deletion has the conditions of an enrollment write: an unchanged etag, epoch and destination, and the write fence.

use berth_core::member_check::CheckObservation;
use berth_core::reconcile::{ObservedRegistration, Verdict, VerifyTrigger};
use berth_core::{DeviceId, Epoch, HubNo};
use berth_reconcile::{
    DeviceQuery, EnrollmentRecord, Priority, QueryError, QueryResult, RegistrationRecord, has_destination,
};

use super::MemberSteps;

impl MemberSteps {
    /// Keeps the record that came with an enrollment if it names the lost hub. That saves the read before its deletion.
    pub(super) fn keep_embedded_record(
        &self,
        query: &DeviceQuery,
        destination: HubNo,
        enrollment: &EnrollmentRecord,
    ) {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let Some(member) = mapping.member.filter(|member| member.target == destination) else { return };
        let Some(migration) = snapshot.migrations().get(member.migration) else { return };
        let hub = enrollment.recorded_hub().and_then(|name| snapshot.topology().resolve_hub(&name));
        if hub.is_some_and(|hub| migration.spec.declares_lost(snapshot.topology(), hub))
            && let Some(record) = enrollment.embedded_record()
        {
            self.term.cache.put_embedded(device, mapping.epoch, destination, record);
        }
    }

    /// Reads a member's registration record. Also returns the record for [`Self::delete_member_registration`].
    pub async fn read_member_registration(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        destination: HubNo,
    ) -> QueryResult<(CheckObservation, Option<RegistrationRecord>)> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch)?;
        let DeviceQuery { scope, registration, .. } = &query;
        let azure = &self.term.azure;
        // The deletion must follow at once, because each registration attempt changes the etag.
        let record = match self.term.cache.take_embedded(device, epoch, destination) {
            Some(record) => azure.dps_gate(scope).wait_for_spare(1).await.map(|()| Some(record)),
            None => azure.registration_record(scope, registration, Priority::SparePair).await,
        };
        let Some(record) = record? else {
            let state = ObservedRegistration::Unassigned;
            return Ok((CheckObservation::Registration { state, hub: None, is_confirmed: false }, None));
        };
        if !record.belongs_to(device) {
            return Err(QueryError::permanent(
                "its registration record belongs to another device; correct its registration ID",
            ));
        }
        let hub = record.recorded_hub();
        let state = record.state.clone();
        self.term.cache.remember_failure(device, &state);
        let is_assigned = matches!(state, ObservedRegistration::Assigned { .. });
        let is_confirmed = is_assigned && self.verifier.judge(&query, &state).await?.0 == Verdict::Confirmed;
        Ok((CheckObservation::Registration { state, hub, is_confirmed }, Some(record)))
    }

    pub async fn delete_member_registration(
        &self,
        (device, epoch): (&DeviceId, Epoch),
        destination: HubNo,
        record: &RegistrationRecord,
    ) -> QueryResult<CheckObservation> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch)?;
        if self.is_spared(&query, record).await {
            return Ok(CheckObservation::Changed);
        }
        let is_wanted = || has_destination(&self.term.directory.newest(), device, epoch, destination);
        let is_deleted = self.term.azure.delete_registration(&query.scope, record, is_wanted).await?;
        self.term.cache.forget_finding(device);
        Ok(if is_deleted { CheckObservation::Done } else { CheckObservation::Changed })
    }

    /// Returns true if the record assigns a live member to a hub that has returned. A deletion would lose the twin.
    async fn is_spared(&self, query: &DeviceQuery, record: &RegistrationRecord) -> bool {
        let topology = query.snapshot.topology();
        let hub = record.state.assigned_hub(topology, &query.device).and_then(|no| topology.hub(no));
        let live = query.mapping.member.filter(|member| !member.is_retired);
        let migration = live.and_then(|member| query.snapshot.migrations().get(member.migration));
        let Some((hub, migration)) = hub.zip(migration) else { return false };
        if !self.health.is_readable(hub.no) {
            // The hub may have returned together with DPS.
            let answered = self.term.azure.dps_failures.answered(query.scope.no);
            self.health
                .probe_lost(hub, answered.map_or(self.term.clock.monotonic(), |calls| calls.first_at))
                .await;
        }
        if migration.spec.declares_lost(topology, hub) {
            return self.health.has_returned(topology, hub, migration);
        }
        !self.health.is_lost(&query.snapshot, hub, Some(migration))
    }
}
