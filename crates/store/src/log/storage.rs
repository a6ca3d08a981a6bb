//! Implements openraft's log storage traits.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, LeaderBoundedStreamError, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::RwLock;
use raft_log::RaftLog;
use raft_log::api::raft_log_writer::RaftLogWriter;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::record::{FlushCallback, RecordTypes, StoredPayload, StoredVote};
use super::{LogStore, PurgeGate};
use crate::raft::{BerthConfig, Entry, EntryPayload, LeaderId, LogId, Vote, log_id};

/// Maximum payload bytes per read, unless a single entry is larger. A batch fits in a peer message.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// A cloneable read handle to the log.
#[derive(Clone)]
pub struct LogReader {
    log: Arc<RwLock<RaftLog<RecordTypes>>>,
}

impl RaftLogStorage<BerthConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<BerthConfig>> {
        Ok(LogState { last_purged_log_id: self.purged(), last_log_id: self.last() })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader { log: Arc::clone(&self.log) }
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.term.raise(vote.leader_id.term);
        let vote = StoredVote(*vote);
        self.write_durably(|log| log.save_vote(vote).map(drop)).await
    }

    /// Records the commit position without a flush. The next append persists it, and the leader resends it
    /// after a restart.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed.as_ref().map(term_and_index) else { return Ok(()) };
        let mut log = self.log.write();
        let state = log.log_state();
        // `raft-log` rejects a commit position that is past its end or moves backwards. A snapshot's position
        // can be past the end until the log is purged up to it.
        if Some(&committed) > state.last() || Some(&committed) <= state.committed() {
            return Ok(());
        }
        let result = log.commit(committed).map(drop);
        drop(log);
        self.map_to_first_error(result)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.read().log_state().committed().map(|&(term, index)| log_id(term, index)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<BerthConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.sync_observer.count_request();
        let mut log = self.log.write();
        let entries =
            entries.into_iter().map(|entry| (term_and_index(&entry.log_id), StoredPayload(entry.payload)));
        let callback = FlushCallback::Append(callback, Instant::now(), Arc::clone(&self.sync_observer));
        let result = log.append(entries).and_then(|_| sync(&mut log, callback));
        drop(log);
        self.map_to_first_error(result)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let index = last.map_or(0, |last| last.index() + 1);
        // There is nothing to truncate. `raft-log` would look up the preceding entry, which may not exist.
        if self.last().is_none_or(|end| end.index() < index) {
            return Ok(());
        }
        self.write_durably(|log| log.truncate(index).map(drop)).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let Some(upto) = purge_target(&self.gate, self.last(), upto) else { return Ok(()) };
        self.write_durably(|log| log.purge(term_and_index(&upto)).map(drop)).await
    }
}

impl LogStore {
    /// Runs `write` immediately. The future waits until it is synced.
    pub(super) fn write_durably(
        &self,
        write: impl FnOnce(&mut RaftLog<RecordTypes>) -> io::Result<()>,
    ) -> impl Future<Output = io::Result<()>> {
        let synced = self.start_durable_write(write);
        async move {
            self.map_to_first_error(synced?.await.unwrap_or_else(|closed| Err(io::Error::other(closed))))
        }
    }

    /// Runs `write` and starts a sync. The receiver yields the result of the sync.
    pub(super) fn start_durable_write(
        &self,
        write: impl FnOnce(&mut RaftLog<RecordTypes>) -> io::Result<()>,
    ) -> io::Result<oneshot::Receiver<io::Result<()>>> {
        let (sender, synced) = oneshot::channel();
        let callback = FlushCallback::Waiter(sender, Arc::clone(&self.sync_observer));
        self.sync_observer.count_request();
        let mut log = self.log.write();
        let result = write(&mut log).and_then(|()| sync(&mut log, callback));
        drop(log);
        self.map_to_first_error(result).map(|()| synced)
    }

    /// Replaces any error with the first one that occurred. The first error stops the flush thread. Later
    /// writes only see a closed channel, which would hide a cause such as a full disk.
    pub(super) fn map_to_first_error(&self, result: io::Result<()>) -> io::Result<()> {
        result.map_err(|error| {
            let (kind, message) = self.first_error.get_or_init(|| {
                let first = self.log.read().wait_worker_idle().err().unwrap_or(error);
                (first.kind(), first.to_string())
            });
            io::Error::new(*kind, message.clone())
        })
    }
}

impl RaftLogReader<BerthConfig> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = half_open_range(&range);
        self.read(from, to, usize::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.read().log_state().vote().map(|vote| vote.0))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = self.read(start, end, READ_BYTES_MAX)?;
        // An outdated replication stream can ask for purged entries. It must not send later ones instead.
        let follows = entries.first().is_some_and(|first| first.log_id.index() == start);
        Ok(if follows { entries } else { Vec::new() })
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = half_open_range(&range);
        Box::pin(self.clone().batches(from, to))
    }

    async fn leader_bounded_stream<RB>(
        &mut self,
        leader: LeaderId,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, LeaderBoundedStreamError<BerthConfig>>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // One lock covers the vote check and the read, so the vote needs no second check.
        let (from, to) = half_open_range(&range);
        let log = self.log.read();
        let vote = log.log_state().vote().map(|vote| vote.0);
        let is_same_leader = vote.is_some_and(|vote| vote.committed && vote.leader_id == leader);
        let items: Vec<_> = if is_same_leader {
            match read(&log, from, to, usize::MAX) {
                Ok(entries) => entries.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(LeaderBoundedStreamError::IoError(error))],
            }
        } else {
            vec![Err(openraft::errors::LeaderChanged::new(leader, vote).into())]
        };
        stream::iter(items)
    }
}

impl LogReader {
    fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        read(&self.log.read(), from, to, bytes_max)
    }

    /// Streams a range in batches, so that no read holds the log's lock for long. This does not bound memory: openraft
    /// collects the stream, and reads 1,024 entries ahead, whatever their size.
    fn batches(self, from: u64, to: u64) -> impl Stream<Item = io::Result<Entry>> + Send {
        stream::unfold(Some((self, from)), move |state| async move {
            let (reader, index) = state?;
            if index >= to {
                return None;
            }
            match reader.read(index, to, READ_BYTES_MAX) {
                Ok(entries) => {
                    let next = entries.last().map(|entry| (reader, entry.log_id.index() + 1));
                    Some((stream::iter(entries.into_iter().map(Ok).collect::<Vec<_>>()), next))
                }
                Err(error) => Some((stream::iter(vec![Err(error)]), None)),
            }
        })
        .flatten()
    }
}

/// Starts a sync. A simulation waits for the flush thread, and its host then decides when the sync seems to end.
fn sync(log: &mut RaftLog<RecordTypes>, callback: FlushCallback) -> io::Result<()> {
    if berth_host::is_simulated() {
        log.flush(true, None).and_then(|()| log.wait_worker_idle())?;
        berth_host::finish_sync(move || raft_log::Callback::send(callback, Ok(())));
        return Ok(());
    }
    log.flush(true, Some(callback))
}

fn read(log: &RaftLog<RecordTypes>, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    for item in log.read(from, to) {
        let ((term, index), StoredPayload(payload)) = item?;
        bytes += match &payload {
            EntryPayload::Normal(payload) => payload.as_slice().len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        };
        if !entries.is_empty() && bytes > bytes_max {
            break;
        }
        entries.push(Entry { log_id: log_id(term, index), payload });
    }
    Ok(entries)
}

/// Returns the position to purge up to.
///
/// Within the log, the gate applies. A request past the end comes from an installed snapshot. The log must
/// skip to that position, or the next entry would leave a gap.
fn purge_target(gate: &PurgeGate, last: Option<LogId>, requested: LogId) -> Option<LogId> {
    if Some(requested) > last { Some(requested) } else { gate.clamp(requested) }
}

fn term_and_index(id: &LogId) -> (u64, u64) {
    (id.committed_leader_id().term, id.index())
}

fn half_open_range(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&from) => from,
        Bound::Excluded(&from) => from.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(&to) => to.saturating_add(1),
        Bound::Excluded(&to) => to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to.max(from))
}
