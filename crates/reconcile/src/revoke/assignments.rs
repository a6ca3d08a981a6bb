//! Finds the hubs to which DPS has sent a device, even while its enrollments were being disabled.

use std::time::Duration;

use berth_core::reconcile::{CLOCK_SKEW_MARGIN_MS, DPS_LAG_MS, ObservedRegistration};
use berth_core::{HubName, HubNo, RegistrationId, Scope};
use berth_io::az;
use berth_proto::v1::{RevocationState, RevokedPlace};

use super::dps::{ScopeResult, in_scope};
use super::{Revocation, failure, place};
use crate::azure::gate::Priority;
use crate::outcome::{QueryError, QueryResult};

/// DPS assigns a device within seconds, unless a hub throttles it.
const ASSIGNMENT_POLLS_MAX: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl Revocation<'_> {
    /// Returns the hub of each registration. Its flag is true if that may have overlapped the revocation.
    pub(super) async fn settled_hubs(
        &self,
        result: &mut ScopeResult<'_>,
        began_ms: u64,
    ) -> Vec<(HubNo, bool)> {
        let scope = result.scope;
        let mut hubs = Vec::new();
        for id in &result.registrations {
            match self.await_assignment(scope, id, result.settles_at_ms).await {
                Ok(None) => {}
                Ok(Some((name, updated_ms))) => match self.topology.resolve_hub(&name) {
                    Some(hub) => {
                        hubs.push((hub.no, updated_ms.saturating_add(CLOCK_SKEW_MARGIN_MS) >= began_ms))
                    }
                    None => result.places.push(self.unknown_hub(scope, &name)),
                },
                Err(error) => {
                    let mut open = failure(in_scope(scope), RevocationState::Open, &error, String::new());
                    open.detail = format!("cannot confirm the hub of `{id}`: {}", open.detail);
                    result.places.push(open);
                }
            }
        }
        hubs
    }

    fn unknown_hub(&self, scope: &Scope, name: &HubName) -> RevokedPlace {
        let detail = format!("DPS has assigned the device to {name}, which is not in the topology");
        let command = az::disable_identity(name.as_str(), self.device.as_str());
        RevokedPlace { command, ..place(in_scope(scope), RevocationState::Open, detail) }
    }

    /// Returns the hub of the registration record, and the Unix time of its last assignment in milliseconds.
    async fn await_assignment(
        &self,
        scope: &Scope,
        id: &RegistrationId,
        settles_at_ms: u64,
    ) -> QueryResult<Option<(HubName, u64)>> {
        let term = &self.leader.term;
        if !self.is_dry_run {
            let lag_ms = settles_at_ms.saturating_sub(term.clock.now_ms()).min(DPS_LAG_MS);
            term.azure.sleep(Duration::from_millis(lag_ms)).await?;
        }
        for _ in 0..ASSIGNMENT_POLLS_MAX {
            let record = term.azure.registration_record(scope, id, Priority::Urgent).await?;
            let Some(record) = record else { return Ok(None) };
            let updated_ms = match record.state {
                ObservedRegistration::Assigning => {
                    term.azure.sleep(POLL_INTERVAL).await?;
                    continue;
                }
                _ if !record.belongs_to(self.device) => return Ok(None),
                ObservedRegistration::Assigned { updated: Some(at), .. } => at.0,
                // A refused registration can follow a successful one, and hide its time.
                _ => u64::MAX,
            };
            return Ok(record.recorded_hub().map(|hub| (hub, updated_ms)));
        }
        Err(QueryError::temporary("DPS is still assigning it"))
    }
}
