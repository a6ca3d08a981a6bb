//! Pays for the twin reads of held writes, and queries the sleepers whose twins Berth cannot afford to read again.

use std::time::Duration;

use berth_core::doubt::Doubt;
use berth_core::reconcile::HubFact;
use berth_core::{DeviceId, Hub, HubNo};

use crate::azure::gate::Priority;
use crate::node::budget::millis;
use crate::outcome::{FailureCause, QueryError};
use crate::term::held_writes::{Unread, UnreadCause, repeats_per_minute};
use crate::verify::Verifier;
use crate::verify::hub_search::HUB_WAIT_MAX;

/// The queries of sleepers may use one in this many of a hub's queries.
const QUERIES_ONE_IN: u64 = 2;
const QUERY_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl Unread {
    /// Returns true if Berth has put the read off, and the hub has not failed it.
    pub(super) fn is_postponed(self) -> bool {
        matches!(self.cause, UnreadCause::Throttled | UnreadCause::NoBudget | UnreadCause::Busy)
    }
}

impl Verifier {
    /// Reads a twin briefly. A hub that is closed to Berth is exempt.
    pub(super) async fn read_for_write(&self, hub: &Hub, device: &DeviceId) -> Result<HubFact, Unread> {
        if !self.term.azure.has_credential(hub) {
            return Ok(HubFact::Exempt);
        }
        self.check_responds(hub).map_err(|error| self.unread(hub, &error))?;
        self.term.azure.charge_write_check(hub).await.map_err(|error| self.unread(hub, &error))?;
        match self.read_twin_within(hub, device, Priority::Charged, HUB_WAIT_MAX).await {
            Ok(fact) => {
                self.term.held_writes.lock().record_answer(hub.no);
                Ok(fact)
            }
            Err(error) if error.cause.is_closed_hub() => Ok(HubFact::Exempt),
            // A hub that is out of messages refuses twins all day. Senders must not queue for its registry's small budget.
            Err(error) if error.cause.is_budget_spent() => {
                Err(Unread { hub: Some(hub.no), cause: UnreadCause::Refused, ready_ms: None })
            }
            Err(error) => Err(self.unread(hub, &error)),
        }
    }

    pub(super) fn check_twin_budget(&self, hub: &Hub) -> Result<(), Unread> {
        self.term.azure.write_check_gate(hub).map(drop).map_err(|error| self.unread(hub, &error))
    }

    fn unread(&self, hub: &Hub, error: &QueryError) -> Unread {
        let cause = match error.cause {
            FailureCause::Throttled { .. } => UnreadCause::Throttled,
            FailureCause::BudgetSpent { .. } => UnreadCause::NoBudget,
            FailureCause::Superseded => UnreadCause::Busy,
            _ => UnreadCause::Failed,
        };
        // One failed read is no outage, so an app may wait for the next. It starts no probe: that would fail in the same
        // moment, and a rollback's writes would then pass without a look at a target that works again.
        let now_ms = self.term.clock.now_ms();
        let is_brief = cause != UnreadCause::Failed
            || (error.is_from_azure && self.term.held_writes.lock().record_failure(hub.no, now_ms));
        Unread { hub: Some(hub.no), cause, ready_ms: is_brief.then_some(now_ms + millis(error.retry_after)) }
    }

    /// Fails if the hub's allowance is spent. The hub's queries then watch a device that only has to connect.
    pub(super) fn charge_repeat(&self, hub: &Hub, device: &DeviceId, doubt: Doubt) -> Result<(), Unread> {
        let (no, now_ms) = (hub.no, self.term.clock.now_ms());
        let mut held = self.term.held_writes.lock();
        if held.charge_repeat(no, device, self.term.quotas.0.daily_messages(hub), now_ms) {
            return Ok(());
        }
        if matches!(doubt, Doubt::Leaving { .. }) && held.sleepers.watch(no, device, now_ms) {
            let verifier = self.clone();
            self.term.spawn("sleeper-queries", async move { verifier.query_sleepers(no).await });
        }
        Err(Unread { hub: Some(no), cause: UnreadCause::NoAllowance, ready_ms: None })
    }

    /// Runs until no app asks for the hub's sleepers.
    async fn query_sleepers(&self, no: HubNo) {
        let term = &self.term;
        while term.is_current() {
            let Some(hub) = term.directory.newest().topology().hub(no).cloned() else { return };
            // A migration's own queries wait for a spare one, and a large one would leave none. These go just before.
            let has_budget = term.azure.query_gate(&hub).wait_for_spare(0).await.is_ok();
            let batch = term.held_writes.lock().sleepers.next_batch(no, term.clock.now_ms());
            let Some(devices) = batch else { return };
            if has_budget
                && !self.health.is_down(&hub)
                && let Ok(rows) =
                    term.azure.device_rows(&hub, &Vec::from_iter(&devices), Priority::Immediate).await
            {
                let mut held = term.held_writes.lock();
                for (device, row) in devices.iter().zip(rows) {
                    held.sleepers.record_row(no, device, row, term.clock.now_ms());
                }
            }
            term.clock.idle(self.query_interval(&hub)).await;
        }
    }

    fn query_interval(&self, hub: &Hub) -> Duration {
        let quotas = &self.term.quotas;
        // Queries count as messages too. Half of a free hub's queries would spend its whole day.
        let affordable = repeats_per_minute(quotas.0.daily_messages(hub));
        let per_minute = (quotas.query_rate(hub) / QUERIES_ONE_IN).min(affordable).max(1);
        Duration::from_millis(60_000 / per_minute).max(QUERY_INTERVAL_MIN)
    }
}
