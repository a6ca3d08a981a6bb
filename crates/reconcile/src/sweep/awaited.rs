//! Awaits and counts the second readings of a sweep's absent devices.
//!
//! The leader takes them while the sweep goes on. A pause of five seconds in each verification would allow only about a
//! hundred deletions a minute.

use std::collections::BTreeMap;

use berth_core::reconcile::VerifyTrigger;
use berth_core::{DeviceId, HubNo, Mapping};
use futures_util::{StreamExt, stream};

use super::run::{SweepError, SweepRun};
use super::suspects::CONCURRENCY_MAX;
use crate::azure::listing::IdentityRow;
use crate::outcome::{Finding, Verification};

/// With this many devices, the sweep awaits them before it goes on.
pub(super) const AWAITED_MAX: usize = 10_000;

/// Each device with the mapping that was verified, and with the identities that other hubs have listed for it.
pub(super) type Awaited = BTreeMap<DeviceId, (Mapping, Vec<(HubNo, IdentityRow)>)>;

impl SweepRun {
    pub(super) fn await_proof(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        copy: Option<(HubNo, IdentityRow)>,
    ) {
        let mut awaited = self.awaited.lock();
        let (_, copies) = awaited.entry(device.clone()).or_insert_with(|| (mapping.clone(), Vec::new()));
        copies.extend(copy);
    }

    pub(super) async fn finish_awaited(&self) -> Result<(), SweepError> {
        let awaited = std::mem::take(&mut *self.awaited.lock());
        let proofs = stream::iter(awaited).map(|(device, (mapping, copies))| async move {
            self.finish_proof(&device, &mapping).await?;
            for (hub, row) in copies {
                self.verify_identity(hub, &row, false).await?;
            }
            Ok(())
        });
        self.finish_all(proofs.buffer_unordered(CONCURRENCY_MAX)).await
    }

    /// Takes the second reading, unless the leader has changed the mapping by then.
    async fn finish_proof(&self, device: &DeviceId, mapping: &Mapping) -> Result<(), SweepError> {
        if let Some(wait) = self.verifier.time_until_proof(device, mapping.epoch) {
            self.unless_cancelled(self.term.azure.sleep(wait)).await?;
        }
        if self.verifier.is_at_epoch(device, mapping.epoch) {
            let snapshot = self.term.directory.newest();
            let verification = self.verify(VerifyTrigger::Background, &snapshot, device, mapping).await?;
            if self.verifier.is_at_epoch(device, mapping.epoch) {
                self.count(device, Some(mapping), &verification.unless_awaiting_proof());
                return Ok(());
            }
        }
        self.count(device, Some(mapping), &Verification::new(Finding::Changed, 0));
        Ok(())
    }
}
