//! The calls that the check of each member adds to a healthy handover.

use berth_emulator::Clock;
use berth_sim::{apply, simulated};

use crate::bed::AzureBed;
use crate::bed::helpers::{A, B};

const DEVICES: u32 = 200;
const OPERATIONS: [&str; 4] = ["dps.", "hub.twin.get", "hub.query", "hub.identity"];

/// Berth's share of an S1 hub's queries, which it spends on polls for as long as a handover runs.
const POLLS_PER_MINUTE: f64 = 12.0;

/// Counts the calls of each operation until all members are redirected, and the minutes that this takes.
async fn count_calls(flags: &str) -> ([u64; 4], f64) {
    let bed = AzureBed::with_individuals(DEVICES).await;
    bed.berth(&format!("migrate create --from {A} --to {B} {flags}")).await;
    bed.berth("migrate stage 1").await;
    bed.berth("migrate start 1").await;
    let before = OPERATIONS.map(|operation| bed.count_calls(operation));
    let started = bed.clock.now().micros();
    bed.await_instructed(DEVICES.into()).await;
    bed.within(10, async || bed.enrolled_hub("unit-000199").await == B).await;
    let counts = std::array::from_fn(|at| bed.count_calls(OPERATIONS[at]) - before[at]);
    let minutes = (bed.clock.now().micros() - started) as f64 / 60e6;
    bed.stop().await;
    (counts, minutes)
}

#[apply(simulated!)]
async fn healthy_handover_reads_one_more_twin_at_each_hub() {
    let all = berth_core::risk::RiskKinds::ALL;
    let ([dps, twins, queries, identities], unchecked_minutes) =
        count_calls(&format!("--accept {all}")).await;
    let (checked, minutes) = count_calls("").await;
    let queries = queries + ((minutes - unchecked_minutes) * POLLS_PER_MINUTE).ceil() as u64;
    let devices = u64::from(DEVICES);
    // The batches and the polls depend on timing.
    let limits = [dps + devices / 4, twins + 2 * devices, queries + devices / 100, identities + devices / 20];
    assert!(
        checked.iter().zip(limits).all(|(count, limit)| *count <= limit),
        "{checked:?} exceeds {limits:?}"
    );
    println!("{checked:?}, and without the checks {:?}", [dps, twins, queries, identities]);
}
