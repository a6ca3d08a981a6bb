//! Group commit: commands that arrive while an entry is in flight share the next entry.
//!
//! A command is sent immediately if nothing is in flight. Under load, up to four entries are pipelined. The
//! leader timestamps each entry here, so every replica applies it with the same time.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use berth_edge::audit::{AuditLog, AuditResult, AuditedCall, CommandEffects, PendingRecord};
use berth_edge::tasks::{Task, Tasks};
use berth_proto::error::rejection_reason;
use berth_store::machine::Effects;
use berth_store::payload::{COMMAND_BYTES_MAX, FRAME_BYTES_MAX, FRAME_COMMANDS_MAX};
use berth_store::raft::{BerthNode, CommandResult, EntryResults, LogId, Payload};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::clock::Clock;
use crate::metrics::WorkMetrics;

/// Maximum commands queued or replicating. Further commands are rejected.
pub const IN_FLIGHT_COMMANDS_MAX: usize = 8_192;
/// Maximum total size of those commands.
pub const IN_FLIGHT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Four entries keep the disk, the network and the state machine busy. More only add latency.
const IN_FLIGHT_ENTRIES_MAX: usize = 4;
/// Queued bytes that start another entry while one is in flight.
const PIPELINE_BYTES: usize = 32 * 1024;
/// Queued commands that start another entry while one is in flight.
const PIPELINE_COMMANDS: usize = 500;
/// Queue time that starts another entry regardless of size, so a slow entry does not delay later commands.
const PIPELINE_DELAY: Duration = Duration::from_millis(10);
/// After an entry with this many commands, their callers are likely to write again at once.
const FILL_COMMANDS_MIN: usize = 16;
/// The next entry then waits this long for them, because an entry costs as much as 50 commands.
const FILL_DELAY: Duration = Duration::from_millis(1);
/// Maximum queue time. A stuck pipeline means that the quorum is lost. Rejecting an unsent command gives its
/// caller a definite outcome.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// Replication timeout. openraft itself waits indefinitely for an accepted write.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct CommittedCommand {
    pub log_id: LogId,
    pub result: CommandResult,
}

/// A failed write. Every variant except `Unknown` guarantees that the command is never applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("this node is not the leader; {}", leader.as_ref().map_or("an election is in progress, try again shortly".to_owned(), |(_, node)| format!("use the leader at {}", node.client_addr)))]
    NotLeader { leader: Option<(u64, BerthNode)> },
    #[error("the leader cannot reach a quorum and rejects writes; try again shortly")]
    NoQuorum,
    #[error(
        "too many writes in flight (maximum {IN_FLIGHT_COMMANDS_MAX} commands or {IN_FLIGHT_BYTES_MAX} \
         bytes); try again later"
    )]
    Overloaded,
    #[error("the command has {0} bytes (maximum {COMMAND_BYTES_MAX}); split it")]
    TooLarge(usize),
    #[error("this node is stopping; use another node")]
    Stopped,
    /// The command may have been applied, or may be applied later.
    #[error("write outcome unknown ({0}); retry with the same request ID")]
    Unknown(String),
}

/// The destination of grouped commands.
pub trait Replicate: Send + Sync + 'static {
    /// Replicates one entry and returns once it is applied.
    fn replicate(&self, payload: Payload) -> BoxFuture<'static, Result<(LogId, EntryResults), WriteError>>;
}

struct Submission {
    bytes: Bytes,
    queued_at: Instant,
    /// The call that proposed the command, if any.
    call: Option<Arc<AuditedCall>>,
    reply: oneshot::Sender<Result<CommittedCommand, WriteError>>,
    _permit: WritePermit,
}

/// A handle to the grouping task. Clones share its queue.
#[derive(Clone)]
pub struct Grouper {
    queue: mpsc::Sender<Submission>,
    load: Arc<WriteLoad>,
}

#[derive(Default)]
struct WriteLoad {
    commands: AtomicUsize,
    bytes: AtomicUsize,
}

struct WritePermit {
    load: Arc<WriteLoad>,
    bytes: usize,
}

impl Grouper {
    /// Spawns the grouping task on the current runtime. The task ends when the last handle is dropped.
    pub fn start<R: Replicate>(
        replicate: R,
        clock: Arc<dyn Clock>,
        work: Arc<WorkMetrics>,
        audit: AuditLog,
        tasks: &mut Tasks,
    ) -> Self {
        let (queue, submissions) = mpsc::channel(IN_FLIGHT_COMMANDS_MAX);
        // Only the queue outlasts a panic. The callers of all other commands learn that the outcome is unknown.
        let shared =
            (Arc::new(replicate), clock, work, audit, Arc::new(tokio::sync::Mutex::new(submissions)));
        let task = Task::restartable(shared, async |(replicate, clock, work, audit, submissions)| {
            let pending = VecDeque::new();
            let task = GroupingTask { replicate, clock, work, audit, pending, pending_bytes: 0, fill: None };
            task.run(&mut *submissions.lock().await).await;
        });
        tasks.spawn("writes", task);
        Self { queue, load: Arc::default() }
    }

    /// Replicates one encoded command and waits for its result.
    ///
    /// Dropping the future does not cancel a command that was already sent.
    pub async fn propose(&self, command: Bytes) -> Result<CommittedCommand, WriteError> {
        if command.len() > COMMAND_BYTES_MAX {
            return Err(WriteError::TooLarge(command.len()));
        }
        let permit = WritePermit::try_acquire(&self.load, command.len()).ok_or(WriteError::Overloaded)?;
        let (reply, receiver) = oneshot::channel();
        let call = AuditedCall::current();
        let submission =
            Submission { bytes: command, queued_at: Instant::now(), call, reply, _permit: permit };
        self.queue.try_send(submission).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => WriteError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => WriteError::Stopped,
        })?;
        receiver
            .await
            .unwrap_or_else(|_| Err(WriteError::Unknown("this node stopped during the write".to_owned())))
    }

    /// Returns the number and total bytes of commands that are queued or replicating.
    #[cfg(test)]
    fn in_flight(&self) -> (usize, usize) {
        (self.load.commands.load(Ordering::Relaxed), self.load.bytes.load(Ordering::Relaxed))
    }
}

impl WritePermit {
    fn try_acquire(load: &Arc<WriteLoad>, bytes: usize) -> Option<Self> {
        // Add first, then check. A race can reject both callers but cannot exceed the limit.
        let commands = load.commands.fetch_add(1, Ordering::Relaxed) + 1;
        let total = load.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let permit = Self { load: Arc::clone(load), bytes };
        (commands <= IN_FLIGHT_COMMANDS_MAX && total <= IN_FLIGHT_BYTES_MAX).then_some(permit)
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        self.load.commands.fetch_sub(1, Ordering::Relaxed);
        self.load.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct GroupingTask<R> {
    replicate: Arc<R>,
    clock: Arc<dyn Clock>,
    work: Arc<WorkMetrics>,
    audit: AuditLog,
    pending: VecDeque<Submission>,
    pending_bytes: usize,
    /// An idle pipeline waits until this time, or for this many commands.
    fill: Option<(Instant, usize)>,
}

impl<R: Replicate> GroupingTask<R> {
    async fn run(mut self, submissions: &mut mpsc::Receiver<Submission>) {
        let mut entries = FuturesUnordered::new();
        loop {
            let in_flight = entries.len();
            tokio::select! {
                biased;
                Some(commands) = entries.next(), if !entries.is_empty() => {
                    let expected = self.pending.len() + commands;
                    self.fill = (commands >= FILL_COMMANDS_MIN).then(|| (Instant::now() + FILL_DELAY, expected));
                }
                received = submissions.recv() => match received {
                    Some(submission) => self.enqueue(submission),
                    None => break,
                },
                () = self.wait_for_oldest(in_flight) => {}
            }
            while let Ok(submission) = submissions.try_recv() {
                self.enqueue(submission);
            }
            while self.may_send(entries.len()) {
                entries.push(self.next_entry());
            }
            self.reject_overdue();
        }
        // All handles are dropped. Finish the entries in flight.
        while entries.next().await.is_some() {}
    }

    fn enqueue(&mut self, submission: Submission) {
        self.pending_bytes += submission.bytes.len();
        self.pending.push_back(submission);
    }

    fn may_send(&self, in_flight: usize) -> bool {
        match in_flight {
            0 => {
                let is_filling = |(until, expected)| self.pending.len() < expected && Instant::now() < until;
                !self.pending.is_empty() && !self.fill.is_some_and(is_filling)
            }
            n if n < IN_FLIGHT_ENTRIES_MAX => {
                let is_large =
                    self.pending_bytes >= PIPELINE_BYTES || self.pending.len() >= PIPELINE_COMMANDS;
                is_large
                    || self.pending.front().is_some_and(|oldest| oldest.queued_at.elapsed() >= PIPELINE_DELAY)
            }
            _ => false,
        }
    }

    /// Waits until the oldest queued command must be sent or rejected. Never completes if the queue is empty.
    async fn wait_for_oldest(&self, in_flight: usize) {
        let wait = if in_flight < IN_FLIGHT_ENTRIES_MAX { PIPELINE_DELAY } else { QUEUE_TIMEOUT };
        let Some(oldest) = self.pending.front() else { return std::future::pending().await };
        let until = self.fill.filter(|_| in_flight == 0).map_or(oldest.queued_at + wait, |(until, _)| until);
        tokio::time::sleep_until(until).await;
    }

    fn reject_overdue(&mut self) {
        while self.pending.front().is_some_and(|oldest| oldest.queued_at.elapsed() >= QUEUE_TIMEOUT) {
            let Some(overdue) = self.pending.pop_front() else { return };
            self.pending_bytes -= overdue.bytes.len();
            let _ = overdue.reply.send(Err(WriteError::NoQuorum));
        }
    }

    /// Packs the next entry. The returned future replicates it, delivers the results and returns their number.
    fn next_entry(&mut self) -> impl Future<Output = usize> + Send + 'static + use<R> {
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.pending.front() {
            let fits = group.is_empty() || bytes + next.bytes.len() <= FRAME_BYTES_MAX;
            if group.len() == FRAME_COMMANDS_MAX || !fits {
                break;
            }
            let Some(submission) = self.pending.pop_front() else { break };
            self.pending_bytes -= submission.bytes.len();
            // Skip commands whose callers have cancelled.
            if !submission.reply.is_closed() {
                bytes += submission.bytes.len();
                group.push(submission);
            }
        }
        if !group.is_empty() {
            self.work.record_group(group.len() as u64);
        }
        let begin = |sent: &Submission| self.audit.begin_command(sent.call.as_deref(), sent.bytes.clone());
        let records: Vec<_> = group.iter().map(begin).collect();
        let sending = (!group.is_empty())
            .then(|| self.encode_group(&group).map(|payload| self.replicate.replicate(payload)));
        async move {
            let outcome = match sending {
                None => return 0,
                Some(Err(error)) => Err(error),
                Some(Ok(sending)) => {
                    tokio::time::timeout(ENTRY_TIMEOUT, sending).await.unwrap_or_else(|_| {
                        Err(WriteError::Unknown(format!("timed out after {} s", ENTRY_TIMEOUT.as_secs())))
                    })
                }
            };
            audit_results(records, outcome.as_ref().map(|(_, applied)| applied));
            let commands = group.len();
            send_results(group, outcome);
            commands
        }
    }

    fn encode_group(&mut self, group: &[Submission]) -> Result<Payload, WriteError> {
        let commands: Vec<Bytes> = group.iter().map(|submission| submission.bytes.clone()).collect();
        // `next_entry` enforces the size limits, so a failure here is a bug.
        Payload::commands(self.clock.now_ms(), &commands)
            .map_err(|_| WriteError::TooLarge(commands.iter().map(Bytes::len).sum()))
    }
}

/// Completes the audit records of an entry, even if its callers have disconnected.
fn audit_results(records: Vec<PendingRecord>, outcome: Result<&EntryResults, &WriteError>) {
    let mut effects = outcome.into_iter().flat_map(|applied| &applied.effects).peekable();
    for (index, record) in records.into_iter().enumerate() {
        let is_repeat = outcome.is_ok_and(|applied| applied.repeats.binary_search(&index).is_ok());
        match outcome.map(|applied| applied.results.get(index)) {
            Ok(Some(Ok(outcome))) if is_repeat => record.with_outcome(outcome).finish(AuditResult::Repeated),
            Ok(Some(Ok(outcome))) => {
                let effects =
                    effects.next_if(|(command, _)| *command == index).map(|(_, found)| found.clone());
                let Effects { topology, traffic, status_changes } = effects.unwrap_or_default();
                let effects = CommandEffects { topology, traffic, status_changes };
                record.with_outcome(outcome).with_effects(effects).finish(AuditResult::Ok);
            }
            Ok(Some(Err(rejection))) => {
                record.finish(AuditResult::failed(rejection_reason(rejection), rejection))
            }
            Ok(None) | Err(WriteError::Unknown(_)) => record.finish(AuditResult::Unknown),
            Err(error @ WriteError::NotLeader { .. }) => {
                record.finish(AuditResult::failed("NOT_LEADER", error))
            }
            Err(error @ WriteError::NoQuorum) => record.finish(AuditResult::failed("NO_QUORUM", error)),
            Err(error) => record.finish(AuditResult::failed("NOT_SERVING", error)),
        }
    }
}

fn send_results(group: Vec<Submission>, outcome: Result<(LogId, EntryResults), WriteError>) {
    match outcome {
        Err(error) => {
            for submission in group {
                let _ = submission.reply.send(Err(error.clone()));
            }
        }
        Ok((log_id, applied)) => {
            let (expected, actual) = (group.len(), applied.results.len());
            if expected != actual {
                tracing::error!(
                    asked = expected,
                    answered = actual,
                    index = log_id.index(),
                    "the number of results does not match the entry's commands"
                );
            }
            let mut results = applied.results.into_iter();
            for submission in group {
                let result = results.next().map(|result| CommittedCommand { log_id, result });
                let result =
                    result.ok_or_else(|| WriteError::Unknown("the entry's results are incomplete".into()));
                let _ = submission.reply.send(result);
            }
        }
    }
}

#[cfg(test)]
mod tests;
