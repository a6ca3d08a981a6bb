//! Two stamps with two S1 hubs each, one DPS, three nodes and a gateway. All quotas are Azure's.

use berth_client::Client;
use berth_emulator::Command;
use berth_proto::v1;
use berth_tests::azure::{Azure, DPS, SCOPE};
use berth_tests::process::{Cluster, ClusterOptions};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::relay::Relay;
use crate::gateway;
use crate::moves::dev::device_id;
use crate::moves::gateway::Gateway;
use crate::service::Service;

pub const HUBS: [&str; 4] = [
    "healthy-1.azure-devices.net",
    "healthy-2.azure-devices.net",
    "sick-1.azure-devices.net",
    "sick-2.azure-devices.net",
];
/// Indexes into [`HUBS`].
pub const SICK: [usize; 2] = [2, 3];
/// The directory maps this many devices to each hub.
const MAPPED: usize = 1_000;
/// Azure has this many of them. The others are missing from their hub and from DPS.
pub const PRESENT: usize = 100;

pub struct StampWorld {
    /// `berth gateway`, and a loop on `Follow`.
    pub sides: [Gateway; 2],
    /// The nodes and the gateway reach the sick hubs through it.
    pub relay: Relay,
    azure: Azure,
    _cluster: Cluster,
    _dir: TempDir,
}

/// Returns a hub's `nth` device.
pub fn device(hub: usize, nth: usize) -> usize {
    assert!(nth < MAPPED, "a hub has no device {nth}");
    hub * MAPPED + nth
}

impl StampWorld {
    pub async fn start(binary: &str) -> Self {
        let azure = Azure::start_with(berth_tests::azure::emulator(&HUBS).bearer("app")).await;
        let emulator = azure.running().http_address().unwrap();
        let relay = Relay::start(emulator).await;
        let mut hubs = HUBS.map(|hub| (hub, emulator));
        // Without its factor, a node assumes Azure's quotas.
        let config = azure.node_config();
        let mut config =
            Vec::from_iter(config.lines().filter(|line| !line.starts_with("quota_factor"))).join("\n");
        for hub in SICK {
            hubs[hub].1 = relay.address;
            let entry = |address| format!("{:?} = \"{address}\"", HUBS[hub]);
            assert!(config.contains(&entry(emulator)), "{config}");
            config = config.replace(&entry(emulator), &entry(relay.address));
        }

        let cluster = Cluster::start(
            binary,
            3,
            ClusterOptions { extra_config: config, ..ClusterOptions::production() },
        );
        cluster.wait_all_ready().await;
        let endpoints = Vec::from_iter(cluster.endpoints().iter().map(ToString::to_string));
        let client = Client::connect(&endpoints, berth_client::Options::default()).unwrap();
        client
            .apply(v1::ApplyRequest { desired: Some(topology(&azure)), ..Default::default() })
            .await
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        import(&cluster, &dir);

        let (process, service) =
            gateway::start(binary, dir.path(), &hubs, &["--endpoints", &endpoints.join(",")]).await;
        let sides = [
            Gateway::Berth { service, _process: process },
            Gateway::Follow { client, azure: Service::new(&emulator.to_string(), "Bearer app") },
        ];
        let world = Self { sides, relay, azure, _cluster: cluster, _dir: dir };
        for (hub, host) in HUBS.into_iter().enumerate() {
            let first = device(hub, 0);
            world.control(json!({
                "command": "seed", "dps": DPS, "hub": host, "prefix": "meter-", "first": first, "count": PRESENT
            })).await;
        }
        world.control(json!({ "command": "throttle", "enabled": true, "factor": 1 })).await;
        world
    }

    async fn control(&self, command: Value) {
        self.azure.running().command(serde_json::from_value::<Command>(command).unwrap()).await.unwrap();
    }

    /// Makes a hub answer the next `count` calls of an operation with 429.
    pub async fn throttle(&self, hub: usize, operation: &str, count: u32) {
        let fault = json!({ "operation": operation, "host": HUBS[hub], "status": 429, "count": count });
        self.control(json!({ "command": "fail_next", "fault": fault })).await;
    }

    pub async fn move_without_berth(&self, device: usize, hub: usize) {
        let id = device_id(device);
        self.control(json!({ "command": "place", "dps": DPS, "registration_id": id, "hub": HUBS[hub] }))
            .await;
    }

    /// Returns how often Azure has answered an operation with a status.
    pub fn answers(&self, operation: &'static str, status: u16) -> usize {
        self.azure.running().calls().get(&(operation, status)).map_or(0, |count| *count as usize)
    }
}

fn topology(azure: &Azure) -> v1::DesiredTopology {
    let stamps = ["healthy", "sick"].map(str::to_owned);
    let hubs = HUBS.into_iter().enumerate().map(|(hub, host)| v1::DesiredHub {
        name: host.to_owned(),
        stamp: Some(stamps[usize::from(SICK.contains(&hub))].clone()),
        tier: Some(v1::HubTier::S1.into()),
        units: Some(1),
        ..Default::default()
    });
    v1::DesiredTopology {
        hubs: hubs.collect(),
        stamps: stamps.map(|name| v1::DesiredStamp { name, ..Default::default() }).into(),
        scopes: vec![azure.scope()],
        ..Default::default()
    }
}

fn import(cluster: &Cluster, dir: &TempDir) {
    let mut text = "device_id,registration_id,hub,scope\n".to_owned();
    for (hub, host) in HUBS.into_iter().enumerate() {
        for id in (0..MAPPED).map(|nth| device_id(device(hub, nth))) {
            text += &format!("{id},{id},{host},{SCOPE}\n");
        }
    }
    let file = dir.path().join("devices.csv");
    std::fs::write(&file, text).unwrap();
    let output = tokio::task::block_in_place(|| cluster.cli(0).run_args(&["import", file.to_str().unwrap()]));
    assert_eq!(output.code, Some(0), "{output:?}");
}
