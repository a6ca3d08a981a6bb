//! The progress of the scans that find registration IDs.

use std::collections::HashSet;

use berth_core::{Mapping, Origin, Revision, ScopeNo};
use berth_store::machine::Snapshot;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::azure::listing::{EnrollmentRow, Listing, id_hash};
use crate::directory::feature_level;
use crate::outcome::QueryError;

/// Two IDs for each enrollment of a full DPS instance.
const ENROLLED_IDS_MAX: usize = 2_000_000;

/// The size of a pass, and the state of the directory when it began.
#[derive(Clone, Copy)]
pub struct ScanCoverage {
    pub(crate) pages: u64,
    revision: Revision,
    pub devices: u64,
    pub feature_level: u32,
}

impl ScanCoverage {
    pub(crate) fn new(snapshot: &Snapshot, scope: ScopeNo) -> Self {
        let (revision, devices) = (snapshot.revision(), snapshot.scope_devices(scope));
        Self { pages: 0, revision, devices, feature_level: feature_level(snapshot) }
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
    /// The result of the last complete scan, and its end time.
    pub(crate) enrolled: Option<(EnrolledIds, u64)>,
}

/// The device IDs and registration IDs of the individual enrollments that one scan has seen.
pub(crate) struct EnrolledIds {
    hashes: HashSet<u64>,
    /// False if a row could not be read, or there were too many.
    is_complete: bool,
    /// The directory's revision when the scan began.
    revision: Revision,
}

impl EnrolledIds {
    pub(crate) fn new(revision: Revision) -> Self {
        Self { hashes: HashSet::new(), is_complete: true, revision }
    }

    pub(crate) fn add_page(&mut self, page: &Listing<EnrollmentRow>) {
        self.is_complete &= page.malformed == 0 && self.hashes.len() < ENROLLED_IDS_MAX;
        if self.is_complete {
            let ids = page.rows.iter().flat_map(|row| [row.device.as_str(), row.registration.as_str()]);
            self.hashes.extend(ids.map(id_hash));
        }
    }

    /// Returns false if the mapping has changed since the scan began, because the device may then be newer.
    pub(crate) fn covers(&self, mapping: &Mapping) -> bool {
        mapping.revision <= self.revision
    }

    pub(crate) fn lacks(&self, id: &str) -> bool {
        self.is_complete && !self.hashes.contains(&id_hash(id))
    }
}
