//! Verifies a mapped device: queries DPS and its hub, lets `judge` decide, and applies the verdict.

use std::time::Duration;

use berth_core::reconcile::{
    ASSIGNING_TTL_MS, CONFIRMED_TTL_MS, DRIFT_TTL_MS, Drift, DriftClass, DriftSide, Evidence, HubFact,
    NEGATIVE_TTL_MS, NoHubReason, ObservedRegistration, Verdict, VerifyTrigger,
};
use berth_core::{
    Assign, Command, DeviceId, Epoch, EvidenceSource, Mapping, MemberEvent, MemberUpdate, MigrationAction,
    MigrationNo, MigrationStep, Outcome, Rejection, Status,
};
use futures_util::future::BoxFuture;

use super::Verifier;
use super::check::Check;
use super::flights::device_flight_key;
use super::priority::{priority_of, reporter_of};
use crate::azure::gate::{DPS_OPERATIONS, Gate, Priority};
use crate::ids::DeviceQuery;
use crate::node::directory::{directory_side, is_in_transit};
use crate::outcome::{Finding, Proof, QueryError, QueryResult, Verification};
use crate::term::drift::list::{DriftAspect, is_second_identity};

/// Maximum wait of a report or read-through. The query continues, and its result serves the next caller.
pub const VERIFY_WAIT_MAX: Duration = Duration::from_secs(4);

/// The device of one verification.
pub(super) enum Subject {
    InScope(Box<DeviceQuery>),
    /// The mapping names no registration, although a scope may have one.
    WithoutDps(Mapping),
}

impl Verifier {
    /// Verifies a reported device, unless a recent finding is cached.
    pub fn verify<'a>(&'a self, device: &'a DeviceId, epoch: Epoch) -> BoxFuture<'a, Verification> {
        Box::pin(async move {
            self.term.cache.expire_assigning(device, epoch, || self.may_read_early(device, epoch));
            let verification = self.verify_for(VerifyTrigger::Report, device, epoch, VERIFY_WAIT_MAX).await;
            // Apps keep calling deleted devices, and those checks get little budget. If one fails, a recent proof still
            // answers "not found". Otherwise each call would wait until its deadline.
            if matches!(verification.finding, Finding::NotVerified { .. })
                && let Some(proof) = self.standing_proof(device, epoch)
            {
                return Verification { retry_after: verification.retry_after, ..proof };
            }
            // The app may give up on a report that finds no budget, so the backlog checks the device later. That includes
            // a refusal by the hub's budget, because the record that DPS has shown may lag behind a move.
            let lacks_budget = matches!(&verification.finding, Finding::NotVerified { cause, .. } if cause.is_budget_spent());
            if lacks_budget || verification.exhausted_scope().is_some() {
                self.keep_report(device, epoch);
            }
            verification
        })
    }

    /// Returns true if the budget has room to read the device again before its cached "assigning" expires.
    ///
    /// A registration often ends sooner than that finding, which would delay the calls to each device of a handover.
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
        // Even a small move has just spent the spare budget when its devices register, so no early read would happen.
        // These reads therefore get a small allowance from the reserve for reports.
        let allowance = Gate::new(azure, scope.name.as_str(), self.term.quotas.early_read_bucket(scope));
        let priority = priority_of(query.trigger, &query.snapshot, Some(&query.mapping));
        azure.check_registration_budget(scope, priority).is_ok() && allowance.reserve().is_ok()
    }

    pub async fn verify_for(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
        wait: Duration,
    ) -> Verification {
        let deadline = self.term.clock.instant() + wait;
        if let Some(cached) = self.cached_finding(trigger, device, epoch) {
            return cached;
        }
        let scan = self.term.clock.timeout_at(deadline, self.ids.ensure_registration(device)).await;
        let scan = scan.unwrap_or_else(|_| Err(QueryError::timed_out()));
        let subject = match scan.and_then(|has_dps| self.admit_subject(trigger, device, epoch, has_dps)) {
            Ok(subject) => subject,
            // Another query may have changed the mapping or filled the cache since the reads above.
            Err(_) if !self.is_at_epoch(device, epoch) => return Verification::superseded(),
            Err(error) => return self.cached_finding(trigger, device, epoch).unwrap_or(error.into()),
        };
        let key = match &subject {
            Subject::InScope(query) => query.flight_key(),
            Subject::WithoutDps(_) => device_flight_key(device),
        };
        let id = device.clone();
        let run = |verifier: Self| async move { verifier.run_flight(trigger, &id, epoch, &subject).await };
        self.run_shared(key, (device, epoch), deadline, trigger, run).await
    }

    /// Queries Azure, unless another flight has cached a finding or repaired the mapping since the caller read them.
    pub(super) async fn run_flight(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
        subject: &Subject,
    ) -> QueryResult<Verification> {
        if let Some(cached) = self.cached_finding(trigger, device, epoch) {
            return Ok(cached);
        }
        if !self.is_at_epoch(device, epoch) {
            return Ok(Verification::superseded());
        }
        let result = match subject {
            Subject::InScope(query) => self.run_query(query).await,
            Subject::WithoutDps(mapping) => self.verify_without_dps(trigger, device, mapping).await,
        };
        result.inspect_err(|error| self.cache_failure(device, epoch, error))
    }

    /// Fails cheaply if the device's scope has no budget for the check.
    fn admit_subject(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
        has_dps: bool,
    ) -> QueryResult<Subject> {
        // A device with a fixed host name, or one that was imported without a scope, has no registration to read. The app
        // still needs an answer to its report, so the check starts at the hubs.
        if !has_dps && trigger.follows_hub_miss() {
            let mapping = self.term.mapping(device)?.filter(|mapping| mapping.epoch == epoch);
            return mapping.map(Subject::WithoutDps).ok_or_else(QueryError::superseded);
        }
        let query = self.ids.device_query(trigger, device, epoch)?;
        self.admit(&query.flight_key(), &query.scope, self.dps_priority(trigger, device, &query.mapping))?;
        // Beside a large move, reports can need the budget for hours. A small allowance still proves a deletion then.
        if self.should_yield(&query) && !self.is_in_flight(&query) {
            let allowance = self.term.quotas.second_reading_bucket(&query.scope);
            Gate::new(&self.term.azure, query.scope.name.as_str(), allowance).reserve()?;
        }
        Ok(Subject::InScope(Box::new(query)))
    }

    pub(super) fn dps_priority(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Priority {
        let snapshot = self.term.directory.newest();
        // A report retires no device, so apps can keep calling a deleted one. Its checks use the share of read-through.
        // Otherwise they would spend the budget for reports, and calls to devices that have moved would fail.
        if trigger.follows_hub_miss() && self.standing_proof(device, mapping.epoch).is_some() {
            return Priority::ReadThrough(reporter_of(&snapshot, Some(mapping)));
        }
        priority_of(trigger, &snapshot, Some(mapping))
    }

    /// Returns true for the second reading of a device without a record, while its stamp's other reports need the budget.
    ///
    /// Such a device is nearly always decommissioned, and each reading of it costs two operations. A device that a
    /// migration or an operator has placed may have no record either, but apps expect it.
    fn should_yield(&self, query: &DeviceQuery) -> bool {
        let DeviceQuery { device, mapping, scope, snapshot, .. } = query;
        let reporter = reporter_of(snapshot, Some(mapping));
        query.trigger.follows_hub_miss()
            && mapping.member.is_none()
            && mapping.evidence.source != EvidenceSource::Operator
            && self.term.absences.lacks_record(device, mapping.epoch)
            && self.standing_proof(device, mapping.epoch).is_none()
            && !self.term.azure.dps_gate(scope).has_spare_report_share(reporter, DPS_OPERATIONS)
    }

    pub(crate) fn is_at_epoch(&self, device: &DeviceId, epoch: Epoch) -> bool {
        matches!(self.term.mapping(device), Ok(Some(mapping)) if mapping.epoch == epoch)
    }

    async fn run_query(&self, query: &DeviceQuery) -> QueryResult<Verification> {
        let mut check = Check::new(query.trigger, self.term.clock.now_ms());
        let verification = self.compare_with_dps(query, &mut check).await?;
        self.schedule_repeat(&query.device, &check, &verification);
        Ok(verification)
    }

    async fn compare_with_dps(&self, query: &DeviceQuery, check: &mut Check) -> QueryResult<Verification> {
        let device = &query.device;
        let epoch = query.mapping.epoch;
        let priority = self.dps_priority(query.trigger, device, &query.mapping);
        let registration = self.read_own_scope(query, priority, check).await?;
        // Registration IDs ignore case, so a device that was imported in another spelling can hold the ID of the real
        // one. The read above then gives the ID to its owner. The record is not this device's, so the check asks only the
        // hubs.
        if query.trigger.is_full_check()
            && let Some(mapping) = self.term.mapping(device)?.filter(|mapping| mapping.epoch == epoch)
            && self.ids.known_registration(query.scope.no, device, Some(&mapping)).is_none()
        {
            let verification = self.compare_with_hubs(device, &mapping, check).await?;
            self.note_rival(device, &registration);
            return Ok(verification);
        }
        // An app looks up a device that the hook has just placed. At a first registration, DPS creates the identity, so
        // its record confirms the placement without a read of the registry, whose budget is small.
        if query.trigger.trusts_dps()
            && query.is_at_mapped_hub(&registration)
            && self.term.repeats.lock().is_first_registration(device, epoch)
        {
            return self.confirm_placement(query, &registration, HubFact::Exempt).await;
        }
        self.apply_registration(query, registration, priority, check).await
    }

    /// Judges a reading of the device's own scope, and applies the verdict.
    pub(super) async fn apply_registration(
        &self,
        query: &DeviceQuery,
        registration: ObservedRegistration,
        priority: Priority,
        check: &mut Check,
    ) -> QueryResult<Verification> {
        let device = &query.device;
        let epoch = query.mapping.epoch;
        self.read_twins_for_proof(query, &registration, check).await?;
        let judged = self.judge_with(query, &registration, &mut check.evidence).await;
        // An app repeats its report while it waits for the registry's small budget. The kept record saves a read of DPS
        // for each repeat; see `reuse_kept_registration`.
        let (mut verdict, proof) = judged.inspect_err(|error| {
            if error.cause.is_budget_spent() && may_keep(query, &registration) {
                self.term.absences.keep_registration(device, epoch, &registration);
            }
        })?;
        check.hub_read_ms = self.term.clock.now_ms();
        if Box::pin(self.undoes_revocation(query, &verdict, priority)).await {
            verdict = Verdict::Negative { kind: NoHubReason::Disabled, ttl_ms: NEGATIVE_TTL_MS, drift: None };
        }
        // After a move, the record of a retired device names its former hub, so the mapped hub has not been read.
        let stays_retired = query.trigger.is_full_check()
            && query.mapping.is_retired()
            && matches!(verdict, Verdict::Negative { .. });
        let is_missed = is_missed(query, &verdict, &check.evidence);
        // A device that its hub lacks may have registered through another DPS instance. The check must ask those scopes
        // before it takes the hub away, keeps the device retired, or answers "not found". A report needs that even if
        // Berth cannot read the hub, because the app has seen the absence.
        let may_be_in_other_scope = proof == Proof::Absent
            || matches!(verdict, Verdict::Absent(_))
            || stays_retired
            || (is_missed && query.trigger.follows_hub_miss());
        if may_be_in_other_scope
            && let Some(found) = self.explain_absence(query, &registration, priority, check).await?
        {
            self.term.absences.forget(device);
            return Ok(found);
        }
        if !self.is_at_epoch(device, epoch) || !self.term.is_current() {
            return Err(QueryError::superseded());
        }
        // The advice for a duplicate is to delete it, which is safe only while DPS and the registry both show the device
        // at its mapped hub. Otherwise the device may depend on that identity. A poll reads too little to decide that.
        if proof != Proof::Full && query.trigger.is_full_check() {
            self.term.drifts.retain(device, |aspect, drift| !is_second_identity(aspect, drift));
        }
        if matches!(proof, Proof::Registry | Proof::Full) {
            self.term.absences.forget(device);
        }
        self.mark_by_record(query, &registration, &verdict, &check.evidence).await?;
        let (finding, ttl_ms) = match verdict {
            Verdict::Write(assign) => return self.repair(query, *assign).await,
            Verdict::Absent(loss) => return self.prove_hub_loss(query, loss, check).await,
            Verdict::Moved(event) => return self.record_member_event(query, event).await,
            Verdict::QueryIdentity(_) | Verdict::QueryTwin(_) => {
                return Err(QueryError::temporary("the hub's response is inconclusive"));
            }
            // DPS names the mapped hub, but Berth cannot read it, because it has no credential or is offline. The hub has
            // answered "not found" to the app, so that report counts as its reading.
            Verdict::Confirmed if is_missed => (Finding::negative(NoHubReason::Missing), NEGATIVE_TTL_MS),
            Verdict::Confirmed => (Finding::Confirmed, CONFIRMED_TTL_MS),
            Verdict::Drift(drift) => (Finding::Drift(drift), DRIFT_TTL_MS),
            Verdict::Negative { kind, ttl_ms, drift } => (Finding::Negative { kind, drift }, ttl_ms),
        };
        let mut verification = Verification::new(finding, ttl_ms);
        if is_missed {
            verification = self.complete_absence(query, check, verification).await?;
        } else if matches!(verification.finding, Finding::Negative { kind: NoHubReason::Missing, .. }) {
            // No app waits, but the judge needs the time of the first miss to retire an instructed member.
            self.note_miss(device, epoch, check);
        } else if proof == Proof::Absent && registration.is_absent() {
            self.await_late_record(query, check, &mut verification);
        }
        if let Some(drift) = verification.finding.drift()
            && Box::pin(self.is_locked_out(query, drift, &check.evidence, priority)).await
        {
            verification = Verification::new(Finding::negative(NoHubReason::Disabled), NEGATIVE_TTL_MS);
        }
        let verification = self.record_finding(query, epoch, verification);
        self.note_rival(device, &registration);
        Ok(Verification { proof, ..verification })
    }

    /// Adds the other device ID that a registration names to the drift entry. The operator needs it to remove the wrong mapping.
    fn note_rival(&self, device: &DeviceId, registration: &ObservedRegistration) {
        if let ObservedRegistration::Assigned { device: named, .. } = registration
            && named != device
        {
            self.term.drifts.set_rival(device, named);
        }
    }

    /// Reads the device's registration, unless a kept one still serves.
    async fn read_own_scope(
        &self,
        query: &DeviceQuery,
        priority: Priority,
        check: &mut Check,
    ) -> QueryResult<ObservedRegistration> {
        if let Some(kept) = self.reuse_kept_registration(query, check).await? {
            return Ok(kept);
        }
        let DeviceQuery { device, mapping, .. } = query;
        let (_, registration) =
            self.ids.read_registration(&query.scope, device, Some(&query.registration), priority).await?;
        self.term.absences.note_registration(device, mapping.epoch, &registration);
        self.term.note_record(device, mapping.epoch, &registration);
        check.evidence.add_registration(&registration);
        Ok(registration)
    }

    /// Returns the record of an earlier check that found the registry's budget spent, if the hub has the identity.
    ///
    /// The registry comes first, so a report that is refused again costs no read of DPS. If the hub lacks the identity,
    /// the device may have moved since, and only a new reading of DPS can prove an absence.
    async fn reuse_kept_registration(
        &self,
        query: &DeviceQuery,
        check: &mut Check,
    ) -> QueryResult<Option<ObservedRegistration>> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        if let Some(kept) = self.term.absences.kept_registration(device, mapping.epoch)
            && may_keep(query, &kept)
            && let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no))
        {
            let (source, fact) = self.read_reported_hub(hub, device, mapping).await?;
            check.evidence.add_hub(hub.no, source, fact);
            self.term.absences.forget_registration(device);
            return Ok(matches!(fact, HubFact::Has(_)).then_some(kept));
        }
        Ok(None)
    }

    /// Asks the other scopes about a device that its mapped hub lacks. Returns `None` if its own scope's verdict applies.
    async fn explain_absence(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
        priority: Priority,
        check: &mut Check,
    ) -> QueryResult<Option<Verification>> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        // The record of a retired device outlasts a move, so another hub in it does not show where the device is.
        // Nor does a hub that lacks the device.
        let has_moved = registration.assigned_hub(snapshot.topology(), device).is_some_and(|hub| {
            mapping.hub != Some(hub)
                && !mapping.is_retired()
                && check.evidence.hub(hub) != Some(HubFact::Lacks)
        });
        // No search is needed if the device's own scope explains the absence: it names another hub, or is assigning the
        // device. A member whose lookups have switched is absent until it registers, and its migration keeps checking it.
        if has_moved || *registration == ObservedRegistration::Assigning || is_in_transit(snapshot, mapping) {
            return Ok(None);
        }
        self.search_for_missing(device, mapping, priority, check).await
    }

    /// Changes a mapping to match Azure. Records drift if the directory rejects the change.
    pub(super) async fn repair(&self, query: &DeviceQuery, assign: Assign) -> QueryResult<Verification> {
        let theirs = DriftSide { hub: assign.hub.clone(), status: assign.status };
        let reason = if assign.status == Some(Status::Unassigned) {
            "its hub has no identity for it"
        } else {
            "repaired to match Azure"
        };
        let hub = assign.hub.as_ref().and_then(|name| query.snapshot.topology().resolve_hub(name));
        let has_moved = hub.zip(query.mapping.hub).is_some_and(|(hub, mapped)| hub.no != mapped);
        match self.term.propose(reason, Command::Assign(assign)).await? {
            Ok(Outcome::Assigned { epoch, .. }) => {
                if has_moved {
                    self.term.note_move(query.scope.no, &query.device, query.mapping.epoch, epoch);
                }
                // Reports for the new epoch need no further query.
                let (absence, ttl_ms) = match theirs.status {
                    None | Some(Status::Assigned) => (None, CONFIRMED_TTL_MS),
                    Some(Status::Enrolling) => (Some(NoHubReason::Enrolling), ASSIGNING_TTL_MS),
                    // A device that has just lost its identity may be registering again, so this is cached briefly.
                    Some(Status::Unassigned) => (Some(NoHubReason::Unassigned), ASSIGNING_TTL_MS),
                    Some(Status::Disabled) => (Some(NoHubReason::Disabled), NEGATIVE_TTL_MS),
                    Some(Status::Failed) => (Some(NoHubReason::Failed), NEGATIVE_TTL_MS),
                };
                let finding = absence.map_or(Finding::Confirmed, Finding::negative);
                self.record_finding(query, epoch, Verification::new(finding, ttl_ms));
                self.term.absences.forget(&query.device);
                self.term.repeats.lock().leave_backlog(&query.device);
                Ok(Verification::new(Finding::Changed, 0))
            }
            Ok(_) | Err(Rejection::EpochMismatch { .. } | Rejection::DeviceUnknown { .. }) => {
                Ok(Verification::superseded())
            }
            Err(rejection) => {
                tracing::debug!(%rejection, "cannot repair a mapping; recording drift");
                let ours = directory_side(&query.snapshot, &query.mapping);
                let drift = Drift { class: drift_class(&rejection), ours, theirs };
                Ok(self.record_finding(
                    query,
                    query.mapping.epoch,
                    Verification::new(Finding::Drift(drift), DRIFT_TTL_MS),
                ))
            }
        }
    }

    pub(super) async fn record_member_event(
        &self,
        query: &DeviceQuery,
        event: MemberEvent,
    ) -> QueryResult<Verification> {
        let migration = query.mapping.member.ok_or_else(QueryError::superseded)?.migration;
        // The evidence comes from DPS, even after a report. Any later registration must outrank it.
        self.record_move(migration, (&query.device, query.mapping.epoch), event, EvidenceSource::Dps).await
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
    pub(super) fn record_finding(
        &self,
        query: &DeviceQuery,
        epoch: Epoch,
        verification: Verification,
    ) -> Verification {
        let device = &query.device;
        if !query.trigger.is_full_check() {
            return self.term.unless_ended(verification);
        }
        if let Some(drift) = verification.finding.drift() {
            self.term.drifts.record(device, DriftAspect::Main, drift, Some(query.scope.no));
        } else if verification.finding != Finding::negative(NoHubReason::Missing) {
            // A report's finding of an absence carries no drift. It must not clear the entry that a sweep has listed.
            self.term.drifts.clear(device, DriftAspect::Main);
        }
        self.cache_finding(device, epoch, verification)
    }

    /// Caches a verification.
    ///
    /// An app may call just before its device registers or is enabled. A negative finding is therefore kept briefly at
    /// first, and longer while apps keep asking. A finding with a conclusion has its time from `conclude_absence`.
    pub(super) fn cache_finding(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        mut verification: Verification,
    ) -> Verification {
        if matches!(verification.finding, Finding::Negative { .. }) && verification.conclusion.is_none() {
            let ttl = Duration::from_millis(self.term.cache.next_negative_ttl_ms(None, device, epoch));
            verification.retry_after = verification.retry_after.min(ttl);
        }
        self.term.cache.put_verification(device, epoch, verification.clone());
        self.term.unless_ended(verification)
    }

    fn cache_failure(&self, device: &DeviceId, epoch: Epoch, error: &QueryError) {
        if error.is_from_azure {
            self.term.cache.put_verification(device, epoch, error.clone().into());
        }
    }

    /// Returns a recent finding. A migration poll needs the device's current hub, so it gets only cached failures.
    pub(super) fn cached_finding(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
    ) -> Option<Verification> {
        let cached = self.term.cache.verification(device, epoch)?;
        if !trigger.is_full_check() && !matches!(cached.finding, Finding::NotVerified { .. }) {
            return None;
        }
        if !cached.serves(trigger) {
            return None;
        }
        self.term.metrics.record_cached_report();
        Some(cached)
    }
}

/// Returns true if a report can wait for the registry without reading DPS again.
///
/// The record must name the mapped hub or none, so that only that hub's registry is left to read. A member can move at
/// any moment, so its record would soon be outdated.
fn may_keep(query: &DeviceQuery, registration: &ObservedRegistration) -> bool {
    query.trigger.follows_hub_miss()
        && query.mapping.member.is_none()
        && (query.is_at_mapped_hub(registration) || registration.is_absent())
}

/// Returns true if an app waits for this verdict, and it does not say where the device is.
fn is_missed(query: &DeviceQuery, verdict: &Verdict, evidence: &Evidence) -> bool {
    let has_caller = query.trigger.has_waiting_app();
    let status = query.mapping.hub.and_then(|hub| evidence.identity(hub)?.status());
    if !has_caller || status.is_some() {
        return false;
    }
    match verdict {
        // The judge has confirmed the mapping from DPS alone. Only a report has the hub's "not found" against that.
        Verdict::Confirmed => query.trigger.follows_hub_miss(),
        // While DPS assigns the device, the app waits anyway, and needs no proof of an absence.
        Verdict::Negative { kind, .. } => *kind != NoHubReason::Enrolling,
        Verdict::Drift(drift) => drift.theirs.hub.is_none(),
        Verdict::QueryIdentity(_)
        | Verdict::QueryTwin(_)
        | Verdict::Write(_)
        | Verdict::Absent(_)
        | Verdict::Moved(_) => false,
    }
}

/// Classifies the drift that remains when the directory rejects a repair.
pub fn drift_class(rejection: &Rejection) -> DriftClass {
    match rejection {
        Rejection::RegistrationTaken { .. } => DriftClass::Duplicate,
        _ => DriftClass::WrongHub,
    }
}
