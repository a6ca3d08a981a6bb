//! Cuts the power of all nodes at once under load. Unlike a kill, a cut discards unsynced writes.
//!
//! Half of the rounds use a small directory, whose checkpoints are rewrites. The others use a large one, which
//! also gets in-place checkpoints. Each half continues until a cut has interrupted its kind of checkpoint.
#![cfg(target_os = "linux")]

mod disk;

use std::ops::Range;
use std::time::Instant;

use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_tests::load::{Caller, Load, read_at};
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, binary, random_sleep, rounds, seed};
use crate::durability::crash::{ACCEPTED_MIN, finish_and_verify};
use disk::Disk;

const NODES: Range<usize> = 0..3;
const LOG_FILTER: &str = "warn,openraft=error,berth::audit=off,berth_server=info,berth_store=debug";
// The log messages at the start and the end of a checkpoint.
const REWRITE: &str = "writing all pages";
const IN_PLACE: &str = "writing the changed pages";
const COMPLETED: &str = "completed a checkpoint";
const EXTRA_ROUNDS_MAX: u32 = 20;
/// With 128-byte IDs, these devices exceed the 16 MiB up to which checkpoints are always rewrites.
const LARGE_DEVICES: usize = 125_000;
const BATCH: usize = 5_000;
/// Above the devices of the load.
const FIRST_MARKER: u32 = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_power_cuts() {
    let Some(disks) = create_disks() else { return };
    let seed = seed();
    let started = Instant::now();
    let mut scenario = Scenario::start(disks, seed).await;
    scenario.run_rounds(REWRITE).await;
    enlarge_directory(&scenario.cluster).await;
    scenario.run_rounds(IN_PLACE).await;
    let label = format!(
        "{} power cuts interrupted {} rewrites and {} in-place checkpoints in {:.1?}",
        scenario.cuts,
        scenario.hits(REWRITE),
        scenario.hits(IN_PLACE),
        started.elapsed()
    );
    finish_and_verify(&scenario.cluster, scenario.load, &label, seed).await;
}

/// Returns `None` to skip the test, unless `BERTH_MOUNTS` is set.
fn create_disks() -> Option<Vec<Disk>> {
    let disks: Result<_, _> = NODES.map(|_| Disk::create()).collect();
    if let Err(error) = &disks {
        let required = std::env::var_os("BERTH_MOUNTS").is_some_and(|set| !set.is_empty());
        assert!(!required, "BERTH_MOUNTS is set, but {error}");
        println!("SKIPPED: {error}");
    }
    disks.ok()
}

struct Scenario {
    load: Load,
    cluster: Cluster,
    /// Dropped after the nodes.
    disks: Vec<Disk>,
    caller: Caller,
    random: StdRng,
    /// Devices whose creation was acknowledged. No later write to them can hide a loss.
    markers: Range<u32>,
    cuts: u32,
    /// The kind of each interrupted checkpoint.
    interrupted: Vec<&'static str>,
}

impl Scenario {
    async fn start(disks: Vec<Disk>, seed: u64) -> Self {
        let options = ClusterOptions {
            // With a rate limit, most cuts would interrupt a sleep instead of a write or a sync.
            checkpoint_mib_per_second: 0,
            data_dirs: disks.iter().map(|disk| disk.path("data")).collect(),
            environment: vec![("BERTH_LOG".to_owned(), LOG_FILTER.to_owned())],
            ..ClusterOptions::default()
        };
        let cluster = Cluster::start(binary(), NODES.len(), options);
        cluster.wait_all_ready().await;
        Self {
            load: Load::start(cluster.endpoints(), seed).await,
            caller: Caller::new(&cluster.endpoints()),
            cluster,
            disks,
            random: StdRng::seed_from_u64(seed),
            markers: FIRST_MARKER..FIRST_MARKER,
            cuts: 0,
            interrupted: Vec::new(),
        }
    }

    fn hits(&self, kind: &str) -> usize {
        self.interrupted.iter().filter(|interrupted| **interrupted == kind).count()
    }

    async fn run_rounds(&mut self, kind: &str) {
        let (planned, earlier_hits) = (rounds().div_ceil(2), self.hits(kind));
        for round in 0..planned + EXTRA_ROUNDS_MAX {
            // The limit varies from 1 to 512 ms, so that cuts reach every step of short and long checkpoints.
            self.write_until_checkpoint(kind, 0..1 << (round % 10)).await;
            self.cut_power();
            if self.random.random_ratio(1, 4) {
                // Interrupt the recovery too.
                random_sleep(&mut self.random, 0..400).await;
                self.cut_power();
            }
            self.assert_recovers().await;
            if round + 1 >= planned && self.hits(kind) > earlier_hits {
                return;
            }
        }
        panic!("no cut happened while a node was {kind}");
    }

    /// Writes markers until the load has made progress, a checkpoint has begun, and a delay has passed.
    async fn write_until_checkpoint(&mut self, kind: &str, delay_ms: Range<u64>) {
        let accepted = self.load.accepted() + ACCEPTED_MIN;
        let trigger = async {
            let is_writing = |node| running_checkpoint(&self.cluster, node) == Some(kind);
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while self.load.accepted() < accepted || !NODES.into_iter().any(is_writing) {
                assert!(Instant::now() < deadline, "the load stalled, or no node began {kind}");
                random_sleep(&mut self.random, 1..3).await;
            }
            random_sleep(&mut self.random, delay_ms).await;
        };
        let write_markers = async {
            loop {
                common::write(&self.cluster, &self.caller, &[(self.markers.end, 0)]).await;
                self.markers.end += 1;
            }
        };
        tokio::select! {
            () = trigger => {}
            () = write_markers => {}
        }
    }

    /// Cuts the power of all nodes, then starts them again.
    fn cut_power(&mut self) {
        let running: Vec<_> = NODES.map(|node| running_checkpoint(&self.cluster, node)).collect();
        self.disks.iter().for_each(Disk::power_off);
        NODES.for_each(|node| self.cluster.kill(node));
        self.cuts += 1;
        for node in NODES {
            if running[node] == running_checkpoint(&self.cluster, node) {
                self.interrupted.extend(running[node]);
            }
            self.disks[node].power_on();
            self.cluster.clear_log(node);
        }
        NODES.for_each(|node| self.cluster.spawn(node));
    }

    async fn assert_recovers(&mut self) {
        let failure = format!("data lost in power cut {}", self.cuts);
        let markers: Vec<u32> = self.markers.clone().collect();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        for node in NODES {
            while !self.cluster.is_healthy(node, Health::Read).await {
                let all_running = NODES.into_iter().all(|node| self.cluster.is_running(node));
                assert!(all_running, "{failure}: a node refused to start");
                assert!(Instant::now() < deadline, "n{} did not become ready", node + 1);
                random_sleep(&mut self.random, 10..20).await;
            }
            for batch in markers.chunks(BATCH) {
                let response = eventually(|| self.caller.look_up(node, batch, read_at::linearizable())).await;
                let lost = response.expect("no response").1.iter().filter(|seen| seen.is_none()).count();
                assert!(lost == 0, "{failure}: n{} lacks {lost} acknowledged writes", node + 1);
            }
        }
    }
}

/// Returns the kind of checkpoint that the node is writing.
fn running_checkpoint(cluster: &Cluster, node: usize) -> Option<&'static str> {
    let log = cluster.log(node);
    [REWRITE, IN_PLACE].into_iter().find(|kind| log.rfind(kind) > log.rfind(COMPLETED))
}

async fn enlarge_directory(cluster: &Cluster) {
    let assignment = |number| v1::DeviceAssignment {
        device_id: format!("{number:0>128}"),
        hub: "hub-0.example.net".to_owned(),
        ..Default::default()
    };
    let client = DeviceServiceClient::new(cluster.long_timeout_channel(cluster.leader().await));
    for first in (0..LARGE_DEVICES).step_by(BATCH) {
        let request = v1::BatchAssignRequest {
            request_id: uuid::Uuid::now_v7().to_string(),
            reason: "load".to_owned(),
            items: (first..first + BATCH).map(assignment).collect(),
            ..Default::default()
        };
        let done = eventually(|| async { client.clone().batch_assign(request.clone()).await.ok() });
        assert!(done.await.is_some(), "the batch was not accepted");
    }
}
