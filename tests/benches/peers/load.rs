//! Runs one load generator on several systems in turn.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_client::{Channel, Credentials};
use berth_lab::bench::raw;
use berth_lab::bench::round::median;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use http::uri::PathAndQuery;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

pub const CONNECTIONS: usize = 4;
/// Time for the servers to finish their background work after loading.
pub const SETTLE: Duration = Duration::from_secs(10);
const WARM_UP: Duration = Duration::from_millis(500);

/// Makes one call about the given devices and checks the response. The first argument selects the connection.
pub type Call = Arc<dyn Fn(usize, Vec<u64>) -> BoxFuture<'static, ()> + Send + Sync>;

/// Reads the total CPU time of a system's servers.
pub type CpuTime<'a> = Box<dyn Fn() -> Duration + 'a>;

#[derive(Clone, Copy)]
pub struct Shape {
    pub callers: usize,
    pub devices_per_call: usize,
    pub round: Duration,
}

pub const ONE_CALLER: Shape = Shape { callers: 1, devices_per_call: 1, round: Duration::from_secs(1) };
pub const UNARY: Shape = Shape { callers: CONNECTIONS * 64, ..ONE_CALLER };
pub const BATCH: Shape = Shape { callers: CONNECTIONS * 8, devices_per_call: 128, ..ONE_CALLER };
/// One slow sync or checkpoint would decide a short round of writes.
pub const WRITES: Shape = Shape { round: Duration::from_secs(10), ..UNARY };

/// A system under load. Calls choose uniformly among its `devices`.
pub struct Target {
    pub name: &'static str,
    pub devices: u64,
    pub call: Call,
}

/// Builds a [`Call`] that spreads the callers over `connections`.
pub fn call_on<C, F>(connections: Vec<C>, call: impl Fn(C, Vec<u64>) -> F + Send + Sync + 'static) -> Call
where
    C: Clone + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    Arc::new(move |caller, devices| call(connections[caller % connections.len()].clone(), devices).boxed())
}

pub async fn channels(address: impl ToString) -> Vec<Channel> {
    channels_as(address, None).await
}

/// Connects with the certificate in a TLS folder, or else without TLS.
pub async fn channels_as(address: impl ToString, tls: Option<&Path>) -> Vec<Channel> {
    raw::connect_with(&[address.to_string()], CONNECTIONS, &credentials(tls)).await.unwrap()
}

pub fn credentials(tls: Option<&Path>) -> Credentials {
    tls.map(|folder| Credentials::default().with_tls(folder, None).unwrap()).unwrap_or_default()
}

/// Sends an encoded gRPC request and decodes the response. Panics if the call fails.
pub async fn unary<Response: Message + Default>(
    channel: Channel,
    path: &'static str,
    request: Vec<u8>,
) -> Response {
    let response: Bytes =
        raw::call(&channel, &PathAndQuery::from_static(path), request.into()).await.unwrap();
    Response::decode(response).unwrap()
}

/// Warms up the targets, then compares their rates. `cpu_times` is empty, or reads the CPU time of each target's servers.
pub async fn compare(title: &str, shape: Shape, rounds: u32, targets: &[Target], cpu_times: &[CpuTime<'_>]) {
    for target in targets {
        rate(target, shape, WARM_UP).await;
    }
    let results = run_rounds(targets.len(), rounds, async |index| {
        let servers = || cpu_times.get(index).map(|read| read()).unwrap_or_default();
        let client = || berth_tests::process::cpu_time(std::process::id());
        let (before, started) = ((servers(), client()), Instant::now());
        let rate = rate(&targets[index], shape, shape.round).await;
        let per_device = |time: Duration| 1e9 * time.div_duration_f64(started.elapsed()) / rate;
        [rate, per_device(servers() - before.0), per_device(client() - before.1)]
    })
    .await;
    let names = Vec::from_iter(targets.iter().map(|target| target.name));
    report("/s", title, &names, &results, 0);
    if !cpu_times.is_empty() {
        report(" ns", "  the servers' CPU time per device", &names, &results, 1);
        report(" ns", "  the client's CPU time per device", &names, &results, 2);
    }
}

/// Measures systems in turn, and prints the results.
pub async fn interleave(
    unit: &str,
    title: &str,
    names: &[&str],
    rounds: u32,
    figure: impl AsyncFn(usize) -> f64,
) {
    let results = run_rounds(names.len(), rounds, async |index| [figure(index).await]).await;
    report(unit, title, names, &results, 0);
}

/// Returns the figures of each system in each round.
pub async fn run_rounds<const N: usize>(
    systems: usize,
    rounds: u32,
    mut measure: impl AsyncFnMut(usize) -> [f64; N],
) -> Vec<Vec<[f64; N]>> {
    let mut results = vec![Vec::new(); systems];
    for round in 0..rounds as usize {
        // Rotate the order, so that a drift in the machine's speed favours no system.
        for index in (round..round + systems).map(|turn| turn % systems) {
            results[index].push(measure(index).await);
        }
    }
    results
}

/// Prints each system's median of one figure. Then prints the median and range of the rounds' ratios: each system
/// against the last, and the first against the others.
pub fn report<const N: usize>(
    unit: &str,
    title: &str,
    names: &[&str],
    results: &[Vec<[f64; N]>],
    figure: usize,
) {
    let values = |system: usize| results[system].iter().map(move |round| round[figure]);
    println!("{title}");
    for (system, name) in names.iter().enumerate() {
        println!("  {name:<10} {:>10.0}{unit}", median(&Vec::from_iter(values(system))));
    }
    let last = names.len() - 1;
    for (a, b) in (0..last).map(|a| (a, last)).chain((1..last).map(|b| (0, b))) {
        let mut ratios = Vec::from_iter(values(a).zip(values(b)).map(|(a, b)| a / b));
        ratios.sort_by(f64::total_cmp);
        let (low, high) = (ratios[0], ratios[ratios.len() - 1]);
        println!("  {} / {}: {:.2} ({low:.2} to {high:.2})", names[a], names[b], median(&ratios));
    }
}

/// Returns the devices per second of one round.
pub async fn rate(target: &Target, shape: Shape, duration: Duration) -> f64 {
    let (started, mut callers) = (Instant::now(), JoinSet::new());
    for caller in 0..shape.callers {
        let (call, devices) = (Arc::clone(&target.call), target.devices);
        let (mut random, mut calls) = (SmallRng::seed_from_u64(rand::random()), 0);
        // A latency histogram for each caller would take a tenth of the CPU time of the fastest clients.
        callers.spawn(async move {
            while started.elapsed() < duration {
                let chosen = (0..shape.devices_per_call).map(|_| random.random_range(0..devices));
                call(caller, chosen.collect()).await;
                calls += 1;
            }
            calls
        });
    }
    let calls: usize = callers.join_all().await.into_iter().sum();
    (calls * shape.devices_per_call) as f64 / started.elapsed().as_secs_f64()
}

/// Makes single lookups beside a load. Returns their 99th percentile in microseconds, and the rate of the load.
pub async fn latency_beside(lookup: &Call, load: &Target, shape: Shape, duration: Duration) -> [f64; 2] {
    let (started, mut micros) = (Instant::now(), Vec::new());
    let lookups = async {
        while started.elapsed() < duration {
            let sent = Instant::now();
            lookup(0, vec![rand::random_range(0..load.devices)]).await;
            micros.push(sent.elapsed().as_micros());
        }
    };
    let (rate, ()) = tokio::join!(rate(load, shape, duration), lookups);
    micros.sort_unstable();
    [micros[micros.len() * 99 / 100] as f64, rate]
}

/// Passes each of the first `devices` devices to `call` once, in batches.
pub async fn fill(call: Call, devices: u64) {
    let size = BATCH.devices_per_call;
    let caller = async |caller| {
        for first in (0..devices).step_by(size).skip(caller).step_by(BATCH.callers) {
            call(caller, (first..devices).take(size).collect()).await;
        }
    };
    join_all((0..BATCH.callers).map(&caller)).await;
}
