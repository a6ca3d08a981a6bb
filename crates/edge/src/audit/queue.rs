//! The bounded queue and the thread that drains it.
//!
//! Changes and refusals have separate limits, so refusals cannot displace changes. Refusals also have a rate limit,
//! which slows a flood down before it fills the disk.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, SystemTime};

use berth_core::token_bucket::{RefillRate, TokenBucket};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::AuditMetrics;
use super::sink::Sink;
use super::{Record, line};

const CHANGE_BYTES_MAX: u32 = 32 << 20;
const REFUSAL_BYTES_MAX: u32 = 8 << 20;
/// Approximate size of a record without its proposal.
const RECORD_BYTES: usize = 1_024;
const REFUSALS_PER_SECOND: u64 = 100;
const REFUSAL_BURST: u64 = 1_000;
/// The writer adds no more lines to a batch of this size.
const BATCH_BYTES: usize = 64 << 10;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct AuditQueue {
    /// The two semaphores bound this channel.
    sender: Sender<QueuedRecord>,
    change_bytes: Arc<Semaphore>,
    refusal_bytes: Arc<Semaphore>,
    refusal_tokens: Mutex<TokenBucket>,
    started: Instant,
    metrics: AuditMetrics,
}

struct QueuedRecord {
    time: SystemTime,
    record: Record,
    _permit: OwnedSemaphorePermit,
}

impl AuditQueue {
    pub(super) fn start(sink: Sink, node: String, metrics: AuditMetrics) -> Arc<Self> {
        let (sender, receiver) = channel();
        let writer = AuditWriter { sink, node, metrics: metrics.clone(), lost: 0, logged_at: None };
        // A blocked write on one of tokio's threads would keep the runtime from shutting down.
        #[expect(clippy::disallowed_methods, reason = "no call waits for this thread")]
        std::thread::spawn(move || writer.run(&receiver));
        Arc::new(Self {
            sender,
            change_bytes: Arc::new(Semaphore::new(CHANGE_BYTES_MAX as usize)),
            refusal_bytes: Arc::new(Semaphore::new(REFUSAL_BYTES_MAX as usize)),
            refusal_tokens: Mutex::new(TokenBucket::full(refusal_rate(), 0)),
            started: Instant::now(),
            metrics,
        })
    }

    /// Queues a record or counts it as lost. Never waits.
    pub(super) fn push(&self, time: SystemTime, record: Record) {
        let is_refusal = record.is_refusal();
        let queued = self.reserve(&record).map(|_permit| QueuedRecord { time, record, _permit });
        if queued.is_none_or(|queued| self.sender.send(queued).is_err()) {
            self.metrics.record_lost(is_refusal);
        }
    }

    fn reserve(&self, record: &Record) -> Option<OwnedSemaphorePermit> {
        let free_bytes = match record.is_refusal() {
            true => self.take_refusal_token().then_some(&self.refusal_bytes)?,
            false => &self.change_bytes,
        };
        let bytes = u32::try_from(RECORD_BYTES + record.proposal.len()).ok()?;
        Arc::clone(free_bytes).try_acquire_many_owned(bytes).ok()
    }

    fn take_refusal_token(&self) -> bool {
        let mut tokens = self.refusal_tokens.lock();
        tokens.refill(refusal_rate(), u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX));
        let taken = tokens.available().min(1);
        tokens.take(taken);
        taken > 0
    }

    fn is_empty(&self) -> bool {
        self.change_bytes.is_closed()
            || self.change_bytes.available_permits() + self.refusal_bytes.available_permits()
                == (CHANGE_BYTES_MAX + REFUSAL_BYTES_MAX) as usize
    }

    /// Waits until the queue is empty. Later records are discarded, so that none follows the node's last log line.
    pub(super) async fn flush(&self) {
        // Simulated time would reach the timeout before the thread has had a turn.
        while berth_host::is_simulated() && !self.is_empty() {
            std::thread::yield_now();
        }
        let empty = async {
            let _changes = self.change_bytes.acquire_many(CHANGE_BYTES_MAX).await;
            let _refusals = self.refusal_bytes.acquire_many(REFUSAL_BYTES_MAX).await;
            self.change_bytes.close();
            self.refusal_bytes.close();
        };
        if tokio::time::timeout(FLUSH_TIMEOUT, empty).await.is_err() {
            tracing::error!("audit lines were lost at shutdown, because their destination is too slow");
        }
    }
}

fn refusal_rate() -> RefillRate {
    RefillRate::new(REFUSALS_PER_SECOND * 60, 0, REFUSAL_BURST)
}

struct AuditWriter {
    sink: Sink,
    node: String,
    metrics: AuditMetrics,
    /// The number of lost lines after the previous batch.
    lost: u64,
    logged_at: Option<Instant>,
}

impl AuditWriter {
    fn run(mut self, receiver: &Receiver<QueuedRecord>) {
        let mut text = String::new();
        while let Ok(first) = receiver.recv() {
            let mut batch = Vec::new();
            text.clear();
            for queued in std::iter::once(first).chain(receiver.try_iter()) {
                line::append(&mut text, &self.node, queued.time, &queued.record);
                batch.push(queued);
                if text.len() >= BATCH_BYTES {
                    break;
                }
            }
            let error = self.sink.write(text.as_bytes()).err();
            if error.is_some() {
                batch.iter().for_each(|queued| self.metrics.record_lost(queued.record.is_refusal()));
            }
            self.log_losses(error);
        }
    }

    fn log_losses(&mut self, error: Option<io::Error>) {
        let lost = self.metrics.lost();
        if lost > self.lost && self.logged_at.is_none_or(|at| at.elapsed() >= ERROR_LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            let cause = error.map_or_else(
                || "too many refusals, or the destination is too slow".to_owned(),
                |error| error.to_string(),
            );
            tracing::error!(to = %self.sink, cause, lost, "audit lines were lost; calls continue");
        }
        self.lost = lost;
    }
}
