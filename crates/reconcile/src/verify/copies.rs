//! Checks which copy of an identity is connected, if DPS has no record of the device.

use berth_core::reconcile::{
    Drift, DriftClass, DriftSide, Evidence, JudgeInput, ObservedIdentity, ObservedRegistration, Verdict,
    VerifyTrigger, judge_connection, locate,
};
use berth_core::{DeviceId, Epoch, HubNo, Status};

use super::Verifier;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::directory::directory_side;
use crate::outcome::{QueryError, QueryResult};

impl Verifier {
    /// Returns the verdict that a sole connection gives instead of `verdict`, if there is one.
    pub(super) async fn judge_by_connection(
        &self,
        query: &DeviceQuery,
        case: JudgeInput<'_>,
        verdict: &Verdict,
        evidence: &mut Evidence,
    ) -> QueryResult<Option<Verdict>> {
        if !needs_connections(query, &case, verdict) {
            return Ok(None);
        }
        let topology = query.snapshot.topology();
        let has_copy =
            |hub: &HubNo| case.identities.get(hub).is_some_and(|identity| identity.status().is_some());
        let is_wanted = |hub| match case.identities.get(&hub) {
            Some(_) => has_copy(&hub),
            // Each lookup of a device without a record would otherwise read a twin at every linked hub.
            None => !query.trigger.trusts_dps(),
        };
        self.search_linked_hubs(query, is_wanted, evidence).await?;
        let mut twins = evidence.twins();
        twins.retain(|hub, _| is_wanted(*hub));
        // Without a record, only a connection shows that the device uses a copy. If that hub has not answered, the check
        // fails. Otherwise it could retire a device that works.
        if twins.iter().any(|(hub, twin)| !twin.is_answer() && has_copy(hub)) {
            return Err(QueryError::temporary(
                "a hub has the identity, but has not shown whether it is connected",
            ));
        }
        let connected = Vec::from_iter(twins.iter().filter(|(_, twin)| twin.is_connected()));
        let [(hub, _)] = connected[..] else { return Ok(None) };
        Ok(topology.hub(*hub).and_then(|hub| judge_connection(topology, &case, hub)))
    }

    /// Finds the only enabled identity of a retired device, for an operator who knows that the device uses it.
    pub async fn find_copy(&self, device: &DeviceId, epoch: Epoch) -> QueryResult<Option<Drift>> {
        let query = self.ids.device_query(VerifyTrigger::Reconcile, device, epoch)?;
        let registration =
            self.term.azure.registration(&query.scope, &query.registration, Priority::Urgent).await?;
        if !is_unrecorded(&registration) {
            return Ok(None);
        }
        let mut evidence = Evidence::default();
        self.search_linked_hubs(&query, |_| true, &mut evidence).await?;
        let hub = locate(&evidence.twins()).and_then(|no| query.snapshot.topology().hub(no));
        Ok(hub.map(|hub| Drift {
            class: DriftClass::Pending,
            ours: directory_side(&query.snapshot, &query.mapping),
            theirs: DriftSide { hub: Some(hub.name.clone()), status: Some(Status::Assigned) },
        }))
    }

    /// Reads the wanted ones among the mapped hub and the linked hubs.
    pub(super) async fn search_linked_hubs(
        &self,
        query: &DeviceQuery,
        is_wanted: impl Fn(HubNo) -> bool,
        evidence: &mut Evidence,
    ) -> QueryResult<()> {
        let topology = query.snapshot.topology();
        let is_linked = |hub| query.scope.linked_hubs.contains(&hub) || query.mapping.hub == Some(hub);
        let hubs = Vec::from_iter(topology.hubs().filter(|hub| is_linked(hub.no) && is_wanted(hub.no)));
        self.search_hubs(topology, &query.device, hubs, evidence).await.map(drop)
    }
}

/// Returns true if DPS has no record of the device, and has not barred it.
fn is_unrecorded(registration: &ObservedRegistration) -> bool {
    matches!(registration, ObservedRegistration::Unassigned | ObservedRegistration::NotEnrolled)
}

/// Returns true if only a connection can show which identity the device uses.
///
/// A standby has a copy of every identity, and a lost hub returns with leftovers. If DPS has no record, the registries
/// cannot distinguish those from the device.
fn needs_connections(query: &DeviceQuery, case: &JudgeInput<'_>, verdict: &Verdict) -> bool {
    let mapping = &query.mapping;
    let Some(identity) = mapping.hub.and_then(|hub| case.identities.get(&hub)) else { return false };
    // A copy keeps the keys of a revoked device. A connection there must not end the revocation.
    let is_revoked = mapping.status == Status::Disabled || *identity == ObservedIdentity::Disabled;
    let is_located = match verdict {
        Verdict::Write(_) | Verdict::Moved(_) => true,
        Verdict::Drift(drift) => drift.theirs.hub.is_some(),
        _ => false,
    };
    // A cut-over already counts its member as unreachable, so a connection at its source shows nothing new.
    let is_counted = query.snapshot.migrations().is_unreachable(mapping);
    is_unrecorded(case.registration) && !is_revoked && !is_located && !is_counted
}
