//! `RemovalService`: removes a batch of devices.

use berth_core::{Command, DeviceId, Remove};
use berth_proto::convert::precondition_from;
use berth_proto::error::ApiError;
use berth_proto::v1::{BatchRemoveRequest, BatchRemoveResponse, ErrorReason};
use berth_reconcile::overloaded_error;
use berth_store::machine::Snapshot;
use tonic::{Code, Request, Response, Status};

use super::Api;
use super::common::{WriteContext, request_actor};
use super::departures::Departures;
use super::device::check_batch_size;

/// The handlers of `RemovalService`.
impl Api {
    pub(super) async fn batch_remove(
        &self,
        request: Request<BatchRemoveRequest>,
    ) -> Result<Response<BatchRemoveResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        check_batch_size(request.device_ids.len())?;
        let (precondition, mut removes) = (precondition_from(request.precondition.as_ref()), Vec::new());
        for (n, id) in request.device_ids.iter().enumerate() {
            let device =
                DeviceId::parse(id).map_err(|error| ApiError::invalid(format!("device_ids[{n}]"), error))?;
            removes.push(Remove { device, precondition });
        }
        let before = self.state_before(write.validate_only()).await?;
        self.check_removal(&before, &Vec::from_iter(removes.iter().map(|remove| &remove.device))).await?;
        let command = Command::BatchRemove(removes);
        let departures = Departures::predict(&before, &command);
        drop(before);
        let (header, outcome) = self.execute(&write, command).await?;
        let left_migrations = departures.at(outcome.revision());
        Ok(Response::new(BatchRemoveResponse { header: Some(header), left_migrations }))
    }

    /// Fails if only its mapping makes Berth disable a stolen device at a lost hub. It could connect there again.
    pub(super) async fn check_removal(
        &self,
        before: &Snapshot,
        devices: &[&DeviceId],
    ) -> Result<(), ApiError> {
        let open = self.migrator.open_revocation(before, devices).await.map_err(|_| overloaded_error())?;
        let Some((device, hub, no)) = open else { return Ok(()) };
        // Only the leader knows which identities it has disabled. A follower would refuse for ever.
        self.leader()?;
        let message = format!(
            "`{device}` is revoked, and Berth needs its mapping to disable its identity at {hub}; repeat this a few seconds \
             after that hub has answered; if the hub is gone for good, first end migration {no} and run `berth migrate forget {no}`"
        );
        Err(ApiError::with_reason(Code::FailedPrecondition, ErrorReason::RiskNotAccepted, message))
    }
}
