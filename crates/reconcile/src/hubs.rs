//! Probes the hubs of a move, and reads its members there.
//!
//! Both read twins. A twin shows the identity's status, and a hub allows sixty times as many twin reads as registry reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::Twin;
use berth_azure::{AzureError, Missing, id};
use berth_core::hop::Health;
use berth_core::member_check::{KnownHub, KnownHubs, MoveDirection};
use berth_core::migration::Migration;
use berth_core::reconcile::ObservedIdentity;
use berth_core::{DeviceId, Hub, HubName, HubNo, MigrationNo, Topology};
use berth_store::machine::Snapshot;
use futures_util::{StreamExt, stream};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::azure::authority::{AuthorityError, classify_error, observe_status};
use crate::outcome::{FailureCause, QueryError, QueryResult};
use crate::reconciler::Reconciler;

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Time limit for a probe. A slow hub must not count as down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The twin that a probe reads. It need not exist.
const PROBE_DEVICE: &str = "berth-probe";
/// Maximum concurrent probes.
pub const PROBES_MAX: usize = 16;
const OPERATION: &str = "get twin";

impl Reconciler {
    /// Returns the hubs that a migration depends on, after the probes that are due.
    pub async fn watch_hubs(&self, term: u64, no: MigrationNo) -> KnownHubs {
        let snapshot = self.directory.newest();
        let topology = snapshot.topology();
        let Some(migration) = snapshot.migrations().get(no) else { return KnownHubs::default() };
        let mut numbers = migration.pending_hubs();
        if migration.spec.is_evacuation() && !numbers.is_empty() {
            let lost = topology
                .hubs()
                .filter(|hub| snapshot.migrations().is_declared_lost(topology, hub, Some(migration)));
            numbers.extend(lost.map(|hub| hub.no));
        }
        let hubs = Vec::from_iter(numbers.into_iter().filter_map(|no| topology.hub(no)));
        stream::iter(&hubs).for_each_concurrent(PROBES_MAX, |hub| self.probe_if_due(term, hub)).await;
        let mut known = BTreeMap::new();
        for hub in hubs {
            let health = self.hub_health(topology, hub.no);
            let is_lost = self.is_lost(&snapshot, hub, Some(migration));
            known.insert(hub.no, KnownHub { name: hub.name.clone(), health, is_lost });
        }
        Arc::new(known)
    }

    /// Returns the hubs that are down, each with a migration that waits for it. A follower knows none.
    pub fn awaited_hubs(&self) -> BTreeMap<HubName, MigrationNo> {
        let snapshot = self.directory.newest();
        let topology = snapshot.topology();
        let mut awaited = BTreeMap::new();
        if self.leading_term().is_none() || !topology.has_dps() {
            return awaited;
        }
        for migration in snapshot.migrations().open() {
            if MoveDirection::from_migration(migration).is_none() {
                continue;
            }
            for hub in migration.pending_hubs().into_iter().filter_map(|no| topology.hub(no)) {
                let is_destination = migration.routes().any(|(_, destination, _)| destination == hub.no);
                let is_own_loss = migration.spec.is_source_lost && migration.spec.evacuates(topology, hub);
                let is_lost = is_own_loss || self.is_lost(&snapshot, hub, Some(migration));
                let is_needed = is_destination || !is_lost;
                if is_needed && self.hub_health(topology, hub.no).is_down() {
                    awaited.entry(hub.name.clone()).or_insert(migration.head.no);
                }
            }
        }
        awaited
    }

    /// Returns a hub's health according to the topology and the last probe.
    pub(crate) fn hub_health(&self, topology: &Topology, no: HubNo) -> Health {
        match self.responds(no) {
            Some(false) => Health::Unresponsive,
            _ if topology.hub(no).is_some_and(|hub| topology.is_offline(hub)) => Health::Offline,
            Some(true) => Health::Up,
            None => Health::Unknown,
        }
    }

    /// See [`KnownHub::is_lost`].
    pub(crate) fn is_lost(&self, snapshot: &Snapshot, hub: &Hub, migration: Option<&Migration>) -> bool {
        snapshot.migrations().is_declared_lost(snapshot.topology(), hub, migration)
            && self.responds(hub.no) != Some(true)
    }

    fn responds(&self, no: HubNo) -> Option<bool> {
        self.with_current_term(|state| state.hubs.get(&no)?.responds)?
    }

    async fn probe_if_due(&self, term: u64, hub: &Hub) {
        let now = self.clock.monotonic();
        let due = self.with_term(term, |state| state.hubs.entry(hub.no).or_default().probe_due);
        let Some(due) = due else { return };
        if now < due {
            return;
        }
        if self.responds(hub.no) == Some(false) && now < due + PROBE_INTERVAL {
            // The timeouts of a silent hub must not delay other members.
            self.start_probe(term, hub);
        } else {
            self.probe(term, hub).await;
        }
    }

    /// Waits for a probe. The probe continues if the caller gives up.
    pub(crate) async fn probe(&self, term: u64, hub: &Hub) {
        if let Some(probing) = self.start_probe(term, hub) {
            drop(probing.lock().await);
        }
    }

    /// Starts a probe unless one is running. Returns the lock that the probe holds.
    fn start_probe(&self, term: u64, hub: &Hub) -> Option<Arc<Mutex<()>>> {
        let probing = self.with_term(term, |state| state.hubs.entry(hub.no).or_default().probing.clone())?;
        if let Ok(guard) = probing.clone().try_lock_owned() {
            let reconciler = self.clone();
            let hub = hub.clone();
            self.spawn(async move {
                reconciler.run_probe(term, &hub).await;
                drop(guard);
            });
        }
        Some(probing)
    }

    async fn run_probe(&self, term: u64, hub: &Hub) {
        if self.leading_term() != Some(term) {
            return;
        }
        let responds = timeout(PROBE_TIMEOUT, self.ping(hub)).await.unwrap_or(Some(false));
        self.with_term(term, |state| {
            let reads = state.hubs.entry(hub.no).or_default();
            reads.responds = responds;
            reads.probe_due = self.clock.monotonic() + PROBE_INTERVAL;
        });
    }

    /// Returns whether the hub responds, or `None` if Berth cannot call it.
    async fn ping(&self, hub: &Hub) -> Option<bool> {
        let service = self.authority.hub_service(&hub.name).await.ok()?;
        let id = id::DeviceId::new(PROBE_DEVICE).ok()?;
        // One failed call is no outage. A probe ignores the budget, because the calls of an outage can spend it.
        for _ in 0..2 {
            match service.twin(&id).await {
                Err(AzureError::Credential { .. }) => return None,
                Err(error) if is_outage(&error) => self.metrics.record_azure_call(OPERATION, "away"),
                _ => {
                    self.metrics.record_azure_call(OPERATION, "ok");
                    return Some(true);
                }
            }
        }
        Some(false)
    }

    /// Returns `Unknown` if the hub is down, or does not show twins to Berth. Fails on a transient error.
    pub(crate) async fn identity_before_move(
        &self,
        term: u64,
        device: &DeviceId,
        no: HubNo,
    ) -> QueryResult<ObservedIdentity> {
        let hub = self.directory.newest().topology().hub(no).cloned().ok_or_else(QueryError::superseded)?;
        self.probe_if_due(term, &hub).await;
        if self.responds(no) == Some(false) {
            return Ok(ObservedIdentity::Unknown);
        }
        let read = async {
            if let Some(twin) = self.read_twin(term, &hub, device).await? {
                return Ok(twin_identity(&twin));
            }
            // A hub may also hide the twin of a disabled device.
            self.registry_gate(term, &hub).wait_for_spare(1).await?;
            self.get_identity(term, &hub, device).await
        };
        match read.await {
            Err(error) if error.cause == FailureCause::NoHubAccess => Ok(ObservedIdentity::Unknown),
            Err(error) if error.is_from_azure && error.cause == FailureCause::Unavailable => {
                self.with_term(term, |state| state.hubs.entry(no).or_default().probe_due = Duration::ZERO);
                Err(error)
            }
            result => result,
        }
    }

    /// Returns `None` if the hub does not find the device.
    pub(crate) async fn read_twin(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
    ) -> QueryResult<Option<Twin>> {
        // Hub credentials are optional, so a missing one does not count as a failed call.
        let service = self.authority.hub_service(&hub.name).await;
        let service =
            service.map_err(|error| QueryError::new(FailureCause::NoHubAccess, error, Duration::ZERO))?;
        let id = id::DeviceId::new(device.as_str()).map_err(QueryError::permanent)?;
        let read = async {
            match service.twin(&id).await {
                Ok(twin) => Ok(Some(twin)),
                Err(error) if error.is_missing(Missing::Device) => Ok(None),
                Err(error) => Err(classify_error(error)),
            }
        };
        let gate = self.twin_gate(term, hub);
        gate.charge_urgently(OPERATION).await?;
        gate.send(OPERATION, Box::pin(read)).await
    }
}

pub fn twin_identity(twin: &Twin) -> ObservedIdentity {
    observe_status(twin.is_enabled(), twin.status_reason.as_deref())
}

fn is_outage(error: &AzureError) -> bool {
    matches!(error, AzureError::Unavailable { .. })
        || matches!(classify_error(error.clone()), AuthorityError::Unavailable(_))
}
