//! Evacuations while apps report more devices than the budget can verify.

use std::time::Duration;

use berth_client::v1;
use berth_emulator::Clock as _;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;
use tokio::task::JoinSet;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, HUBS, emulator, ids};

const QUOTA_FACTOR: u32 = 1;
const OPERATIONS_PER_SECOND: u64 = 10 * QUOTA_FACTOR as u64;
/// A flood repeats no device, so the leader cannot answer it from its cache.
const DEVICES: u32 = 3_000;
const REPORTERS: usize = 3;
const REPORT_INTERVAL: Duration = Duration::from_millis(75);

fn not_found(mapping: v1::Mapping) -> v1::ReportRequest {
    let v1::Mapping { device_id, hub, epoch, .. } = mapping;
    v1::ReportRequest { device_id, hub, epoch, observation: v1::HubObservation::NotFound.into() }
}

impl MigrationTest {
    /// Evacuates the devices `member-` to the hub of the devices `other-`.
    async fn evacuating() -> Self {
        let bed = AzureBed::real_time(emulator().quota_factor(QUOTA_FACTOR), QUOTA_FACTOR).await;
        bed.seed_and_assign("member-", HUBS[0], DEVICES).await;
        bed.seed_and_assign("other-", HUBS[1], DEVICES).await;
        bed.clock.advance(Duration::from_secs(300));
        let mut test = Self::new(bed);
        test.evacuate().await;
        test.wait_for_phase(v1::MigrationPhase::Settling).await;
        test
    }

    /// Reports the devices with this prefix, until the result is dropped.
    async fn flood(&self, prefix: &'static str) -> JoinSet<()> {
        let template = not_found(self.bed.mapping(&format!("{prefix}000000")).await);
        let mut reporters = JoinSet::new();
        for first in 0..REPORTERS {
            let client = self.bed.client.clone();
            let template = template.clone();
            reporters.spawn(async move {
                let devices = Vec::from_iter(ids(prefix, DEVICES).skip(first).step_by(REPORTERS));
                for device_id in devices.into_iter().cycle() {
                    client.report(v1::ReportRequest { device_id, ..template.clone() }).await.unwrap();
                    tokio::time::sleep(REPORT_INTERVAL).await;
                }
            });
        }
        reporters
    }

    fn dps_calls(&self) -> u64 {
        let calls = self.bed.azure.calls();
        calls.iter().filter(|((operation, _), _)| operation.starts_with("dps.")).map(|(_, count)| count).sum()
    }

    /// Waits for `count` enrollment updates. Returns the updates and the DPS calls so far.
    async fn wait_for_updates(&self, count: u64) -> (u64, u64) {
        let mut updates = self.enrollment_writes().await.0;
        while updates < count {
            // Each count visits all enrollments, so it is too slow for a tight loop.
            tokio::time::sleep(Duration::from_millis(250)).await;
            let more =
                eventually(|| async { Some(self.enrollment_writes().await.0).filter(|now| *now > updates) });
            updates = more.await.unwrap_or_else(|| panic!("the move has stopped after {updates} updates"));
        }
        (updates, self.dps_calls())
    }

    /// Returns the enrollment updates per DPS call. A flood uses every operation that the move leaves.
    async fn pace(&self, count: u64) -> f64 {
        // The move and the reports each begin with a burst.
        let after_bursts = self.enrollment_writes().await.0 + 50;
        let (updates_before, calls_before) = self.wait_for_updates(after_bursts).await;
        let (updates, calls) = self.wait_for_updates(updates_before + count).await;
        let pace = (updates - updates_before) as f64 / (calls - calls_before) as f64;
        println!("{pace:.2} updates per operation");
        pace
    }
}

#[apply(simulated!)]
async fn evacuation_keeps_its_pace_while_its_members_are_reported() {
    let test = MigrationTest::evacuating().await;
    let flood = test.flood("member-").await;
    assert!(test.pace(100).await >= 0.33);
    drop(flood);
    test.stop().await;
}

#[apply(simulated!)]
async fn evacuation_keeps_half_of_the_budget_while_other_devices_are_reported() {
    let test = MigrationTest::evacuating().await;
    let flood = test.flood("other-").await;
    assert!(test.pace(60).await >= 0.14);
    drop(flood);
    test.stop().await;
}

#[apply(simulated!)]
async fn evacuation_keeps_half_of_the_budget_beside_hints() {
    let test = MigrationTest::evacuating().await;
    let hints = async {
        for device_id in ids("other-", DEVICES) {
            test.bed
                .client
                .reconcile_device(v1::ReconcileDeviceRequest { device_id, ..Default::default() })
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_millis(60)).await;
        }
    };
    tokio::select! {
        pace = test.pace(60) => assert!(pace >= 0.14),
        () = hints => panic!("the hints have outlasted the updates"),
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn report_repairs_another_device_while_members_are_reported() {
    let test = MigrationTest::evacuating().await;
    test.bed.assign("moved-", HUBS[2], 1).await;
    test.bed.clock.advance(Duration::from_secs(300));
    test.bed.seed("moved-", HUBS[1], 1).await;
    let started = test.bed.clock.now();
    let calls_before = test.dps_calls();
    let flood = test.flood("member-").await;
    test.wait_for_updates(100).await;

    let report = not_found(test.bed.mapping("moved-000000").await);
    let response = test.bed.client.report(report).await.unwrap();
    assert_eq!(response.finding(), v1::ReportFinding::Changed, "{response:?}");
    assert_eq!(test.bed.mapping("moved-000000").await.hub, HUBS[1]);

    // A full bucket holds five seconds of the budget.
    let calls = test.dps_calls() - calls_before;
    let seconds = test.bed.clock.now().since(started).as_secs() + 1;
    assert!(calls <= (seconds + 5) * OPERATIONS_PER_SECOND, "{calls} calls in {seconds} s");
    drop(flood);
    test.stop().await;
}

#[apply(simulated!)]
async fn status_does_not_blame_devices_whose_updates_are_queued() {
    let test = MigrationTest::evacuating().await;
    let flood = test.flood("other-").await;
    test.wait_for_updates(10).await;
    let status = test.bed.berth("migrate status 1").await;
    assert!(status.contains("its enrollment update is queued"), "{status}");
    drop(flood);
    test.stop().await;
}
