//! Advice names the cause, and following it does no harm.

use berth_emulator::{Behaviour, Command};
use berth_sim::{apply, simulated};

use crate::bed::AzureBed;
use crate::bed::helpers::{A, B, units};

/// Imports three devices in capitals, and sweeps.
async fn assert_wrong_letter_case_gives_way(bed: AzureBed) {
    bed.assign("UNIT-", A, 3).await;
    let sweep = bed.finish_sweep().await;
    assert!(bed.are_at(&units(3), Some(A)));
    let drift = bed.berth("reconcile drift --output jsonl").await;
    assert_eq!((drift.matches("\"class\"").count(), drift.matches("MISSING").count()), (3, 3), "{drift}");
    assert_eq!(sweep.found.iter().map(|found| found.count).sum::<u64>(), 3, "{sweep:?}");
    for line in ["reconcile drift", "reconcile device UNIT-000000"] {
        let (_, output) = bed.try_berth(line).await;
        assert!(output.contains("`unit-000000`") && output.contains("keep the enrollment"), "{output}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn import_in_another_letter_case_gives_way_to_enrolled_devices() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 3).await;
    assert_wrong_letter_case_gives_way(bed).await;
}

#[apply(simulated!)]
async fn import_in_another_letter_case_gives_way_to_members_of_a_group() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    for id in units(3) {
        bed.register_by_group(&id).await;
    }
    assert_wrong_letter_case_gives_way(bed).await;
}

#[apply(simulated!)]
async fn check_names_the_other_letter_case_before_any_sweep() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 1).await;
    bed.assign("UNIT-", A, 1).await;
    for _ in 0..2 {
        let (_, output) = bed.try_berth("reconcile device UNIT-000000").await;
        assert!(output.contains("`unit-000000`") && output.contains("keep the enrollment"), "{output}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn rejected_nudge_shows_its_method_and_status() {
    let bed = AzureBed::with_individuals(1).await;
    bed.connect("unit-000000", A).await;
    bed.run(Command::Behave {
        device: "unit-000000".to_owned(),
        behaviour: Behaviour::Fails { status: 501 },
    })
    .await;
    bed.berth(&format!("migrate create unit-000000 --to {B} --nudge reprovison --automatic")).await;
    let expected = "because the device answered the method `reprovison` with status 501; check";
    bed.within(2, async || bed.try_berth("migrate members 1").await.1.contains(expected)).await;
}
