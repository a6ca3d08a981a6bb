//! The differences between Azure and the directory that one term has found. The entries follow changes of the directory.

pub mod list;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_core::reconcile::{Drift, DriftClass};
use berth_core::{DeviceId, HubName, RegistrationId, ScopeNo, Status};
use berth_store::machine::Snapshot;
use parking_lot::{Mutex, MutexGuard};

use self::list::{DriftAspect, DriftEntry, DriftKey, DriftList};
use crate::node::NodeContext;
use crate::node::directory::directory_side;
use crate::outcome::{Finding, Verification};

#[derive(Debug, Clone, Default)]
pub struct DriftPage {
    /// Ordered by device ID.
    pub drifts: Vec<(DriftKey, DriftEntry)>,
    pub has_more: bool,
    /// Entries evicted from the full list in this term.
    pub dropped: u64,
}

pub struct Drifts {
    node: Arc<NodeContext>,
    list: Mutex<DriftList>,
}

impl Drifts {
    pub(crate) fn new(node: Arc<NodeContext>) -> Self {
        Self { node, list: Mutex::default() }
    }

    pub fn record(&self, device: &DeviceId, aspect: DriftAspect, drift: &Drift, scope: Option<ScopeNo>) {
        let Ok(mapping) = self.node.mapping(device) else { return };
        let mapped = mapping.map(|mapping| (mapping.hub, mapping.status));
        self.list.lock().insert(device, aspect, (drift, mapped), scope, self.node.clock.now_ms());
    }

    /// Lets an adoption of the entry store its scope and this registration ID.
    pub(crate) fn set_registration(&self, device: &DeviceId, aspect: DriftAspect, id: &RegistrationId) {
        if let Some(entry) = self.list.lock().get_mut(&(device.clone(), aspect)) {
            entry.registration = Some(id.clone());
        }
    }

    pub(crate) fn set_rival(&self, device: &DeviceId, rival: &DeviceId) {
        if let Some(entry) = self.list.lock().get_mut(&(device.clone(), DriftAspect::Main)) {
            entry.rival = Some(rival.clone());
        }
    }

    pub(crate) fn set_connected(&self, device: &DeviceId, aspect: DriftAspect, is_second: bool) {
        if let Some(entry) = self.list.lock().get_mut(&(device.clone(), aspect)) {
            entry.is_connected = true;
            entry.is_second = is_second;
        }
    }

    /// Returns the other hub at which a check has found the device's identity in use.
    pub fn connected_at(&self, device: &DeviceId) -> Option<HubName> {
        let (_, entry) = self.of_device(device).into_iter().find(|(_, entry)| entry.is_connected)?;
        entry.drift.theirs.hub
    }

    /// Marks an entry as checked. Returns false if it has another class, or if the list lacks it and has room for it.
    pub(crate) fn renew(&self, device: &DeviceId, aspect: DriftAspect, class: DriftClass) -> bool {
        let mut list = self.current(Some(device));
        let Some(entry) = list.get_mut(&(device.clone(), aspect)) else { return list.is_full() };
        if entry.drift.class != class {
            return false;
        }
        entry.checked_ms = self.node.clock.now_ms();
        true
    }

    pub fn clear(&self, device: &DeviceId, aspect: DriftAspect) {
        self.list.lock().remove(device, aspect);
    }

    /// Records or clears one entry, and returns the matching finding.
    pub fn update(
        &self,
        device: &DeviceId,
        aspect: DriftAspect,
        drift: Option<Drift>,
        scope: Option<ScopeNo>,
    ) -> Verification {
        match &drift {
            Some(drift) => self.record(device, aspect, drift, scope),
            None => self.clear(device, aspect),
        }
        Verification::new(drift.map_or(Finding::Confirmed, Finding::Drift), 0)
    }

    pub(crate) fn retain(&self, device: &DeviceId, keeps: impl Fn(DriftAspect, &Drift) -> bool) {
        self.list.lock().retain(device, |aspect, entry| keeps(aspect, &entry.drift));
    }

    /// Like [`Self::retain`], but brings the entries up to date first, and passes each whole entry to `keeps`.
    pub(crate) fn retain_current(&self, device: &DeviceId, keeps: impl Fn(DriftAspect, &DriftEntry) -> bool) {
        self.current(Some(device)).retain(device, keeps);
    }

    /// Removes a device's entries. Returns false if it had none.
    pub fn dismiss(&self, device: &DeviceId) -> bool {
        self.list.lock().remove_device(device)
    }

    /// Returns an entry as it was recorded. The directory may have changed since.
    pub fn recorded(&self, device: &DeviceId, aspect: DriftAspect) -> Option<DriftEntry> {
        self.list.lock().get(device, aspect).cloned()
    }

    /// Returns the devices that have a matching entry.
    pub fn recorded_devices(&self, filter: impl Fn(DriftAspect, &Drift) -> bool) -> BTreeSet<DeviceId> {
        let list = self.current(None);
        let entries = list.after(None).filter(|((_, aspect), entry)| filter(*aspect, &entry.drift));
        entries.map(|((device, _), _)| device.clone()).collect()
    }

    pub(crate) fn unchecked_since(&self, ms: u64) -> Vec<DriftKey> {
        self.list.lock().unchecked_since(ms)
    }

    /// Returns up to `count` matching entries after the key `after`.
    pub fn page(
        &self,
        after: Option<&DriftKey>,
        count: usize,
        filter: impl Fn(&DriftEntry) -> bool,
    ) -> DriftPage {
        let list = self.current(None);
        let mut rows = list.after(after).filter(|(_, entry)| filter(entry));
        let drifts = rows.by_ref().take(count).map(|(key, entry)| (key.clone(), entry.clone())).collect();
        DriftPage { drifts, has_more: rows.next().is_some(), dropped: list.dropped() }
    }

    pub fn counts(&self) -> BTreeMap<DriftClass, usize> {
        self.current(None).counts().collect()
    }

    pub fn of_device(&self, device: &DeviceId) -> Vec<(DriftAspect, DriftEntry)> {
        self.current(Some(device)).for_device(device).map(|(aspect, entry)| (aspect, entry.clone())).collect()
    }

    /// Locks the list, and brings the entries of `device`, or all of them, up to date.
    fn current(&self, device: Option<&DeviceId>) -> MutexGuard<'_, DriftList> {
        let mut list = self.list.lock();
        refresh(&mut list, &self.node.directory.newest(), device);
        list
    }
}

fn refresh(list: &mut DriftList, snapshot: &Snapshot, device: Option<&DeviceId>) {
    let keys: Vec<DriftKey> = match device {
        Some(device) => list.for_device(device).map(|(aspect, _)| (device.clone(), aspect)).collect(),
        None => list.after(None).map(|(key, _)| key.clone()).collect(),
    };
    for key in keys {
        if refresh_entry(list, snapshot, &key) == Some(false) {
            list.remove(&key.0, key.1);
        }
    }
}

/// Returns false if the entry no longer holds. Otherwise brings its directory side up to date.
fn refresh_entry(list: &mut DriftList, snapshot: &Snapshot, key: &DriftKey) -> Option<bool> {
    let entry = list.get_mut(key)?;
    let mapping = snapshot.device(&key.0).ok()?;
    let (Some((hub, status)), Some(mapping)) = (entry.mapped, &mapping) else {
        return Some(entry.mapped.is_none() && mapping.is_none());
    };
    let holds = match key.1 {
        // A cut-over switches the mapping of a revoked device, whose open identity stays where it is.
        DriftAspect::DisabledEnrollment if status == Status::Disabled => mapping.status == Status::Disabled,
        DriftAspect::Main | DriftAspect::DisabledEnrollment => (hub, status) == (mapping.hub, mapping.status),
        DriftAspect::EnrolledHub => hub == mapping.hub && entry.scope == mapping.scope,
        DriftAspect::SecondEnrollment => true,
        DriftAspect::OtherScope => entry.scope != mapping.scope,
        // The proof holds for one mapped hub, and only while no migration sends the device to the other identity.
        DriftAspect::StrayIdentity(stray) => {
            let is_unused = mapping.is_retired()
                || mapping.status == Status::Disabled
                || snapshot.migrations().hub_to_register_at(mapping) != Some(stray);
            // A retired device may have used that identity, but it has now returned to its mapped hub.
            let has_returned = status == Status::Unassigned && mapping.status == Status::Assigned;
            hub == mapping.hub && is_unused && !has_returned
        }
    };
    if holds && (hub, status) != (mapping.hub, mapping.status) {
        (entry.mapped, entry.drift.ours) =
            (Some((mapping.hub, mapping.status)), directory_side(snapshot, mapping));
    }
    // A revoked device must use no identity. The warning must not wait for another read of that hub.
    if holds && entry.is_connected && mapping.status == Status::Disabled {
        let DriftEntry { mut drift, mapped, scope, checked_ms, .. } = entry.clone();
        drift.class = DriftClass::Duplicate;
        drift.theirs.status.get_or_insert(Status::Assigned);
        list.insert(&key.0, key.1, (&drift, mapped), scope, checked_ms);
    }
    Some(holds)
}
