//! Checks that a normal verification omits: an identity on a foreign hub, and an enrollment that is disabled or names
//! another hub. They update the drift list.

use berth_core::doubt::Sighting;
use berth_core::reconcile::{
    Drift, DriftClass, DriftSide, EnrollmentVerdict, Evidence, NoHubReason, ObservedRegistration, Source,
    Verdict, VerifyTrigger, judge_enrollment,
};
use berth_core::{DeviceId, Epoch, Hub, Mapping, Status};

use super::Verifier;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::directory::directory_side;
use crate::outcome::{Finding, Proof, QueryError, QueryResult, Verification};
use crate::term::drift::list::DriftAspect;

impl Verifier {
    /// Checks whether `hub` has an identity of a device that is not mapped to it, and lists it as `class`.
    ///
    /// Without a class, this only removes an earlier entry. See [`stray_class`].
    pub(crate) async fn check_stray_identity(
        &self,
        (device, mapping): (&DeviceId, Option<&Mapping>),
        hub: &Hub,
        class: Option<DriftClass>,
        priority: Priority,
    ) -> QueryResult<Verification> {
        let aspect = DriftAspect::StrayIdentity(hub.no);
        let mut class = match class {
            // An identity at the mapped hub is normally the device's own. But a move can map a retired device to a hub
            // that has only a copy, such as a standby. That copy does not revive the device, so it is listed for the
            // operator.
            Some(class)
                if mapping.is_none_or(|mapping| mapping.hub != Some(hub.no) || mapping.is_retired()) =>
            {
                class
            }
            _ => return Ok(self.term.drifts.update(device, aspect, None, None)),
        };
        let fact = self.term.azure.registry_fact(hub, device, priority).await?;
        let status = fact.status();
        let is_at_mapped_hub = class == DriftClass::Duplicate;
        // A sleeper shows no connection. If its mapped hub lacks it, its activity shows that it uses this identity.
        let last_seen = mapping.and_then(|mapping| self.term.absences.last_seen(device, mapping));
        let is_connected = fact.is_connected() || last_seen.is_some_and(|since| fact.is_in_use(since));
        // The advice for a duplicate is to delete it, so any doubt makes the entry pending. Another scope may have
        // registered the device here since, or cannot be read. Or the identity is connected: an operator has changed the
        // device's host name, and DPS still names the old hub.
        //
        // An entry that is pending anyway needs the scopes too. If a sleeper has no record of its own, only theirs shows
        // which identity it uses, and no row of an enrollment shows that it has registered.
        if let Some(mapping) = mapping
            && status.is_some()
            && matches!(class, DriftClass::Duplicate | DriftClass::Pending)
        {
            match self.search_other_scopes((device, mapping), hub.no, priority).await {
                // The record may be outdated. A revoked device must use no identity.
                Ok(None) if is_connected && mapping.status != Status::Disabled => class = DriftClass::Pending,
                Ok(None) => {}
                Ok(Some(found)) => return Ok(found),
                Err(error) if error.is_from_azure => class = DriftClass::Pending,
                Err(error) => return Err(error),
            }
        }
        // A revoked device can neither use this identity nor get another, so nothing is left to do.
        let is_closed = match mapping.filter(|_| status == Some(Status::Disabled)) {
            Some(mapping) => Box::pin(self.is_barred_from_dps(device, mapping, priority)).await,
            None => false,
        };
        if self.term.mapping(device)?.map(|now| now.epoch) != mapping.map(|verified| verified.epoch) {
            return Err(QueryError::superseded());
        }
        if let Some(mapping) = mapping {
            let mut evidence = Evidence::default();
            evidence.add_hub(hub.no, Source::Registry, fact);
            let sighting = Sighting::of_identity(hub.no);
            let confirmed = self.term.recorded_at(device, mapping.epoch).filter(|_| is_at_mapped_hub);
            Box::pin(self.update_mark((device, mapping.epoch), &[sighting], confirmed, &evidence)).await?;
        }
        let ours =
            mapping.map(|mapping| directory_side(&self.term.directory.newest(), mapping)).unwrap_or_default();
        // The device may not use this identity, so a pending entry has no status that could be adopted.
        let shown = if class == DriftClass::Pending { None } else { status };
        let drift = status.filter(|_| !is_closed).map(|_| Drift {
            class,
            ours,
            theirs: DriftSide { hub: Some(hub.name.clone()), status: shown },
        });
        let found = self.term.drifts.update(device, aspect, drift, mapping.and_then(|mapping| mapping.scope));
        // DPS keeps naming the mapped hub for such a device. Without this mark, the next check would take the entry
        // as refuted, or retire a device that works here.
        if is_connected && mapping.is_some() {
            self.term.drifts.set_connected(device, aspect, is_at_mapped_hub);
        }
        // The device is connected here, and nothing shows it at its mapped hub. An operator may have carried it here, so
        // apps must not get a final "not found" from an earlier proof or from the cache.
        if is_connected && !is_at_mapped_hub {
            self.term.absences.forget_proof(device);
            self.term.cache.forget_finding(device);
        }
        Ok(found)
    }

    /// Checks whether an enabled device has a disabled enrollment, or a disabled one an enabled identity.
    pub(crate) async fn check_disabled_enrollment(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        priority: Priority,
    ) -> QueryResult<Verification> {
        if let Some(mapping) = self.term.mapping(device)?
            && mapping.status == Status::Disabled
        {
            return self.check_open_identity(device, &mapping, &[], priority).await;
        }
        let query = self.ids.device_query(VerifyTrigger::Background, device, epoch)?;
        let record = self.term.azure.enrollment(&query.scope, &query.registration, priority).await?;
        let drift = match record.map(|record| record.state) {
            Some(state @ ObservedRegistration::Disabled) => {
                match self.judge(&query, &state).await?.0 {
                    Verdict::Drift(drift) if drift.class == DriftClass::Disabled => Some(drift),
                    // A normal verification finds any other mismatch.
                    _ => None,
                }
            }
            _ => None,
        };
        Ok(self.term.drifts.update(device, DriftAspect::DisabledEnrollment, drift, Some(query.scope.no)))
    }

    /// Checks whether the enrollment allows the mapped hub. Returns `None` if the registration needs verification.
    pub async fn check_enrolled_hub(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        priority: Priority,
    ) -> QueryResult<Option<Verification>> {
        let DeviceQuery { scope, registration, .. } =
            self.ids.device_query(VerifyTrigger::Background, device, epoch)?;
        let record = self.term.azure.enrollment(&scope, &registration, priority).await?;
        let record = record.filter(|record| record.belongs_to(device));
        // The device may have changed, or joined a migration, during the read.
        let query = self.ids.device_query(VerifyTrigger::Background, device, epoch)?;
        let enrollment = record.as_ref().map(|record| (&record.policy, &record.state));
        let is_kept =
            record.as_ref().is_some_and(|record| record.policy.keeps_hub && record.recorded_hub().is_some());
        self.term.cache.set_kept(device, epoch, is_kept);
        let verdict = judge_enrollment(query.snapshot.topology(), &query.mapping, enrollment, is_kept);
        let drift = match &verdict {
            EnrollmentVerdict::Drift(drift) => Some(drift.clone()),
            EnrollmentVerdict::Agrees | EnrollmentVerdict::VerifyRegistration => None,
        };
        // The cache may say that Berth has already pointed this enrollment at the mapped hub. Someone has changed it
        // since, so enforcing must write again.
        if verdict != EnrollmentVerdict::Agrees && query.mapping.member.is_none() {
            self.term.cache.forget_enrollment(device);
        }
        let verification = self.term.drifts.update(device, DriftAspect::EnrolledHub, drift, Some(scope.no));
        Ok((verdict != EnrollmentVerdict::VerifyRegistration).then_some(verification))
    }
}

/// Classifies an identity at a hub that the device is not mapped to, given the device's verification.
///
/// The advice for a duplicate is to delete it, so that class needs proof that the device is at its mapped hub.
pub(crate) fn stray_class(verification: &Verification) -> Option<DriftClass> {
    match (verification.proof, &verification.finding) {
        (Proof::Full, _) => Some(DriftClass::Duplicate),
        // DPS is assigning the device, and this identity may be its new one.
        (_, Finding::Negative { kind: NoHubReason::Enrolling, .. }) => None,
        (Proof::Registry, _) => Some(DriftClass::Pending),
        (_, Finding::Negative { kind: NoHubReason::Unknown, drift: None }) => Some(DriftClass::Orphan),
        (_, Finding::Negative { drift: None, .. }) => Some(DriftClass::Pending),
        // The device's main entry describes its state.
        _ => None,
    }
}
