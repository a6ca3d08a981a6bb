//! Many members of a group move without Berth, at real quotas. The leader has not swept.

use std::time::Duration;

use berth_azure::{DeviceKey, IfMatch, dps};
use berth_emulator::{Assignment, Clock, Command, Time};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS, SCOPE, ids};

const STEP: Duration = Duration::from_millis(500);
/// The app makes 30 calls a second.
const CALLS_PER_STEP: usize = 15;
const DEADLINE: Duration = Duration::from_secs(20);

/// Imports groups of sleeping devices, and lets the margin for clock skew pass. Returns the members of the last group.
async fn imported(groups: u32, members: u32) -> (AzureBed, Vec<String>) {
    let bed = AzureBed::realistic().await;
    bed.set_throttles(false).await;
    let mut rows = String::from("device_id\n");
    for number in 0..groups {
        let name = format!("group-{number}");
        let group =
            dps::EnrollmentGroup::new(name.parse().unwrap(), dps::Attestation::symmetric_made_by_dps());
        bed.dps.put_group(&group, &IfMatch::Absent).await.unwrap();
        point(&bed, number, A).await;
        let attestation = bed.dps.group_attestation(&name.parse().unwrap()).await.unwrap();
        let key =
            berth_azure::SharedKey::decode(&attestation.symmetric_key.unwrap().primary.unwrap()).unwrap();
        for id in ids(&format!("g{number}-"), members) {
            bed.register_with(&id, DeviceKey::Held(key.derive(&id.parse().unwrap()))).await;
            rows += &format!("{id}\n");
        }
    }
    let is_assigned = |record: &Assignment| record.status == "assigned";
    bed.within(10, async || bed.azure.assignments(SCOPE).iter().all(is_assigned)).await;
    bed.set_throttles(true).await;
    let path = bed.dir.path().join("fleet.csv");
    std::fs::write(&path, rows).unwrap();
    bed.berth(&format!("import {} --hub {A} --scope {SCOPE}", path.display())).await;
    bed.pass_minutes(2, 10).await;
    point(&bed, groups - 1, B).await;
    (bed, ids(&format!("g{}-", groups - 1), members).collect())
}

async fn point(bed: &AzureBed, group: u32, hub: &str) {
    bed.run(Command::PointGroup {
        dps: DPS.to_owned(),
        group: format!("group-{group}"),
        hub: hub.to_owned(),
    })
    .await;
}

/// Returns `count` of the devices, in an order that is unrelated to the pages.
fn scattered(devices: &[String], count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|index| devices[index * 1_009 % devices.len()].clone()))
}

fn dps_reads(bed: &AzureBed) -> u64 {
    ["dps.registration.", "dps.group.query", "dps.enrollment."]
        .map(|prefix| bed.count_calls(prefix))
        .iter()
        .sum()
}

struct Call<'a> {
    device: &'a String,
    next_report: Time,
    deadline: Time,
}

/// Calls each device once, and reports it as often as Berth allows. Returns the calls that do not reach the second hub.
async fn failed_calls(bed: &AzureBed, devices: &[String]) -> usize {
    let _hold = bed.clock.hold();
    let mut batches = devices.chunks(CALLS_PER_STEP);
    let mut waiting = Vec::new();
    let mut failed = 0;
    loop {
        let now = bed.clock.now();
        let started = batches.next().unwrap_or_default();
        waiting.extend(started.iter().map(|device| Call {
            device,
            next_report: now,
            deadline: now.plus(DEADLINE),
        }));
        waiting.retain(|call| !bed.are_at(std::slice::from_ref(call.device), Some(B)));
        failed += waiting.extract_if(.., |call| call.deadline <= now).count();
        if waiting.is_empty() && started.is_empty() {
            return failed;
        }
        for call in waiting.iter_mut().filter(|call| call.next_report <= now) {
            let retry_after = bed.report_not_found(call.device).await.retry_after.unwrap_or_default();
            call.next_report = now.plus(retry_after.try_into().unwrap());
        }
        bed.rest().await;
        bed.clock.advance(STEP);
        bed.rest().await;
    }
}

async fn assert_followed(bed: AzureBed, moved: &[String], failed_max: usize) {
    let before = dps_reads(&bed);
    bed.place_all(moved, B).await;
    let failed = failed_calls(&bed, moved).await;
    println!("{failed} of {} calls failed, with {} DPS reads", moved.len(), dps_reads(&bed) - before);
    assert!(failed <= failed_max, "{failed}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn lagging_pages_delay_the_listing_only_by_their_lag() {
    let (bed, devices) = imported(1, 3_000).await;
    bed.run(Command::QueryLag { hub: DPS.to_owned(), ms: 25_000 }).await;
    assert_followed(bed, &scattered(&devices, 1_500), 200).await;
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn calls_to_deleted_devices_block_no_listing() {
    let (bed, devices) = imported(1, 3_000).await;
    let devices = scattered(&devices, 1_650);
    let (deleted, moved) = devices.split_at(150);
    bed.delete_identities(deleted, A).await;
    let before = dps_reads(&bed);
    bed.report_at_once(deleted).await;
    bed.pass_minutes(2, 1).await;
    println!("the deleted devices cost {} DPS reads", dps_reads(&bed) - before);
    assert_followed(bed, moved, 0).await;
}

#[apply(simulated!)]
async fn group_that_has_changed_last_is_listed_first_and_alone() {
    let (bed, devices) = imported(10, 400).await;
    bed.place_all(&devices, B).await;
    // The refused reports are fewer than the pages of all groups.
    bed.report_at_once(&devices[..60]).await;
    bed.soon(1, async || bed.are_at(&devices, Some(B))).await;
    bed.pass_minutes(1, 5).await;
    assert_eq!(bed.count_calls("dps.registration.query"), 4);
    bed.stop().await;
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn one_of_ten_large_groups_is_followed() {
    let (bed, devices) = imported(10, 6_000).await;
    assert_followed(bed, &scattered(&devices, 3_000), 300).await;
}

#[apply(simulated!)]
async fn lagging_pages_hide_no_departure_from_a_dead_hub() {
    let (bed, devices) = imported(1, 500).await;
    bed.run(Command::QueryLag { hub: DPS.to_owned(), ms: 1_800_000 }).await;
    bed.place_all(&devices[..300], B).await;
    bed.set_outage(A, true).await;
    bed.soon(5, async || bed.are_at(&devices[..300], Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn devices_that_leave_a_dead_hub_slowly_are_followed_from_pages() {
    let (bed, devices) = imported(1, 4_000).await;
    let before = dps_reads(&bed);
    bed.set_outage(A, true).await;
    bed.soon(5, async || bed.count_calls("dps.registration.get") >= 10).await;
    let leaving = scattered(&devices, 1_200);
    let mut batches = leaving.chunks(5);
    let mut stale: Vec<&String> = Vec::new();
    let mut stale_seconds = 0;
    let mut is_listed = false;
    while batches.len() > 0 || !stale.is_empty() {
        let batch = batches.next().unwrap_or_default();
        bed.place_all(batch, B).await;
        stale.extend(batch);
        bed.clock.advance(Duration::from_secs(1));
        bed.rest().await;
        stale.retain(|device| !bed.are_at(std::slice::from_ref(*device), Some(B)));
        stale_seconds += stale.len();
        // Random samples decide when the listings start. Once they have repaired many devices, a device waits for about 30 s at most.
        assert!(!is_listed || stale.len() < 60 * 5, "{} devices are stale", stale.len());
        is_listed |= leaving.len() - 5 * batches.len() - stale.len() >= 200 && stale.len() < 30 * 5;
        assert!(stale_seconds < 1_000 * leaving.len(), "{} devices stay stale", stale.len());
    }
    bed.pass_minutes(2, 1).await;
    let mean = stale_seconds / leaving.len();
    let reads = dps_reads(&bed) - before;
    println!("a mean delay of {mean} s, with {reads} DPS reads");
    assert!(reads <= 1_200, "{reads}");
    bed.stop().await;
}
