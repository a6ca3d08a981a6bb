//! A hub that refuses the nodes' credential has a condition.

use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::json;

use super::reachability::{assert_diagnosis, await_conditions};
use crate::bed::helpers::A;
use crate::bed::{AzureBed, fail};

const KIND: &str = "HUB_CREDENTIAL_REFUSED";

/// Returns once the leader has probed the hubs several times, and the monitor has collected the results.
async fn assert_no_condition(bed: AzureBed) {
    bed.pass_minutes(3, 5).await;
    assert_eq!(bed.node.reconciler().leader().unwrap().outages.refusing_hubs(), []);
    bed.stop().await;
}

#[apply(simulated!)]
async fn refused_credential_has_a_condition_until_it_works() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub", 401, None, 9_999)).await;
    bed.pass_minutes(2, 5).await;
    await_conditions(&bed, KIND, &[A]).await;
    await_conditions(&bed, "HUB_DOWN", &[]).await;
    assert_diagnosis(&bed, "NOT_CHECKED", "berth doctor").await;
    bed.run(Command::ClearFaults).await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, KIND, &[]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn policy_without_twins_has_no_condition() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub.twin.get", 401, None, 9_999)).await;
    assert_no_condition(bed).await;
}

#[apply(simulated!)]
async fn hub_without_a_configured_credential_has_no_condition() {
    assert_no_condition(AzureBed::with_individuals(1).await.without_hub_credentials().await).await;
}

#[apply(simulated!)]
async fn spent_messages_are_no_refused_credential() {
    let bed = AzureBed::with_individuals(1).await;
    let fault = json!({ "operation": "hub", "status": 403, "code": 403_002, "count": 9_999 });
    bed.run(Command::FailNext { fault: serde_json::from_value(fault).unwrap() }).await;
    assert_no_condition(bed).await;
}
