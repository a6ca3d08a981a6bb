//! Probes hubs. Its parts read the members of a move there.
//!
//! Both prefer twins. A twin shows the identity's status, and a hub allows sixty times as many twin reads as registry reads.

mod members;
mod modules;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::hop::Health;
use berth_core::migration::Migration;
use berth_core::{Hub, HubNo, Topology};
use berth_store::machine::Snapshot;
use tokio::sync::Mutex;

pub use self::members::MemberReading;
pub(crate) use self::members::ReadRules;
use self::modules::ModuleQueries;
pub use self::modules::{DeviceModules, MODULES_QUERY, modules_in};
use crate::azure::hubs::HubProbe;
use crate::term::Term;

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval while Berth deletes the records that name a hub.
const LOST_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for a probe. A slow hub must not count as down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct HubHealth {
    term: Arc<Term>,
    hubs: Arc<parking_lot::Mutex<BTreeMap<HubNo, ProbedHub>>>,
    modules: Arc<ModuleQueries>,
}

#[derive(Debug, Default)]
struct ProbedHub {
    last: HubProbe,
    /// The number of probes in a row that found the hub down or out of messages.
    failures: u32,
    /// The number of probes that have found the credential refused since it last worked.
    refusals: u32,
    /// The monotonic time at which the next probe is due.
    due: Duration,
    /// The monotonic time at which the last completed probe began.
    began_at: Duration,
    /// A running probe holds this lock.
    probing: Arc<Mutex<()>>,
}

impl HubHealth {
    pub(crate) fn new(term: Arc<Term>) -> Self {
        Self { term, hubs: Arc::default(), modules: Arc::default() }
    }

    /// Returns a hub's health according to the topology and the last probe.
    pub fn of(&self, topology: &Topology, no: HubNo) -> Health {
        match self.responds(no) {
            Some(false) => Health::Unresponsive,
            _ if topology.hub(no).is_some_and(|hub| topology.is_offline(hub)) => Health::Offline,
            Some(true) if self.last_probe(no).is_out_of_messages => Health::OutOfMessages,
            Some(true) => Health::Up,
            None => Health::Unknown,
        }
    }

    /// See [`berth_core::member_check::KnownHub::is_lost`].
    pub fn is_lost(&self, snapshot: &Snapshot, hub: &Hub, migration: Option<&Migration>) -> bool {
        snapshot.migrations().is_declared_lost(snapshot.topology(), hub, migration)
            && self.responds(hub.no) != Some(true)
    }

    /// See [`berth_core::member_check::KnownHub::has_returned`].
    pub fn has_returned(&self, topology: &Topology, hub: &Hub, migration: &Migration) -> bool {
        let was_unreadable =
            migration.head.unreadable_hubs.as_ref().is_some_and(|hubs| hubs.contains(&hub.no));
        migration.spec.declares_lost(topology, hub) && was_unreadable && self.is_readable(hub.no)
    }

    /// Waits until a probe of a lost hub has begun after `since`. Also starts further probes, without waiting for them.
    pub async fn probe_lost(&self, hub: &Hub, since: Duration) {
        let began_at = || self.hubs.lock().entry(hub.no).or_default().began_at;
        // The first wait may join an earlier probe.
        for _ in 0..2 {
            if began_at() <= since {
                self.probe(hub).await;
            }
        }
        if self.term.clock.monotonic() > began_at() + LOST_PROBE_INTERVAL {
            self.start_probe(hub);
        }
    }

    /// Returns `None` until a probe has called the hub.
    pub fn responds(&self, no: HubNo) -> Option<bool> {
        self.last_probe(no).responds
    }

    /// Returns true if a recent probe has found the hub down.
    ///
    /// Nothing else probes a hub without devices, so this starts the next probe when it is due.
    pub(crate) fn is_down(&self, hub: &Hub) -> bool {
        if self.responds(hub.no) != Some(false) {
            return false;
        }
        let now = self.term.clock.monotonic();
        let due = self.hubs.lock().entry(hub.no).or_default().due;
        if now >= due {
            self.start_probe(hub);
        }
        now < due + PROBE_INTERVAL
    }

    /// Returns true if the last probe could read a twin or the registry.
    pub fn is_readable(&self, no: HubNo) -> bool {
        self.last_probe(no).is_readable
    }

    fn last_probe(&self, no: HubNo) -> HubProbe {
        self.hubs.lock().get(&no).map(|hub| hub.last).unwrap_or_default()
    }

    pub(crate) fn failed_probes(&self, no: HubNo) -> u32 {
        self.hubs.lock().get(&no).map_or(0, |hub| hub.failures)
    }

    pub(crate) fn refused_probes(&self, no: HubNo) -> u32 {
        self.hubs.lock().get(&no).map_or(0, |hub| hub.refusals)
    }

    pub async fn probe_if_due(&self, hub: &Hub) {
        let now = self.term.clock.monotonic();
        let due = self.hubs.lock().entry(hub.no).or_default().due;
        if now < due {
            return;
        }
        if self.responds(hub.no) == Some(false) && now < due + PROBE_INTERVAL {
            // The timeouts of a silent hub must not delay other members.
            self.start_probe(hub);
        } else {
            self.probe(hub).await;
        }
    }

    /// Waits for a probe. The probe continues if the caller gives up.
    pub async fn probe(&self, hub: &Hub) {
        drop(self.start_probe(hub).lock().await);
    }

    /// Starts a probe unless one is running. Returns the lock that the probe holds.
    pub(crate) fn start_probe(&self, hub: &Hub) -> Arc<Mutex<()>> {
        let probing = self.hubs.lock().entry(hub.no).or_default().probing.clone();
        if let Ok(guard) = probing.clone().try_lock_owned() {
            let health = self.clone();
            let hub = hub.clone();
            self.term.spawn("hub-probe", async move {
                health.run_probe(&hub).await;
                drop(guard);
            });
        }
        probing
    }

    async fn run_probe(&self, hub: &Hub) {
        if !self.term.is_current() {
            return;
        }
        let began_at = self.term.clock.monotonic();
        let probe = self
            .term
            .clock
            .timeout(PROBE_TIMEOUT, self.term.azure.probe(hub))
            .await
            .unwrap_or(HubProbe::SILENT);
        let mut hubs = self.hubs.lock();
        let probed = hubs.entry(hub.no).or_default();
        probed.last = probe;
        probed.began_at = began_at;
        let has_failed = probe.responds == Some(false) || probe.is_out_of_messages;
        probed.failures = if has_failed { probed.failures.saturating_add(1) } else { 0 };
        if let Some(is_refused) = probe.refuses_credential {
            probed.refusals = if is_refused { probed.refusals.saturating_add(1) } else { 0 };
        }
        probed.due = self.term.clock.monotonic() + PROBE_INTERVAL;
    }
}
