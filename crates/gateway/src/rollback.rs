//! Refuses a twin write that a rollback would lose.
//!
//! An immediate rollback switches lookups before the device returns. If the source has kept a twin, it accepts writes,
//! and DPS then replaces that twin with the target's.

use std::time::{Duration, Instant};

use berth_azure::hub::{ConnectionState, Twin};
use berth_client::{Moving, Resolved};

use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::Proxy;
use crate::route::Operation;

/// The target may be the reason for the rollback, so a write waits only this long for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(2);

impl Proxy {
    /// Fails if DPS is about to overwrite the twin at `at`. A check that fails or times out allows the write.
    pub(crate) async fn check_twin_write(
        &self,
        at: &Resolved,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        let Some(moving) = at.moving.as_ref().filter(|moving| moving.returning && moving.from == at.hub)
        else {
            return Ok(());
        };
        let timeout = CHECK_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let check = Box::pin(self.has_outdated_twin(&at.device_id, moving, deadline));
        if !tokio::time::timeout(timeout, check).await.unwrap_or(false) {
            return Ok(());
        }
        let message = format!(
            "device `{}` is still connected to {}, and DPS will overwrite its twin at {} when it returns; the \
             call did not run; retry after the device has registered again",
            at.device_id, moving.to, moving.from
        );
        Err(GatewayError::new(HubErrorCode::ServiceUnavailable, message).with_retry_after(RETRY_AFTER))
    }

    /// Only a connection shows that the device is at the target, because a standby has a twin for every device.
    async fn has_outdated_twin(&self, device: &str, moving: &Moving, deadline: Instant) -> bool {
        let read = |hub| self.read(Operation::GetTwin, hub, ["twins", device], deadline);
        let Ok(at_target) = read(&moving.to).await else { return false };
        let is_connected = serde_json::from_slice::<Twin>(&at_target)
            .is_ok_and(|twin| twin.connection_state == Some(ConnectionState::Connected));
        is_connected && read(&moving.from).await.is_ok()
    }
}
