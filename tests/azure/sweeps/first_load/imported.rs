//! An operator's sweep of one scope gives imported devices their scope from its pages.

use berth_sim::{apply, simulated};

use super::*;
use crate::bed::ids;

/// Imports devices on the first hub, with a label and without a scope.
async fn import(bed: &AzureBed, count: u32) {
    let rows = Vec::from_iter(ids("d-", count).map(|id| format!("{id},{},ring=1", HUBS[0])));
    let file = bed.dir.path().join("devices.csv");
    std::fs::write(&file, format!("device_id,hub,labels\n{}\n", rows.join("\n"))).unwrap();
    bed.berth(&format!("import {}", file.display())).await;
}

async fn imported(count: u32) -> AzureBed {
    let bed = individuals(count).await;
    import(&bed, count).await;
    bed
}

async fn sweep_scope(bed: &AzureBed) -> (v1::Sweep, u64) {
    sweep_with(bed, v1::StartSweepRequest { scope: SCOPE.to_owned(), ..Default::default() }).await
}

async fn delete_first_registration(bed: &AzureBed) {
    bed.dps.delete_registration(&RegistrationId::new(FIRST_ID).unwrap(), &IfMatch::Any).await.unwrap();
}

#[apply(simulated!)]
async fn pages_set_only_the_scope_and_the_registration_id() {
    let bed = imported(DEVICES).await;
    let before = bed.mapping(FIRST).await;
    let (sweep, calls) = sweep_scope(&bed).await;
    assert_eq!((sweep.repaired, sweep.verified), (u64::from(DEVICES), 0));
    assert!(calls <= 50, "{calls} calls");
    let after = bed.mapping(FIRST).await;
    assert_eq!((after.scope.as_str(), after.registration_id.as_str()), (SCOPE, FIRST_ID));
    assert_eq!((after.hub, after.epoch, after.labels), (before.hub, before.epoch, before.labels));
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_counts_the_changed_hubs_apart_from_the_scopes() {
    for filter in [String::new(), format!("--scope {SCOPE}")] {
        let bed = imported(FEW).await;
        let file = bed.dir.path().join("stale.csv");
        std::fs::write(&file, format!("device_id,hub\nd-{FEW:06},{}\n", HUBS[1])).unwrap();
        seed(&bed, FEW, 1).await;
        bed.berth(&format!("import {}", file.display())).await;
        let output = bed.berth(&format!("reconcile sweep --watch {filter}")).await;
        let expected = format!("{} mappings updated to match Azure (1 with another hub)", FEW + 1);
        assert!(output.contains(&expected), "{output}");
        assert!(bed.berth("reconcile sweep --status --json").await.contains(r#""hubs_changed": 1,"#));
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn plain_sweep_asks_dps_and_gives_an_unused_enrollment_no_scope() {
    let bed = imported(FEW).await;
    delete_first_registration(&bed).await;
    assert_eq!(sweep(&bed).await.0.repaired, u64::from(FEW - 1));
    assert_eq!(bed.mapping(FIRST).await.scope, "");
    bed.stop().await;
}

#[apply(simulated!)]
async fn plain_sweep_uses_pages_at_a_hub_that_two_scopes_link() {
    let bed = imported(FEW).await;
    bed.add_second_scope().await;
    let (sweep, _) = sweep(&bed).await;
    assert_eq!((sweep.repaired, sweep.verified), (u64::from(FEW), 0));
    bed.stop().await;
}

#[apply(simulated!)]
async fn group_gets_its_scope_from_pages() {
    let bed = group(FEW).await;
    import(&bed, FEW).await;
    let (sweep, _) = sweep(&bed).await;
    assert_eq!((sweep.repaired, sweep.verified), (u64::from(FEW), 0));
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_about_a_moved_device() {
    let bed = imported(FEW).await;
    move_first(&bed, HUBS[1]).await;
    sweep_scope(&bed).await;
    assert_dps_decided(&bed, HUBS[1]).await;
    assert!(bed.drift().await.is_empty());
    bed.stop().await;
}

#[apply(simulated!)]
async fn revoked_device_gets_its_scope_and_is_disabled() {
    let bed = imported(FEW).await;
    disable_first_identity(&bed, "stolen").await;
    sweep_scope(&bed).await;
    let mapping = bed.mapping(FIRST).await;
    assert_eq!((mapping.scope.as_str(), mapping.status()), (SCOPE, MappingStatus::Disabled));
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_without_enrollment_gets_no_scope() {
    let bed = individuals(1).await;
    copy_identity(&bed, "d-000001", HUBS[0]).await;
    import(&bed, 2).await;
    sweep_scope(&bed).await;
    assert_eq!(bed.mapping("d-000001").await.scope, "");
    bed.stop().await;
}

#[apply(simulated!)]
async fn unused_enrollment_gives_no_scope_if_it_is_disabled() {
    let bed = imported(FEW).await;
    delete_first_registration(&bed).await;
    let disabled = Some(ProvisioningStatus::Disabled);
    edit_first_enrollment(&bed, |enrollment| enrollment.provisioning_status = disabled).await;
    sweep_scope(&bed).await;
    assert_eq!(bed.mapping(FIRST).await.scope, "");
    bed.stop().await;
}

#[apply(simulated!)]
async fn unused_enrollment_gives_no_scope_to_a_device_on_two_hubs() {
    let bed = imported(FEW).await;
    delete_first_registration(&bed).await;
    copy_identity(&bed, FIRST, HUBS[1]).await;
    sweep_scope(&bed).await;
    assert_eq!(bed.mapping(FIRST).await.scope, "");
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_if_a_linked_hub_is_not_listed() {
    let bed = imported(FEW).await;
    delete_first_registration(&bed).await;
    bed.berth(&format!("hub update {} --state offline", HUBS[1])).await;
    assert_eq!(sweep_scope(&bed).await.0.repaired, u64::from(FEW - 1));
    assert_eq!(bed.mapping(FIRST).await.scope, "");
    bed.stop().await;
}

#[apply(simulated!)]
async fn unused_enrollment_gives_no_scope_to_a_member() {
    let bed = imported(FEW).await;
    delete_first_registration(&bed).await;
    bed.berth(&format!("migrate create {FIRST} --to {}", HUBS[1])).await;
    sweep_scope(&bed).await;
    assert_eq!(bed.mapping(FIRST).await.scope, "");
    bed.stop().await;
}

#[apply(simulated!)]
async fn unused_enrollment_gives_no_scope_in_a_periodic_sweep() {
    let bed = imported(2).await;
    delete_first_registration(&bed).await;
    let bed = bed.with_scheduled_sweeps().await;
    let completed = async {
        loop {
            match bed.client.sweep().await.unwrap().sweep {
                Some(sweep) if sweep.state() != SweepState::Running => return,
                Some(_) => bed.clock.advance(Duration::from_millis(100)),
                None => bed.clock.advance(Duration::from_secs(30)),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(SWEEP_TIMEOUT, completed).await.expect("the sweep ends");
    assert_eq!(bed.mapping(FIRST).await.scope, "");
    bed.stop().await;
}
