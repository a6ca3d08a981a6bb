//! Keeps the results of one term's sweeps, so that a later sweep verifies only changes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use berth_core::reconcile::DriftClass;
use berth_core::{HubNo, MigrationNo, Revision, ScopeNo};

/// About 30 MiB. At this size the leader starts again, which also drops the entries of changed devices.
const LEFTOVERS_MAX: usize = 1_500_000;

#[derive(Default)]
pub struct SweepResults {
    /// Unix time at which the last sweep ended.
    pub ended_ms: Option<u64>,
    /// The changes that the last counts of the hubs suggest.
    pub suggested_changes: u64,
    /// The moves for whose emptied hubs a sweep has listed all scopes.
    pub searched_moves: BTreeSet<MigrationNo>,
    pub(crate) gaps: Gaps,
    /// Each hub's listed identities, less its assigned and disabled mappings.
    pub(crate) baselines: BTreeMap<HubNo, i64>,
    /// The length of each scope's last listing.
    pub(crate) scope_rows: BTreeMap<ScopeNo, u64>,
    /// For each scope, the directory's revision at the start of the last sweep that has listed all of it.
    pub(crate) scope_revisions: BTreeMap<ScopeNo, Revision>,
    /// The hash of each verified leftover's row and mapping, with its drift.
    leftovers: HashMap<u64, Option<DriftClass>>,
}

impl SweepResults {
    /// Returns the result of an earlier verification, if there was one.
    pub(crate) fn leftover(&self, hash: u64) -> Option<Option<DriftClass>> {
        self.leftovers.get(&hash).copied()
    }

    pub(crate) fn add_leftover(&mut self, hash: u64, class: Option<DriftClass>) {
        if self.leftovers.len() >= LEFTOVERS_MAX {
            self.leftovers.clear();
        }
        self.leftovers.insert(hash, class);
    }
}

/// A DPS instance or hub that a sweep lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SweepTarget {
    Scope(ScopeNo),
    Hub(HubNo),
}

/// What the last sweeps could not read.
#[derive(Default, Clone)]
pub(crate) struct Gaps {
    /// The reason why each listing was not compared.
    pub(crate) skipped: BTreeMap<SweepTarget, String>,
    /// The skipped targets that a sweep has given up early, because they answered no page.
    pub(crate) silent: BTreeSet<SweepTarget>,
    pub(crate) malformed_rows: BTreeMap<SweepTarget, u64>,
    /// The number of devices whose check has failed, and the first cause.
    pub(crate) unread: Option<(u64, String)>,
}
