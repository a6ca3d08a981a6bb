//! Looks for a device at the hubs at which it is not expected.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::reconcile::{HubReading, Presence};
use berth_core::{DeviceId, Hub, HubNo, Mapping, Topology};
use futures_util::future::join_all;

use super::Verifier;
use super::absence::Check;
use crate::azure::gate::Priority;
use crate::outcome::{FailureCause, QueryError, QueryResult};

const HUB_WAIT_MAX: Duration = Duration::from_secs(2);

pub(super) type Presences = BTreeMap<HubNo, Presence>;

impl Verifier {
    /// Returns true if a proof of absence needs no reading of this hub.
    ///
    /// An offline hub is lost, or is a standby with a copy of every identity. Hub credentials are optional. If the proof
    /// needed such a hub, no app would get a final answer for a deleted device.
    pub(super) fn is_exempt(&self, topology: &Topology, hub: &Hub) -> bool {
        topology.is_offline(hub) || !self.term.azure.has_credential(hub)
    }

    /// Reads the hubs that `presences` lacks and that are not exempt, on spare budget.
    pub(super) async fn search_hubs(
        &self,
        topology: &Topology,
        device: &DeviceId,
        presences: &mut Presences,
        check: &mut Check,
    ) -> QueryResult<()> {
        let mut hubs = Vec::from_iter(topology.hubs());
        hubs.retain(|hub| !presences.contains_key(&hub.no) && !self.is_exempt(topology, hub));
        let results = join_all(hubs.iter().map(|hub| self.search_hub(hub, device))).await;
        check.exempt_other_hubs();
        for (hub, result) in hubs.into_iter().zip(results) {
            presences.insert(hub.no, *result.as_ref().unwrap_or(&Presence::Unread));
            match result.map_err(|error| unread_hub(hub, error)) {
                Ok(_) => check.readings.other_hubs = check.readings.other_hubs.max(HubReading::Absent),
                // The drift list has the device at this hub. A check that went on without the hub would clear that entry,
                // although the device may still be there.
                Err(error) if self.is_listed_at(hub, device) => return Err(error),
                Err(error) => check.add_failed_hub(error),
            }
        }
        Ok(())
    }

    async fn search_hub(&self, hub: &Hub, device: &DeviceId) -> QueryResult<Presence> {
        let azure = &self.term.azure;
        // A hub that is listed as having the device must answer. Any other hub is asked for the twin, which spares its
        // registry's budget, and only briefly, so that one silent hub does not hold up every check.
        if self.is_listed_at(hub, device) {
            return azure.presence(hub, device, Priority::Spare).await;
        }
        let read = self.term.clock.timeout(HUB_WAIT_MAX, azure.twin_presence(hub, device, Priority::Spare));
        read.await.map_err(|_| QueryError::timed_out())?
    }

    fn is_listed_at(&self, hub: &Hub, device: &DeviceId) -> bool {
        self.term.drifts.of_device(device).iter().any(|(_, entry)| {
            let drift = &entry.drift;
            (drift.is_elsewhere() || drift.is_unknown_identity())
                && drift.theirs.hub.as_ref() == Some(&hub.name)
        })
    }
}

impl Check {
    /// Notes the identities at other hubs than the mapped one.
    ///
    /// A retired device's copy counts only if it is connected. A leftover would otherwise keep apps waiting for a device
    /// that was decommissioned.
    pub(super) fn add_presences(&mut self, topology: &Topology, mapping: &Mapping, presences: &Presences) {
        for (no, presence) in presences {
            let counts = if mapping.is_retired() {
                *presence == Presence::Connected
            } else {
                presence.status().is_some()
            };
            if counts
                && mapping.hub != Some(*no)
                && let Some(hub) = topology.hub(*no)
            {
                self.add_presence(&hub.name);
            }
        }
    }
}

/// Adds the next step to the failure of a hub that keeps an absence unproven.
pub(super) fn unread_hub(hub: &Hub, error: QueryError) -> QueryError {
    // A hub that refuses the credential or throttles Berth is not lost. Marking it offline would hide its devices from
    // searches, so only an unavailable hub gets that advice.
    let advice =
        if error.cause == FailureCause::Unavailable { " (if it is lost, mark it offline)" } else { "" };
    let problem = format!("cannot search hub `{}`{advice}: {}", hub.name, error.problem);
    QueryError {
        is_from_azure: error.is_from_azure,
        ..QueryError::new(error.cause, problem, error.retry_after)
    }
}
