//! Holds a twin write or a message whose mapping is in doubt, and a message to a device that is leaving. The leader decides.

use berth_core::Epoch;
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_proto::v1::{LookupResult, OperationKind};

use super::read_through::without_redirect;
use crate::rpc::{Api, parse_device_id};

impl Api {
    /// Fails with `DEVICE_UNVERIFIED` if the hub in `found` could lose a write.
    pub(in crate::rpc) async fn hold_write(
        &self,
        device: &str,
        found: &LookupResult,
        kind: OperationKind,
    ) -> Result<(), ApiError> {
        let is_message = kind == OperationKind::Message;
        let holds_messages = found.r#move.as_ref().is_some_and(|moving| moving.holds_messages);
        if found.doubt == 0 && !(is_message && holds_messages) {
            return Ok(());
        }
        // Boxing this rare path keeps the future of every other lookup small.
        let result = Box::pin(self.ask_leader_about_write(device, Epoch(found.epoch), is_message)).await;
        // The node that fails the call counts it, so that `BerthErrors` subtracts it from the same scrape.
        match &result {
            Ok(()) => self.reconciler.metrics.record_doubted_write("passed"),
            Err(ApiError::Unverified { .. }) => self.reconciler.metrics.record_doubted_write("held"),
            Err(_) => {}
        }
        result
    }

    async fn ask_leader_about_write(
        &self,
        device: &str,
        epoch: Epoch,
        is_message: bool,
    ) -> Result<(), ApiError> {
        if self.reconciler.leader().is_some() {
            let device = parse_device_id(device)?;
            return self.reconciler.admit_write(&device, epoch, is_message).await.map_err(without_redirect);
        }
        let mapping = peer::Verify { device_id: device.to_owned(), epoch: epoch.0, is_message };
        let call = Some(peer::forward_request::Call::AdmitWrite(mapping));
        self.reconciler.forward(peer::ForwardRequest { call }).await.map(drop)
    }
}
