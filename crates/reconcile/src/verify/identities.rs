//! Runs [`judge`], and reads the hub identities that it asks for.

use berth_core::migration::MoveKind;
use berth_core::reconcile::{
    DriftClass, Evidence, HubFact, Identities, JudgeInput, ObservedIdentity, ObservedRegistration, Source,
    Twins, Verdict, judge,
};
use berth_core::{Hub, HubNo, Mapping, RepairRule, Scope, Status, Timestamp, Topology};

use super::Verifier;
use super::hub_search::{HUB_WAIT_MAX, postponed, silent_hub, unread_hub};
use super::priority::priority_of;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::directory::{is_awaited_at, may_be_at_offline_source};
use crate::outcome::{Proof, QueryError, QueryResult};
use crate::term::drift::list::{DriftAspect, DriftEntry};

impl Verifier {
    /// Judges a registration, and queries the hubs that the verdict depends on.
    pub async fn judge(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
    ) -> QueryResult<(Verdict, Proof)> {
        self.judge_with(query, registration, &mut Evidence::default()).await
    }

    /// Like [`Self::judge`]. It uses the `evidence`, and adds what it reads.
    pub(super) async fn judge_with(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
        evidence: &mut Evidence,
    ) -> QueryResult<(Verdict, Proof)> {
        let topology = query.snapshot.topology();
        let assigned_hub = registration.assigned_hub(topology, &query.device);
        if let Some(hub) = assigned_hub {
            self.follow_marker(query, hub);
        }
        // A record that names the mapped hub ends any drift that has the device elsewhere. That precedes the read of the
        // hub, so that a hub that fails does not keep the outdated entry listed.
        if assigned_hub.is_some() && assigned_hub == query.mapping.hub {
            self.term.drifts.retain_current(&query.device, |aspect, entry| !is_refuted(query, aspect, entry));
        }
        let adopting = adopting_scope_after_restore(query);
        // A straggler can register at a hub of its migration after that has ended. Lookups must follow it there, even if
        // its scope enforces the directory's hub.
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
                query.snapshot.migrations().move_kind(&query.mapping)
            },
            registration,
            identities: &Identities::new(),
            twins: &Twins::new(),
            trigger: query.trigger,
            absent_ms: self.term.absences.absent_ms(
                &query.device,
                query.mapping.epoch,
                registration.updated(),
            ),
            now: Timestamp(self.term.clock.now_ms()),
        };
        let (verdict, proof) = self.judge_with_hubs(topology, case, evidence).await?;
        let identities = &evidence.identities();
        if let Some(verdict) =
            self.judge_by_connection(query, JudgeInput { identities, ..case }, &verdict, evidence).await?
        {
            // The verdict follows a connection, so the identity at the mapped hub may be an unused copy. It must not
            // count as evidence that the device is there.
            return Ok((verdict, if proof == Proof::Absent { proof } else { Proof::None }));
        }
        if is_retired_copy(query, registration, proof)
            && let Some(hub) = query.mapping.hub
        {
            evidence.explain(hub);
            return Ok((verdict, Proof::Absent));
        }
        Ok((verdict, proof))
    }

    /// Notes that a member may have arrived disabled at `hub`, so that the leader enables it there.
    ///
    /// The disconnect nudge disables an identity with a marker in its status reason, and DPS carries that to the device's
    /// next hub. The leader searches only the migration's hubs for markers, so the device would stay disabled elsewhere.
    fn follow_marker(&self, query: &DeviceQuery, hub: HubNo) {
        let Some(member) = query.mapping.member else { return };
        let Some(migration) = query.snapshot.migrations().get(member.migration) else { return };
        let is_outside_migration = hub != member.source && hub != member.target;
        if is_outside_migration && migration.may_have_disabled(Timestamp(self.term.clock.now_ms())) {
            self.term.azure.markers.add(hub, &query.device);
        }
    }

    /// Returns a verdict that asks for no further read. It reads each registry and each twin at most once.
    pub(super) async fn judge_with_hubs(
        &self,
        topology: &Topology,
        case: JudgeInput<'_>,
        evidence: &mut Evidence,
    ) -> QueryResult<(Verdict, Proof)> {
        loop {
            let case = JudgeInput { identities: &evidence.identities(), twins: &evidence.twins(), ..case };
            let no = match judge(topology, &case) {
                Verdict::QueryIdentity(no) => no,
                Verdict::QueryTwin(no) => {
                    evidence.add_hub(no, Source::Twin, self.read_use(topology, no, &case).await?);
                    continue;
                }
                verdict => return Ok((verdict, proof(topology, &case))),
            };
            let hub = topology.hub(no).ok_or_else(QueryError::superseded)?;
            let (source, fact) = self.read_identity(topology, hub, &case).await?;
            evidence.add_hub(no, source, fact);
            if !matches!(fact, HubFact::Has(_)) {
                continue;
            }
            if self.is_from_other_scope(topology, hub, &case).await?
                || (!fact.is_connected() && self.may_be_leftover(topology, hub, &case))
            {
                evidence.explain(no);
            } else {
                self.term.absences.forget_proof(case.device);
            }
        }
    }

    /// Returns true if another scope has created the identity at `hub`, which neither the mapping nor its own scope
    /// names.
    ///
    /// A test instance of DPS can leave such an identity, and the mapping must not follow it. The check judges that
    /// scope's record instead.
    async fn is_from_other_scope(
        &self,
        topology: &Topology,
        hub: &Hub,
        case: &JudgeInput<'_>,
    ) -> QueryResult<bool> {
        let Some(mapping) = case.mapping else { return Ok(false) };
        let is_assigned = case.registration.assigned_hub(topology, case.device) == Some(hub.no);
        let is_named = mapping.hub == Some(hub.no) || is_assigned;
        if is_named || !self.is_assigned_by_other_scope(case.device, mapping, hub.no).await? {
            return Ok(false);
        }
        // After a cut-over, the device can still be connected to its source, which an old test record also names. That
        // identity counts. Otherwise the drift list would offer to adopt the test's scope.
        let has_stayed = mapping.is_switched() && self.term.azure.is_connected(hub, case.device).await;
        Ok(!has_stayed)
    }

    /// Returns true if the device may still be at an offline source, so that only a connection shows it at `hub`.
    ///
    /// The judge skips offline hubs, so an unused identity at another hub looks like the only one. The mapping would
    /// follow it, and apps would write to its twin.
    fn may_be_leftover(&self, topology: &Topology, hub: &Hub, case: &JudgeInput<'_>) -> bool {
        let Some(mapping) = case.mapping else { return false };
        // If the enrollment is disabled, the operator must learn of any identity that still admits the device.
        let may_register =
            matches!(case.registration, ObservedRegistration::Unassigned | ObservedRegistration::NotEnrolled);
        let is_other_online_hub = mapping.hub != Some(hub.no) && !topology.is_offline(hub);
        may_register
            && is_other_online_hub
            && may_be_at_offline_source(&self.term.directory.newest(), mapping)
    }

    /// Reads a twin for the judge. A failure keeps the mapping, and the leader repeats the check.
    async fn read_use(&self, topology: &Topology, no: HubNo, case: &JudgeInput<'_>) -> QueryResult<HubFact> {
        let hub = topology.hub(no).ok_or_else(QueryError::superseded)?;
        if self.is_exempt(topology, hub) {
            return Ok(HubFact::Exempt);
        }
        let priority = priority_of(case.trigger, &self.term.directory.newest(), case.mapping);
        let result = self.read_twin_within(hub, case.device, priority, HUB_WAIT_MAX).await;
        // The node's key for an old hub can lapse. An app has just had a 404 there, so the device does not use it. An
        // outdated import would otherwise stay for ever.
        let is_missed =
            case.trigger.follows_hub_miss() && case.mapping.is_some_and(|mapping| mapping.hub == Some(no));
        if is_missed && result.as_ref().is_err_and(|error| error.cause.is_closed_hub()) {
            return Ok(HubFact::Exempt);
        }
        result.map_err(|error| {
            // Sweeps, events and reports each repeat a check that has found no budget.
            if case.trigger.is_full_check() && !error.cause.is_budget_spent() {
                self.queue_repeat(case.device, case.trigger, None);
            }
            postponed(unread_hub(hub, error))
        })
    }

    async fn read_identity(
        &self,
        topology: &Topology,
        hub: &Hub,
        case: &JudgeInput<'_>,
    ) -> QueryResult<(Source, HubFact)> {
        let is_mapped = case.mapping.is_some_and(|mapping| mapping.hub == Some(hub.no));
        let is_assigned = case.registration.assigned_hub(topology, case.device) == Some(hub.no);
        // A search of all linked hubs must leave their budgets to reports.
        let priority = if is_mapped || is_assigned {
            priority_of(case.trigger, &self.term.directory.newest(), case.mapping)
        } else {
            Priority::Spare
        };
        let is_report = case.trigger.follows_hub_miss();
        let result = match case.mapping {
            _ if case.trigger.may_retire() && !is_mapped && !is_assigned && self.health.is_down(hub) => {
                Err(postponed(unread_hub(hub, silent_hub())))
            }
            // A hub also answers "not found" for a disabled device. So the report can replace an unreadable registry only
            // for an assigned device. Otherwise apps would wait for a revoked one as if it were registering.
            Some(mapping) if is_report && is_mapped && mapping.status == Status::Assigned => {
                self.read_reported_hub(hub, case.device, mapping).await
            }
            _ => self
                .term
                .azure
                .registry_fact(hub, case.device, priority)
                .await
                .map(|fact| (Source::Registry, fact)),
        };
        let error = match result {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if may_go_on_without(topology, hub, case, &error) {
            let fact = if self.is_exempt(topology, hub) { HubFact::Exempt } else { HubFact::Failed };
            return Ok((Source::Registry, fact));
        }
        // Apps wait for as long as another hub may have the device. The error names that hub for the operator.
        if is_report && !is_mapped && error.is_from_azure {
            return Err(unread_hub(hub, error));
        }
        Err(error)
    }
}

/// Returns true if the judge may continue, although the read of `hub` has failed.
fn may_go_on_without(topology: &Topology, hub: &Hub, case: &JudgeInput<'_>, error: &QueryError) -> bool {
    let is_mapped = case.mapping.is_some_and(|mapping| mapping.hub == Some(hub.no));
    let is_assigned = case.registration.assigned_hub(topology, case.device) == Some(hub.no);
    let lacks_access = error.cause.is_closed_hub();
    // An evacuation polls a retired member whose record names the failing source. It must not wait for that hub.
    if !case.trigger.is_full_check() && error.is_from_azure {
        return true;
    }
    if is_mapped && is_assigned {
        // Hub credentials are optional. Without one, only DPS can confirm that a registration has completed, and the
        // device would otherwise never become `ASSIGNED`. For any other device, the failed read fails the check.
        return lacks_access && case.mapping.is_some_and(|mapping| mapping.status.awaits_registration());
    }
    // The record of a retired device outlasts a move, so it can name a hub that the operator has since given up.
    let is_former_hub = is_assigned && case.mapping.is_some_and(Mapping::is_retired) && error.is_from_azure;
    // A hub that is closed to Berth, offline or given up would fail every check. A lookup can return what DPS says.
    lacks_access || topology.is_offline(hub) || case.trigger.trusts_dps() || is_former_hub
}

/// Returns the scope with the repair rule `adopt` during the hold on Azure writes that follows a restore.
///
/// Devices may have moved since the backup. Enforcing the restored mappings would send them back.
fn adopting_scope_after_restore(query: &DeviceQuery) -> Option<Scope> {
    query
        .snapshot
        .meta()
        .azure_hold
        .map(|_| Scope { repair: RepairRule::Adopt, ..Scope::clone(&query.scope) })
}

/// Returns true if a record that names the mapped hub refutes the drift entry.
fn is_refuted(query: &DeviceQuery, aspect: DriftAspect, entry: &DriftEntry) -> bool {
    let doubts_hub = entry.drift.is_elsewhere() || entry.drift.class == DriftClass::Pending;
    // A retired device's record outlasts its identity, so the device may still use the identity at another hub.
    let is_about_its_hub = aspect == DriftAspect::Main
        || (matches!(aspect, DriftAspect::StrayIdentity(_)) && !query.mapping.is_retired());
    // DPS keeps naming the old hub of a device that was carried to another one by hand. Its connected identity must stay
    // listed, or the operator would delete it as unused.
    doubts_hub && is_about_its_hub && !entry.is_connected
}

/// Returns true if the mapped hub has the identity of a retired device, but only a move has chosen that hub.
///
/// A standby has a copy of every identity, even of a decommissioned device. Without a record or a connection, that copy
/// does not count. Otherwise it would delay the answer to apps that the device is gone.
fn is_retired_copy(query: &DeviceQuery, registration: &ObservedRegistration, proof: Proof) -> bool {
    proof == Proof::Registry && registration.is_absent() && query.mapping.is_retired_elsewhere()
}

fn proof(topology: &Topology, case: &JudgeInput<'_>) -> Proof {
    let Some(hub) = case.mapping.and_then(|mapping| mapping.hub) else { return Proof::None };
    if case.identities.get(&hub) == Some(&ObservedIdentity::Missing) {
        return Proof::Absent;
    }
    if case.identities.get(&hub).and_then(|identity| identity.status()).is_none() {
        return Proof::None;
    }
    if case.registration.assigned_hub(topology, case.device) == Some(hub) {
        Proof::Full
    } else {
        Proof::Registry
    }
}
