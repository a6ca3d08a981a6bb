//! Property test of reconciliation, with random sequences of Azure changes, requests and restarts.
//!
//! - DPS queries respect the budget and `Retry-After`.
//! - A device has at most one DPS query in flight.
//! - Epochs never decrease.
//! - The directory matches Azure once faults stop and the devices have registered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::Identity;
use berth_consensus::raft::Clock;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::{HubName, RegistrationId, Scope, Timestamp};
use berth_proto::convert::Consistency;
use berth_proto::v1;
use berth_proto::v1::HubObservation;
use berth_reconcile::{AzureApi, AzureApiError};
use berth_server::config::Settings;
use berth_server::run::Dependencies;
use berth_tests::clock::ManualClock;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::bed::{SCOPE, request, topology};
use super::read_through::lookup_request;
use crate::{HUB_1, HUB_2, TestNode, apply, assignment};

const DEVICES: [&str; 3] = ["d-0", "d-1", "d-2"];
const HUBS: [&str; 2] = [HUB_1, HUB_2];
/// Share of the DPS quota of 1,000 calls per minute.
const BUDGET_PERCENT: u32 = 3;
const PER_MINUTE: usize = 30;
/// Calls allowed above the rate: a token bucket's burst of two, plus one call that has just started.
const BURST: usize = 3;
/// The directory must converge within this many rounds, one minute apart.
const ROUNDS_MAX: usize = 8;
const CASES: u32 = 12;

/// An event. Devices and hubs are indexes into [`DEVICES`] and [`HUBS`].
#[derive(Debug, Clone)]
enum Step {
    /// The device registers and gets this hub.
    Register(usize, usize),
    /// Sets the device's state in DPS.
    DpsState(usize, DpsState),
    Identity(usize, ObservedIdentity),
    /// An operator puts the device on a hub.
    Assign(usize, usize),
    /// A gateway reports the device as not found. `true` uses a stale epoch.
    Report(usize, bool),
    LookUp(usize),
    AdvanceMs(u64),
    Outage(bool),
    /// Throttles the next DPS call, with this `Retry-After` in seconds.
    Throttle(u64),
    /// Delays all Azure responses until `Release`.
    Hold,
    Release,
    Restart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DpsState {
    None,
    Unassigned,
    Assigning,
    Failed,
    Assigned(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let (device, hub) = (0..DEVICES.len(), 0..HUBS.len());
    let record = prop::sample::select(vec![
        DpsState::None,
        DpsState::Unassigned,
        DpsState::Assigning,
        DpsState::Failed,
    ]);
    let identity = prop::sample::select(vec![
        ObservedIdentity::Enabled,
        ObservedIdentity::Disabled,
        ObservedIdentity::Missing,
    ]);
    prop_oneof![
        4 => (device.clone(), hub.clone()).prop_map(|(device, hub)| Step::Register(device, hub)),
        2 => (device.clone(), record).prop_map(|(device, record)| Step::DpsState(device, record)),
        2 => (device.clone(), identity).prop_map(|(device, identity)| Step::Identity(device, identity)),
        2 => (device.clone(), hub).prop_map(|(device, hub)| Step::Assign(device, hub)),
        8 => (device.clone(), prop::bool::weighted(0.1)).prop_map(|(device, stale)| Step::Report(device, stale)),
        5 => device.prop_map(Step::LookUp),
        5 => prop::sample::select(vec![100, 2_000, 6_000, 61_000]).prop_map(Step::AdvanceMs),
        1 => any::<bool>().prop_map(Step::Outage),
        1 => (1..100u64).prop_map(Step::Throttle),
        2 => Just(Step::Hold),
        2 => Just(Step::Release),
        1 => Just(Step::Restart),
    ]
}

struct AzureDevice {
    record: DpsState,
    updated: u64,
    identity: ObservedIdentity,
}

/// The simulated Azure and its call history. An incarnation is one run of the node between restarts.
struct AzureModel {
    devices: BTreeMap<String, AzureDevice>,
    is_down: bool,
    throttle: Option<u64>,
    /// DPS calls in flight, by incarnation and registration ID.
    in_flight: BTreeMap<(usize, String), usize>,
    /// Times of DPS calls, by incarnation.
    calls: BTreeMap<usize, Vec<u64>>,
    /// End of the `Retry-After` period, by incarnation.
    throttled_until: BTreeMap<usize, u64>,
    /// Periods that bind from the next step on. A concurrent call can start before the node has seen the response.
    announced_until: BTreeMap<usize, u64>,
    violations: Vec<String>,
}

/// One incarnation's connection to [`AzureModel`].
struct ModelAzure {
    azure: Arc<Mutex<AzureModel>>,
    incarnation: usize,
    clock: ManualClock,
    paused: watch::Receiver<bool>,
}

impl ModelAzure {
    async fn dps<T>(&self, id: &str, respond: impl FnOnce(DpsState, u64) -> T) -> Result<T, AzureApiError> {
        let key = (self.incarnation, id.to_owned());
        let response = {
            let (mut azure, now) = (self.azure.lock(), self.clock.now_ms());
            azure.calls.entry(self.incarnation).or_default().push(now);
            if azure.throttled_until.get(&self.incarnation).is_some_and(|until| now < *until) {
                azure.violations.push(format!("DPS was called at {now}, during a Retry-After period"));
            }
            let in_flight = azure.in_flight.entry(key.clone()).or_default();
            *in_flight += 1;
            if *in_flight > 1 {
                azure.violations.push(format!("two concurrent DPS queries for {id}"));
            }
            let state = &azure.devices[id];
            let response = respond(state.record, state.updated);
            match azure.throttle.take() {
                Some(seconds) => Err(AzureApiError::Throttled {
                    problem: "too many".to_owned(),
                    retry_after: Some(Duration::from_secs(seconds)),
                }),
                None if azure.is_down => Err(AzureApiError::Unavailable("no route".to_owned())),
                None => Ok(response),
            }
        };
        let _ = self.paused.clone().wait_for(|paused| !paused).await;
        let mut azure = self.azure.lock();
        if let Some(in_flight) = azure.in_flight.get_mut(&key) {
            *in_flight -= 1;
        }
        if let Err(AzureApiError::Throttled { retry_after: Some(wait), .. }) = &response {
            let until = self.clock.now_ms() + u64::try_from(wait.as_millis()).unwrap();
            let throttled_until = azure.announced_until.entry(self.incarnation).or_default();
            *throttled_until = until.max(*throttled_until);
        }
        response
    }
}

impl AzureApi for ModelAzure {
    fn registration<'a>(
        &'a self,
        _: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        let respond = |record, updated| {
            let updated = Some(Timestamp(updated));
            match record {
                DpsState::None | DpsState::Unassigned => None,
                DpsState::Assigning => Some(ObservedRegistration::Assigning),
                DpsState::Failed => Some(ObservedRegistration::Failed { updated, code: None }),
                DpsState::Assigned(hub) => Some(ObservedRegistration::Assigned {
                    hub: HUBS[hub].parse().unwrap(),
                    device: id.as_str().parse().unwrap(),
                    updated,
                }),
            }
        };
        Box::pin(self.dps(id.as_str(), respond))
    }

    fn enrollment<'a>(
        &'a self,
        _: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        let respond =
            |record, _| (record == DpsState::Unassigned).then_some(ObservedRegistration::Unassigned);
        Box::pin(self.dps(id.as_str(), respond))
    }

    fn read_identity<'a>(
        &'a self,
        _: &'a HubName,
        id: &'a berth_azure::id::DeviceId,
    ) -> BoxFuture<'a, Result<Option<Identity>, AzureApiError>> {
        Box::pin(async move {
            let _ = self.paused.clone().wait_for(|paused| !paused).await;
            Ok(super::mock_azure::identity_body(id, self.azure.lock().devices[id.as_str()].identity))
        })
    }
}

struct Interleaving {
    server: TestNode,
    clock: ManualClock,
    azure: Arc<Mutex<AzureModel>>,
    paused: watch::Sender<bool>,
    incarnation: usize,
    /// Requests that are waiting for a delayed Azure response.
    waiting: JoinSet<()>,
    epochs: BTreeMap<usize, u64>,
    /// Every (device, hub) pair that DPS or an operator has assigned.
    assigned_hubs: BTreeSet<(usize, String)>,
}

impl Interleaving {
    async fn start() -> Self {
        let (clock, paused) = (ManualClock::default(), watch::Sender::new(false));
        let device = |id: &&str| {
            let state = AzureDevice {
                record: DpsState::None,
                updated: clock.now_ms(),
                identity: ObservedIdentity::Enabled,
            };
            ((*id).to_owned(), state)
        };
        let azure = Arc::new(Mutex::new(AzureModel {
            devices: DEVICES.iter().map(device).collect(),
            is_down: false,
            throttle: None,
            in_flight: BTreeMap::new(),
            calls: BTreeMap::new(),
            throttled_until: BTreeMap::new(),
            announced_until: BTreeMap::new(),
            violations: Vec::new(),
        }));
        let injected = injected(&azure, 0, &clock, &paused);
        let mut server = TestNode::with_settings(Settings::default(), injected).await;
        let mut topology = topology();
        topology.scopes[0].budget_percent = Some(BUDGET_PERCENT);
        server.topology.apply(apply(topology)).await.unwrap();
        let (waiting, epochs, assigned_hubs) = (JoinSet::new(), BTreeMap::new(), BTreeSet::new());
        Self { server, clock, azure, paused, incarnation: 0, waiting, epochs, assigned_hubs }
    }

    async fn run_step(mut self, step: Step) -> Self {
        let now = self.clock.now_ms();
        match step {
            Step::Register(device, hub) => {
                self.assigned_hubs.insert((device, HUBS[hub].to_owned()));
                self.change(device, |state| {
                    (state.record, state.updated) = (DpsState::Assigned(hub), now);
                });
            }
            Step::DpsState(device, record) => self.change(device, |state| {
                (state.record, state.updated) = (record, now);
            }),
            Step::Identity(device, identity) => {
                self.change(device, |state| state.identity = identity);
            }
            Step::Assign(device, hub) => {
                self.assigned_hubs.insert((device, HUBS[hub].to_owned()));
                let row = assignment(DEVICES[device], HUBS[hub]);
                let row = v1::DeviceAssignment {
                    scope: SCOPE.to_owned(),
                    status: v1::MappingStatus::Assigned as i32,
                    ..row
                };
                self.server.try_assign(row).await.unwrap();
            }
            Step::Report(device, is_stale) => self.report(device, is_stale).await,
            Step::LookUp(device) => self.look_up(device).await,
            Step::AdvanceMs(ms) => self.clock.advance(Duration::from_millis(ms)),
            Step::Outage(is_down) => self.azure.lock().is_down = is_down,
            Step::Throttle(seconds) => self.azure.lock().throttle = Some(seconds),
            Step::Hold => {
                self.paused.send_replace(true);
            }
            Step::Release => self.release().await,
            Step::Restart => {
                // A query in flight would keep the data directory locked.
                self.release().await;
                self.incarnation += 1;
                let injected = injected(&self.azure, self.incarnation, &self.clock, &self.paused);
                self.server = self.server.restart(injected).await;
            }
        }
        let announced = self.azure.lock().announced_until.clone();
        self.check_invariants().await;
        self.azure.lock().throttled_until = announced;
        self
    }

    fn change(&self, device: usize, change: impl FnOnce(&mut AzureDevice)) {
        change(self.azure.lock().devices.get_mut(DEVICES[device]).unwrap());
    }

    async fn report(&mut self, device: usize, is_stale: bool) {
        let Ok(mapping) = self.server.get(DEVICES[device]).await else { return };
        if mapping.hub.is_empty() {
            return;
        }
        let epoch = mapping.epoch - u64::from(is_stale && mapping.epoch > 0);
        let request = request(DEVICES[device], &mapping.hub, epoch, HubObservation::NotFound);
        let mut lookups = self.server.lookups.clone();
        self.call(async move { drop(lookups.report(request).await) }).await;
    }

    async fn look_up(&mut self, device: usize) {
        let mut lookups = self.server.lookups.clone();
        let request = lookup_request(DEVICES[device], Consistency::Linearizable);
        self.call(async move { drop(lookups.lookup(request).await) }).await;
    }

    async fn call(&mut self, call: impl Future<Output = ()> + Send + 'static) {
        self.waiting.spawn(call);
        if !*self.paused.borrow() {
            while self.waiting.join_next().await.is_some() {}
        }
    }

    async fn release(&mut self) {
        self.paused.send_replace(false);
        while self.waiting.join_next().await.is_some() {}
    }

    /// Asserts that no epoch has decreased and that each device is on a hub it was assigned to.
    async fn check_invariants(&mut self) {
        for (device, id) in DEVICES.iter().enumerate() {
            let Ok(mapping) = self.server.get(id).await else {
                assert!(!self.epochs.contains_key(&device), "{id} is gone");
                continue;
            };
            let before = self.epochs.insert(device, mapping.epoch);
            assert!(before.is_none_or(|before| before <= mapping.epoch), "{id} fell from {before:?}");
            let is_valid =
                mapping.hub.is_empty() || self.assigned_hubs.contains(&(device, mapping.hub.clone()));
            assert!(is_valid, "{id} was never assigned to {}", mapping.hub);
        }
    }

    /// Stops all faults, registers each device on its entry in `hubs`, and asserts that the directory
    /// converges.
    async fn check_convergence(mut self, hubs: &[usize]) {
        self.release().await;
        {
            let mut azure = self.azure.lock();
            (azure.is_down, azure.throttle) = (false, None);
        }
        self.clock.advance(Duration::from_secs(100));
        for (device, hub) in hubs.iter().enumerate() {
            self = self.run_step(Step::Register(device, *hub)).await;
            self = self.run_step(Step::Identity(device, ObservedIdentity::Enabled)).await;
        }
        self.clock.advance(Duration::from_secs(61));
        let mut wrong = Vec::new();
        for _ in 0..ROUNDS_MAX {
            wrong.clear();
            for (device, hub) in hubs.iter().enumerate() {
                // Act as a gateway: report a wrong hub, and look up a device that has none.
                let is_correct = |mapping: &v1::Mapping| {
                    mapping.hub == HUBS[*hub] && mapping.status() == v1::MappingStatus::Assigned
                };
                match self.server.get(DEVICES[device]).await {
                    Ok(mapping) if is_correct(&mapping) => {}
                    Ok(mapping) if mapping.status() == v1::MappingStatus::Assigned => {
                        wrong.push((DEVICES[device], HUBS[*hub], Some(mapping)));
                        self.report(device, false).await;
                    }
                    other => {
                        wrong.push((DEVICES[device], HUBS[*hub], other.ok()));
                        self.look_up(device).await;
                    }
                }
            }
            if wrong.is_empty() {
                break;
            }
            self.clock.advance(Duration::from_secs(61));
        }
        assert!(wrong.is_empty(), "the directory did not converge: {wrong:?}");
        self.check_invariants().await;
        {
            let azure = self.azure.lock();
            assert!(azure.violations.is_empty(), "{:?}", azure.violations);
            for calls in azure.calls.values() {
                for (index, first) in calls.iter().enumerate() {
                    let in_minute = calls[index..].iter().take_while(|call| **call < first + 60_000).count();
                    assert!(in_minute <= PER_MINUTE + BURST, "{in_minute} calls in a minute: {calls:?}");
                }
            }
        }
        self.server.stop().await;
    }
}

fn injected(
    azure: &Arc<Mutex<AzureModel>>,
    incarnation: usize,
    clock: &ManualClock,
    paused: &watch::Sender<bool>,
) -> Dependencies {
    let (azure, paused) = (Arc::clone(azure), paused.subscribe());
    let azure_api = ModelAzure { azure, incarnation, clock: clock.clone(), paused };
    let clock: Arc<dyn Clock> = Arc::new(clock.clone());
    Dependencies { clock, azure_api: Some(Arc::new(azure_api)), ..Dependencies::default() }
}

/// Set `BERTH_SEED` to generate the steps of an earlier run.
#[test]
#[allow(clippy::print_stdout, reason = "the test prints its seed")]
fn directory_converges_under_any_interleaving() {
    let seed = std::env::var("BERTH_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| uuid::Uuid::now_v7().as_u64_pair().1);
    println!("seed {seed}");
    let config = Config {
        cases: CASES,
        rng_seed: RngSeed::Fixed(seed),
        failure_persistence: None,
        max_shrink_iters: 200,
        ..Config::default()
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let steps = prop::collection::vec(step(), 1..60);
    let hubs = prop::collection::vec(0..HUBS.len(), DEVICES.len());
    let outcome = TestRunner::new(config).run(&(steps, hubs), |(steps, hubs)| {
        runtime.block_on(async {
            let mut test = Interleaving::start().await;
            for step in steps {
                test = test.run_step(step).await;
            }
            test.check_convergence(&hubs).await;
        });
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("BERTH_SEED={seed}: {failure}");
    }
}
