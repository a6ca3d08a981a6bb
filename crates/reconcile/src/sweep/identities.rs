//! Verifies a listed hub identity that differs from the directory.

use berth_core::reconcile::{DriftClass, NoHubReason, ObservedIdentity, VerifyTrigger};
use berth_core::{DeviceId, HubNo, Scope};
use berth_store::machine::Snapshot;

use super::compare::{Suspect, compare_identity};
use super::run::{SweepError, SweepRun, damaged};
use crate::azure::gate::Priority;
use crate::azure::listing::IdentityRow;
use crate::outcome::{Finding, Verification};
use crate::term::drift::list::DriftAspect;
use crate::verify::secondary::stray_class;

/// One verification can change the hub, a second the status, and a third proves the result.
const PASSES_MAX: usize = 3;

impl SweepRun {
    /// Verifies the device until its mapping stops changing. Then lists the identity if it is at another hub.
    pub(super) async fn verify_identity(
        &self,
        no: HubNo,
        row: &IdentityRow,
        mut is_first_visit: bool,
    ) -> Result<(), SweepError> {
        let device = &row.device;
        let is_revoked = row.identity == ObservedIdentity::Disabled;
        let trigger = if is_revoked { VerifyTrigger::Revocation } else { VerifyTrigger::Background };
        if is_first_visit {
            self.update_report(|report| report.verified += 1);
        }
        for _ in 0..PASSES_MAX {
            let snapshot = self.term.directory.newest();
            let mapping = snapshot.device(device).map_err(damaged)?;
            let Some(hub) = snapshot.topology().hub(no) else { return Ok(()) };
            if compare_identity(no, row, mapping.as_ref()).is_none() {
                return Ok(());
            }
            // The entry of a registration in another scope describes this identity.
            if !is_revoked
                && self.has_drift(device, DriftAspect::OtherScope)
                && mapping.as_ref().is_some_and(|mapping| mapping.hub != Some(no))
            {
                return Ok(());
            }
            // The report must count the drift of a device only once.
            let is_counted = !is_first_visit && self.has_drift(device, DriftAspect::Main);
            is_first_visit = false;
            if is_counted && !is_revoked {
                return Ok(());
            }
            let verification = match &mapping {
                Some(mapping) => self.verify(trigger, &snapshot, device, mapping).await?,
                None => self.search_linked_scopes(&snapshot, device, no).await?,
            };
            if verification.awaits_proof
                && let Some(mapping) = &mapping
            {
                // The device may have been carried to this hub. Its entry must be listed before the second reading.
                if self.term.azure.is_connected(hub, device).await {
                    let class = Some(DriftClass::Pending);
                    let check = || {
                        self.verifier.check_stray_identity(
                            (device, Some(mapping)),
                            hub,
                            class,
                            Priority::Urgent,
                        )
                    };
                    // The sweep verifies and counts this identity after the proof.
                    let _ = self.retry(&[], check).await?;
                }
                self.await_proof(device, mapping, Some((no, row.clone())));
                return Ok(());
            }
            let is_drift = matches!(verification.finding, Finding::Drift(_) | Finding::Negative { .. });
            let is_repeat = is_counted && is_drift;
            if !is_repeat {
                self.count(device, mapping.as_ref(), &verification);
            }
            match verification.finding {
                Finding::Changed | Finding::Superseded => continue,
                Finding::NotVerified { .. } => return Ok(()),
                Finding::Confirmed | Finding::Drift(_) | Finding::Negative { .. } => {}
            }
            let class = stray_class(&verification);
            if class == Some(DriftClass::Orphan) && self.may_lack_ids(snapshot.topology(), no) {
                self.update_report(|report| report.unverified += 1);
                return Ok(());
            }
            let check = || {
                self.verifier.check_stray_identity((device, mapping.as_ref()), hub, class, Priority::Spare)
            };
            let result = self.retry(&[self.hub_cost(hub)], check).await?;
            let stray = result.unwrap_or_else(Verification::from);
            self.count(device, mapping.as_ref(), &stray);
            self.remember(&Suspect::Identity(no, row.clone()), mapping.as_ref(), &stray.finding);
            break;
        }
        Ok(())
    }

    fn has_drift(&self, device: &DeviceId, wanted: DriftAspect) -> bool {
        self.term.drifts.of_device(device).iter().any(|(aspect, _)| *aspect == wanted)
    }

    /// Searches for an unmapped device in the scopes that link `hub`, until one of them knows it.
    async fn search_linked_scopes(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        hub: HubNo,
    ) -> Result<Verification, SweepError> {
        let unknown = Finding::negative(NoHubReason::Unknown);
        let is_linked = |scope: &&Scope| scope.has_dps() && scope.linked_hubs.contains(&hub);
        let scopes = snapshot.topology().scopes().filter(is_linked);
        for scope in self.term.azure.dps_failures.in_turn(scopes).concat() {
            let registration = self.unknown.lock().registration(scope.no, device);
            let verification = self.search(device, scope, registration).await?;
            if verification.finding != unknown {
                return Ok(verification);
            }
        }
        Ok(Verification::new(unknown, 0))
    }
}
