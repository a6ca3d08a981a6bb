//! Looks for a device at the hubs at which it is not expected.

use std::time::Duration;

use berth_core::reconcile::{Evidence, HubFact, Source};
use berth_core::{DeviceId, Hub, Topology};
use futures_util::future::join_all;

use super::Verifier;
use super::check::Check;
use crate::azure::gate::Priority;
use crate::node::budget::ReportRank;
use crate::outcome::{FailureCause, QueryError, QueryResult};

pub(super) const HUB_WAIT_MAX: Duration = Duration::from_secs(2);

impl Verifier {
    /// Returns true if a proof of absence needs no reading of this hub.
    ///
    /// An offline hub is lost, or is a standby with a copy of every identity. Hub credentials are optional. If the proof
    /// needed such a hub, no app would get a final answer for a deleted device.
    pub(super) fn is_exempt(&self, topology: &Topology, hub: &Hub) -> bool {
        topology.is_offline(hub) || !self.term.azure.has_credential(hub)
    }

    /// Fails at once for a hub that is known to be down. A consumer takes one event at a time, so each wait for such a
    /// hub would delay the events of every stamp.
    pub(super) fn check_responds(&self, hub: &Hub) -> QueryResult<()> {
        if self.health.is_down(hub) {
            return Err(silent_hub());
        }
        Ok(())
    }

    /// Like [`Self::search_hubs`], as the last reading of a proof of absence.
    pub(super) async fn search_for_proof(
        &self,
        topology: &Topology,
        device: &DeviceId,
        hubs: Vec<&Hub>,
        check: &mut Check,
    ) -> QueryResult<()> {
        if let Some(failure) = self.search_hubs(topology, device, hubs, &mut check.evidence).await? {
            check.describe_failure(failure);
        }
        check.evidence.end_search();
        Ok(())
    }

    /// Reads those of `hubs` that are not exempt and have not answered a search yet, on spare budget. Returns the first failure.
    pub(super) async fn search_hubs(
        &self,
        topology: &Topology,
        device: &DeviceId,
        mut hubs: Vec<&Hub>,
        evidence: &mut Evidence,
    ) -> QueryResult<Option<QueryError>> {
        hubs.retain(|hub| {
            !self.is_exempt(topology, hub) && !evidence.twin(hub.no).is_some_and(HubFact::is_answer)
        });
        let results = join_all(hubs.iter().map(|hub| self.search_hub(hub, device))).await;
        let mut failure = None;
        for (hub, result) in hubs.into_iter().zip(results) {
            evidence.add_hub(hub.no, Source::Twin, *result.as_ref().unwrap_or(&HubFact::Failed));
            match result.map_err(|error| unread_hub(hub, error)) {
                Ok(_) => {}
                // The drift list has the device at this hub. A check that went on without the hub would clear that entry,
                // although the device may still be there.
                Err(error) if self.is_listed_at(hub, device) => return Err(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Ok(failure)
    }

    /// Reads a twin for a rule that needs this hub. `priority` must not wait for budget, so a timeout is the hub's silence.
    pub(super) async fn read_twin_within(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
        wait: Duration,
    ) -> QueryResult<HubFact> {
        self.check_responds(hub)?;
        self.term.clock.timeout(wait, self.read_twin(hub, device, priority)).await.unwrap_or_else(|_| {
            // Without a probe, every further check would wait for this hub too.
            self.health.start_probe(hub);
            Err(QueryError::timed_out())
        })
    }

    async fn search_hub(&self, hub: &Hub, device: &DeviceId) -> QueryResult<HubFact> {
        // A hub that is listed as having the device must answer. Any other hub is asked for the twin, which spares its
        // registry's budget, and only briefly, so that one silent hub does not hold up every check.
        if self.is_listed_at(hub, device) {
            return self.read_confirmed_twin(hub, device, Priority::Spare).await;
        }
        let read = self.term.clock.timeout(HUB_WAIT_MAX, self.read_twin(hub, device, Priority::Spare));
        read.await.map_err(|_| QueryError::timed_out())?
    }

    /// Spends the registry's small budget only at a hub that refuses twin reads.
    async fn read_twin(&self, hub: &Hub, device: &DeviceId, priority: Priority) -> QueryResult<HubFact> {
        match self.term.azure.twin_fact(hub, device, priority).await {
            Err(error) if error.cause.is_closed_hub() => {
                // A held write's check has paid only the twin budget.
                let is_unpaid = priority == Priority::Charged;
                let priority = if is_unpaid { Priority::Report(ReportRank::Last) } else { priority };
                self.term.azure.registry_fact(hub, device, priority).await
            }
            result => result,
        }
    }

    /// Like [`Self::read_twin`]. A hub may hide the twin of a disabled device, so the registry confirms an absence.
    pub(super) async fn read_confirmed_twin(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<HubFact> {
        match self.term.azure.twin_fact(hub, device, priority).await {
            Ok(fact @ HubFact::Has(_)) => Ok(fact),
            Err(error) if !error.cause.is_closed_hub() => Err(error),
            _ => self.term.azure.registry_fact(hub, device, priority).await,
        }
    }

    fn is_listed_at(&self, hub: &Hub, device: &DeviceId) -> bool {
        self.term.drifts.of_device(device).iter().any(|(_, entry)| {
            let drift = &entry.drift;
            (drift.is_elsewhere() || drift.is_unknown_identity())
                && drift.theirs.hub.as_ref() == Some(&hub.name)
        })
    }
}

pub(super) fn silent_hub() -> QueryError {
    QueryError::temporary("it does not answer Berth's probes")
}

/// Turns the failure of a hub into that of a check which the leader repeats.
///
/// A report can share the check of a sweep. Without a delay, its app would take the hub's "not found" as final.
pub(super) fn postponed(error: QueryError) -> QueryError {
    if error.cause.is_budget_spent() {
        return error;
    }
    QueryError { cause: FailureCause::Postponed, ..QueryError::temporary(error.problem) }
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
