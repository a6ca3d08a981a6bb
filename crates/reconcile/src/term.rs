//! One term of this node's leadership.
//!
//! Each term starts with empty state. A task that outlives its term keeps the old value, so its late results never reach
//! the next term, and [`Azure`] refuses its calls.

pub(crate) mod absences;
pub mod cache;
pub mod drift;
pub mod enrolled_ids;
pub mod epoch_cache;
pub mod group_index;
pub(crate) mod held_writes;
pub mod hook_holds;
pub(crate) mod listing_schedule;
pub mod repeats;
pub mod revocation_batches;
mod rows;
pub(crate) mod sweep_results;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use berth_core::{DeviceId, ScopeNo, Timestamp};
use parking_lot::Mutex;

use crate::azure::Azure;
use crate::azure::listing::Allocation;
use crate::node::NodeContext;
use crate::outcome::Verification;
use crate::term::absences::Absences;
use crate::term::cache::DeviceCache;
use crate::term::drift::Drifts;
use crate::term::enrolled_ids::EnrolledIds;
use crate::term::epoch_cache::EpochCache;
use crate::term::group_index::GroupIndex;
use crate::term::held_writes::HeldWrites;
use crate::term::hook_holds::HookHolds;
use crate::term::listing_schedule::Schedule;
use crate::term::repeats::Repeats;
use crate::term::revocation_batches::{RevocationBatch, RevocationBatches};
use crate::term::sweep_results::SweepResults;

pub struct Term {
    pub azure: Azure,
    pub drifts: Drifts,
    pub cache: DeviceCache,
    pub(crate) absences: Absences,
    pub(crate) held_writes: Mutex<HeldWrites>,
    pub(crate) repeats: Mutex<Repeats>,
    pub(crate) listings: Mutex<std::collections::BTreeMap<berth_core::ScopeNo, Schedule>>,
    pub sweep_results: Mutex<SweepResults>,
    pub group_index: GroupIndex,
    /// The time of the registration that a single read of each device has last shown.
    records: Mutex<EpochCache<DeviceId, Timestamp>>,
    enrolled: Mutex<BTreeMap<ScopeNo, Arc<EnrolledIds>>>,
    links: Mutex<BTreeMap<ScopeNo, Allocation>>,
    node: Arc<NodeContext>,
    /// The scopes whose DPS has called the allocation hook.
    hooked: Mutex<BTreeSet<ScopeNo>>,
    pub hook_holds: Mutex<HookHolds>,
    revocation_batches: Mutex<RevocationBatches>,
}

impl Deref for Term {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.node
    }
}

impl Term {
    pub(crate) fn new(node: &Arc<NodeContext>, azure: Azure) -> Self {
        Self {
            azure,
            drifts: Drifts::new(Arc::clone(node)),
            cache: DeviceCache::new(Arc::clone(&node.clock)),
            absences: Absences::new(Arc::clone(&node.clock)),
            node: Arc::clone(node),
            held_writes: Mutex::default(),
            repeats: Mutex::default(),
            listings: Mutex::default(),
            sweep_results: Mutex::default(),
            group_index: GroupIndex::default(),
            records: Mutex::default(),
            enrolled: Mutex::default(),
            links: Mutex::default(),
            hooked: Mutex::default(),
            hook_holds: Mutex::default(),
            revocation_batches: Mutex::default(),
        }
    }

    /// Returns Raft's number for this term.
    pub fn number(&self) -> u64 {
        self.azure.term_number()
    }

    /// Returns `None` until a listing of the scope's enrollments has ended.
    pub fn enrolled(&self, scope: ScopeNo) -> Option<Arc<EnrolledIds>> {
        self.enrolled.lock().get(&scope).cloned()
    }

    pub(crate) fn set_enrolled(&self, scope: ScopeNo, ids: EnrolledIds) {
        let mut enrolled = self.enrolled.lock();
        // A scan can overtake a slow sweep.
        if enrolled.get(&scope).is_none_or(|known| known.started <= ids.started) {
            enrolled.insert(scope, Arc::new(ids));
        }
    }

    /// An empty `id` gives a batch of one call.
    pub fn revocation_batch(&self, id: &str) -> Arc<RevocationBatch> {
        self.revocation_batches.lock().join(id, self.clock.monotonic())
    }

    pub fn is_current(&self) -> bool {
        self.azure.is_current()
    }

    /// Discards the result of a query that has outlasted this term.
    pub(crate) fn unless_ended(&self, verification: Verification) -> Verification {
        if self.is_current() { verification } else { Verification::superseded() }
    }

    pub(crate) fn set_links(&self, scope: ScopeNo, links: Allocation) {
        self.links.lock().insert(scope, links);
    }

    /// Returns the links that Resource Manager last listed for a scope. They are empty if it has not been read.
    pub fn links(&self, scope: ScopeNo) -> Allocation {
        self.links.lock().get(&scope).cloned().unwrap_or_default()
    }

    pub(crate) fn record_hook_call(&self, scope: ScopeNo) {
        self.hooked.lock().insert(scope);
    }

    /// Returns true if DPS has called the hook for this scope. Berth then assumes that the scope's webhooks are its own.
    pub fn has_hook(&self, scope: ScopeNo) -> bool {
        self.hooked.lock().contains(&scope)
    }
}
