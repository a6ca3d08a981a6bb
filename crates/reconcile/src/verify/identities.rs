//! Reads the hub identities that [`judge`] asks for.

use berth_core::reconcile::{Identities, JudgeInput, ObservedIdentity, Verdict, VerifyTrigger, judge};
use berth_core::{Hub, Mapping, Status, Topology};

use super::Verifier;
use super::hub_search::unread_hub;
use super::priority::priority_of;
use crate::azure::gate::Priority;
use crate::outcome::{Proof, QueryError, QueryResult};

impl Verifier {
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
            if identity.status().is_some() {
                self.term.absences.forget_proof(case.device);
            }
            identities.insert(no, identity);
        }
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
        let is_report = case.trigger == VerifyTrigger::Report;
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
            let is_lookup = case.trigger == VerifyTrigger::ReadThrough;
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
