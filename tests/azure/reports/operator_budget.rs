//! An operator's command waits for Berth's budgets, instead of failing.

use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::AzureBed;
use crate::bed::helpers::{A, B, units};

const UNIT: &str = "unit-000000";

/// Runs a command that must succeed. The budgets stay empty until it says that it waits for them.
async fn run_without_budget(bed: &AzureBed, line: &str) -> String {
    let hold = bed.clock.hold();
    bed.spend_budgets(&Vec::from_iter(bed.node.directory().newest().topology().hubs()));
    let refill = async {
        let read = || std::fs::read_to_string(bed.dir.path().join("terminal")).unwrap_or_default();
        eventually(|| async { read().contains("Waiting for budget").then_some(()) }).await.unwrap();
        drop(hold);
        std::future::pending().await
    };
    tokio::select! {
        output = bed.berth(line) => output,
        output = refill => output,
    }
}

/// Starts with a device that is registered at the first hub, and mapped to the second.
async fn with_drift() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("device assign {UNIT} --hub {B} --mapping-only")).await;
    bed.finish_sweep().await;
    bed
}

#[apply(simulated!)]
async fn adoption_waits_for_budget() {
    let bed = with_drift().await;
    run_without_budget(&bed, &format!("reconcile resolve {UNIT} --adopt")).await;
    assert!(bed.are_at(&units(1), Some(A)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn enforcement_waits_for_budget() {
    let bed = with_drift().await;
    run_without_budget(&bed, &format!("reconcile resolve {UNIT} --enforce")).await;
    assert_eq!(bed.enrolled_hub(UNIT).await, B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn comparison_waits_for_budget() {
    let bed = AzureBed::with_individuals(1).await;
    let output = run_without_budget(&bed, &format!("reconcile device {UNIT}")).await;
    assert!(output.contains("confirmed"), "{output}");
    bed.stop().await;
}
