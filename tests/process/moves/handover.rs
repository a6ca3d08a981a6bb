//! Kills leaders during handovers and cut-overs against the Azure emulator.
//!
//! The migration must complete with all members settled. No enrollment may be written more often than there
//! were leaders. Lookups must return the source until the device arrives or the cut-over happens.

use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_emulator::Command;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_tests::azure::{Azure, SCOPE, device};
use berth_tests::load::{self, Load};
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, binary, seed};
use crate::durability::crash::finish_and_verify;
use crate::moves::cut_overs::{HUBS, LookupMonitor, create_migration, fill, get_migration};

/// Default population size. `BERTH_HANDED_OVER` overrides it.
const DEVICES: u64 = 1_500;
const FIRST_WAVE_DIVISOR: u64 = 20;
/// Limit for the shortest time from a kill to the next enrollment update. The election, the new leader's
/// fence delay and its first reads take about 3 s on an idle machine, and twice that on a busy one.
const SHORTEST_STALL_MAX: Duration = Duration::from_secs(10);
/// Maximum time that the next kill waits for an enrollment update.
const STALL_WAIT_MAX: Duration = Duration::from_secs(20);
const KILLS_MIN: u32 = 1;
/// Limits the kills. On a busy machine, a migration makes no progress while its leaders keep dying.
const DEVICES_PER_KILL: u64 = 125;
/// A new leader does not write to Azure in its first seconds. Populations above the default get a longer
/// interval, so that they can finish.
const KILL_INTERVAL_MS: std::ops::Range<u64> = 5_000..8_000;
const LARGE_KILL_INTERVAL_MS: std::ops::Range<u64> = 9_500..10_500;
/// The source hub is down in every third interval. Registrations fail during an outage, and devices back off.
const OUTAGE_PERIOD: u32 = 3;
/// Maximum devices to monitor. They must fit in one batch lookup.
const WATCHED_MAX: u64 = 5_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_survives_leader_kills() {
    migrate_with_leader_kills(v1::MigrationMode::Handover).await;
}

/// Once nearly all enrollments are updated, the source hub has intermittent outages. They make the devices
/// register again, which succeeds once DPS can reach that hub.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn azure_cut_over_survives_leader_kills() {
    migrate_with_leader_kills(v1::MigrationMode::CutOver).await;
}

async fn migrate_with_leader_kills(mode: v1::MigrationMode) {
    let is_cut_over = mode == v1::MigrationMode::CutOver;
    let seed = seed();
    let devices = std::env::var("BERTH_HANDED_OVER").ok().and_then(|n| n.parse().ok()).unwrap_or(DEVICES);
    let mut random = StdRng::seed_from_u64(seed);
    let azure = Azure::start(&HUBS.map(str::to_owned), devices).await;
    let mut cluster = Cluster::start(
        binary(),
        3,
        ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::default() },
    );
    cluster.wait_all_ready().await;
    populate(&cluster, &azure, devices).await;
    let watched = devices.min(WATCHED_MAX);
    let monitor = LookupMonitor::start(
        &cluster,
        (0..watched).map(|no| device(no * devices / watched)).collect(),
        is_cut_over,
    );
    let interval_ms = if devices > DEVICES { LARGE_KILL_INTERVAL_MS } else { KILL_INTERVAL_MS };
    let timeout = WAIT_TIMEOUT * 2 + Duration::from_millis(devices * 20);
    create(&cluster, mode, devices).await;
    let first_wave = if is_cut_over { 0 } else { devices / FIRST_WAVE_DIVISOR };
    // Updates that a kill interrupted are retried only after most other members have arrived.
    let nearly_all = devices - devices / 100;
    let mut outages = 0;

    let (mut kills, started) = (0, Instant::now());
    let mut stalls = StallTracker::default();
    let mut next_kill = None;
    let mut settled = 0;
    let mut progressed_at = started;
    let migration = loop {
        let migration = get_migration(&cluster, "migrations/1").await;
        // A busy machine slows the move. Only a move that confirms no further member has failed.
        if let Some(members) = migration.as_ref().and_then(|migration| migration.members)
            && members.settled > settled
        {
            settled = members.settled;
            progressed_at = Instant::now();
        }
        assert!(progressed_at.elapsed() < timeout, "{migration:?}\n{}", cluster.logs());
        match migration {
            Some(migration) if migration.phase() == v1::MigrationPhase::Completed => break migration,
            // Skip the rollback window of an automatic cut-over.
            Some(migration) if is_cut_over && migration.phase() == v1::MigrationPhase::Settling => {
                complete(&cluster).await;
            }
            _ => {}
        }
        let written = enrollment_writes(&azure).await.0;
        stalls.observe(written);
        // Kill first during the second wave. After the first wave, the migration waits and has nothing to
        // write.
        let has_pending_updates = (first_wave + 1..nearly_all).contains(&written);
        // Delay the next kill until the current stall has been measured.
        if next_kill.map_or(has_pending_updates, |at| Instant::now() >= at && !stalls.is_waiting()) {
            if u64::from(kills) < devices.div_ceil(DEVICES_PER_KILL) {
                let leader = cluster.leader().await;
                cluster.kill(leader);
                if has_pending_updates {
                    stalls.begin(enrollment_writes(&azure).await.0);
                }
                cluster.spawn(leader);
                kills += 1;
            }
            if is_cut_over && written >= nearly_all {
                outages += 1;
                let outage =
                    Command::Outage { service: HUBS[0].to_owned(), out: outages % OUTAGE_PERIOD == 1 };
                azure.running().command(outage).await.unwrap();
            }
            next_kill =
                Some(Instant::now() + Duration::from_millis(random.random_range(interval_ms.clone())));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let elapsed = started.elapsed();
    let outcomes = migration.outcomes.unwrap();
    assert_eq!((migration.population, outcomes.settled), (devices, devices), "{outcomes:?}, seed {seed}");
    assert!(kills >= KILLS_MIN, "too few kills: {kills} in {elapsed:?}, seed {seed}");
    assert!(
        stalls.durations.iter().any(|stall| *stall <= SHORTEST_STALL_MAX),
        "enrollment updates stalled for {:.1?} after kills, seed {seed}",
        stalls.durations
    );
    azure.wait_until(|status| status["hubs"][1]["connected"] == devices).await;
    let (written, max_per_enrollment) = enrollment_writes(&azure).await;
    assert!(written >= devices, "{written} enrollments written, seed {seed}");
    assert!(
        max_per_enrollment <= u64::from(kills) + 1,
        "{max_per_enrollment} writes of one enrollment, seed {seed}"
    );
    for node in 0..3 {
        cluster.wait_ready(node, Health::Read).await;
    }
    let lookups = monitor.stop().await;
    let digest = cluster.assert_equal_digests().await;
    for node in 0..3 {
        cluster.recount(node).await;
    }
    let calls = azure.running().calls();
    let throttled: u64 = calls.iter().filter(|((_, status), _)| *status == 429).map(|(_, count)| count).sum();
    assert_eq!(throttled, 0, "Azure throttled calls, seed {seed}");
    println!(
        "{devices} devices, {}, {elapsed:.0?}, {kills} kills, {written} enrollment writes (at most \
         {max_per_enrollment} each), stalls {:.1?}, {lookups} batch lookups, digest {digest}, seed {seed}",
        mode.as_str_name(),
        stalls.durations
    );
}

const KILLS_PER_ROUND: u32 = 2;
const HANDOVERS_BETWEEN_KILLS: u64 = 2;

/// Kills leaders under a load of handovers, pauses, rollbacks, removals, reports, hook calls and cut-overs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_with_handovers_are_linearizable() {
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let azure = Arc::new(Azure::start(&load::hubs(), load::AZURE_DEVICES.into()).await);
    let mut cluster = Cluster::start(
        binary(),
        3,
        ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::default() },
    );
    cluster.wait_all_ready().await;
    let load = Load::start_with_handovers(&cluster, azure, seed).await;
    let ended = |load: &Load| load.handover_stats().completed + load.handover_stats().rolled_back;
    let kills = KILLS_PER_ROUND * common::rounds();
    for kill in 0..kills {
        let before = ended(&load);
        let progress = eventually(|| {
            let done = ended(&load) >= before + HANDOVERS_BETWEEN_KILLS;
            async move { done.then_some(()) }
        });
        assert!(
            progress.await.is_some(),
            "handovers stalled after kill {kill}, seed {seed}\n{}\n{}",
            open_migrations(&cluster).await,
            cluster.logs()
        );
        // A handover takes seconds, so this delay can hit any of its steps.
        common::random_sleep(&mut random, 0..2_000).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.spawn(leader);
        cluster.wait_ready(leader, Health::Read).await;
    }
    let (moves, handover_stats) = (load.moves(), load.handover_stats());
    assert!(
        moves > 0
            && handover_stats.removed > 0
            && handover_stats.reported > 0
            && handover_stats.allocated > 0,
        "{handover_stats:?}"
    );
    let label = format!("{moves} cut-overs and rollbacks, {handover_stats:?}, {kills} kills");
    finish_and_verify(&cluster, load, &label, seed).await;
}

/// Describes every open migration and its members, for a failure message.
async fn open_migrations(cluster: &Cluster) -> String {
    let channel = cluster.long_timeout_channel(cluster.leader().await);
    let mut client = v1::migration_service_client::MigrationServiceClient::new(channel);
    let request = v1::ListMigrationsRequest { open: true, ..Default::default() };
    let mut lines = Vec::new();
    for migration in client.list_migrations(request).await.unwrap().into_inner().migrations {
        lines.push(format!("{migration:?}"));
        let request = v1::ListMembersRequest { parent: migration.name, ..Default::default() };
        let members = client.list_members(request).await.unwrap().into_inner().members;
        lines.extend(members.iter().map(|member| format!("  {member:?}")));
    }
    lines.join("\n")
}

/// Measures the time from each kill to the next enrollment update.
#[derive(Default)]
struct StallTracker {
    /// Start of the current stall, and the number of writes at that time.
    since: Option<(Instant, u64)>,
    durations: Vec<Duration>,
}

impl StallTracker {
    fn begin(&mut self, written: u64) {
        // Close the previous stall if that leader wrote nothing.
        self.durations
            .extend(self.since.replace((Instant::now(), written)).map(|(since, _)| since.elapsed()));
    }

    fn observe(&mut self, written: u64) {
        self.durations
            .extend(self.since.take_if(|(_, before)| *before < written).map(|(since, _)| since.elapsed()));
    }

    fn is_waiting(&self) -> bool {
        self.since.is_some_and(|(since, _)| since.elapsed() <= STALL_WAIT_MAX)
    }
}

/// Returns the total number of enrollment writes and the maximum for one enrollment.
async fn enrollment_writes(azure: &Azure) -> (u64, u64) {
    let status = azure.status().await;
    let counter = |name: &str| status["dps"][0][name].as_u64().unwrap_or_else(|| panic!("{status}"));
    (counter("rewrites"), counter("rewrites_most"))
}

pub async fn populate(cluster: &Cluster, azure: &Azure, devices: u64) {
    let hub = |name: &str, stamp: &str| v1::DesiredHub {
        name: name.to_owned(),
        stamp: Some(stamp.to_owned()),
        tier: Some(v1::HubTier::S1 as i32),
        units: Some(1),
        ..Default::default()
    };
    let stamp = |name: &str| v1::DesiredStamp { name: name.to_owned(), ..Default::default() };
    let desired = v1::DesiredTopology {
        stamps: vec![stamp("old"), stamp("new")],
        hubs: vec![hub(HUBS[0], "old"), hub(HUBS[1], "new")],
        scopes: vec![azure.scope()],
        ..Default::default()
    };
    let ids: Vec<String> = (0..devices).map(device).collect();
    fill(cluster, desired, SCOPE, &ids).await;
}

/// Ignores errors, because the call fails until all members have settled.
async fn complete(cluster: &Cluster) {
    let leader = cluster.leader().await;
    let mut client = MigrationServiceClient::new(cluster.channel(leader));
    let request = v1::CompleteMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    let _ = client.complete_migration(request).await;
}

pub async fn create(cluster: &Cluster, mode: v1::MigrationMode, devices: u64) {
    let size = |size| v1::WaveSize { size: Some(size) };
    let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
    let target = v1::migration_place::Place::Hub(HUBS[1].to_owned());
    let rest = size(v1::wave_size::Size::Rest(v1::WaveRest {}));
    let (waves, ramp) = match mode {
        v1::MigrationMode::CutOver => (vec![rest], None),
        _ => {
            let first = size(v1::wave_size::Size::Devices(devices / FIRST_WAVE_DIVISOR));
            let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
            (vec![first, rest], Some(ramp))
        }
    };
    let spec = v1::MigrationSpec {
        mode: mode.into(),
        population: Some(v1::migration_spec::Population::Selector(selector)),
        target: Some(v1::MigrationPlace { place: Some(target) }),
        waves,
        automatic: true,
        ramp,
        ..Default::default()
    };
    create_migration(cluster, spec).await;
}
