//! Twins are restored while a sleeper keeps their evacuation open.

use std::time::Duration;

use berth_proto::v1::FollowRequest;
use berth_proto::v1::follow_service_client::FollowServiceClient;
use berth_sim::{apply, simulated};
use serde_json::json;
use tokio::time::sleep;

use crate::bed::AzureBed;
use crate::bed::helpers::{A, B, units};

const DEVICES: u32 = 250;
const TWIN_WRITE: &str = "hub.twin.patch";

/// Returns once the restoration has used up the burst of its budget. The first device still sleeps, and has a copy.
async fn restoring() -> AzureBed {
    let bed = AzureBed::with_individuals(DEVICES).await;
    let devices = units(DEVICES);
    bed.set_throttles(false).await;
    for id in &devices {
        bed.write_twin(id, A, json!({ "tags": { "ring": 1 } })).await;
    }
    bed.create_identities(&devices[..1], B).await;
    bed.lose_first_hub("").await;
    bed.arrive(&devices[1..]).await;
    let writes = bed.count_calls(TWIN_WRITE);
    bed.set_outage(A, false).await;
    bed.soon(10, async || bed.count_calls(TWIN_WRITE) > writes).await;
    sleep(Duration::from_secs(2)).await;
    bed
}

#[apply(simulated!)]
async fn restoration_uses_the_budget_that_the_evacuation_leaves() {
    let bed = restoring().await;
    let writes = bed.count_calls(TWIN_WRITE);
    sleep(Duration::from_secs(15)).await;
    // DPS allows ten a second.
    let restored = bed.count_calls(TWIN_WRITE) - writes;
    assert!((120..=165).contains(&restored), "{restored}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn held_write_reads_dps_during_a_restoration() {
    let bed = restoring().await;
    sleep(Duration::from_secs(5)).await;
    let writes = bed.count_calls(TWIN_WRITE);
    // An IoT Edge device shows no activity, so only this read can let its write pass.
    let reads = bed.count_calls("dps.registration.get");
    let request = FollowRequest { device_id: units(1).remove(0), ..Default::default() };
    FollowServiceClient::new(bed.node.channel()).follow(request).await.unwrap_err();
    assert_eq!(bed.count_calls("dps.registration.get"), reads + 1);
    sleep(Duration::from_secs(2)).await;
    assert!(bed.count_calls(TWIN_WRITE) > writes + 10, "the restoration has ended too early for this test");
    bed.stop().await;
}
