//! Reads the twins of a planned move at both of its hubs.

use berth_azure::hub::Twin;
use berth_core::reconcile::ObservedIdentity;
use berth_core::risk::Affected;
use berth_core::{DeviceId, Hub};
use berth_reconcile::{
    FailureCause, HubRefusal, Priority, QueryError, QueryResult, twin_belongings, twin_identity,
};
use futures_util::future::join_all;

use super::queries::PlanQuery;
use super::{Member, MoveSurvey};
use crate::member::hubs::PROBES_MAX;

impl MoveSurvey<'_> {
    pub(super) async fn read_twin(&self, hub: &Hub, device: &DeviceId) -> QueryResult<Option<Twin>> {
        let read = async {
            let _permit = self.twin_reads.get(&hub.no).ok_or_else(QueryError::superseded)?.acquire().await;
            self.term.azure.twin(hub, device, Priority::Urgent).await
        };
        self.in_time(read).await
    }

    pub(super) async fn add_origin_twin(&self, member: &mut Member<'_>, read: QueryResult<Option<Twin>>) {
        let hop = &mut member.hop;
        match read {
            Ok(Some(twin)) => {
                hop.origin.identity = twin_identity(&twin);
                hop.belongings = twin_belongings(&twin);
                member.messages = twin.cloud_to_device_message_count;
            }
            Ok(None) => {
                // A hub may hide the twin of a disabled device.
                let identity = self.read_registry(member.origin, &member.device).await;
                hop.origin.identity = identity.unwrap_or(ObservedIdentity::Missing);
            }
            Err(error) => {
                member.has_gap |= self.term.azure.has_credential(member.origin) && !is_not_in_tier(&error);
                self.note_gap(devices_at(member.origin), &error);
                hop.origin.lacks_twins = is_not_in_tier(&error);
                if error.is_from_azure && error.cause.is_closed_hub() {
                    hop.origin.identity =
                        self.read_registry(member.origin, &member.device).await.unwrap_or_default();
                }
            }
        }
    }

    /// Reads the registry if it has spare budget.
    async fn read_registry(&self, hub: &Hub, device: &DeviceId) -> Option<ObservedIdentity> {
        let has_budget = self.term.azure.registry_gate(hub).time_until_spare(1) == Ok(None);
        if !has_budget {
            return None;
        }
        self.in_time(self.term.azure.identity(hub, device, Priority::Immediate)).await.ok()
    }

    /// Counts the identities at the destinations that have no mapping there. Members outside the sample may own them.
    pub(super) async fn count_unmapped(&self, destinations: &[&Hub]) -> Affected {
        let mut affected = Affected::default();
        let sampled = self.request.sample.len() as u64;
        if sampled == 0 || sampled >= self.request.population || self.request.is_origin_lost {
            return affected;
        }
        let queries =
            destinations.iter().take(PROBES_MAX).map(|hub| self.count_identities(hub, overwritten_at(hub)));
        for (hub, identities) in destinations.iter().zip(join_all(queries).await) {
            let expected = self.snapshot.hub_seats(hub.no).devices + self.count_in_transit(hub);
            let unmapped =
                identities.unwrap_or(0).saturating_sub(expected + self.left_twins.protected_at(hub.no));
            if unmapped > 0 {
                affected.devices = affected.devices.saturating_add(unmapped).min(self.request.population);
                affected.destinations.insert(hub.name.clone());
            }
        }
        affected
    }

    /// A hub's statistics would also count devices that were deleted days ago.
    pub(super) async fn count_identities(&self, hub: &Hub, facts: String) -> Option<u64> {
        let text = "SELECT COUNT() AS total FROM devices";
        self.query(hub, PlanQuery::Count, text, facts).await?.rows.first()?["total"].as_u64()
    }

    /// Counts the unconfirmed members that may be at the hub, but are not mapped to it.
    pub(super) fn count_in_transit(&self, hub: &Hub) -> u64 {
        let waves = self.snapshot.migrations().open().flat_map(|migration| &migration.waves);
        let in_transit = waves.flat_map(|wave| &wave.pairs).map(|((source, target), counts)| match hub.no {
            no if no == *source => counts.active.at_target() - counts.active.settled(),
            no if no == *target => counts.active.unconfirmed_at_source(),
            _ => 0,
        });
        in_transit.sum()
    }
}

pub(super) fn is_not_in_tier(error: &QueryError) -> bool {
    error.cause == FailureCause::HubRefused(HubRefusal::NotInTier)
}

/// Names the facts that a failed read at an origin leaves open.
pub(super) fn devices_at(hub: &Hub) -> String {
    format!("{} for disabled identities, IoT Edge devices, modules and queued messages", hub.name)
}

/// Names the facts that a failed read at a destination leaves open.
pub(super) fn overwritten_at(hub: &Hub) -> String {
    format!("{} for twins that the move would overwrite", hub.name)
}
