//! Lists and queries over hubs that hold copies of each other's devices.

use berth_azure::Query;
use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use futures_util::TryStreamExt as _;
use serde_json::{Value, json};

use super::GatewayTest;
use super::service_api::{call, create_at};
use crate::bed::{HUBS, fail, ids};

/// Returns all rows, and checks that every page before the last is full.
async fn query(test: &GatewayTest, text: &str, size: u8) -> Vec<Value> {
    let pages = test.app.rows(Query::new(text).page_items(size.into()));
    let pages: Vec<Vec<Value>> = pages.map_ok(|page| page.items).try_collect().await.unwrap();
    let (last, full) = pages.split_last().unwrap();
    let size = usize::from(size);
    assert!(last.len() <= size && full.iter().all(|page| page.len() == size), "{text}: {pages:?}");
    assert!(full.is_empty() || !last.is_empty(), "{text}: the last page is empty");
    pages.concat()
}

fn sorted(rows: impl IntoIterator<Item = Value>) -> Vec<String> {
    let mut rows: Vec<String> = rows.into_iter().map(|row| row.to_string()).collect();
    rows.sort();
    rows
}

#[apply(simulated!)]
async fn each_device_appears_once_in_full_pages() {
    let test = GatewayTest::start().await;
    let [a, b, c, ..] = HUBS;
    let mut expected = Vec::new();
    for (prefix, mapped, hubs, winner) in [
        ("copied-", Some(b), &[a, b, c][..], b),
        ("plain-", Some(a), &[a], a),
        ("misplaced-", Some(a), &[b, c], b),
        ("reverse-", Some(c), &[a, c], c),
        ("unknown-", None, &[b, c], b),
    ] {
        if let Some(hub) = mapped {
            test.bed.assign(prefix, hub, 3).await;
        }
        for id in ids(prefix, 3) {
            for hub in hubs {
                create_at(&test, hub, &id).await;
            }
            expected.push(json!({ "id": id, "hub": winner }));
        }
    }
    let expected = sorted(expected);
    for size in [1, 2, 4, 100] {
        let rows = query(&test, "SELECT deviceId AS id, tags.hub FROM devices", size).await;
        assert_eq!(sorted(rows), expected, "pages of {size}");
    }
    let twins = query(&test, "SELECT * FROM devices", 7).await;
    let (_, _, identities) = call(&test.app, "GET /devices", Value::Null).await;
    for rows in [&twins, identities.as_array().unwrap()] {
        let rows = rows.iter().map(|row| json!({ "id": row["deviceId"], "hub": row["statusReason"] }));
        assert_eq!(sorted(rows), expected);
    }
    assert_eq!(query(&test, "SELECT TOP 5 * FROM devices", 2).await, twins[..5]);
    // Only stale copies match this condition.
    let stale = format!("SELECT * FROM devices WHERE startswith(deviceId, 'copied') AND tags.hub = '{a}'");
    assert!(query(&test, &stale, 2).await.is_empty());
    test.bed.run(Command::Outage { service: c.to_owned(), out: true }).await;
    let body = json!({ "query": "SELECT * FROM devices WHERE startswith(deviceId, 'plain')" });
    assert_eq!(call(&test.app, "POST /devices/query", body).await.0, 503);
    test.stop().await;
}

#[apply(simulated!)]
async fn module_twins_come_from_the_mapped_hub() {
    let test = GatewayTest::start().await;
    test.bed.assign("d-", HUBS[1], 2).await;
    for (hub, modules) in [(HUBS[0], ["m1", "m2", "old"]), (HUBS[1], ["m1", "m2", "m3"])] {
        for id in ids("d-", 2) {
            create_at(&test, hub, &id).await;
            for module in modules {
                call(&test.bed.hubs[hub], &format!("PUT /devices/{id}/modules/{module}"), json!({})).await;
            }
        }
    }
    let rows = query(&test, "SELECT * FROM devices.modules", 2).await;
    let modules: Vec<_> = rows.iter().map(|row| row["moduleId"].as_str().unwrap()).collect();
    assert_eq!(modules, ["m1", "m2", "m3", "m1", "m2", "m3"]);
    let text = "SELECT moduleId FROM devices.modules WHERE deviceId = 'd-000001' AND moduleId != 'm2'";
    assert_eq!(query(&test, text, 1).await, [json!({ "moduleId": "m1" }), json!({ "moduleId": "m3" })]);
    test.stop().await;
}

#[apply(simulated!)]
async fn failed_device_is_served_by_its_mapped_hub() {
    let test = GatewayTest::start().await;
    let (device_id, hub, status) = ("d".to_owned(), HUBS[1].to_owned(), v1::MappingStatus::Failed.into());
    let assignment = Some(v1::DeviceAssignment { device_id, hub, status, ..Default::default() });
    test.bed.client.assign(v1::AssignRequest { assignment, ..Default::default() }).await.unwrap();
    let patch = async || call(&test.app, "PATCH /twins/d", json!({ "tags": { "a": 1 } })).await;
    create_at(&test, HUBS[0], "d").await;
    assert_eq!(patch().await.0, 400, "a write reached the stale copy");
    create_at(&test, HUBS[1], "d").await;
    assert_eq!(patch().await.2["tags"]["hub"], HUBS[1]);
    assert_eq!(call(&test.app, "GET /twins/d", Value::Null).await.2["tags"]["hub"], HUBS[1]);
    assert_eq!(query(&test, "SELECT tags.hub FROM devices", 9).await, [json!({ "hub": HUBS[1] })]);
    test.stop().await;
}

#[apply(simulated!)]
async fn throttling_does_not_hide_a_device() {
    let test = GatewayTest::start().await;
    create_at(&test, HUBS[1], "d").await;
    let Command::FailNext { mut fault } = fail("hub.query", 429, None, 1) else { unreachable!() };
    fault.host = Some(HUBS[1].to_owned());
    test.bed.run(Command::FailNext { fault }).await;
    let first_page =
        async || call(&test.app, "POST /devices/query", json!({ "query": "SELECT * FROM devices" })).await;
    assert_eq!(first_page().await.0, 429, "an empty page would look like the end");
    test.fail("hub.twin.get", 429, None).await;
    assert_eq!(first_page().await.2[0]["deviceId"], "d");
    test.stop().await;
}

#[apply(simulated!)]
async fn token_always_leads_to_a_row() {
    let test = GatewayTest::start().await;
    let [a, b, c, ..] = HUBS;
    // The second hub ends with a stale copy.
    for (hub, id) in [(a, "z"), (b, "d"), (b, "z")] {
        create_at(&test, hub, id).await;
    }
    for size in [1, 2] {
        assert_eq!(query(&test, "SELECT * FROM devices", size).await.len(), 2);
    }
    for (throttled, expected) in [(b, None), (c, Some(vec![1, 1]))] {
        let Command::FailNext { mut fault } = fail("hub.query", 429, None, 1) else { unreachable!() };
        fault.host = Some(throttled.to_owned());
        test.bed.run(Command::FailNext { fault }).await;
        let sizes = test.app.rows(Query::new("SELECT * FROM devices")).map_ok(|page| page.items.len());
        assert_eq!(sizes.try_collect::<Vec<_>>().await.ok(), expected);
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn counts_are_added_across_hubs() {
    let test = GatewayTest::start().await;
    let [a, b, ..] = HUBS;
    for (hub, id, site) in [(a, "1", "x"), (a, "2", "y"), (b, "3", "x")] {
        call(&test.bed.hubs[hub], "POST /devices", json!([{ "id": id, "tags": { "site": site } }])).await;
    }
    create_at(&test, b, "4").await;
    for (text, expected) in [
        ("SELECT COUNT() AS n FROM devices", json!([{ "n": 4 }])),
        ("select count() from devices where tags.site = 'group by'", json!([{ "$1": 0 }])),
        ("SELECT COUNT() AS n FROM devices.modules GROUP BY moduleId", json!([])),
        (
            "SELECT tags.site AS s, COUNT() AS n FROM devices GROUP BY tags.site",
            json!([{ "s": "x", "n": 2 }, { "s": "y", "n": 1 }, { "n": 1 }]),
        ),
        (
            "SELECT TOP 2 COUNT() AS n FROM devices GROUP BY status, tags.site",
            json!([{ "n": 2 }, { "n": 1 }]),
        ),
    ] {
        for size in [1, 100] {
            assert_eq!(json!(query(&test, text, size).await), expected, "{text}");
        }
    }
    let status = async |columns: &str| {
        let text = format!("SELECT {columns} FROM devices GROUP BY status");
        call(&test.app, "POST /devices/query", json!({ "query": text })).await.0
    };
    for columns in ["status", "COUNT() + 1", "COUNT(), COUNT()", "COUNT(), MAX(version)", "COUNT(DISTINCT a)"]
    {
        assert_eq!(status(columns).await, 400, "{columns}");
    }
    // These groups fill more than one page of the hub.
    test.bed.seed_and_assign("many-", a, 1_001).await;
    assert_eq!(query(&test, "SELECT COUNT() FROM devices GROUP BY deviceId", 255).await.len(), 1_005);
    test.bed.run(Command::Outage { service: b.to_owned(), out: true }).await;
    assert_eq!(status("COUNT()").await, 503);
    test.stop().await;
}
