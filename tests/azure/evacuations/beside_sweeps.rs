//! An evacuation keeps its pace beside sweeps, and accounts for unknown devices.

use berth_emulator::Command;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, fleet_size};
use crate::bed::{AzureBed, SCOPE};

async fn lose_hub(bed: &AzureBed) {
    bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    bed.berth(&format!("hub offline {A}")).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
}

#[apply(simulated!)]
async fn printed_command_frees_the_unknown_devices() {
    let count = fleet_size() / 20;
    let bed = AzureBed::with_unknown_group(count + 15).await;
    bed.assign("unit-", A, count).await;
    bed.seed("single-", A, 5).await;
    bed.point_at(B).await;
    lose_hub(&bed).await;
    let status = async || bed.berth("migrate status 1").await;
    bed.within(10, async || status().await.contains("affects 20 devices")).await;
    let text = status().await;
    let command = text.split('`').find_map(|part| part.strip_prefix("berth evacuate")).unwrap();
    bed.berth(&format!("evacuate {}", command.split(" --endpoints").next().unwrap())).await;
    bed.within(60, async || bed.azure.identities(B).len() == count as usize + 15).await;
    bed.within(10, async || {
        bed.azure.assignments(SCOPE).iter().all(|record| record.hub.as_deref() != Some(A))
    })
    .await;
    assert!(!status().await.contains("berth evacuate"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_leaves_an_evacuation_its_pace() {
    let bed = AzureBed::with_individuals(fleet_size().max(2_000)).await;
    lose_hub(&bed).await;
    let pace = async || {
        let work =
            || bed.count_calls("dps.enrollment.attestation") + bed.count_calls("dps.registration.delete");
        let before = work();
        bed.pass_minutes(2, 1).await;
        (work() - before) as f64
    };
    bed.within(10, async || {
        bed.first_migration().await.unreachable > 0
            && !bed.berth("migrate status 1").await.contains("still listing")
    })
    .await;
    let alone = pace().await;
    bed.berth("reconcile sweep").await;
    let ratio = pace().await / alone;
    println!("evacuation beside a sweep: {ratio:.2} of {alone}");
    assert!(ratio >= 0.8, "{ratio}");
    bed.stop().await;
}
