//! `RevokeDevice`: closes Azure for one device, and then disables its mapping.

use std::sync::Arc;

use berth_core::{
    Assign, Command, EvidenceSource, ObjectKind, Origin, Precondition, Status as MappingStatus,
};
use berth_edge::audit;
use berth_proto::error::ApiError;
use berth_proto::v1::{RevocationState, RevokeDeviceRequest, RevokeDeviceResponse};
use berth_reconcile::Revocation;
use berth_store::machine::Snapshot;
use serde_json::json;
use tonic::{Request, Response, Status};

use super::common::{WriteContext, request_actor};
use super::names::{self, find_mapping};
use super::{Api, parse_device_id};

impl Api {
    pub(super) async fn revoke_device(
        &self,
        request: Request<RevokeDeviceRequest>,
    ) -> Result<Response<RevokeDeviceResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, "", &request.reason, request.validate_only)?;
        Ok(Response::new(Box::pin(self.revoke(&write, &request)).await?))
    }

    async fn revoke(
        &self,
        write: &WriteContext,
        request: &RevokeDeviceRequest,
    ) -> Result<RevokeDeviceResponse, ApiError> {
        let device = parse_device_id(&request.device_id)?;
        audit::note_object(format!("devices/{device}"), serde_json::Value::Null);
        if write.reason().trim().is_empty() {
            return Err(ApiError::invalid(
                "reason",
                "is empty; say why the device is revoked, such as `stolen`",
            ));
        }
        let find = |snapshot: &Snapshot| {
            find_mapping(snapshot, &device)?.ok_or_else(|| names::unknown(ObjectKind::Device, &device))
        };
        let snapshot = self.leader_read().await?.snapshot;
        let mapping = find(&snapshot)?;
        let topology = Arc::clone(&snapshot.meta().topology);
        drop(snapshot);
        let leader = self.leader()?;
        let is_dry_run = write.validate_only();
        let revocation = Revocation {
            leader: &leader,
            topology: &topology,
            batch: leader.term.revocation_batch(&request.batch_id),
            device: &device,
            mapping: &mapping,
            reason: write.reason(),
            is_dry_run,
        };
        let revoked = revocation
            .run()
            .await
            .map_err(|error| error.cause.into_api_error(&device, error.problem, error.retry_after))?;
        let open = revoked.places.iter().filter(|place| place.state() == RevocationState::Open).count();
        audit::note_object(format!("devices/{device}"), json!({ "open_places": open }));

        // No check stores the status of a device without an identity, such as one that an evacuation has switched. The
        // leader needs it to close the lost hub later, so it is stored even if a step has failed.
        let fresh = self.leader_read().await?;
        let mut header = self.header(&fresh);
        if find(&fresh.snapshot)?.status != MappingStatus::Disabled {
            let assign = Assign {
                device: device.clone(),
                hub: None,
                status: Some(MappingStatus::Disabled),
                labels: None,
                merge_labels: false,
                scope: None,
                registration: None,
                precondition: Precondition::None,
                origin: Origin::Placed,
                evidence: EvidenceSource::Operator,
                provenance: None,
            };
            (header, _) = self.execute(write, Command::Assign(assign)).await?;
        }
        revocation.record(&revoked).await;
        Ok(RevokeDeviceResponse { header: Some(header), places: revoked.places })
    }
}
