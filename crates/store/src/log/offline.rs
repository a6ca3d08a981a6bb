//! Blocking access to the log for restore and recovery.

use std::io;
use std::ops::Range;

use raft_log::api::raft_log_writer::RaftLogWriter;

use super::record::{StoredPayload, StoredVote};
use super::{LogStore, Watermark};
use crate::raft::{Entry, LogId, Vote, log_id};

impl LogStore {
    pub(crate) fn read_entries(&self, indexes: Range<u64>) -> io::Result<Vec<Entry>> {
        let log = self.log.read();
        let entry = |((term, index), StoredPayload(payload))| Entry { log_id: log_id(term, index), payload };
        log.read(indexes.start, indexes.end).map(|item| item.map(entry)).collect()
    }

    /// Makes a blank log continue from a checkpoint at `position`, and syncs it.
    pub(crate) fn start_after(&self, position: LogId, generation: u64, node_id: u64) -> io::Result<()> {
        let term = position.committed_leader_id().term;
        {
            let mut log = self.log.write();
            log.save_vote(StoredVote(Vote::new(term, node_id)))?;
            log.purge((term, position.index))?;
        }
        self.record_checkpoint_blocking(Watermark { generation, position: Some(position) })
    }
}
