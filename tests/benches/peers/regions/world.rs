//! Three regions, each with a voter and a hub. Every connection to a node passes the delayed links.

use std::net::SocketAddr;
use std::time::Duration;

use berth_tests::azure::{self, Azure};
use berth_tests::process::{ClusterOptions, Network};
use tempfile::TempDir;

use crate::directory::Directory;
use crate::fleet;

pub const REGIONS: [&str; 3] = ["A", "B", "C"];
/// Two regions, and the milliseconds of a round trip between them.
const LINKS: [(usize, usize, u64); 3] = [(0, 1, 80), (0, 2, 150), (1, 2, 220)];
const DEVICES: u64 = 20 * fleet::HUBS;

pub struct RegionWorld {
    pub binary: String,
    pub dir: TempDir,
    azure: Azure,
    directory: Directory,
    network: Network,
    /// The node of each region.
    nodes: [usize; 3],
}

pub fn hub(region: usize) -> &'static str {
    fleet::hub(region as u64)
}

/// Returns the IDs of the devices at a region's hub.
pub fn devices(region: usize) -> Vec<String> {
    (0..DEVICES).filter(|device| fleet::hub(*device) == hub(region)).map(azure::device).collect()
}

impl RegionWorld {
    pub async fn start(binary: &str) -> Self {
        let hubs = Vec::from_iter((0..REGIONS.len()).map(|region| hub(region).to_owned()));
        let azure = Azure::start(&hubs, DEVICES).await;
        for (region, hub) in hubs.iter().enumerate() {
            azure.place_devices(devices(region).into_iter().map(|id| (id, hub.clone())).collect()).await;
        }

        let network = Network::default();
        let options = ClusterOptions {
            network: Some(network.clone()),
            proxies_clients: true,
            ..ClusterOptions::production()
        };
        let directory = Directory::with_options(binary, REGIONS.len(), options).await;
        directory.import_as(0..DEVICES, azure::device).await;
        // The leader's region is A.
        let leader = directory.cluster.leader().await;
        let nodes = [0, 1, 2].map(|region| (leader + region) % REGIONS.len());
        for (a, b, round_trip) in LINKS {
            network.delay(nodes[a], nodes[b], Duration::from_millis(round_trip));
        }
        Self {
            binary: binary.to_owned(),
            dir: tempfile::tempdir().unwrap(),
            azure,
            directory,
            network,
            nodes,
        }
    }

    /// Returns the address of all hubs. It has no delay, so an app must call only its own region's hub.
    pub fn emulator(&self) -> SocketAddr {
        self.azure.running().http_address().unwrap()
    }

    /// Returns the advertised address of a region's node. With another, a client would count that node twice.
    pub fn endpoint(&self, region: usize) -> SocketAddr {
        self.directory.cluster.nodes()[self.nodes[region]].advertised
    }

    /// Puts all clients in a region. Those of another region must have stopped.
    pub fn place_clients(&self, region: usize) {
        self.network.place_clients(self.nodes[region]);
    }

    pub async fn assert_leader_in_a(&self) {
        assert_eq!(self.directory.cluster.leader().await, self.nodes[0], "the leader has changed; run again");
    }
}
