//! Retired devices fill a hub, and the printed command frees their seats.

use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::helpers::{A, printed_commands, units};
use crate::bed::{AzureBed, DPS};
use crate::status::reachability::await_conditions;

/// Returns a full hub of ten devices, of which six have lost their identities.
async fn full_hub(deletes_records: bool) -> AzureBed {
    let bed = AzureBed::with_individuals(10).await;
    bed.berth(&format!("hub update {A} --hard 10")).await;
    bed.delete_identities(&units(6), A).await;
    for id in units(if deletes_records { 6 } else { 0 }) {
        bed.delete_record(&id).await;
    }
    bed.finish_sweep().await;
    bed
}

/// Waits until `PLACE_FULL` has the count, and returns its fix.
async fn fix(bed: &AzureBed) -> String {
    let found = eventually(|| async {
        let status = bed.json("status").await;
        let full = status["conditions"].as_array()?.iter().find(|found| found["kind"] == "PLACE_FULL")?;
        full["problem"]
            .as_str()?
            .contains("6 retired devices")
            .then(|| full["fix"].as_str())?
            .map(str::to_owned)
    });
    found.await.expect("no count")
}

#[apply(simulated!)]
async fn full_hub_names_its_retired_devices_and_their_removal() {
    let bed = full_hub(true).await;
    bed.pass_minutes(1, 5).await;
    // The count can appear before DPS has answered for the sample, and only the sample allows the advice.
    let advice = eventually(|| async { Some(fix(&bed).await).filter(|fix| fix.contains("remove")) });
    let fix = advice.await.expect("no advice to remove devices");
    let command = printed_commands(&fix)[0];
    assert_eq!(command, format!("device remove --hub {A} --retired-for 90d --dry-run"));
    assert!(bed.berth(command).await.contains("No devices match"));
    let capacity = bed.json("capacity").await;
    assert_eq!([&capacity["stamps"][0]["retired"], &capacity["hubs"][1]["retired"]], [6, 0]);

    bed.berth("device remove unit-000000").await;
    bed.pass_minutes(1, 5).await;
    assert_eq!(bed.json("capacity").await["hubs"][0]["retired"], 5);
    bed.stop().await;
}

#[apply(simulated!)]
async fn emptied_hub_gets_no_advice_to_remove_devices() {
    let bed = full_hub(false).await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "HUB_EMPTIED", &[A]).await;
    assert!(!fix(&bed).await.contains("remove"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_that_may_be_emptied_gets_no_such_advice_while_dps_is_down() {
    let bed = full_hub(false).await;
    bed.set_outage(DPS, true).await;
    let bed = bed.restart().await;
    bed.pass_minutes(1, 5).await;
    assert!(!fix(&bed).await.contains("remove"));
    bed.stop().await;
}
