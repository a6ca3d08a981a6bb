//! An offline hub that holds a copy of each device.

use std::collections::BTreeMap;

use berth_azure::Query;
use berth_client::v1;
use berth_sim::{apply, simulated};
use futures_util::TryStreamExt as _;

use super::GatewayTest;
use super::service_api::create_at;
use crate::bed::{HUBS, SCOPE, ids};

const DEVICES: u32 = 5;
const STANDBY: &str = HUBS[3];

/// Sweeps everything, sweeps the scope, and queries the gateway. Returns the calls that this made to Azure.
async fn calls(test: &GatewayTest) -> BTreeMap<(&'static str, u16), u64> {
    let before = test.bed.azure.calls();
    for scope in [String::new(), SCOPE.to_owned()] {
        let sweep = test.bed.sweep(v1::StartSweepRequest { scope, ..Default::default() }).await;
        assert_eq!(sweep.state(), v1::SweepState::Completed, "{sweep:?}");
    }
    let pages = test.app.rows(Query::new("SELECT deviceId FROM devices"));
    assert_eq!(pages.map_ok(|page| page.items).try_concat().await.unwrap().len(), DEVICES as usize);
    let added = |(call, count)| (call, count - before.get(&call).unwrap_or(&0));
    test.bed.azure.calls().into_iter().map(added).filter(|(_, count)| *count > 0).collect()
}

async fn drift(test: &GatewayTest) -> usize {
    test.bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts.len()
}

#[apply(simulated!)]
async fn standby_costs_no_calls_and_causes_no_drift() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("d-", HUBS[0], DEVICES).await;
    let without = calls(&test).await;
    assert!(without[&("hub.query", 200)] > 0);

    let (stamp, state) = (Some("s".to_owned()), Some(v1::AcceptState::Offline.into()));
    let linked_hubs =
        Some(v1::DesiredLinkedHubs { hubs: [HUBS[0], HUBS[1], STANDBY].map(str::to_owned).into() });
    let desired = Some(v1::DesiredTopology {
        hubs: vec![v1::DesiredHub { name: STANDBY.to_owned(), stamp, state, ..Default::default() }],
        scopes: vec![v1::DesiredScope { name: SCOPE.to_owned(), linked_hubs, ..Default::default() }],
        ..Default::default()
    });
    test.bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    for id in ids("d-", DEVICES) {
        create_at(&test, STANDBY, &id).await;
    }
    assert_eq!((calls(&test).await, drift(&test).await), (without, 0));

    test.bed.sweep(v1::StartSweepRequest { hub: STANDBY.to_owned(), ..Default::default() }).await;
    assert_eq!(drift(&test).await, DEVICES as usize, "a sweep of the standby itself finds the copies");
    test.stop().await;
}
