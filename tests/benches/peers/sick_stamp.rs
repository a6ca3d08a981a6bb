//! Calls a healthy stamp, first without trouble and then with trouble in another stamp.
//!
//! Each trouble has its own emulator, cluster and gateway. The quiet phases of a round overlap.

mod relay;
mod trouble;
mod world;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use berth_lab::bench::round::median;
use futures_util::future::join_all;
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::trouble::Trouble;
use self::world::{StampWorld, device};
use crate::moves::dev::Counts;
use crate::moves::gateway::{Outcome, TWIN_READ, TWIN_WRITE};

/// The names of [`StampWorld::sides`]. Each side calls the healthy hub with its own index.
const SIDES: [&str; 2] = ["gateway", "Follow"];
/// A side and a kind of call.
const ROWS: [(usize, Kind); 6] = [
    (0, Kind::Plain),
    (0, Kind::Retried),
    (0, Kind::Moved),
    (1, Kind::Plain),
    (1, Kind::Retried),
    (1, Kind::Moved),
];
/// Each row makes one call in this time, so one device moves each second.
const PERIOD: Duration = Duration::from_secs(2);
const CALLS_PER_PHASE: usize = 10;
/// A median with trouble may be twice the quiet one, plus this many milliseconds.
const MARGIN_MS: f64 = 50.0;

/// The troubles take turns. Together they would fill two cores, and the benchmark would measure that.
static TURN: Mutex<()> = Mutex::const_new(());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    Retried,
    Moved,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Quiet,
    /// The trouble builds up. Failures count, but fast calls must not lower the median.
    Onset,
    Sick,
}

struct Call {
    row: (usize, Kind),
    phase: Phase,
    outcome: Outcome,
}

pub async fn run(binary: &str, rounds: u32) -> ExitCode {
    let mut results = Trouble::ALL.map(|_| Vec::new());
    for _ in 0..rounds {
        let mut runs = Vec::new();
        // They start in turn, so that two gateways cannot choose the same free port.
        for trouble in Trouble::ALL {
            runs.push(measure(Arc::new(StampWorld::start(binary).await), trouble));
        }
        for (all, calls) in results.iter_mut().zip(join_all(runs).await) {
            all.extend(calls);
        }
    }

    let mut code = ExitCode::SUCCESS;
    for (trouble, calls) in Trouble::ALL.into_iter().zip(results) {
        println!(
            "{:<22} {:>8} {:>8} {:>10} {:>10}",
            trouble.title(),
            "calls",
            "failed",
            "median ms",
            "quiet ms"
        );
        let misses = Vec::from_iter(ROWS.into_iter().filter_map(|row| report(row, &calls)));
        for miss in misses {
            println!("MISS: {}: {miss}", trouble.title());
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// Prints a row, and describes it if it misses the target.
fn report(row: (usize, Kind), calls: &[Call]) -> Option<String> {
    let outcomes = |phase| {
        calls.iter().filter(move |call| call.row == row && call.phase == phase).map(|call| &call.outcome)
    };
    let median_ms = |phase| {
        let times = outcomes(phase).map(|outcome| outcome.ended.duration_since(outcome.started).unwrap());
        median(&Vec::from_iter(times.map(|time| time.as_secs_f64() * 1e3)))
    };
    let name = format!("{}, {}", SIDES[row.0], format!("{:?}", row.1).to_lowercase());
    let with_trouble = Vec::from_iter(outcomes(Phase::Onset).chain(outcomes(Phase::Sick)));
    let failures = Counts::from_iter(with_trouble.iter().filter_map(|outcome| outcome.failure.clone()));
    let failed = failures.sum(|_| true);
    let sick = median_ms(Phase::Sick);
    let quiet = median_ms(Phase::Quiet);
    println!("  {name:<20} {:>8} {failed:>8} {sick:>10.1} {quiet:>10.1}", with_trouble.len());

    let limit = 2.0 * quiet + MARGIN_MS;
    if let Some(failure) = outcomes(Phase::Quiet).find_map(|outcome| outcome.failure.as_ref()) {
        Some(format!("{name}: a call failed without trouble: {failure}"))
    } else if failed > 0.0 {
        Some(format!("{name}: calls failed: {failures:?}"))
    } else if sick > limit {
        Some(format!("{name}: the median of {sick:.1} ms exceeds {limit:.1} ms"))
    } else {
        None
    }
}

async fn measure(world: Arc<StampWorld>, trouble: Trouble) -> Vec<Call> {
    // A new leader's budgets fill in this time.
    sleep(Duration::from_secs(5)).await;
    let mut calls = call_healthy_stamp(&world, &[Phase::Quiet]).await;
    let _turn = TURN.lock().await;
    let (stop, stopped) = oneshot::channel();
    let healthy = async {
        calls.extend(call_healthy_stamp(&world, &[Phase::Onset, Phase::Sick]).await);
        drop(stop);
    };
    tokio::join!(healthy, trouble.cause(&world, stopped));
    let retried = calls.iter().filter(|call| call.row.1 == Kind::Retried && call.outcome.failure.is_none());
    assert!(world.answers("hub.twin.patch", 429) >= retried.count(), "a call succeeded without its retry");
    calls
}

/// A call starts on time, even if earlier ones still wait. The rows take turns.
async fn call_healthy_stamp(world: &Arc<StampWorld>, phases: &[Phase]) -> Vec<Call> {
    let mut ticks = tokio::time::interval(PERIOD / ROWS.len() as u32);
    let mut calls = JoinSet::new();
    for &phase in phases {
        let first = phase as usize * CALLS_PER_PHASE;
        for (nth, row) in (first..first + CALLS_PER_PHASE).flat_map(|nth| ROWS.map(|row| (nth, row))) {
            ticks.tick().await;
            let world = Arc::clone(world);
            calls.spawn(async move { Call { row, phase, outcome: call(&world, row, nth).await } });
        }
    }
    calls.join_all().await
}

/// Makes a row's `nth` call. A hub's first device stays, and each of the others moves once.
async fn call(world: &StampWorld, (side, kind): (usize, Kind), nth: usize) -> Outcome {
    let hub = side;
    match kind {
        Kind::Plain => world.sides[side].call(device(hub, 0), TWIN_READ).await,
        Kind::Retried => {
            // No other row writes to this hub, so none can take the 429.
            world.throttle(hub, "hub.twin.patch", 1).await;
            world.sides[side].call(device(hub, 0), TWIN_WRITE).await
        }
        Kind::Moved => {
            let device = device(hub, 1 + nth);
            world.move_without_berth(device, 1 - hub).await;
            world.sides[side].call(device, TWIN_READ).await
        }
    }
}
