//! Scenario steps for the IoT Hub service API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_azure::{AzureError, Conflicting, IfMatch, Missing, Query, Relay, SharedKey, hub};
use http::header::{CONTENT_TYPE, IF_MATCH};
use http::{HeaderMap, HeaderValue, Method};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use super::hub_reads::HubReads as _;
use super::{
    HUB_DEVICE, ITEM_COUNT, Presence, RequestCounter, ScenarioClients, StepResult, collect_pages, device,
    ensure, etag, expect_error, expect_ok, is_stale,
};

/// Sends a request for which the client has no method. A `PUT` is unconditional.
async fn send_json(hub: &hub::Service, method: Method, path: &[&str], body: Value) -> Result<Value, String> {
    let mut headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
    if method == Method::PUT {
        headers.insert(IF_MATCH, HeaderValue::from_static("*"));
    }
    let query = format!("api-version={}", hub::API_VERSION);
    let call = Relay::new("scenario request", method, path, Some(&query), headers, body.to_string().into());
    let bytes = match hub.relay(&call, Duration::from_secs(60)).await {
        Ok(response) => response.into_body().collect().await.map_err(|error| error.to_string())?.to_bytes(),
        Err(failure) => match failure.response {
            // A bulk operation returns its result with status 400 if an item failed.
            Some(response) if response.status() == 400 => response.into_body(),
            _ => return Err(failure.error.to_string()),
        },
    };
    serde_json::from_slice(&bytes).map_err(|error| error.to_string())
}

pub async fn hub_keeps_identities(clients: &ScenarioClients) -> StepResult {
    let (hub, id) = (&clients.hub_a, device(HUB_DEVICE));
    expect_error("get a missing device", hub.identity(&id).await, |error| error.is_missing(Missing::Device))?;
    let stored =
        expect_ok("create", hub.put_identity(&hub::Identity::new(id.clone()), &IfMatch::Absent).await)?;
    let has_keys = stored
        .authentication
        .as_ref()
        .and_then(|a| a.symmetric_key.as_ref())
        .is_some_and(|keys| keys.primary_key.as_ref().is_some_and(|key| SharedKey::decode(key).is_ok()));
    ensure(has_keys && stored.is_enabled(), "an enabled identity with keys", &stored)?;
    let duplicate = hub.put_identity(&hub::Identity::new(id.clone()), &IfMatch::Absent).await;
    expect_error("create a duplicate", duplicate, |error| {
        matches!(error, AzureError::Conflict { conflicting: Conflicting::Device, .. })
            && error.code() == Some(409_001)
    })?;
    let mut fetched = expect_ok("get", hub.identity(&id).await)?;
    ensure(fetched.authentication == stored.authentication, "the keys of the create", &"different values")?;
    let old_etag = etag(fetched.etag.as_ref())?;
    fetched.status = Some(hub::DeviceStatus::Disabled);
    fetched.status_reason = Some("scenario".into());
    let updated = expect_ok("update with the etag", hub.put_identity(&fetched, &old_etag).await)?;
    ensure(
        !updated.is_enabled() && updated.etag != fetched.etag,
        "a disabled identity with another etag",
        &updated,
    )?;
    expect_error("update with the old etag", hub.put_identity(&fetched, &old_etag).await, is_stale)?;
    let listed = expect_ok("get a disabled identity", hub.identity(&id).await)?;
    ensure(listed.authentication == stored.authentication, "the keys of the create", &"different values")?;
    // Device IDs are case-sensitive.
    let other = device(&HUB_DEVICE.to_ascii_lowercase());
    expect_error("get in lower case", hub.identity(&other).await, |error| error.is_missing(Missing::Device))?;
    fetched.status = Some(hub::DeviceStatus::Enabled);
    expect_ok("enable it again", hub.put_identity(&fetched, &IfMatch::Any).await)?;
    let absent = hub::Identity::new(device("scn-none"));
    expect_error("update a missing device", hub.put_identity(&absent, &IfMatch::Any).await, |error| {
        error.is_missing(Missing::Device)
    })?;
    let result = hub.delete_identity(&device("scn-none"), &IfMatch::Any).await;
    expect_error("delete a missing device", result, |error| error.is_missing(Missing::Device))
}

pub async fn hub_changes_identities_in_bulk_and_lists_them(clients: &ScenarioClients) -> StepResult {
    let hub = &clients.hub_a;
    let item = |index: usize, mode: &str| json!({"id": format!("scn-bulk-{index}"), "importMode": mode});
    let bulk = |items: Value| send_json(hub, Method::POST, &["devices"], items);
    let failures = |result: &Value| result["errors"].as_array().map_or(0, Vec::len);
    let result = bulk((0..ITEM_COUNT).map(|index| item(index, "create")).collect()).await?;
    ensure(result["isSuccessful"] == true && failures(&result) == 0, "no failure", &result)?;
    let result = bulk(json!([item(0, "create"), item(ITEM_COUNT, "create")])).await?;
    ensure(result["isSuccessful"] == false && failures(&result) == 1, "one failure among two", &result)?;
    ensure(result["errors"][0]["deviceId"] == "scn-bulk-0", "the existing device to fail", &result)?;
    clients.controls.refresh_index(hub.host()).await?;
    let pages = collect_pages(hub.twins(Query::new("SELECT * FROM devices").page_items(10))).await?;
    ensure(
        pages.iter().all(|page| page.items.len() <= 10) && pages.len() >= 3,
        "pages of at most 10",
        &pages.len(),
    )?;
    let ids: Vec<_> = pages
        .iter()
        .flat_map(|page| &page.items)
        .map(|twin| twin.device_id.to_string())
        .filter(|id| id.starts_with("scn-bulk-"))
        .collect();
    let names: BTreeSet<_> = ids.iter().collect();
    ensure(names.len() == ITEM_COUNT + 1 && ids.len() == names.len(), "each device once", &ids)?;
    let statistics = expect_ok("statistics", hub.device_statistics().await)?;
    let sum = statistics.enabled_device_count + statistics.disabled_device_count;
    ensure(statistics.total_device_count == sum, "counts that add up", &statistics)?;
    expect_ok("service statistics", hub.service_statistics().await)?;
    let result = bulk((0..=ITEM_COUNT).map(|index| item(index, "delete")).collect()).await?;
    ensure(result["isSuccessful"] == true, "no failure", &result)
}

pub async fn hub_keeps_twins(clients: &ScenarioClients) -> StepResult {
    let (hub, id) = (&clients.hub_a, device(HUB_DEVICE));
    let twin = expect_ok("get the twin", hub.twin(&id).await)?;
    let old_etag = etag(twin.etag.as_ref())?;
    let change = hub::TwinChange {
        tags: Some(json!({"stamp": "a", "gone": 1})),
        desired: Some(json!({"interval": 0.1, "deep": {"a": 1, "b": 2}})),
    };
    expect_ok("patch the twin", hub.patch_twin(&id, &change, &old_etag).await)?;
    expect_error("patch with the old etag", hub.patch_twin(&id, &change, &old_etag).await, is_stale)?;
    let change =
        hub::TwinChange { tags: Some(json!({"gone": null})), desired: Some(json!({"deep": {"a": null}})) };
    expect_ok("patch unconditionally", hub.patch_twin(&id, &change, &IfMatch::Any).await)?;
    let twin = expect_ok("get the twin", hub.twin(&id).await)?;
    ensure(twin.tags == Some(json!({"stamp": "a"})), "null to remove a tag", &twin.tags)?;
    let desired = twin.properties.and_then(|properties| properties.desired).unwrap_or_default();
    ensure(desired["interval"] == 0.1 && desired["deep"] == json!({"b": 2}), "merged properties", &desired)?;
    let replacement = json!({"tags": {"new": true}, "properties": {"desired": {}}});
    let twin = send_json(hub, Method::PUT, &["twins", HUB_DEVICE], replacement).await?;
    ensure(
        twin["deviceId"] == HUB_DEVICE && twin["tags"] == json!({"new": true}),
        "only the new tags",
        &twin,
    )?;
    expect_error("the twin of a missing device", hub.twin(&device("scn-none")).await, |error| {
        error.is_missing(Missing::Device)
    })
}

pub async fn hub_calls_methods(clients: &ScenarioClients) -> StepResult {
    let (hub, id) = (&clients.hub_a, device(HUB_DEVICE));
    let call = hub::MethodCall {
        payload: json!({"n": 7}),
        response_timeout_s: Some(5),
        ..hub::MethodCall::new("echo")
    };
    clients.controls.set_presence(hub.host(), &id, Presence::Echoes).await?;
    let response = expect_ok("call a device that is online", hub.invoke(&id, &call).await)?;
    ensure(response.status == 200 && response.payload == json!({"n": 7}), "the echo", &response)?;
    clients.controls.set_presence(hub.host(), &id, Presence::Offline).await?;
    let count = Arc::new(RequestCounter::default());
    let offline = hub.budget(count.clone()).invoke(&id, &call).await;
    expect_error(
        "call a device that is offline",
        offline,
        |error| matches!(error, AzureError::NotOnline { told } if told.code == Some(404_103) && told.name.as_deref() == Some("DeviceNotOnline")),
    )?;
    ensure(count.0.load(Ordering::Relaxed) == 1, "one request", &count.0)?;
    expect_error("call a missing device", hub.invoke(&device("scn-none"), &call).await, |error| {
        error.is_missing(Missing::Device) && error.code() == Some(404_001)
    })?;
    // The hub reports a disabled device as not found.
    let mut identity = expect_ok("get", hub.identity(&id).await)?;
    identity.status = Some(hub::DeviceStatus::Disabled);
    expect_ok("disable", hub.put_identity(&identity, &IfMatch::Any).await)?;
    expect_error("call a disabled device", hub.invoke(&id, &call).await, |error| {
        error.code() == Some(404_001)
    })
}

pub async fn hub_throttling_is_retried(clients: &ScenarioClients) -> StepResult {
    let (hub, id) = (&clients.hub_a, device(HUB_DEVICE));
    clients.controls.throttle_once(hub.host()).await?;
    let count = Arc::new(RequestCounter::default());
    expect_ok("a read that is throttled once", hub.budget(count.clone()).identity(&id).await)?;
    ensure(count.0.load(Ordering::Relaxed) == 2, "two requests, both counted by the budget", &count.0)?;
    clients.controls.throttle_once(hub.host()).await?;
    let once = hub.attempts(1).identity(&id).await;
    expect_error("a read that is not retried", once, |error| {
        matches!(error, AzureError::Throttled { .. }) && error.is_retryable()
    })
}
