//! The state that one command's revocations share, so that a long list does not repeat listings or tests of rights.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use berth_core::{HubNo, ScopeNo};
use tokio::sync::Mutex;
use xxhash_rust::xxh3::xxh3_64;

const BATCHES_MAX: usize = 64;
/// A program that sends one ID for ever must not rely on one listing for ever.
const BATCH_LIFE: Duration = Duration::from_hours(2);

#[derive(Default)]
pub struct RevocationBatch {
    /// The monotonic time of the first call. `None` if the caller has named no batch.
    pub(crate) started: Option<Duration>,
    /// A device has shown a sign of an enrollment that the older listings lack.
    pub(crate) needs_new_listings: AtomicBool,
    pub(crate) writable_hubs: Mutex<BTreeMap<HubNo, bool>>,
    pub(crate) has_open_group: Mutex<BTreeMap<ScopeNo, bool>>,
}

/// The latest batches, under the hashes of their IDs.
#[derive(Default)]
pub(crate) struct RevocationBatches(VecDeque<(u64, Arc<RevocationBatch>)>);

impl RevocationBatches {
    pub(crate) fn join(&mut self, id: &str, now: Duration) -> Arc<RevocationBatch> {
        if id.is_empty() {
            return Arc::default();
        }
        self.0.retain(|(_, batch)| batch.started.is_some_and(|started| now < started + BATCH_LIFE));
        let hash = xxh3_64(id.as_bytes());
        if let Some((_, batch)) = self.0.iter().find(|(known, _)| *known == hash) {
            return Arc::clone(batch);
        }
        let batch = Arc::new(RevocationBatch { started: Some(now), ..RevocationBatch::default() });
        self.0.push_front((hash, Arc::clone(&batch)));
        self.0.truncate(BATCHES_MAX);
        batch
    }
}
