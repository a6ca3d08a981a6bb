//! Performs the DPS reads that the member state machine requests, and stores the reasons that it shows.
//!
//! Each read costs one operation. Migrations use only spare budget, so reports keep their share.

use std::time::Duration;

use berth_core::member_check::{CheckObservation, Hindrance, NOT_RETURNED, ObservedEnrollment, PollResult};
use berth_core::reconcile::{VerifyTrigger, judge_member_enrollment};
use berth_core::{DeviceId, Epoch, HubNo, ScopeNo, Status};
use tokio::time::Instant;

use super::writer::EnrollmentUpdate;
use crate::azure::authority::EnrollmentRecord;
use crate::gate::DPS_OPERATIONS;
use crate::outcome::{Finding, QueryError, QueryResult};
use crate::reconciler::Reconciler;
use crate::state::drifts::DriftAspect;
use crate::verify::device::DeviceQuery;

/// Equals the call timeout. A shorter wait would only repeat the call at the same cost.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Lifetime of a member's reason. In a large migration, a member that waits can go for days without a check.
const REASON_TTL_MS: u64 = 30 * 86_400_000;

impl Reconciler {
    /// Returns the time for which a new leader must still wait before it writes to Azure.
    pub fn write_fence_delay(&self) -> Option<Duration> {
        self.fence.remaining_delay(self.leading_term()?)
    }

    /// Reads a member's enrollment. Also returns the update that would point it at `destination`.
    pub async fn read_member_enrollment(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
        destination: HubNo,
    ) -> QueryResult<(CheckObservation, Option<EnrollmentUpdate>)> {
        let query = self.device_query(term, VerifyTrigger::Move, device, epoch)?;
        if !self.has_destination(device, epoch, destination) {
            return Err(QueryError::superseded());
        }
        let hub = query.snapshot.topology().hub(destination);
        let Some(hub) = hub.filter(|hub| query.scope.linked_hubs.contains(&hub.no)) else {
            return Ok((CheckObservation::NotLinked, None));
        };
        // Spend no read unless a write can follow.
        self.fence.permit(term)?;
        if self.is_unenrolled(&query) {
            return Ok((CheckObservation::NoEnrollment, None));
        }
        self.dps_gate(term, &query.scope).wait_for_spare(DPS_OPERATIONS).await?;
        let Some(record) = self.read_enrollment_exclusively(&query).await? else {
            self.scan_for_groups(&query);
            return Ok((CheckObservation::NoEnrollment, None));
        };
        let (policy, registration) = (record.policy.clone(), record.state.clone());
        let (verdict, _) = self.judge(&query, &registration).await?;
        let drift = judge_member_enrollment(query.snapshot.topology(), &query.mapping, &policy);
        self.update_drift(term, device, DriftAspect::EnrolledHub, drift, Some(query.scope.no));
        let observed =
            ObservedEnrollment { policy, registration, recorded_hub: record.recorded_hub(), verdict };
        Ok((
            CheckObservation::Enrollment(Box::new(observed)),
            Some(EnrollmentUpdate::new(&query, hub, record)),
        ))
    }

    /// Reads an enrollment while no other query for its registration is in flight.
    async fn read_enrollment_exclusively(
        &self,
        query: &DeviceQuery,
    ) -> QueryResult<Option<EnrollmentRecord>> {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let (term, scope, device, id) =
            (query.term, query.scope.clone(), query.device.clone(), query.registration.clone());
        let run = |reconciler: Self| async move {
            let _ = sender.send(reconciler.find_enrollment(term, &scope, &device, &id).await?);
            // Callers that joined this flight need a verification, so they must retry.
            Err(QueryError::temporary("the enrollment was being read for a migration"))
        };
        let (subject, deadline) = ((&query.device, query.mapping.epoch), Instant::now() + RESPONSE_WAIT_MAX);
        let shared = self.run_shared(query.flight_key(), subject, deadline, VerifyTrigger::Move, run).await;
        receiver.try_recv().map_err(|_| shared.into_result().err().unwrap_or_else(QueryError::superseded))
    }

    /// Reads a member's identity at `hub`. A revocation or its end is stored, so that lookups and the next leader know it.
    pub async fn read_member_identity(
        &self,
        term: u64,
        device: &DeviceId,
        hub: HubNo,
    ) -> QueryResult<CheckObservation> {
        let identity = self.identity_before_move(term, device, hub).await?;
        let was_disabled =
            matches!(self.mapping(device), Ok(Some(mapping)) if mapping.status == Status::Disabled);
        if identity.status().is_some_and(|status| (status == Status::Disabled) != was_disabled) {
            self.verify_identity(device).await;
        }
        Ok(CheckObservation::Identity(identity))
    }

    /// Reserves budget for the device's registration if requested, and reads the keys that the write must include.
    pub async fn prepare_update(
        &self,
        term: u64,
        update: &mut EnrollmentUpdate,
        reserves_registration: bool,
    ) -> QueryResult<()> {
        let (scope, record) = (&update.scope, &mut update.record);
        if reserves_registration {
            self.reserve_registration(term, scope.no).await?;
        }
        if record.needs_keys() {
            let gate = self.dps_gate(term, scope);
            gate.wait_for_spare(1).await?;
            gate.call("get attestation", || self.authority.read_keys(scope, record)).await?;
        }
        Ok(())
    }

    /// Waits for the budget of one registration, and charges it.
    pub async fn reserve_registration(&self, term: u64, no: ScopeNo) -> QueryResult<()> {
        let scope =
            self.directory.newest().topology().scope(no).cloned().ok_or_else(QueryError::superseded)?;
        let gate = self.arrival_gate(term, &scope);
        gate.wait_for_spare(1).await?;
        gate.reserve()
    }

    /// Reads a member's registration, and records the move if the device has changed hubs.
    pub async fn poll_member(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
    ) -> QueryResult<CheckObservation> {
        let query = self.device_query(term, VerifyTrigger::Move, device, epoch)?;
        self.dps_gate(term, &query.scope).wait_for_spare(DPS_OPERATIONS).await?;
        let may_be_stale = self.flights.contains(&query.flight_key());
        let result = match self
            .verify_for(VerifyTrigger::Move, device, epoch, RESPONSE_WAIT_MAX)
            .await
            .into_result()?
            .finding
        {
            Finding::Confirmed => PollResult::Confirmed,
            Finding::Drift(drift) => PollResult::Drift(drift),
            Finding::Negative { kind, .. } => PollResult::NoHub(kind),
            _ => return Ok(CheckObservation::Changed),
        };
        Ok(CheckObservation::Polled { result, may_be_stale })
    }

    pub fn set_blocked_reason(&self, device: &DeviceId, epoch: Epoch, reason: Option<Hindrance>) {
        let reason = match (reason, self.registration_failure(device)) {
            (Some(reason), Some(failure)) if reason.is_failed_registration() => {
                Some(reason.because(&failure))
            }
            (reason, _) => reason,
        };
        let now_ms = self.clock.now_ms();
        self.with_current_term(|state| match reason {
            Some(reason) => state.blocked.put(device.clone(), epoch, reason, REASON_TTL_MS, now_ms),
            None => state.blocked.remove(device),
        });
    }

    /// Returns the reason why each member has not settled, if this leader knows one.
    pub fn blocked_reasons(&self, members: &[(DeviceId, Epoch)]) -> Vec<Option<Hindrance>> {
        let now_ms = self.clock.now_ms();
        let reasons = self.with_current_term(|state| {
            let reason = |(device, epoch): &(DeviceId, Epoch)| {
                let failure = || state.nudged.get(device, *epoch, now_ms)?.0.failure;
                match state.blocked.get(device, *epoch, now_ms) {
                    // A failed nudge is the cause of this one.
                    Some((reason, _)) if reason.kind == NOT_RETURNED => failure().or(Some(reason)),
                    Some((reason, _)) => Some(reason),
                    None => failure(),
                }
            };
            members.iter().map(reason).collect()
        });
        reasons.unwrap_or_else(|| vec![None; members.len()])
    }
}
