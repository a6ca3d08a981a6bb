//! Device and service statistics, summed over all hubs.

use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use http::Response;
use serde_json::Value;

use super::request::{FleetError, json_response};
use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::locate::fan_out;
use crate::proxy::{BufferedRequest, Proxy};
use crate::route::Route;

type HubStatistics = BTreeMap<String, u64>;

impl Proxy {
    pub(super) async fn statistics(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hubs: &[String],
    ) -> Result<Response<Payload>, FleetError> {
        let per_hub = fan_out(hubs.iter().map(|hub| self.fetch_statistics(route, request, hub)));
        let sums = sum(per_hub.try_collect::<Vec<_>>().await?);
        Ok(json_response(serde_json::to_string(&sums).unwrap_or_default()))
    }

    async fn fetch_statistics(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hub: &str,
    ) -> Result<HubStatistics, FleetError> {
        let relay = route.relay(request, request.uri.query(), request.headers.clone(), request.body.clone());
        let body = self.fetch(route, request, hub, &relay).await?.into_body();
        let problem =
            || GatewayError::new(HubErrorCode::ServerError, format!("{hub} returned invalid statistics"));
        Ok(parse_statistics(&body).ok_or_else(problem)?)
    }
}

/// Keeps only the integer fields, because other fields cannot be summed.
fn parse_statistics(body: &[u8]) -> Option<HubStatistics> {
    let fields: BTreeMap<String, Value> = serde_json::from_slice(body).ok()?;
    Some(fields.into_iter().filter_map(|(name, value)| Some((name, value.as_u64()?))).collect())
}

fn sum(per_hub: impl IntoIterator<Item = HubStatistics>) -> HubStatistics {
    let mut sums = HubStatistics::new();
    for (name, count) in per_hub.into_iter().flatten() {
        let sum = sums.entry(name).or_default();
        *sum = sum.saturating_add(count);
    }
    sums
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn non_integer_fields_are_dropped() {
        let parsed = parse_statistics(br#"{"totalDeviceCount":7,"name":"x","share":0.5}"#).unwrap();
        assert_eq!(parsed, HubStatistics::from([("totalDeviceCount".to_owned(), 7)]));
        assert_eq!(parse_statistics(b"[]"), None);
    }

    proptest! {
        #[test]
        fn sum_is_order_independent(hubs in proptest::collection::vec((0..1_000_000u64, 0..1_000_000u64), 0..20)) {
            let statistics = |(all, on): &(u64, u64)| HubStatistics::from([("all".to_owned(), *all), ("on".to_owned(), *on)]);
            let forward = sum(hubs.iter().map(statistics));
            prop_assert_eq!(&forward, &sum(hubs.iter().rev().map(statistics)));
            prop_assert_eq!(forward.get("all").copied().unwrap_or(0), hubs.iter().map(|hub| hub.0).sum::<u64>());
        }
    }
}
