//! Remembers why a device's last registration failed, so that operators need not look it up in DPS.

use berth_core::reconcile::ObservedRegistration;
use berth_core::{DeviceId, Epoch};

use crate::reconciler::Reconciler;

const TTL_MS: u64 = 6 * 3_600_000;

impl Reconciler {
    pub(crate) fn remember_failure(&self, term: u64, device: &DeviceId, registration: &ObservedRegistration) {
        let now_ms = self.clock.now_ms();
        self.with_term(term, |state| match registration {
            ObservedRegistration::Failed { code: Some(code), .. } => {
                state.failures.put(device.clone(), Epoch(0), *code, TTL_MS, now_ms);
            }
            _ => state.failures.remove(device),
        });
    }

    /// Describes the device's last registration, if this leader has seen it fail.
    pub fn registration_failure(&self, device: &DeviceId) -> Option<String> {
        let now_ms = self.clock.now_ms();
        let (code, _) = self.with_current_term(|state| state.failures.get(device, Epoch(0), now_ms))??;
        Some(format!("the registration failed with DPS error {code}"))
    }
}
