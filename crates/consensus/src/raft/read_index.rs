//! Batches linearizable reads, so that one quorum round confirms all waiting reads.
//!
//! A *barrier* obtains a log position that a quorum confirmed after the reads arrived. A node may serve the
//! reads once it has applied that position. The leader confirms the position itself, and other nodes request
//! it from the leader. Reads that arrive while a barrier is in flight share the next one. On slow links,
//! barriers overlap, so a read waits for little more than one round trip.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_store::raft::{BerthNode, LogId};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;

use crate::metrics::WorkMetrics;

/// Maximum reads queued for a barrier. Further reads are rejected.
pub const READ_WAITERS_MAX: usize = 16_384;
/// Timeout for the local state to reach a log position.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(2);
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
    fn confirm(&self) -> impl Future<Output = Result<(LogId, Role), ReadError>> + Send;
}

type ReadWaiter = oneshot::Sender<Result<ReadPoint, ReadError>>;

/// A handle to the barrier task. Clones share its queue.
#[derive(Clone)]
pub struct ReadIndex {
    waiters: mpsc::Sender<ReadWaiter>,
    fresh_as_of: Arc<Mutex<Option<Instant>>>,
}

impl ReadIndex {
    /// Returns a handle and the barrier task. The task ends at `stop`, or when the last handle is dropped.
    pub fn new<B: ReadBarrier>(
        barrier: Arc<B>,
        applied: watch::Receiver<Option<LogId>>,
        work: Arc<WorkMetrics>,
        stop: BoxFuture<'static, ()>,
    ) -> (Self, BoxFuture<'static, ()>) {
        let (waiters, queue) = mpsc::channel(READ_WAITERS_MAX);
        let reads = Self { waiters, fresh_as_of: Arc::default() };
        let fresh_as_of = Arc::clone(&reads.fresh_as_of);
        let task = async move {
            let mut overlapping = JoinSet::new();
            tokio::select! {
                biased;
                () = run(barrier, queue, applied, fresh_as_of, work, &mut overlapping) => {}
                () = stop => {}
            }
            // A barrier keeps the data directory locked.
            overlapping.shutdown().await;
        };
        (reads, Box::pin(task))
    }

    /// Waits until the local state can serve a linearizable read that starts now.
    pub async fn confirm(&self) -> Result<ReadPoint, ReadError> {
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
        *self.fresh_as_of.lock()
    }
}

async fn run<B: ReadBarrier>(
    barrier: Arc<B>,
    mut queue: mpsc::Receiver<ReadWaiter>,
    applied: watch::Receiver<Option<LogId>>,
    fresh_as_of: Arc<Mutex<Option<Instant>>>,
    work: Arc<WorkMetrics>,
    overlapping: &mut JoinSet<()>,
) {
    let permits = Arc::new(Semaphore::new(BARRIERS_MAX));
    let last_duration = Arc::new(Mutex::new(Duration::ZERO));
    let (mut batch, mut is_shared) = (Vec::new(), false);
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await
        && (!batch.is_empty() || queue.recv_many(&mut batch, READ_WAITERS_MAX).await > 0)
    {
        if is_shared {
            // Let the calls that have already arrived join this barrier. A lone caller does not wait.
            tokio::task::yield_now().await;
        }
        while overlapping.try_join_next().is_some() {}
        let mut waiters = std::mem::take(&mut batch);
        let free = READ_WAITERS_MAX - waiters.len();
        waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(free));
        is_shared = waiters.len() > 1;
        let sent_at = Instant::now();
        let overlap_at = sent_at + (*last_duration.lock() / OVERLAP_SHARE).clamp(OVERLAP_MIN, OVERLAP_MAX);
        let (barrier, work, last_duration) =
            (Arc::clone(&barrier), Arc::clone(&work), Arc::clone(&last_duration));
        let (applied, fresh_as_of) = (applied.clone(), Arc::clone(&fresh_as_of));
        let mut round = Box::pin(async move {
            let _permit = permit;
            match barrier.confirm().await {
                Err(error) => notify_waiters(waiters, &Err(error)),
                Ok((log_id, role)) => {
                    *last_duration.lock() = sent_at.elapsed();
                    work.record_read_round(waiters.len() as u64);
                    let point = ReadPoint { log_id, sent_at, role };
                    if *applied.borrow() >= Some(log_id) {
                        complete_reads(waiters, point, &fresh_as_of);
                    } else {
                        // Wait in a separate task, so the next barrier can start.
                        tokio::spawn(async move {
                            if wait_for_applied(applied, log_id).await {
                                complete_reads(waiters, point, &fresh_as_of);
                            } else {
                                notify_waiters(waiters, &Err(ReadError::Behind { index: log_id.index() }));
                            }
                        });
                    }
                }
            }
        });
        // A short timer can wake another thread, so it starts only when a read is waiting.
        let overlap = async {
            queue.recv_many(&mut batch, READ_WAITERS_MAX).await;
            tokio::time::sleep_until(overlap_at.into()).await;
        };
        tokio::select! {
            biased;
            () = &mut round => {}
            () = overlap => drop(overlapping.spawn(round)),
        }
    }
}

fn complete_reads(waiters: Vec<ReadWaiter>, point: ReadPoint, fresh_as_of: &Mutex<Option<Instant>>) {
    {
        let mut fresh = fresh_as_of.lock();
        *fresh = (*fresh).max(Some(point.sent_at));
    }
    notify_waiters(waiters, &Ok(point));
}

fn notify_waiters(waiters: Vec<ReadWaiter>, result: &Result<ReadPoint, ReadError>) {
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
    use std::sync::atomic::{AtomicUsize, Ordering};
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
        async fn confirm(&self) -> Result<(LogId, Role), ReadError> {
            self.permits.acquire().await.unwrap().forget();
            let round = self.rounds.fetch_add(1, Ordering::SeqCst);
            Ok((log_id(1, round as u64), Role::Leader))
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
        let first = tokio::spawn({
            let reads = reads.clone();
            async move { reads.confirm().await }
        });
        while barrier.permits.available_permits() == 0 && reads.waiters.capacity() == READ_WAITERS_MAX {
            tokio::task::yield_now().await;
            if reads.waiters.capacity() < READ_WAITERS_MAX {
                break;
            }
            if first.is_finished() {
                break;
            }
            // The barrier task dequeues the first read once both tasks have run.
            barrier.permits.add_permits(1);
        }
        let point = first.await.unwrap().unwrap();
        assert_eq!(reads.fresh_as_of(), Some(point.sent_at));

        let many: Vec<_> = (0..50)
            .map(|_| {
                let reads = reads.clone();
                tokio::spawn(async move { reads.confirm().await })
            })
            .collect();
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
            // The test, the task and each barrier in flight hold a reference.
            until("another barrier starts", || Arc::strong_count(&barrier) == 2 + count).await;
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
