//! Lists identities hub by hub, up to the requested count (IoT Hub REST API, Get Devices).

use std::collections::BTreeMap;

use bytes::Bytes;
use http::Response;

use super::request::{FleetError, json_response};
use super::sql::DEVICE_ID;
use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::{BufferedRequest, Proxy};
use crate::route::{Route, query_parameter};

/// Matches the limit of an IoT hub.
const TOP_MAX: usize = 1_000;

impl Proxy {
    pub(super) async fn list(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hubs: &[String],
    ) -> Result<Response<Payload>, FleetError> {
        let top = parse_top(query_parameter(&request.uri, "top"))?;
        // Ask for the maximum, because some rows may be copies and a list has no next page.
        let query = format!(
            "api-version={}&top={TOP_MAX}",
            query_parameter(&request.uri, "api-version").unwrap_or_default()
        );
        let (mut listed, mut possible_copies) = (BTreeMap::new(), BTreeMap::new());
        for hub in hubs {
            if listed.len() >= top {
                break;
            }
            let relay = route.relay(request, Some(&query), request.headers.clone(), Bytes::new());
            let body = self.fetch(route, request, hub, &relay).await?.into_body();
            for row in self.resolve_rows(hub, &body, DEVICE_ID, request.deadline).await? {
                if row.is_from_mapped_hub() {
                    possible_copies.remove(&row.device);
                    listed.insert(row.device, row.json);
                } else if possible_copies.len() < TOP_MAX && !listed.contains_key(&row.device) {
                    possible_copies.entry(row.device.clone()).or_insert(row);
                }
            }
        }
        let mut rows: Vec<_> = listed.into_values().take(top).collect();
        // Checking a possible copy costs hub requests, so these rows only fill the remaining space.
        let mut unchecked: Vec<_> = possible_copies.into_values().collect();
        while rows.len() < top && !unchecked.is_empty() {
            let batch = unchecked.drain(..unchecked.len().min(top - rows.len())).collect();
            let kept = self.drop_copies(batch, hubs, request.deadline).await?;
            rows.extend(kept.into_iter().map(|(_, json)| json));
        }
        Ok(json_response(serde_json::to_string(&rows).unwrap_or_default()))
    }
}

/// As at a hub, a number that is out of range means the maximum.
fn parse_top(text: Option<&str>) -> Result<usize, GatewayError> {
    let Some(text) = text else { return Ok(TOP_MAX) };
    let top: i128 = text.parse().map_err(|_| {
        GatewayError::new(HubErrorCode::ArgumentInvalid, format!("`top` is `{text}`; use 1 to {TOP_MAX}"))
    })?;
    Ok(usize::try_from(top).ok().filter(|top| *top <= TOP_MAX).unwrap_or(TOP_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_defaults_to_and_is_capped_at_hub_limit() {
        assert_eq!(parse_top(Some("7")), Ok(7));
        for text in [None, Some("100000"), Some("-1")] {
            assert_eq!(parse_top(text), Ok(1_000));
        }
        assert!(parse_top(Some("x")).is_err());
    }
}
