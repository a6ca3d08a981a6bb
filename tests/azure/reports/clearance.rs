//! Berth takes a hub away only after it has read the hubs.

use berth_azure::IfMatch;
use berth_azure::hub::DeviceStatus;
use berth_emulator::Command;
use berth_proto::v1::{MappingStatus, ReportFinding};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, SCOPE, device};

const ID: &str = "unit-000000";

async fn is_retired(bed: &AzureBed) -> bool {
    bed.mapping(ID).await.status() == MappingStatus::Unassigned
}

async fn with_deleted_identity() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.delete_identities(&units(1), A).await;
    bed
}

/// Gives the device an identity at the second hub, which it uses before it goes to sleep.
async fn carry(bed: &AzureBed) {
    bed.create_identities(&units(1), B).await;
    bed.pass_minutes(1, 30).await;
    bed.connect(ID, B).await;
    bed.run(Command::Disconnect { hub: B.to_owned(), device: ID.to_owned() }).await;
}

#[apply(simulated!)]
async fn event_does_not_retire_a_sleeper_that_has_used_another_hub() {
    let bed = with_deleted_identity().await;
    carry(&bed).await;
    bed.hint(ID).await;
    bed.pass_minutes(2, 2).await;
    assert!(!is_retired(&bed).await);
    assert_eq!(bed.hint(ID).await.finding(), ReportFinding::Drift);
    assert_eq!(bed.report_not_found(ID).await.finding(), ReportFinding::NotVerified);
    bed.stop().await;
}

#[apply(simulated!)]
async fn event_retires_a_device_once_its_other_identity_is_deleted() {
    let bed = with_deleted_identity().await;
    carry(&bed).await;
    bed.hint(ID).await;
    bed.pass_minutes(1, 2).await;
    bed.delete_identities(&units(1), B).await;
    bed.hint(ID).await;
    bed.soon(1, async || is_retired(&bed).await).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn outage_of_another_hub_stops_no_retirement_of_a_device_with_a_record() {
    let bed = with_deleted_identity().await;
    bed.set_outage(B, true).await;
    bed.hint(ID).await;
    bed.soon(1, async || is_retired(&bed).await).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn outage_of_an_unlinked_hub_postpones_the_event_of_a_device_without_a_record() {
    let bed = with_deleted_identity().await;
    bed.berth(&format!("scope update {SCOPE} --linked-hub {A} --accept LINKS_REMOVED")).await;
    bed.delete_record(ID).await;
    bed.set_outage(B, true).await;
    bed.hint(ID).await;
    bed.pass_minutes(1, 2).await;
    let response = bed.hint(ID).await;
    assert_eq!(response.finding(), ReportFinding::NotVerified);
    assert!(response.problem.contains(B), "{}", response.problem);
    assert!(!is_retired(&bed).await);

    bed.set_outage(B, false).await;
    bed.soon(5, async || is_retired(&bed).await).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_reads_no_twin_at_the_hubs_that_it_has_listed() {
    const DELETED: u32 = 20;
    let bed = AzureBed::with_individuals(10 * DELETED).await;
    bed.delete_identities(&units(DELETED), A).await;
    bed.pass_query_lag();
    let before = bed.count_calls("hub.twin.get");
    bed.finish_sweep().await;
    assert!(is_retired(&bed).await);
    // The second reading of the mapped hub is a twin read, and so is a probe.
    let reads = bed.count_calls("hub.twin.get") - before;
    assert!(reads < 2 * u64::from(DELETED), "{reads}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_keeps_the_import_of_a_carried_device_beside_its_leftover() {
    let bed = AzureBed::with_individuals(1).await;
    carry(&bed).await;
    let list = bed.dir.path().join("devices.csv");
    std::fs::write(&list, format!("device_id,hub\n{ID},{B}\n")).unwrap();
    bed.berth(&format!("import {} --accept HUB_REPLACED", list.display())).await;
    bed.finish_sweep().await;
    assert!(bed.are_at(&units(1), Some(B)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn lookup_finds_a_restored_identity_while_dps_is_down() {
    let bed = with_deleted_identity().await;
    bed.finish_sweep().await;
    assert!(is_retired(&bed).await);
    bed.set_outage(DPS, true).await;
    bed.create_identities(&units(1), A).await;
    bed.pass_minutes(1, 30).await;
    assert!(bed.berth(&format!("lookup {ID}")).await.contains(A));
    bed.stop().await;
}

#[apply(simulated!)]
async fn disabled_copy_prevents_no_retirement() {
    let bed = with_deleted_identity().await;
    carry(&bed).await;
    let mut copy = bed.hubs[B].identity(&device(ID)).await.unwrap();
    copy.status = Some(DeviceStatus::Disabled);
    bed.hubs[B].put_identity(&copy, &IfMatch::Any).await.unwrap();
    bed.hint(ID).await;
    bed.soon(1, async || is_retired(&bed).await).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn report_corrects_an_import_whose_hub_refuses_the_nodes_key() {
    let bed = AzureBed::with_individuals(1).await;
    let list = bed.dir.path().join("devices.csv");
    std::fs::write(&list, format!("device_id,hub\n{ID},{B}\n")).unwrap();
    bed.berth(&format!("import {} --accept HUB_REPLACED", list.display())).await;
    let fault = serde_json::json!({ "operation": "hub", "host": B, "status": 401, "count": 9_999 });
    bed.run(Command::FailNext { fault: serde_json::from_value(fault).unwrap() }).await;
    bed.report_not_found(ID).await;
    assert!(bed.are_at(&units(1), Some(A)));
    bed.stop().await;
}
