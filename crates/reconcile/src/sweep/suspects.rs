//! Verifies the suspects of a sweep, with the same queries as a report but only on spare budget.

use berth_core::reconcile::{Drift, ObservedIdentity, ObservedRegistration, VerifyTrigger};
use berth_core::{
    Command, DeviceId, Mapping, Origin, Precondition, RegistrationId, Rejection, Remove, RepairRule, Scope,
};
use berth_store::machine::Snapshot;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use super::awaited::AWAITED_MAX;
use super::compare::{Suspect, agrees_with_row, is_expired_placement};
use super::report::SweepPhase;
use super::run::{SweepError, SweepRun, damaged};
use crate::azure::gate::Priority;
use crate::azure::listing::IdentityRow;
use crate::enrollments::enforce::ENFORCE_READS;
use crate::node::directory::has_dps;
use crate::outcome::{FailureCause, Finding, Verification};
use crate::term::drift::list::DriftAspect;
use crate::term::sweep_results::SweepTarget;
use crate::verify::device::VERIFY_WAIT_MAX;
use crate::verify::scopes::Candidate;

/// Maximum concurrent verifications.
pub(super) const CONCURRENCY_MAX: usize = 8;

impl SweepRun {
    pub(super) async fn verify_suspects(&self, suspects: Vec<Suspect>) -> Result<(), SweepError> {
        let clock = &self.term.clock;
        self.update_report(|report| report.add_suspects(suspects.len() as u64, clock.now_ms()));
        let verifications = stream::iter(suspects).map(|suspect| async move {
            let result = self.verify_suspect(suspect).await;
            self.update_report(|report| report.finish_suspect(clock.now_ms()));
            result
        });
        self.finish_all(verifications.buffer_unordered(CONCURRENCY_MAX)).await?;
        if self.awaited.lock().len() >= AWAITED_MAX {
            Box::pin(self.finish_awaited()).await?;
        }
        Ok(())
    }

    /// Runs verifications to their end. One that is skipped becomes a problem in the report.
    pub(super) async fn finish_all(
        &self,
        verifications: impl Stream<Item = Result<(), SweepError>>,
    ) -> Result<(), SweepError> {
        let results = verifications.map(|result| match result {
            Err(SweepError::Aborted) => Err(SweepError::Aborted),
            Err(SweepError::Skipped(problem)) => {
                self.update_report(|report| report.add_problem(problem));
                Ok(())
            }
            Err(SweepError::MemoryLimit) | Ok(()) => Ok(()),
        });
        results.try_collect().await
    }

    async fn verify_suspect(&self, suspect: Suspect) -> Result<(), SweepError> {
        // The listings leave a doubt about this device, and the checks below depend on its scope.
        let deferred = self.unscoped.lock().scope_suspect(suspect.device());
        if let Some(deferred) = deferred {
            Box::pin(self.check_suspect(deferred)).await?;
            self.unscoped.lock().remove(suspect.device());
        }
        self.check_suspect(suspect).await
    }

    async fn check_suspect(&self, suspect: Suspect) -> Result<(), SweepError> {
        let snapshot = self.term.directory.newest();
        let mapping = snapshot.device(suspect.device()).map_err(damaged)?;
        // After a mass move, reports repair many suspects while they wait here.
        if let (Suspect::Mismatch(_, named), Some(mapping)) = (&suspect, &mapping)
            && agrees_with_row(mapping, *named)
        {
            return Ok(());
        }
        if self.is_known(&snapshot, &suspect, mapping.as_ref()).await {
            return Ok(());
        }
        // The other checks are partial, so they do not count as the device's verification.
        let is_full = matches!(
            suspect,
            Suspect::Mismatch(..)
                | Suspect::Unlisted(_)
                | Suspect::Identity(..)
                | Suspect::ExpiredPlacement(_)
        );
        let is_first_visit = is_full && self.is_first_visit(&suspect);
        match (&suspect, &mapping) {
            (Suspect::ExpiredPlacement(device), Some(mapping)) => {
                self.release(&snapshot, device, mapping).await
            }
            (Suspect::DisabledEnrollment(device), Some(mapping)) => {
                self.verify_disabled_enrollment(&snapshot, device, mapping).await
            }
            (Suspect::EnrolledElsewhere(device), Some(mapping)) => {
                if self.verify_enrolled_hub(&snapshot, device, mapping).await?
                    || !self.is_first_visit(&suspect)
                {
                    return Ok(());
                }
                self.verify_and_count(&snapshot, &suspect, mapping).await
            }
            (Suspect::Identity(hub, row), _) => self.verify_identity(*hub, row, is_first_visit).await,
            (Suspect::Unmapped(_, id, scope) | Suspect::OtherScope(_, id, scope, _), _) => {
                let Some(scope) = snapshot.topology().scope(*scope) else { return Ok(()) };
                self.verify_registration(&suspect, scope, id).await
            }
            (Suspect::Stranded(scope, row), _) => self.verify_stranded(&snapshot, *scope, row).await,
            (_, Some(mapping)) if is_first_visit => self.verify_and_count(&snapshot, &suspect, mapping).await,
            _ => Ok(()),
        }
    }

    async fn verify_and_count(
        &self,
        snapshot: &Snapshot,
        suspect: &Suspect,
        mapping: &Mapping,
    ) -> Result<(), SweepError> {
        self.update_report(|report| report.verified += 1);
        let verification =
            self.verify(VerifyTrigger::Background, snapshot, suspect.device(), mapping).await?;
        if verification.awaits_proof {
            self.await_proof(suspect.device(), mapping, None);
        }
        self.count(suspect.device(), Some(mapping), &verification);
        self.remember(suspect, Some(mapping), &verification.finding);
        Ok(())
    }

    /// Adds the device of a registration. If another scope has it, or adds it first, compares the two.
    async fn verify_registration(
        &self,
        suspect: &Suspect,
        scope: &Scope,
        id: &RegistrationId,
    ) -> Result<(), SweepError> {
        let device = suspect.device();
        let mapping = || self.term.directory.newest().device(device).map_err(damaged);
        if mapping()?.is_none() {
            self.count(device, None, &self.search(device, scope, Some(id.clone())).await?);
        }
        // The listing of a third scope can change the mapping during the check.
        for _ in 0..self.term.directory.newest().topology().scopes().count() {
            let Some(mapping) = mapping()?.filter(|mapping| mapping.scope != Some(scope.no)) else { break };
            // A device's first epoch is the revision that created it.
            let is_new = mapping.origin == Origin::Adopted && mapping.epoch.0 > self.start_revision.0;
            let check =
                || self.verifier.check_other_scope(device, Candidate { scope, id, is_new }, Priority::Spare);
            let verification =
                self.retry(&[self.dps_cost(scope)], check).await?.unwrap_or_else(Verification::from);
            self.update_report(|report| report.verified += 1);
            self.count(device, Some(&mapping), &verification);
            self.remember(suspect, Some(&mapping), &verification.finding);
            if verification.finding != Finding::Superseded {
                break;
            }
        }
        Ok(())
    }

    /// Verifies a device that is in the directory.
    pub(super) async fn verify(
        &self,
        trigger: VerifyTrigger,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<Verification, SweepError> {
        // A retirement needs an answer from every hub, and twin reads would spend the daily messages of other stamps.
        if let Some(listed) = self.listed.lock().as_ref() {
            let hubs = snapshot.topology().hubs().map(|hub| hub.no);
            let unlisted = hubs.filter(|hub| listed.lacks(SweepTarget::Hub(*hub), device.as_str()));
            self.term.absences.put_unlisted(device, mapping.epoch, unlisted.collect());
        }
        let verify =
            || async { self.verifier.verify_now(trigger, device, mapping.epoch).await.into_result() };
        let verification = self
            .retry(&self.device_cost(snapshot, mapping), verify)
            .await?
            .unwrap_or_else(Verification::from);
        if let Finding::Drift(drift) = &verification.finding {
            self.enforce(snapshot, device, mapping, drift).await?;
        }
        Ok(verification)
    }

    /// Updates the enrollment if the scope's repair rule is `enforce`.
    async fn enforce(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
        drift: &Drift,
    ) -> Result<(), SweepError> {
        if snapshot.meta().azure_hold.is_some() {
            return Ok(());
        }
        let scope = mapping.scope.and_then(|no| snapshot.topology().scope(no));
        let Some(scope) = scope.filter(|scope| scope.repair == RepairRule::Enforce && drift.is_enforceable())
        else {
            return Ok(());
        };
        let cost = (self.term.azure.dps_gate(scope), ENFORCE_READS + 1);
        let attempt = || async {
            // A migration writes the enrollments of its members first. It can take the device between two attempts.
            let current = self.term.mapping(device)?;
            let newest = self.term.directory.newest();
            if current.is_some_and(|current| newest.migrations().awaits_instruction(&current)) {
                return Ok(false);
            }
            self.enrollments.try_enforce(device, mapping.epoch).await
        };
        match self.retry(&[cost], attempt).await? {
            Ok(is_written) => self.update_report(|report| report.enforced += u64::from(is_written)),
            // The drift stays listed. An operator who resolves it sees the reason.
            Err(error) if error.cause == FailureCause::Permanent => {}
            Err(_) => self.update_report(|report| report.unverified += 1),
        }
        Ok(())
    }

    /// Searches one scope for a device that is not in the directory.
    pub(super) async fn search(
        &self,
        device: &DeviceId,
        scope: &Scope,
        registration: Option<RegistrationId>,
    ) -> Result<Verification, SweepError> {
        let search = || async {
            let deadline = self.term.clock.instant() + VERIFY_WAIT_MAX;
            self.verifier
                .search_scope(VerifyTrigger::Background, device, registration.clone(), scope, deadline)
                .await
                .into_result()
        };
        Ok(self.retry(&[self.dps_cost(scope)], search).await?.unwrap_or_else(Verification::from))
    }

    async fn verify_disabled_enrollment(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<(), SweepError> {
        self.update_report(|report| report.verified += 1);
        let check = || self.verifier.check_disabled_enrollment(device, mapping.epoch, Priority::Immediate);
        let result = self.retry(&self.device_cost(snapshot, mapping), check).await?;
        self.count(device, Some(mapping), &result.unwrap_or_else(Verification::from));
        Ok(())
    }

    /// Returns false if the registration needs verification instead.
    async fn verify_enrolled_hub(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<bool, SweepError> {
        let check = || self.verifier.check_enrolled_hub(device, mapping.epoch, Priority::SparePair);
        let Some(result) = self.retry(&[], check).await?.transpose() else { return Ok(false) };
        let verification = result.unwrap_or_else(Verification::from);
        self.update_report(|report| report.verified += 1);
        self.count(device, Some(mapping), &verification);
        if let Finding::Drift(drift) = &verification.finding {
            self.enforce(snapshot, device, mapping, drift).await?;
        }
        Ok(true)
    }

    /// Releases a placement whose device never registered.
    async fn release(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<(), SweepError> {
        self.wait_for_budget(&self.device_cost(snapshot, mapping)).await?;
        if !is_expired_placement(mapping, self.term.clock.now_ms()) || !has_dps(snapshot, device, mapping) {
            return Ok(());
        }

        let Ok(query) = self.ids.device_query(VerifyTrigger::Background, device, mapping.epoch) else {
            return Ok(());
        };
        match self.term.azure.registration(&query.scope, &query.registration, Priority::Immediate).await {
            Ok(ObservedRegistration::Unassigned | ObservedRegistration::NotEnrolled) => {}
            Ok(_) => {
                return self
                    .verify_and_count(snapshot, &Suspect::Mismatch(device.clone(), None), mapping)
                    .await;
            }
            // The next sweep retries.
            Err(_) => {
                self.update_report(|report| report.unverified += 1);
                return Ok(());
            }
        }
        let precondition = Precondition::Epoch(mapping.epoch);
        let command = Command::Remove(Remove { device: device.clone(), precondition });
        match self.term.propose("the device did not register within a day of its placement", command).await {
            Ok(Ok(_)) => self.update_report(|report| report.released += 1),
            Ok(Err(Rejection::EpochMismatch { .. } | Rejection::DeviceUnknown { .. })) => {}
            Ok(Err(_)) | Err(_) => self.update_report(|report| report.unverified += 1),
        }
        Ok(())
    }

    /// Verifies older drift entries that this sweep has not checked yet.
    pub(super) async fn recheck(&self) -> Result<(), SweepError> {
        self.update_report(|report| report.phase = SweepPhase::Rechecking);
        let unchecked = self.term.drifts.unchecked_since(self.started_ms);
        let snapshot = self.term.directory.newest();
        let mut suspects = Vec::new();
        for (device, aspect) in unchecked {
            let mapping = snapshot.device(&device).map_err(damaged)?;
            let has_mapping = mapping.is_some();
            match aspect {
                DriftAspect::StrayIdentity(hub) => suspects.push(Suspect::Identity(
                    hub,
                    IdentityRow { device, identity: ObservedIdentity::Unknown },
                )),
                DriftAspect::DisabledEnrollment if has_mapping => {
                    suspects.push(Suspect::DisabledEnrollment(device))
                }
                DriftAspect::EnrolledHub if has_mapping => suspects.push(Suspect::EnrolledElsewhere(device)),
                DriftAspect::Main if has_mapping => suspects.push(Suspect::Mismatch(device, None)),
                DriftAspect::OtherScope => {
                    let result = self
                        .retry(&[], || self.verifier.recheck_other_scope(&device, Priority::Spare))
                        .await?;
                    self.count(&device, mapping.as_ref(), &result.unwrap_or_else(Verification::from));
                }
                DriftAspect::Main => self.recheck_absent(&snapshot, &device).await?,
                DriftAspect::DisabledEnrollment
                | DriftAspect::EnrolledHub
                | DriftAspect::SecondEnrollment => {
                    self.term.drifts.clear(&device, aspect);
                }
            }
        }
        self.verify_suspects(suspects).await
    }

    /// Verifies the drift of a device that is not in the directory.
    async fn recheck_absent(&self, snapshot: &Snapshot, device: &DeviceId) -> Result<(), SweepError> {
        let entry = self.term.drifts.recorded(device, DriftAspect::Main);
        let scope = entry.and_then(|entry| entry.scope);
        let Some(scope) = scope.and_then(|no| snapshot.topology().scope(no)) else {
            self.term.drifts.clear(device, DriftAspect::Main);
            return Ok(());
        };
        let verification = self.search(device, scope, None).await?;
        if !matches!(verification.finding, Finding::Drift(_) | Finding::NotVerified { .. }) {
            self.term.drifts.clear(device, DriftAspect::Main);
        }
        self.count(device, None, &verification);
        Ok(())
    }

    /// Adds a result to the report. `before` is the mapping that was verified, if the directory had one.
    pub(super) fn count(&self, device: &DeviceId, before: Option<&Mapping>, verification: &Verification) {
        if let Finding::NotVerified { problem, cause } = &verification.finding {
            self.gaps.lock().add_unverified(&self.term, cause, problem);
        }
        self.update_report(|report| match &verification.finding {
            Finding::Changed if before.is_some() => {
                report.repaired += 1;
                report.hubs_changed += u64::from(self.has_new_hub(device, before));
            }
            Finding::Changed => report.adopted += 1,
            Finding::Drift(drift) | Finding::Negative { drift: Some(drift), .. } => {
                *report.found.entry(drift.class).or_default() +=
                    u64::from(self.is_first_finding(device, drift));
            }
            Finding::NotVerified { .. } => report.unverified += 1,
            Finding::Confirmed | Finding::Superseded | Finding::Negative { drift: None, .. } => {}
        });
    }

    /// Returns true if a device that had the mapping `before` now has another hub.
    pub(super) fn has_new_hub(&self, device: &DeviceId, before: Option<&Mapping>) -> bool {
        let hub = self.term.mapping(device).ok().flatten().and_then(|mapping| mapping.hub);
        hub.is_some() && before.is_some_and(|before| before.hub != hub)
    }
}
