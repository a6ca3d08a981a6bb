//! The individual enrollments that the last scan or sweep of a scope has listed.

use std::collections::HashSet;
use std::time::Duration;

use berth_core::{Mapping, Revision};

use crate::azure::listing::{EnrollmentRow, Listing, id_hash};
use crate::term::Term;

/// Two IDs for each enrollment of a full DPS instance.
const IDS_MAX: usize = 2_000_000;

pub struct EnrolledIds {
    pub enrollments: u64,
    /// The device IDs and the registration IDs.
    hashes: HashSet<u64>,
    /// False if a row could not be read, or there were too many.
    is_complete: bool,
    /// The directory's revision when the listing began.
    revision: Revision,
    /// The monotonic time at which the listing began.
    pub(crate) started: Duration,
}

impl EnrolledIds {
    pub(crate) fn new(term: &Term) -> Self {
        let revision = term.directory.newest().revision();
        let started = term.clock.monotonic();
        Self { enrollments: 0, hashes: HashSet::new(), is_complete: true, revision, started }
    }

    pub(crate) fn add_page(&mut self, page: &Listing<EnrollmentRow>) {
        self.enrollments += page.rows.len() as u64;
        self.is_complete &= page.malformed == 0 && self.hashes.len() < IDS_MAX;
        if self.is_complete {
            let ids = page.rows.iter().flat_map(|row| [row.device.as_str(), row.registration.as_str()]);
            self.hashes.extend(ids.map(id_hash));
        }
    }

    /// Returns false if the mapping has changed since the listing began, because the device may then be newer.
    pub(crate) fn covers(&self, mapping: &Mapping) -> bool {
        mapping.revision <= self.revision
    }

    pub fn lacks(&self, id: &str) -> bool {
        self.is_complete && !self.hashes.contains(&id_hash(id))
    }
}
