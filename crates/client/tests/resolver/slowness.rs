//! Property test: a slow cluster corrects a stale hub in one round trip, an outage still gives the last known hub, and
//! "not found" ends a call only after a verified report.
//!
//! The node holds its responses until the test releases them, so the test counts round trips instead of time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::v1::OperationKind;
use berth_client::{Call, HubFailure, HubFailureKind, Options, Resolved, Resolver, ResolverOptions};
use berth_sim::{apply, simulated};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use tokio::task::JoinSet;

use crate::test_bed::{ResolverBed, fast_options};

const SEEDS: u64 = 24;
const DEVICES: [&str; 2] = ["d-1", "d-2"];
/// The shortest timeout for which the manual promises a fallback.
const TIMEOUT: Duration = Duration::from_millis(250);
const LONG: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Caller {
    Single,
    Batch,
    WithDevice,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Slow,
    Cut,
    NoQuorum,
    /// Azure fails to verify one report.
    Unverified,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The device moves or is removed, and the cluster answers more slowly than the caller can wait.
    SlowChange { is_removed: bool },
    /// The caller looks the device up during the fault.
    Outage(Fault),
    /// The device moves unannounced. The fault lasts until an operation has failed at the old hub.
    Unannounced(Fault),
}

#[derive(Debug)]
struct NotFound;

impl HubFailure for NotFound {
    fn seen(&self) -> HubFailureKind {
        HubFailureKind::NotFound
    }
}

struct SlowCluster {
    bed: ResolverBed,
    resolver: Resolver,
}

impl SlowCluster {
    async fn start(patience: Duration) -> Self {
        let bed = ResolverBed::start(1).await;
        // The test would mistake a hedge of an earlier lookup for the request that it waits for.
        let options = Options { deadline: LONG, hedge_after: LONG, attempts_max: u32::MAX, ..fast_options() };
        let client = bed.client(options);
        let resolver = Resolver::new(client, ResolverOptions { patience, ..Default::default() }).unwrap();
        Self { bed, resolver }
    }

    fn new_hub(&self) -> String {
        format!("hub-{}", self.bed.directory.revision())
    }

    /// Returns the hub that the caller gets within the short timeout.
    async fn look_up(&self, caller: Caller, device: &str) -> Option<String> {
        let resolver = self.resolver.with_deadline(TIMEOUT);
        let found = match caller {
            Caller::Single => resolver.resolve(device).await.ok(),
            Caller::Batch => resolver.resolve_many(&[device]).await.ok()?.remove(0).ok(),
            Caller::WithDevice => {
                let call = Call { deadline: TIMEOUT, kind: OperationKind::Method, ..Call::default() };
                resolver.with_device(device, call, async |at| Ok::<_, NotFound>(at)).await.ok()
            }
        };
        found.map(|found| found.hub)
    }

    async fn wait_for_hub(&self, caller: Caller, device: &str, hub: Option<&str>) {
        while self.look_up(caller, device).await.as_deref() != hub {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn begin(&mut self, fault: Fault) {
        match fault {
            Fault::Slow => self.bed.nodes[0].answer_and_hold(),
            Fault::Cut => self.bed.links[0].cut().await,
            Fault::NoQuorum => self.bed.directory.set_quorum(false),
            Fault::Unverified => self.bed.directory.unverified_reports.store(1, Ordering::SeqCst),
        }
    }

    fn heal(&mut self) {
        self.bed.nodes[0].released.send_replace(usize::MAX);
        self.bed.links[0].restore();
        self.bed.directory.set_quorum(true);
    }

    async fn take(&mut self, step: Step, caller: Caller, device: &str) {
        let old = self.new_hub();
        self.bed.directory.put(device, Some(&old));
        self.wait_for_hub(caller, device, Some(&old)).await;
        let new = self.new_hub();
        match step {
            Step::SlowChange { is_removed } => {
                let node = &self.bed.nodes[0];
                let new = if is_removed { None } else { Some(new.as_str()) };
                self.bed.directory.put(device, new);
                node.answer_and_hold();
                let earlier = *node.released.borrow();
                self.look_up(caller, device).await;
                while !node.requested.lock().unwrap()[earlier..].concat().iter().any(|id| id == device) {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                node.answer_and_hold();
                // The node holds the responses of these lookups, so only the first one can have corrected the cache.
                self.wait_for_hub(caller, device, new).await;
            }
            Step::Outage(fault) => {
                self.begin(fault).await;
                assert_eq!(self.look_up(caller, device).await, Some(old));
            }
            Step::Unannounced(fault) => {
                self.bed.directory.azure_hubs.lock().unwrap().insert(device.to_owned(), new.clone());
                self.begin(fault).await;
                let resolver = self.resolver.clone();
                let has_failed = tokio::sync::Notify::new();
                let operation = async |at: Resolved| {
                    if at.hub == new {
                        return Ok(());
                    }
                    has_failed.notify_one();
                    Err(NotFound)
                };
                let call = resolver.with_device(
                    device,
                    Call { deadline: LONG, kind: OperationKind::Method, ..Call::default() },
                    operation,
                );
                let (result, ()) = tokio::join!(call, async {
                    has_failed.notified().await;
                    self.heal();
                });
                result.unwrap();
            }
        }
        self.heal();
    }
}

fn case() -> impl Strategy<Value = (Duration, Vec<(Step, Caller, &'static str)>)> {
    let fault = prop::sample::select(&[Fault::Slow, Fault::Cut, Fault::NoQuorum, Fault::Unverified]);
    let step = prop_oneof![
        2 => any::<bool>().prop_map(|is_removed| Step::SlowChange { is_removed }),
        1 => fault.clone().prop_map(Step::Outage),
        1 => fault.prop_map(Step::Unannounced),
    ];
    let caller = prop::sample::select(&[Caller::Single, Caller::Batch, Caller::WithDevice]);
    // The patience ends before or after the caller's timeout.
    let patience = prop::sample::select(&[40, 1_000]).prop_map(Duration::from_millis);
    (patience, prop::collection::vec((step, caller, prop::sample::select(&DEVICES)), 2..6))
}

#[apply(simulated!)]
async fn callers_follow_devices_under_delays_and_outages() {
    let tasks = tokio::task::LocalSet::new();
    let mut cases = JoinSet::new();
    for seed in 0..SEEDS {
        let mut runner = TestRunner::new(Config { rng_seed: RngSeed::Fixed(seed), ..Config::default() });
        let (patience, steps) = case().new_tree(&mut runner).unwrap().current();
        let run = async move {
            let mut world = SlowCluster::start(patience).await;
            for (step, caller, device) in steps {
                let result = tokio::time::timeout(LONG, world.take(step, caller, device)).await;
                assert!(result.is_ok(), "seed {seed}: {step:?} for {caller:?} has not ended");
            }
        };
        cases.spawn_local_on(run, &tasks);
    }
    tasks.run_until(cases.join_all()).await;
}
