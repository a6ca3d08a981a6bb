//! Verifies a mapped device: queries DPS and its hub, lets `judge` decide, and applies the verdict.

use std::time::Duration;

use berth_core::migration::MoveKind;
use berth_core::reconcile::{
    ASSIGNING_TTL_MS, CONFIRMED_TTL_MS, DRIFT_TTL_MS, Drift, DriftClass, DriftSide, Identities, JudgeInput,
    NEGATIVE_TTL_MS, NoHubReason, ObservedRegistration, Verdict, VerifyTrigger,
};
use berth_core::{
    Assign, Command, DeviceId, Epoch, EvidenceSource, HubNo, MemberEvent, MemberUpdate, MigrationAction,
    MigrationNo, MigrationStep, Outcome, Rejection, Scope, Status, Timestamp,
};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::Verifier;
use super::priority::priority_of;
use crate::azure::gate::{Gate, Priority};
use crate::budget::millis;
use crate::directory::{directory_side, feature_level, is_awaited_at, is_in_transit, move_kind};
use crate::drift::list::{DriftAspect, is_second_identity};
use crate::ids::DeviceQuery;
use crate::outcome::{FailureCause, Finding, Proof, QueryError, QueryResult, Verification};

/// Maximum wait of a report or read-through. The query continues, and its result serves the next caller.
pub const VERIFY_WAIT_MAX: Duration = Duration::from_secs(4);
/// Maximum wait of a lookup for a device without a usable hub. It is shorter, because the mapping is a valid fallback.
const RECHECK_WAIT_MAX: Duration = Duration::from_secs(2);

impl Verifier {
    /// Verifies a reported device, unless a recent finding is cached.
    pub fn verify<'a>(&'a self, device: &'a DeviceId, epoch: Epoch) -> BoxFuture<'a, Verification> {
        Box::pin(async move {
            self.term.cache.expire_assigning(device, epoch, || self.may_read_early(device, epoch));
            let verification = self.verify_for(VerifyTrigger::Report, device, epoch, VERIFY_WAIT_MAX).await;
            if matches!(verification.finding, Finding::NotVerified { .. })
                && self.seems_deleted(device, epoch)
            {
                return Verification { finding: Finding::negative(NoHubReason::Missing), ..verification };
            }
            verification
        })
    }

    /// Returns true if the absence of a device is confirmed, and no migration can explain it.
    fn seems_deleted(&self, device: &DeviceId, epoch: Epoch) -> bool {
        self.term.cache.is_absence_confirmed(device, epoch)
            && matches!(self.term.mapping(device), Ok(Some(mapping)) if mapping.member.is_none())
    }

    /// Returns true if the budget has room to read the device before its finding expires.
    fn may_read_early(&self, device: &DeviceId, epoch: Epoch) -> bool {
        let Ok(query) = self.ids.device_query(VerifyTrigger::Report, device, epoch) else { return false };
        if self.is_in_flight(&query) {
            return false;
        }
        let azure = &self.term.azure;
        let scope = &query.scope;
        if !azure.dps_gate(scope).is_nearly_spent() {
            return true;
        }
        // Even a small move has just spent the spare budget when its devices register.
        let allowance = Gate::new(azure, scope.name.as_str(), self.term.quotas.early_read_bucket(scope));
        let priority = priority_of(query.purpose, &query.snapshot, Some(&query.mapping));
        azure.check_registration_budget(scope, priority).is_ok() && allowance.reserve().is_ok()
    }

    /// Verifies a device without a usable hub, on the read-through budget. Returns true if its mapping may have changed.
    pub fn recheck<'a>(&'a self, device: &'a DeviceId, epoch: Epoch) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let result = self.verify_for(VerifyTrigger::ReadThrough, device, epoch, RECHECK_WAIT_MAX).await;
            matches!(result.finding, Finding::Changed | Finding::Superseded)
        })
    }

    pub async fn verify_for(
        &self,
        purpose: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
        wait: Duration,
    ) -> Verification {
        let deadline = Instant::now() + wait;
        if let Some(cached) = self.cached_finding(purpose, device, epoch) {
            return cached;
        }
        let scan = timeout_at(deadline, self.ids.ensure_registration(device)).await;
        let scan = scan.unwrap_or_else(|_| Err(QueryError::timed_out()));
        let query = match scan.and_then(|_| self.ids.device_query(purpose, device, epoch)) {
            Ok(query) => query,
            Err(error) if purpose == VerifyTrigger::Report && error.cause == FailureCause::Permanent => {
                return self.verify_report_without_dps(device, epoch, deadline).await.unwrap_or(error.into());
            }
            Err(error) => return error.into(),
        };
        let key = query.flight_key();
        let priority = if purpose == VerifyTrigger::Report && self.seems_deleted(device, epoch) {
            // Repeated calls to deleted devices must leave budget for the devices that have moved.
            Priority::ReadThrough
        } else {
            priority_of(purpose, &query.snapshot, Some(&query.mapping))
        };
        if let Err(error) = self.admit(&key, &query.scope, priority) {
            // Another query may have filled the cache or changed the mapping since the reads above.
            let error = self.ids.device_query(purpose, device, epoch).err().unwrap_or(error);
            return self.cached_finding(purpose, device, epoch).unwrap_or(error.into());
        }
        let run = |verifier: Self| async move { verifier.run_query(&query, priority).await };
        self.run_shared(key, (device, epoch), deadline, purpose, run).await
    }

    async fn run_query(&self, query: &DeviceQuery, priority: Priority) -> QueryResult<Verification> {
        let device = &query.device;
        let epoch = query.mapping.epoch;
        // Another query may have finished since the caller checked the cache.
        if let Some(cached) = self.cached_finding(query.purpose, device, epoch) {
            return Ok(cached);
        }

        let verdict = async {
            let id = Some(&query.registration);
            let (_, registration) = self.ids.read_registration(&query.scope, device, id, priority).await?;
            self.term.cache.note_registration(device, epoch, &registration);
            Ok((self.judge(query, &registration).await?, registration))
        };
        let ((verdict, proof), registration) =
            verdict.await.inspect_err(|error| self.cache_failure(device, epoch, error))?;
        // After a move, the record of a retired device names its former hub, so the mapped hub has not been read.
        let stays_retired = query.purpose != VerifyTrigger::Move
            && query.mapping.is_retired()
            && matches!(verdict, Verdict::Negative { .. });
        if (proof == Proof::Absent || stays_retired)
            && let Some(found) = self.explain_absence(query, &registration, &verdict, priority).await?
        {
            self.term.cache.forget_absence(device);
            return Ok(found);
        }
        let is_current = matches!(self.term.mapping(device), Ok(Some(mapping)) if mapping.epoch == epoch);
        if !is_current || !self.term.is_current() {
            return Err(QueryError::superseded());
        }
        if proof != Proof::Full && query.purpose != VerifyTrigger::Move {
            // The device may now depend on an identity that was listed as a duplicate.
            self.term.drifts.retain(device, |aspect, drift| !is_second_identity(aspect, drift));
        }
        if matches!(proof, Proof::Registry | Proof::Full) {
            self.term.cache.forget_absence(device);
        }
        let (finding, ttl_ms) = match verdict {
            Verdict::Write(assign) => return self.repair(query, *assign).await,
            Verdict::Moved(event) => {
                let migration = query.mapping.member.ok_or_else(QueryError::superseded)?.migration;
                // The evidence comes from DPS, even after a report. Any later registration must outrank it.
                return self.record_move(migration, (device, epoch), event, EvidenceSource::Dps).await;
            }
            Verdict::QueryIdentity(_) => {
                return Err(QueryError::temporary("the hub's response is inconclusive"));
            }
            Verdict::Confirmed => (Finding::Confirmed, CONFIRMED_TTL_MS),
            Verdict::Drift(drift) => (Finding::Drift(drift), DRIFT_TTL_MS),
            Verdict::Negative { kind: kind @ NoHubReason::Missing, drift, .. } => (
                Finding::Negative { kind, drift },
                millis(self.term.cache.put_absence(device, epoch, &registration)),
            ),
            Verdict::Negative { kind, ttl_ms, drift } => (Finding::Negative { kind, drift }, ttl_ms),
        };
        let verification = self.record_finding(query, epoch, finding, ttl_ms);
        if let ObservedRegistration::Assigned { device: named, .. } = &registration
            && named != device
        {
            self.term.drifts.set_rival(device, named);
        }
        Ok(Verification { proof, ..verification })
    }

    /// Handles a device that its mapped hub lacks. Returns `None` if the verdict of its own scope stands.
    async fn explain_absence(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
        verdict: &Verdict,
        priority: Priority,
    ) -> QueryResult<Option<Verification>> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let has_moved = registration
            .assigned_hub(snapshot.topology(), device)
            .is_some_and(|hub| mapping.hub != Some(hub) && !mapping.is_retired());
        if has_moved || *registration == ObservedRegistration::Assigning || is_in_transit(snapshot, mapping) {
            return Ok(None);
        }
        if let Some(found) = self.search_for_missing(device, mapping, priority).await? {
            return Ok(Some(found));
        }
        // A device that moves between the read of DPS and that of its hub looks retired.
        if matches!(verdict, Verdict::Write(assign) if assign.status == Some(Status::Unassigned)) {
            let (_, latest) =
                self.ids.read_registration(&query.scope, device, Some(&query.registration), priority).await?;
            if latest != *registration {
                return Err(QueryError::temporary("the device registered during the check"));
            }
        }
        Ok(None)
    }

    /// Judges a registration, and queries the hubs that the verdict depends on.
    pub async fn judge(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
    ) -> QueryResult<(Verdict, Proof)> {
        let topology = query.snapshot.topology();
        let assigned_hub = registration.assigned_hub(topology, &query.device);
        if let Some(hub) = assigned_hub {
            self.follow_marker(query, hub);
        }
        // Any read that shows the device at its mapped hub ends a drift that says otherwise, even if the hub then fails.
        if assigned_hub.is_some() && assigned_hub == query.mapping.hub {
            self.term.drifts.retain(&query.device, |aspect, drift| {
                let is_refuted = drift.is_elsewhere() || drift.class == DriftClass::Pending;
                let is_about_its_hub = aspect == DriftAspect::Main
                    || (matches!(aspect, DriftAspect::StrayIdentity(_)) && !query.mapping.is_retired());
                !is_about_its_hub || !is_refuted
            });
        }
        // A restored directory is too old to enforce.
        let hold = query.snapshot.meta().azure_hold;
        let adopting =
            hold.map(|_| Scope { repair: berth_core::RepairRule::Adopt, ..Scope::clone(&query.scope) });
        let other_hub = assigned_hub.filter(|hub| query.mapping.hub != Some(*hub));
        let is_late =
            other_hub.is_some_and(|hub| is_awaited_at(&query.snapshot, &query.device, &query.mapping, hub));
        let case = JudgeInput {
            scope: adopting.as_ref().unwrap_or(&query.scope),
            device: &query.device,
            mapping: Some(&query.mapping),
            move_kind: if is_late {
                Some(MoveKind::Late)
            } else {
                move_kind(&query.snapshot, &query.mapping)
            },
            registration,
            identities: &Identities::new(),
            trigger: query.purpose,
            absent_ms: self.term.cache.absent_ms(&query.device, query.mapping.epoch, registration),
            now: Timestamp(self.term.clock.now_ms()),
            feature_level: feature_level(&query.snapshot),
        };
        self.judge_with_hubs(topology, case).await
    }

    /// Notes that a member may have taken the marker to `hub`. The searches cover only the hubs of its migration.
    fn follow_marker(&self, query: &DeviceQuery, hub: HubNo) {
        let Some(member) = query.mapping.member else { return };
        let Some(migration) = query.snapshot.migrations().get(member.migration) else { return };
        let is_third_hub = hub != member.source && hub != member.target;
        if is_third_hub && migration.may_have_disabled(Timestamp(self.term.clock.now_ms())) {
            self.term.azure.markers.add(hub, &query.device);
        }
    }

    /// Changes a mapping to match Azure. Records drift if the directory rejects the change.
    pub(super) async fn repair(&self, query: &DeviceQuery, assign: Assign) -> QueryResult<Verification> {
        let theirs = DriftSide { hub: assign.hub.clone(), status: assign.status };
        let reason = if assign.status == Some(Status::Unassigned) {
            "its hub has no identity for it"
        } else {
            "repaired to match Azure"
        };
        match self.term.propose(reason, Command::Assign(assign)).await? {
            Ok(Outcome::Assigned { epoch, .. }) => {
                // Reports for the new epoch need no further query.
                let (absence, ttl_ms) = match theirs.status {
                    None | Some(Status::Assigned) => (None, CONFIRMED_TTL_MS),
                    Some(Status::Enrolling) => (Some(NoHubReason::Enrolling), ASSIGNING_TTL_MS),
                    Some(Status::Unassigned) => {
                        self.term.swept.lock().retirements += 1;
                        (Some(NoHubReason::Unassigned), ASSIGNING_TTL_MS)
                    }
                    Some(Status::Disabled) => (Some(NoHubReason::Disabled), NEGATIVE_TTL_MS),
                    Some(Status::Failed) => (Some(NoHubReason::Failed), NEGATIVE_TTL_MS),
                };
                self.record_finding(
                    query,
                    epoch,
                    absence.map_or(Finding::Confirmed, Finding::negative),
                    ttl_ms,
                );
                Ok(Verification::new(Finding::Changed, 0))
            }
            Ok(_) | Err(Rejection::EpochMismatch { .. } | Rejection::DeviceUnknown { .. }) => {
                Ok(Verification::superseded())
            }
            Err(rejection) => {
                tracing::debug!(%rejection, "cannot repair a mapping; recording drift");
                let ours = directory_side(&query.snapshot, &query.mapping);
                let drift = Drift { class: drift_class(&rejection), ours, theirs };
                Ok(self.record_finding(query, query.mapping.epoch, Finding::Drift(drift), DRIFT_TTL_MS))
            }
        }
    }

    /// Commits that a member has registered at one of its migration's hubs.
    pub async fn record_move(
        &self,
        migration: MigrationNo,
        (device, epoch): (&DeviceId, Epoch),
        event: MemberEvent,
        evidence: EvidenceSource,
    ) -> QueryResult<Verification> {
        let update = MemberUpdate { event, evidence, members: vec![(device.clone(), epoch)] };
        let step =
            MigrationStep { migration, expected: None, action: MigrationAction::UpdateMembers(update) };
        let outcome = self.term.propose("observed in Azure", Command::Migration(step)).await?;
        if !matches!(outcome, Ok(Outcome::MigrationStepped { members: 1.., .. })) {
            return Err(QueryError::superseded());
        }
        self.term.cache.forget_finding(device);
        Ok(Verification::new(Finding::Changed, 0))
    }

    /// Caches a finding and updates the drift list. Skips both for a migration poll, which has not queried the hub.
    fn record_finding(
        &self,
        query: &DeviceQuery,
        epoch: Epoch,
        finding: Finding,
        ttl_ms: u64,
    ) -> Verification {
        let device = &query.device;
        if query.purpose != VerifyTrigger::Move {
            if let Finding::Drift(drift) | Finding::Negative { drift: Some(drift), .. } = &finding {
                self.term.drifts.record(device, DriftAspect::Main, drift, Some(query.scope.no));
            } else if finding != Finding::negative(NoHubReason::Missing) {
                self.term.drifts.clear(device, DriftAspect::Main);
            }
            self.term.cache.put_finding(device, epoch, finding.clone(), ttl_ms);
        }
        self.term.unless_ended(Verification::new(finding, ttl_ms))
    }

    pub(super) fn cache_failure(&self, device: &DeviceId, epoch: Epoch, error: &QueryError) {
        if error.is_from_azure {
            self.term.cache.put_finding(
                device,
                epoch,
                Verification::from(error.clone()).finding,
                millis(error.retry_after),
            );
        }
    }

    /// Returns a recent finding. A migration poll needs the device's current hub, so it gets only cached failures.
    pub(super) fn cached_finding(
        &self,
        purpose: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
    ) -> Option<Verification> {
        let (finding, ttl) = self.term.cache.finding(device, epoch)?;
        if purpose == VerifyTrigger::Move && !matches!(finding, Finding::NotVerified { .. }) {
            return None;
        }
        if !finding.serves(purpose) {
            return None;
        }
        self.term.metrics.record_cached_report();
        Some(Verification::new(finding, millis(ttl)))
    }
}

/// Classifies the drift that remains when the directory rejects a repair.
pub fn drift_class(rejection: &Rejection) -> DriftClass {
    match rejection {
        Rejection::RegistrationTaken { .. } => DriftClass::Duplicate,
        _ => DriftClass::WrongHub,
    }
}
