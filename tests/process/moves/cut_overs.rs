//! Kills leaders during cut-overs. Each wave must flip once, the outcomes must add up to the population, and
//! each lookup must return the hub that matches its epoch.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use berth_proto::convert::pack_ids;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_tests::load::Load;
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Status;
use tonic::transport::Channel;

use crate::common::{self, binary, seed};
use crate::durability::crash::finish_and_verify;

/// The source and the target.
pub const HUBS: [&str; 2] = ["old.azure-devices.net", "new.azure-devices.net"];
/// Default population size. `BERTH_MOVED` overrides it.
const DEVICES: u64 = 50_000;
/// Devices that the monitor looks up.
const WATCHED: u64 = 200;
/// Minimum successful batch lookups. It is low because a node is down most of the time.
const LOOKUPS_MIN: u64 = 20;
/// Without a pause, the monitor takes a core from the nodes under test.
const LOOKUP_PAUSE: Duration = Duration::from_millis(40);
const KILLS_PER_ROUND: u32 = 3;
const MOVES_BETWEEN_KILLS: u64 = 20;
/// Cut-over and rollback rounds with a paused follower.
const ROUNDS: u32 = 8;
/// Kills for each migration before further kills become random.
const KILLS_MIN: u32 = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_overs_survive_leader_kills() {
    let seed = seed();
    let devices = std::env::var("BERTH_MOVED").ok().and_then(|n| n.parse().ok()).unwrap_or(DEVICES);
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    populate(&cluster, devices).await;
    let watched = (0..WATCHED).map(|no| device(no * devices / WATCHED)).collect();
    let monitor = LookupMonitor::start(&cluster, watched, true);
    let mut kills = 0;

    // Move to the target, move back in waves, then move again and roll back.
    for (index, scenario) in
        [CutOverScenario::OneWave, CutOverScenario::ThreeWaves, CutOverScenario::RolledBack]
            .into_iter()
            .enumerate()
    {
        let name = format!("migrations/{}", index + 1);
        create(&cluster, index, scenario).await;
        let migration = run_with_leader_kills(&mut cluster, &mut random, &name, scenario, &mut kills).await;
        let outcomes = migration.outcomes.unwrap();
        let sum = outcomes.settled
            + outcomes.stragglers
            + outcomes.diverted
            + outcomes.changed_elsewhere
            + outcomes.removed
            + outcomes.cancelled
            + outcomes.rolled_back;
        assert_eq!((migration.population, sum), (devices, devices), "{outcomes:?}, seed {seed}");
        let finished =
            if scenario == CutOverScenario::RolledBack { outcomes.rolled_back } else { outcomes.settled };
        assert_eq!(finished, devices, "{outcomes:?}, seed {seed}");
        let flips: Vec<u32> = migration.waves.iter().map(|wave| wave.flips).collect();
        let expected = if scenario == CutOverScenario::RolledBack { 2 } else { 1 };
        assert!(
            flips.iter().all(|flips| *flips == expected),
            "each wave is moved once: {flips:?}, seed {seed}"
        );
    }
    for index in 0..3 {
        cluster.wait_ready(index, Health::Read).await;
    }
    let lookups = monitor.stop().await;
    let digest = cluster.assert_equal_digests().await;
    for index in 0..3 {
        cluster.recount(index).await;
    }
    assert!(lookups > LOOKUPS_MIN, "too few lookups: {lookups}, seed {seed}");
    println!(
        "3 migrations of {devices} devices, {kills} kills, {lookups} batches looked up, digest {digest}, seed {seed}"
    );
}

/// Kills leaders under a load of writes, lookups, cut-overs and rollbacks. Each flip must affect exactly its
/// members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_with_migrations_are_linearizable() {
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let load = Load::start_with_cut_overs(cluster.endpoints(), seed).await;
    let kills = KILLS_PER_ROUND * common::rounds();
    for kill in 0..kills {
        let before = load.moves();
        let progress = eventually(|| {
            let done = load.moves() >= before + MOVES_BETWEEN_KILLS;
            async move { done.then_some(()) }
        });
        assert!(
            progress.await.is_some(),
            "cut-overs stalled after kill {kill}, seed {seed}\n{}",
            cluster.logs()
        );
        common::random_sleep(&mut random, 0..100).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.spawn(leader);
        cluster.wait_ready(leader, Health::Read).await;
    }
    let moves = load.moves();
    let label = format!("{moves} cut-overs and rollbacks, {kills} kills");
    finish_and_verify(&cluster, load, &label, seed).await;
}

/// A paused follower misses a cut-over or rollback. A lookup queued at that follower must return the new hub.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookup_after_flip_never_returns_old_hub() {
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    populate(&cluster, WATCHED).await;
    let request =
        v1::BatchLookupRequest { device_ids: (0..WATCHED).map(device).collect(), ..Default::default() };
    let mut responses = 0;
    for round in 1..=ROUNDS {
        let name = format!("migrations/{round}");
        create(&cluster, 0, CutOverScenario::RolledBack).await;
        wait_for_phase(&cluster, &name, v1::MigrationPhase::Staged).await;
        for (nth, hub) in [HUBS[1], HUBS[0]].into_iter().enumerate() {
            let leader = cluster.leader().await;
            let follower = (leader + 1 + nth) % 3;
            let mut client = LookupServiceClient::new(cluster.long_timeout_channel(follower));
            // Connect before the pause, so that the lookup waits in the follower's socket.
            let found = eventually(|| {
                let (mut client, request) = (client.clone(), request.clone());
                async move { client.batch_lookup(request).await.ok() }
            });
            assert!(found.await.is_some(), "{}", cluster.logs());
            cluster.pause(follower);
            let mut migrations = MigrationServiceClient::new(cluster.long_timeout_channel(leader));
            if nth == 0 {
                let start = v1::StartMigrationRequest { name: name.clone(), ..Default::default() };
                migrations.start_migration(start).await.unwrap();
            } else {
                let rollback = v1::RollBackMigrationRequest { name: name.clone(), ..Default::default() };
                migrations.roll_back_migration(rollback).await.unwrap();
            }
            let request = request.clone();
            let waiting = tokio::spawn(async move { client.batch_lookup(request).await });
            common::random_sleep(&mut random, 5..60).await;
            cluster.resume(follower);
            let Ok(response) = waiting.await.unwrap() else { continue };
            responses += 1;
            let response = response.into_inner();
            for number in &response.hub_numbers {
                let actual = response.hubs[*number as usize - 1].hub.as_str();
                assert_eq!(actual, hub, "a lookup returned the old hub, seed {seed}");
            }
        }
        wait_for_phase(&cluster, &name, v1::MigrationPhase::RolledBack).await;
    }
    assert!(responses > ROUNDS, "too few responses: {responses}, seed {seed}");
}

/// Waits until a manual migration reaches `phase`. Stages it if necessary.
async fn wait_for_phase(cluster: &Cluster, name: &str, phase: v1::MigrationPhase) {
    let reached = eventually(|| async {
        let migration = get_migration(cluster, name).await?;
        if migration.phase() == v1::MigrationPhase::Planned {
            advance(cluster, name, v1::MigrationPhase::Planned, CutOverScenario::RolledBack).await;
        }
        (migration.phase() == phase).then_some(())
    });
    assert!(reached.await.is_some(), "{name} did not reach {phase:?}\n{}", cluster.logs());
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CutOverScenario {
    OneWave,
    ThreeWaves,
    /// One wave, started manually and then rolled back.
    RolledBack,
}

async fn populate(cluster: &Cluster, devices: u64) {
    let hub = |name: &str, stamp: &str| v1::DesiredHub {
        name: name.to_owned(),
        stamp: Some(stamp.to_owned()),
        ..Default::default()
    };
    let stamp = |name: &str| v1::DesiredStamp { name: name.to_owned(), ..Default::default() };
    let desired = v1::DesiredTopology {
        stamps: vec![stamp("old"), stamp("new")],
        hubs: vec![hub(HUBS[0], "old"), hub(HUBS[1], "new")],
        ..Default::default()
    };
    let ids: Vec<String> = (0..devices).map(device).collect();
    fill(cluster, desired, "", &ids).await;
}

/// Applies the topology and assigns the devices to the first hub.
pub async fn fill(cluster: &Cluster, desired: v1::DesiredTopology, scope: &str, ids: &[String]) {
    let request = v1::ApplyRequest { request_id: request_id(), desired: Some(desired), ..Default::default() };
    write_to_leader(cluster, async |channel| {
        TopologyServiceClient::new(channel).apply(request.clone()).await
    })
    .await;
    for ids in ids.chunks(10_000) {
        let packed = v1::PackedAssignment {
            hub: HUBS[0].to_owned(),
            scope: scope.to_owned(),
            packed_device_ids: pack_ids(ids),
            ..Default::default()
        };
        let request =
            v1::BatchAssignRequest { request_id: request_id(), packed: vec![packed], ..Default::default() };
        write_to_leader(cluster, async |channel| {
            DeviceServiceClient::new(channel).batch_assign(request.clone()).await
        })
        .await;
    }
}

/// Retries a write on the current leader. The write must have a request ID.
async fn write_to_leader<T>(cluster: &Cluster, write: impl AsyncFn(Channel) -> Result<T, Status>) -> T {
    let last = RefCell::new(None);
    let written = eventually(|| async {
        let leader = cluster.leader().await;
        let response = write(cluster.long_timeout_channel(leader)).await;
        response.map_err(|status| last.replace(Some(status))).ok()
    });
    written
        .await
        .unwrap_or_else(|| panic!("no leader accepted the write: {:?}\n{}", last.take(), cluster.logs()))
}

fn request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}

fn device(no: u64) -> String {
    format!("device-{no:07}")
}

/// Creates a cut-over of all devices from hub `index % 2` to the other hub.
async fn create(cluster: &Cluster, index: usize, scenario: CutOverScenario) {
    let size = |size| v1::WaveSize { size: Some(size) };
    let rest = size(v1::wave_size::Size::Rest(v1::WaveRest {}));
    let waves = match scenario {
        CutOverScenario::OneWave | CutOverScenario::RolledBack => vec![rest],
        CutOverScenario::ThreeWaves => {
            let share = v1::wave_size::Size::BasisPoints(2_000);
            vec![size(v1::wave_size::Size::Devices(1_000)), size(share), rest]
        }
    };
    let selector = v1::DeviceSelector { hub: HUBS[index % 2].to_owned(), ..Default::default() };
    let place = v1::migration_place::Place::Hub(HUBS[(index + 1) % 2].to_owned());
    let spec = v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver as i32,
        population: Some(v1::migration_spec::Population::Selector(selector)),
        target: Some(v1::MigrationPlace { place: Some(place) }),
        waves,
        automatic: scenario != CutOverScenario::RolledBack,
        ..Default::default()
    };
    create_migration(cluster, spec).await;
}

pub async fn create_migration(cluster: &Cluster, spec: v1::MigrationSpec) {
    let request =
        v1::CreateMigrationRequest { request_id: request_id(), spec: Some(spec), ..Default::default() };
    write_to_leader(cluster, async |channel| {
        MigrationServiceClient::new(channel).create_migration(request.clone()).await
    })
    .await;
}

/// Returns `None` if the call fails.
pub async fn get_migration(cluster: &Cluster, name: &str) -> Option<v1::Migration> {
    let leader = cluster.leader().await;
    let mut client = MigrationServiceClient::new(cluster.channel(leader));
    let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
    client.get_migration(request).await.ok()?.into_inner().migration
}

/// Drives a migration to its end while killing leaders.
async fn run_with_leader_kills(
    cluster: &mut Cluster,
    random: &mut StdRng,
    name: &str,
    scenario: CutOverScenario,
    kills: &mut u32,
) -> v1::Migration {
    let (mut migration_kills, started) = (0, std::time::Instant::now());
    loop {
        assert!(
            started.elapsed() < WAIT_TIMEOUT * 4,
            "{:?}\n{}",
            get_migration(cluster, name).await,
            cluster.logs()
        );
        let Some(migration) = get_migration(cluster, name).await else { continue };
        use v1::MigrationPhase::{Completed, RolledBack};
        match migration.phase() {
            Completed | RolledBack => {
                let expected = if scenario == CutOverScenario::RolledBack { RolledBack } else { Completed };
                assert_eq!(migration.phase(), expected);
                return migration;
            }
            phase => advance(cluster, name, phase, scenario).await,
        }
        // Random timing covers every phase over many runs.
        if migration_kills < KILLS_MIN || random.random_bool(0.2) {
            common::random_sleep(random, 0..400).await;
            let leader = cluster.leader().await;
            cluster.kill(leader);
            cluster.spawn(leader);
            migration_kills += 1;
            *kills += 1;
        }
    }
}

/// Sends the next operator command of the scenario. Ignores errors, because the caller polls the phase and
/// retries.
async fn advance(cluster: &Cluster, name: &str, phase: v1::MigrationPhase, scenario: CutOverScenario) {
    let leader = cluster.leader().await;
    let mut client = MigrationServiceClient::new(cluster.channel(leader));
    let name = name.to_owned();
    match phase {
        v1::MigrationPhase::Settling if scenario != CutOverScenario::RolledBack => {
            // Fails until all members have settled.
            let _ =
                client.complete_migration(v1::CompleteMigrationRequest { name, ..Default::default() }).await;
        }
        _ if scenario != CutOverScenario::RolledBack => {}
        v1::MigrationPhase::Planned => {
            let start = v1::StageMigrationStart { name, ..Default::default() };
            let message = Some(v1::stage_migration_request::Message::Start(start));
            let messages = futures_util::stream::iter([v1::StageMigrationRequest { message }]);
            let _ = client.stage_migration(messages).await;
        }
        v1::MigrationPhase::Staged => {
            let _ = client.start_migration(v1::StartMigrationRequest { name, ..Default::default() }).await;
        }
        v1::MigrationPhase::Settling => {
            let request = v1::RollBackMigrationRequest { name, ..Default::default() };
            let _ = client.roll_back_migration(request).await;
        }
        _ => {}
    }
}

/// Continuously looks up devices on all nodes and checks the results.
pub struct LookupMonitor {
    stopped: Arc<AtomicBool>,
    lookups: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl LookupMonitor {
    /// The devices must start on the first hub. With `is_atomic`, they must also move together.
    pub fn start(cluster: &Cluster, ids: Vec<String>, is_atomic: bool) -> Self {
        let (stopped, lookups) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let channels: Vec<Channel> = (0..3).map(|index| cluster.channel(index)).collect();
        let (stop_flag, counter) = (Arc::clone(&stopped), Arc::clone(&lookups));
        let task = tokio::spawn(async move {
            let mut last_epochs: BTreeMap<usize, u64> = BTreeMap::new();
            let mut initial_epochs = None;
            for index in (0..3).cycle() {
                if stop_flag.load(Ordering::Relaxed) {
                    return;
                }
                let mut client = LookupServiceClient::new(channels[index].clone());
                let request = v1::BatchLookupRequest { device_ids: ids.clone(), ..Default::default() };
                // A failed call also pauses. Otherwise this task would keep a failed test from ending.
                tokio::time::sleep(LOOKUP_PAUSE).await;
                // The node may be restarting.
                let Ok(response) = client.batch_lookup(request).await else { continue };
                let moves = check_mappings(&response.into_inner(), &mut last_epochs, &mut initial_epochs);
                if is_atomic {
                    assert_atomic(&moves);
                }
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { stopped, lookups, task }
    }

    /// Stops the monitor and returns the number of batch lookups.
    pub async fn stop(self) -> u64 {
        self.stopped.store(true, Ordering::Relaxed);
        self.task.await.expect("a lookup returned a wrong result");
        self.lookups.load(Ordering::Relaxed)
    }
}

/// Asserts that epochs never decrease and that the hub alternates with each epoch. Returns each device's
/// number of moves.
fn check_mappings(
    response: &v1::BatchLookupResponse,
    last_epochs: &mut BTreeMap<usize, u64>,
    initial_epochs: &mut Option<Vec<u64>>,
) -> Vec<u64> {
    let initial_epochs = initial_epochs.get_or_insert_with(|| response.epochs.clone());
    for (index, (epoch, initial)) in response.epochs.iter().zip(initial_epochs.iter()).enumerate() {
        let before = last_epochs.entry(index).or_insert(*initial);
        assert!(*epoch >= *before, "device {index} went from epoch {before} back to {epoch}");
        *before = *epoch;
        let side = usize::try_from((epoch - initial) % 2).unwrap();
        let hub = response.hubs[response.hub_numbers[index] as usize - 1].hub.as_str();
        assert_eq!(hub, HUBS[side], "device {index}, moved {} times", epoch - initial);
    }
    response.epochs.iter().zip(initial_epochs.iter()).map(|(epoch, initial)| epoch - initial).collect()
}

/// Asserts that all devices have moved equally often, except during the second migration, which has several
/// waves.
fn assert_atomic(moves: &[u64]) {
    let (min, max) = (moves.iter().min().unwrap(), moves.iter().max().unwrap());
    assert!(max - min <= 1 && (min == max || *max == 2), "partial cut-over: {min} to {max} moves");
}
