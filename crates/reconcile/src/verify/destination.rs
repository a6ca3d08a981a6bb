//! Lets a report about a moving member wait for its twin at the destination, so that DPS is read when it can answer.
//!
//! The twin is only a hint, because it may belong to a copy. It decides when DPS is read, and never changes a mapping.

use std::time::Duration;

use berth_core::member_check::MoveState;
use berth_core::reconcile::{ASSIGNING_TTL_MS, NoHubReason};
use berth_core::{DeviceId, Epoch, Hub};

use super::Verifier;
use crate::outcome::{Finding, Verification};
use crate::term::cache::TwinWait;

/// The time between two reads of a twin.
const READ_INTERVAL_MS: u64 = 250;
/// A slow destination must not hold the report.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// An assignment can end during a read that takes this long, so a slow DPS is read at once.
const SLOW_DPS: Duration = Duration::from_millis(600);

impl TwinWait {
    /// Returns `None` after the wait's end, and if the clock has jumped back.
    fn left_ms(&self, now_ms: u64) -> Option<u64> {
        Some(self.until_ms.saturating_sub(now_ms)).filter(|left_ms| (1..=ASSIGNING_TTL_MS).contains(left_ms))
    }
}

impl Verifier {
    /// Like [`Self::verify`], for a device that its mapped hub has not found.
    pub async fn verify_not_found(&self, device: &DeviceId, epoch: Epoch) -> Verification {
        let Some(destination) = self.awaited_at(device, epoch) else {
            return self.verify(device, epoch).await;
        };
        let awaited = Verification::new(Finding::negative(NoHubReason::Enrolling), READ_INTERVAL_MS);
        if self.lacks_twin(&destination, device, epoch).await {
            return awaited;
        }
        let mut verification = self.verify(device, epoch).await;
        let cache = &self.term.cache;
        let now_ms = self.term.clock.now_ms();
        let left_ms = cache.update_twin_wait(device, epoch, |wait| wait.as_ref()?.left_ms(now_ms));
        match verification.finding {
            // DPS can still say "assigning" after the twin has appeared. That finding expires with the wait, so the
            // next read of DPS comes no later than if the first report had read it.
            Finding::Negative { .. } => {
                if let Some(left_ms) = left_ms {
                    verification.retry_after = verification.retry_after.min(Duration::from_millis(left_ms));
                    cache.shorten_finding(device, epoch, left_ms);
                }
            }
            // A batch of members arrives at once, and their reads spend the stamp's DPS budget for a few tenths of a
            // second. A refusal would make the app wait a whole second, so it keeps polling until the wait ends.
            Finding::NotVerified { ref cause, .. } if cause.is_budget_spent() && left_ms.is_some() => {
                return awaited;
            }
            // The device is back at its mapped hub, so its next absence gets a new wait.
            Finding::Confirmed => cache.update_twin_wait(device, epoch, |wait| *wait = None),
            _ => {}
        }
        verification
    }

    /// Returns the hub to which DPS should send an instructed member, unless lookups name that hub already, or DPS is
    /// slow.
    fn awaited_at(&self, device: &DeviceId, epoch: Epoch) -> Option<Hub> {
        let snapshot = self.term.directory.newest();
        let mapping = snapshot.device(device).ok()?.filter(|mapping| mapping.epoch == epoch)?;
        let state = MoveState::pending(snapshot.migrations(), &mapping)?;
        let topology = snapshot.topology();
        // A hub also answers "not found" for an identity that an operator or the disconnect nudge has disabled.
        // Such a device has not left. Neither it nor a retired device is about to get a twin at the destination.
        let is_disabled = state.is_disabled || self.term.azure.markers.is_held(device);
        let is_live = state.is_instructed && !state.is_retired && !is_disabled;
        let scope = topology.scope(mapping.scope?).filter(|scope| scope.has_dps())?;
        let answered = self.term.azure.dps_failures.answered(scope.no);
        let is_slow = answered.is_some_and(|calls| calls.last_duration >= SLOW_DPS);
        // After a cut-over, the app's own call has just asked the destination, so a twin read would show nothing new.
        // If DPS is slow, the assignment can end during one read, and waiting for the twin would only delay that read.
        if !is_live || state.hub == state.arrival_hub() || is_slow {
            return None;
        }
        topology.hub(state.arrival_hub()).cloned()
    }

    /// Starts or continues the wait. Returns false once it has ended.
    async fn lacks_twin(&self, destination: &Hub, device: &DeviceId, epoch: Epoch) -> bool {
        let cache = &self.term.cache;
        let now_ms = self.term.clock.now_ms();
        let has_finding = cache.verification(device, epoch).is_some();
        let is_due = cache.update_twin_wait(device, epoch, |wait| {
            let first = TwinWait { until_ms: now_ms + ASSIGNING_TTL_MS, next_read_ms: Some(now_ms) };
            // Each absence gets one wait, so an expired one is not replaced. A cached finding means that DPS has been
            // read already, and the wait could no longer save that read.
            *wait = wait.or((!has_finding).then_some(first));
            let open = wait.as_mut().filter(|wait| wait.left_ms(now_ms).is_some())?;
            let next_read_ms = open.next_read_ms.as_mut()?;
            let is_due = now_ms >= *next_read_ms;
            if is_due {
                *next_read_ms = now_ms + READ_INTERVAL_MS;
            }
            Some(is_due)
        });
        if is_due != Some(true) {
            return is_due.is_some();
        }
        let read = self.term.clock.timeout(READ_TIMEOUT, self.term.azure.lacks_twin_now(destination, device));
        let is_missing = read.await.unwrap_or(false);
        if !is_missing {
            cache.update_twin_wait(device, epoch, |wait| {
                wait.iter_mut().for_each(|wait| wait.next_read_ms = None)
            });
        }
        is_missing
    }
}
