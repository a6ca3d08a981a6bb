//! The progress of the scans that find registration IDs.

use berth_core::{Mapping, Origin, Revision, ScopeNo};
use berth_store::machine::Snapshot;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::outcome::QueryError;

/// The size of a pass, and the state of the directory when it began.
#[derive(Clone, Copy)]
pub struct ScanCoverage {
    pub(crate) pages: u64,
    revision: Revision,
    pub devices: u64,
}

impl ScanCoverage {
    pub(crate) fn new(snapshot: &Snapshot, scope: ScopeNo) -> Self {
        let (revision, devices) = (snapshot.revision(), snapshot.scope_devices(scope));
        Self { pages: 0, revision, devices }
    }

    /// Returns false if the device was imported later. A device's first epoch is the revision that created it.
    pub fn includes(&self, mapping: Option<&Mapping>) -> bool {
        mapping.is_none_or(|mapping| mapping.origin != Origin::Imported || mapping.epoch.0 <= self.revision.0)
    }
}

/// The deadline for callers, and a channel that closes when the scan ends.
pub type RunningScan = (Instant, watch::Receiver<()>);

#[derive(Default)]
pub struct ScanState {
    /// The last complete pass and its end time.
    pub(crate) completed: Option<(ScanCoverage, u64)>,
    /// The error and end time of the last scan, if it failed.
    pub failed: Option<(QueryError, u64)>,
    pub running: Option<RunningScan>,
    /// The end time of the last complete scan. A sweep's pass does not count.
    pub(crate) scanned_ms: Option<u64>,
}
