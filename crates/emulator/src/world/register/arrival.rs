//! Changes to hub identities when an assignment completes.
//!
//! Each case returns the registration's new substatus, or `None` to keep the current one.

use std::sync::Arc;

use super::super::enrollment::ReprovisionPolicy;
use super::super::hub::Identity;
use super::super::registration::{PendingAssignment, Substatus};
use super::super::{ScheduledEvent, World};
use crate::clock::Time;
use crate::config::{MoveCopiesStatus, MoveMode};

impl World {
    fn new_identity(&self, pending: &PendingAssignment, now: Time) -> Identity {
        let (keys, twin) = (pending.keys.clone(), pending.initial_twin.as_deref());
        Identity::provisioned(keys, pending.iot_edge, twin, &*self.random, now)
    }

    pub(super) fn assign_first(
        &mut self,
        target: &Arc<str>,
        pending: &PendingAssignment,
        now: Time,
    ) -> Option<Substatus> {
        let new_identity = self.new_identity(pending, now);
        let switches = Arc::clone(&self.switches);
        let hub = self.hub_mut(target)?;
        if let Some(mut existing) = hub.peek(&pending.device_id).cloned() {
            // DPS has no earlier assignment, but the hub already has the identity. It keeps its messages.
            if switches.first_registration_sets_keys {
                (existing.authentication, existing.etag) = (new_identity.authentication, new_identity.etag);
            }
            if !switches.first_registration_keeps_twin {
                existing.twin = new_identity.twin;
            }
            hub.insert(&pending.device_id, existing, now);
            return Some(match pending.supports_reprovisioned {
                true => Substatus::ReprovisionedToInitialAssignment,
                false => Substatus::InitialAssignment,
            });
        }
        hub.insert(&pending.device_id, new_identity, now);
        Some(Substatus::InitialAssignment)
    }

    pub(super) fn assign_same_hub(
        &mut self,
        target: &Arc<str>,
        pending: &PendingAssignment,
        now: Time,
    ) -> Option<Substatus> {
        let new_identity = self.new_identity(pending, now);
        let hub = self.hub_mut(target)?;
        if pending.reprovision == ReprovisionPolicy::Reset {
            hub.remove(&pending.device_id, now);
            hub.insert(&pending.device_id, new_identity, now);
            return Some(Substatus::DeviceDataReset);
        }
        if !hub.contains(&pending.device_id) {
            // Recreate an identity that was deleted directly at the hub.
            hub.insert(&pending.device_id, new_identity, now);
        }
        None
    }

    /// Moves the identity to the enrollment's new device ID on the same hub.
    pub(super) fn rename(
        &mut self,
        target: &Arc<str>,
        old_id: &str,
        pending: &PendingAssignment,
        now: Time,
    ) -> Option<Substatus> {
        let new_identity = self.new_identity(pending, now);
        let random = Arc::clone(&self.random);
        let hub = self.hub_mut(target)?;
        let old = hub.remove(old_id, now);
        // Remove and disconnect any device that already has the new ID.
        hub.remove(&pending.device_id, now);
        let (identity, substatus) = match (pending.reprovision, old) {
            (ReprovisionPolicy::Reset, _) => (new_identity, Substatus::DeviceDataReset),
            (_, Some(old)) => (old.into_moved(&*random, now), Substatus::DeviceDataMigrated),
            (_, None) => (new_identity, Substatus::DeviceDataMigrated),
        };
        hub.insert(&pending.device_id, identity, now);
        Some(substatus)
    }

    pub(super) fn move_to_hub(
        &mut self,
        dps_index: usize,
        from: &Arc<str>,
        target: &Arc<str>,
        old_id: &str,
        pending: &PendingAssignment,
        now: Time,
    ) -> Option<Substatus> {
        let new_identity = self.new_identity(pending, now);
        let random = Arc::clone(&self.random);
        let (moving, overlap) = (self.dps[dps_index].moving, self.dps[dps_index].overlap);
        let old = match (&pending.removed_identity, moving) {
            (Some((_, identity)), _) => Some((**identity).clone()),
            (None, MoveMode::Both) => {
                let old = self.hub_mut(from).and_then(|hub| hub.peek(old_id).cloned());
                let (host, device_id) = (Arc::clone(from), old_id.into());
                if let Some(generation) = old.as_ref().map(|old| old.generation) {
                    self.schedule(now.plus(overlap), ScheduledEvent::Remove { host, device_id, generation });
                }
                old
            }
            // A hub that is down keeps its copy, so the device exists on both hubs after the outage.
            (None, _) => {
                self.hub_mut(from).filter(|hub| !hub.is_down).and_then(|hub| hub.remove(old_id, now))
            }
        };
        let identity = match (pending.reprovision, old) {
            (ReprovisionPolicy::Migrate, Some(old)) if self.switches.migrate_copies_twin => {
                let (mut moved, copies) = (old.into_moved(&*random, now), self.switches.move_copies_status);
                moved.enabled |= copies == MoveCopiesStatus::No;
                moved.status_reason.take_if(|_| copies != MoveCopiesStatus::Both);
                moved
            }
            _ => new_identity,
        };
        let replaces = self.switches.move_replaces_identity;
        let hub = self.hub_mut(target)?;
        if replaces || !hub.contains(&pending.device_id) {
            hub.insert(&pending.device_id, identity, now);
        }
        Some(match pending.reprovision {
            ReprovisionPolicy::Reset => Substatus::DeviceDataReset,
            _ => Substatus::DeviceDataMigrated,
        })
    }
}
