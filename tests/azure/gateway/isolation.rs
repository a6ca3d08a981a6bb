//! Trouble at some hubs, or with some IDs, does not reach the calls to other hubs.

use berth_host::net::TcpListener;
use berth_sim::{apply, simulated};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use serde_json::json;

use super::*;
use crate::bed::fail;

const LIMIT: usize = 250;
const HEALTHY: &str = "healthy-000000";

#[derive(Clone, Copy)]
enum Kind {
    Read,
    Method,
    Write,
    Bulk,
}

/// Returns the status and the body.
async fn call(test: &GatewayTest, kind: Kind, id: &str) -> (u16, String) {
    let (method, path, body) = match kind {
        Kind::Read => (Method::GET, vec!["twins", id], String::new()),
        Kind::Method => {
            (Method::POST, vec!["twins", id, "methods"], json!({ "methodName": "ping" }).to_string())
        }
        Kind::Write => (Method::PATCH, vec!["twins", id], json!({ "tags": { "ring": 1 } }).to_string()),
        Kind::Bulk => {
            let change = json!([{ "id": id, "importMode": "updateTwin", "tags": { "ring": 1 } }]);
            (Method::POST, vec!["devices"], change.to_string())
        }
    };
    let (status, _, body) = send(&test.app, method, &path, HeaderMap::new(), &body).await;
    (status, body)
}

/// Calls a device at each of three hubs that never respond, until the gateway refuses. Then calls the fourth hub.
async fn three_hung_hubs_leave_permits(kind: Kind) {
    let silent = TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let test = GatewayTest::with_settings(|settings| {
        settings.limits =
            LimitSettings { calls: Some(LIMIT), methods: Some(LIMIT), ..LimitSettings::default() };
        settings.timeout_seconds = Some(300);
        let address = silent.local_addr().unwrap().to_string();
        let addresses = HUBS[1..].iter().map(|hub| ((*hub).to_owned(), address.clone()));
        settings.azure.addresses = Some(addresses.collect());
        // A silent TLS handshake would time out, and its retry would pass for the connection of a new call.
        settings.azure.plain_http = Some(true);
    })
    .await;
    test.bed.berth(&format!("hub create {} --stamp s", HUBS[3])).await;
    test.add_connected("healthy-", HUBS[0], 1).await;
    let mut hung = FuturesUnordered::new();
    let mut connections = Vec::new();
    for hub in &HUBS[1..] {
        test.bed.berth(&format!("device assign {hub} --hub {hub}")).await;
        loop {
            hung.push(call(&test, kind, hub));
            tokio::select! {
                connection = silent.accept() => connections.push(connection.unwrap()),
                Some((_, body)) = hung.next() => if body.contains("too many calls in progress") { break },
            }
        }
    }
    let (status, body) = call(&test, kind, HEALTHY).await;
    assert_eq!(status, 200, "{body}");
    drop(hung);
    test.stop().await;
}

#[apply(simulated!)]
async fn hung_hubs_leave_permits_for_reads() {
    three_hung_hubs_leave_permits(Kind::Read).await;
}

#[apply(simulated!)]
async fn hung_hubs_leave_permits_for_methods() {
    three_hung_hubs_leave_permits(Kind::Method).await;
}

#[apply(simulated!)]
async fn hung_hubs_leave_permits_for_writes() {
    three_hung_hubs_leave_permits(Kind::Write).await;
}

#[apply(simulated!)]
async fn hung_hubs_leave_permits_for_bulk_changes() {
    three_hung_hubs_leave_permits(Kind::Bulk).await;
}

fn missed_twin_reads(test: &GatewayTest) -> u64 {
    test.bed.azure.calls().get(&("hub.twin.get", 404)).copied().unwrap_or_default()
}

#[apply(simulated!)]
async fn calls_for_a_missed_id_share_their_searches() {
    let test = GatewayTest::start().await;
    assert_eq!(call(&test, Kind::Read, "mistyped").await.0, 404);
    let reads_per_search = missed_twin_reads(&test);
    let started = Instant::now();
    let results = join_all((0..40).map(|_| call(&test, Kind::Read, "mistyped"))).await;
    assert!(results.iter().all(|(status, _)| *status == 404), "{results:?}");
    let searches = missed_twin_reads(&test) / reads_per_search - 1;
    assert!((1..=started.elapsed().as_secs() + 1).contains(&searches), "{searches} searches");
    test.stop().await;
}

#[apply(simulated!)]
async fn device_that_appears_after_a_miss_is_found() {
    let test = GatewayTest::start().await;
    assert_eq!(call(&test, Kind::Read, "late").await.0, 404);
    let identity = json!({ "deviceId": "late" }).to_string();
    let hub = &test.bed.hubs[HUBS[1]];
    assert_eq!(send(hub, Method::PUT, &["devices", "late"], HeaderMap::new(), &identity).await.0, 200);
    assert_eq!(call(&test, Kind::Read, "late").await.0, 200);
    test.stop().await;
}

#[apply(simulated!)]
async fn search_backs_off_from_a_throttling_hub() {
    let test = GatewayTest::start().await;
    let Command::FailNext { mut fault } = fail("hub.twin.get", 429, None, 100) else { unreachable!() };
    fault.host = Some(HUBS[0].to_owned());
    test.bed.run(Command::FailNext { fault }).await;
    let headers = [("berth-timeout-ms".parse().unwrap(), "12000".parse().unwrap())].into_iter().collect();
    assert_eq!(send(&test.app, Method::GET, &["twins", "mistyped"], headers, "").await.0, 503);
    assert!(test.bed.azure.calls()[&("hub.twin.get", 429)] <= 8);
    test.stop().await;
}

#[apply(simulated!)]
async fn gateway_with_one_hub_keeps_all_permits() {
    let test = GatewayTest::with_settings(|settings| {
        settings.limits.calls = Some(16);
        settings.azure.hub_credentials.as_mut().unwrap().retain(|hub, _| hub == HUBS[0]);
    })
    .await;
    test.add_connected("healthy-", HUBS[0], 1).await;
    test.bed.run(Command::Latency { operation: "hub.twin.get".to_owned(), ms: 500 }).await;
    for (id, expected) in [(HEALTHY, 200), ("mistyped", 404)] {
        let results = join_all((0..16).map(|_| call(&test, Kind::Read, id))).await;
        assert!(results.iter().all(|(status, _)| *status == expected), "{results:?}");
    }
    test.stop().await;
}
