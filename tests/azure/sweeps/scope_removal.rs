//! An operator can take the scope from a device without DPS that an import has given one.

use berth_azure::{IfMatch, dps};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, printed_commands};
use crate::bed::{AzureBed, SCOPE, ids};

const TILL: &str = "till-000000";
const ADOPT_ALL: &str = "reconcile resolve --class orphan --adopt";

async fn import_till(bed: &AzureBed) {
    bed.create_identities(&[TILL.to_owned()], A).await;
    let path = bed.dir.path().join("ids.txt");
    std::fs::write(&path, TILL).unwrap();
    bed.berth(&format!("import {} --hub {A} --scope {SCOPE}", path.display())).await;
    bed.finish_sweep().await;
    assert_eq!(bed.mapping(TILL).await.scope, SCOPE);
}

#[apply(simulated!)]
async fn adoption_removes_the_scope_and_undo_restores_it() {
    let bed = AzureBed::with_individuals(2).await;
    import_till(&bed).await;
    bed.berth(&format!("{ADOPT_ALL} --actor anna")).await;
    bed.finish_sweep().await;
    assert!(bed.berth("reconcile drift").await.contains("No drift"));
    let mapping = bed.mapping(TILL).await;
    assert_eq!((mapping.scope.as_str(), mapping.hub.as_str()), ("", A));
    bed.berth(&format!("undo --from {} --by anna --yes", mapping.revision)).await;
    assert_eq!(bed.mapping(TILL).await.scope, SCOPE);
    bed.stop().await;
}

#[apply(simulated!)]
async fn scope_with_a_group_needs_the_device_id() {
    let bed = AzureBed::with_group(2).await;
    import_till(&bed).await;
    let (_, output) = bed.try_berth(ADOPT_ALL).await;
    assert_eq!(bed.mapping(TILL).await.scope, SCOPE);
    bed.berth(printed_commands(&output)[0]).await;
    assert_eq!(bed.mapping(TILL).await.scope, "");
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_has_since_been_enrolled_keeps_its_scope() {
    let bed = AzureBed::with_individuals(2).await;
    import_till(&bed).await;
    let enrollment =
        dps::IndividualEnrollment::new(TILL.parse().unwrap(), dps::Attestation::symmetric_made_by_dps());
    bed.dps.put_enrollment(&enrollment, &IfMatch::Absent).await.unwrap();
    assert_eq!(bed.try_berth(ADOPT_ALL).await.0, 1);
    assert_eq!(bed.mapping(TILL).await.scope, SCOPE);
    bed.stop().await;
}

#[apply(simulated!)]
async fn handover_follows_a_device_that_does_not_use_its_enrollment() {
    let bed = AzureBed::with_individuals(1).await;
    let devices = Vec::from_iter(ids("unit-", 1));
    bed.delete_record(&devices[0]).await;
    bed.create_identities(&devices, B).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic --accept TWIN_NOT_CARRIED")).await;
    bed.await_instructed(1).await;
    bed.pass_minutes(1, 5).await;
    assert_eq!(bed.mapping(&devices[0]).await.hub, A);
    bed.connect(&devices[0], B).await;
    bed.within(5, async || bed.are_at(&devices, Some(B))).await;
    bed.stop().await;
}
