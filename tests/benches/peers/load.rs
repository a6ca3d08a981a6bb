//! Runs the load generator of `berth bench` on several systems in turn.

use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_client::Channel;
use berth_lab::bench::raw;
use berth_lab::bench::round::{Round, median};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use http::uri::PathAndQuery;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub const CONNECTIONS: usize = 4;
/// Time for the servers to finish their background work after loading.
pub const SETTLE: Duration = Duration::from_secs(10);
const ROUND: Duration = Duration::from_secs(1);
const WARM_UP: Duration = Duration::from_millis(500);

/// Makes one call about the given devices and checks the response. The first argument selects the connection.
pub type Call = Arc<dyn Fn(usize, Vec<u64>) -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Clone, Copy)]
pub struct Shape {
    pub callers: usize,
    pub devices_per_call: usize,
}

pub const ONE_CALLER: Shape = Shape { callers: 1, devices_per_call: 1 };
pub const UNARY: Shape = Shape { callers: CONNECTIONS * 64, devices_per_call: 1 };
pub const BATCH: Shape = Shape { callers: CONNECTIONS * 8, devices_per_call: 128 };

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
    raw::connect(&[address.to_string()], CONNECTIONS).await.unwrap()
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

/// Warms up the targets, then compares their rates.
pub async fn compare(title: &str, shape: Shape, rounds: u32, targets: [&Target; 2]) {
    for target in targets {
        rate(target, shape, WARM_UP).await;
    }
    let names = targets.map(|target| target.name);
    interleave(title, names, rounds, async |index| rate(targets[index], shape, ROUND).await).await;
}

/// Compares the CPU time that the targets' servers spend on each device. `cpu_times` reads their totals.
pub async fn compare_cpu(
    shape: Shape,
    rounds: u32,
    targets: [&Target; 2],
    cpu_times: [&dyn Fn() -> Duration; 2],
) {
    let title = "  the servers' CPU time per device";
    interleave_in(" ns", title, targets.map(|target| target.name), rounds, async |index| {
        let (before, started) = (cpu_times[index](), Instant::now());
        let rate = rate(targets[index], shape, ROUND).await;
        1e9 * (cpu_times[index]() - before).div_duration_f64(started.elapsed()) / rate
    })
    .await;
}

/// Measures two systems in turn. Prints their median rates, and the median and range of the rounds' ratios.
pub async fn interleave(title: &str, names: [&str; 2], rounds: u32, rate: impl AsyncFn(usize) -> f64) {
    interleave_in("/s", title, names, rounds, rate).await;
}

/// Like [`interleave`], for figures in another unit.
pub async fn interleave_in(
    unit: &str,
    title: &str,
    names: [&str; 2],
    rounds: u32,
    rate: impl AsyncFn(usize) -> f64,
) {
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..rounds as usize {
        // Alternate the order, so that a drift in the machine's speed favours neither system.
        for index in [round % 2, 1 - round % 2] {
            rates[index].push(rate(index).await);
        }
    }
    println!("{title}");
    for (name, rates) in names.iter().zip(&rates) {
        println!("  {name:<10} {:>10.0}{unit}", median(rates));
    }
    let mut ratios: Vec<f64> = rates[0].iter().zip(&rates[1]).map(|(a, b)| a / b).collect();
    ratios.sort_by(f64::total_cmp);
    let (low, high) = (ratios[0], ratios[ratios.len() - 1]);
    println!("  {}: {:.2} ({low:.2} to {high:.2})", names.join(" / "), median(&ratios));
}

/// Returns the devices per second of one round.
pub async fn rate(target: &Target, shape: Shape, duration: Duration) -> f64 {
    let round = Round::run(shape.callers, &|caller, mut meter| {
        let (call, devices) = (Arc::clone(&target.call), target.devices);
        let mut random = SmallRng::seed_from_u64(rand::random());
        Box::pin(async move {
            while meter.elapsed() < duration {
                let chosen = (0..shape.devices_per_call).map(|_| random.random_range(0..devices));
                call(caller, chosen.collect()).await;
                meter.record(Ok(()));
            }
            meter
        })
    })
    .await;
    assert_eq!(round.first_error, None, "{}", target.name);
    round.rate() * shape.devices_per_call as f64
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
