//! Asks the other scopes for a device that its mapped hub lacks, or that an event names.

use std::time::Duration;

use berth_core::reconcile::{
    DRIFT_TTL_MS, DpsReading, DriftSide, HubFact, ObservedRegistration, Source, VerifyTrigger,
};
use berth_core::{DeviceId, Mapping, RegistrationId, Scope};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, future};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Verifier;
use super::check::Check;
use super::scopes::Candidate;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::ids::scan::ScanFreshness;
use crate::node::directory::served_scope;
use crate::outcome::{Finding, QueryError, QueryResult, Verification};

/// Scopes that do not respond must not delay a report beyond its deadline.
const SCOPES_WAIT_MAX: Duration = Duration::from_secs(3);
/// An event has already waited for the silent scope, and its caller waits only for [`super::device::VERIFY_WAIT_MAX`].
const UNREAD_HUBS_WAIT_MAX: Duration = Duration::from_millis(400);
/// An event waits this long for the other scopes. Their checks go on without it.
const NEWER_SCOPE_WAIT_MAX: Duration = Duration::from_millis(500);

impl Verifier {
    /// Looks for a newer registration of a device that its own scope has confirmed.
    ///
    /// A move to another DPS instance leaves the old record and the old identity. That identity would take twin writes
    /// until the next sweep.
    pub(super) async fn find_newer_scope(&self, device: &DeviceId) -> Option<Verification> {
        let mapping = self.term.mapping(device).ok()??;
        let own = mapping.scope?;
        let snapshot = self.term.directory.newest();
        let awaited = FuturesUnordered::new();
        for scope in snapshot.topology().scopes() {
            if scope.no == own || !scope.has_dps() || scope.credential_ref.is_empty() {
                continue;
            }
            let Some(id) = self.likely_registration(scope, device, &mapping) else { continue };
            let (sender, result) = oneshot::channel();
            if self.term.azure.dps_failures.of(scope.no).is_none() {
                awaited.push(result);
            }
            let (verifier, device, scope) = (self.clone(), device.clone(), scope.clone());
            // The budget of the device's own scope limits the number of these tasks.
            self.term.spawn("other-scope", async move {
                let candidate = Candidate { scope: &scope, id: &id, is_new: false };
                match verifier.check_other_scope(&device, candidate, Priority::Spare).await {
                    Ok(found) if found.finding != Finding::Confirmed => drop(sender.send(found)),
                    // The move of a whole group to another instance spends the spare budget with its events.
                    Err(error) if !error.is_from_azure => {
                        verifier.defer_if_unchecked(VerifyTrigger::Reconcile, &device, &error.into())
                    }
                    _ => {}
                }
            });
        }
        drop(snapshot);
        let mut found = awaited.filter_map(|result| future::ready(result.ok()));
        self.term
            .clock
            .timeout_at(self.term.clock.instant() + NEWER_SCOPE_WAIT_MAX, found.next())
            .await
            .ok()?
    }

    /// Returns `None` if no scope has a registration that counts. `check` then says what the scopes have shown.
    pub(super) async fn search_for_missing(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        priority: Priority,
        check: &mut Check,
    ) -> QueryResult<Option<Verification>> {
        // Background work has waited only for the budgets of the mapped scope and hub. Its reads of other scopes must
        // wait for theirs, or they would fail at once.
        let priority = if priority == Priority::Immediate { Priority::Urgent } else { priority };
        let snapshot = self.term.directory.newest();
        let scopes = snapshot.topology().scopes();
        let scopes = scopes.filter(|scope| scope.has_dps() && mapping.scope != Some(scope.no));
        let (required, others): (Vec<_>, Vec<_>) = scopes.partition(|scope| self.is_required(scope, mapping));
        let [answering, failing] = self.term.azure.dps_failures.in_turn(others);
        // A proof can do without an optional scope that times out. Scopes whose last call has failed are asked last,
        // with a deadline of their own. Otherwise a slow scope could use up the time of one that has recovered and has
        // the device.
        for group in [[required, answering].concat(), failing] {
            let deadline = self.term.clock.instant() + SCOPES_WAIT_MAX;
            for scope in group {
                let error =
                    match self.search_one_scope(scope, device, mapping, priority, deadline, check).await {
                        Ok(None) => continue,
                        Err(error) if error.is_from_azure => error,
                        result => return result,
                    };
                // Berth can never read a scope without a configured credential, so a proof does without it. A refused
                // credential is an outage like any other: that scope may have sent the device to one of its hubs.
                if scope.credential_ref.is_empty() {
                    continue;
                }
                check.evidence.add_unread_scope(scope.linked_hubs.iter().copied());
                if self.is_required(scope, mapping) {
                    check.add_failed_scope(error);
                }
            }
        }
        check.evidence.add_scope(DpsReading::Exempt);
        Ok(None)
    }

    /// Returns `Some` if a scope that could not be read may have sent the device to another hub. It names a hub that
    /// has the identity.
    pub(super) async fn find_in_unread_scopes(
        &self,
        query: &DeviceQuery,
        check: &mut Check,
    ) -> Option<DriftSide> {
        let topology = query.snapshot.topology();
        let is_sweep = query.trigger.is_unattended();
        let deadline =
            self.term.clock.instant() + if is_sweep { SCOPES_WAIT_MAX } else { UNREAD_HUBS_WAIT_MAX };
        for hub in check.evidence.unread_scope_hubs().into_iter().filter_map(|no| topology.hub(no)) {
            // The mapped hub is known to lack the device. An offline hub may be a standby, with a copy of every identity.
            if query.mapping.hub == Some(hub.no) || topology.is_offline(hub) || self.health.is_down(hub) {
                continue;
            }
            let read = self.term.azure.registry_fact(hub, &query.device, Priority::Spare);
            match self.term.clock.timeout_at(deadline, read).await {
                Ok(Ok(HubFact::Lacks)) => check.evidence.add_hub(hub.no, Source::Registry, HubFact::Lacks),
                Ok(Ok(fact)) => {
                    let status = fact.status();
                    return Some(DriftSide { hub: status.map(|_| hub.name.clone()), status });
                }
                // The search before the retirement decides about a hub that does not answer.
                Ok(Err(_)) | Err(_) => {}
            }
        }
        None
    }

    /// Returns true if a proof of absence needs this scope, because the device has none and may belong to it.
    fn is_required(&self, scope: &Scope, mapping: &Mapping) -> bool {
        served_scope(&self.term.directory.newest(), mapping).is_err()
            && mapping.hub.is_some_and(|hub| scope.linked_hubs.contains(&hub))
    }

    /// The deadline does not limit the repair that a record leads to, or a slow hub would prevent it each time.
    async fn search_one_scope(
        &self,
        scope: &Scope,
        device: &DeviceId,
        mapping: &Mapping,
        priority: Priority,
        deadline: Instant,
        check: &mut Check,
    ) -> QueryResult<Option<Verification>> {
        let is_required = self.is_required(scope, mapping);
        let read = async |id: &Option<RegistrationId>| {
            let Some(id) = id else { return Ok(ObservedRegistration::NotEnrolled) };
            let record =
                self.term.clock.timeout_at(deadline, self.read_record(device, scope, id, priority)).await;
            record.map_err(|_| QueryError { is_from_azure: true, ..QueryError::timed_out() })?
        };
        let mut id = self.likely_registration(scope, device, mapping);
        let mut record = read(&id).await?;
        // An imported device has no registration ID, so `id` is a guess. The device may be enrolled under another ID,
        // which only a scan of the enrollments shows. Without it, an app would get "not found" for a device that has
        // moved.
        if record.is_absent() && is_required && check.trigger.follows_hub_miss() {
            if let Err(error) = self.ids.await_scan(scope, ScanFreshness::ThisTerm, Some(mapping)).await {
                check.add_failed_scope(error);
            }
            let scanned = self.likely_registration(scope, device, mapping);
            if scanned != id {
                id = scanned;
                record = read(&id).await?;
            }
        }
        // An optional scope may be a test instance, so its old records do not affect the proof. But any scope that is
        // assigning the device is about to give it a hub, and the app must wait for that.
        if is_required || record == ObservedRegistration::Assigning {
            self.term.absences.note_registration(device, mapping.epoch, &record);
            check.evidence.add_registration(&record);
        }
        // DPS has sent the device to a hub that the topology lacks. The judge ignores such a record, and no search reads
        // that hub, so the device would otherwise count as gone.
        if let ObservedRegistration::Assigned { hub, .. } = &record
            && is_required
            && self.term.directory.newest().topology().resolve_hub(hub).is_none()
        {
            check.evidence.add_named_hub(hub);
        }

        let Some(id) = &id else { return Ok(None) };
        let evidence = check.evidence.for_other_scope(mapping);
        let candidate = Candidate { scope, id, is_new: false };
        let found = self.compare_record((device, mapping), candidate, &record, evidence, priority).await;
        let found = found.inspect_err(|error| {
            // Following a device without a scope needs the registry, which its reports read only on leftover budget.
            // The kept record shows that the device may have moved, so its next report uses the reports' share.
            if is_required && error.cause.is_budget_spent() {
                self.term.absences.keep_registration(device, mapping.epoch, &record);
            }
        })?;
        if matches!(found.finding, Finding::Drift(_)) {
            self.term.cache.put_finding(device, mapping.epoch, found.finding.clone(), DRIFT_TTL_MS);
        }
        Ok((found.finding != Finding::Confirmed).then_some(found))
    }
}
