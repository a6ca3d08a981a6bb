//! Berth says what it could not read in Azure.

use berth_emulator::Command;
use berth_proto::v1;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, fail};

const GAP: &str = "the last sweep could not";
const PLAN: &str = "migrate plan --from hub-a --to hub-b";

async fn assert_warns(bed: &AzureBed, text: &str, is_expected: bool) {
    for line in ["status", "status --json", "reconcile drift", "reconcile drift --json"] {
        let output = bed.berth(line).await;
        assert_eq!(output.contains(text), is_expected, "{line}: {output}");
    }
}

async fn with_refused_hubs() -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    bed.run(fail("hub.query", 401, None, 1_000)).await;
    bed.finish_sweep().await;
    bed
}

async fn sweep_rows(bed: &AzureBed, status: &str) -> v1::Sweep {
    let rows = format!(r#"[{{"deviceId": "unit-000000", "status": "{status}"}}]"#);
    bed.run(fail("hub.query", 200, Some(&rows), 1)).await;
    bed.berth(&format!("reconcile sweep --hub {A}")).await;
    bed.await_sweep().await
}

#[apply(simulated!)]
async fn refused_hub_is_named_until_a_sweep_reads_it() {
    let bed = with_refused_hubs().await;
    bed.run(Command::ClearFaults).await;
    bed.berth(&format!("reconcile sweep --hub {B}")).await;
    bed.await_sweep().await;
    assert_warns(&bed, &format!("{GAP} compare hub {A}"), true).await;
    assert_warns(&bed, &format!("{GAP} compare hub {B}"), false).await;
    bed.finish_sweep().await;
    assert_warns(&bed, GAP, false).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn offline_hub_is_not_named() {
    let bed = with_refused_hubs().await;
    bed.berth(&format!("hub offline {B}")).await;
    assert_warns(&bed, &format!("{GAP} compare hub {B}"), false).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_without_a_credential_is_not_named() {
    let bed = AzureBed::with_individuals(2).await.without_hub_credentials().await;
    bed.decommission("unit-000000", A).await;
    bed.finish_sweep().await;
    assert_warns(&bed, GAP, false).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn refused_check_is_named_although_the_listing_works() {
    let bed = AzureBed::with_individuals(2).await;
    bed.delete_identities(&["unit-000000".to_owned()], A).await;
    bed.run(fail("hub.identity", 401, None, 1_000)).await;
    bed.run(fail("hub.twin", 401, None, 1_000)).await;
    bed.finish_sweep().await;
    assert_warns(&bed, GAP, true).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn malformed_rows_are_counted() {
    let bed = AzureBed::with_individuals(1).await;
    sweep_rows(&bed, "paused").await;
    assert_warns(&bed, &format!("{GAP} parse 1 row of hub {A}"), true).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn status_is_parsed_in_any_case() {
    let bed = AzureBed::with_individuals(1).await;
    let sweep = sweep_rows(&bed, "Enabled").await;
    assert_eq!((sweep.rows, sweep.odd_rows), (1, 0));
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_reads_the_keys_once_and_warns_of_a_refusal() {
    let bed = AzureBed::with_individuals(3).await;
    for (status, is_refusal) in [(403, true), (503, false)] {
        bed.pass_minutes(1, 30).await;
        bed.run(fail("dps.enrollment.attestation", status, None, 1)).await;
        let plan = bed.berth(PLAN).await;
        assert_eq!(plan.contains("DPS refuses to read"), is_refusal, "{plan}");
    }
    assert_eq!(bed.count_calls("dps.enrollment.attestation"), 2);
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_of_a_group_reads_no_keys() {
    let bed = AzureBed::with_group(2).await;
    bed.berth(PLAN).await;
    assert_eq!(bed.count_calls("dps.enrollment.attestation"), 0);
    bed.stop().await;
}
