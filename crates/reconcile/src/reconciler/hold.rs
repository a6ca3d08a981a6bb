//! Ends the Azure hold of a restored cluster after a sweep has brought the directory up to date.

use std::time::Duration;

use berth_proto::error::ApiError;
use berth_store::machine::AzureHold;
use berth_store::payload::Payload;
use futures_util::future::BoxFuture;

use super::Reconciler;
use crate::sweep::report::{SweepOptions, SweepReport, SweepState};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before the next sweep if one did not end the hold.
const RETRY_DELAY: Duration = Duration::from_secs(60);

impl Reconciler {
    /// Sweeps while this node leads a cluster that is on hold.
    pub(crate) fn watch_hold(self) -> BoxFuture<'static, !> {
        Box::pin(async move {
            self.while_leading(|_| async {
                self.sweep_until_released().await;
                // Only a restore sets the hold.
                std::future::pending().await
            })
            .await
        })
    }

    async fn sweep_until_released(&self) {
        let mut sweep_at = Duration::ZERO;
        while self.directory.azure_hold() == Some(AzureHold::UntilSweep) {
            let (sweep, now) = (self.latest_sweep(), self.clock.monotonic());
            if let Some(reason) = self.release_reason(sweep.as_ref()) {
                if let Err(error) = self.release_hold("reconciler", reason).await {
                    tracing::debug!(%error, "cannot end the Azure hold yet");
                }
            } else if sweep.is_some_and(|sweep| sweep.state == SweepState::Running)
                || now >= sweep_at && self.start_sweep(SweepOptions::default()).is_ok()
            {
                sweep_at = now + RETRY_DELAY;
            }
            self.clock.idle(POLL_INTERVAL).await;
        }
    }

    fn release_reason(&self, sweep: Option<&SweepReport>) -> Option<&'static str> {
        if !self.directory.newest().topology().has_dps() {
            return Some("no scope has a DPS host to compare with");
        }
        let sweep = sweep.filter(|sweep| sweep.scope.is_none() && sweep.hub.is_none())?;
        (sweep.state == SweepState::Completed && sweep.unverified == 0).then_some("a sweep completed")
    }

    /// Ends the hold on all nodes. Call it only during a hold.
    pub fn release_hold<'a>(
        &'a self,
        actor: &'a str,
        reason: &'a str,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let written = self.raft.membership().write(Payload::release_hold(self.clock.now_ms())).await;
            written.map_err(|error| ApiError::NoQuorum { cause: error.to_string() })?;
            tracing::info!(who = actor, reason, "the Azure hold ended");
            Ok(())
        })
    }
}
