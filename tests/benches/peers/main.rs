//! Compares Berth with etcd, Redis, a bare gRPC service and a cache in each gateway, and measures it at scale.
//!
//! ```text
//! cargo bench -p berth-tests --bench peers                  # the default measurements
//! cargo bench -p berth-tests --bench peers -- unary batch   # selected ones
//! ```
//!
//! `etcd`, `nginx` and the `redis-server` of Redis 8 must be on `PATH`, and so must a `python3` with redis-py and hiredis.
//! All servers use loopback TCP and a temporary directory.
//! `BERTH_BINARY` selects another build of Berth. Cargo's `--no-default-features` then skips the link of this one.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a benchmark prints its results and panics on failure"
)]

mod agent;
mod clients;
mod compare;
mod directory;
mod disruption;
mod etcd;
mod fleet;
mod gateway;
mod history;
mod links;
mod load;
mod moves;
mod proxy;
mod python;
mod redis;
mod regions;
mod scale;
mod scans;
mod server;
mod service;
mod sick_stamp;

use std::process::ExitCode;

use clap::{Parser, ValueEnum};

/// The load generator shares the CPUs with the servers, so it uses the faster allocator too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Compare Berth with etcd, Redis, a bare gRPC service and a cache in each gateway
#[derive(Parser)]
struct Options {
    /// Measurements to run; by default, all except `growth` and `huge`
    measurements: Vec<Measurement>,
    /// Number of devices
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    devices: u64,
    /// Rounds per comparison
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Include another `berth` binary in the comparisons; it is listed under its file name
    #[arg(long, value_name = "PATH")]
    baseline: Vec<String>,
    /// Kinds of gateway in the comparisons with a cache
    #[arg(long, value_delimiter = ',', default_value = "cache,shared,listing,follow,gateway")]
    sides: Vec<moves::Side>,
    /// `cargo bench` passes this flag.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Measurement {
    /// Memory of a node, against Redis
    Memory,
    /// The same with GUIDs as device IDs
    Guids,
    /// Lookups by one caller, against etcd
    Single,
    /// Concurrent lookups, against the echo service
    Unary,
    /// Lookups with TLS and roles, against those without and against etcd with TLS
    Tls,
    /// A first `Follow`, against `Lookup`
    Follow,
    /// Bare `BatchLookup` calls, against Redis MGET
    Batch,
    /// `Client::batch_lookup`, which merges concurrent calls, against Redis MGET
    Client,
    /// `Resolver::resolve_many`, against Redis MGET
    Many,
    /// `Resolver::resolve`, against Redis GET
    Resolver,
    /// Latency of `resolve` beside `resolve_many`, against Redis
    Mixed,
    /// Lookups through the agent, against a node's HTTP API
    Agent,
    /// Twin reads through the gateway, against nginx as a plain proxy
    Proxy,
    /// A Python app's CPU time per lookup, against redis-py with hiredis
    Python,
    /// Concurrent writes, against etcd
    Writes,
    /// Lookup latency during a bulk write, against etcd
    Bulk,
    /// Time from the death of the leader to the next lookup, against etcd with similar timers
    Failover,
    /// Lookup latency with 100 watch streams, against none
    Watches,
    /// Imports into new clusters, against the baseline
    Import,
    /// Lookup latency when the nodes are 20 ms apart
    Links,
    /// Calls to devices in three regions, with and without a weak first step, against a cache
    Regions,
    /// The leader's CPU time for each learner that serves lookups
    Learners,
    /// Watch streams and the history, against lookups and exports
    History,
    /// Lookup latency beside 12 scans of each kind, against an idle node
    Scans,
    /// Calls to ten devices in a handover, against a cache
    Handover,
    /// The same if DPS takes 3 s to assign a device
    SlowDps,
    /// One gateway's calls to all 150 devices of a handover, against a cache
    Crowd,
    /// Calls to ten devices in an evacuation from a lost hub, against a cache
    Evacuation,
    /// Calls to 1,000 devices that moved without Berth, against a cache
    Unannounced,
    /// Calls to the 3,000 of a group's 6,000 members that moved without Berth, against a cache
    Surge,
    /// The same if DPS's pages lag by 25 s
    LaggingSurge,
    /// Calls to a healthy stamp beside a stamp in trouble, against a quiet period; exits with 1 if they suffer
    SickStamp,
    /// Import, restart and catch-up with 10 times the devices
    Large,
    /// One node with 10 times the devices: import and start, against the baseline
    Growth,
    /// One node with 100 times the devices
    Huge,
}

/// A `berth` binary under comparison.
struct Build {
    name: &'static str,
    binary: String,
}

impl Build {
    fn baseline(path: &str) -> Self {
        Self { name: path.rsplit('/').next().unwrap_or(path).to_owned().leak(), binary: path.to_owned() }
    }

    fn names(builds: &[Self]) -> Vec<&'static str> {
        builds.iter().map(|build| build.name).collect()
    }
}

impl Options {
    fn includes(&self, measurement: Measurement) -> bool {
        self.measurements.contains(&measurement)
            || (self.measurements.is_empty()
                && !matches!(measurement, Measurement::Growth | Measurement::Huge))
    }

    fn includes_any(&self, measurements: &[Measurement]) -> bool {
        measurements.iter().any(|measurement| self.includes(*measurement))
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let binary = berth_tests::process::binary_under_test(
        option_env!("CARGO_BIN_EXE_berth_under_test").unwrap_or_default(),
    );
    let mut builds = vec![Build { name: "Berth", binary: binary.clone() }];
    builds.extend(options.baseline.iter().map(|path| Build::baseline(path)));
    if options.includes(Measurement::Memory) {
        compare::memory(&builds, fleet::device_id, &options).await;
    }
    if options.includes(Measurement::Guids) {
        compare::memory(&builds, fleet::guid, &options).await;
    }
    compare::run(&builds, &options).await;
    if options.includes(Measurement::Tls) {
        compare::tls(&binary, &options).await;
    }
    if options.includes(Measurement::Follow) {
        compare::follow(&builds, &options).await;
    }
    if options.includes(Measurement::Bulk) {
        disruption::bulk(&builds, &options).await;
    }
    if builds.len() > 1 && options.includes(Measurement::Import) {
        compare::imports(&builds, &options).await;
    }
    if options.includes(Measurement::Failover) {
        disruption::failover(&builds, options.rounds).await;
    }
    for build in builds.iter().filter(|_| options.includes(Measurement::Watches)) {
        history::watches(build, &options).await;
    }
    if options.includes(Measurement::Agent) {
        agent::run(&binary, &options).await;
    }
    if options.includes(Measurement::Proxy) {
        proxy::run(&builds, &options).await;
    }
    if options.includes(Measurement::Python) {
        python::run(&binary, &options).await;
    }
    if options.includes(Measurement::Links) {
        links::latency(&binary).await;
    }
    if options.includes(Measurement::Regions) {
        regions::run(&binary, options.rounds).await;
    }
    if options.includes(Measurement::Learners) {
        scale::learners(&binary).await;
    }
    if options.includes(Measurement::History) {
        history::run(&binary, &options).await;
    }
    if options.includes(Measurement::Scans) {
        scans::run(&binary, &options).await;
    }
    moves::run(&binary, &options).await;
    if options.includes(Measurement::Large) {
        scale::large(&binary, options.devices).await;
    }
    if options.includes(Measurement::Growth) {
        scale::growth(&builds, &options).await;
    }
    if options.includes(Measurement::Huge) {
        scale::huge(&binary, &options).await;
    }
    if options.includes(Measurement::SickStamp) {
        return sick_stamp::run(&binary, options.rounds).await;
    }
    ExitCode::SUCCESS
}
