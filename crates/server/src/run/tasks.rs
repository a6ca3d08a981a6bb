//! Background tasks: readiness, disk space monitoring, scrubbing and memory reclamation.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::{Directory, GateState, SpaceGate, UNCONFIRMED_MAX};
use berth_consensus::raft::{RaftNode, VoterDiskSpace};
use berth_edge::metrics::gauge_value;
use berth_edge::tasks::{Task, Tasks};
use berth_migrate::Migrator;
use berth_store::disk::DiskError;
use berth_store::log::LogStore;
use berth_store::machine::MachineHandle;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::checkpoints::take_checkpoints;
use super::readiness;
use crate::config::CheckpointConfig;
use crate::health::{Health, Readiness};
use crate::metrics::{Metrics, ScrubMetrics};
use crate::monitor::Monitor;

const BARRIER_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Interval between the barriers that check for a quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for free disk space.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the leader polls its peers' free disk space.
const PEER_SPACE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between attempts to recreate the ballast file.
const BALLAST_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const WRITE_READINESS_INTERVAL: Duration = Duration::from_millis(50);
/// Leaves enough disk bandwidth for a concurrent checkpoint.
const SCRUB_BYTES_PER_SECOND: u64 = 64 << 20;
/// Limits how long a scrub can prevent the removal of a checkpoint.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Short, because an unused snapshot retains every page that was replaced after it.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct BackgroundTasks {
    /// True if the latest checkpoint was damaged and the node started from the previous one.
    pub(super) fell_back: bool,
    pub(super) raft: Arc<RaftNode>,
    pub(super) machine: MachineHandle,
    pub(super) log: LogStore,
    pub(super) directory: Directory,
    pub(super) health: Health,
    pub(super) checkpoint: CheckpointConfig,
    pub(super) ballast_bytes: u64,
    pub(super) scrub_interval: Option<Duration>,
    pub(super) monitor: Arc<Monitor>,
    pub(super) scrubs: ScrubMetrics,
    pub(super) corruption: watch::Sender<Option<String>>,
    pub(super) space: SpaceGate,
}

impl BackgroundTasks {
    /// The tasks that close the read gate must miss no event. A panic in the store can leave its memory or its files half
    /// changed. Both kinds are therefore essential.
    pub(super) fn spawn(self, tasks: &mut Tasks) {
        let Self { raft, machine, directory, .. } = self;
        tasks.spawn("snapshot-gate", Task::essential(close_on_install(machine.clone(), directory.clone())));
        tasks.spawn("exit-gate", Task::essential(close_on_raft_exit(Arc::clone(&raft), directory.clone())));
        let shared = (directory.clone(), self.health);
        let reads = Task::restartable(shared.clone(), |(directory, health)| open_gate(directory, health));
        tasks.spawn("read-readiness", reads);
        let writes =
            Task::restartable(shared, |(directory, health)| report_write_readiness(directory, health));
        tasks.spawn("write-readiness", writes);
        if let Some(interval) = self.scrub_interval {
            let scrubber = Scrubber {
                raft: Arc::clone(&raft),
                machine: machine.clone(),
                directory: directory.clone(),
                metrics: self.scrubs,
                corruption: self.corruption,
            };
            tasks.spawn("scrub", Task::essential(scrubber.run(interval)));
        }
        let checkpoints =
            take_checkpoints(Arc::clone(&raft), machine.clone(), self.checkpoint, self.fell_back);
        tasks.spawn("checkpoints", Task::essential(checkpoints));
        let disk = watch_disk(
            raft,
            machine.clone(),
            directory.clone(),
            self.monitor,
            self.log,
            self.ballast_bytes,
            self.space,
        );
        tasks.spawn("disk-space", Task::essential(disk));
        tasks.spawn("memory", Task::essential(reclaim_memory(machine, directory)));
    }

    /// Updates the gauges on every scrape.
    pub(super) fn register_sampler(&self, metrics: &Metrics, migrator: &Arc<Migrator>) {
        let migrator = Arc::downgrade(migrator);
        let (raft, machine, disk) =
            (Arc::downgrade(&self.raft), self.machine.clone(), self.monitor.disk.clone());
        let directory = self.directory.clone();
        metrics.set_sampler(Box::new(move |metrics| {
            if let Some(raft) = raft.upgrade() {
                sample_raft(metrics, &raft);
            }
            sample_store(metrics, &machine, disk.log_bytes(), &directory);
            if let Some(migrator) = migrator.upgrade() {
                migrator.sample_metrics();
            }
        }));
    }
}

fn sample_raft(metrics: &Metrics, raft: &RaftNode) {
    let status = raft.status();
    let index = |position: Option<berth_store::raft::LogId>| gauge_value(position.map_or(0, |id| id.index));
    let gauges = &metrics.raft;
    gauges.term.set(gauge_value(status.term));
    gauges.is_leader.set(i64::from(status.is_leader));
    let voters = status.members.iter().filter(|member| member.voter).count() as u64;
    gauges.voters.set(gauge_value(voters));
    gauges.learners.set(gauge_value(status.members.len() as u64 - voters));
    gauges.last_log_index.set(gauge_value(status.last_index.unwrap_or(0)));
    gauges.committed_index.set(index(status.committed));
    gauges.applied_index.set(index(status.applied));
    gauges.snapshot_index.set(index(status.snapshot));
    gauges.purged_index.set(index(status.purged));
    let last = status.last_index.unwrap_or(0);
    let others = status.members.iter().filter(|member| status.is_leader && member.id != status.id);
    gauges.set_peer_lag(others.map(|m| (m.id, last.saturating_sub(m.matched.map_or(0, |id| id.index)))));
}

fn sample_store(metrics: &Metrics, machine: &MachineHandle, log_bytes: u64, directory: &Directory) {
    let snapshot = directory.newest();
    let disk = machine.disk_stats();
    let gauges = &metrics.store;
    gauges.revision.set(gauge_value(snapshot.revision().0));
    gauges.devices.set(gauge_value(snapshot.device_count()));
    gauges.hubs.set(gauge_value(snapshot.topology().hubs().count() as u64));
    gauges.stamps.set(gauge_value(snapshot.topology().stamps().count() as u64));
    gauges.live_bytes.set(gauge_value(snapshot.live_bytes()));
    gauges.pages.set(gauge_value(snapshot.page_count()));
    gauges.pinned_roots.set(gauge_value(directory.pins().count() as u64));
    let start = snapshot.history_start().unwrap_or_default();
    gauges.history_bytes.set(gauge_value(snapshot.history_bytes()));
    gauges.history_start_revision.set(gauge_value(start.revision));
    gauges.history_start_seconds.set(start.time.map_or(0, |time| time.seconds));
    gauges.disk_bytes.set(gauge_value(disk.disk_bytes));
    gauges.log_bytes.set(gauge_value(log_bytes));
    gauges.checkpoint_generation.set(gauge_value(disk.generation));
    gauges.checkpoint_age_seconds.set(machine.checkpoint_age().map_or(0.0, |age| age.as_secs_f64()));
    gauges.checkpoint_duration_seconds.set(disk.checkpoint_duration.as_secs_f64());
}

/// Opens the read gate with a read-index barrier, after startup and after each snapshot installation.
async fn open_gate(directory: Directory, health: Health) {
    let mut state = directory.serving().watch();
    loop {
        while directory.serving().check().is_err() {
            if *state.borrow() == GateState::Stopping {
                return;
            }
            if let Err(error) = directory.barrier().await {
                health.set_read(readiness(Err(error)));
                tokio::time::sleep(BARRIER_RETRY_DELAY).await;
            }
        }
        tokio::select! {
            changed = state.wait_for(|state| *state != GateState::Open) => if changed.is_err() {
                return;
            },
            () = report_read_readiness(&directory, &health) => {}
        }
        health.set_read(readiness(directory.serving().check()));
    }
}

/// Reports the node as ready while a quorum confirms its reads. An isolated node rejects most reads, so load
/// balancers should avoid it.
async fn report_read_readiness(directory: &Directory, health: &Health) {
    health.set_read(Readiness::Ready);
    let mut confirmed = Instant::now();
    loop {
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
        if matches!(timeout(QUORUM_CHECK_INTERVAL, directory.barrier()).await, Ok(Ok(_))) {
            confirmed = Instant::now();
            health.set_read(Readiness::Ready);
        } else if confirmed.elapsed() >= UNCONFIRMED_MAX {
            let seconds = confirmed.elapsed().as_secs();
            health.set_read(Readiness::NotReady(format!("no quorum has confirmed a lookup for {seconds} s")));
        }
    }
}

/// Stops reads at every consistency level once the node is removed or Raft fails. The process may take a
/// while to exit.
async fn close_on_raft_exit(raft: Arc<RaftNode>, directory: Directory) {
    directory.serving().fail(raft.wait_for_stop().await.to_string());
}

async fn close_on_install(machine: MachineHandle, directory: Directory) {
    let mut position = machine.reader().position();
    let mut installs = position.borrow_and_update().installs;
    while position.changed().await.is_ok() {
        let current = position.borrow_and_update().installs;
        if current != installs {
            installs = current;
            directory.serving().on_snapshot_installed();
        }
    }
}

/// Publishes [`Directory::check_writes`] as the write readiness.
async fn report_write_readiness(directory: Directory, health: Health) {
    let mut ticks = interval(WRITE_READINESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        health.set_write(readiness(directory.check_writes()));
    }
}

/// Reports the free disk space to Raft. When it runs low, blocks writes and deletes the ballast file.
async fn watch_disk(
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    directory: Directory,
    monitor: Arc<Monitor>,
    log: LogStore,
    ballast_bytes: u64,
    space: SpaceGate,
) {
    let mut cluster_space = VoterDiskSpace::default();
    let mut last_poll = None::<Instant>;
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    // Keep an existing ballast file of the configured size, and delete one of any other size. The loop
    // creates a new file only if there is enough space, because Raft is already writing.
    let existing = machine.clone();
    let mut has_ballast = run_blocking(move || existing.has_ballast(ballast_bytes)).await
        || !update_ballast(machine.clone(), MachineHandle::drop_ballast).await;
    let mut last_ballast_attempt = None::<Instant>;
    let mut needs_reserve = true;
    loop {
        ticks.tick().await;
        let live_bytes = directory.newest().live_bytes();
        let free = match monitor.measure_disk(&log).await {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(%error, "cannot measure the free space of the data directory");
                continue;
            }
        };
        let (free_bytes, needed_bytes) = (free.free_bytes, free.needed_bytes(live_bytes));
        let is_low = free.is_low(live_bytes);
        raft.set_disk_space(free_bytes, needed_bytes);
        // One attempt is enough, because some file systems cannot allocate space in advance.
        if free_bytes / 2 >= needed_bytes && std::mem::take(&mut needs_reserve) {
            update_ballast(machine.clone(), MachineHandle::create_reserve).await;
        }
        if !raft.is_leader() {
            (cluster_space, last_poll) = (VoterDiskSpace::default(), None);
        } else if last_poll.is_none_or(|at| at.elapsed() >= PEER_SPACE_INTERVAL) {
            cluster_space = raft.query_disk_space().await;
            last_poll = Some(Instant::now());
        }
        if raft.is_leader() {
            cluster_space.reports.insert(raft.id(), (free_bytes, needed_bytes));
        }
        // Also block writes if this node has space but no quorum does.
        let (free_bytes, needed_bytes) =
            cluster_space.quorum_shortage().filter(|_| !is_low).unwrap_or((free_bytes, needed_bytes));
        space.set(free_bytes, needed_bytes);
        if is_low && has_ballast {
            tracing::error!(
                free_bytes = free.free_bytes,
                "the disk is nearly full; deleting the ballast file"
            );
            has_ballast = !update_ballast(machine.clone(), MachineHandle::drop_ballast).await;
        } else if !has_ballast
            && ballast_bytes > 0
            && last_ballast_attempt.is_none_or(|at| at.elapsed() >= BALLAST_RETRY_INTERVAL)
        {
            // Hysteresis: leave a margin of one ballast size after creating the file.
            let has_margin =
                free.free_bytes >= free.needed_bytes(live_bytes).saturating_add(2 * ballast_bytes);
            if has_margin {
                last_ballast_attempt = Some(Instant::now());
                has_ballast = update_ballast(machine.clone(), move |m| m.create_ballast(ballast_bytes)).await;
            }
        }
    }
}

/// Changes the ballast or the reserve on the blocking pool. Returns true on success.
async fn update_ballast(
    machine: MachineHandle,
    work: impl FnOnce(&MachineHandle) -> Result<(), berth_store::disk::DiskError> + Send + 'static,
) -> bool {
    let result = run_blocking(move || work(&machine)).await;
    result.inspect_err(|error| tracing::warn!(%error, "cannot reserve or release disk space")).is_ok()
}

/// Runs `work` on the blocking pool, and passes its panic on to the calling task.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match berth_host::spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Detects latent corruption by recounting the in-memory state and rereading the latest checkpoint.
struct Scrubber {
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    directory: Directory,
    metrics: ScrubMetrics,
    corruption: watch::Sender<Option<String>>,
}

impl Scrubber {
    async fn run(self, period: Duration) {
        // Stagger nodes that started at the same time.
        tokio::time::sleep(period / 2 + period / 16 * u32::try_from(self.raft.id() % 8).unwrap_or(0)).await;
        loop {
            let snapshot = self.directory.newest();
            // Move the snapshot into the task, so that it is freed before the disk scrub.
            let recount = move || catch_unwind(AssertUnwindSafe(|| snapshot.recount()));
            let Ok(memory) = berth_edge::scan_pool::run_long(recount).await else { return };
            if let Err(problem) = memory.unwrap_or_else(|panic| resume_unwind(panic)) {
                self.metrics.damaged.inc();
                tracing::error!(%problem, "the in-memory state is inconsistent; stopping this node");
                // Stop serving immediately. A restart reloads the state from disk.
                self.directory.serving().fail("its in-memory state is inconsistent".to_owned());
                self.corruption.send_replace(Some(problem.to_string()));
                return;
            }
            let machine = self.machine.clone();
            let disk = run_blocking(move || machine.scrub(SCRUB_TIMEOUT, SCRUB_BYTES_PER_SECOND)).await;
            self.metrics.completed.inc();
            match disk {
                Ok(report) => tracing::info!(
                    generation = report.generation,
                    pages = report.pages,
                    rows = report.rows,
                    "scrub found no damage in memory or on disk"
                ),
                Err(DiskError::NoCheckpoint) => {}
                Err(problem) if problem.is_damage() => {
                    self.metrics.damaged.inc();
                    tracing::error!(%problem, "the newest checkpoint is damaged; rewriting all pages");
                    if self.raft.checkpoint().await.is_err() {
                        return;
                    }
                }
                Err(problem) => tracing::warn!(%problem, "scrub could not read the newest checkpoint"),
            }
            tokio::time::sleep(period).await;
        }
    }
}

async fn reclaim_memory(machine: MachineHandle, directory: Directory) {
    let mut ticks = interval(RECLAIM_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        directory.pins().remove_expired();
        let machine = machine.clone();
        run_blocking(move || machine.release_pages()).await;
    }
}
