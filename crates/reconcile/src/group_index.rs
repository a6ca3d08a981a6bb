//! The enrollment group of each registration that a sweep or a move has listed. A registration does not name its group.

use std::collections::{BTreeSet, HashMap};

use berth_core::{RegistrationId, ScopeNo};
use parking_lot::Mutex;

use crate::azure::listing::{Listing, RegistrationRow, id_hash};

/// About 35 MiB. DPS allows 1,000,000 registrations.
const REGISTRATIONS_MAX: usize = 1_500_000;

#[derive(Default)]
pub struct GroupIndex {
    /// The hash of each registration, with the [`id_hash`] of its group's name.
    groups: Mutex<HashMap<u64, u64>>,
    /// The groups that were listed to their end.
    complete: Mutex<BTreeSet<u64>>,
}

impl GroupIndex {
    /// A full index starts again.
    pub fn add_page(&self, scope: ScopeNo, group: &str, page: &Listing<RegistrationRow>) {
        let mut groups = self.groups.lock();
        let mut complete = self.complete.lock();
        if groups.len() >= REGISTRATIONS_MAX {
            groups.clear();
            complete.clear();
        }
        groups.extend(page.rows.iter().map(|row| (key(scope, row.registration.as_str()), id_hash(group))));
        if page.next.is_none() {
            complete.insert(key(scope, group));
        }
    }

    /// Returns the [`id_hash`] of the group's name.
    pub fn group_of(&self, scope: ScopeNo, id: &RegistrationId) -> Option<u64> {
        self.groups.lock().get(&key(scope, id.as_str())).copied()
    }

    pub fn is_complete(&self, scope: ScopeNo, group: &str) -> bool {
        self.complete.lock().contains(&key(scope, group))
    }
}

fn key(scope: ScopeNo, name: &str) -> u64 {
    id_hash(name) ^ u64::from(scope.0)
}
