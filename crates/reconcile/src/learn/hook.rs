//! Records what the allocation hook finds: drift and registration IDs.

use std::time::Duration;

use berth_core::allocation::AllocationRequest;
use berth_core::reconcile::{Drift, DriftClass, ObservedRegistration, VerifyTrigger};
use berth_core::{DeviceId, ScopeNo};
use berth_store::machine::Snapshot;
use tokio::time::{Instant, timeout_at};

use super::holder;
use super::scan::ScanFreshness;
use crate::reconciler::Reconciler;
use crate::state::drifts::DriftAspect;

/// How long a hook call waits for DPS before it replaces a guessed registration ID.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(1);

/// The drift classes that the hook records, and clears after a successful allocation.
const HOOK_DRIFT_CLASSES: [DriftClass; 3] =
    [DriftClass::HubNotLinked, DriftClass::HubUnknown, DriftClass::Duplicate];

impl Reconciler {
    /// Learns the registration ID in a hook call if the directory has only guesses against it.
    ///
    /// Returns false if there is nothing to learn or the call is a true duplicate.
    pub async fn learn_from_hook(&self, snapshot: &Snapshot, request: &AllocationRequest) -> bool {
        let id = &request.registration;
        let scope = snapshot.topology().scope_named(&request.scope);
        let (Some(term), Some(scope), Some(device)) = (self.leading_term(), scope, &request.device) else {
            return false;
        };
        let Ok(mapping) = snapshot.device(device) else { return false };
        let other = holder(snapshot, scope.no, id);
        let is_new = mapping.as_ref().is_none_or(|mapping| mapping.scope.is_none());
        let has_nothing_to_learn = match &other {
            Some((other, _)) => other == device || is_new && id.same_as(device.as_str()),
            None => is_new,
        };
        if has_nothing_to_learn {
            return false;
        }
        let (deadline, is_served) = (Instant::now() + CHECK_WAIT_MAX, !scope.service_host.is_empty());
        let own = mapping.filter(|_| !is_new).map(|mapping| (device.clone(), mapping));
        for (affected, mapping) in own.into_iter().chain(other) {
            if mapping.scope != Some(scope.no) || !mapping.registration_is_guess() {
                return false;
            }
            // The guess may be right. If DPS does not confirm it in time, the call wins and the next sweep checks.
            let Some(guess) = mapping.registration.resolve(&affected).filter(|_| is_served) else { continue };
            let dps_state =
                timeout_at(deadline, self.get_registration(term, VerifyTrigger::Sweep, scope, &guess)).await;
            if matches!(dps_state, Ok(Ok(ObservedRegistration::Assigned { device, .. })) if device == affected)
            {
                return false;
            }
        }
        // The device gets its hub even if the write fails.
        let _ = self.store_ids(term, scope, vec![(device.clone(), id.clone())]).await;
        if is_new && is_served {
            // At feature level 1, the ID is free only after its holder's real ID is stored.
            let _ = timeout_at(deadline, self.find_registration(term, scope, device, ScanFreshness::Recent))
                .await;
        }
        true
    }

    /// Records that DPS has called the allocation hook for this scope.
    pub fn record_hook_call(&self, scope: ScopeNo) {
        self.with_current_term(|state| state.hooked.insert(scope));
    }

    /// Returns true if DPS has called the hook for this scope in this term. Berth then assumes that the
    /// scope's webhooks are its own.
    pub fn has_hook(&self, scope: ScopeNo) -> bool {
        self.with_current_term(|state| state.hooked.contains(&scope)).unwrap_or(false)
    }

    /// Records drift that the allocation hook has found.
    pub fn record_allocation_drift(&self, device: &DeviceId, drift: &Drift, scope: ScopeNo) {
        let Some(term) = self.leading_term() else { return };
        self.record_drift(term, device, DriftAspect::Main, drift, Some(scope));
    }

    /// Clears the hook's drift entry after a successful allocation.
    pub fn clear_allocation_drift(&self, device: &DeviceId) {
        self.with_current_term(|state| {
            let own = state.drifts.get(device, DriftAspect::Main);
            if own.is_some_and(|entry| HOOK_DRIFT_CLASSES.contains(&entry.drift.class)) {
                state.drifts.remove(device, DriftAspect::Main);
            }
        });
    }
}
