//! The leader follows the devices that have left a hub that is down. No app can report them.

use std::time::Duration;

use berth_emulator::Clock;

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, SCOPE};

const READS: &str = "dps.registration.get";

async fn with_dead_hub(departed: u32) -> AzureBed {
    let bed = AzureBed::with_individuals(200).await;
    bed.clock.advance(Duration::from_secs(90));
    bed.place_all(&units(departed), B).await;
    bed.set_outage(A, true).await;
    bed
}

#[tokio::test]
async fn departed_devices_are_followed_without_a_report() {
    let bed = with_dead_hub(150).await;
    let seconds = bed.soon(5, async || bed.are_at(&units(150), Some(B))).await;
    assert!(seconds < 150.0, "{seconds}");
    assert!(bed.are_at(&units(200)[150..], Some(A)));
    bed.stop().await;
}

#[tokio::test]
async fn outage_without_departures_costs_only_samples() {
    let bed = with_dead_hub(0).await;
    let before = bed.count_calls(READS);
    // The hub is down after a minute or two. Samples follow 0, 1, 3 and 7 minutes later.
    bed.pass_minutes(12, 5).await;
    assert_eq!(bed.count_calls(READS) - before, 4 * 20);
    bed.stop().await;
}

#[tokio::test]
async fn devices_that_leave_during_the_outage_are_followed() {
    let bed = with_dead_hub(100).await;
    bed.soon(5, async || bed.are_at(&units(100), Some(B))).await;
    bed.pass_minutes(1, 2).await;
    bed.place_all(&units(200)[100..], B).await;
    bed.soon(5, async || bed.are_at(&units(200), Some(B))).await;
    bed.stop().await;
}

#[tokio::test]
async fn record_from_before_an_import_moves_no_device_of_a_dead_hub() {
    let bed = AzureBed::realistic().await;
    let carried = units(3);
    bed.seed("unit-", B, 3).await;
    bed.create_identities(&carried, A).await;
    bed.clock.advance(Duration::from_secs(90));
    let path = bed.dir.path().join("fleet.csv");
    let rows = String::from_iter(carried.iter().map(|id| format!("{id},{A},{SCOPE}\n")));
    std::fs::write(&path, format!("device_id,hub,scope\n{rows}")).unwrap();
    bed.berth(&format!("import {}", path.display())).await;

    let before = bed.count_calls(READS);
    bed.set_outage(A, true).await;
    bed.soon(5, async || bed.count_calls(READS) >= before + 3).await;
    bed.pass_minutes(1, 5).await;
    assert!(bed.are_at(&carried, Some(A)));
    bed.stop().await;
}
