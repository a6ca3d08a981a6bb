use berth_proto::v1::CheckStatus;
use serde_json::{Value, json};

use super::*;

#[test]
fn quota_forecast_scales_the_moving_share_to_a_day() {
    let hub = |current_value| HubFacts {
        messages: Some(QuotaMetric { current_value, max_value: 1_000, ..Default::default() }),
        ..Default::default()
    };
    let (source, target) = (hub(800), hub(100));
    for (hour, share, warns) in
        [(12, 0.5, false), (12, 0.6, true), (11, 0.5, true), (2, 0.0, true), (1, 1.0, false), (0, 1.0, false)]
    {
        let checks = target.compare_sources(&[(&source, share)], 9 * DAY_MS + hour * 3_600_000);
        let kinds = Vec::from_iter(checks.iter().map(|check| check.kind.as_str()));
        assert_eq!(kinds, Vec::from_iter(warns.then_some("MESSAGE_QUOTA")), "{hour} h, {share}");
    }
}

/// A hub with custom endpoints and the fallback route, unless `properties` replaces them.
fn hub(properties: &Value) -> HubFacts {
    let mut properties = properties.clone();
    let routing = &mut properties["routing"];
    routing["endpoints"] = json!({ "eventHubs": [{ "name": "e1" }, { "name": "e2" }], "storageContainers": [{ "name": "archive" }] });
    if routing["fallbackRoute"].is_null() {
        routing["fallbackRoute"] = json!({ "endpointNames": ["events"], "isEnabled": true });
    }
    let resource = serde_json::from_value(json!({ "properties": properties })).unwrap();
    HubFacts { name: "a".to_owned(), resource, ..Default::default() }
}

fn routes(all: &[(&str, &str)]) -> Value {
    let routes = all.iter().map(|(condition, endpoint)| {
        json!({ "name": "r", "source": "DeviceMessages", "condition": condition, "endpointNames": [endpoint], "isEnabled": true })
    });
    json!({ "routing": { "routes": Value::from_iter(routes) } })
}

fn without_fallback(mut properties: Value) -> Value {
    properties["routing"]["fallbackRoute"] = json!({ "isEnabled": false });
    properties
}

fn allow(masks: &[&str]) -> Value {
    let rules = Value::from_iter(masks.iter().map(|mask| json!({ "action": "Allow", "ipMask": mask })));
    json!({ "networkRuleSets": { "defaultAction": "Deny", "ipRules": rules } })
}

fn classic(rules: &[(&str, &str)]) -> Value {
    let rules = rules.iter().map(|(action, mask)| json!({ "action": action, "ipMask": mask }));
    json!({ "ipFilterRules": Value::from_iter(rules) })
}

fn private(status: &str) -> Value {
    let connection = json!({ "properties": { "privateLinkServiceConnectionState": { "status": status } } });
    json!({ "publicNetworkAccess": "Disabled", "privateEndpointConnections": [connection] })
}

fn lifetime(duration: &str) -> Value {
    json!({ "cloudToDevice": { "defaultTtlAsIso8601": duration } })
}

fn findings(source: &Value, target: &Value) -> Vec<Check> {
    let target = hub(target);
    [target.check_alone(), target.compare_sources(&[(&hub(source), 1.0)], 0)].concat()
}

#[track_caller]
fn assert_finding(source: &Value, target: &Value, status: CheckStatus, kind: &str, text: &str) {
    let checks = findings(source, target);
    let is_expected =
        |check: &Check| check.status() == status && check.kind == kind && check.message.contains(text);
    assert!(checks.len() == 1 && is_expected(&checks[0]), "{source} to {target}: {checks:?}");
}

#[test]
fn equal_outcomes_give_no_finding() {
    for (a, b) in [
        (json!({}), without_fallback(routes(&[(" TRUE ", "Events")]))),
        (json!({}), routes(&[("a = 1", "events"), ("false", "archive")])),
        (routes(&[("", "e1")]), without_fallback(routes(&[("true", "E2"), ("a = 1", "e2")]))),
        (routes(&[("a='x' AND b<>2", "e1")]), routes(&[("((B != 2) and a = \"x\")", "e2")])),
        (routes(&[("a > 1 AND 'x' = b AND c <= 2", "e1")]), routes(&[("1 < a AND b = 'x' AND 2>=c", "e1")])),
        (routes(&[("a AND (b OR c)", "e1")]), routes(&[("c and a", "e1"), ("a and b", "e1")])),
        (allow(&["192.0.2.7/24"]), allow(&["192.0.2.128/25", "192.0.2.0/25", "192.0.2.9"])),
        (allow(&["192.0.2.1"]), classic(&[("Accept", "192.0.2.1/32"), ("Reject", "0.0.0.0/0")])),
        (json!({}), allow(&["0.0.0.0/1", "128.0.0.0/1"])),
        (json!({}), json!({ "networkRuleSets": { "defaultAction": "allow" }, "minTlsVersion": "1.0" })),
        (json!({ "state": "active" }), json!({ "state": "Transitioning" })),
        (private("Approved"), private("approved")),
        (json!({}), lifetime("PT60M")),
        (lifetime("P2D"), lifetime("P0Y0M1DT23H59M60.0S")),
        (json!({}), json!({ "messagingEndpoints": { "fileNotifications": { "maxDeliveryCount": 1 } } })),
    ] {
        assert_eq!([findings(&a, &b), findings(&b, &a)].concat(), [], "{a} and {b}");
    }
}

#[test]
fn target_that_offers_more_gives_no_finding() {
    for (source, target) in [
        (json!({}), routes(&[("true", "events"), ("true", "archive")])),
        (allow(&["192.0.2.0/25"]), allow(&["192.0.2.0/24"])),
        (json!({}), lifetime("P1D")),
    ] {
        assert_eq!(findings(&source, &target), [], "{target}");
    }
}

#[test]
fn lost_delivery_is_named() {
    let enriched =
        |endpoint| json!({ "routing": { "enrichments": [{ "key": "site", "endpointNames": [endpoint] }] } });
    let mut twins = routes(&[("true", "events")]);
    twins["routing"]["routes"][0]["source"] = json!("TwinChangeEvents");
    for (source, target, text) in [
        (json!({}), routes(&[("true", "archive")]), "DeviceMessages to events"),
        (json!({}), routes(&[("a = 1", "archive")]), "that match the route r to events"),
        (json!({}), without_fallback(routes(&[("a = 1", "events")])), "DeviceMessages to events"),
        (routes(&[("", "eventgrid")]), json!({}), "to eventgrid"),
        (routes(&[("", "e1"), ("", "e2")]), routes(&[("", "e1"), ("", "e1")]), "to 2 eventHubs"),
        (routes(&[("a = 'x y'", "e1")]), routes(&[("a = 'xy'", "e1")]), "to eventHubs"),
        (routes(&[("a = 'X'", "e1")]), routes(&[("a = 'x'", "e1")]), "to eventHubs"),
        (routes(&[("a > 1", "e1")]), routes(&[("1 > a", "e1")]), "to eventHubs"),
        (enriched("events"), enriched("e1"), "to events with the enrichment site"),
        (twins, json!({}), "TwinChangeEvents to events"),
    ] {
        assert_finding(&source, &target, CheckStatus::Warning, "ROUTE_MISSING", text);
    }
}

#[test]
fn route_that_never_matches_drops_telemetry() {
    let target = without_fallback(routes(&[("false", "events")]));
    assert_finding(&json!({}), &target, CheckStatus::Problem, "TELEMETRY_DROPPED", "drops");
}

#[test]
fn oversized_or_malformed_condition_is_one_case() {
    let wide = Vec::from_iter((0..100).map(|no| format!("(a{no} OR b{no})"))).join(" AND ");
    let deep = format!("{}a{}", "(".repeat(10_000), ")".repeat(10_000));
    for text in [&wide, &deep, "a = 'é", ") € ("] {
        assert_eq!(condition::cases(text).len(), 1);
    }
}

#[test]
fn refused_callers_are_named() {
    for (source, target, text) in [
        (allow(&["192.0.2.0/24"]), allow(&["192.0.2.0/25"]), "addresses 192.0.2.128-192.0.2.255 ("),
        (json!({}), classic(&[("Reject", "10.0.0.0/8")]), "addresses 10.0.0.0-10.255.255.255 ("),
        (json!({}), private("Approved"), "0.0.0.0-255.255.255.255"),
        (private("Approved"), json!({}), "private endpoints: 0, not 1"),
        (json!({}), json!({ "disableLocalAuth": true }), "disableLocalAuth"),
    ] {
        assert_finding(&source, &target, CheckStatus::Warning, "DEVICE_ACCESS", text);
    }
}

#[test]
fn target_that_no_device_reaches_is_a_problem() {
    for target in [
        allow(&[]),
        allow(&["198.51.100.0/24"]),
        private("Pending"),
        classic(&[("Reject", "0.0.0.0/0"), ("Accept", "192.0.2.0/24")]),
    ] {
        assert_finding(
            &allow(&["192.0.2.0/24"]),
            &target,
            CheckStatus::Problem,
            "DEVICE_ACCESS",
            "no device",
        );
    }
}

#[test]
fn unreadable_mask_leaves_the_check_incomplete() {
    let target = allow(&["2001:db8::/32"]);
    assert_eq!(findings(&json!({}), &target), []);
    assert_eq!(hub(&target).address_gap().unwrap().status(), CheckStatus::Incomplete);
}

#[test]
fn lower_limit_is_named_with_both_values() {
    let target = json!({
        "enableFileUploadNotifications": true, "storageEndpoints": { "$default": { "containerName": "c" } },
    });
    for (field, value, text) in [
        ("cloudToDevice", json!({ "defaultTtlAsIso8601": "P2D" }), "defaultTtlAsIso8601 PT1H (not P2D)"),
        ("cloudToDevice", json!({ "feedback": { "maxDeliveryCount": 100 } }), "10 (not 100)"),
        ("eventHubEndpoints", json!({ "events": { "retentionTimeInDays": 7 } }), "1 (not 7)"),
        ("messagingEndpoints", json!({ "fileNotifications": { "ttlAsIso8601": "PT2H" } }), "(not PT2H)"),
        (
            "storageEndpoints",
            json!({ "$default": { "containerName": "c", "sasTtlAsIso8601": "P1D" } }),
            "P1D",
        ),
    ] {
        let mut source = target.clone();
        source[field] = value;
        assert_finding(&source, &target, CheckStatus::Warning, "LIMIT_LOWER", text);
    }
}

#[test]
fn upload_notifications_are_a_feature() {
    let source = json!({ "enableFileUploadNotifications": true });
    assert_finding(&source, &json!({}), CheckStatus::Warning, "FEATURE_MISSING", "notifications");
}

fn in_namespace(id: &str, state: &str) -> Value {
    let id = format!("/subscriptions/0/resourceGroups/g/providers/Microsoft.DeviceRegistry/namespaces/{id}");
    json!({ "deviceRegistry": { "namespaceResourceId": id, "linkingProperties": { "state": state } } })
}

#[test]
fn registry_namespace_is_a_feature() {
    for target in [json!({}), in_namespace("plant", "Failed"), in_namespace("other", "Success")] {
        let source = in_namespace("plant", "Success");
        assert_finding(&source, &target, CheckStatus::Warning, "FEATURE_MISSING", "namespace `plant`");
    }
}

#[test]
fn namespace_can_have_another_letter_case() {
    assert_eq!(findings(&in_namespace("Plant", "Success"), &in_namespace("plant", "success")), []);
}
