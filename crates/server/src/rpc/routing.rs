//! `RoutingService`: lookups and topology edits with routing endpoints.

use berth_proto::convert::routing_messages;
use berth_proto::error::ApiError;
use berth_proto::v1;
use tonic::{Request, Response, Status};

use super::Api;
use super::common::request_actor;

/// The handlers of `RoutingService`.
impl Api {
    pub(super) async fn lookup_with_routing(
        &self,
        request: Request<v1::LookupRequest>,
    ) -> Result<Response<v1::LookupWithRoutingResponse>, Status> {
        let mut endpoints = berth_core::Routing::new();
        let lookup = self.look_up(request.into_inner(), |snapshot, mapping| {
            if let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)) {
                endpoints = berth_core::redact_routing(&hub.routing);
            }
        });
        let lookup = lookup.await.map_err(|error| self.lookup_status(error))?;
        Ok(Response::new(v1::LookupWithRoutingResponse { lookup: Some(lookup), endpoints }))
    }

    pub(super) async fn batch_lookup_with_routing(
        &self,
        request: Request<v1::BatchLookupRequest>,
    ) -> Result<Response<v1::BatchLookupWithRoutingResponse>, Status> {
        let (lookup, fresh) = self.look_up_batch(&request.into_inner()).await?;
        let routing = routing_messages(fresh.snapshot.topology(), lookup.hubs.iter().map(|hub| &hub.hub));
        Ok(Response::new(v1::BatchLookupWithRoutingResponse { lookup: Some(lookup), routing }))
    }

    pub(super) async fn apply_with_routing(
        &self,
        request: Request<v1::ApplyWithRoutingRequest>,
    ) -> Result<Response<v1::ApplyResponse>, Status> {
        let actor = request_actor(&request);
        let v1::ApplyWithRoutingRequest { apply, routing } = request.into_inner();
        let apply = apply.ok_or_else(|| ApiError::invalid("apply", "is missing"))?;
        Ok(Response::new(self.apply_topology(actor, apply, routing).await?))
    }
}
