//! The rows of a group repair mappings without a second read, in a sweep and for a backlog.

use std::time::Duration;

use berth_emulator::{Assignment, Clock, Command};
use berth_proto::v1::ReportFinding;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, SCOPE};

const READS: &str = "dps.registration.get";
const PAGES: &str = "dps.registration.query";

/// Starts with a group of sleeping devices, and loads them.
async fn with_group(count: u32) -> (AzureBed, Vec<String>) {
    let bed = AzureBed::realistic().await;
    let devices = units(count);
    bed.create_group().await;
    bed.register_in_group(&devices).await;
    let is_assigned = |record: &&Assignment| record.status == "assigned";
    bed.within(1, async || bed.azure.assignments(SCOPE).iter().filter(is_assigned).count() == devices.len())
        .await;
    bed.finish_sweep().await;
    (bed, devices)
}

/// The same with mappings that are older than the margin for clock skew.
async fn rested(count: u32) -> (AzureBed, Vec<String>) {
    let (bed, devices) = with_group(count).await;
    bed.clock.advance(Duration::from_secs(90));
    (bed, devices)
}

fn calls(bed: &AzureBed) -> (u64, u64) {
    (bed.count_calls(READS), bed.count_calls(PAGES))
}

fn calls_since(bed: &AzureBed, before: (u64, u64)) -> (u64, u64) {
    let (reads, pages) = calls(bed);
    (reads - before.0, pages - before.1)
}

#[apply(simulated!)]
async fn sweep_repairs_moved_members_from_its_pages() {
    let (bed, devices) = rested(150).await;
    bed.place_all(&devices, B).await;
    let before = calls(&bed);
    let sweep = bed.finish_sweep().await;
    assert!(bed.are_at(&devices, Some(B)));
    assert_eq!((sweep.repaired, calls_since(&bed, before)), (150, (0, 2)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn row_within_the_margin_for_clock_skew_keeps_its_single_read() {
    let (bed, devices) = with_group(3).await;
    bed.place_all(&devices, B).await;
    let before = calls(&bed);
    bed.finish_sweep().await;
    assert!(bed.are_at(&devices, Some(B)));
    assert_eq!(calls_since(&bed, before), (3, 1));
    bed.stop().await;
}

#[apply(simulated!)]
async fn old_row_does_not_undo_a_newer_reading() {
    let (bed, devices) = rested(1).await;
    bed.run(Command::QueryLag { hub: DPS.to_owned(), ms: 600_000 }).await;
    bed.place_all(&devices, B).await;
    assert_eq!(bed.report_not_found(&devices[0]).await.finding(), ReportFinding::Changed);
    let before = bed.mapping(&devices[0]).await;
    // A new leader does not remember the reading, so only the mapping's own time protects it.
    let bed = bed.restart().await;
    bed.finish_sweep().await;
    assert_eq!(bed.mapping(&devices[0]).await.epoch, before.epoch, "an old row has changed the mapping");
    bed.stop().await;
}

#[apply(simulated!)]
async fn old_row_does_not_undo_a_confirmation() {
    let (bed, devices) = rested(1).await;
    bed.place_all(&devices, B).await;
    bed.run(Command::QueryLag { hub: DPS.to_owned(), ms: 600_000 }).await;
    bed.clock.advance(Duration::from_secs(5));
    bed.place_all(&devices, A).await;
    let before = bed.mapping(&devices[0]).await;
    assert_eq!(bed.hint(&devices[0]).await.finding(), ReportFinding::Confirmed);
    bed.finish_sweep().await;
    assert_eq!(bed.mapping(&devices[0]).await.epoch, before.epoch);
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_reads_no_suspect_that_a_report_has_repaired() {
    // These rows are too new for a repair, and the sweep needs twenty seconds for their reads.
    let (bed, devices) = with_group(200).await;
    bed.place_all(&devices, B).await;
    bed.clock.advance(Duration::from_secs(5));
    bed.berth("reconcile sweep").await;
    bed.soon(1, async || bed.client.sweep().await.unwrap().sweep.unwrap().repaired > 0).await;
    let hold = bed.clock.hold();
    bed.rest().await;
    let waiting = devices.chunks(1).filter(|device| bed.are_at(device, Some(A)));
    let reported = Vec::from_iter(waiting.flatten().take(16).cloned());
    bed.report_at_once(&reported).await;
    assert!(bed.are_at(&reported, Some(B)));
    drop(hold);
    // The sweep has begun to verify eight suspects, which wait for its budget.
    assert!(bed.await_sweep().await.verified <= 200 - 16 + 8);
    bed.stop().await;
}

#[apply(simulated!)]
async fn backlog_starts_a_listing_that_is_no_sweep() {
    let (bed, devices) = rested(400).await;
    let sweep = bed.client.sweep().await.unwrap().sweep;
    bed.place_all(&devices, B).await;
    let before = calls(&bed);
    bed.report_at_once(&devices[..80]).await;
    bed.soon(1, async || bed.are_at(&devices, Some(B))).await;
    bed.pass_minutes(1, 5).await;
    let (reads, pages) = calls_since(&bed, before);
    assert!(reads < 60 && pages == 4, "{reads} reads, {pages} pages");
    assert_eq!(bed.client.sweep().await.unwrap().sweep, sweep);
    bed.stop().await;
}

#[apply(simulated!)]
async fn fruitless_listing_delays_the_next_one() {
    let (bed, devices) = rested(240).await;
    bed.delete_identities(&devices, A).await;
    let before = calls(&bed);
    for (flood, pages, pause) in [(&devices[..80], 3, 1), (&devices[80..160], 3, 10), (&devices[160..], 6, 0)]
    {
        bed.report_at_once(flood).await;
        bed.pass_minutes(1, 1).await;
        assert_eq!(calls_since(&bed, before).1, pages);
        bed.pass_minutes(pause, 30).await;
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn pages_that_lag_for_an_hour_cost_fewer_calls_than_the_moves() {
    let (bed, devices) = rested(240).await;
    bed.run(Command::QueryLag { hub: DPS.to_owned(), ms: 3_600_000 }).await;
    bed.place_all(&devices, B).await;
    let before = calls(&bed);
    bed.report_at_once(&devices).await;
    bed.soon(1, async || bed.are_at(&devices, Some(B))).await;
    let (reads, pages) = calls_since(&bed, before);
    assert!(reads == 240 && pages < 24, "{reads} reads, {pages} pages");
    bed.stop().await;
}

#[apply(simulated!)]
async fn enforced_scope_is_neither_listed_nor_repaired() {
    let (bed, devices) = rested(80).await;
    bed.berth(&format!("scope update {SCOPE} --repair enforce")).await;
    bed.place_all(&devices, B).await;
    let before = calls(&bed);
    bed.report_at_once(&devices).await;
    bed.soon(1, async || bed.drifted_ids().await.len() == 80).await;
    assert_eq!(calls_since(&bed, before), (80, 0));
    assert!(bed.are_at(&devices, Some(A)));
    bed.stop().await;
}
