//! The enrollment groups that a sweep or a move has listed, and their registrations. A registration does not name its group.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use berth_core::{RegistrationId, ScopeNo};
use parking_lot::Mutex;

use crate::azure::listing::{GroupRow, Listing, RegistrationRow, id_hash};

/// About 35 MiB. DPS allows 1,000,000 registrations.
const REGISTRATIONS_MAX: usize = 1_500_000;

#[derive(Default)]
pub struct GroupIndex {
    /// The hash of each registration, with the [`id_hash`] of its group's name.
    groups: Mutex<HashMap<u64, u64>>,
    /// The groups that were listed to their end.
    complete: Mutex<BTreeSet<u64>>,
    settings: Mutex<BTreeMap<ScopeNo, Vec<GroupRow>>>,
    version: AtomicU64,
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
        self.version.fetch_add(1, Ordering::Relaxed);
    }

    /// Forgets a registration that has an individual enrollment, which overrides its group.
    pub(crate) fn remove(&self, scope: ScopeNo, id: &RegistrationId) {
        if self.groups.lock().remove(&key(scope, id.as_str())).is_some() {
            self.version.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns true if the listings of all groups are complete, and lack the registration.
    pub fn is_in_no_group(&self, scope: ScopeNo, id: &RegistrationId) -> bool {
        let Some(groups) = self.settings(scope) else { return false };
        self.group_of(scope, id).is_none() && groups.iter().all(|group| self.is_complete(scope, &group.name))
    }

    /// Returns a number that changes with the registrations.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    pub fn set_settings(&self, scope: ScopeNo, groups: &[GroupRow]) {
        self.settings.lock().insert(scope, groups.to_vec());
    }

    /// Returns the groups of a scope as they were last read, or `None` before the first read.
    pub fn settings(&self, scope: ScopeNo) -> Option<Vec<GroupRow>> {
        self.settings.lock().get(&scope).cloned()
    }

    pub(crate) fn group_count(&self, scope: ScopeNo) -> Option<u64> {
        self.settings.lock().get(&scope).map(|groups| groups.len() as u64)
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
