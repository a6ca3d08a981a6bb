//! Verifies the suspects of a sweep, with the same queries as a report but only on spare budget.

use std::time::Duration;

use berth_core::reconcile::{Absence, Drift, RegistrationSeen, Why};
use berth_core::{
    Command, DeviceId, Hub, HubNo, Mapping, Precondition, RegistrationId, Rejection, Remove, RepairRule,
    Scope,
};
use berth_store::machine::Snapshot;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use super::super::authority::{ENFORCE_READS, ENFORCE_WRITES};
use super::super::budget::BudgetKey;
use super::super::drifts::Aspect;
use super::super::enforce::Enforcement;
use super::super::{Finding, Found, RETRY_DELAY, Reconciler, WAIT_MAX, proposal_of};
use super::compare::{Suspect, is_expired_placement};
use super::list::{at_scope, damaged};
use super::pace::{At, Looked, SweepError};
use super::report::SweepPhase;
use super::run::SweepRun;

/// Maximum concurrent verifications.
const CONCURRENCY_MAX: usize = 8;
/// Maximum attempts per device.
pub(super) const ATTEMPTS_MAX: usize = 5;
pub(super) const READS_OF_DPS: u64 = 2;

impl SweepRun {
    pub(super) async fn verify_suspects(&self, suspects: Vec<Suspect>) -> Result<(), SweepError> {
        self.update_report(|report| report.waiting += suspects.len() as u64);
        let verifications = stream::iter(suspects).map(|suspect| async move {
            let result = self.verify_suspect(suspect).await;
            self.update_report(|report| report.waiting = report.waiting.saturating_sub(1));
            match result {
                Err(SweepError::Aborted) => Err(SweepError::Aborted),
                Err(SweepError::Skipped(problem)) => {
                    self.update_report(|report| report.add_problem(problem));
                    Ok(())
                }
                Err(SweepError::MemoryLimit) | Ok(()) => Ok(()),
            }
        });
        verifications.buffer_unordered(CONCURRENCY_MAX).try_collect().await
    }

    async fn verify_suspect(&self, suspect: Suspect) -> Result<(), SweepError> {
        let snapshot = self.inner.directory.newest();
        let mapping = snapshot.device(suspect.device()).map_err(damaged)?;
        // The check of a disabled enrollment is partial, so it does not count as the device's verification.
        let is_first_visit =
            !matches!(suspect, Suspect::DisabledEnrollment(_)) && self.is_first_visit(&suspect);
        match (&suspect, &mapping) {
            (Suspect::ExpiredPlacement(device), Some(mapping)) => {
                self.release(&snapshot, device, mapping).await
            }
            (Suspect::DisabledEnrollment(device), Some(mapping)) => {
                self.verify_disabled_enrollment(&snapshot, device, mapping).await
            }
            (Suspect::StrayIdentity(device, hub), Some(mapping)) => {
                let is_verified =
                    if is_first_visit { self.verify(&snapshot, device, mapping).await? } else { true };
                if is_verified { self.verify_stray_identity(device, *hub).await } else { Ok(()) }
            }
            (suspect, Some(mapping)) => match is_first_visit {
                true => self.verify(&snapshot, suspect.device(), mapping).await.map(drop),
                false => Ok(()),
            },
            (Suspect::StrayIdentity(device, hub), None) => self.verify_unknown(&snapshot, device, *hub).await,
            (Suspect::Unmapped(device, registration, scope), None) => {
                let Some(scope) = snapshot.topology().scope(*scope) else { return Ok(()) };
                let found = self.search(device, scope, Some(registration.clone())).await?;
                self.count(&found, false);
                Ok(())
            }
            (Suspect::Mismatch(_) | Suspect::ExpiredPlacement(_) | Suspect::DisabledEnrollment(_), None) => {
                Ok(())
            }
        }
    }

    /// Verifies a device that is in the directory. Returns false on failure.
    async fn verify(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<bool, SweepError> {
        self.update_report(|report| report.verified += 1);
        for _ in 0..ATTEMPTS_MAX {
            self.wait_for_device_budget(snapshot, mapping).await?;
            let found = self.reconciler().verify_now(device, mapping.epoch).await;
            if let Some(wait) = worth_a_try(&found) {
                self.inner.wait(self.term, wait).await?;
                continue;
            }
            self.count(&found, true);
            if let Finding::Drift(drift) = &found.finding {
                self.enforce(snapshot, device, mapping, drift).await?;
            }
            return Ok(!matches!(found.finding, Finding::NotVerified { .. }));
        }
        self.update_report(|report| report.unverified += 1);
        Ok(false)
    }

    /// Updates the enrollment if the scope's repair rule is `enforce`.
    async fn enforce(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
        drift: &Drift,
    ) -> Result<(), SweepError> {
        let scope = mapping.scope.and_then(|no| snapshot.topology().scope(no));
        let Some(scope) = scope.filter(|scope| scope.repair == RepairRule::Enforce && drift.is_enforceable())
        else {
            return Ok(());
        };
        for _ in 0..ATTEMPTS_MAX {
            self.inner
                .spare(self.term, at_scope(&self.inner.quotas, scope), ENFORCE_READS + ENFORCE_WRITES)
                .await?;
            match self.inner.enforce(self.term, device, mapping.epoch).await {
                Enforcement::Written => self.update_report(|report| report.enforced += 1),
                // Without a lever, the drift stays listed. An operator who resolves it sees the reason.
                Enforcement::Already | Enforcement::NoLever(_) => {}
                Enforcement::NotNow { retry_after, .. } => {
                    self.inner.wait(self.term, retry_after.max(RETRY_DELAY)).await?;
                    continue;
                }
            }
            return Ok(());
        }
        self.update_report(|report| report.unverified += 1);
        Ok(())
    }

    /// Searches one scope for a device that is not in the directory.
    async fn search(
        &self,
        device: &DeviceId,
        scope: &Scope,
        registration: Option<RegistrationId>,
    ) -> Result<Found, SweepError> {
        let mut last = Found::not_verified("it was not asked", Duration::ZERO);
        for _ in 0..ATTEMPTS_MAX {
            self.inner.spare(self.term, at_scope(&self.inner.quotas, scope), READS_OF_DPS).await?;
            last = self
                .reconciler()
                .search_scope(self.term, device, registration.clone(), scope, deadline())
                .await;
            match worth_a_try(&last) {
                Some(wait) => self.inner.wait(self.term, wait).await?,
                None => break,
            }
        }
        Ok(last)
    }

    /// Handles a hub identity that has no mapping: adopts the device if DPS knows it, and records drift
    /// otherwise.
    async fn verify_unknown(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        hub: HubNo,
    ) -> Result<(), SweepError> {
        self.update_report(|report| report.verified += 1);
        let is_linked = |scope: &&Scope| !scope.service_host.is_empty() && scope.linked_hubs.contains(&hub);
        for scope in snapshot.topology().scopes().filter(is_linked) {
            let found = self.search(device, scope, None).await?;
            if matches!(found.finding, Finding::Negative { kind: Absence::Unknown, drift: None }) {
                continue;
            }
            self.count(&found, false);
            return match found.finding {
                // If DPS named another hub, this identity is a leftover.
                Finding::Changed | Finding::Superseded => self.verify_stray_identity(device, hub).await,
                _ => Ok(()),
            };
        }
        self.verify_stray_identity(device, hub).await
    }

    async fn verify_stray_identity(&self, device: &DeviceId, hub: HubNo) -> Result<(), SweepError> {
        let snapshot = self.inner.directory.newest();
        let Some(hub) = snapshot.topology().hub(hub) else { return Ok(()) };
        for _ in 0..ATTEMPTS_MAX {
            self.leave_of_hub(hub).await?;
            let scanned = self.inner.check_stray_identity(self.term, device, hub).await;
            if self.is_settled(scanned).await? {
                return Ok(());
            }
        }
        self.update_report(|report| report.unverified += 1);
        Ok(())
    }

    async fn verify_disabled_enrollment(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<(), SweepError> {
        self.update_report(|report| report.verified += 1);
        for _ in 0..ATTEMPTS_MAX {
            self.wait_for_device_budget(snapshot, mapping).await?;
            let scanned = self.inner.check_disabled_enrollment(self.term, device, mapping.epoch).await;
            if self.is_settled(scanned).await? {
                return Ok(());
            }
        }
        self.update_report(|report| report.unverified += 1);
        Ok(())
    }

    /// Counts what was found. False where it has to be looked at again, once what stood in the way may be over.
    async fn is_settled(&self, scanned: Looked) -> Result<bool, SweepError> {
        match scanned {
            Looked::Agreed => {}
            Looked::Listed(drift) => {
                self.update_report(|report| *report.found.entry(drift.class).or_default() += 1)
            }
            Looked::Unsure(found) => {
                if let Some(wait) = worth_a_try(&found) {
                    self.inner.wait(self.term, wait).await?;
                    return Ok(false);
                }
                self.count(&found, true);
            }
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
        self.wait_for_device_budget(snapshot, mapping).await?;
        let now_ms = self.inner.clock.now_ms();
        if !is_expired_placement(mapping, now_ms) || !self.inner.can_ask_dps(device, mapping) {
            return Ok(());
        }
        let inner = &self.inner;
        let Ok(query) = inner.device_query(self.term, Why::Sweep, device, mapping.epoch) else {
            return Ok(());
        };
        match inner.get_registration(self.term, Why::Sweep, &query.scope, &query.registration).await {
            Ok(RegistrationSeen::Unassigned | RegistrationSeen::NotEnrolled) => {}
            Ok(_) => return self.verify(snapshot, device, mapping).await.map(drop),
            // The next sweep retries.
            Err(_) => {
                self.update_report(|report| report.unverified += 1);
                return Ok(());
            }
        }
        let precondition = Precondition::Epoch(mapping.epoch);
        let command = Command::Remove(Remove { device: device.clone(), precondition });
        let proposal = proposal_of("its device has not registered for a day after it was placed", command);
        match inner.directory.try_propose(proposal).await {
            Ok(Ok(_)) => self.update_report(|report| report.released += 1),
            Ok(Err(Rejection::EpochMismatch { .. } | Rejection::DeviceUnknown { .. })) => {}
            Ok(Err(_)) | Err(_) => self.update_report(|report| report.unverified += 1),
        }
        Ok(())
    }

    /// Verifies older drift entries that this sweep has not checked yet.
    pub(super) async fn recheck(&self) -> Result<(), SweepError> {
        self.update_report(|report| report.phase = SweepPhase::Rechecking);
        let unchecked = self.inner.with_term(self.term, |state| state.drifts.unchecked_since(self.began_ms));
        let snapshot = self.inner.directory.newest();
        let mut suspects = Vec::new();
        for (device, aspect) in unchecked.ok_or(SweepError::Aborted)? {
            let has_mapping = snapshot.device(&device).map_err(damaged)?.is_some();
            match aspect {
                Aspect::Left(hub) => suspects.push(Suspect::StrayIdentity(device, hub)),
                Aspect::Barred if has_mapping => suspects.push(Suspect::DisabledEnrollment(device)),
                Aspect::Own if has_mapping => suspects.push(Suspect::Mismatch(device)),
                Aspect::Own => self.recheck_absent(&snapshot, &device).await?,
                Aspect::Barred | Aspect::SecondEnrollment => {
                    self.inner.clear_drift(self.term, &device, aspect);
                }
            }
        }
        self.verify_suspects(suspects).await
    }

    /// Verifies the drift of a device that is not in the directory.
    async fn recheck_absent(&self, snapshot: &Snapshot, device: &DeviceId) -> Result<(), SweepError> {
        let entry = self.inner.with_term(self.term, |state| state.drifts.get(device, Aspect::Own).cloned());
        let scope = entry.flatten().and_then(|entry| entry.scope);
        let Some(scope) = scope.and_then(|no| snapshot.topology().scope(no)) else {
            self.inner.clear_drift(self.term, device, Aspect::Own);
            return Ok(());
        };
        let found = self.search(device, scope, None).await?;
        if !matches!(found.finding, Finding::Drift(_) | Finding::NotVerified { .. }) {
            self.inner.clear_drift(self.term, device, Aspect::Own);
        }
        self.count(&found, false);
        Ok(())
    }

    /// Waits until the device's scope and hub have spare budget for one verification.
    async fn wait_for_device_budget(&self, snapshot: &Snapshot, mapping: &Mapping) -> Result<(), SweepError> {
        let topology = snapshot.topology();
        if let Some(scope) = mapping.scope.and_then(|no| topology.scope(no)) {
            self.inner.spare(self.term, at_scope(&self.inner.quotas, scope), READS_OF_DPS).await?;
        }
        match mapping.hub.and_then(|no| topology.hub(no)) {
            Some(hub) => self.leave_of_hub(hub).await,
            None => Ok(()),
        }
    }

    pub(super) async fn leave_of_hub(&self, hub: &Hub) -> Result<(), SweepError> {
        let at = At {
            place: BudgetKey::Hub(hub.no),
            name: hub.name.as_str(),
            per_minute: self.inner.quotas.registry_rate(hub),
        };
        self.inner.spare(self.term, at, 1).await
    }

    fn reconciler(&self) -> Reconciler {
        Reconciler { inner: std::sync::Arc::clone(&self.inner) }
    }

    /// Adds a result to the report. `was_known` is true if the device was already in the directory.
    fn count(&self, found: &Found, was_known: bool) {
        self.update_report(|report| match &found.finding {
            Finding::Changed if was_known => report.repaired += 1,
            Finding::Changed => report.adopted += 1,
            Finding::Drift(drift) | Finding::Negative { drift: Some(drift), .. } => {
                *report.found.entry(drift.class).or_default() += 1;
            }
            Finding::NotVerified { .. } => report.unverified += 1,
            Finding::Confirmed | Finding::Superseded | Finding::Negative { drift: None, .. } => {}
        });
    }
}

/// How long to wait before asking again; none where that is of no use.
pub(super) fn worth_a_try(found: &Found) -> Option<Duration> {
    let waits = matches!(found.finding, Finding::NotVerified { .. }) && !found.again_after.is_zero();
    waits.then(|| found.again_after.max(RETRY_DELAY))
}

fn deadline() -> Instant {
    Instant::now() + WAIT_MAX
}
