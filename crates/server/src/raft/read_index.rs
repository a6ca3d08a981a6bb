//! Batches linearizable reads, so that one quorum round confirms all waiting reads.
//!
//! A *barrier* obtains a log position that a quorum confirmed after the reads arrived. A node may serve the
//! reads once it has applied that position. The leader confirms the position itself, and other nodes request
//! it from the leader. Reads that arrive while a barrier is in flight share the next one. Barriers overlap
//! only when they are slow.
//!
//! A barrier costs two peer calls. If confirmed reads have to wait for a CPU, barriers are spaced in
//! proportion to that delay. More reads then share each barrier, which frees CPU time and adds little
//! latency.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use berth_store::raft::{BerthNode, LogId};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use crate::metrics::WorkMetrics;

/// Maximum reads queued for a barrier. Further reads are rejected.
pub const READ_WAITERS_MAX: usize = 16_384;
/// Timeout for the local state to reach a log position.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(2);
/// The next barrier starts after this long even if the last is in flight. This saves reads a round trip on slow links.
const OVERLAP_AFTER: Duration = Duration::from_millis(25);
/// Maximum barriers in flight.
const BARRIERS_MAX: usize = 16;

/// Minimum scheduling delay that enables spacing. This is the timer's resolution.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// Maximum spacing between the starts of two barriers.
const SPACING_MAX: Duration = Duration::from_millis(4);
/// Each sample contributes one part in this many to the moving average.
const DELAY_SHARE: u32 = 8;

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
    #[error("the leader could not reach a quorum: {0}; try again shortly")]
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

/// A barrier's result and the time at which it was sent to the reader.
type BarrierReply = (Result<ReadPoint, ReadError>, Instant);
type ReadWaiter = oneshot::Sender<BarrierReply>;

/// Moving average of the time that confirmed reads wait for a CPU, in microseconds.
#[derive(Debug, Default)]
struct SchedulingDelay(AtomicU32);

impl SchedulingDelay {
    /// Concurrent updates can overwrite each other, which is acceptable for an average.
    fn record(&self, delay: Duration) {
        // Cap the sample. A long delay usually means that the caller did not poll, not that the CPU is busy.
        let sample = u32::try_from(delay.min(SPACING_MAX).as_micros()).unwrap_or(u32::MAX) / DELAY_SHARE;
        let average = self.0.load(Ordering::Relaxed);
        self.0.store(average - average / DELAY_SHARE + sample, Ordering::Relaxed);
    }

    /// Returns the minimum time between the starts of two barriers.
    fn spacing(&self) -> Duration {
        let delay = Duration::from_micros(self.0.load(Ordering::Relaxed).into());
        if delay < DELAY_MIN { Duration::ZERO } else { (2 * delay).min(SPACING_MAX) }
    }
}

/// A handle to the barrier task. Clones share its queue.
#[derive(Clone)]
pub struct ReadIndex {
    waiters: mpsc::Sender<ReadWaiter>,
    fresh_as_of: Arc<Mutex<Option<Instant>>>,
    delay: Arc<SchedulingDelay>,
}

impl ReadIndex {
    /// Spawns the barrier task on the current runtime. The task ends when the last handle is dropped.
    pub fn start<B: ReadBarrier>(
        barrier: B,
        applied: watch::Receiver<Option<LogId>>,
        work: Arc<WorkMetrics>,
    ) -> Self {
        let (waiters, queue) = mpsc::channel(READ_WAITERS_MAX);
        let fresh_as_of = Arc::new(Mutex::new(None));
        let delay = Arc::<SchedulingDelay>::default();
        tokio::spawn(run(barrier, queue, applied, Arc::clone(&fresh_as_of), Arc::clone(&delay), work));
        Self { waiters, fresh_as_of, delay }
    }

    /// Waits until the local state can serve a linearizable read that starts now.
    pub async fn confirm(&self) -> Result<ReadPoint, ReadError> {
        let (waiter, receiver) = oneshot::channel();
        self.waiters.try_send(waiter).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ReadError::Stopped,
        })?;
        let (confirmed, notified_at) = receiver.await.map_err(|_| ReadError::Stopped)?;
        self.delay.record(notified_at.elapsed());
        confirmed
    }

    /// Returns the start of the latest barrier whose position is applied, if any. The local state includes
    /// every write acknowledged before that time.
    #[must_use]
    pub fn fresh_as_of(&self) -> Option<Instant> {
        *self.fresh_as_of.lock()
    }
}

async fn run<B: ReadBarrier>(
    barrier: B,
    mut queue: mpsc::Receiver<ReadWaiter>,
    applied: watch::Receiver<Option<LogId>>,
    fresh_as_of: Arc<Mutex<Option<Instant>>>,
    delay: Arc<SchedulingDelay>,
    work: Arc<WorkMetrics>,
) {
    let (barrier, permits) = (Arc::new(barrier), Arc::new(Semaphore::new(BARRIERS_MAX)));
    let mut batch = Vec::new();
    let mut last_start = None::<Instant>;
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await
        && queue.recv_many(&mut batch, READ_WAITERS_MAX).await > 0
    {
        let mut waiters = std::mem::take(&mut batch);
        let elapsed = last_start.map_or(SPACING_MAX, |last_start| last_start.elapsed());
        if let Some(remaining) = delay.spacing().checked_sub(elapsed).filter(|remaining| !remaining.is_zero())
        {
            tokio::time::sleep(remaining).await;
            while waiters.len() < READ_WAITERS_MAX {
                let Ok(waiter) = queue.try_recv() else { break };
                waiters.push(waiter);
            }
        }
        let sent_at = Instant::now();
        last_start = Some(sent_at);
        let (barrier, work) = (Arc::clone(&barrier), Arc::clone(&work));
        let (applied, fresh_as_of) = (applied.clone(), Arc::clone(&fresh_as_of));
        let mut round = Box::pin(async move {
            let _permit = permit;
            match barrier.confirm().await {
                Err(error) => notify_waiters(waiters, &Err(error)),
                Ok((log_id, role)) => {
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
        if tokio::time::timeout(OVERLAP_AFTER, &mut round).await.is_err() {
            tokio::spawn(round);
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
    let now = Instant::now();
    for waiter in waiters {
        // The reader may have cancelled.
        let _ = waiter.send((result.clone(), now));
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

    use berth_store::raft::log_id;

    use super::*;
    use crate::metrics::Metrics;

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

    #[tokio::test]
    async fn concurrent_reads_share_barriers() {
        let barrier = MockBarrier { permits: Arc::new(Semaphore::new(0)), rounds: Arc::default() };
        let applied = watch::Sender::new(Some(log_id(1, 100)));
        let metrics = Metrics::new(UNIX_EPOCH);
        let reads = ReadIndex::start(barrier.clone(), applied.subscribe(), Arc::clone(&metrics.work));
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

    #[test]
    fn barrier_spacing_follows_scheduling_delay() {
        let delay = SchedulingDelay::default();
        for _ in 0..100 {
            delay.record(Duration::from_micros(300));
        }
        assert_eq!(delay.spacing(), Duration::ZERO);
        for _ in 0..100 {
            delay.record(Duration::from_micros(1_500));
        }
        assert!((Duration::from_millis(2)..=Duration::from_millis(3)).contains(&delay.spacing()));
        for _ in 0..100 {
            delay.record(Duration::from_secs(9_999));
        }
        assert_eq!(delay.spacing(), SPACING_MAX);
        for _ in 0..300 {
            delay.record(Duration::ZERO);
        }
        assert_eq!(delay.spacing(), Duration::ZERO);
    }

    #[tokio::test]
    async fn unapplied_position_fails_as_behind() {
        let barrier =
            MockBarrier { permits: Arc::new(Semaphore::new(9)), rounds: Arc::new(AtomicUsize::new(7)) };
        let applied = watch::Sender::new(Some(log_id(1, 3)));
        let work = Arc::clone(&Metrics::new(UNIX_EPOCH).work);
        let reads = ReadIndex::start(barrier, applied.subscribe(), work);
        assert_eq!(reads.confirm().await, Err(ReadError::Behind { index: 7 }));
        assert_eq!(reads.fresh_as_of(), None, "an unconfirmed state is not fresh");
        applied.send_replace(Some(log_id(1, 20)));
        assert_eq!(reads.confirm().await.unwrap().log_id, log_id(1, 8));
    }
}
