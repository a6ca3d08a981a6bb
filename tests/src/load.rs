//! A load generator: concurrent workers call real nodes and record a history.
//!
//! A worker retries each write with the same request ID until it knows the outcome. Every failure therefore
//! tests request deduplication. Writes that are unresolved at the end are recorded as unknown.

mod caller;
mod cut_over;
mod handover;
mod merged;
mod watcher;

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use crate::azure::Azure;
use crate::history::{Device, Hub, ObservedMapping, Op, OpKind, OpOutcome};
use crate::process::{Cluster, WAIT_TIMEOUT, eventually};
pub use caller::{Caller, WriteAttempt, device_id, hub_name, hub_number, read_at};
pub use handover::{HandoverStats, hubs};

/// Small, so that writers and readers often use the same device.
pub const DEVICES: u32 = 240;
/// The last devices have several writers. Each other device has one.
const SHARED_DEVICES: u32 = 24;
pub const HUBS: u32 = 6;
// Number of workers in each role.
const WRITERS: u32 = 6;
const BATCH_WRITERS: u32 = 2;
const SHARED_WRITERS: u32 = 2;
const READERS: u32 = 8;
const BATCH_READERS: u32 = 2;
const LOCAL_READERS: u32 = 1;
const CUT_OVER_WORKERS: u32 = 2;
const HANDOVER_WORKERS: u32 = 2;
/// Devices for each handover worker.
const HANDOVER_DEVICES: u32 = 12;
/// Devices that also exist in the emulator. Their numbers start at `DEVICES`.
pub const AZURE_DEVICES: u32 = HANDOVER_WORKERS * HANDOVER_DEVICES;
const BATCH: usize = 8;
/// How long workers keep retrying after the load is stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum pause after an operation. Without it, the load takes all CPU time from the tests beside it.
const PAUSE_MS_MAX: u64 = 40;
const RETRY_DELAY: Duration = Duration::from_millis(8);
/// Maximum operations that one worker records. Bounds the test's memory.
const OPS_MAX: usize = 400_000;

pub struct Load {
    workers: JoinSet<Vec<Op>>,
    shared: Arc<LoadState>,
}

struct LoadState {
    started: Instant,
    stopped: AtomicBool,
    accepted: AtomicU64,
    /// The highest revision of an acknowledged write.
    acknowledged: AtomicU64,
    lookups: AtomicU64,
    merged_calls: AtomicU64,
    moves: AtomicU64,
    leader: AtomicUsize,
    endpoints: Vec<SocketAddr>,
    handover: Option<handover::HandoverState>,
}

impl LoadState {
    fn devices(&self) -> Device {
        if self.handover.is_some() { DEVICES + AZURE_DEVICES } else { DEVICES }
    }
}

impl Load {
    /// Creates hubs and devices, then starts writers and readers. `seed` determines their random choices.
    pub async fn start(endpoints: Vec<SocketAddr>, seed: u64) -> Self {
        Self::start_workers(endpoints, seed, 0, None).await
    }

    /// Like [`Load::start`], with concurrent cut-overs and rollbacks of the same devices.
    pub async fn start_with_cut_overs(endpoints: Vec<SocketAddr>, seed: u64) -> Self {
        Self::start_workers(endpoints, seed, CUT_OVER_WORKERS, None).await
    }

    /// Like [`Load::start_with_cut_overs`], with handovers, reports and allocation hook calls.
    ///
    /// `azure` must have [`AZURE_DEVICES`] devices and the hubs from [`hubs`].
    pub async fn start_with_handovers(cluster: &Cluster, azure: Arc<Azure>, seed: u64) -> Self {
        let handover = handover::HandoverState::new(cluster, azure);
        Self::start_workers(cluster.endpoints(), seed, CUT_OVER_WORKERS, Some(handover)).await
    }

    async fn start_workers(
        endpoints: Vec<SocketAddr>,
        seed: u64,
        cut_over_workers: u32,
        handover: Option<handover::HandoverState>,
    ) -> Self {
        let shared = Arc::new(LoadState {
            started: Instant::now(),
            stopped: AtomicBool::new(false),
            accepted: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            lookups: AtomicU64::new(0),
            merged_calls: AtomicU64::new(0),
            moves: AtomicU64::new(0),
            leader: AtomicUsize::new(0),
            endpoints,
            handover,
        });
        let mut setup = LoadWorker::new(&shared, seed, 0);
        setup.caller.create_hubs(HUBS).await;
        let all: Vec<Device> = (0..DEVICES).collect();
        let created = setup.write(all.iter().map(|device| (*device, device % HUBS)).collect()).await;
        assert_matches!(
            created,
            OpOutcome::Accepted { .. },
            "the devices of the load could not be created: {created:?}"
        );
        // Wait until every node has the devices, so that even a stale local lookup finds them.
        for node in 0..shared.endpoints.len() {
            let has_all = eventually(async || {
                let (_, seen) = setup.caller.look_up(node, &all, read_at::local()).await?;
                seen.iter().all(Option::is_some).then_some(())
            });
            assert!(has_all.await.is_some(), "node {} did not replicate the devices", node + 1);
        }
        if shared.handover.is_some() {
            setup.create_azure_devices().await;
        }
        let mut workers = JoinSet::new();
        let mut index = 0;
        let mut spawn = |workers: &mut JoinSet<Vec<Op>>, role: WorkerRole| {
            index += 1;
            let worker = LoadWorker::new(&shared, seed, index);
            workers.spawn(worker.run(role));
        };
        let per_writer = (DEVICES - SHARED_DEVICES) / (WRITERS + BATCH_WRITERS);
        for writer in 0..WRITERS + BATCH_WRITERS {
            let devices: Vec<Device> = (writer * per_writer..(writer + 1) * per_writer).collect();
            spawn(
                &mut workers,
                if writer < WRITERS { WorkerRole::Write(devices) } else { WorkerRole::BatchWrite(devices) },
            );
        }
        for _ in 0..SHARED_WRITERS {
            spawn(&mut workers, WorkerRole::Write((DEVICES - SHARED_DEVICES..DEVICES).collect()));
        }
        (0..READERS).for_each(|_| spawn(&mut workers, WorkerRole::Read { linearizable: true }));
        (0..LOCAL_READERS).for_each(|_| spawn(&mut workers, WorkerRole::Read { linearizable: false }));
        (0..cut_over_workers).for_each(|_| spawn(&mut workers, WorkerRole::CutOver));
        (0..BATCH_READERS).for_each(|_| spawn(&mut workers, WorkerRole::BatchRead));
        spawn(&mut workers, WorkerRole::Watch);
        if shared.handover.is_some() {
            for worker in 0..HANDOVER_WORKERS {
                let first = DEVICES + worker * HANDOVER_DEVICES;
                spawn(&mut workers, WorkerRole::HandOver((first..first + HANDOVER_DEVICES).collect()));
            }
            for role in [WorkerRole::Report, WorkerRole::Register, WorkerRole::ReadAzureDevices] {
                spawn(&mut workers, role);
            }
        }
        let history = setup.ops;
        workers.spawn(async move { history });
        Self { workers, shared }
    }

    /// Adds concurrent lookups that `berth-client` merges into shared calls.
    pub fn with_merged_lookups(mut self, seed: u64) -> Self {
        let worker = LoadWorker::new(&self.shared, seed, u64::MAX);
        // The worker stalls its whole runtime, so it needs its own.
        self.workers.spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime starts").block_on(worker.run(WorkerRole::MergedRead))
        });
        self
    }

    /// Calls that the resolver of [`Load::with_merged_lookups`] has shared so far.
    pub fn merged_calls(&self) -> u64 {
        self.shared.merged_calls.load(Ordering::Relaxed)
    }

    /// Writes acknowledged so far.
    pub fn accepted(&self) -> u64 {
        self.shared.accepted.load(Ordering::Relaxed)
    }

    /// Linearizable lookups answered so far; a batch counts once.
    pub fn lookups(&self) -> u64 {
        self.shared.lookups.load(Ordering::Relaxed)
    }

    /// Cut-overs and rollbacks that were acknowledged so far.
    pub fn moves(&self) -> u64 {
        self.shared.moves.load(Ordering::Relaxed)
    }

    pub fn handover_stats(&self) -> HandoverStats {
        self.shared.handover.as_ref().map(handover::HandoverState::handover_stats).unwrap_or_default()
    }

    /// Stops the workers, looks up every device on every node, and returns the history.
    pub async fn finish(mut self) -> Vec<Op> {
        self.shared.stopped.store(true, Ordering::Relaxed);
        let mut history = Vec::new();
        while let Some(ops) = self.workers.join_next().await {
            history.extend(ops.expect("a worker panicked"));
        }
        for node in 0..self.shared.endpoints.len() {
            let mut reader = LoadWorker::new(&self.shared, 0, 0);
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while reader.ops.is_empty() {
                assert!(Instant::now() < deadline, "node {} did not serve the final lookup", node + 1);
                reader.look_up(node, (0..self.shared.devices()).collect(), true).await;
            }
            history.extend(reader.ops);
        }
        history
    }
}

/// Ends the workers of a failed test. Its runtime would otherwise wait for the blocking one.
impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }
}

enum WorkerRole {
    Write(Vec<Device>),
    BatchWrite(Vec<Device>),
    Read { linearizable: bool },
    BatchRead,
    MergedRead,
    Watch,
    CutOver,
    HandOver(Vec<Device>),
    Report,
    Register,
    ReadAzureDevices,
}

struct LoadWorker {
    caller: Caller,
    shared: Arc<LoadState>,
    random: StdRng,
    ops: Vec<Op>,
}

impl LoadWorker {
    fn new(shared: &Arc<LoadState>, seed: u64, index: u64) -> Self {
        let random = StdRng::seed_from_u64(seed ^ index.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Self { caller: Caller::new(&shared.endpoints), shared: Arc::clone(shared), random, ops: Vec::new() }
    }

    async fn run(mut self, role: WorkerRole) -> Vec<Op> {
        while !self.shared.stopped.load(Ordering::Relaxed) && self.ops.len() < OPS_MAX {
            match &role {
                WorkerRole::Write(devices) => {
                    let device = devices[self.random.random_range(0..devices.len())];
                    let hub = self.random.random_range(0..HUBS);
                    self.write(vec![(device, hub)]).await;
                }
                WorkerRole::BatchWrite(devices) => {
                    let from = self.random.random_range(0..=devices.len() - BATCH);
                    let hub = self.random.random_range(0..HUBS);
                    self.write(devices[from..from + BATCH].iter().map(|device| (*device, hub)).collect())
                        .await;
                }
                WorkerRole::Read { linearizable } => {
                    let device = self.random.random_range(0..DEVICES);
                    let node = self.random.random_range(0..self.shared.endpoints.len());
                    self.look_up(node, vec![device], *linearizable).await;
                }
                WorkerRole::Watch => {
                    self.watch().await;
                    break;
                }
                WorkerRole::MergedRead => self.read_merged().await,
                WorkerRole::CutOver => self.run_cut_over().await,
                WorkerRole::HandOver(devices) => self.run_handover(devices).await,
                WorkerRole::Report => self.report_one().await,
                WorkerRole::Register => self.register_one().await,
                WorkerRole::ReadAzureDevices => {
                    let node = self.random.random_range(0..self.shared.endpoints.len());
                    self.look_up(node, (DEVICES..DEVICES + AZURE_DEVICES).collect(), true).await;
                }
                WorkerRole::BatchRead => {
                    let from = self.random.random_range(0..DEVICES - 32);
                    let node = self.random.random_range(0..self.shared.endpoints.len());
                    self.look_up(node, (from..from + 32).collect(), true).await;
                }
            }
            let pause = self.random.random_range(0..=PAUSE_MS_MAX);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.ops
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.shared.started.elapsed().as_nanos()).unwrap_or(u64::MAX - 1)
    }

    /// Sends and records a write. Retries with the same request ID until the outcome is known.
    async fn write(&mut self, items: Vec<(Device, Hub)>) -> OpOutcome {
        let request_id = uuid::Uuid::now_v7().to_string();
        let invoked_ns = self.now_ns();
        let mut deadline = None;
        let mut may_have_applied = false;
        let outcome = loop {
            if self.shared.stopped.load(Ordering::Relaxed) {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + DRAIN_TIMEOUT);
                if Instant::now() > deadline {
                    break if may_have_applied { OpOutcome::Unknown } else { OpOutcome::Refused };
                }
            }
            let node = self.shared.leader.load(Ordering::Relaxed) % self.shared.endpoints.len();
            match self.caller.write(node, &request_id, &items).await {
                WriteAttempt::Done(revision) => break OpOutcome::Accepted { revision },
                WriteAttempt::Refused => {
                    break if may_have_applied { OpOutcome::Unknown } else { OpOutcome::Refused };
                }
                attempt => {
                    may_have_applied |= matches!(attempt, WriteAttempt::Unknown);
                    self.switch_node(node, &attempt).await;
                }
            }
        };
        let returned_ns = if outcome == OpOutcome::Unknown { u64::MAX } else { self.now_ns() };
        if let OpOutcome::Accepted { revision } = outcome {
            self.shared.acknowledged.fetch_max(revision, Ordering::SeqCst);
            self.shared.accepted.fetch_add(1, Ordering::Relaxed);
        }
        self.ops.push(Op {
            invoked_ns,
            returned_ns,
            kind: OpKind::Write { items, if_changed_in: None, outcome },
        });
        outcome
    }

    /// Follows the leader hint. Without a hint, selects the next node and waits briefly.
    async fn switch_node(&self, node: usize, response: &WriteAttempt) {
        if let WriteAttempt::NotLeader(Some(leader)) = response {
            self.shared.leader.store(*leader, Ordering::Relaxed);
            return;
        }
        self.next_leader(node);
        tokio::time::sleep(RETRY_DELAY).await;
    }

    /// Advances the leader guess, unless another worker has already changed it.
    fn next_leader(&self, node: usize) {
        let next = (node + 1) % self.shared.endpoints.len();
        let leader = &self.shared.leader;
        let _ = leader.compare_exchange(node, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    async fn look_up(&mut self, node: usize, devices: Vec<Device>, linearizable: bool) {
        let invoked_ns = self.now_ns();
        let level = if linearizable { read_at::linearizable() } else { read_at::local() };
        let Some((at, items)) = self.caller.look_up(node, &devices, level).await else {
            tokio::time::sleep(RETRY_DELAY).await;
            return;
        };
        let returned_ns = self.now_ns();
        if linearizable {
            self.shared.lookups.fetch_add(1, Ordering::Relaxed);
        }
        let items: Vec<(Device, Option<ObservedMapping>)> = devices.into_iter().zip(items).collect();
        self.ops.push(Op { invoked_ns, returned_ns, kind: OpKind::Read { items, at, linearizable } });
    }
}
