//! Confirms the placements of the allocation hook.
//!
//! A check writes nothing unless DPS names the mapped hub. A full verification would list an unfinished registration as drift.

use std::time::Duration;

use berth_core::migration::MigrationSpec;
use berth_core::reconcile::{Evidence, HubFact, ObservedRegistration, Source, Verdict, VerifyTrigger};
use berth_core::{DeviceId, Epoch, EvidenceSource, Hub, Mapping, Status};

use super::Verifier;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::directory::fold_devices;
use crate::outcome::{QueryError, QueryResult, Verification};
use crate::term::repeats::{Arrival, Lane, QUEUED_MAX};

impl Verifier {
    /// Queues the placements that earlier leaders have not confirmed.
    pub(super) async fn inherit_placements(&self) -> QueryResult<()> {
        let collect = |found: &mut Vec<(DeviceId, Mapping)>, device: &str, mapping: &Mapping| {
            // The queue of placements lives in the leader's memory. Without this, a device that the hook placed before
            // an election would stay `ENROLLING` until a sweep, and batch lookups would return no hub for it.
            let is_placed =
                mapping.status == Status::Enrolling && mapping.evidence.source == EvidenceSource::Hook;
            if is_placed && found.len() < QUEUED_MAX {
                found.extend(DeviceId::parse(device).map(|device| (device, mapping.clone())));
            }
        };
        let mut found = fold_devices(&self.term.directory.newest(), Vec::new(), collect).await?;
        // Old placements are probably abandoned, so they must not delay the recent ones.
        found.sort_by_key(|(_, mapping)| std::cmp::Reverse(mapping.evidence.at));
        let clock = &self.term.clock;
        for (device, mapping) in found {
            let age = Duration::from_millis(clock.now_ms().saturating_sub(mapping.evidence.at.0));
            self.term.repeats.lock().add_placement(
                &device,
                &mapping,
                Arrival::Inherited { age },
                clock.monotonic(),
            );
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Returns true if the lane may start another check in this round.
    pub(super) fn start_placement_check(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        lane: Lane,
        reads_registry: bool,
    ) -> bool {
        let now = self.term.clock.monotonic();
        let mut repeats = self.term.repeats.lock();
        let Ok(query) = self.ids.device_query(VerifyTrigger::Background, device, epoch) else {
            repeats.cancel(device);
            return true;
        };
        let hub = query.mapping.hub.and_then(|no| query.snapshot.topology().hub(no));
        // A device that has registered before may have a disabled identity, and must not become `ASSIGNED`.
        // A first registration needs no such read. If the hub has no credential, the record in DPS must suffice.
        let registry = hub.filter(|hub| reads_registry && self.term.azure.has_credential(hub)).cloned();
        if !self.charge_check(&query, registry.as_ref()) {
            return false;
        }
        repeats.begin_attempt(device, now);
        let verifier = self.clone();
        self.term.spawn("placement-check", async move {
            if let Err(error) = verifier.check_placement(&query, lane, registry.as_ref()).await {
                tracing::debug!(problem = error.problem, "cannot confirm a placement yet");
            }
        });
        !repeats.is_stalled(lane, now)
    }

    /// Charges both reads up front, so that a spent registry wastes no DPS call.
    ///
    /// No app waits for a confirmation, so it uses only spare budget, and leaves most of that to an evacuation.
    fn charge_check(&self, query: &DeviceQuery, registry: Option<&Hub>) -> bool {
        let azure = &self.term.azure;
        let mut gates = vec![azure.placement_gate(&query.scope)];
        gates.extend(registry.map(|hub| azure.registry_gate(hub)));
        let is_spare = gates.iter().all(|gate| gate.time_until_spare(1) == Ok(None));
        is_spare
            && azure.dps_gate(&query.scope).yield_to(MigrationSpec::is_evacuation).is_ok()
            && gates.iter().all(|gate| gate.reserve().is_ok())
    }

    async fn check_placement(
        &self,
        query: &DeviceQuery,
        lane: Lane,
        registry: Option<&Hub>,
    ) -> QueryResult<()> {
        let azure = &self.term.azure;
        let record = azure.registration_record(&query.scope, &query.registration, Priority::Charged).await?;
        // A hub's registry quota queues a burst of registrations, so the devices behind this one are still being assigned
        // too. The lane pauses, or each of them would cost several DPS reads.
        if record.as_ref().is_some_and(|record| record.state == ObservedRegistration::Assigning) {
            self.term.repeats.lock().note_stall(lane, self.term.clock.monotonic());
        }
        let Some(record) = record.filter(|record| query.is_at_mapped_hub(&record.state)) else {
            if let Some(hub) = registry {
                azure.registry_gate(hub).refund();
            }
            return Ok(());
        };
        let fact = match registry {
            Some(hub) => azure.registry_fact(hub, &query.device, Priority::Charged).await?,
            None => HubFact::Exempt,
        };
        self.confirm_placement(query, &record.state, fact).await.map(drop)
    }

    /// Stores the status of a placed device. `registration` must name its mapped hub.
    pub(super) async fn confirm_placement(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
        fact: HubFact,
    ) -> QueryResult<Verification> {
        let mut evidence = Evidence::default();
        if let Some(hub) = query.mapping.hub {
            evidence.add_hub(hub, Source::Registry, fact);
        }
        let (verdict, _) = self.judge_with(query, registration, &mut evidence).await?;
        let verification = match verdict {
            _ if !self.term.is_current() => return Err(QueryError::superseded()),
            Verdict::Write(assign) => self.repair(query, *assign).await?,
            Verdict::Moved(event) => self.record_member_event(query, event).await?,
            _ => return Err(QueryError::temporary("the hub has no identity for the device yet")),
        };
        // The identity may not have been read, so a cached confirmation must not answer the next report.
        self.term.cache.forget_finding(&query.device);
        Ok(verification)
    }
}
