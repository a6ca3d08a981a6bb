//! Fleet-wide reads: sends the request to each hub and merges the responses.
//!
//! Offline hubs and the hubs of offline stamps are skipped. Any other hub's failure fails the call, so that a
//! partial result never looks complete. Hub indexes lag, so a moving device can appear twice or not at all.

mod continuation;
mod list;
mod query;
mod statistics;

use std::collections::BTreeSet;
use std::time::Instant;

use berth_azure::{Relay, RelayedBody};
use berth_client::v1::{AcceptState, GetCapacityRequest, Usage};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt as _;

use crate::body::Payload;
use crate::device::{BufferedRequest, directory_unavailable};
use crate::error::{GatewayError, HubErrorCode};
use crate::headers;
use crate::hubs::HubError;
use crate::proxy::Proxy;
use crate::route::{Operation, Route};

/// The transport's limit on the number of hosts.
const HUBS_MAX: usize = berth_azure::HOSTS_MAX;

enum FleetError {
    Gateway(GatewayError),
    Hub { hub: String, failure: HubError },
}

impl From<GatewayError> for FleetError {
    fn from(error: GatewayError) -> Self {
        Self::Gateway(error)
    }
}

impl Proxy {
    pub(crate) async fn forward_fleet_read(
        &self,
        route: &Route,
        request: BufferedRequest,
    ) -> Result<Response<Payload>, GatewayError> {
        let hubs = self.online_hubs(request.deadline).await?;
        let merged = match route.operation {
            Operation::QueryDevices => self.query(route, &request, &hubs).await,
            Operation::ListDevices => self.list(route, &request, &hubs).await,
            _ => self.statistics(route, &request, &hubs).await,
        };
        merged.or_else(|error| match error {
            FleetError::Gateway(error) => Err(error),
            FleetError::Hub { hub, failure } => failure.into_response(&hub),
        })
    }

    /// Returns the sorted host names of all hubs, except those that are offline or in an offline stamp.
    pub(crate) async fn online_hubs(&self, deadline: Instant) -> Result<Vec<String>, GatewayError> {
        let (mut offline, mut hubs, mut page_token) = (BTreeSet::new(), Vec::new(), String::new());
        loop {
            let request = GetCapacityRequest { page_token, ..Default::default() };
            let client =
                self.resolver.client().with_deadline(deadline.saturating_duration_since(Instant::now()));
            let page = client.get_capacity(request).await.map_err(|error| directory_unavailable(&error))?;
            let is_offline = |usage: &Usage| usage.state() == AcceptState::Offline;
            // All stamps come before the first hub.
            offline.extend(page.stamps.into_iter().filter(is_offline).map(|stamp| stamp.name));
            let in_use =
                page.hubs.into_iter().filter(|hub| !is_offline(hub) && !offline.contains(&hub.stamp));
            hubs.extend(in_use.map(|hub| hub.name));
            if hubs.len() > HUBS_MAX {
                let message = format!("there are more than {HUBS_MAX} hubs; call each hub directly");
                return Err(GatewayError::new(HubErrorCode::ArgumentInvalid, message));
            }
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(hubs);
            }
        }
    }

    async fn send_to_hub(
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

    async fn fetch_body(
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

fn truncated_response(hub: &str, error: &dyn std::fmt::Display) -> GatewayError {
    GatewayError::new(
        HubErrorCode::ServiceUnavailable,
        format!("the response from {hub} was cut off: {error}"),
    )
}

fn json_response(body: String) -> Response<Payload> {
    let mut response = Response::new(Payload::buffered(Bytes::from(body)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}
