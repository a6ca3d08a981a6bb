//! A move that empties and closes a hub finds the devices that are enrolled there, and still in their boxes.

use berth_azure::{IfMatch, dps};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, printed_commands};
use crate::bed::{AzureBed, ids};

const BOXED: &str = "boxed";

/// Empties the first hub, and returns the advice for the boxed device.
pub async fn empty_hub(command: &str) -> (AzureBed, String) {
    let bed = AzureBed::with_individuals(1).await;
    let mut enrollment =
        dps::IndividualEnrollment::new(BOXED.parse().unwrap(), dps::Attestation::symmetric_made_by_dps());
    enrollment.iot_hubs = Some(vec![A.parse().unwrap()]);
    bed.dps.put_enrollment(&enrollment, &IfMatch::Absent).await.unwrap();
    bed.berth(command).await;
    let status = bed.await_status("(affects `boxed`)").await;
    let advice =
        printed_commands(status.lines().find(|line| line.contains("`boxed`")).unwrap())[0].to_owned();
    (bed, advice)
}

pub async fn assert_redirected(bed: AzureBed) {
    bed.within(5, async || bed.enrolled_hub(BOXED).await == B).await;
    bed.pass_minutes(16, 60).await;
    bed.within(5, async || bed.json("migrate status 2").await["phase"] == "COMPLETED").await;
    assert!(!bed.berth("migrate status 1").await.contains("`boxed`"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn handover_prints_a_handover() {
    let (bed, advice) =
        empty_hub(&format!("migrate create --from {A} --to {B} --cordon-source --automatic")).await;
    assert_eq!(advice, format!("migrate run --from {A} --to {B} --automatic"));
    assert!(bed.berth("migrate status 1").await.contains("once the members have left"));
    let members = Vec::from_iter(ids("unit-", 1));
    bed.place_all(&members, B).await;
    bed.within(5, async || bed.are_at(&members, Some(B))).await;
    bed.berth(&advice.replace(" run ", " create ")).await;
    assert_redirected(bed).await;
}

#[apply(simulated!)]
async fn balance_prints_a_move_of_its_mode() {
    let (bed, advice) = empty_hub(&format!("balance --empty {A} --create --cut-over --automatic")).await;
    assert_eq!(advice, format!("migrate run --from {A} --to {B} --cut-over --automatic"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn straggler_is_no_further_device() {
    let (bed, _) =
        empty_hub(&format!("migrate create --from {A} --to {B} --cordon-source --automatic")).await;
    bed.await_instructed(1).await;
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.within(5, async || bed.json("migrate status 1").await["phase"] == "COMPLETED").await;
    let status = bed.berth("migrate status 1").await;
    assert!(status.contains("(affects `boxed`)"), "{status}");
    bed.stop().await;
}
