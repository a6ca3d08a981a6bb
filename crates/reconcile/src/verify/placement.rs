//! Confirms the placements of the allocation hook.
//!
//! A check writes nothing unless DPS names the mapped hub. A full verification would list an unfinished registration as drift.

use std::time::Duration;

use berth_core::migration::MigrationSpec;
use berth_core::reconcile::{Identities, ObservedIdentity, ObservedRegistration, Verdict, VerifyTrigger};
use berth_core::{DeviceId, EvidenceSource, Hub, Mapping, Status};

use super::Verifier;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::directory::fold_devices;
use crate::outcome::{QueryError, QueryResult, Verification};
use crate::term::placements::{Arrival, Lane, PLACEMENTS_MAX};

const ROUND_INTERVAL: Duration = Duration::from_millis(200);

impl Verifier {
    /// Never returns.
    pub(crate) async fn watch_placements(&self) {
        if let Err(error) = self.inherit_placements().await {
            tracing::warn!(
                problem = error.problem,
                "cannot scan for placed devices; run a sweep to confirm them"
            );
        }
        loop {
            self.term.clock.idle(ROUND_INTERVAL).await;
            let lanes = self.term.placements.lock().lanes();
            for lane in lanes {
                while self.start_next_check(lane) {
                    tokio::task::coop::consume_budget().await;
                }
            }
        }
    }

    /// Queues the placements that earlier leaders have not confirmed.
    async fn inherit_placements(&self) -> QueryResult<()> {
        let collect = |found: &mut Vec<(DeviceId, Mapping)>, device: &str, mapping: &Mapping| {
            let is_placed =
                mapping.status == Status::Enrolling && mapping.evidence.source == EvidenceSource::Hook;
            if is_placed && found.len() < PLACEMENTS_MAX {
                found.extend(DeviceId::parse(device).map(|device| (device, mapping.clone())));
            }
        };
        let mut found = fold_devices(&self.term.directory.newest(), Vec::new(), collect).await?;
        // Old placements are probably abandoned, so they must not delay the recent ones.
        found.sort_by_key(|(_, mapping)| std::cmp::Reverse(mapping.evidence.at));
        let clock = &self.term.clock;
        for (device, mapping) in found {
            let age = Duration::from_millis(clock.now_ms().saturating_sub(mapping.evidence.at.0));
            self.term.placements.lock().add(&device, &mapping, Arrival::Inherited { age }, clock.monotonic());
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Returns true if the lane may start another check in this round. The budgets also bound the number of running checks.
    fn start_next_check(&self, lane: Lane) -> bool {
        let now = self.term.clock.monotonic();
        let mut placements = self.term.placements.lock();
        let Some((device, epoch)) = placements.next_due(lane, now) else { return false };
        // A confirmed placement has a new epoch.
        let Ok(query) = self.ids.device_query(VerifyTrigger::Sweep, &device, epoch) else {
            placements.remove(&device);
            return true;
        };
        let registry = lane.registry.and_then(|no| query.snapshot.topology().hub(no));
        let registry = registry.filter(|hub| self.term.azure.has_credential(hub)).cloned();
        if !self.charge_check(&query, registry.as_ref()) {
            return false;
        }
        placements.postpone(&device, now);
        let verifier = self.clone();
        self.term.spawn("placement-check", async move {
            if let Err(error) = verifier.check_placement(&query, lane, registry.as_ref()).await {
                tracing::debug!(problem = error.problem, "cannot confirm a placement yet");
            }
        });
        !placements.has_backlog(lane, now)
    }

    /// Charges both reads up front, so that a spent registry wastes no DPS call.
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
        if record.as_ref().is_some_and(|record| record.state == ObservedRegistration::Assigning) {
            self.term.placements.lock().note_backlog(lane, self.term.clock.monotonic());
        }
        let Some(record) = record.filter(|record| query.is_at_mapped_hub(&record.state)) else {
            if let Some(hub) = registry {
                azure.registry_gate(hub).refund();
            }
            return Ok(());
        };
        let identity = match registry {
            Some(hub) => azure.identity(hub, &query.device, Priority::Charged).await?,
            None => ObservedIdentity::Unknown,
        };
        self.confirm_placement(query, &record.state, identity).await.map(drop)
    }

    /// Stores the status of a placed device. `registration` must name its mapped hub.
    pub(super) async fn confirm_placement(
        &self,
        query: &DeviceQuery,
        registration: &ObservedRegistration,
        identity: ObservedIdentity,
    ) -> QueryResult<Verification> {
        let mut identities = Identities::from_iter(query.mapping.hub.map(|hub| (hub, identity)));
        let (verdict, _) = self.judge_with(query, registration, &mut identities).await?;
        let verification = match verdict {
            _ if !self.term.is_current() => return Err(QueryError::superseded()),
            Verdict::Write(assign) => self.repair(query, *assign).await?,
            Verdict::Moved(event) => self.record_member_event(query, event).await?,
            _ => return Err(QueryError::temporary("the hub has no identity for the device yet")),
        };
        // The next report must read the registry.
        self.term.cache.forget_finding(&query.device);
        Ok(verification)
    }
}
