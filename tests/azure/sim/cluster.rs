//! The processes of one case, and the passing of time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_azure::IfMatch;
use berth_client::{Client, Options, v1};
use berth_emulator::Command;
use berth_server::config::{Config, Settings};
use berth_server::run::{Dependencies, Node};
use berth_sim::World;
use berth_tests::azure::{Azure, DPS, SCOPE};
use berth_tests::history::{Device, Hub};
use berth_tests::load::{self, device_id, hub_name, hub_number};
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::watch;

use super::apps::App;
use super::case::{Case, Step, Trait, name};
use super::faults::Fault;
use super::record::{Invariant, Record};
use crate::test_bed::device;

pub const NODES: [IpAddr; 3] = [ip(1), ip(2), ip(3)];
/// With regions, each app is beside the node of the same index.
pub const APPS: [IpAddr; 2] = [ip(11), ip(12)];
/// It also runs the callers. No fault affects it, so it sees both sides of a partition.
pub const OPERATOR: IpAddr = ip(20);
pub const AZURE: IpAddr = ip(30);

/// The devices that move. They start at the first of [`FLEET_HUBS`].
pub const FLEET: Range<Device> = load::DEVICES..load::DEVICES + 4;
pub const FLEET_HUBS: Range<Hub> = 0..3;
/// The hub of [`SLEEPER`] and [`DELETED`], which never move.
const STILL_HUB: Hub = 3;
pub const SLEEPER: &str = "still-000000";
pub const DELETED: &str = "still-000001";
const BACK_OFF: &str =
    "[fleets.back_off]\nstart_spread_ms = 100\nfirst_ms = 500\nmax_ms = 2000\nhub_attempts = 1";
/// The limit of any wait for a state.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Loopback addresses bypass any `HTTPS_PROXY`.
const fn ip(host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(127, 77, 0, host))
}

pub fn endpoint(node: usize) -> SocketAddr {
    SocketAddr::new(NODES[node], 7400)
}

pub struct Sim {
    /// It is dropped first, so that the nodes stop before their files are deleted.
    pub world: World,
    pub record: Record,
    pub traits: Vec<Trait>,
    pub azure: Arc<Azure>,
    pub operator: Client,
    pub apps: Vec<Arc<App>>,
    pub faults: Vec<Fault>,
    /// The callers and the apps work until it is false.
    pub is_busy: watch::Sender<bool>,
    /// The operator's commands that have not ended hold a clone.
    pub commands: Arc<()>,
    nodes: Arc<Mutex<[Weak<Node>; 3]>>,
    azure_settings: String,
    dir: TempDir,
}

impl Sim {
    /// Returns when the devices are connected, the directory has them, and the callers and apps have started.
    pub fn start(case: &Case, record: Record) -> Self {
        let mut world = World::new(case.seed);
        let azure = Arc::new(call(&mut world, AZURE, start_azure(case.traits.clone())));
        let endpoints = [0, 1, 2].map(|node| endpoint(node).to_string());
        let options = Options { deadline: PATIENCE, attempts_max: u32::MAX, ..Options::default() };
        let operator =
            call(&mut world, OPERATOR, async move { Client::connect(&endpoints, options).unwrap() });
        record.lock().headlines.extend(case.traits.iter().map(name));
        let mut sim = Self {
            azure_settings: azure.node_config(),
            world,
            record,
            traits: case.traits.clone(),
            azure,
            operator,
            apps: Vec::new(),
            faults: Vec::new(),
            is_busy: watch::Sender::new(true),
            commands: Arc::default(),
            nodes: Arc::default(),
            dir: tempfile::tempdir().unwrap(),
        };
        let hub = sim.world.enter(AZURE, || sim.azure.hub(&hub_name(STILL_HUB)));
        sim.call(AZURE, async move { hub.delete_identity(&device(DELETED), &IfMatch::Any).await.unwrap() });
        sim.apply_faults();
        sim.record.allow_changes(FLEET, FLEET_HUBS.start);
        sim.call(OPERATOR, load_directory(sim.operator.clone(), sim.azure.scope()));
        sim.start_callers();
        sim.start_apps();
        sim
    }

    pub fn has(&self, name: Trait) -> bool {
        self.traits.contains(&name)
    }

    pub fn take(&mut self, step: Step) {
        match step.kind.is_move() {
            true => self.start_move(step),
            false => self.start_fault(step),
        }
        self.pass(step.gap);
    }

    pub fn start_node(&mut self, index: usize) {
        let founders = [0, 1, 2].map(|node| format!("n{}={}:7401", node + 1, NODES[node])).join(",");
        let (ip, number, dir) = (NODES[index], index + 1, self.dir.path().join(index.to_string()));
        let text = format!(
            "data_dir = {dir:?}\nnode_name = \"n{number}\"\nbootstrap = \"{founders}\"\nlisten = \"{ip}:7400\"\n\
             peer_listen = \"{ip}:7401\"\nhttp_listen = \"{ip}:7402\"\n[checkpoint]\nseconds = 8\n{}",
            self.azure_settings
        );
        let config = Config::from_settings(Settings::from_toml(&text).unwrap()).unwrap();
        let (nodes, record) = (Arc::clone(&self.nodes), self.record.clone());
        self.world.spawn(ip, async move {
            let problem = match Node::start(config, Dependencies::default()).await.map(Arc::new) {
                Ok(node) => {
                    nodes.lock()[index] = Arc::downgrade(&node);
                    node.ended().await.to_string()
                }
                Err(error) => error.to_string(),
            };
            record.violate(Invariant::NothingFails, format!("n{number} stopped: {problem}"));
        });
    }

    /// Returns `None` while the node is down or starting.
    pub fn node(&self, index: usize) -> Option<Arc<Node>> {
        self.nodes.lock()[index].upgrade()
    }

    /// Returns the node that leads in the highest term.
    pub fn leader(&self) -> Option<usize> {
        let term = |index: usize| {
            let node = self.node(index)?;
            Some((self.world.enter(NODES[index], || node.raft().leading_term())?, index))
        };
        (0..3).filter_map(term).max().map(|(_, index)| index)
    }

    /// Returns the hub that DPS has assigned to each device of the fleet.
    pub fn true_hubs(&self) -> Vec<(Device, Option<Hub>)> {
        let records = self.world.enter(AZURE, || self.azure.running().assignments(SCOPE));
        let hub =
            |id: String| hub_number(records.iter().find(|record| record.device_id == id)?.hub.as_deref()?);
        FLEET.map(|device| (device, hub(device_id(device)))).collect()
    }

    /// Runs a task in a process, and waits for its result.
    pub fn call<T: Send + 'static>(
        &mut self,
        ip: IpAddr,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let task = self.world.spawn(ip, task.boxed());
        assert!(self.pass_until(2 * PATIENCE, |_| task.is_finished()), "a task at {ip} does not end");
        task.now_or_never().unwrap().unwrap()
    }

    pub fn pass(&mut self, time: Duration) {
        self.pass_until(time, |_| false);
    }

    /// Lets up to `limit` pass. Returns true as soon as `is_done` does.
    pub fn pass_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let deadline = self.world.now() + limit;
        while !is_done(self) {
            if self.world.now() >= deadline {
                return false;
            }
            self.end_due_faults();
            self.record.lock().now = self.world.now();
            self.world.step();
            let hubs = self.true_hubs().into_iter().filter_map(|(device, hub)| Some((device, hub?)));
            self.record.lock().known_hubs.extend(hubs);
        }
        true
    }
}

/// Like [`Sim::call`], before the nodes exist.
fn call<T: Send + 'static>(
    world: &mut World,
    ip: IpAddr,
    task: impl Future<Output = T> + Send + 'static,
) -> T {
    let task = world.spawn(ip, task.boxed());
    while !task.is_finished() {
        world.step();
    }
    task.now_or_never().unwrap().unwrap()
}

async fn start_azure(traits: Vec<Trait>) -> Azure {
    let azure = Azure::start_fleet(&load::hubs(), FLEET.len() as u64, BACK_OFF).await;
    let (dps, hub, prefix) = (DPS.to_owned(), hub_name(STILL_HUB), "still-".to_owned());
    let mut commands =
        vec![Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count: 2 }];
    if traits.contains(&Trait::SlowDps) {
        commands.push(Command::Latency { operation: "dps".to_owned(), ms: 300 });
    }
    if traits.contains(&Trait::Lags) {
        commands.push(Command::Lie { service: DPS.to_owned(), ms: 1_000 });
    }
    for command in commands {
        azure.running().command(command).await.unwrap();
    }
    azure
}

async fn load_directory(operator: Client, scope: v1::DesiredScope) {
    let hub = |name| v1::DesiredHub {
        name,
        tier: Some(v1::HubTier::S1.into()),
        units: Some(1),
        stamp: Some("s".to_owned()),
        ..Default::default()
    };
    let hubs = load::hubs().into_iter().map(hub).collect();
    let stamps = vec![v1::DesiredStamp { name: "s".to_owned(), ..Default::default() }];
    let desired = Some(v1::DesiredTopology { stamps, hubs, scopes: vec![scope], ..Default::default() });
    operator.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();

    let fleet = FLEET.map(|device| (device_id(device), FLEET_HUBS.start));
    let devices = fleet.chain([SLEEPER, DELETED].map(|id| (id.to_owned(), STILL_HUB)));
    let assignment = |(device_id, hub)| v1::DeviceAssignment {
        device_id,
        hub: hub_name(hub),
        scope: SCOPE.to_owned(),
        ..Default::default()
    };
    let items = devices.map(assignment).collect();
    operator.batch_assign(v1::BatchAssignRequest { items, ..Default::default() }).await.unwrap();
}
