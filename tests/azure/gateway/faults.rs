//! The gateway counts the failures that an operator must fix, and no others.

use berth_sim::{apply, simulated};

use super::*;
use crate::bed::fail;

/// Returns the causes that have been counted.
pub(super) fn causes(gateway: &Gateway) -> Vec<String> {
    let text = gateway.metrics().unwrap();
    let samples = text.lines().filter(|line| line.starts_with("berth_gateway_failures_total"));
    samples
        .filter(|line| !line.ends_with(" 0"))
        .map(|line| line.split('"').nth(1).unwrap().to_owned())
        .collect()
}

async fn ping(test: &GatewayTest, id: &str) -> u16 {
    let headers = [("berth-timeout-ms".parse().unwrap(), "6000".parse().unwrap())].into_iter().collect();
    send(&test.app, Method::POST, &["twins", id, "methods"], headers, r#"{"methodName":"ping"}"#).await.0
}

#[apply(simulated!)]
async fn answer_of_a_hub_decides_the_cause() {
    for (status, expected) in [(401, "hub_credential"), (503, "hub_unreachable"), (504, "")] {
        let test = GatewayTest::start().await;
        test.add_connected("a-", HUBS[0], 1).await;
        test.bed.run(fail("hub.method", status, None, 10)).await;
        assert!(ping(&test, "a-000000").await >= 500);
        assert_eq!(causes(&test.gateway).concat(), expected);
        test.stop().await;
    }
}

#[apply(simulated!)]
async fn missing_credential_counts() {
    let test = GatewayTest::with_settings(|settings| {
        settings.azure.hub_credentials.as_mut().unwrap().remove(HUBS[1]);
    })
    .await;
    test.add_connected("b-", HUBS[1], 1).await;
    assert_eq!(ping(&test, "b-000000").await, 500);
    assert_eq!(causes(&test.gateway), ["hub_credential"]);
    test.stop().await;
}

#[apply(simulated!)]
async fn state_of_a_device_never_counts() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("asleep-", HUBS[0], 1).await;
    test.bed.seed_and_assign("moving-", HUBS[1], 1).await;
    test.bed.berth("device assign enrolling --status enrolling").await;
    test.bed.berth(&format!("evacuate {} --to {} --reason test", HUBS[1], HUBS[0])).await;
    test.bed.run(fail("dps.registration.get", 503, None, 1_000)).await;
    let calls = ["asleep-000000", "moving-000000", "enrolling", "unverified"].map(|id| ping(&test, id));
    let statuses = futures_util::future::join_all(calls).await;
    assert!(statuses.iter().all(|status| *status >= 404), "{statuses:?}");
    assert_eq!(causes(&test.gateway).concat(), "");
    test.stop().await;
}
