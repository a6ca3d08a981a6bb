//! Lookups and topology edits with the routing endpoints of hubs.

use std::collections::BTreeMap;

use berth_proto::method::{BATCH_LOOKUP_WITH_ROUTING, LOOKUP_WITH_ROUTING};
use berth_proto::v1;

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
        self.dispatch(LOOKUP_WITH_ROUTING.kind, request).await?.downcast()
    }

    /// Like [`Client::batch_lookup`], with the routing endpoints of each hub at the same revision.
    pub async fn batch_lookup_with_routing(
        &self,
        request: v1::BatchLookupRequest,
    ) -> Result<v1::BatchLookupWithRoutingResponse, Error> {
        let request =
            Request::unary::<v1::BatchLookupWithRoutingResponse>(&BATCH_LOOKUP_WITH_ROUTING, request);
        self.dispatch(BATCH_LOOKUP_WITH_ROUTING.kind, request).await?.downcast()
    }

    /// Like [`Client::apply`], and replaces the routing endpoints of the hubs in `routing` in the same revision.
    /// Each key must equal the name of a desired hub.
    pub async fn apply_with_routing(
        &self,
        request: v1::ApplyRequest,
        routing: BTreeMap<String, v1::Routing>,
    ) -> Result<v1::ApplyResponse, Error> {
        if routing.is_empty() {
            return self.apply(request).await;
        }
        self.send_apply_with_routing(v1::ApplyWithRoutingRequest { apply: Some(request), routing }).await
    }
}
