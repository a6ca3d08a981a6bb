//! What a node does beside answering: opens its gate, takes checkpoints, measures its disk, scrubs, lets go of old pins.

use std::sync::Arc;
use std::time::Duration;

use berth_store::disk::DiskError;
use berth_store::log::LogStore;
use berth_store::machine::{Handle, Machine};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::told;
use crate::config::CheckpointPace;
use crate::directory::{Directory, SpaceGate, State, UNCONFIRMED_MAX};
use crate::health::{Health, Serving};
use crate::metrics::{Metrics, ScrubMetrics, whole};
use crate::raft::timing::KEPT_ENTRIES;
use crate::raft::{RaftNode, Rooms};
use crate::reconcile::Reconciler;

/// Between two attempts to pass the first barrier.
const BARRIER_PAUSE: Duration = Duration::from_millis(20);
/// Between two looks at whether lookups can be confirmed.
const CONFIRM_EVERY: Duration = Duration::from_secs(1);
/// Between two looks at whether a checkpoint is due, and at the disk.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a checkpoint is put off for a node that catches up, and up to how many times the usual bytes of log.
const PUT_OFF_MAX: Duration = Duration::from_secs(1_800);
const PUT_OFF_LOGS_MAX: u64 = 16;
/// Between two requests for one checkpoint: none is begun while another is being written.
const CHECKPOINT_ASK_EVERY: Duration = Duration::from_millis(200);
/// A node that has not answered the leader for so long is not waited for.
const ANSWERED_MAX: Duration = Duration::from_secs(2);
/// How often a leader asks the others for the room on their disks.
const ROOMS_EVERY: Duration = Duration::from_secs(2);
/// Between two attempts to set the ballast aside again.
const BALLAST_EVERY: Duration = Duration::from_secs(10);
/// Between two looks at who leads.
const LEADER_LOOK_EVERY: Duration = Duration::from_millis(50);
/// How fast a scrub reads: beside it there is always room for a checkpoint.
const SCRUB_BYTES_PER_SECOND: u64 = 64 << 20;
/// How long a scrub keeps the pages of one checkpoint from being removed.
const SCRUB_MAX: Duration = Duration::from_secs(3_600);
/// Between two rounds of letting go: an old state that nobody looks at any more holds up to all pages written since.
const LET_GO_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Chores {
    /// The newest pages were damaged, and those before are in force.
    pub(super) fell_back: bool,
    pub(super) raft: Arc<RaftNode<Machine>>,
    pub(super) machine: Handle,
    pub(super) log: LogStore,
    pub(super) directory: Directory,
    pub(super) health: Health,
    pub(super) pace: CheckpointPace,
    pub(super) ballast_bytes: u64,
    pub(super) scrub_interval: Option<Duration>,
    pub(super) scrubs: ScrubMetrics,
    pub(super) broken: watch::Sender<Option<String>>,
    pub(super) space: SpaceGate,
}

impl Chores {
    pub(super) fn spawn(self, tasks: &mut JoinSet<()>) {
        tasks.spawn(close_on_install(self.machine.clone(), self.directory.clone()));
        tasks.spawn(open_gate(self.directory.clone(), self.health.clone()));
        tasks.spawn(tell_writes(self.directory.clone(), self.health.clone()));
        tasks.spawn(close_at_end(Arc::clone(&self.raft), self.directory.clone()));
        if let Some(interval) = self.scrub_interval {
            let scrubbing = Scrubbing {
                raft: Arc::clone(&self.raft),
                machine: self.machine.clone(),
                directory: self.directory.clone(),
                metrics: self.scrubs,
                broken: self.broken,
            };
            tasks.spawn(scrubbing.run(interval));
        }
        tasks.spawn(take_checkpoints(
            Arc::clone(&self.raft),
            self.machine.clone(),
            self.pace,
            self.fell_back,
        ));
        tasks.spawn(watch_disk(
            self.raft,
            self.machine.clone(),
            self.directory.clone(),
            self.ballast_bytes,
            self.space,
        ));
        tasks.spawn(let_go(self.machine, self.directory));
    }

    /// Sets the gauges whenever somebody looks.
    pub(super) fn sample_into(&self, metrics: &Metrics, reconciler: &Reconciler) {
        let sample_reconciler = reconciler.sampler();
        let (raft, machine, log) = (Arc::downgrade(&self.raft), self.machine.clone(), self.log.clone());
        let directory = self.directory.clone();
        metrics.set_sampler(Box::new(move |metrics| {
            if let Some(raft) = raft.upgrade() {
                sample_raft(metrics, &raft);
            }
            sample_store(metrics, &machine, &log, &directory);
            sample_reconciler();
        }));
    }
}

fn sample_raft(metrics: &Metrics, raft: &RaftNode<Machine>) {
    let status = raft.status();
    let index = |position: Option<berth_store::raft::LogId>| whole(position.map_or(0, |id| id.index));
    let gauges = &metrics.raft;
    gauges.term.set(whole(status.term));
    gauges.is_leader.set(i64::from(status.leads));
    let voters = status.members.iter().filter(|member| member.voter).count() as u64;
    gauges.voters.set(whole(voters));
    gauges.learners.set(whole(status.members.len() as u64 - voters));
    gauges.last_log_index.set(whole(status.last_index.unwrap_or(0)));
    gauges.committed_index.set(index(status.committed));
    gauges.applied_index.set(index(status.applied));
    gauges.snapshot_index.set(index(status.snapshot));
    gauges.purged_index.set(index(status.purged));
    let last = status.last_index.unwrap_or(0);
    let others = status.members.iter().filter(|member| status.leads && member.id != status.id);
    gauges.set_peer_lag(others.map(|m| (m.id, last.saturating_sub(m.matched.map_or(0, |id| id.index)))));
}

fn sample_store(metrics: &Metrics, machine: &Handle, log: &LogStore, directory: &Directory) {
    let snapshot = directory.newest();
    let disk = machine.disk_stats();
    let gauges = &metrics.store;
    gauges.revision.set(whole(snapshot.revision().0));
    gauges.devices.set(whole(snapshot.device_count()));
    gauges.hubs.set(whole(snapshot.topology().hubs().count() as u64));
    gauges.stamps.set(whole(snapshot.topology().stamps().count() as u64));
    gauges.live_bytes.set(whole(snapshot.live_bytes()));
    gauges.pages.set(whole(snapshot.page_count()));
    gauges.pinned_roots.set(whole(directory.pins().count() as u64));
    gauges.disk_bytes.set(whole(disk.disk_bytes));
    gauges.log_bytes.set(whole(log.on_disk_bytes()));
    gauges.checkpoint_generation.set(whole(disk.generation));
    gauges.checkpoint_age_seconds.set(machine.checkpoint_age().map_or(0.0, |age| age.as_secs_f64()));
    gauges.checkpoint_duration_seconds.set(disk.checkpoint_took.as_secs_f64());
}

/// Passes one read-index barrier after the start and after each installed snapshot: until then no level is served.
async fn open_gate(directory: Directory, health: Health) {
    let mut state = directory.serving().watch();
    loop {
        while directory.serving().check().is_err() {
            if *state.borrow() == State::Stopping {
                return;
            }
            if directory.barrier().await.is_err() {
                tokio::time::sleep(BARRIER_PAUSE).await;
            }
        }
        tokio::select! {
            left = state.wait_for(|state| *state != State::Open) => if left.is_err() {
                return;
            },
            () = tell_confirmed(&directory, &health) => {}
        }
        health.set_read(told(directory.serving().check()));
    }
}

/// Says that reads are served for as long as a quorum confirms them: a node that is cut off refuses most, and whoever spreads
/// calls over nodes should pass it by.
async fn tell_confirmed(directory: &Directory, health: &Health) {
    health.set_read(Serving::Yes);
    let mut confirmed = Instant::now();
    loop {
        tokio::time::sleep(CONFIRM_EVERY).await;
        if matches!(timeout(CONFIRM_EVERY, directory.barrier()).await, Ok(Ok(_))) {
            confirmed = Instant::now();
            health.set_read(Serving::Yes);
        } else if confirmed.elapsed() >= UNCONFIRMED_MAX {
            let seconds = confirmed.elapsed().as_secs();
            health.set_read(Serving::No(format!("no quorum has confirmed a lookup for {seconds} s")));
        }
    }
}

/// A node that its cluster has removed, or whose Raft has failed, answers nothing more, at no level: whoever runs it may take
/// a while to end it.
async fn close_at_end(raft: Arc<RaftNode<Machine>>, directory: Directory) {
    directory.serving().end(raft.ended().await.to_string());
}

async fn close_on_install(machine: Handle, directory: Directory) {
    let mut position = machine.reader().position();
    let mut installs = position.borrow_and_update().installs;
    while position.changed().await.is_ok() {
        let now = position.borrow_and_update().installs;
        if now != installs {
            installs = now;
            directory.serving().installed_snapshot();
        }
    }
}

/// Writes are served once the cluster is born, where a leader is known, since any node can say where to go; but not by
/// a leader that has lost its quorum, nor by a follower that no quorum has confirmed anything to lately.
async fn tell_writes(directory: Directory, health: Health) {
    let mut ticks = interval(LEADER_LOOK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        health.set_write(told(directory.check_writes()));
    }
}

/// The first one is due at once where that is `urgent`: nothing else stands behind the pages then.
async fn take_checkpoints(
    raft: Arc<RaftNode<Machine>>,
    machine: Handle,
    pace: CheckpointPace,
    mut urgent: bool,
) {
    let mut ticks = interval(LOOK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut last = Instant::now();
    let mut due_since = None;
    loop {
        ticks.tick().await;
        let waiting = machine.bytes_since_checkpoint();
        let due = urgent || waiting >= pace.log_bytes || (waiting > 0 && last.elapsed() >= pace.interval);
        if !due {
            continue;
        }
        // The log is purged behind a checkpoint. A node that has not come so far, be it that a snapshot is still on its way
        // to it, would need another snapshot, and under a steady load one after the other.
        let since = *due_since.get_or_insert_with(Instant::now);
        let may_wait =
            since.elapsed() < PUT_OFF_MAX && waiting < pace.log_bytes.saturating_mul(PUT_OFF_LOGS_MAX);
        if !urgent && may_wait && raft.status().is_followed_from(KEPT_ENTRIES, ANSWERED_MAX) {
            continue;
        }
        due_since = None;
        if !checkpoint_all(&machine, || raft.checkpoint()).await {
            return;
        }
        (last, urgent) = (Instant::now(), false);
    }
}

/// Asks for checkpoints until one has all that is applied by now; false where Raft has ended.
///
/// Raft drops what it is asked while it counts the checkpoint before as under way, and says nothing. It still does for a moment
/// after that one is complete.
pub(super) async fn checkpoint_all<Asked, E>(machine: &Handle, ask: impl Fn() -> Asked) -> bool
where
    Asked: Future<Output = Result<(), E>>,
{
    let applied = *machine.applied().borrow();
    let mut checkpointed = machine.checkpointed();
    while *checkpointed.borrow_and_update() < applied {
        if ask().await.is_err() {
            return false;
        }
        // Whether it has moved, the next round tells.
        let _ = timeout(CHECKPOINT_ASK_EVERY, checkpointed.changed()).await;
    }
    true
}

async fn watch_disk(
    raft: Arc<RaftNode<Machine>>,
    machine: Handle,
    directory: Directory,
    ballast_bytes: u64,
    space: SpaceGate,
) {
    let (mut handed_over, mut rooms, mut rooms_asked) = (false, Rooms::default(), None::<Instant>);
    let mut ticks = interval(LOOK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    // One that is there goes back where the disk is short; a new one is taken only where there is room, as Raft writes already.
    // One of another size was set aside by other settings: it goes back first.
    let mut ballast =
        machine.has_ballast(ballast_bytes) || !blocking(machine.clone(), Handle::drop_ballast).await;
    let mut ballast_tried = None::<Instant>;
    loop {
        ticks.tick().await;
        let live_bytes = directory.newest().live_bytes();
        let free = match machine.free_space() {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(%error, "the free space of the data directory is not known");
                continue;
            }
        };
        let (free_bytes, needed_bytes) = (free.free_bytes, free.needed_bytes(live_bytes));
        let short = free.is_short(live_bytes);
        raft.tell_room(free_bytes, needed_bytes);
        if !raft.leads() {
            (rooms, rooms_asked) = (Rooms::default(), None);
        } else if rooms_asked.is_none_or(|asked| asked.elapsed() >= ROOMS_EVERY) {
            rooms = raft.ask_rooms().await;
            rooms_asked = Some(Instant::now());
        }
        if raft.leads() {
            rooms.told.insert(raft.id(), (free_bytes, needed_bytes));
        }
        // What a quorum has no room for must not be let in, though there is room here.
        let (free_bytes, needed_bytes) =
            rooms.lacking().filter(|_| !short).unwrap_or((free_bytes, needed_bytes));
        space.set(free_bytes, needed_bytes);
        if short && ballast {
            tracing::error!(
                free_bytes = free.free_bytes,
                "the disk is nearly full; the ballast file is given back"
            );
            ballast = !blocking(machine.clone(), Handle::drop_ballast).await;
        } else if short && raft.leads() && !handed_over {
            // A follower only writes what a leader lets in; another node may have room to lead. Once for each shortage, and
            // to none that is as short itself: a leadership that goes round helps nobody.
            handed_over = raft.hand_over_to_room(&rooms).await;
            if handed_over {
                tracing::warn!(
                    free_bytes = free.free_bytes,
                    "the disk is nearly full; the leadership was handed over"
                );
            }
        } else if !ballast
            && ballast_bytes > 0
            && ballast_tried.is_none_or(|tried| tried.elapsed() >= BALLAST_EVERY)
        {
            // Clearly: with the ballast taken, as much again is left above what writes need.
            let is_clear = free.free_bytes >= free.needed_bytes(live_bytes).saturating_add(2 * ballast_bytes);
            if is_clear {
                ballast_tried = Some(Instant::now());
                ballast = blocking(machine.clone(), move |m| m.take_ballast(ballast_bytes)).await;
            }
        }
        handed_over &= short;
    }
}

/// Runs a slow file operation off the async workers; true where it succeeded.
async fn blocking(
    machine: Handle,
    work: impl FnOnce(&Handle) -> Result<(), berth_store::disk::DiskError> + Send + 'static,
) -> bool {
    let done = tokio::task::spawn_blocking(move || work(&machine)).await;
    match done {
        Ok(Ok(())) => true,
        Ok(Err(error)) => {
            tracing::warn!(%error, "the ballast file cannot be changed");
            false
        }
        Err(_) => false,
    }
}

/// Looks for damage that nobody has met yet: recounts what is in memory, and reads the newest checkpoint again.
struct Scrubbing {
    raft: Arc<RaftNode<Machine>>,
    machine: Handle,
    directory: Directory,
    metrics: ScrubMetrics,
    broken: watch::Sender<Option<String>>,
}

impl Scrubbing {
    async fn run(self, every: Duration) {
        // Nodes that were started together take their turns.
        tokio::time::sleep(every / 2 + every / 16 * u32::try_from(self.raft.id() % 8).unwrap_or(0)).await;
        loop {
            let snapshot = self.directory.newest();
            // The snapshot goes with the recount: what it holds on to is not needed while the disk is read.
            let Ok(memory) = tokio::task::spawn_blocking(move || snapshot.recount()).await else { return };
            if let Err(problem) = memory {
                self.metrics.damaged.inc();
                tracing::error!(%problem, "the state in memory contradicts itself; this node stops");
                // Not one more answer from it: the process ends, and its next start reads the disk.
                self.directory.serving().end("its state in memory contradicts itself".to_owned());
                self.broken.send_replace(Some(problem.to_string()));
                return;
            }
            let machine = self.machine.clone();
            let disk = tokio::task::spawn_blocking(move || machine.scrub(SCRUB_MAX, SCRUB_BYTES_PER_SECOND));
            let Ok(disk) = disk.await else { return };
            self.metrics.completed.inc();
            match disk {
                Ok(whole) => tracing::info!(
                    generation = whole.generation,
                    pages = whole.pages,
                    rows = whole.rows,
                    "memory and disk were read again and are whole"
                ),
                Err(DiskError::NoCheckpoint) => {}
                Err(problem) if problem.is_damage() => {
                    self.metrics.damaged.inc();
                    tracing::error!(%problem, "the newest checkpoint is damaged; all pages are written anew");
                    if self.raft.checkpoint().await.is_err() {
                        return;
                    }
                }
                Err(problem) => tracing::warn!(%problem, "the newest checkpoint could not be read again"),
            }
            tokio::time::sleep(every).await;
        }
    }
}

async fn let_go(machine: Handle, directory: Directory) {
    let mut ticks = interval(LET_GO_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        directory.pins().sweep();
        let machine = machine.clone();
        if tokio::task::spawn_blocking(move || machine.release_pages()).await.is_err() {
            return;
        }
    }
}
