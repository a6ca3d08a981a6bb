//! Populations are moved, and each time the leader is killed in the middle, while front-ends go on calling devices through
//! gateways. Every act is a file of its own.

mod evacuated;
mod handed_over;
mod rolled_back;

use std::path::Path;
use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::options::Common;
use berth_commands::present;
use berth_commands::screen::Screen;
use v1::migration_place::Place;

use super::front_ends::FrontEnds;
use crate::testbed::{EmulatedAzure, LocalCluster, TIMEOUT};

/// Between two looks at a state that is waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The same of a state of Azure's, which counts every question.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// How long a migration may take from one state to the next: that of the largest demo takes minutes.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// How long lookups run before and after what happens.
const AROUND: Duration = Duration::from_millis(500);
/// Callers on each node: enough to see every moment, few enough that they do not slow down what they look at.
const CALLERS: usize = 1;

/// Plays the chapter; returns how many devices the directory has gained.
pub(super) async fn play(
    common: &Common,
    devices: u64,
    dir: &Path,
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &mut LocalCluster,
    screen: &mut Screen,
) -> Result<u64, Failure> {
    let front_ends = FrontEnds::start(dir, azure, nodes).await?;
    let fleet = rolled_back::play(common, dir, azure, cluster, nodes, &front_ends, screen).await?;
    handed_over::play(azure, cluster, nodes, screen).await?;
    evacuated::play(devices, cluster, nodes, screen).await?;
    front_ends.stop(screen).await?;
    Ok(fleet)
}

fn reason(why: &str) -> String {
    format!("demo: {why}")
}

fn hub(name: &str) -> Option<v1::MigrationPlace> {
    Some(v1::MigrationPlace { place: Some(Place::Hub(name.to_owned())) })
}

/// Waits until a migration is so.
async fn until(
    cluster: &Client,
    name: &str,
    is_there: impl Fn(&v1::Migration) -> bool,
) -> Result<v1::Migration, Failure> {
    let started = Instant::now();
    loop {
        let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
        let migration = cluster.migration(request).await?.migration.unwrap_or_default();
        if is_there(&migration) {
            return Ok(migration);
        }
        if migration.phase() == v1::MigrationPhase::Paused || started.elapsed() > WAIT_MAX {
            let why = migration.history.last().map_or("", |change| change.reason.as_str());
            let phase = present::migration_phase(migration.phase);
            return Err(Failure::refused(format!("{name} stays {phase}: {why}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks Azure again and again until something is so.
async fn wait_for(what: &str, mut is_so: impl AsyncFnMut() -> Result<bool, Failure>) -> Result<(), Failure> {
    let started = Instant::now();
    while !is_so().await? {
        if started.elapsed() > TIMEOUT {
            return Err(Failure::refused(format!("{what}: not within {} s", TIMEOUT.as_secs())));
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
    Ok(())
}
