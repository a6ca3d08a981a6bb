//! Lists identities hub by hub, up to the requested count (IoT Hub REST API, Get Devices).

use http::Response;
use serde_json::value::RawValue;

use super::request::{FleetError, json_response};
use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::{BufferedRequest, Proxy};
use crate::route::Route;

/// Matches the limit of an IoT hub.
const TOP_MAX: usize = 1_000;

impl Proxy {
    pub(super) async fn list(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hubs: &[String],
    ) -> Result<Response<Payload>, FleetError> {
        let top = parse_top(request.uri.query().unwrap_or_default());
        let mut rows: Vec<Box<RawValue>> = Vec::new();
        for hub in hubs {
            if rows.len() >= top {
                break;
            }
            let body = self.fetch_body(route, request, hub).await?;
            let more: Vec<Box<RawValue>> = serde_json::from_slice(&body).map_err(|_| {
                GatewayError::new(
                    HubErrorCode::ServerError,
                    format!("{hub} returned an invalid identity list"),
                )
            })?;
            rows.extend(more.into_iter().take(top - rows.len()));
        }
        Ok(json_response(serde_json::to_string(&rows).unwrap_or_default()))
    }
}

/// Returns the `top` parameter, capped at `TOP_MAX`. The hubs reject a non-numeric value.
fn parse_top(query: &str) -> usize {
    let parameter = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .find(|(name, _)| name.eq_ignore_ascii_case("top"));
    parameter.and_then(|(_, value)| value.parse().ok()).map_or(TOP_MAX, |top: usize| top.min(TOP_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_defaults_to_and_is_capped_at_hub_limit() {
        assert_eq!(parse_top("api-version=2021-04-12&top=7"), 7);
        assert_eq!(parse_top("api-version=2021-04-12"), 1_000);
        assert_eq!(parse_top("top=100000"), 1_000);
        assert_eq!(parse_top("top=x"), 1_000);
    }
}
