//! Calls moving devices through gateways that use their own caches, one shared cache, `Follow` or `berth gateway`.
//!
//! Each run has its own emulator and cluster. Berth carries out the announced moves on every side.

mod cache;
pub mod dev;
pub mod gateway;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_lab::bench::round::median;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::sleep;

use self::dev::{Counts, DPS, Dev, GROUP, SOURCE, TARGET};
pub use self::gateway::Side;
use self::gateway::{DEADLINE, Gateway, Outcome};
use crate::{Measurement, Options};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// An operation must succeed if its device connects this long before the deadline.
const MARGIN: Duration = Duration::from_secs(10);

/// Runs mostly wait, so this many overlap on two cores.
const OVERLAP: usize = 3;
const CASES: [Case; 7] = [
    Case { measurement: Measurement::Handover, title: "handover", devices: 10, gateways: 4 },
    Case { measurement: Measurement::SlowDps, title: "handover with a slow DPS", devices: 10, gateways: 4 },
    Case { measurement: Measurement::Crowd, title: "large handover", devices: 150, gateways: 1 },
    Case { measurement: Measurement::Evacuation, title: "evacuation", devices: 10, gateways: 4 },
    Case { measurement: Measurement::Unannounced, title: "unannounced moves", devices: 1_000, gateways: 4 },
    Case { measurement: Measurement::Surge, title: "moves in a group", devices: 6_000, gateways: 1 },
    Case {
        measurement: Measurement::LaggingSurge,
        title: "moves in a group whose pages lag",
        devices: 6_000,
        gateways: 1,
    },
];

#[derive(Clone, Copy)]
struct Case {
    measurement: Measurement,
    title: &'static str,
    devices: usize,
    gateways: usize,
}

impl Case {
    /// A surge has one gateway, so its cache is shared. Only a surge has a group to list.
    fn includes(self, side: Side) -> bool {
        side != if self.is_surge() { Side::Cache } else { Side::Listing }
    }

    fn is_surge(self) -> bool {
        matches!(self.measurement, Measurement::Surge | Measurement::LaggingSurge)
    }
}

type Figures = Vec<(&'static str, f64)>;

pub async fn run(binary: &str, options: &Options) {
    for case in CASES.into_iter().filter(|case| options.includes(case.measurement)) {
        let sides = Vec::from_iter(options.sides.iter().copied().filter(|side| case.includes(*side)));
        let runs = stream::iter((0..options.rounds).flat_map(|_| sides.clone())).map(async |side| {
            let run = tokio::spawn(measure(binary.to_owned(), case, side));
            (side, run.await.unwrap())
        });
        let results: Vec<_> = runs.buffer_unordered(OVERLAP).collect().await;
        for (row, (name, _)) in results.iter().take(1).flat_map(|(_, figures)| figures).enumerate() {
            println!("{}: {name}", case.title);
            for side in &sides {
                let runs = results.iter().filter(|run| run.0 == *side);
                let mut values = Vec::from_iter(runs.map(|(_, figures)| figures[row].1));
                values.sort_by(f64::total_cmp);
                println!("  {:<10} {:>10.2} of {values:.2?}", format!("{side:?}"), median(&values));
            }
        }
    }
}

async fn measure(binary: String, case: Case, side: Side) -> Figures {
    // The caches never call the cluster, and one node takes less CPU time.
    let nodes = if matches!(side, Side::Follow | Side::Gateway) { 3 } else { 1 };
    let flags: &[&str] = if case.is_surge() { &["--group"] } else { &[] };
    let dev = Dev::start(&binary, nodes, case.devices, flags).await;
    // A new leader's budgets start empty, and fill in this time.
    sleep(5 * SECOND).await;
    let instances = if side == Side::Shared { 1 } else { case.gateways };
    let started = join_all((0..instances).map(|_| Gateway::start(side, &dev))).await;
    let gateways = Vec::from_iter(started.iter().cycle().take(case.gateways).cloned());
    let before = dev.counts().await;
    let (outcomes, mut figures) = match case.measurement {
        Measurement::Handover => handover(&dev, &gateways, 10).await,
        Measurement::SlowDps => {
            dev.run(&format!("emulator assigning {DPS} 3s")).await;
            handover(&dev, &gateways, 12).await
        }
        Measurement::Crowd => handover(&dev, &gateways, 80).await,
        Measurement::Evacuation => evacuation(&dev, &gateways).await,
        Measurement::Surge | Measurement::LaggingSurge => {
            // A row must be newer than the import by the margin for clock skew.
            sleep(MINUTE).await;
            if case.measurement == Measurement::LaggingSurge {
                dev.run(&format!("emulator query-lag {DPS} 25s")).await;
            }
            dev.run(&format!("emulator point-group {DPS} {GROUP} {TARGET}")).await;
            unannounced(&dev, &gateways, Vec::from_iter((0..dev.devices).step_by(2))).await
        }
        _ => unannounced(&dev, &gateways, Vec::from_iter(0..dev.devices)).await,
    };
    let counts = dev.counts().await.since(&before);
    let failures = Counts::from_iter(outcomes.iter().flatten().filter_map(|outcome| outcome.failure.clone()));
    eprintln!("{side:?}: calls to Azure {counts:?}, failures {failures:?}");
    let operations = outcomes.iter().flatten().count() as f64;
    let is_read = |call: &str| {
        call.starts_with("dps.") && [".get", ".query", ".attestation"].iter().any(|verb| call.contains(verb))
    };
    figures.extend([
        ("operations", operations),
        ("failed operations", failures.sum(|_| true)),
        ("hub calls for each operation", counts.sum(|call| call.starts_with("hub.")) / operations),
        ("DPS reads", counts.sum(is_read)),
        ("DPS reads of registrations", counts.sum(|call| call.starts_with("dps.registration.get"))),
        ("DPS reads by the caches", started.iter().map(|gateway| f64::from(gateway.dps_reads())).sum()),
        ("throttled DPS reads", counts.sum(|call| is_read(call) && call.ends_with("429"))),
    ]);
    figures
}

/// The operations of each pair of a gateway and a device.
type Outcomes = Vec<Vec<Outcome>>;

async fn handover(dev: &Dev, gateways: &[Arc<Gateway>], seconds: u32) -> (Outcomes, Figures) {
    let operator = async {
        sleep(SECOND).await;
        let started = SystemTime::now();
        dev.run(&format!("migrate run --from {SOURCE} --to {TARGET} --nudge reprovision")).await;
        started
    };
    let (outcomes, started) = tokio::join!(call_every_second(dev, gateways, seconds), operator);
    let arrivals = dev.arrivals().await;
    let duration = arrivals.iter().max().unwrap().duration_since(started).unwrap();
    let mut figures = delays(&outcomes, &arrivals);
    figures.push(("seconds to the last arrival", duration.as_secs_f64()));
    (outcomes, figures)
}

async fn evacuation(dev: &Dev, gateways: &[Arc<Gateway>]) -> (Outcomes, Figures) {
    let operator = async {
        sleep(SECOND).await;
        dev.run(&format!("emulator outage {SOURCE} on")).await;
        sleep(2 * SECOND).await;
        dev.run(&format!("hub update {SOURCE} --state offline")).await;
        let evacuate = format!("evacuate {SOURCE} --to {TARGET} --source-lost --reason outage");
        tokio::join!(dev.wait_for_switch(), dev.run(&evacuate)).0
    };
    let (outcomes, switched) = tokio::join!(call_every_second(dev, gateways, 20), operator);
    let arrivals = dev.arrivals().await;
    let must_succeed = Vec::from_iter(outcomes.iter().flatten().filter(|outcome| {
        outcome.started >= switched && arrivals[outcome.device] + MARGIN <= outcome.started + DEADLINE
    }));
    let failed = must_succeed.iter().filter(|outcome| outcome.failure.is_some());
    let mut figures = delays(&outcomes, &arrivals);
    figures.push(("operations after the switch", must_succeed.len() as f64));
    figures.push(("failed operations after the switch", failed.count() as f64));
    (outcomes, figures)
}

/// Each gateway calls each moved device once a minute, until it succeeds. Later operations would not read DPS.
async fn unannounced(dev: &Dev, gateways: &[Arc<Gateway>], moved: Vec<usize>) -> (Outcomes, Figures) {
    dev.move_without_berth(&moved).await;
    let outcomes = for_each_pair(&moved, gateways, MINUTE, async |gateway, device| {
        let mut ticks = tokio::time::interval(MINUTE);
        let mut outcomes = Vec::<Outcome>::new();
        while outcomes.last().is_none_or(|outcome| outcome.failure.is_some()) {
            assert!(outcomes.len() < 15, "device {device} stays unreachable: {outcomes:?}");
            ticks.tick().await;
            outcomes.push(gateway.operate(device).await);
        }
        outcomes
    })
    .await;
    // No side can shorten the time before an app's first call.
    let wait = |pair: &Vec<Outcome>| pair[pair.len() - 1].ended.duration_since(pair[0].started).unwrap();
    let waits = Vec::from_iter(outcomes.iter().map(|pair| wait(pair).as_secs_f64()));
    let figures = vec![
        ("mean seconds from the first call", waits.iter().sum::<f64>() / waits.len() as f64),
        ("most seconds from the first call", waits.into_iter().fold(0.0, f64::max)),
    ];
    (outcomes, figures)
}

/// An operation starts on time, even if the previous one still waits.
async fn call_every_second(dev: &Dev, gateways: &[Arc<Gateway>], seconds: u32) -> Outcomes {
    for_each_pair(&Vec::from_iter(0..dev.devices), gateways, SECOND, move |gateway, device| async move {
        let gateway = &gateway;
        let operations = (0..seconds).map(|second| async move {
            sleep(second * SECOND).await;
            gateway.operate(device).await
        });
        join_all(operations).await
    })
    .await
}

/// Starts each caller at a random time within `period`.
async fn for_each_pair<F: Future<Output = Vec<Outcome>> + Send + 'static>(
    devices: &[usize],
    gateways: &[Arc<Gateway>],
    period: Duration,
    caller: impl Fn(Arc<Gateway>, usize) -> F,
) -> Outcomes {
    let mut callers = tokio::task::JoinSet::new();
    for gateway in gateways {
        for device in devices {
            let calls = caller(Arc::clone(gateway), *device);
            callers.spawn(async move {
                sleep(period.mul_f64(rand::random())).await;
                calls.await
            });
        }
    }
    callers.join_all().await
}

/// A gateway that never reaches a device has an infinite delay.
fn delays(outcomes: &Outcomes, arrivals: &[SystemTime]) -> Figures {
    let delays = Vec::from_iter(outcomes.iter().map(|pair| {
        let successes = pair.iter().filter(|outcome| outcome.failure.is_none());
        let delays =
            successes.filter_map(|outcome| outcome.ended.duration_since(arrivals[outcome.device]).ok());
        delays.min().map_or(f64::INFINITY, |delay| delay.as_secs_f64())
    }));
    vec![
        ("median seconds to the first success", median(&delays)),
        ("most seconds to the first success", delays.into_iter().fold(0.0, f64::max)),
    ]
}
