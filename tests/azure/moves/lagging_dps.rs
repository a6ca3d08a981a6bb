//! A hub shows a member connected to its target before DPS shows the registration.

use berth_emulator::Command;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS};

const UNIT: &str = "unit-000000";

fn count_reads(bed: &AzureBed) -> u64 {
    bed.count_calls("dps.registration.get") + bed.count_calls("dps.enrollment.get")
}

async fn set_lag(bed: &AzureBed, ms: u64) {
    bed.run(Command::Lie { service: DPS.to_owned(), ms }).await;
}

/// Starts with a member that has just had its turn, and now rests for over five minutes.
async fn with_resting_member() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(1).await;
    bed.pass_minutes(50, 300).await;
    let before = count_reads(&bed);
    while count_reads(&bed) == before {
        bed.pass_minutes(1, 30).await;
    }
    bed
}

/// Moves the device, and waits for the read of DPS that its connection causes.
async fn move_unseen(bed: &AzureBed) {
    set_lag(bed, 600_000).await;
    let before = count_reads(bed);
    bed.place_all(&[UNIT.to_owned()], B).await;
    bed.connect(UNIT, B).await;
    bed.within(2, async || count_reads(bed) > before).await;
    assert_eq!(bed.mapping(UNIT).await.hub, A);
}

#[apply(simulated!)]
async fn connected_member_is_read_again_after_the_lag() {
    let bed = with_resting_member().await;
    let _hold = bed.clock.hold();
    move_unseen(&bed).await;
    set_lag(&bed, 0).await;
    bed.within(1, async || bed.mapping(UNIT).await.hub == B).await;
}

#[apply(simulated!)]
async fn connected_member_is_read_again_only_once() {
    let bed = with_resting_member().await;
    let _hold = bed.clock.hold();
    let before = count_reads(&bed);
    move_unseen(&bed).await;
    bed.pass_minutes(2, 5).await;
    assert_eq!(count_reads(&bed) - before, 2, "{:?}", bed.azure.calls());
}
