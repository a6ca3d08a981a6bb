//! Keeps the drift list true while the directory changes. Every reader of the list passes through here.

use berth_core::DeviceId;
use berth_store::machine::Snapshot;

use crate::reconciler::{Reconciler, directory_side};
use crate::state::drifts::{DriftAspect, DriftKey, DriftList};

impl Reconciler {
    /// Updates the entries of `device`, or all of them, and then runs `access`. Returns `None` on a follower.
    pub(crate) fn with_current_drifts<T>(
        &self,
        device: Option<&DeviceId>,
        access: impl FnOnce(&DriftList, &Snapshot) -> T,
    ) -> Option<T> {
        self.with_current_term(|state| {
            let snapshot = self.directory.newest();
            refresh(&mut state.drifts, &snapshot, device);
            access(&state.drifts, &snapshot)
        })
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
    let (entry, mapping) = (list.get_mut(key)?, snapshot.device(&key.0).ok()?);
    let (Some((hub, status)), Some(mapping)) = (entry.mapped, &mapping) else {
        return Some(entry.mapped.is_none() && mapping.is_none());
    };
    let holds = match key.1 {
        DriftAspect::Main | DriftAspect::DisabledEnrollment => (hub, status) == (mapping.hub, mapping.status),
        DriftAspect::EnrolledHub => hub == mapping.hub,
        DriftAspect::SecondEnrollment => true,
        // The proof holds for one mapped hub, and only while no migration sends the device to the other identity.
        DriftAspect::StrayIdentity(stray) => {
            hub == mapping.hub && snapshot.migrations().hub_to_register_at(mapping) != Some(stray)
        }
    };
    if holds && (hub, status) != (mapping.hub, mapping.status) {
        (entry.mapped, entry.drift.ours) =
            (Some((mapping.hub, mapping.status)), directory_side(snapshot, mapping));
    }
    Some(holds)
}
