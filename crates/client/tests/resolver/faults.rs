//! Property test: under any sequence of faults, results are monotonic and state their true source and age.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{
    LastKnownFile, LastKnownOptions, Options, ResolveError, Resolved, Resolver, ResolverOptions, Source,
    bounded, local, v1,
};
use futures_util::future::join_all;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use ring::hmac;
use tokio::time::Instant;

use crate::link::Link;
use crate::test_bed::{ResolverBed, fast_fallback, fast_options};

const NODES: usize = 3;
const DEVICES: [&str; 3] = ["d-1", "d-2", "d-3"];
const DEADLINE: Duration = Duration::from_millis(250);
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const ELECTION_TIME: Duration = Duration::from_millis(60);
/// Tolerance for ages, which the cache and its file store in whole milliseconds.
const AGE_TOLERANCE: Duration = Duration::from_millis(3);

#[derive(Debug, Clone)]
enum ScenarioStep {
    Move(usize, u8),
    Remove(usize),
    FallBehind(usize),
    CatchUp(usize),
    Cut(usize),
    Restore(usize),
    Slow(usize),
    Fast(usize),
    LoseQuorum,
    GainQuorum,
    ChangeLeader,
    /// Restarts the client process.
    Restart(RestartFault),
    Resolve(usize),
    ResolveWeakly(usize, bool),
    ResolveAll,
    /// Moves a device several times. After each move, new lookups start beside the earlier ones.
    Overlap(usize),
}

/// A fault that affects the cache file while the client is stopped.
#[derive(Debug, Clone)]
enum RestartFault {
    Nothing,
    Corrupt(prop::sample::Index),
    /// Shifts the wall clock by this many seconds.
    Clock(i64),
}

fn restart_fault() -> impl Strategy<Value = RestartFault> {
    prop_oneof![
        2 => Just(RestartFault::Nothing),
        1 => any::<prop::sample::Index>().prop_map(RestartFault::Corrupt),
        1 => (-100_000..100_000i64).prop_map(RestartFault::Clock),
    ]
}

fn step() -> impl Strategy<Value = ScenarioStep> {
    let (node, device) = (0..NODES, 0..DEVICES.len());
    prop_oneof![
        3 => (device.clone(), any::<u8>()).prop_map(|(device, hub)| ScenarioStep::Move(device, hub % 5)),
        1 => device.clone().prop_map(ScenarioStep::Remove),
        1 => node.clone().prop_map(ScenarioStep::FallBehind),
        1 => node.clone().prop_map(ScenarioStep::CatchUp),
        2 => node.clone().prop_map(ScenarioStep::Cut),
        2 => node.clone().prop_map(ScenarioStep::Restore),
        1 => node.clone().prop_map(ScenarioStep::Slow),
        1 => node.prop_map(ScenarioStep::Fast),
        2 => Just(ScenarioStep::LoseQuorum),
        2 => Just(ScenarioStep::GainQuorum),
        1 => Just(ScenarioStep::ChangeLeader),
        2 => restart_fault().prop_map(ScenarioStep::Restart),
        8 => device.clone().prop_map(ScenarioStep::Resolve),
        2 => device.clone().prop_map(ScenarioStep::Overlap),
        2 => (device, any::<bool>()).prop_map(|(device, is_local)| ScenarioStep::ResolveWeakly(device, is_local)),
        1 => Just(ScenarioStep::ResolveAll),
    ]
}

/// Observations across client restarts.
#[derive(Default, Clone)]
struct ReadHistory {
    /// The highest epoch of each device.
    epochs: BTreeMap<usize, u64>,
    /// Time and size of each forward clock jump. A jump ages all earlier entries.
    jumps: Vec<(Instant, Duration)>,
}

/// A simulated client process.
struct ClientProcess {
    resolver: Resolver,
    started: Instant,
    resolutions: u32,
}

impl ClientProcess {
    fn start(bed: &ResolverBed, path: &Path) -> Self {
        let options = Options {
            deadline: DEADLINE,
            attempt_timeout: ATTEMPT_TIMEOUT,
            hedge_after: Duration::from_millis(10),
            ..fast_options()
        };
        let last_known = LastKnownOptions {
            file: Some(LastKnownFile { path: path.to_owned(), key: None }),
            ..LastKnownOptions::default()
        };
        let patience = Duration::from_millis(40);
        let resolver = ResolverOptions { last_known, patience, ..fast_fallback() };
        let resolver = Resolver::new(bed.client(options), resolver).unwrap();
        Self { resolver, started: Instant::now(), resolutions: 0 }
    }

    /// The retry budget is a burst of 10, plus 10 per second, plus a fifth of the previous second's calls.
    /// One resolution makes at most eight calls.
    fn check_retries(&self) {
        let (seconds, calls) = (self.started.elapsed().as_secs_f64(), f64::from(8 * self.resolutions));
        let (retries, limit) = (self.resolver.stats().repeats, 11.0 + 10.0 * seconds + 0.4 * calls);
        assert!(retries as f64 <= limit, "{retries} retries exceed the limit of {limit}");
    }
}

/// Simulates a clock jump: shifts the file's timestamp in the opposite direction and signs the file again.
fn shift_clock(path: &Path, seconds: i64) {
    let Ok(mut bytes) = std::fs::read(path) else { return };
    bytes.truncate(bytes.len() - 32);
    let written = u64::from_le_bytes(bytes[28..36].try_into().unwrap());
    bytes[28..36].copy_from_slice(&written.saturating_add_signed(-seconds * 1_000).to_le_bytes());
    let sign = |key: &[u8], data: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data);
    let signature = sign(sign(&bytes[..12], &bytes[12..28]).as_ref(), &bytes);
    bytes.extend_from_slice(signature.as_ref());
    std::fs::write(path, bytes).unwrap();
}

async fn run_scenario(steps: Vec<ScenarioStep>) {
    let folder = tempfile::tempdir().unwrap();
    let mut path = folder.path().join("known");
    let mut bed = ResolverBed::start(NODES).await;
    for device in DEVICES {
        bed.directory.put(device, Some("hub-0"));
    }
    let mut process = ClientProcess::start(&bed, &path);
    let mut history = ReadHistory::default();
    for step in steps {
        match step {
            ScenarioStep::Move(device, hub) => {
                bed.directory.put(DEVICES[device], Some(&format!("hub-{hub}")));
            }
            ScenarioStep::Remove(device) => drop(bed.directory.put(DEVICES[device], None)),
            ScenarioStep::FallBehind(node) => bed.nodes[node].fall_behind(),
            ScenarioStep::CatchUp(node) => bed.nodes[node].catch_up(),
            ScenarioStep::Cut(node) => bed.links[node].cut().await,
            ScenarioStep::Restore(node) => bed.links[node].restore(),
            ScenarioStep::Slow(node) => bed.nodes[node].delay_ms.store(60, Ordering::SeqCst),
            ScenarioStep::Fast(node) => bed.nodes[node].delay_ms.store(0, Ordering::SeqCst),
            ScenarioStep::LoseQuorum => bed.directory.set_quorum(false),
            ScenarioStep::GainQuorum => bed.directory.set_quorum(true),
            ScenarioStep::ChangeLeader => bed.directory.start_election(ELECTION_TIME),
            ScenarioStep::Restart(restart_fault) => {
                process.resolver.save().await.unwrap();
                process.check_retries();
                // The old resolver's task can still write its file, so the new process gets a copy.
                let copy = path.with_added_extension("next");
                if path.exists() {
                    std::fs::copy(&path, &copy).unwrap();
                }
                path = copy;
                match restart_fault {
                    RestartFault::Nothing => {}
                    RestartFault::Corrupt(at) => {
                        if let Ok(mut bytes) = std::fs::read(&path) {
                            let at = at.index(bytes.len());
                            bytes[at] ^= 1 << (at % 8);
                            std::fs::write(&path, bytes).unwrap();
                        }
                        // The resolver discards a corrupt file, and its session with it.
                        history = ReadHistory::default();
                    }
                    RestartFault::Clock(seconds) => {
                        shift_clock(&path, seconds);
                        match u64::try_from(seconds) {
                            Ok(forward) => history.jumps.push((Instant::now(), Duration::from_secs(forward))),
                            // The resolver discards a file with a future timestamp.
                            Err(_) => history = ReadHistory::default(),
                        }
                    }
                }
                process = ClientProcess::start(&bed, &path);
            }
            ScenarioStep::Resolve(device) => {
                resolve_and_check(&bed, &mut process, &mut history, device, None).await
            }
            ScenarioStep::ResolveWeakly(device, true) => {
                resolve_and_check(&bed, &mut process, &mut history, device, local()).await;
            }
            ScenarioStep::ResolveWeakly(device, false) => {
                let consistency = bounded(Duration::from_secs(5));
                resolve_and_check(&bed, &mut process, &mut history, device, consistency).await;
            }
            ScenarioStep::Overlap(device) => {
                overlap_and_check(&bed, &mut process, &mut history, device).await
            }
            ScenarioStep::ResolveAll => {
                process.resolutions += 1;
                let started = Instant::now();
                if let Ok(responses) = process.resolver.resolve_many(&DEVICES).await {
                    for (device, response) in responses.into_iter().enumerate() {
                        if let Ok(found) = response {
                            check(&bed, &mut history, device, &found, started);
                        }
                    }
                }
            }
        }
    }
    process.check_retries();
}

async fn overlap_and_check(
    bed: &ResolverBed,
    process: &mut ClientProcess,
    history: &mut ReadHistory,
    device: usize,
) {
    const MOVES: u32 = 8;
    // Slow responses keep the earlier calls in flight.
    let delays = Vec::from_iter(bed.nodes.iter().map(|node| node.delay_ms.fetch_max(8, Ordering::SeqCst)));
    let resolver = &process.resolver;
    let lookups = (0..MOVES).map(async |turn| {
        tokio::time::sleep(Duration::from_millis(3) * turn).await;
        let revision = bed.directory.put(DEVICES[device], Some(&format!("hub-{turn}")));
        let started = Instant::now();
        let request =
            v1::BatchLookupRequest { device_ids: DEVICES.map(String::from).into(), ..Default::default() };
        let (one, many, batch) = tokio::join!(
            resolver.resolve(DEVICES[device]),
            resolver.resolve_many(&DEVICES),
            resolver.client().batch_lookup(request),
        );
        if let Ok(batch) = batch {
            assert!(batch.revisions[device] >= revision, "{batch:?} is not the newest");
        }
        let of_many = many.ok().and_then(|mut results| results.swap_remove(device).ok());
        (started, [one.ok(), of_many])
    });
    let results = join_all(lookups).await;
    // Concurrent lookups have no order among themselves.
    let before = history.clone();
    for (started, results) in results {
        for found in results.into_iter().flatten() {
            check(bed, &mut before.clone(), device, &found, started);
            let newest = history.epochs.entry(device).or_default();
            *newest = found.epoch.max(*newest);
        }
    }
    for (node, delay) in bed.nodes.iter().zip(delays) {
        node.delay_ms.store(delay, Ordering::SeqCst);
    }
    process.resolutions += 3 * MOVES;
}

async fn resolve_and_check(
    bed: &ResolverBed,
    process: &mut ClientProcess,
    history: &mut ReadHistory,
    device: usize,
    consistency: Option<berth_client::v1::Consistency>,
) {
    let is_healthy = bed.directory.has_leader()
        && bed.links.iter().all(|link| !link.is_cut())
        && bed.nodes.iter().all(|node| node.delay_ms.load(Ordering::SeqCst) == 0);
    process.resolutions += 1;
    let started = Instant::now();
    let response = process.resolver.resolve_at(DEVICES[device], consistency).await;
    let elapsed = started.elapsed();
    assert!(elapsed < DEADLINE + AGE_TOLERANCE, "deadline exceeded: {elapsed:?}");
    match response {
        Ok(found) => check(bed, history, device, &found, started),
        Err(ResolveError::NoHub(no_hub)) => {
            let exists = bed.directory.mapping_at(DEVICES[device], u64::MAX).is_some();
            assert!(!no_hub.confirmed || !exists, "{no_hub:?}");
        }
        Err(ResolveError::Failed(error)) => assert!(!is_healthy, "{error}, after {elapsed:?}"),
    }
}

/// Asserts that a result was once correct, is monotonic, and states a valid age and source.
fn check(bed: &ResolverBed, history: &mut ReadHistory, device: usize, found: &Resolved, started: Instant) {
    let expected = bed
        .directory
        .mapping_at(DEVICES[device], found.revision)
        .expect("the device existed at that revision");
    assert_eq!(
        (expected.hub.as_deref(), expected.epoch),
        (Some(found.hub.as_str()), found.epoch),
        "{found:?}"
    );
    let newest = history.epochs.entry(device).or_default();
    assert!(found.epoch >= *newest, "epoch {newest} was seen before {found:?}");
    *newest = found.epoch;
    let replaced_at = bed.directory.replaced_at(DEVICES[device], found.revision);
    let stale_for = replaced_at.map_or(Duration::ZERO, |at| started.saturating_duration_since(at));
    assert!(found.age + AGE_TOLERANCE >= stale_for, "{found:?} has been stale for {stale_for:?}");
    if found.source != Source::LastKnown {
        assert!(!bed.links.iter().all(Link::is_cut), "no node was reachable for {found:?}");
    }
    match found.source {
        Source::Linearizable => {
            assert!(replaced_at.is_none_or(|at| at > started), "{found:?} is not the newest")
        }
        Source::Bounded => {}
        Source::LastKnown => {
            let read_at = bed.directory.read_at(DEVICES[device]).expect("a node served the device");
            let jumps = history.jumps.iter().filter(|(at, _)| *at > read_at).map(|(_, by)| *by);
            let age = started.saturating_duration_since(read_at) + jumps.sum::<Duration>();
            assert!(found.age + AGE_TOLERANCE >= age, "{found:?} was read {age:?} ago");
        }
        Source::Dps => panic!("DPS is not configured: {found:?}"),
    }
}

#[test]
fn reads_stay_monotonic_under_faults() {
    let config = Config { cases: 60, max_shrink_iters: 60, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new(config);
    let result = runner.run(&prop::collection::vec(step(), 1..40), |steps| {
        berth_sim::run(run_scenario(steps));
        Ok(())
    });
    if let Err(error) = result {
        panic!("{error}");
    }
}
