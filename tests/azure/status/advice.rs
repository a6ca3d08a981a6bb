//! Advice names the cause, and following it does no harm.

use berth_emulator::{Behaviour, Command};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, SCOPE};

#[tokio::test]
async fn wrong_letter_case_is_fixed_by_removing_the_mapping() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 1).await;
    bed.berth(&format!("device assign UNIT-000000 --hub {A} --scope {SCOPE}")).await;
    bed.finish_sweep().await;
    for line in ["reconcile drift", "reconcile device UNIT-000000"] {
        let (_, output) = bed.try_berth(line).await;
        assert!(
            output.contains("`unit-000000`") && output.contains("berth device remove UNIT-000000"),
            "{output}"
        );
    }
    let (_, output) = bed.try_berth("reconcile device unit-000000").await;
    assert!(output.contains("`UNIT-000000`"), "{output}");

    bed.berth("device remove UNIT-000000").await;
    bed.finish_sweep().await;
    assert_eq!(bed.mapping("unit-000000").await.hub, A);
}

#[tokio::test]
async fn rejected_nudge_shows_its_method_and_status() {
    let bed = AzureBed::with_individuals(1).await;
    bed.connect("unit-000000", A).await;
    bed.run(Command::Behave {
        device: "unit-000000".to_owned(),
        behaviour: Behaviour::Fails { status: 501 },
    })
    .await;
    bed.berth(&format!("migrate create unit-000000 --to {B} --nudge reprovison --automatic")).await;
    let expected = "the method `reprovison` with status 501";
    bed.within(2, async || bed.try_berth("migrate members 1").await.1.contains(expected)).await;
}
