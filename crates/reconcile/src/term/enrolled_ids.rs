//! The individual enrollments that the last scan or sweep of a scope has listed.

use std::collections::HashSet;
use std::time::Duration;

use berth_core::{DeviceId, Mapping, RegistrationId, Revision};

use crate::azure::listing::{EnrollmentRow, Listing, id_hash};
use crate::term::Term;

/// Two IDs for each enrollment of a full DPS instance.
const IDS_MAX: usize = 2_000_000;

pub struct EnrolledIds {
    pub enrollments: u64,
    /// The device IDs and the registration IDs.
    hashes: HashSet<u64>,
    /// For each enrollment whose two IDs differ, the hash of its device ID and the start of its line in `alias_lines`.
    aliases: Vec<(u64, usize)>,
    /// Their registration IDs. One string for each would need twice the memory.
    alias_lines: String,
    /// False if a row could not be read, or there were too many.
    pub(crate) is_complete: bool,
    /// The directory's revision when the listing began.
    revision: Revision,
    /// The monotonic time at which the listing began.
    pub(crate) started: Duration,
}

impl EnrolledIds {
    pub(crate) fn new(term: &Term) -> Self {
        let revision = term.directory.newest().revision();
        let started = term.clock.monotonic();
        Self {
            enrollments: 0,
            hashes: HashSet::new(),
            aliases: Vec::new(),
            alias_lines: String::new(),
            is_complete: true,
            revision,
            started,
        }
    }

    pub(crate) fn add_page(&mut self, page: &Listing<EnrollmentRow>) {
        self.enrollments += page.rows.len() as u64;
        self.is_complete &= page.malformed == 0 && self.hashes.len() < IDS_MAX;
        if self.is_complete {
            let ids = page.rows.iter().flat_map(|row| [row.device.as_str(), row.registration.as_str()]);
            self.hashes.extend(ids.map(id_hash));
        }
        for row in &page.rows {
            if self.aliases.len() < IDS_MAX && !row.registration.same_as(row.device.as_str()) {
                self.aliases.push((id_hash(row.device.as_str()), self.alias_lines.len()));
                self.alias_lines.push_str(row.registration.as_str());
                self.alias_lines.push('\n');
            }
        }
    }

    /// Returns the other registration IDs that may have this device ID. Only their enrollments can confirm that.
    pub(crate) fn aliases(&self, device: &DeviceId) -> Vec<RegistrationId> {
        let wanted = id_hash(device.as_str());
        let starts = self.aliases.iter().filter(|(hash, _)| *hash == wanted);
        let lines = starts.filter_map(|(_, start)| self.alias_lines.get(*start..)?.lines().next());
        lines.filter_map(|id| RegistrationId::parse(id).ok()).collect()
    }

    /// Returns false if the mapping has changed since the listing began, because the device may then be newer.
    pub(crate) fn covers(&self, mapping: &Mapping) -> bool {
        mapping.revision <= self.revision
    }

    pub fn lacks(&self, id: &str) -> bool {
        self.is_complete && !self.hashes.contains(&id_hash(id))
    }
}
