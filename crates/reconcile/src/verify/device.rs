//! Verifies a mapped device: queries DPS and its hub, lets `judge` decide, and applies the verdict.

use std::time::Duration;

use berth_core::reconcile::{
    ASSIGNING_TTL_MS, CONFIRMED_TTL_MS, DRIFT_TTL_MS, Drift, DriftClass, DriftSide, Identities, JudgeInput,
    NEGATIVE_TTL_MS, NoHubReason, ObservedRegistration, Verdict, VerifyTrigger,
};
use berth_core::{
    Assign, Command, DeviceId, Epoch, EvidenceSource, Mapping, MemberEvent, MemberUpdate, MigrationAction,
    MigrationNo, MigrationStep, Outcome, RegistrationId, Rejection, Scope, Status, Timestamp,
};
use berth_store::machine::Snapshot;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::outcome::{Finding, Proof, QueryError, QueryResult, Verification};
use crate::reconciler::{
    FlightKey, NO_REGISTRATION, Reconciler, directory_side, feature_level, move_kind, served_scope,
};
use crate::state::budget::millis;
use crate::state::drifts::{DriftAspect, is_second_identity};

/// Maximum wait of a report or read-through. The query continues, and its result serves the next caller.
pub const VERIFY_WAIT_MAX: Duration = Duration::from_secs(4);
/// Maximum wait of a lookup for a device without a usable hub. It is shorter, because the mapping is a valid fallback.
const RECHECK_WAIT_MAX: Duration = Duration::from_secs(2);

/// A device's state at the start of a query.
pub struct DeviceQuery {
    pub term: u64,
    pub purpose: VerifyTrigger,
    pub device: DeviceId,
    pub mapping: Mapping,
    pub scope: Scope,
    pub registration: RegistrationId,
    pub snapshot: Snapshot,
}

impl DeviceQuery {
    pub fn flight_key(&self) -> FlightKey {
        (self.term, self.scope.no, self.registration.to_lowercase())
    }
}

impl Reconciler {
    /// Verifies a reported device, unless a recent finding is cached.
    pub fn verify<'a>(&'a self, device: &'a DeviceId, epoch: Epoch) -> BoxFuture<'a, Verification> {
        Box::pin(async move { self.verify_for(VerifyTrigger::Report, device, epoch, VERIFY_WAIT_MAX).await })
    }

    /// Returns true if the device's scope has a DPS host, which [`Self::recheck`] needs.
    pub fn may_recheck(&self, snapshot: &Snapshot, mapping: &Mapping) -> bool {
        served_scope(snapshot, mapping).is_ok()
    }

    /// Verifies a device without a usable hub, on the read-through budget. Returns true if its mapping may have changed.
    pub fn recheck<'a>(&'a self, device: &'a DeviceId, epoch: Epoch) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let result = self.verify_for(VerifyTrigger::ReadThrough, device, epoch, RECHECK_WAIT_MAX).await;
            matches!(result.finding, Finding::Changed | Finding::Superseded)
        })
    }

    pub(crate) async fn verify_for(
        &self,
        purpose: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
        wait: Duration,
    ) -> Verification {
        let deadline = Instant::now() + wait;
        let Some(term) = self.leading_term() else { return Verification::superseded() };
        if let Some(cached) = self.cached_finding(term, purpose, device, epoch) {
            return cached;
        }
        let scan = timeout_at(deadline, self.ensure_registration(term, device)).await;
        let scan = scan.unwrap_or_else(|_| Err(QueryError::timed_out()));
        let query = match scan.and_then(|_| self.device_query(term, purpose, device, epoch)) {
            Ok(query) => query,
            Err(error) if purpose == VerifyTrigger::Report => {
                return self.verify_at_both_hubs(term, device, epoch, deadline).await.unwrap_or(error.into());
            }
            Err(error) => return error.into(),
        };
        let key = query.flight_key();
        if let Err(error) = self.admit(&key, || self.admit_query(&query).map(drop)) {
            // Another query may have filled the cache or changed the mapping since the reads above.
            let error = self.device_query(term, purpose, device, epoch).err().unwrap_or(error);
            return self.cached_finding(term, purpose, device, epoch).unwrap_or(error.into());
        }
        let run = |reconciler: Self| async move { reconciler.run_query(&query).await };
        self.run_shared(key, (device, epoch), deadline, purpose, run).await
    }

    /// Reads a device's state. Fails if its epoch has changed or it has no DPS.
    pub(crate) fn device_query(
        &self,
        term: u64,
        purpose: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
    ) -> QueryResult<DeviceQuery> {
        let snapshot = self.directory.newest();
        let mapping = snapshot.device(device).map_err(QueryError::temporary)?;
        let mapping = mapping.filter(|mapping| mapping.epoch == epoch).ok_or_else(QueryError::superseded)?;
        let scope = served_scope(&snapshot, &mapping).map_err(QueryError::permanent)?.clone();
        let registration = self.known_registration(term, scope.no, device, Some(&mapping));
        let registration = registration.ok_or_else(|| QueryError::permanent(NO_REGISTRATION))?;
        Ok(DeviceQuery { term, purpose, device: device.clone(), mapping, scope, registration, snapshot })
    }

    async fn run_query(&self, query: &DeviceQuery) -> QueryResult<Verification> {
        let (term, device, epoch) = (query.term, &query.device, query.mapping.epoch);
        // Another query may have finished since the caller checked the cache.
        if let Some(cached) = self.cached_finding(term, query.purpose, device, epoch) {
            return Ok(cached);
        }
        // Other queries may have spent the budget since the caller checked it.
        let payer = self.admit_query(query)?;
        let verdict = async {
            let id = Some(&query.registration);
            let (_, registration) = self.read_registration(term, payer, &query.scope, device, id).await?;
            self.judge(query, &registration).await
        };
        let (verdict, proof) =
            verdict.await.inspect_err(|error| self.cache_failure(term, device, epoch, error))?;
        let is_current = matches!(self.mapping(device), Ok(Some(mapping)) if mapping.epoch == epoch);
        if !is_current || self.leading_term() != Some(term) {
            return Err(QueryError::superseded());
        }
        if proof != Proof::Full && query.purpose != VerifyTrigger::Move {
            // The device may now depend on an identity that was listed as a duplicate.
            self.with_term(term, |state| {
                state.drifts.retain(device, |aspect, drift| !is_second_identity(aspect, drift))
            });
        }
        let (finding, ttl_ms) = match verdict {
            Verdict::Write(assign) => return self.repair(query, *assign).await,
            Verdict::Moved(event) => {
                let migration = query.mapping.member.ok_or_else(QueryError::superseded)?.migration;
                // The evidence is Azure's, whoever asked. The next registration must outrank it, however soon it comes.
                return self.record_move(migration, (device, epoch), event, EvidenceSource::Dps).await;
            }
            Verdict::QueryIdentity(_) => {
                return Err(QueryError::temporary("the hub's response is inconclusive"));
            }
            Verdict::Confirmed => (Finding::Confirmed, CONFIRMED_TTL_MS),
            Verdict::Drift(drift) => (Finding::Drift(drift), DRIFT_TTL_MS),
            Verdict::Negative { kind, ttl_ms, drift } => (Finding::Negative { kind, drift }, ttl_ms),
        };
        Ok(Verification { proof, ..self.record_finding(query, epoch, finding, ttl_ms) })
    }

    /// Judges a registration, and queries the hubs that the verdict depends on.
    pub(crate) async fn judge(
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
            self.with_term(query.term, |state| {
                state.drifts.retain(&query.device, |aspect, drift| {
                    let is_refuted = drift.is_elsewhere() || drift.class == DriftClass::Pending;
                    aspect != DriftAspect::Main || !is_refuted
                });
            });
        }
        // A restored directory is too old to enforce.
        let hold = query.snapshot.meta().azure_hold;
        let adopting =
            hold.map(|_| Scope { repair: berth_core::RepairRule::Adopt, ..Scope::clone(&query.scope) });
        let case = JudgeInput {
            scope: adopting.as_ref().unwrap_or(&query.scope),
            device: &query.device,
            mapping: Some(&query.mapping),
            move_kind: move_kind(&query.snapshot, &query.mapping),
            registration,
            identities: &Identities::new(),
            trigger: query.purpose,
            now: Timestamp(self.clock.now_ms()),
            feature_level: feature_level(&query.snapshot),
        };
        self.judge_with_hubs(query.term, topology, case).await
    }

    /// Changes a mapping to match Azure. Records drift if the directory rejects the change.
    pub(super) async fn repair(&self, query: &DeviceQuery, assign: Assign) -> QueryResult<Verification> {
        let theirs = DriftSide { hub: assign.hub.clone(), status: assign.status };
        match self.propose("repaired to match Azure", Command::Assign(assign)).await? {
            Ok(Outcome::Assigned { epoch, .. }) => {
                // Reports for the new epoch need no further query.
                let (absence, ttl_ms) = match theirs.status {
                    None | Some(Status::Assigned) => (None, CONFIRMED_TTL_MS),
                    Some(Status::Enrolling) => (Some(NoHubReason::Enrolling), ASSIGNING_TTL_MS),
                    Some(Status::Unassigned) => (Some(NoHubReason::Unassigned), NEGATIVE_TTL_MS),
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
        let outcome = self.propose("observed in Azure", Command::Migration(step)).await?;
        if !matches!(outcome, Ok(Outcome::MigrationStepped { members: 1.., .. })) {
            return Err(QueryError::superseded());
        }
        self.with_current_term(|state| state.findings.remove(device));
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
        let (term, device) = (query.term, &query.device);
        if query.purpose != VerifyTrigger::Move {
            if let Finding::Drift(drift) | Finding::Negative { drift: Some(drift), .. } = &finding {
                self.record_drift(term, device, DriftAspect::Main, drift, Some(query.scope.no));
            } else {
                self.clear_drift(term, device, DriftAspect::Main);
            }
            if self.cache_finding(term, device, epoch, finding.clone(), ttl_ms).is_none() {
                return Verification::superseded();
            }
        }
        Verification::new(finding, ttl_ms)
    }

    /// Returns `None` if the term has ended.
    pub(super) fn cache_finding(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
        finding: Finding,
        ttl_ms: u64,
    ) -> Option<()> {
        self.with_term(term, |state| {
            state.findings.put(device.clone(), epoch, finding, ttl_ms, self.clock.now_ms())
        })
    }

    pub(super) fn cache_failure(&self, term: u64, device: &DeviceId, epoch: Epoch, error: &QueryError) {
        if error.is_from_azure {
            self.cache_finding(
                term,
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
        term: u64,
        purpose: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
    ) -> Option<Verification> {
        let (finding, ttl) =
            self.with_term(term, |state| state.findings.get(device, epoch, self.clock.now_ms()))??;
        if purpose == VerifyTrigger::Move && !matches!(finding, Finding::NotVerified { .. }) {
            return None;
        }
        self.metrics.record_cached_report();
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
