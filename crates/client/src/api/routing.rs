//! Lookups and topology edits with the routing endpoints of hubs.

use std::collections::BTreeMap;

use berth_proto::error::ApiError;
use berth_proto::method::{BATCH_LOOKUP_WITH_ROUTING, LOOKUP_WITH_ROUTING};
use berth_proto::v1;
use tonic::Code;

use crate::error::Error;
use crate::transport::call::Client;
use crate::transport::dispatch::calls;
use crate::transport::request::Request;

calls! {
    send_apply_with_routing(ApplyWithRoutingRequest) -> ApplyResponse;
}

impl Client {
    /// Like [`Client::lookup_request`], with the routing endpoints of the device's hub at the same revision.
    pub async fn lookup_with_routing(
        &self,
        request: v1::LookupRequest,
    ) -> Result<v1::LookupWithRoutingResponse, Error> {
        let request = Request::unary::<v1::LookupWithRoutingResponse>(&LOOKUP_WITH_ROUTING, request);
        self.dispatch(LOOKUP_WITH_ROUTING.kind, request).await.map_err(explain_old_node)?.downcast()
    }

    /// Like [`Client::batch_lookup`], with the routing endpoints of each hub at the same revision.
    pub async fn batch_lookup_with_routing(
        &self,
        request: v1::BatchLookupRequest,
    ) -> Result<v1::BatchLookupWithRoutingResponse, Error> {
        let request =
            Request::unary::<v1::BatchLookupWithRoutingResponse>(&BATCH_LOOKUP_WITH_ROUTING, request);
        self.dispatch(BATCH_LOOKUP_WITH_ROUTING.kind, request).await.map_err(explain_old_node)?.downcast()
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
            let combined = v1::ApplyWithRoutingRequest { apply: Some(request.clone()), routing };
            match self.send_apply_with_routing(combined).await {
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
