//! The leader checks the devices of refused reports on leftover budget.

use std::time::Duration;

use berth_emulator::{Clock, Command};
use berth_proto::v1::MappingStatus;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS};

const READS: &str = "dps.registration.get";

/// Starts with individually enrolled devices, and a full budget.
async fn rested(count: u32) -> (AzureBed, Vec<String>) {
    let bed = AzureBed::with_individuals(count).await;
    bed.clock.advance(Duration::from_secs(90));
    (bed, units(count))
}

#[apply(simulated!)]
async fn devices_of_refused_reports_are_followed_with_one_read_each() {
    let (bed, devices) = rested(300).await;
    bed.place_all(&devices, B).await;
    let before = bed.count_calls(READS);
    bed.report_at_once(&devices).await;
    assert!(bed.count_calls(READS) - before < 100, "most reports must be refused");
    let seconds = bed.soon(2, async || bed.are_at(&devices, Some(B))).await;
    assert!(seconds < 45.0, "{seconds}");
    assert_eq!((bed.count_calls(READS) - before, bed.throttled()), (300, 0));
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_within_the_lag_of_dps_is_followed() {
    let (bed, devices) = rested(80).await;
    bed.run(Command::Lie { service: DPS.to_owned(), ms: 4_900 }).await;
    let hold = bed.clock.hold();
    bed.place_all(&devices, B).await;
    bed.report_at_once(&devices).await;
    drop(hold);
    bed.soon(2, async || bed.are_at(&devices, Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn backlog_outlasts_an_outage_of_dps() {
    let (bed, devices) = rested(100).await;
    bed.place_all(&devices, B).await;
    let hold = bed.clock.hold();
    bed.report_at_once(&devices).await;
    bed.set_outage(DPS, true).await;
    drop(hold);
    bed.pass_minutes(15, 15).await;
    bed.set_outage(DPS, false).await;
    bed.soon(3, async || bed.are_at(&devices, Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn deleted_device_keeps_its_mapping_and_stays_out_of_the_backlog() {
    let (bed, moved) = rested(200).await;
    let (moved, deleted) = moved.split_at(180);
    bed.place_all(moved, B).await;
    bed.delete_identities(deleted, A).await;
    let before = bed.count_calls(READS);
    for flood in moved.chunks(90) {
        bed.report_at_once(&[flood, deleted].concat()).await;
        bed.pass_minutes(1, 1).await;
    }
    assert!(bed.are_at(moved, Some(B)));
    assert_eq!(bed.count_calls(READS) - before, 200);
    assert_eq!(bed.mapping(&deleted[0]).await.status(), MappingStatus::Assigned);
    assert!(bed.drifted_ids().await.is_empty());
    bed.stop().await;
}
