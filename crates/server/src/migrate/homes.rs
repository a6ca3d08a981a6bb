//! Which chunks have members of which scope: found out once in a term, for all provisioning services together.
//!
//! Members are staged by scope, so that the first one of a chunk tells where the others belong. Where one does not, whoever meets it
//! adds its chunk to those of its scope. A member keeps its scope as long as it is one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::{MigrationNo, ScopeNo};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use super::course::courses;
use super::pointing;
use crate::directory::Directory;

/// Between two looks at whether there are further chunks.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The chunks of the migrations that are under way, by the scope of their members.
#[derive(Debug, Default)]
pub(super) struct Homes(BTreeMap<MigrationNo, Home>);

#[derive(Debug, Default)]
struct Home {
    /// How many were looked into, from the first on.
    known: u32,
    chunks: BTreeMap<Option<ScopeNo>, Vec<u32>>,
}

impl Homes {
    /// How many of the chunks of a migration have members of this scope; none while not all of them were looked into.
    pub(super) fn count(&self, no: MigrationNo, chunks: u32, scope: Option<ScopeNo>) -> Option<u32> {
        let home = self.0.get(&no).filter(|home| home.known >= chunks)?;
        u32::try_from(home.chunks.get(&scope).map_or(0, Vec::len)).ok()
    }

    /// One of them.
    pub(super) fn chunk(&self, no: MigrationNo, scope: Option<ScopeNo>, nth: u32) -> Option<u32> {
        self.0.get(&no)?.chunks.get(&scope)?.get(usize::try_from(nth).ok()?).copied()
    }

    /// Adds a chunk to those of a scope, unless it is one.
    pub(super) fn add(&mut self, no: MigrationNo, scope: Option<ScopeNo>, chunk: u32) {
        let chunks = self.0.entry(no).or_default().chunks.entry(scope).or_default();
        if !chunks.contains(&chunk) {
            chunks.push(chunk);
        }
    }

    /// Looks into the next chunk of a migration. False where all are known.
    fn look_into_next(homes: &Mutex<Self>, snapshot: &Snapshot, no: MigrationNo) -> bool {
        let chunks = snapshot.migrations().get(no).map_or(0, |migration| migration.head.chunks);
        let chunk = homes.lock().0.get(&no).map_or(0, |home| home.known);
        if chunk >= chunks {
            return false;
        }
        let scopes: BTreeSet<Option<ScopeNo>> = match pointing(snapshot, no, chunk, 0).next() {
            // All have left.
            None => BTreeSet::new(),
            Some(Ok(first)) => [first.mapping.scope].into(),
            // Whoever comes there says so, and tries again.
            Some(Err(_)) => snapshot.topology().scopes().map(|scope| Some(scope.no)).chain([None]).collect(),
        };
        let mut homes = homes.lock();
        scopes.into_iter().for_each(|scope| homes.add(no, scope, chunk));
        homes.0.entry(no).or_default().known = chunk + 1;
        true
    }
}

/// Looks into the chunks of all migrations that are under way. Does not end.
pub(super) async fn find(directory: Directory, homes: Arc<Mutex<Homes>>) {
    loop {
        let snapshot = directory.newest();
        let under_way: BTreeSet<MigrationNo> = courses(&snapshot).iter().map(|course| course.no).collect();
        homes.lock().0.retain(|no, _| under_way.contains(no));
        let mut has_found = false;
        for no in under_way {
            has_found |= Homes::look_into_next(&homes, &snapshot, no);
            // Others get the processor between two chunks.
            tokio::task::yield_now().await;
        }
        drop(snapshot);
        if !has_found {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_known_by_scope_once_all_were_looked_into() {
        let (no, [one, other]) = (MigrationNo(1), [Some(ScopeNo(1)), Some(ScopeNo(2))]);
        let mut homes = Homes::default();
        assert_eq!(homes.count(no, 0, one), None, "nobody has looked");
        for chunk in [0, 2, 2] {
            homes.add(no, one, chunk);
        }
        assert_eq!(homes.count(no, 3, one), None);
        homes.0.entry(no).or_default().known = 3;
        assert_eq!((homes.count(no, 3, one), homes.count(no, 3, other)), (Some(2), Some(0)));
        assert_eq!([0, 1, 2].map(|nth| homes.chunk(no, one, nth)), [Some(0), Some(2), None]);
        // Somebody met one of the other scope among them.
        homes.add(no, other, 2);
        assert_eq!((homes.count(no, 3, other), homes.chunk(no, other, 0)), (Some(1), Some(2)));
    }
}
