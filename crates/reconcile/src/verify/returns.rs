//! Finds a retired device that has returned to its hub, while DPS is down or its absence is cached.
//!
//! Apps do not call the hub of a retired device, so no report shows its return.

use std::time::Duration;

use berth_core::reconcile::{NoHubReason, Verdict, VerifyTrigger, judge_return};
use berth_core::{DeviceId, Epoch};

use super::Verifier;
use super::flights::return_flight_key;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::outcome::{Finding, QueryResult, Verification};

/// A hub that hangs delays the final answer for a dead device by this time, until a probe has found it down.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The part of that time in which DPS can name a newer hub.
const DPS_WAIT_MAX: Duration = Duration::from_millis(500);
/// The backlog and the repeated checks need one leftover operation. With a higher bar, they always go first.
const LEFTOVER_MIN: u64 = 2;

impl Verifier {
    /// Reads the registry of a retired device's hub, on leftover budget. Returns true if the mapping has changed.
    pub(super) async fn has_returned(&self, device: &DeviceId, epoch: Epoch) -> bool {
        let Ok(query) = self.ids.device_query(VerifyTrigger::Lookup, device, epoch) else { return false };
        let deadline = self.term.clock.instant() + WAIT_MAX;
        let run = |verifier: Self| async move { verifier.read_return(&query).await };
        let key = return_flight_key(device);
        let result = self.run_shared(key, (device, epoch), deadline, VerifyTrigger::Lookup, run).await;
        result.finding == Finding::Changed || !self.is_at_epoch(device, epoch)
    }

    async fn read_return(&self, query: &DeviceQuery) -> QueryResult<Verification> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let topology = snapshot.topology();
        let stands = Verification::new(Finding::negative(NoHubReason::Unassigned), 0);
        let Some(hub) = mapping.hub.and_then(|no| topology.hub(no)) else { return Ok(stands) };
        let azure = &self.term.azure;
        if self.is_exempt(topology, hub) || !azure.registry_gate(hub).has_leftover(LEFTOVER_MIN) {
            return Ok(stands);
        }
        self.check_responds(hub)?;
        let fact = azure.registry_fact(hub, device, Priority::Immediate).await?;
        let move_kind = snapshot.migrations().move_kind(mapping);
        let Some(verdict) = judge_return(device, mapping, move_kind, fact) else { return Ok(stands) };
        // The device may have registered at another hub since, and apps would write to this identity without an error.
        self.term.cache.forget_finding(device);
        let checked = self.verify_for(VerifyTrigger::Lookup, device, mapping.epoch, DPS_WAIT_MAX).await;
        match verdict {
            _ if !leaves_retired(&checked.finding) => Ok(checked),
            Verdict::Write(assign) => self.repair(query, *assign).await,
            Verdict::Moved(event) => self.record_member_event(query, event).await,
            _ => Ok(stands),
        }
    }
}

/// Returns true if a check has found no sign of a retired device.
pub(super) fn leaves_retired(finding: &Finding) -> bool {
    match finding {
        Finding::Negative { kind, .. } => *kind != NoHubReason::Enrolling,
        Finding::NotVerified { .. } => true,
        Finding::Confirmed | Finding::Changed | Finding::Superseded | Finding::Drift(_) => false,
    }
}
