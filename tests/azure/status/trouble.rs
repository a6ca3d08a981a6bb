//! The status and the lists show what is wrong.

use berth_emulator::Command;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::AzureBed;
use crate::bed::helpers::{A, B};

/// The node collects its status once a second, and a jump does not count.
async fn status_with(bed: &AzureBed, text: &str) -> String {
    let status =
        eventually(|| async { Some(bed.berth("status").await).filter(|status| status.contains(text)) });
    status.await.expect(text)
}

#[apply(simulated!)]
async fn dead_hub_opens_the_status_and_is_marked_in_the_list() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    bed.pass_minutes(2, 5).await;
    let status = status_with(&bed, "WARNING: hub").await;
    assert!(status.lines().next().unwrap().ends_with("[HUB_DOWN]"), "{status}");
    assert!(status.lines().last().unwrap().contains("last log index"), "{status}");
    let list = bed.berth("hub list").await;
    assert!(list.lines().all(|row| row.contains(A) == row.contains("(down)")), "{list}");
    let hub = bed.json("hub list").await;
    assert!(hub["state"] == "ACTIVE" && hub["down"] == true, "{hub}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn blocked_move_is_marked_and_its_members_have_not_arrived() {
    let bed = AzureBed::with_group(2).await;
    bed.berth(&format!("evacuate {A} --to {B} --reason test")).await;
    bed.within(2, async || !bed.json("migrate status 1").await["blocker"].is_null()).await;
    let status = status_with(&bed, "(blocked)").await;
    assert!(status.split("Cluster ").next().unwrap().contains("migration 1 is blocked"), "{status}");
    assert!(bed.berth("migrate list").await.contains("(blocked)"));
    assert!(bed.json("migrate list").await["blocker"].is_object());
    for line in ["status", "migrate members 1", "migrate status 1 --verbose"] {
        let output = bed.berth(line).await;
        assert!(!output.to_lowercase().contains("arrived") && !output.contains("CUT_OVER"), "{output}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn empty_drift_list_is_no_result_until_the_leader_has_swept() {
    let bed = AzureBed::realistic().await;
    let (code, output) = bed.try_berth("reconcile drift --json").await;
    assert!(code == 4 && output.contains("has not swept"), "{output}");
    bed.finish_sweep().await;
    assert_eq!(bed.berth("reconcile drift --json").await, "[]\n");
    bed.stop().await;
}
