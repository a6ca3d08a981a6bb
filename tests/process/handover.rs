//! A population is handed over, device by device, or cut over at once, while whoever leads is killed: beside an emulated Azure
//! with simulated devices that register where they are told to. The migration ends, once; its outcomes add up; no enrollment
//! is written more often than there were leaders; and a lookup is told the old hub of a device until it is on the new one, or
//! of all devices until the cut-over.

use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_emulator::Command;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_tests::azure::{Azure, SCOPE, device};
use berth_tests::load::{self, Load};
use berth_tests::process::{Cluster, Health, PATIENCE, Tuning, eventually};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, binary, seed};
use crate::crash::all_is_well;
use crate::moves::{HUBS, Watch, fill, look, write_down};

/// Devices of the population; `BERTH_HANDED_OVER=N` makes it another.
const DEVICES: u64 = 1_500;
/// The first wave has so many times fewer of them.
const FIRST_WAVE: u64 = 20;
/// How long after a kill the next enrollment is written: an election, the time in which a new leader writes nothing to Azure,
/// and its first looks: 3.1 to 3.3 s where nothing else goes on. A busy machine holds them up.
const CONTINUES_WITHIN: Duration = Duration::from_secs(6);
/// The same in the median, where there are enough kills for one.
const MEDIAN_WITHIN: Duration = Duration::from_secs(10);
const MEDIAN_OF_MIN: usize = 3;
/// The next kill waits so long for that.
const AWAITED_MAX: Duration = Duration::from_secs(20);
/// Kills at least.
const KILLS_MIN: u32 = 1;
/// Between two kills, in milliseconds: a new leader writes nothing for its first seconds. A larger population than usual
/// has more time, since it is to be moved and not only to be met in each of its phases.
const BETWEEN_MS: std::ops::Range<u64> = 5_000..8_000;
const BETWEEN_OF_MANY_MS: std::ops::Range<u64> = 9_500..10_500;
/// The old hub is out after every third kill: a device that registers meanwhile fails, and tries later and later.
const OUT_ONCE_IN: u32 = 3;
/// Devices that are looked up all the while, at most: a batch's limit is not far above it.
const WATCHED_MAX: u64 = 5_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_ends_once_though_its_leaders_are_killed() {
    ends_once(v1::MigrationMode::Handover).await;
}

/// When DPS knows of nearly all devices where they go, the old hub comes and goes with the leaders: a device that does not reach it
/// registers anew, which succeeds when DPS reaches that hub again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn azure_follows_a_cut_over_once_though_leaders_are_killed() {
    ends_once(v1::MigrationMode::CutOver).await;
}

async fn ends_once(mode: v1::MigrationMode) {
    let is_at_once = mode == v1::MigrationMode::CutOver;
    let seed = seed();
    let devices = std::env::var("BERTH_HANDED_OVER").ok().and_then(|n| n.parse().ok()).unwrap_or(DEVICES);
    let mut random = StdRng::seed_from_u64(seed);
    let azure = Azure::start(&HUBS.map(str::to_owned), devices).await;
    let mut cluster = Cluster::start(binary(), 3, Tuning { tables: azure.tables(), ..Tuning::default() });
    cluster.all_ready().await;
    populate(&cluster, &azure, devices).await;
    let watched = devices.min(WATCHED_MAX);
    let watch =
        Watch::start(&cluster, (0..watched).map(|no| device(no * devices / watched)).collect(), is_at_once);
    let between_ms = if devices > DEVICES { BETWEEN_OF_MANY_MS } else { BETWEEN_MS };
    let patience = PATIENCE * 2 + Duration::from_millis(devices * 20);
    create(&cluster, mode, devices).await;
    let first_wave = if is_at_once { 0 } else { devices / FIRST_WAVE };
    // Whom a leader was about to tell is found by a later one, once most of the others have come.
    let nearly_all = devices - devices / 100;
    let mut outages = 0;

    let (mut kills, begin) = (0, Instant::now());
    let mut stands = Stands::default();
    let mut next_kill = None;
    let migration = loop {
        assert!(begin.elapsed() < patience, "{:?}\n{}", look(&cluster, "migrations/1").await, cluster.logs());
        match look(&cluster, "migrations/1").await {
            Some(migration) if migration.phase() == v1::MigrationPhase::Completed => break migration,
            // By itself it would wait until people have thought it over.
            Some(migration) if is_at_once && migration.phase() == v1::MigrationPhase::Settling => {
                complete(&cluster).await;
            }
            _ => {}
        }
        let written = rewrites(&azure).await.0;
        stands.look(written);
        // The first one is killed while there is much to write: the first wave is all written, and waits, at its end.
        let is_under_way = (first_wave + 1..nearly_all).contains(&written);
        // How long a leader takes is seen only where it is not killed before.
        if next_kill.map_or(is_under_way, |at| Instant::now() >= at && !stands.is_awaited()) {
            let leader = cluster.leader().await;
            cluster.kill(leader);
            if is_under_way {
                stands.begin(rewrites(&azure).await.0);
            }
            cluster.spawn(leader);
            if is_at_once && written >= nearly_all {
                outages += 1;
                let turn = Command::Outage { service: HUBS[0].to_owned(), out: outages % OUT_ONCE_IN == 1 };
                azure.running().command(turn).await.unwrap();
            }
            kills += 1;
            next_kill = Some(Instant::now() + Duration::from_millis(random.random_range(between_ms.clone())));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let took = begin.elapsed();
    let outcomes = migration.outcomes.unwrap();
    assert_eq!((migration.population, outcomes.settled), (devices, devices), "{outcomes:?}, seed {seed}");
    assert!(kills >= KILLS_MIN, "{kills} kills within {took:?} say little, seed {seed}");
    assert!(stands.are_short(), "after kills no enrollment is written for {:.1?}, seed {seed}", stands.over);
    azure.until(|status| status["hubs"][1]["connected"] == devices).await;
    let (written, most) = rewrites(&azure).await;
    assert!(written >= devices, "{written} enrollments written, seed {seed}");
    assert!(most <= u64::from(kills) + 1, "{most} writes of one enrollment, seed {seed}");
    for at in 0..3 {
        cluster.ready(at, Health::Read).await;
    }
    let lookups = watch.end().await;
    let digest = cluster.equal_digests().await;
    for at in 0..3 {
        cluster.recount(at).await;
    }
    let calls = azure.running().calls();
    let throttled: u64 = calls.iter().filter(|((_, status), _)| *status == 429).map(|(_, count)| count).sum();
    assert_eq!(throttled, 0, "Azure had to refuse calls for their number, seed {seed}");
    println!(
        "{devices} devices, {}, in {took:.0?}, {kills} kills, {written} enrollments written, one at most {most} times, \
         the first {:.1?} after a kill, {lookups} batches looked up, digest {digest}, seed {seed}",
        mode.as_str_name(),
        stands.over
    );
}

/// Kills of a history with handovers, and what has to have ended between two of them.
const INTERLEAVED_KILLS: u32 = 4;
const HANDED_BETWEEN_KILLS: u64 = 2;

/// Populations are handed over, paused and called back, their devices removed, taken in, reported and asked about, and others
/// cut over, while whoever leads is killed. The recorded history has to have one order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_with_handovers_are_linearizable() {
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let azure = Arc::new(Azure::start(&load::hubs(), load::FOLLOWERS.into()).await);
    let mut cluster = Cluster::start(binary(), 3, Tuning { tables: azure.tables(), ..Tuning::default() });
    cluster.all_ready().await;
    let load = Load::start_beside(&cluster, azure, seed).await;
    let ended = |load: &Load| load.followed().completed + load.followed().rolled_back;
    for kill in 0..INTERLEAVED_KILLS {
        let before = ended(&load);
        let enough = eventually(|| {
            let done = ended(&load) >= before + HANDED_BETWEEN_KILLS;
            async move { done.then_some(()) }
        });
        assert!(
            enough.await.is_some(),
            "handovers stalled after kill {kill}, seed {seed}\n{}\n{}",
            open_migrations(&cluster).await,
            cluster.logs()
        );
        // A handover takes seconds: any of its steps may be met.
        common::moment(&mut random, 0..2_000).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.spawn(leader);
        cluster.ready(leader, Health::Read).await;
    }
    let (moves, followed) = (load.moves(), load.followed());
    assert!(
        moves > 0 && followed.removed > 0 && followed.reported > 0 && followed.allocated > 0,
        "{followed:?}"
    );
    let told = format!("{moves} cut-overs and rollbacks, {followed:?}, {INTERLEAVED_KILLS} kills");
    all_is_well(&cluster, load, &told, seed).await;
}

/// Describes every open migration and its members, for a failure message.
async fn open_migrations(cluster: &Cluster) -> String {
    let channel = cluster.patient_channel(cluster.leader().await);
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

/// How long no enrollment is written after each kill, while there are some to write.
#[derive(Default)]
struct Stands {
    since: Option<(Instant, u64)>,
    over: Vec<Duration>,
}

impl Stands {
    fn begin(&mut self, written: u64) {
        // Whoever was killed before may have written nothing.
        self.over.extend(self.since.replace((Instant::now(), written)).map(|(since, _)| since.elapsed()));
    }

    fn look(&mut self, written: u64) {
        self.over
            .extend(self.since.take_if(|(_, before)| *before < written).map(|(since, _)| since.elapsed()));
    }

    /// Whether an enrollment may still be written in time after the last kill.
    fn is_awaited(&self) -> bool {
        self.since.is_some_and(|(since, _)| since.elapsed() <= AWAITED_MAX)
    }

    fn are_short(&self) -> bool {
        let mut over = self.over.clone();
        over.sort();
        over.first().is_some_and(|quickest| *quickest <= CONTINUES_WITHIN)
            && (over.len() < MEDIAN_OF_MIN || over[over.len() / 2] <= MEDIAN_WITHIN)
    }
}

/// How many enrollments were written, and how often the one that was most often.
async fn rewrites(azure: &Azure) -> (u64, u64) {
    let status = azure.status().await;
    let of = |name: &str| status["dps"][0][name].as_u64().unwrap_or_else(|| panic!("{status}"));
    (of("rewrites"), of("rewrites_most"))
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

/// Refused until nobody is missed.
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
            let first = size(v1::wave_size::Size::Devices(devices / FIRST_WAVE));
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
    write_down(cluster, spec).await;
}
