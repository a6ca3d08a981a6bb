//! The calls that the check of each member adds to a healthy handover.

use crate::bed::AzureBed;
use crate::bed::helpers::{A, B};

const DEVICES: u32 = 200;
const OPERATIONS: [&str; 4] = ["dps.", "hub.twin.get", "hub.query", "hub.identity"];

/// Counts the calls of each operation until all members are redirected.
async fn count_calls(flags: &str) -> [u64; 4] {
    let bed = AzureBed::with_individuals(DEVICES).await;
    bed.berth(&format!("migrate create --from {A} --to {B} {flags}")).await;
    bed.berth("migrate stage 1").await;
    bed.berth("migrate start 1").await;
    let before = OPERATIONS.map(|operation| bed.count_calls(operation));
    bed.await_instructed(DEVICES.into()).await;
    bed.within(10, async || bed.enrolled_hub("unit-000199").await == B).await;
    let counts = std::array::from_fn(|at| bed.count_calls(OPERATIONS[at]) - before[at]);
    bed.stop().await;
    counts
}

#[tokio::test]
async fn healthy_handover_reads_one_more_twin_at_each_hub() {
    let all = berth_core::risk::RiskKinds::ALL;
    let [dps, twins, queries, identities] = count_calls(&format!("--accept {all}")).await;
    let checked = count_calls("").await;
    let devices = u64::from(DEVICES);
    // The batches and the polls depend on timing.
    let limits = [dps + devices / 4, twins + 2 * devices, queries + devices / 100, identities + devices / 20];
    assert!(
        checked.iter().zip(limits).all(|(count, limit)| *count <= limit),
        "{checked:?} exceeds {limits:?}"
    );
    println!("{checked:?}, and without the checks {:?}", [dps, twins, queries, identities]);
}
