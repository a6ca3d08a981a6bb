//! An app that writes twins and sends messages through `Follow` and a `Resolver`, and the check that none is lost.

use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_client::{Client, Options, Resolver, ResolverOptions, v1};
use berth_core::risk::RiskKind;
use berth_host::random_range;
use berth_server::run::Node;
use berth_store::machine::Snapshot;
use berth_tests::azure::Azure;
use berth_tests::load::{device_id, hub_name};
use berth_tests::process::admin_channel;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::apps::{HUBS, PROMPT};
use super::case::{Kind, Step, Trait};
use super::cluster::{APPS, AZURE, Sim, endpoint};
use super::devices::{ASLEEP, AWAKE, FLEET_HUBS, WITH_DPS, device_number};
use super::record::Invariant;
use crate::ledger::apps::{Outcome, Payload, Way, Write};
use crate::ledger::hubs::Hubs;
use crate::ledger::{Departure, Event, Ledger, Moment, Tally, Trip, counts_losses, home};

const PAUSE_MS_MAX: u64 = 300;
const RESTORATION_MAX: Duration = Duration::from_secs(60);

struct Writer {
    azure: Arc<Azure>,
    ledger: Arc<Ledger>,
    nodes: Arc<Mutex<[Weak<Node>; 3]>>,
    channels: [Channel; 3],
    resolver: Resolver,
    hubs: Hubs,
}

impl Writer {
    async fn write(self: Arc<Self>) {
        let id = device_id(random_range(WITH_DPS));
        let way = [Way::Follow, Way::Resolver][random_range(0..2)];
        let payload = [Payload::Twin, Payload::Message][random_range(0..2)];
        self.ledger.record((&id, way, payload), || self.observe(&id), |write| self.send(write)).await;
    }

    fn observe(&self, id: &str) -> Moment {
        let mut moment = newest(&self.nodes)
            .map(|snapshot| Moment::observe(self.azure.running(), &snapshot, id))
            .unwrap_or_default();
        // An evacuation deletes the record of a sleeper, which still uses its first hub.
        if device_number(id).is_some_and(|number| ASLEEP.contains(&number)) {
            moment.home.get_or_insert(hub_name(FLEET_HUBS.start));
        }
        moment
    }

    async fn send(&self, write: Write) -> Outcome {
        if write.way == Way::Resolver {
            return write.resolve(&self.resolver, &self.hubs, counts_losses()).await;
        }
        let follow = write.follow(self.channels[random_range(0..3)].clone(), &self.hubs, counts_losses());
        timeout(PROMPT, follow).await.unwrap_or(Outcome::Failed)
    }
}

/// Reads the newest replica.
fn newest(nodes: &Mutex<[Weak<Node>; 3]>) -> Option<Snapshot> {
    let nodes = nodes.lock().each_ref().map(Weak::upgrade);
    let snapshots = nodes.iter().flatten().map(|node| node.directory().newest());
    snapshots.max_by_key(|snapshot| snapshot.revision())
}

impl Sim {
    pub fn start_twin_writer(&mut self) {
        if !self.has(Trait::Writes) {
            return;
        }
        self.world.enter(AZURE, || self.azure.running().record_deliveries());
        let writer = Arc::new(self.world.enter(APPS[0], || self.new_writer()));
        let is_busy = self.is_busy.subscribe();
        self.world.spawn(APPS[0], async move {
            while *is_busy.borrow() {
                tokio::spawn(Arc::clone(&writer).write());
                sleep(Duration::from_millis(random_range(0..PAUSE_MS_MAX))).await;
            }
            // This keeps the connections open.
            std::future::pending::<()>().await;
        });
    }

    fn new_writer(&self) -> Writer {
        let addresses = [0, 1, 2].map(endpoint);
        let channel = |addr| admin_channel(&Endpoint::from_shared(format!("http://{addr}")).unwrap(), addr);
        let client = Client::connect(&addresses.map(|addr| addr.to_string()), Options::default()).unwrap();
        Writer {
            azure: Arc::clone(&self.azure),
            ledger: Arc::clone(&self.ledger),
            nodes: Arc::clone(&self.nodes),
            channels: addresses.map(channel),
            resolver: Resolver::new(client, ResolverOptions::default()).unwrap(),
            hubs: Hubs::new(
                self.azure.running(),
                HUBS.iter().map(|name| (name.as_str(), self.azure.hub(name))),
            ),
        }
    }

    /// Notes each trip that the operator has consented to, or that a pointed group has caused.
    fn note_departures(&mut self, migrations: &[v1::Migration]) {
        let members = Vec::from_iter(migrations.iter().map(|migration| self.members(migration)));
        let snapshot = newest(&self.nodes).unwrap();
        for number in WITH_DPS {
            let device = device_id(number);
            let is_pointed = AWAKE.contains(&number) && self.group_to_point().is_some();
            let trips = self.record.lock().mappings.trips(number);
            for [hub, to] in trips.into_iter().map(|hubs| hubs.map(hub_name)) {
                // The operator accepts risks only after the last outage, so no read of a member fails after that.
                let trip = Trip { device: &device, to: &to, last_outage: None };
                let consent = snapshot.migrations().iter().zip(&members).find_map(|(migration, members)| {
                    let member = members.iter().find(|member| member.device_id == device)?;
                    let is_sent = member.to == to || (member.from == to && migration.head.phase.is_undone());
                    Departure::with_consent(migration, &trip, member.to == to, RiskKind::QueuedMessages)
                        .filter(|_| is_sent)
                });
                if let Some(reason) = consent.or(is_pointed.then_some(Departure::PointedGroup)) {
                    self.ledger.note(&Event::Left { device: device.clone(), hub, reason });
                }
            }
        }
    }

    pub fn check_writes(&mut self, steps: &[Step], migrations: &[v1::Migration]) {
        if self.has(Trait::Writes) {
            self.note_departures(migrations);
        }
        let mut tally = self.judge_writes();
        // A sleeper can get a write at a hub that has returned, and then register at another. Its twin follows later.
        let has_outage = steps.iter().any(|step| step.kind == Kind::LoseHub);
        let deadline = self.world.now() + RESTORATION_MAX;
        while has_outage && !tally.lost.is_empty() && self.world.now() < deadline {
            self.pass(Duration::from_secs(1));
            tally = self.judge_writes();
        }
        if let Some(loss) = tally.lost.first().filter(|_| !counts_losses()) {
            self.record.violate(Invariant::WritesArrive, loss);
        }
        self.record.lock().writes = tally;
    }

    fn judge_writes(&self) -> Tally {
        let azure = self.azure.running();
        self.world.enter(AZURE, || self.ledger.judge(azure, |device| home(azure, device)))
    }
}
