//! A closed-loop load generator that alternates between systems.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tonic::transport::Channel;

pub const CONNECTIONS: usize = 4;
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

/// Returns lazy gRPC connections.
pub fn channels(address: impl std::fmt::Display) -> Vec<Channel> {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    (0..CONNECTIONS).map(|_| endpoint.connect_lazy()).collect()
}

/// Makes a unary gRPC call without a generated client.
pub async fn unary<Request, Response>(
    channel: Channel,
    path: &'static str,
    request: Request,
) -> Result<Response, tonic::Status>
where
    Request: prost::Message + 'static,
    Response: prost::Message + Default + 'static,
{
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let (path, codec) = (http::uri::PathAndQuery::from_static(path), tonic_prost::ProstCodec::default());
    grpc.unary(tonic::Request::new(request), path, codec).await.map(tonic::Response::into_inner)
}

/// Runs interleaved rounds. Prints each target's median rate, and the median ratio of the first target to it.
pub async fn compare(title: &str, shape: Shape, rounds: u32, targets: &[Target]) {
    for target in targets {
        rate(target, shape, WARM_UP).await;
    }
    let mut rates = vec![Vec::new(); targets.len()];
    for round in 0..rounds as usize {
        // Rotate the order, so that no target always follows the same one.
        for index in (0..targets.len()).map(|index| (index + round) % targets.len()) {
            rates[index].push(rate(&targets[index], shape, ROUND).await);
        }
    }
    println!("{title}");
    for (index, target) in targets.iter().enumerate() {
        print!("  {:<10} {:>10.0}/s", target.name, median(&mut rates[index].clone()));
        if index > 0 {
            let mut ratios: Vec<f64> = rates[0].iter().zip(&rates[index]).map(|(a, b)| a / b).collect();
            let (ratio, low, high) = (median(&mut ratios), ratios[0], ratios[ratios.len() - 1]);
            print!("   {} / {}: {ratio:.2} ({low:.2} to {high:.2})", targets[0].name, target.name);
        }
        println!();
    }
}

/// Returns the devices per second of one round.
pub async fn rate(target: &Target, shape: Shape, duration: Duration) -> f64 {
    let started = Instant::now();
    let callers = (0..shape.callers).map(|caller| {
        let (call, devices) = (Arc::clone(&target.call), target.devices);
        async move {
            let (mut random, mut done) = (SmallRng::seed_from_u64(rand::random()), 0);
            while started.elapsed() < duration {
                let chosen = (0..shape.devices_per_call).map(|_| random.random_range(0..devices));
                call(caller, chosen.collect()).await;
                done += shape.devices_per_call;
            }
            done
        }
    });
    let done: usize = JoinSet::from_iter(callers).join_all().await.into_iter().sum();
    done as f64 / started.elapsed().as_secs_f64()
}

/// Passes each of the first `devices` devices to `call` once, in batches.
pub async fn fill(call: Call, devices: u64) {
    let callers = (0..BATCH.callers).map(|caller| {
        let (call, size) = (Arc::clone(&call), BATCH.devices_per_call);
        async move {
            for first in (0..devices).step_by(size).skip(caller).step_by(BATCH.callers) {
                call(caller, (first..devices).take(size).collect()).await;
            }
        }
    });
    JoinSet::from_iter(callers).join_all().await;
}

/// Sorts `values` and returns the middle one.
pub fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
