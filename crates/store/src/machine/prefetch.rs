//! Loads pages into the CPU cache ahead of `decide`, which reads one row after the other and would wait for each miss.

use std::cell::Cell;

use berth_core::{Command, DeviceId, Proposal};

use super::keys;
use super::meta::MachineMeta;
use super::view::RowSource;
use crate::pages::{Candidates, HashKey, Row, TableId, WorkingSet};

/// Rows of a batch that are loaded together. The processor would forget the addresses of a whole batch.
pub(super) const PREFETCH_ROWS: usize = 24;

type Working<'a> = WorkingSet<'a, MachineMeta>;

/// Loads the pages for an entry's single assignments and request IDs.
pub(super) fn prefetch_entry(working: &Working<'_>, proposals: &[Proposal]) {
    let devices = proposals.iter().filter_map(|proposal| match &proposal.command {
        Command::Assign(assign) => Some(&assign.device),
        _ => None,
    });
    working.prefetch(TableId::Devices, &device_hashes(working, devices));
    let requests = proposals.iter().filter_map(|proposal| proposal.request_id.as_ref());
    let replies = requests.map(|id| working.hash_of(TableId::Replies, keys::reply(id)));
    working.prefetch(TableId::Replies, &Vec::from_iter(replies));
}

pub(super) fn device_hashes<'a>(working: &Working<'_>, ids: impl Iterator<Item = &'a DeviceId>) -> Vec<u64> {
    ids.map(|id| working.hash_of(TableId::Devices, keys::device(id))).collect()
}

/// The rows of a working set. Reading a device of a batch also loads the following ones.
pub(super) struct ReadAhead<'a> {
    working: &'a Working<'a>,
    hashes: Vec<u64>,
    /// The first of `hashes` that is not loaded yet.
    next: Cell<usize>,
}

impl<'a> ReadAhead<'a> {
    pub(super) fn new(working: &'a Working<'a>, command: &Command) -> Self {
        let batch = if let Command::BatchAssign(batch) = command { &batch[..] } else { &[] };
        Self {
            working,
            hashes: device_hashes(working, batch.iter().map(|assign| &assign.device)),
            next: Cell::new(0),
        }
    }
}

impl RowSource for ReadAhead<'_> {
    fn key(&self) -> HashKey {
        self.working.key()
    }

    fn get(&self, table: TableId, hash: u64, key: &[u8]) -> Option<Row<'_>> {
        let rest = self.hashes.get(self.next.get()..).unwrap_or_default();
        if let Some(group) = rest.chunks(PREFETCH_ROWS).next().filter(|group| group[0] == hash) {
            self.working.prefetch(table, group);
            self.next.set(self.next.get() + group.len());
        }
        self.working.get(table, hash, key)
    }

    fn candidates(&self, table: TableId, hash: u64) -> Candidates<'_> {
        self.working.candidates(table, hash)
    }
}
