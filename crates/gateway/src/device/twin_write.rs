//! Forwards a single twin write in its turn. See [`crate::write_order`].

use berth_azure::id::DeviceId;
use http::Response;
use tokio::time::Instant;

use super::HubCall;
use crate::body::Payload;
use crate::error::GatewayError;
use crate::proxy::{BufferedRequest, Proxy};
use crate::route::Route;
use crate::write_order::{TURN_WAIT_MAX, out_of_turn_error};

impl Proxy {
    pub(super) async fn forward_twin_write(
        &self,
        route: &Route,
        device: &DeviceId,
        request: BufferedRequest,
    ) -> Result<Response<Payload>, GatewayError> {
        let place = self.write_order.join(device.as_str());
        loop {
            let result = self.forward_call(route, device, request.clone(), None, Some(&place)).await;
            if !place.take_missed_turn() || request.remaining() < TURN_WAIT_MAX {
                return result;
            }
        }
    }
}

impl HubCall<'_> {
    /// Fails unless the call may go to `hub` now. A write behind a waiting one counts as a call that waits for its device.
    pub(super) async fn take_turn(self, hub: &str) -> Result<(), GatewayError> {
        let Some(place) = self.place else { return Ok(()) };
        // A write that the deadline cuts off at the hub has an unknown outcome.
        let limit = TURN_WAIT_MAX.min(self.deadline.saturating_duration_since(Instant::now()) / 2);
        if (place.is_behind_a_wait() && !self.start_waiting()) || !place.turn(limit).await {
            return Err(out_of_turn_error(hub));
        }
        place.set_sent();
        Ok(())
    }
}
