//! Sends one hub its part of a fleet-wide read.

use berth_azure::Relay;
use berth_client::{HubFailure as _, HubFailureKind};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt as _;

use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::hubs::HubError;
use crate::proxy::{BufferedRequest, Proxy};
use crate::route::Route;

pub(super) enum FleetError {
    Gateway(GatewayError),
    Hub { hub: String, failure: HubError },
}

impl From<GatewayError> for FleetError {
    fn from(error: GatewayError) -> Self {
        Self::Gateway(error)
    }
}

impl FleetError {
    pub(super) fn is_throttled(&self) -> bool {
        matches!(self, Self::Hub { failure, .. } if matches!(failure.seen(), HubFailureKind::Throttled { .. }))
    }
}

impl Route {
    /// Builds a hub request with the caller's method and path.
    pub(super) fn relay(
        &self,
        request: &BufferedRequest,
        query: Option<&str>,
        headers: HeaderMap,
        body: Bytes,
    ) -> Relay {
        Relay::new(self.operation.name(), request.method.clone(), &self.segments(), query, headers, body)
    }
}

impl Proxy {
    pub(super) async fn fetch(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hub: &str,
        relay: &Relay,
    ) -> Result<Response<Bytes>, FleetError> {
        let result = self.send(route.operation, hub, relay, request.remaining()).await;
        let (head, body) =
            result.map_err(|failure| FleetError::Hub { hub: hub.to_owned(), failure })?.into_parts();
        let body = body.collect().await.map_err(|error| truncated_response(hub, &error))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

fn truncated_response(hub: &str, error: &dyn std::fmt::Display) -> GatewayError {
    GatewayError::new(
        HubErrorCode::ServiceUnavailable,
        format!("the response from {hub} was cut off: {error}"),
    )
}

pub(crate) fn json_response(body: String) -> Response<Payload> {
    let mut response = Response::new(Payload::buffered(Bytes::from(body)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}
