//! The guards and warnings of an evacuation. The fleet model checks its invariants at each step.

use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::json;

use crate::bed::fail;
use crate::fleet::risks::{A, B, C, in_output};
use crate::fleet::world::Fleet;

#[apply(simulated!)]
async fn evacuation_of_a_lost_hub_holds_a_stored_revocation() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.revoke(A).await;
    fleet.sweep().await;
    fleet.set_outage(A, true).await;
    assert!(fleet.run(&format!("evacuate {A} --to {B} --reason test --source-lost")).await.contains("`m0`"));
    fleet.wait_for_members(1, "REVOKED").await;
    fleet.wait_for_call("dps.registration.delete").await;
    assert!(!fleet.register(0).await);
    assert!(fleet.register(1).await);
    fleet.wait_for("migrate status 1", "1 of 2").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn member_of_another_migration_leaves_a_lost_hub() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 m1 --to {C} --automatic")).await;
    fleet.wait_for_call("dps.enrollment.bulk").await;
    // The leader misses the arrival.
    fleet.bed.run(fail("dps.registration.get", 500, None, 1_000)).await;
    assert!(fleet.register(0).await);
    fleet.set_outage(C, true).await;
    assert!(!fleet.register(0).await);
    fleet.bed.run(Command::ClearFaults).await;
    fleet.set_outage(C, true).await;

    let output = fleet.run(&format!("evacuate {C} --to {B} --source-lost --reason outage")).await;
    assert!(output.contains("`berth migrate rollback 1"), "{output}");
    fleet.run("migrate rollback 1").await;
    fleet.wait_for_members(1, "NOT_AT_SOURCE").await;
    assert!(fleet.register(0).await && fleet.register(1).await);
    fleet.wait_for("migrate status 1", "ROLLED_BACK").await;
    assert_eq!(fleet.identity("m0", A), Some(true));
    fleet.stop().await;
}

#[apply(simulated!)]
async fn evacuation_frees_a_member_whose_source_has_closed() {
    let mut fleet = Fleet::close_source_during_move(&[]).await;
    fleet.wait_for_members(1, "IDENTITY_REFUSED").await;
    fleet.run(&format!("evacuate {A} --to {B} --reason test")).await;
    fleet.register_until_at(0, B).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn evacuation_names_a_device_that_only_dps_sends_to_its_source() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.enroll(2, A).await;
    fleet.sweep().await;
    let risks = in_output(&fleet.run(&format!("evacuate {A} --to {C} --reason test --json")).await);
    assert_eq!(risks[0]["kind"], "LEFT_BEHIND");
    assert_eq!(risks[0]["examples"], json!(["m2"]));
    fleet.stop().await;
}
