//! Sends one hub its part of a fleet-wide read.

use berth_azure::{Relay, RelayedBody};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt as _;

use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::headers;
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

impl Proxy {
    pub(super) async fn send_to_hub(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hub: &str,
        headers: HeaderMap,
    ) -> Result<Response<RelayedBody>, FleetError> {
        let (operation, method) = (route.operation, request.method.clone());
        let (segments, query) = (route.segments(), request.uri.query());
        let relay = Relay::new(operation.name(), method, &segments, query, headers, request.body.clone());
        let result = self.hubs.send(operation, hub, &relay, request.remaining()).await;
        self.metrics.record_hub_request(operation, result.as_ref().map_or_else(HubError::outcome, |_| "ok"));
        result.map_err(|failure| FleetError::Hub { hub: hub.to_owned(), failure })
    }

    pub(super) async fn fetch_body(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hub: &str,
    ) -> Result<Bytes, FleetError> {
        let response = self.send_to_hub(route, request, hub, headers::for_hub(&request.headers)).await?;
        let body = response.into_body().collect().await.map_err(|error| truncated_response(hub, &error))?;
        Ok(body.to_bytes())
    }
}

pub(super) fn truncated_response(hub: &str, error: &dyn std::fmt::Display) -> GatewayError {
    GatewayError::new(
        HubErrorCode::ServiceUnavailable,
        format!("the response from {hub} was cut off: {error}"),
    )
}

pub(super) fn json_response(body: String) -> Response<Payload> {
    let mut response = Response::new(Payload::buffered(Bytes::from(body)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}
