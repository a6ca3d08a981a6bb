//! Looks for a mapped device in the scopes that its mapping does not name.

use berth_core::doubt::Sighting;
use berth_core::reconcile::{
    DRIFT_TTL_MS, Drift, DriftSide, Evidence, HubFact, Identities, JudgeInput, ObservedRegistration,
    OtherScope, Source, Twins, Verdict, VerifyTrigger, judge_other_scope, last_assignment,
};
use berth_core::{
    Command, DeviceId, HubNo, Learn, Mapping, RegistrationId, Rejection, Scope, Timestamp, Topology,
};

use super::Verifier;
use super::device::{VERIFY_WAIT_MAX, drift_class};
use crate::azure::gate::Priority;
use crate::node::directory::{directory_side, dps_address};
use crate::outcome::{FailureCause, Finding, QueryError, QueryResult, Verification};
use crate::term::drift::list::DriftAspect;

/// A registration that may belong to a device of another scope.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) scope: &'a Scope,
    pub(crate) id: &'a RegistrationId,
    /// See [`OtherScope::is_new`].
    pub(crate) is_new: bool,
}

impl Verifier {
    /// Compares a mapping with one registration. The finding is `Confirmed` if that registration does not count.
    pub(crate) async fn check_other_scope(
        &self,
        device: &DeviceId,
        candidate: Candidate<'_>,
        priority: Priority,
    ) -> QueryResult<Verification> {
        let mapping = self.term.mapping(device)?.filter(|mapping| mapping.scope != Some(candidate.scope.no));
        let mapping = mapping.ok_or_else(QueryError::superseded)?;
        let record = self.read_record(device, candidate.scope, candidate.id, priority).await?;
        self.compare_record((device, &mapping), candidate, &record, Evidence::default(), priority).await
    }

    /// Reads a registration record in another scope, as [`last_assignment`] interprets it.
    pub(super) async fn read_record(
        &self,
        device: &DeviceId,
        scope: &Scope,
        id: &RegistrationId,
        priority: Priority,
    ) -> QueryResult<ObservedRegistration> {
        let record = self.term.azure.registration_record(scope, id, priority).await?;
        // The record of another device with the same registration ID is none of this one.
        let Some(record) = record.filter(|record| record.belongs_to(device)) else {
            return Ok(ObservedRegistration::NotEnrolled);
        };
        Ok(last_assignment(record.state.clone(), record.recorded_hub(), device))
    }

    /// Judges the record of a candidate, and applies the verdict. It does not read again what the `evidence` has.
    pub(super) async fn compare_record(
        &self,
        (device, mapping): (&DeviceId, &Mapping),
        candidate: Candidate<'_>,
        record: &ObservedRegistration,
        mut evidence: Evidence,
        priority: Priority,
    ) -> QueryResult<Verification> {
        let Candidate { scope, id, is_new } = candidate;
        let snapshot = self.term.directory.newest();
        if record.is_absent() {
            return Ok(self.record_other_scope(device, candidate, None));
        }
        let own = match dps_address(&snapshot, device, mapping) {
            Ok((own, id)) => self.term.azure.registration(own, &id, priority).await?,
            Err(_) => ObservedRegistration::NotEnrolled,
        };
        let case = JudgeInput {
            scope,
            device,
            mapping: Some(mapping),
            move_kind: None,
            registration: record,
            identities: &Identities::new(),
            twins: &Twins::new(),
            trigger: VerifyTrigger::Background,
            absent_ms: 0,
            now: Timestamp(self.term.clock.now_ms()),
        };
        let mut other = OtherScope { id, own: &own, is_new, is_connected: false };
        // The device's own scope has no record, and the other record may be older than the mapping, as a test leaves it.
        // Only a connection at that record's hub shows that the device uses it. The judge then lists `WRONG_HUB`.
        if own.is_absent()
            && let Some(hub) =
                record.assigned_hub(snapshot.topology(), device).and_then(|no| snapshot.topology().hub(no))
        {
            other.is_connected = self.term.azure.is_connected(hub, device).await;
        }
        let assign =
            match self.judge_candidate(snapshot.topology(), case, other, &mut evidence, priority).await? {
                Verdict::Write(assign) => *assign,
                Verdict::Drift(drift) => {
                    let has_changed_scope = record.updated() > own.updated().or(Some(mapping.evidence.at));
                    let sighting = drift.theirs.hub.as_ref().map(|hub| self.sighting(device, hub, record));
                    let sighting = sighting.map(|sighting| Sighting { has_changed_scope, ..sighting });
                    let confirmed = self.confirmed_at(device, mapping, &own);
                    Box::pin(self.update_mark(
                        (device, mapping.epoch),
                        sighting.as_slice(),
                        confirmed,
                        &evidence,
                    ))
                    .await?;
                    return Ok(self.record_other_scope(device, candidate, Some(drift)));
                }
                _ => return Ok(self.record_other_scope(device, candidate, None)),
            };
        if !self.term.is_current() {
            return Err(QueryError::superseded());
        }
        let theirs = DriftSide { hub: assign.hub.clone(), status: assign.status };
        match self
            .term
            .propose(&format!("registered in scope {}", scope.name), Command::Assign(assign))
            .await?
        {
            Ok(_) => {
                self.term.cache.forget_finding(device);
                self.term.cache.forget_enrollment(device);
                Ok(Verification::new(Finding::Changed, 0))
            }
            Err(Rejection::EpochMismatch { .. } | Rejection::DeviceUnknown { .. }) => {
                Err(QueryError::superseded())
            }
            Err(rejection) => {
                let drift = Drift {
                    class: drift_class(&rejection),
                    ours: directory_side(&snapshot, mapping),
                    theirs,
                };
                Ok(self.record_other_scope(device, candidate, Some(drift)))
            }
        }
    }

    async fn judge_candidate(
        &self,
        topology: &Topology,
        case: JudgeInput<'_>,
        other: OtherScope<'_>,
        evidence: &mut Evidence,
        priority: Priority,
    ) -> QueryResult<Verdict> {
        loop {
            let verdict = judge_other_scope(
                topology,
                &JudgeInput { identities: &evidence.identities(), ..case },
                other,
            );
            let Verdict::QueryIdentity(no) = verdict else { return Ok(verdict) };
            let hub = topology.hub(no).ok_or_else(QueryError::superseded)?;
            let fact = match self.term.azure.registry_fact(hub, case.device, priority).await {
                // A device whose mapped hub cannot be read may still work there, so it keeps its mapping. The newer
                // registration is then listed as drift instead of failing the check.
                Err(error) if error.is_from_azure => HubFact::Failed,
                fact => fact?,
            };
            evidence.add_hub(no, Source::Registry, fact);
        }
    }

    fn record_other_scope(
        &self,
        device: &DeviceId,
        candidate: Candidate<'_>,
        drift: Option<Drift>,
    ) -> Verification {
        let drifts = &self.term.drifts;
        let aspect = DriftAspect::OtherScope;
        let scope = Some(candidate.scope.no);
        let Some(drift) = drift else {
            // A device has one entry for all other scopes. A record that does not count must not end that of a third
            // scope.
            if drifts.recorded(device, aspect).is_some_and(|entry| entry.scope == scope) {
                drifts.clear(device, aspect);
            }
            return Verification::new(Finding::Confirmed, 0);
        };
        // The device may use an identity that was listed as a duplicate, and the advice for a duplicate is to delete it.
        drifts.retain(device, |aspect, _| !matches!(aspect, DriftAspect::StrayIdentity(_)));
        drifts.record(device, aspect, &drift, scope);
        drifts.set_registration(device, aspect, candidate.id);
        Verification::new(Finding::Drift(drift), DRIFT_TTL_MS)
    }

    /// Asks the other scopes that link `hub`. Returns `None` if none has a registration that counts.
    pub(super) async fn search_other_scopes(
        &self,
        (device, mapping): (&DeviceId, &Mapping),
        hub: HubNo,
        priority: Priority,
    ) -> QueryResult<Option<Verification>> {
        let snapshot = self.term.directory.newest();
        let mut result = Ok(None);
        for (scope, id) in self.other_addresses(snapshot.topology(), device, mapping, hub) {
            match self.check_other_scope(device, Candidate { scope, id: &id, is_new: false }, priority).await
            {
                Ok(verification) if verification.finding == Finding::Confirmed => {}
                // A later scope may still have the device. If none does, the failure keeps the caller from concluding
                // that.
                Err(error) if error.is_from_azure => result = Err(error),
                found => return found.map(Some),
            }
        }
        result
    }

    /// Returns true if another scope has assigned the device to `hub`. That explains its identity there.
    pub(super) async fn is_assigned_by_other_scope(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        hub: HubNo,
    ) -> QueryResult<bool> {
        let snapshot = self.term.directory.newest();
        for (scope, id) in self.other_addresses(snapshot.topology(), device, mapping, hub) {
            match self.term.azure.registration(scope, &id, Priority::Spare).await {
                Ok(record) if record.assigned_hub(snapshot.topology(), device) == Some(hub) => {
                    return Ok(true);
                }
                // A scope that is down may explain the identity, so the check fails. A scope whose credential is missing
                // or refused is skipped.
                Err(error) if error.cause != FailureCause::NoDpsAccess => return Err(error),
                _ => {}
            }
        }
        Ok(false)
    }

    /// Returns the other scopes that link `hub`, each with the device's likely registration ID.
    fn other_addresses<'t>(
        &self,
        topology: &'t Topology,
        device: &DeviceId,
        mapping: &Mapping,
        hub: HubNo,
    ) -> Vec<(&'t Scope, RegistrationId)> {
        let mut addresses = Vec::new();
        for scope in topology.scopes() {
            if !scope.has_dps() || mapping.scope == Some(scope.no) || !scope.linked_hubs.contains(&hub) {
                continue;
            }
            if let Some(id) = self.likely_registration(scope, device, mapping) {
                addresses.push((scope, id));
            }
        }
        addresses
    }

    /// Guesses the device's registration ID in `scope`. A device usually has the same one in every scope.
    ///
    /// A known ID that only repeats the device ID may itself be a guess, so the mapping's ID goes first.
    pub(super) fn likely_registration(
        &self,
        scope: &Scope,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Option<RegistrationId> {
        let cached =
            self.ids.known_registration(scope.no, device, None).filter(|id| !id.same_as(device.as_str()));
        cached.or_else(|| mapping.registration.resolve(device)).or_else(|| device.as_registration())
    }

    /// Repeats the check that has listed a device's registration in another scope.
    pub(crate) async fn recheck_other_scope(
        &self,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<Verification> {
        let snapshot = self.term.directory.newest();
        let entry = self.term.drifts.recorded(device, DriftAspect::OtherScope);
        let address = entry.and_then(|entry| snapshot.topology().scope(entry.scope?).zip(entry.registration));
        let Some((scope, id)) = address else {
            return Ok(self.term.drifts.update(device, DriftAspect::OtherScope, None, None));
        };
        self.check_other_scope(device, Candidate { scope, id: &id, is_new: false }, priority).await
    }

    /// Takes a registration ID from its holder if DPS shows that it belongs to `device`.
    pub async fn release_registration(
        &self,
        device: &DeviceId,
        scope: &Scope,
        id: &RegistrationId,
    ) -> QueryResult<()> {
        let record = self.term.azure.registration(scope, id, Priority::Urgent).await?;
        if record.assigned_hub(self.term.directory.newest().topology(), device).is_none() {
            return Err(QueryError::permanent(format!(
                "registration `{id}` no longer names the device; run a sweep"
            )));
        }
        let learn =
            Learn { scope: scope.name.clone(), devices: vec![(device.clone(), id.clone())], overrides: true };
        let outcome = self
            .term
            .propose(&format!("the registration belongs to `{device}`"), Command::Learn(learn))
            .await?;
        outcome.map(drop).map_err(QueryError::permanent)
    }

    /// Stores a registration whose ID [`Self::release_registration`] has freed.
    pub async fn adopt_registration(
        &self,
        device: &DeviceId,
        scope: &Scope,
        id: &RegistrationId,
    ) -> QueryResult<Verification> {
        if self.term.mapping(device)?.is_some() {
            return self.recheck_other_scope(device, Priority::Urgent).await;
        }
        self.term.cache.forget_search(scope.no, device);
        self.search_scope(
            VerifyTrigger::Reconcile,
            device,
            Some(id.clone()),
            scope,
            self.term.clock.instant() + VERIFY_WAIT_MAX,
        )
        .await
        .into_result()
    }
}
