//! Checks that a normal verification omits: an identity on a foreign hub, an enrollment that is disabled or names
//! another hub, and devices without DPS. They update the drift list and never change a mapping.

use berth_core::reconcile::{
    DRIFT_TTL_MS, Drift, DriftClass, DriftSide, EnrollmentVerdict, NEGATIVE_TTL_MS, NoHubReason,
    ObservedIdentity, ObservedRegistration, Verdict, VerifyTrigger, judge_enrollment,
};
use berth_core::{DeviceId, Epoch, Hub, Mapping, ScopeNo, Status};

use super::device::DeviceQuery;
use crate::gate::DPS_OPERATIONS;
use crate::outcome::{Finding, QueryError, QueryResult, Verification};
use crate::reconciler::{Reconciler, directory_side};
use crate::state::drifts::DriftAspect;

impl Reconciler {
    /// Checks whether `hub` has an identity of a device that is not mapped to it.
    pub(crate) async fn check_stray_identity(
        &self,
        term: u64,
        device: &DeviceId,
        hub: &Hub,
    ) -> QueryResult<Verification> {
        let mapping = self.mapping(device)?;
        let ours = mapping
            .as_ref()
            .map(|mapping| directory_side(&self.directory.newest(), mapping))
            .unwrap_or_default();
        // The device's main drift entry may already name this hub.
        let drifted_to = self
            .with_term(term, |state| state.drifts.get(device, DriftAspect::Main)?.drift.theirs.hub.clone());
        let name = Some(hub.name.clone());
        let status = match ours.hub == name || drifted_to.flatten() == name {
            true => None,
            false => identity_status(self.get_identity(term, hub, device).await?),
        };
        if self.mapping(device)?.map(|now| now.epoch) != mapping.as_ref().map(|before| before.epoch) {
            return Err(QueryError::superseded());
        }
        let class = if mapping.is_some() { DriftClass::Duplicate } else { DriftClass::Orphan };
        let drift = status.map(|_| Drift { class, ours, theirs: DriftSide { hub: name, status } });
        Ok(self.update_drift(
            term,
            device,
            DriftAspect::StrayIdentity(hub.no),
            drift,
            mapping.and_then(|mapping| mapping.scope),
        ))
    }

    /// Checks whether an enabled device has a disabled enrollment.
    pub(crate) async fn check_disabled_enrollment(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
    ) -> QueryResult<Verification> {
        let query = self.device_query(term, VerifyTrigger::Sweep, device, epoch)?;
        let read = || self.authority.enrollment(&query.scope, &query.registration);
        let drift = match self.dps_gate(term, &query.scope).call("get enrollment", read).await? {
            Some(state @ ObservedRegistration::Disabled) => {
                match self.judge_with_hub(&query, &state).await? {
                    Verdict::Drift(drift) if drift.class == DriftClass::Disabled => Some(drift),
                    // A normal verification finds any other mismatch.
                    _ => None,
                }
            }
            _ => None,
        };
        Ok(self.update_drift(term, device, DriftAspect::DisabledEnrollment, drift, Some(query.scope.no)))
    }

    /// Checks whether the enrollment allows the mapped hub. Returns `None` if the registration needs verification.
    ///
    /// A check in the background waits for spare budget.
    pub(crate) async fn check_enrolled_hub(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
        is_background: bool,
    ) -> QueryResult<Option<Verification>> {
        let DeviceQuery { scope, registration, .. } =
            self.device_query(term, VerifyTrigger::Sweep, device, epoch)?;
        let gate = self.dps_gate(term, &scope);
        if is_background {
            gate.wait_for_spare(DPS_OPERATIONS).await?;
        }
        let record =
            gate.call("get enrollment", || self.authority.read_enrollment(&scope, &registration)).await?;
        let record = record.filter(|record| record.belongs_to(device));
        // The device may have changed, or joined a migration, during the read.
        let query = self.device_query(term, VerifyTrigger::Sweep, device, epoch)?;
        let enrollment = record.as_ref().map(|record| (&record.policy, &record.state));
        let verdict = judge_enrollment(query.snapshot.topology(), &query.mapping, enrollment);
        let drift = match &verdict {
            EnrollmentVerdict::Drift(drift) => Some(drift.clone()),
            EnrollmentVerdict::Agrees | EnrollmentVerdict::VerifyRegistration => None,
        };
        if verdict != EnrollmentVerdict::Agrees && query.mapping.member.is_none() {
            // An earlier write no longer holds, so enforcing must write again.
            self.with_term(term, |state| state.enrollments.remove(device));
        }
        let verification = self.update_drift(term, device, DriftAspect::EnrolledHub, drift, Some(scope.no));
        Ok((verdict != EnrollmentVerdict::VerifyRegistration).then_some(verification))
    }

    /// Compares a device without DPS with its hub. An application that enables or disables such a device must update
    /// the directory itself.
    pub(super) async fn verify_by_hub(
        &self,
        term: u64,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> QueryResult<Verification> {
        let snapshot = self.directory.newest();
        let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)) else {
            return Err(QueryError::permanent("the device is in no scope with a DPS host, and on no hub"));
        };
        let status = identity_status(self.get_identity(term, hub, device).await?);
        if status == Some(mapping.status) {
            self.clear_drift(term, device, DriftAspect::Main);
            return Ok(match mapping.status {
                Status::Disabled => Verification::new(Finding::negative(NoHubReason::Disabled), 0),
                _ => Verification::new(Finding::Confirmed, 0),
            });
        }
        let class = if status.is_some() { DriftClass::Disabled } else { DriftClass::Missing };
        let drift = Drift {
            class,
            ours: directory_side(&snapshot, mapping),
            theirs: DriftSide { hub: None, status },
        };
        self.record_drift(term, device, DriftAspect::Main, &drift, mapping.scope);
        Ok(match status {
            None => Verification::new(
                Finding::Negative { kind: NoHubReason::Missing, drift: Some(drift) },
                NEGATIVE_TTL_MS,
            ),
            Some(_) => Verification::new(Finding::Drift(drift), DRIFT_TTL_MS),
        })
    }

    /// Records or clears one drift entry, and returns the matching finding.
    pub(crate) fn update_drift(
        &self,
        term: u64,
        device: &DeviceId,
        aspect: DriftAspect,
        drift: Option<Drift>,
        scope: Option<ScopeNo>,
    ) -> Verification {
        let Some(drift) = drift else {
            self.clear_drift(term, device, aspect);
            return Verification::new(Finding::Confirmed, 0);
        };
        let recorded = self.record_drift(term, device, aspect, &drift, scope);
        Verification::new(recorded.map_or(Finding::Superseded, |()| Finding::Drift(drift)), 0)
    }
}

fn identity_status(identity: ObservedIdentity) -> Option<Status> {
    match identity {
        ObservedIdentity::Enabled | ObservedIdentity::Marked => Some(Status::Assigned),
        ObservedIdentity::Disabled => Some(Status::Disabled),
        ObservedIdentity::Missing => None,
    }
}
