//! Runs [`judge`], and reads the hub identities that it asks for.

use berth_core::migration::MoveKind;
use berth_core::reconcile::{
    DriftClass, Identities, JudgeInput, ObservedIdentity, ObservedRegistration, Verdict, judge,
};
use berth_core::{Hub, HubNo, Mapping, Scope, Status, Timestamp, Topology};

use super::Verifier;
use super::hub_search::unread_hub;
use super::priority::priority_of;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::directory::{feature_level, is_awaited_at, may_be_at_offline_source, move_kind};
use crate::outcome::{Proof, QueryError, QueryResult};
use crate::term::drift::list::DriftAspect;

impl Verifier {
    /// Judges a registration, and queries the hubs that the verdict depends on.
    pub async fn judge(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
    ) -> QueryResult<(Verdict, Proof)> {
        self.judge_with(query, registration, &mut Identities::new()).await
    }

    /// Like [`Self::judge`]. It uses the known `identities`, and adds those that it reads.
    pub(super) async fn judge_with(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
        identities: &mut Identities,
    ) -> QueryResult<(Verdict, Proof)> {
        let topology = query.snapshot.topology();
        let assigned_hub = registration.assigned_hub(topology, &query.device);
        if let Some(hub) = assigned_hub {
            self.follow_marker(query, hub);
        }
        // Any read that shows the device at its mapped hub ends a drift that says otherwise, even if the hub then fails.
        if assigned_hub.is_some() && assigned_hub == query.mapping.hub {
            let entries = self.term.drifts.of_device(&query.device);
            self.term.drifts.retain(&query.device, |aspect, drift| {
                if entries.iter().any(|(listed, entry)| *listed == aspect && entry.is_connected) {
                    return true;
                }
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
            trigger: query.trigger,
            absent_ms: self.term.absences.absent_ms(
                &query.device,
                query.mapping.epoch,
                registration.updated(),
            ),
            now: Timestamp(self.term.clock.now_ms()),
            feature_level: feature_level(&query.snapshot),
        };
        let (verdict, proof) = self.judge_with_hubs(topology, case, identities).await?;
        if let Some(verdict) =
            self.judge_by_connection(query, JudgeInput { identities, ..case }, &verdict).await?
        {
            // An identity at the mapped hub proves nothing about a device that is connected elsewhere.
            return Ok((verdict, if proof == Proof::Absent { proof } else { Proof::None }));
        }
        if proof == Proof::Registry && registration.is_absent() && query.mapping.is_retired_elsewhere() {
            // An unused copy does not delay the answer that the device is gone.
            identities.extend(query.mapping.hub.map(|hub| (hub, ObservedIdentity::Missing)));
            return Ok((verdict, Proof::Absent));
        }
        Ok((verdict, proof))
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

    /// Returns a verdict other than [`Verdict::QueryIdentity`]. It reads each hub at most once.
    pub(super) async fn judge_with_hubs(
        &self,
        topology: &Topology,
        case: JudgeInput<'_>,
        identities: &mut Identities,
    ) -> QueryResult<(Verdict, Proof)> {
        loop {
            let case = JudgeInput { identities, ..case };
            let no = match judge(topology, &case) {
                Verdict::QueryIdentity(no) => no,
                verdict => return Ok((verdict, proof(topology, &case))),
            };
            let hub = topology.hub(no).ok_or_else(QueryError::superseded)?;
            let mut identity = self.read_identity(topology, hub, &case).await?;
            // An identity that another scope has created does not locate the device. That scope's record is judged instead.
            if let Some(mapping) = case.mapping
                && mapping.hub != Some(no)
                && case.registration.assigned_hub(topology, case.device) != Some(no)
                && identity.status().is_some()
                && self.is_assigned_by_other_scope(case.device, mapping, no).await?
            {
                let has_stayed =
                    mapping.is_switched() && self.term.azure.is_connected(hub, case.device).await;
                if !has_stayed {
                    identity = ObservedIdentity::Missing;
                }
            }
            if identity.status().is_some() && self.is_leftover(topology, hub, &case).await? {
                identity = ObservedIdentity::Missing;
            }
            if identity.status().is_some() {
                self.term.absences.forget_proof(case.device);
            }
            identities.insert(no, identity);
        }
    }

    /// Returns true if the device may still be at an offline source, and does not use its identity at a third hub.
    async fn is_leftover(&self, topology: &Topology, hub: &Hub, case: &JudgeInput<'_>) -> QueryResult<bool> {
        let Some(mapping) = case.mapping else { return Ok(false) };
        // If the enrollment is disabled, the operator must learn of any identity that still admits the device.
        let may_register =
            matches!(case.registration, ObservedRegistration::Unassigned | ObservedRegistration::NotEnrolled);
        let is_third_hub = mapping.hub != Some(hub.no) && !topology.is_offline(hub);
        if !may_register || !is_third_hub || !may_be_at_offline_source(&self.term.directory.newest(), mapping)
        {
            return Ok(false);
        }
        let (_, is_connected) =
            self.term.azure.identity_and_connection(hub, case.device, Priority::Spare).await?;
        Ok(!is_connected)
    }

    async fn read_identity(
        &self,
        topology: &Topology,
        hub: &Hub,
        case: &JudgeInput<'_>,
    ) -> QueryResult<ObservedIdentity> {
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
            Some(mapping) if is_report && is_mapped && mapping.status == Status::Assigned => {
                self.read_reported_hub(hub, case.device, mapping).await
            }
            _ => self.term.azure.identity(hub, case.device, priority).await,
        };
        let error = match result {
            Ok(identity) => return Ok(identity),
            Err(error) => error,
        };
        let lacks_access = error.cause.is_closed_hub();
        let can_continue = if is_mapped && is_assigned {
            // Hub credentials are optional. Without one, only DPS can confirm that the registration has completed.
            lacks_access && case.mapping.is_some_and(|mapping| mapping.status.awaits_registration())
        } else {
            // A lookup can return what DPS says.
            let is_lookup = case.trigger.trusts_dps();
            // The record of a retired device can name a hub that was given up after a move.
            let is_former_hub =
                is_assigned && case.mapping.is_some_and(Mapping::is_retired) && error.is_from_azure;
            lacks_access || topology.is_offline(hub) || is_lookup || is_former_hub
        };
        if can_continue {
            return Ok(ObservedIdentity::Unknown);
        }
        if is_report && !is_mapped && error.is_from_azure {
            return Err(unread_hub(hub, error));
        }
        Err(error)
    }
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
