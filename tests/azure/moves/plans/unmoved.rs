//! A plan names what the move leaves at its source.

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_sim::{apply, simulated};
use serde_json::{Value, json};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, device};

const GATEWAY: &str = "unit-000000";

/// Starts with three devices. The first is a gateway with two children that the directory lacks.
async fn with_gateway() -> AzureBed {
    let bed = AzureBed::with_individuals(3).await;
    let mut gateway = bed.hubs[A].identity(&device(GATEWAY)).await.unwrap();
    gateway.capabilities = serde_json::from_value(json!({ "iotEdge": true })).unwrap();
    let gateway = bed.hubs[A].put_identity(&gateway, &IfMatch::Any).await.unwrap();
    for id in ["child-1", "child-2"] {
        let mut child = Identity::new(device(id));
        child.device_scope.clone_from(&gateway.device_scope);
        bed.hubs[A].put_identity(&child, &IfMatch::Absent).await.unwrap();
    }
    bed.pass_query_lag();
    bed
}

/// Returns null if the plan lacks the risk.
async fn risk(bed: &AzureBed, selection: &str, kind: &str) -> Value {
    bed.pass_minutes(1, 30).await;
    let plan = bed.json(&format!("migrate plan {selection} --to {B}")).await;
    let risks = plan["risks"].as_array().unwrap();
    assert!(risks.iter().all(|risk| risk["kind"] != "NOT_CHECKED"), "{plan}");
    risks.iter().find(|risk| risk["kind"] == kind).cloned().unwrap_or_default()
}

#[apply(simulated!)]
async fn plan_names_the_children_of_a_moving_gateway() {
    let bed = with_gateway().await;
    for selection in [GATEWAY, &format!("--from {A}")] {
        let left = risk(&bed, selection, "CHILDREN_LEFT").await;
        assert_eq!(left["examples"], json!(["child-1", "child-2"]));
        assert_eq!(left["severity"], "PROBLEM");
    }
    assert_eq!(risk(&bed, "unit-000001", "CHILDREN_LEFT").await, Value::Null);
}

#[apply(simulated!)]
async fn child_that_is_a_member_is_not_left() {
    let bed = with_gateway().await;
    bed.berth(&format!("device assign child-1 --hub {A}")).await;
    for selection in [format!("{GATEWAY} child-1"), format!("--from {A}")] {
        assert_eq!(risk(&bed, &selection, "CHILDREN_LEFT").await["examples"], json!(["child-2"]));
    }
}

#[apply(simulated!)]
async fn gateway_without_dps_gets_a_warning_and_no_prompt() {
    let bed = with_gateway().await;
    bed.berth(&format!("device remove {GATEWAY}")).await;
    bed.berth(&format!("device assign {GATEWAY} --hub {A}")).await;
    assert_eq!(risk(&bed, GATEWAY, "CHILDREN_LEFT").await["severity"], "WARNING");
}

#[apply(simulated!)]
async fn move_of_a_whole_hub_counts_unknown_identities_beside_retired_devices() {
    let bed = with_gateway().await;
    bed.delete_identities(&["unit-000002".to_owned()], A).await;
    bed.hint("unit-000002").await;
    assert_eq!(risk(&bed, &format!("--from {A}"), "UNMAPPED").await["devices"], 2);
    assert_eq!(risk(&bed, GATEWAY, "UNMAPPED").await, Value::Null);
}
