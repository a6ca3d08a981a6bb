//! Records what the allocation hook finds: drift, registration IDs and the placements to confirm.

use std::time::Duration;

use berth_core::allocation::AllocationRequest;
use berth_core::reconcile::{Drift, DriftClass, ObservedRegistration};
use berth_core::{DeviceId, ScopeNo};
use berth_store::machine::Snapshot;

use super::allocate::Allocator;
use crate::azure::gate::Priority;
use crate::ids::holder;
use crate::term::drift::list::DriftAspect;
use crate::term::repeats::Arrival;

/// How long a hook call waits for DPS before it replaces a guessed registration ID.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(1);

/// The drift classes that the hook records, and clears after a successful allocation.
const HOOK_DRIFT_CLASSES: [DriftClass; 3] =
    [DriftClass::HubNotLinked, DriftClass::HubUnknown, DriftClass::Duplicate];

impl Allocator {
    /// Learns the registration ID in a hook call if the directory has only guesses against it.
    ///
    /// Returns false if there is nothing to learn or the call is a true duplicate.
    pub(super) async fn learn_from_hook(&self, snapshot: &Snapshot, request: &AllocationRequest) -> bool {
        let id = &request.registration;
        let scope = snapshot.topology().scope_named(&request.scope);
        let (Some(leader), Some(scope), Some(device)) = (self.reconciler.leader(), scope, &request.device)
        else {
            return false;
        };
        let Ok(mapping) = snapshot.device(device) else { return false };
        let other = holder(snapshot, scope.no, id);
        let is_new = mapping.as_ref().is_none_or(|mapping| mapping.scope.is_none());
        let has_nothing_to_learn = match &other {
            Some((other, _)) => other == device,
            None => is_new,
        };
        if has_nothing_to_learn {
            return false;
        }
        let deadline = leader.term.clock.instant() + CHECK_WAIT_MAX;
        let is_served = scope.has_dps();
        let own = mapping.filter(|_| !is_new).map(|mapping| (device.clone(), mapping));
        for (affected, mapping) in own.into_iter().chain(other) {
            if mapping.scope != Some(scope.no) || !mapping.registration_is_guess() {
                return false;
            }
            // The guess may be right. If DPS does not confirm it in time, the call wins and the next sweep checks.
            let Some(guess) = mapping.registration.resolve(&affected).filter(|_| is_served) else { continue };
            let dps_state = leader
                .term
                .clock
                .timeout_at(deadline, leader.term.azure.registration(scope, &guess, Priority::Immediate))
                .await;
            if matches!(dps_state, Ok(Ok(ObservedRegistration::Assigned { device, .. })) if device == affected)
            {
                return false;
            }
        }
        // The device gets its hub even if the write fails.
        let _ = leader.ids.store_ids(scope, vec![(device.clone(), id.clone())]).await;
        true
    }

    /// Queues the device of an answered call for its confirmation, if it is still enrolling.
    pub(super) fn queue_placement(&self, request: &AllocationRequest) {
        let Some(term) = self.reconciler.term() else { return };
        let snapshot = term.directory.newest();
        if let Some(scope) = snapshot.topology().scope_named(&request.scope)
            && let Some((device, mapping)) = holder(&snapshot, scope.no, &request.registration)
        {
            let arrival = Arrival::Call { names_current_hub: request.current_hub.is_some() };
            term.repeats.lock().add_placement(&device, &mapping, arrival, term.clock.monotonic());
        }
    }

    /// Records drift that the allocation hook has found.
    pub(super) fn record_allocation_drift(&self, device: &DeviceId, drift: &Drift, scope: ScopeNo) {
        let Some(term) = self.reconciler.term() else { return };
        term.drifts.record(device, DriftAspect::Main, drift, Some(scope));
    }

    /// Clears the hook's drift entry after a successful allocation.
    pub(super) fn clear_allocation_drift(&self, device: &DeviceId) {
        let Some(term) = self.reconciler.term() else { return };
        term.drifts.retain(device, |aspect, drift| {
            aspect != DriftAspect::Main || !HOOK_DRIFT_CLASSES.contains(&drift.class)
        });
    }
}
