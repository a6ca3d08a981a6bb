//! Lookups and topology edits with the routing endpoints of hubs.

use std::collections::BTreeMap;

use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::routing_service_client::RoutingServiceClient;
use tonic::Code;

use crate::call::Client;
use crate::error::Error;
use crate::message::{HasHeader, Mutation};

impl Client {
    /// Like [`Client::lookup_request`], with the routing endpoints of the device's hub at the same revision.
    pub async fn lookup_with_routing(
        &self,
        request: v1::LookupRequest,
    ) -> Result<v1::LookupWithRoutingResponse, Error> {
        let call = |channel, request| async move {
            RoutingServiceClient::new(channel).lookup_with_routing(request).await
        };
        self.hedged_read(request, call).await.map_err(explain_old_node)
    }

    /// Like [`Client::batch_lookup`], with the routing endpoints of each hub at the same revision.
    pub async fn batch_lookup_with_routing(
        &self,
        request: v1::BatchLookupRequest,
    ) -> Result<v1::BatchLookupWithRoutingResponse, Error> {
        let call = |channel, request| async move {
            RoutingServiceClient::new(channel).batch_lookup_with_routing(request).await
        };
        self.hedged_read(request, call).await.map_err(explain_old_node)
    }

    /// Like [`Client::apply`], and replaces the routing endpoints of the hubs in `routing` in the same revision.
    /// Each key must equal the name of a desired hub. Endpoints need feature level 4.
    pub async fn apply_with_routing(
        &self,
        request: v1::ApplyRequest,
        routing: BTreeMap<String, v1::Routing>,
    ) -> Result<v1::ApplyResponse, Error> {
        if !routing.is_empty() {
            let only_clears = routing.values().all(|routing| routing.endpoints.is_empty());
            let call = |channel, request| async move {
                RoutingServiceClient::new(channel).apply_with_routing(request).await
            };
            match self
                .write(v1::ApplyWithRoutingRequest { apply: Some(request.clone()), routing }, call)
                .await
            {
                // A cluster with an older node has no endpoints to clear.
                Err(Error::Refused { code: Code::Unimplemented, .. }) if only_clears => {}
                result => return result.map_err(explain_old_node),
            }
        }
        self.apply(request).await
    }
}

fn explain_old_node(error: Error) -> Error {
    let Error::Refused { code: code @ Code::Unimplemented, .. } = error else { return error };
    let message = "routing endpoints need feature level 4, but a node runs an older version; retry ten minutes \
                   after the last node is upgraded";
    Error::Refused { code, reason: Box::new(ApiError::Foreign { code, message: message.to_owned() }) }
}

impl HasHeader for v1::LookupWithRoutingResponse {
    fn header(&self) -> Option<&v1::ResponseHeader> {
        self.lookup.as_ref()?.header()
    }
}

impl HasHeader for v1::BatchLookupWithRoutingResponse {
    fn header(&self) -> Option<&v1::ResponseHeader> {
        self.lookup.as_ref()?.header()
    }
}

impl Mutation for v1::ApplyWithRoutingRequest {
    fn request_id(&self) -> &str {
        self.apply.as_ref().map_or("", Mutation::request_id)
    }

    fn set_request_id(&mut self, id: String) {
        self.apply.get_or_insert_default().request_id = id;
    }

    fn validate_only(&self) -> bool {
        self.apply.as_ref().is_some_and(Mutation::validate_only)
    }
}
