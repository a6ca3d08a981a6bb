//! The processes of one case, and the passing of time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_client::{Client, Options};
use berth_emulator::Command;
use berth_server::config::{Config, Settings};
use berth_server::run::{Dependencies, Node};
use berth_sim::World;
use berth_tests::azure::Azure;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::watch;

use super::apps::App;
use super::case::{Case, Step, Trait, name};
use super::devices::start_azure;
use super::faults::Fault;
use super::record::{Invariant, Record};
use super::relays::ArmRelay;
use super::wire::Wire;
use crate::ledger::Ledger;

pub const NODES: [IpAddr; 3] = [ip(1), ip(2), ip(3)];
/// With regions, each app is beside the node of the same index.
pub const APPS: [IpAddr; 2] = [ip(11), ip(12)];
/// It also runs the callers. No fault affects it, so it sees both sides of a partition.
pub const OPERATOR: IpAddr = ip(20);
pub const AZURE: IpAddr = ip(30);

/// A step waits this long for its call to Azure, and then starts without it.
const AIM_MAX: Duration = Duration::from_secs(8);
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
    pub wire: Wire,
    /// The callers and the apps work until it is false.
    pub is_busy: watch::Sender<bool>,
    /// The operator's commands that have not ended hold a clone.
    pub commands: Arc<()>,
    pub ledger: Arc<Ledger>,
    pub nodes: Arc<Mutex<[Weak<Node>; 3]>>,
    azure_settings: String,
    pub arm_relay: ArmRelay,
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
        let dir = tempfile::tempdir().unwrap();
        let mut sim = Self {
            arm_relay: ArmRelay::new(dir.path(), azure.running().http_address().unwrap()),
            wire: Wire::default(),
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
            ledger: Arc::default(),
            nodes: Arc::default(),
            dir,
        };
        sim.apply_faults();
        sim.prepare_devices();
        sim.start_watcher();
        sim.start_chores();
        sim.start_callers();
        sim.start_apps();
        sim.start_twin_writer();
        sim
    }

    pub fn has(&self, name: Trait) -> bool {
        self.traits.contains(&name)
    }

    pub fn take_steps(&mut self, steps: &[Step]) {
        let lasting = steps.iter().rposition(|step| step.kind.breaks_one_node() && self.has(Trait::Lasting));
        for (index, step) in steps.iter().enumerate() {
            if let Some((call, count)) = step.at {
                let awaited = self.wire.count(call) + count;
                self.pass_until(AIM_MAX, |sim| sim.wire.count(call) >= awaited);
            }
            match step.kind.is_move() {
                true => self.start_move(*step, index == 0),
                false => self.start_fault(*step, lasting == Some(index)),
            }
            self.pass(step.gap);
        }
    }

    pub fn tell_azure(&self, command: Command) {
        self.world.enter(AZURE, || self.azure.running().command(command).now_or_never()).unwrap().unwrap();
    }

    pub fn start_node(&mut self, index: usize) {
        let founders = [0, 1, 2].map(|node| format!("n{}={}:7401", node + 1, NODES[node])).join(",");
        let (ip, number, dir) = (NODES[index], index + 1, self.dir.path().join(index.to_string()));
        let text = format!(
            "data_dir = {dir:?}\nnode_name = \"n{number}\"\nbootstrap = \"{founders}\"\nlisten = \"{ip}:7400\"\n\
             peer_listen = \"{ip}:7401\"\nhttp_listen = \"{ip}:7402\"\n[checkpoint]\nseconds = 8\n{}{}",
            self.azure_settings,
            self.arm_relay.settings(ip)
        );
        self.world.spawn(ip, self.arm_relay.clone().serve(ip));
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

    /// Returns the term that a node leads, as far as it knows.
    pub fn leading_term(&self, index: usize) -> Option<u64> {
        let node = self.node(index)?;
        self.world.enter(NODES[index], || node.raft().leading_term())
    }

    /// Returns the node that leads in the highest term.
    pub fn leader(&self) -> Option<usize> {
        (0..3).filter_map(|index| Some((self.leading_term(index)?, index))).max().map(|(_, index)| index)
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
            self.observe_wire();
            self.observe_devices();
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
