//! Indexes each migration's chunks by scope, once per term.
//!
//! Staging groups members by scope, so the first member determines a chunk's scope. A worker that finds a
//! member of another scope adds the chunk to that scope too. A member's scope never changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::Directory;
use berth_consensus::raft::Clock;
use berth_core::{MigrationNo, ScopeNo};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use crate::members::{active_migrations, member_rows};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct ChunkIndex(BTreeMap<MigrationNo, ChunksByScope>);

#[derive(Debug, Default)]
struct ChunksByScope {
    /// The number of leading chunks that are indexed.
    indexed: u32,
    chunks: BTreeMap<Option<ScopeNo>, Vec<u32>>,
}

impl ChunkIndex {
    /// Returns the number of chunks with members of `scope`, or `None` while the index is incomplete.
    pub(super) fn count(&self, no: MigrationNo, chunks: u32, scope: Option<ScopeNo>) -> Option<u32> {
        let entry = self.0.get(&no).filter(|entry| entry.indexed >= chunks)?;
        u32::try_from(entry.chunks.get(&scope).map_or(0, Vec::len)).ok()
    }

    pub(super) fn chunk(&self, no: MigrationNo, scope: Option<ScopeNo>, nth: u32) -> Option<u32> {
        self.0.get(&no)?.chunks.get(&scope)?.get(usize::try_from(nth).ok()?).copied()
    }

    pub(super) fn add(&mut self, no: MigrationNo, scope: Option<ScopeNo>, chunk: u32) {
        let chunks = self.0.entry(no).or_default().chunks.entry(scope).or_default();
        if !chunks.contains(&chunk) {
            chunks.push(chunk);
        }
    }

    /// Indexes the next chunk. Returns false if none is left.
    fn index_next(index: &Mutex<Self>, snapshot: &Snapshot, no: MigrationNo) -> bool {
        let chunks = snapshot.migrations().get(no).map_or(0, |migration| migration.head.chunks);
        let chunk = index.lock().0.get(&no).map_or(0, |entry| entry.indexed);
        if chunk >= chunks {
            return false;
        }
        let scopes: BTreeSet<Option<ScopeNo>> = match member_rows(snapshot, no, chunk, 0).next() {
            // The chunk has no members left.
            None => BTreeSet::new(),
            Some(Ok(first)) => [first.mapping.scope].into(),
            // Every worker then visits the damaged chunk, logs the error and retries.
            Some(Err(_)) => snapshot.topology().scopes().map(|scope| Some(scope.no)).chain([None]).collect(),
        };
        let mut index = index.lock();
        scopes.into_iter().for_each(|scope| index.add(no, scope, chunk));
        index.0.entry(no).or_default().indexed = chunk + 1;
        true
    }
}

/// Keeps the index current. Runs until it is dropped.
pub(super) async fn maintain_index(
    directory: Directory,
    clock: Arc<dyn Clock>,
    index: Arc<Mutex<ChunkIndex>>,
) {
    loop {
        let snapshot = directory.newest();
        let active: BTreeSet<MigrationNo> =
            active_migrations(&snapshot).iter().map(|migration| migration.no).collect();
        index.lock().0.retain(|no, _| active.contains(no));
        let mut has_progress = false;
        for no in active {
            has_progress |= ChunkIndex::index_next(&index, &snapshot, no);
            tokio::task::yield_now().await;
        }
        drop(snapshot);
        if !has_progress {
            clock.idle(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_available_once_all_chunks_are_indexed() {
        let (no, [one, other]) = (MigrationNo(1), [Some(ScopeNo(1)), Some(ScopeNo(2))]);
        let mut index = ChunkIndex::default();
        assert_eq!(index.count(no, 0, one), None, "not indexed yet");
        for chunk in [0, 2, 2] {
            index.add(no, one, chunk);
        }
        assert_eq!(index.count(no, 3, one), None);
        index.0.entry(no).or_default().indexed = 3;
        assert_eq!((index.count(no, 3, one), index.count(no, 3, other)), (Some(2), Some(0)));
        assert_eq!([0, 1, 2].map(|nth| index.chunk(no, one, nth)), [Some(0), Some(2), None]);
        // A worker found a member of the other scope in chunk 2.
        index.add(no, other, 2);
        assert_eq!((index.count(no, 3, other), index.chunk(no, other, 0)), (Some(1), Some(2)));
    }
}
