//! Batches linearizable reads, so that one quorum round confirms all waiting reads.
//!
//! A *barrier* obtains a log position that a quorum confirmed after the reads arrived. A node may serve the
//! reads once it has applied that position. The leader confirms the position itself, and other nodes request
//! it from the leader. A read is confirmed in one of three modes:
//!
//! | Mode | When | How |
//! |---|---|---|
//! | Lone | No other reads are arriving | The read runs its own barrier, which saves two task switches. |
//! | Queued | Under load | The reads that arrive during one barrier share the next. |
//! | Overlapped | On slow links | The next barrier starts before the last one ends, so a read waits for about one round trip. |
//!
//! In every mode, a barrier starts after all of its reads have arrived.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_store::raft::{BerthNode, LogId};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::metrics::WorkMetrics;

/// Maximum reads queued for a barrier. Further reads are rejected.
pub const READ_WAITERS_MAX: usize = 16_384;
/// Timeout for the local state to reach a log position.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(2);
/// Timeout for a read at a stalled node.
const STALLED_WAIT_MAX: Duration = Duration::from_secs(1);
/// A stalled node refuses reads at once if its last barrier is older. The readiness check runs one every second.
const STALLED_AGE_MAX: Duration = Duration::from_secs(3);
/// While a barrier is in flight, the next one starts after the usual duration divided by this.
const OVERLAP_SHARE: u32 = 16;
/// Limits of that delay. Barriers on a local network end before the lower limit.
const OVERLAP_MIN: Duration = Duration::from_millis(2);
const OVERLAP_MAX: Duration = Duration::from_millis(25);
/// Maximum barriers in flight.
const BARRIERS_MAX: usize = 32;

/// The guarantee of a confirmed read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPoint {
    /// The position that a quorum confirmed. This node has applied it.
    pub log_id: LogId,
    /// Start of the barrier. The local state includes every write acknowledged before this time.
    pub sent_at: Instant,
    /// `Leader` only if this node confirmed the position itself.
    pub role: Role,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Learner,
}

/// Failure to confirm a read. Every variant is safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("no leader is known: an election is in progress or the cluster has no quorum; try again shortly")]
    NoLeader,
    #[error("no quorum: {0}; try again shortly")]
    NoQuorum(String),
    #[error("cannot query the leader {leader}: {}; try again shortly", .cause)]
    LeaderUnreachable { leader: BerthNode, cause: String },
    #[error("this node did not apply log index {} in time; try again or use another node", .index)]
    Behind { index: u64 },
    #[error("too many reads await confirmation (maximum {READ_WAITERS_MAX}); try again later")]
    Overloaded,
    #[error("this node is stopping; use another node")]
    Stopped,
}

/// The source of confirmed read positions.
pub trait ReadBarrier: Send + Sync + 'static {
    /// Returns a position that a quorum confirmed after this call began.
    fn confirm(&self) -> BoxFuture<'_, Result<(LogId, Role), ReadError>>;
}

type ReadResult = Result<ReadPoint, ReadError>;
type ReadWaiter = oneshot::Sender<ReadResult>;

/// A handle to the barrier task. Clones share its queue.
#[derive(Clone)]
pub struct ReadIndex {
    waiters: mpsc::Sender<ReadWaiter>,
    shared: Arc<ReadState>,
}

struct ReadState {
    barrier: Arc<dyn ReadBarrier>,
    applied: watch::Receiver<Option<LogId>>,
    work: Arc<WorkMetrics>,
    fresh_as_of: Mutex<Option<Instant>>,
    last_duration: Mutex<Duration>,
    /// Held by the read that runs its own barrier.
    lone_permit: Semaphore,
    /// True while the queue has a barrier in flight, or if its last one had several reads.
    is_busy: AtomicBool,
}

impl ReadIndex {
    /// Returns a handle and the barrier task. The task ends at `stop`, or when the last handle is dropped.
    pub fn new(
        barrier: Arc<dyn ReadBarrier>,
        applied: watch::Receiver<Option<LogId>>,
        work: Arc<WorkMetrics>,
        stop: BoxFuture<'static, ()>,
    ) -> (Self, BoxFuture<'static, ()>) {
        let (waiters, queue) = mpsc::channel(READ_WAITERS_MAX);
        let shared = Arc::new(ReadState {
            barrier,
            applied,
            work,
            fresh_as_of: Mutex::default(),
            last_duration: Mutex::default(),
            lone_permit: Semaphore::new(1),
            is_busy: AtomicBool::new(false),
        });
        let reads = Self { waiters, shared: Arc::clone(&shared) };
        let task = async move {
            let mut tasks = JoinSet::new();
            tokio::select! {
                biased;
                () = serve_queue(&shared, queue, &mut tasks) => {}
                () = stop => {}
            }
            // A barrier keeps the data directory locked.
            tasks.shutdown().await;
        };
        (reads, Box::pin(task))
    }

    /// Waits until the local state can serve a linearizable read that starts now.
    pub async fn confirm(&self) -> ReadResult {
        if !self.shared.is_busy.load(Ordering::Relaxed)
            && !self.waiters.is_closed()
            && let Ok(_permit) = self.shared.lone_permit.try_acquire()
        {
            // Boxing keeps the futures of queued reads small.
            return Box::pin(self.confirm_lone()).await;
        }
        self.confirm_queued().await
    }

    /// Like [`Self::confirm`], for a stalled node, whose barriers may never end.
    ///
    /// A stall alone refuses no read, because barriers still succeed while all disks hang.
    pub(super) async fn confirm_while_stalled(&self) -> ReadResult {
        let refusal = Err(ReadError::NoQuorum("this node is stalled".to_owned()));
        if self.fresh_as_of().is_some_and(|at| at.elapsed() < STALLED_AGE_MAX) {
            return tokio::time::timeout(STALLED_WAIT_MAX, self.confirm()).await.unwrap_or(refusal);
        }
        // A barrier runs without a reader, and its success ends the refusals. A full queue already has one.
        let (waiter, _) = oneshot::channel();
        let _ = self.waiters.try_send(waiter);
        refusal
    }

    async fn confirm_lone(&self) -> ReadResult {
        self.shared.complete(self.shared.run_barrier(1).await?).await
    }

    async fn confirm_queued(&self) -> ReadResult {
        let (waiter, receiver) = oneshot::channel();
        self.waiters.try_send(waiter).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ReadError::Stopped,
        })?;
        receiver.await.map_err(|_| ReadError::Stopped)?
    }

    /// Returns the start of the latest barrier whose position is applied, if any. The local state includes
    /// every write acknowledged before that time.
    #[must_use]
    pub fn fresh_as_of(&self) -> Option<Instant> {
        *self.shared.fresh_as_of.lock()
    }
}

impl ReadState {
    /// Confirms the `reads` that have arrived by now. The position may not be applied yet.
    async fn run_barrier(&self, reads: usize) -> ReadResult {
        let sent_at = Instant::now();
        let (log_id, role) = self.barrier.confirm().await?;
        *self.last_duration.lock() = sent_at.elapsed();
        self.work.record_read_round(reads as u64);
        Ok(ReadPoint { log_id, sent_at, role })
    }

    /// Waits until the position is applied.
    async fn complete(&self, point: ReadPoint) -> ReadResult {
        if !self.is_applied(&point) && !wait_for_applied(self.applied.clone(), point.log_id).await {
            return Err(ReadError::Behind { index: point.log_id.index() });
        }
        let mut fresh = self.fresh_as_of.lock();
        *fresh = (*fresh).max(Some(point.sent_at));
        Ok(point)
    }

    fn is_applied(&self, point: &ReadPoint) -> bool {
        *self.applied.borrow() >= Some(point.log_id)
    }
}

/// Runs one barrier after the other for the queued reads. Whatever would delay the next barrier moves to `tasks`.
async fn serve_queue(state: &Arc<ReadState>, mut queue: mpsc::Receiver<ReadWaiter>, tasks: &mut JoinSet<()>) {
    let permits = Arc::new(Semaphore::new(BARRIERS_MAX));
    let mut arrived = Vec::new();
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let Some(waiters) = next_reads(state, &mut queue, std::mem::take(&mut arrived)).await else { return };
        let reads = waiters.len();
        let mut barrier = Box::pin(queued_barrier(Arc::clone(state), reads, permit));
        let confirmed = tokio::select! {
            biased;
            confirmed = &mut barrier => Some(confirmed),
            () = overlap_is_due(state, &mut queue, &mut arrived) => None,
        };
        state.is_busy.store(reads > 1 || !arrived.is_empty(), Ordering::Relaxed);
        let state = Arc::clone(state);
        match confirmed {
            // Overlapped: the barrier is still in flight.
            None => _ = tasks.spawn(barrier.then(|confirmed| answer(state, waiters, confirmed))),
            Some(Ok(point)) if !state.is_applied(&point) => {
                _ = tasks.spawn(answer(state, waiters, Ok(point)))
            }
            Some(confirmed) => answer(state, waiters, confirmed).await,
        }
        while tasks.try_join_next().is_some() {}
    }
}

/// Adds the queued reads to `waiters`, and waits for one if there is none. Returns `None` if the queue is closed.
async fn next_reads(
    state: &ReadState,
    queue: &mut mpsc::Receiver<ReadWaiter>,
    mut waiters: Vec<ReadWaiter>,
) -> Option<Vec<ReadWaiter>> {
    if waiters.is_empty() {
        waiters.push(queue.recv().await?);
    }
    if state.is_busy.swap(true, Ordering::Relaxed) {
        // Let the calls that have already arrived join this barrier.
        tokio::task::yield_now().await;
    }
    let free = READ_WAITERS_MAX - waiters.len();
    waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(free));
    Some(waiters)
}

async fn queued_barrier(state: Arc<ReadState>, reads: usize, _permit: OwnedSemaphorePermit) -> ReadResult {
    state.run_barrier(reads).await
}

/// Completes once a later read has arrived and the current barrier has run for its share of a round trip.
async fn overlap_is_due(
    state: &ReadState,
    queue: &mut mpsc::Receiver<ReadWaiter>,
    arrived: &mut Vec<ReadWaiter>,
) {
    let due = Instant::now() + (*state.last_duration.lock() / OVERLAP_SHARE).clamp(OVERLAP_MIN, OVERLAP_MAX);
    // A short timer can wake another thread, so it starts only when a read is waiting.
    queue.recv_many(arrived, READ_WAITERS_MAX).await;
    tokio::time::sleep_until(due).await;
}

/// Answers the reads of a barrier once its position is applied.
async fn answer(state: Arc<ReadState>, waiters: Vec<ReadWaiter>, mut result: ReadResult) {
    if let Ok(point) = result {
        result = state.complete(point).await;
    }
    for waiter in waiters {
        // The reader may have cancelled.
        let _ = waiter.send(result.clone());
    }
}

/// Waits until `target` is applied. Returns false on timeout or shutdown.
pub async fn wait_for_applied(mut applied: watch::Receiver<Option<LogId>>, target: LogId) -> bool {
    let waiting = applied.wait_for(|applied| *applied >= Some(target));
    matches!(tokio::time::timeout(APPLY_WAIT_MAX, waiting).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::time::UNIX_EPOCH;

    use berth_edge::metrics::MetricsRegistry;
    use berth_store::raft::log_id;

    use super::*;

    use crate::raft::tests::until;

    /// Confirms one barrier per permit, each at the next index.
    #[derive(Clone)]
    struct MockBarrier {
        permits: Arc<Semaphore>,
        rounds: Arc<AtomicUsize>,
    }

    impl ReadBarrier for MockBarrier {
        fn confirm(&self) -> BoxFuture<'_, Result<(LogId, Role), ReadError>> {
            let round = self.rounds.fetch_add(1, Ordering::SeqCst);
            Box::pin(async move {
                self.permits.acquire().await.unwrap().forget();
                Ok((log_id(1, round as u64), Role::Leader))
            })
        }
    }

    fn start(
        barrier: Arc<MockBarrier>,
        applied: watch::Receiver<Option<LogId>>,
        work: Arc<WorkMetrics>,
    ) -> ReadIndex {
        let (reads, task) = ReadIndex::new(barrier, applied, work, Box::pin(std::future::pending()));
        tokio::spawn(task);
        reads
    }

    #[tokio::test]
    async fn concurrent_reads_share_barriers() {
        let barrier = MockBarrier { permits: Arc::new(Semaphore::new(0)), rounds: Arc::default() };
        let applied = watch::Sender::new(Some(log_id(1, 100)));
        let metrics = MetricsRegistry::new(UNIX_EPOCH);
        let work = Arc::new(metrics.register(WorkMetrics::register));
        let reads = start(Arc::new(barrier.clone()), applied.subscribe(), work);
        barrier.permits.add_permits(1);
        let point = reads.confirm().await.unwrap();
        assert_eq!(reads.fresh_as_of(), Some(point.sent_at));

        let many: Vec<_> = (0..50)
            .map(|_| {
                let reads = reads.clone();
                tokio::spawn(async move { reads.confirm().await })
            })
            .collect();
        // The reads arrive while a barrier is in flight.
        tokio::task::yield_now().await;
        barrier.permits.add_permits(60);
        for read in many {
            read.await.unwrap().unwrap();
        }
        let rounds = barrier.rounds.load(Ordering::SeqCst);
        assert!(rounds <= 10, "51 reads took {rounds} barriers");
        let text = metrics.text().unwrap();
        for line in [
            format!("berth_read_index_rounds_total {rounds}"),
            "berth_read_index_sharers_sum 51.0".to_owned(),
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} is missing in:\n{text}");
        }
    }

    #[tokio::test]
    async fn slow_barrier_does_not_delay_the_next() {
        let barrier = Arc::new(MockBarrier { permits: Arc::new(Semaphore::new(0)), rounds: Arc::default() });
        let applied = watch::Sender::new(Some(log_id(1, 100)));
        let work = Arc::new(WorkMetrics::register(&mut Default::default()));
        let reads = start(Arc::clone(&barrier), applied.subscribe(), work);
        let mut pending = Vec::new();
        for count in 1..=3 {
            let reads = reads.clone();
            pending.push(tokio::spawn(async move { reads.confirm().await }));
            until("another barrier starts", || barrier.rounds.load(Ordering::SeqCst) == count).await;
        }
        barrier.permits.add_permits(3);
        for (index, read) in (0..).zip(pending) {
            assert_eq!(
                read.await.unwrap().unwrap().log_id,
                log_id(1, index),
                "a read joined an earlier barrier"
            );
        }
    }

    #[tokio::test]
    async fn unapplied_position_fails_as_behind() {
        let barrier =
            MockBarrier { permits: Arc::new(Semaphore::new(9)), rounds: Arc::new(AtomicUsize::new(7)) };
        let applied = watch::Sender::new(Some(log_id(1, 3)));
        let work = Arc::new(WorkMetrics::register(&mut Default::default()));
        let reads = start(Arc::new(barrier), applied.subscribe(), work);
        assert_eq!(reads.confirm().await, Err(ReadError::Behind { index: 7 }));
        assert_eq!(reads.fresh_as_of(), None, "an unconfirmed state is not fresh");
        applied.send_replace(Some(log_id(1, 20)));
        assert_eq!(reads.confirm().await.unwrap().log_id, log_id(1, 8));
    }
}
