//! Keeps a revoked device off the drift list, unless a way in is still open.
//!
//! A cut-over switches the mapping of a revoked member, which never follows. The remedy for that drift is to make the
//! device register again, which would readmit it.

use berth_core::reconcile::{
    Drift, DriftClass, Evidence, ObservedIdentity, ObservedRegistration, VerifyTrigger,
};
use berth_core::{DeviceId, Mapping, Status};

use super::Verifier;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;

impl Verifier {
    /// Returns true if the mapping and the enrollment are disabled, and neither hub of `drift` admits the device.
    ///
    /// A hub or DPS that cannot be read may still admit it.
    pub(super) async fn is_locked_out(
        &self,
        query: &DeviceQuery,
        drift: &Drift,
        evidence: &Evidence,
        priority: Priority,
    ) -> bool {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let is_about_its_hub =
            matches!(drift.class, DriftClass::Pending | DriftClass::WrongHub | DriftClass::Missing);
        if mapping.status != Status::Disabled || !is_about_its_hub || !query.trigger.is_full_check() {
            return false;
        }
        for name in [&drift.theirs.hub, &drift.ours.hub].into_iter().flatten() {
            let Some(hub) = snapshot.topology().resolve_hub(name) else { return false };
            let identity = match evidence.identity(hub.no) {
                Some(identity) => Ok(identity),
                None => {
                    self.term.azure.registry_fact(hub, device, priority).await.map(|fact| fact.identity())
                }
            };
            if !matches!(identity, Ok(ObservedIdentity::Disabled | ObservedIdentity::Missing)) {
                return false;
            }
        }
        self.is_barred_from_dps(device, mapping, priority).await
    }

    /// Returns true if both the mapping and the enrollment are known to be disabled.
    pub(super) async fn is_barred_from_dps(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        priority: Priority,
    ) -> bool {
        if mapping.status != Status::Disabled {
            return false;
        }
        let Ok(query) = self.ids.device_query(VerifyTrigger::Background, device, mapping.epoch) else {
            return false;
        };
        let enrollment = self.term.azure.enrollment(&query.scope, &query.registration, priority).await;
        matches!(enrollment, Ok(Some(record)) if record.state == ObservedRegistration::Disabled)
    }
}
