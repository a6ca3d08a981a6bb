//! The directory learns of the devices that apps disable or delete, so that no outage lets them in again.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_client::v1::{MappingStatus, MemberPhase};
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::{Value, json};

use super::copies::set_status;
use super::holds::{ID, impatient, reconcile};
use super::messages::wait_until;
use super::routing::place;
use super::service_api::{call, create_at};
use super::{GatewayTest, device};
use crate::bed::helpers::{A, B};
use crate::bed::ids;

impl GatewayTest {
    async fn await_stored(&self, id: &str, status: MappingStatus) {
        wait_until("the mapping has the status", async || self.bed.mapping(id).await.status() == status)
            .await;
    }
}

/// Leaves the device settled at the target of an open handover.
async fn after_handover(options: &str) -> GatewayTest {
    let test = GatewayTest::with_settings(impatient).await;
    test.add_connected("a-", A, 1).await;
    test.bed.berth(&format!("migrate create {ID} --to {B} --automatic {options}")).await;
    wait_until("it is redirected", async || test.bed.enrolled_hub(ID).await == B).await;
    test.bed.run(place(ID, B)).await;
    reconcile(&test).await;
    let phase = async || test.bed.mapping(ID).await.r#move.unwrap().phase();
    wait_until("it has settled", async || phase().await == MemberPhase::Settled).await;
    test
}

#[apply(simulated!)]
async fn evacuation_holds_a_device_that_an_app_has_disabled() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", A, 1).await;
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    test.await_stored(ID, MappingStatus::Disabled).await;

    test.bed.set_outage(A, true).await;
    test.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    let members = async || test.bed.berth("migrate members 1 --json").await;
    wait_until("it is held", async || members().await.contains("REVOKED")).await;
    assert_eq!(test.bed.enrolled_hub(ID).await, A);
    test.stop().await;
}

#[apply(simulated!)]
async fn bulk_disabling_reaches_the_directory() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", A, 3).await;
    let item = |id| json!({ "id": id, "importMode": "update", "status": "disabled" });
    let items: Value = ids("a-", 2).map(item).collect();
    let reads = test.bed.count_calls("hub.identity.get");
    assert_eq!(call(&test.app, "POST /devices", items).await.0, 200);
    for id in ids("a-", 2) {
        test.await_stored(&id, MappingStatus::Disabled).await;
    }
    assert_eq!(test.bed.count_calls("hub.identity.get"), reads, "the registry's quota is the apps'");
    assert_eq!(test.bed.mapping("a-000002").await.status(), MappingStatus::Assigned);
    test.stop().await;
}

#[apply(simulated!)]
async fn bulk_disabling_in_a_cut_over_outlasts_the_budget_of_the_registry() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 20).await;
    test.bed.berth(&format!("evacuate {A} --to {B} --reason test")).await;
    for id in ids("a-", 20) {
        test.bed.within(10, async || test.bed.enrolled_hub(&id).await == B).await;
    }
    let item = |id| json!({ "id": id, "importMode": "update", "status": "disabled" });
    assert_eq!(call(&test.app, "POST /devices", ids("a-", 20).map(item).collect()).await.0, 200);
    for id in ids("a-", 20) {
        test.bed.soon(1, async || test.bed.mapping(&id).await.status() == MappingStatus::Disabled).await;
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn mapping_follows_both_changes_while_dps_hangs() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", A, 1).await;
    test.hang_dps().await;
    for (status, stored) in [("disabled", MappingStatus::Disabled), ("enabled", MappingStatus::Assigned)] {
        assert_eq!(set_status(&test.app, status).await.0, 200);
        test.await_stored(ID, stored).await;
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn disabling_that_is_stored_during_an_enabling_is_corrected() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", A, 1).await;
    test.bed.run(Command::Latency { operation: "hub.identity.put".to_owned(), ms: 1_000 }).await;
    let hold = test.bed.clock.hold();
    let store = async {
        // The gateway should have made its lookup by then. If it has not, it corrects the mapping before it answers.
        tokio::time::sleep(Duration::from_millis(300)).await;
        test.bed.berth(&format!("device assign {ID} --status disabled --mapping-only")).await;
        drop(hold);
    };
    let ((status, _), ()) = tokio::join!(set_status(&test.app, "enabled"), store);
    assert_eq!(status, 200);
    test.await_stored(ID, MappingStatus::Assigned).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn deletion_after_the_restoration_closes_the_old_identity_at_an_offline_hub() {
    let test = GatewayTest::start().await;
    let bed = &test.bed;
    test.add_connected("a-", A, 1).await;
    bed.lose_first_hub("").await;
    bed.arrive(&[ID.to_owned()]).await;
    bed.set_outage(A, false).await;
    bed.await_twin(ID, "RESTORED").await;
    bed.berth("migrate complete 1").await;
    bed.within(5, async || bed.mapping(ID).await.r#move.is_none()).await;

    let reads = bed.count_calls("dps.");
    test.app.delete_identity(&device(ID), &IfMatch::Any).await.unwrap();
    wait_until("the leader checks it", async || bed.count_calls("dps.") > reads).await;
    bed.within(2, async || bed.admitting_hubs(ID).is_empty()).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn confirmed_member_is_disabled_and_deleted_while_its_source_is_down() {
    let test = after_handover("").await;
    test.bed.set_outage(A, true).await;
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    test.app.delete_identity(&device(ID), &IfMatch::Any).await.unwrap();
    assert!(test.bed.azure.identities(B).is_empty());
    test.stop().await;
}

#[apply(simulated!)]
async fn disabling_reaches_the_source_if_dps_need_not_have_removed_the_identity() {
    let test = after_handover("--accept TWIN_NOT_CARRIED").await;
    create_at(&test, A, ID).await;
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    assert_eq!(test.bed.admitting_hubs(ID), [""; 0]);
    test.stop().await;
}

#[apply(simulated!)]
async fn disabling_in_a_rollback_names_a_source_that_is_down() {
    let test = after_handover("").await;
    test.bed.berth("migrate rollback 1").await;
    test.bed.set_outage(A, true).await;
    let (status, body) = set_status(&test.app, "disabled").await;
    assert!(status == 503 && body.contains(A), "{status} {body}");
    test.stop().await;
}
