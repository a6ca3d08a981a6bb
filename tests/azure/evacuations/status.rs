//! The status of an evacuation and of its members.

use berth_emulator::Command;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::AzureBed;
use crate::bed::helpers::{A, B, fleet_size};
use crate::moves::groups::pointing::assert_ends_with_command;
use crate::status::reachability::{ID, assert_diagnosis};

#[apply(simulated!)]
async fn repeated_evacuation_watches_the_first() {
    let bed = AzureBed::with_group(1).await;
    bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    let evacuate = format!("evacuate {A} --to {B} --reason test");
    bed.berth(&evacuate).await;
    bed.within(2, async || bed.first_migration().await.unreachable == 1).await;
    let repeat = format!("{evacuate} --source-lost --watch");
    let arrive = async {
        let is_watching =
            || async { std::fs::read_to_string(bed.dir.path().join("terminal")).ok()?.find("Evacuating") };
        eventually(is_watching).await.unwrap();
        bed.point_at(B).await;
        bed.within(30, async || bed.first_migration().await.unreachable == 0).await;
    };
    let (output, ()) = tokio::join!(bed.berth(&repeat), arrive);
    assert!(output.contains("1 of 1 confirmed") && !output.contains("0 of 0"), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn repeated_evacuation_warns_only_of_another_nudge() {
    let bed = AzureBed::with_individuals(1).await;
    let evacuate =
        async |nudge| bed.berth(&format!("evacuate {A} --to {B} --reason test --nudge {nudge}")).await;
    evacuate("first").await;
    bed.within(2, async || bed.first_migration().await.unreachable == 1).await;
    assert!(!evacuate("first").await.contains("does not apply"));
    assert!(evacuate("second").await.contains("does not apply"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_names_the_blocker_of_an_evacuated_device() {
    let bed = AzureBed::with_group(2).await;
    bed.berth(&format!("evacuate {A} --to {B} --reason test")).await;
    assert_diagnosis(&bed, "SWITCHED", "enrollment-group update").await;
    let lookup = bed.berth(&format!("lookup {ID}")).await;
    assert!(lookup.contains("switched, not yet registered"), "{lookup}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn evacuation_from_a_lost_hub_has_few_warnings_and_one_blocker() {
    let bed = AzureBed::with_group(fleet_size()).await;
    bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    let output = bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason test")).await;
    assert!(output.matches("warning:").count() <= 4, "{output}");
    assert_ends_with_command(&output, B);
    bed.within(1, async || bed.berth("migrate status 1").await.starts_with("blocked")).await;
    assert_ends_with_command(&bed.berth("migrate status 1").await, B);
    bed.point_at(B).await;
    bed.within(3, async || bed.json("migrate status 1").await["blocker"].is_null()).await;
    bed.stop().await;
}
