//! The DPS calls of an evacuation from a lost hub, with Azure's quotas and S3 hubs.

use berth_client::v1;
use berth_emulator::{Command, Config};
use berth_sim::{apply, simulated};

use crate::bed::migration::MigrationTest;
use crate::bed::{HUBS, SCOPE};
use crate::moves::plans::durations::assert_close;
use crate::moves::quotas::{DEVICES, RETRY_MAX_MS};

const A: &str = HUBS[0];
const B: &str = HUBS[1];

/// The devices try DPS at least once a minute after their hub has failed.
fn retry_slowly(config: &mut Config) {
    let back_off = &mut config.fleets[0].back_off;
    (back_off.first_ms, back_off.max_ms, back_off.hub_attempts) = (60_000, 60_000, 0);
}

impl MigrationTest {
    /// Returns the DPS calls before the evacuation's first.
    async fn lose_first_hub(&mut self) -> f64 {
        self.bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
        self.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
        self.count("dps.")
    }

    async fn step_until_deleted(&mut self, count: u32) {
        self.step_until(async |test| test.calls_with_status("dps.registration.delete", 204) >= count.into())
            .await;
    }

    fn calls_with_status(&self, operation: &'static str, status: u16) -> u64 {
        self.bed.azure.calls().get(&(operation, status)).copied().unwrap_or(0)
    }

    /// Checks the calls for each device until the last record is deleted, and in total.
    async fn assert_evacuation_costs(mut self, limits: [f64; 2]) {
        let before = self.lose_first_hub().await;
        self.step_until_deleted(DEVICES).await;
        let redirected = self.count("dps.");
        self.step_until_settled(DEVICES).await;
        let calls = [redirected, self.count("dps.")].map(|count| (count - before) / f64::from(DEVICES));
        println!("{calls:.2?} calls per device: {:?}", self.bed.azure.calls());
        assert!(calls[0] <= limits[0] && calls[1] <= limits[1], "{calls:?}");
        self.bed.stop().await;
    }
}

#[apply(simulated!)]
async fn evacuation_reads_each_record_once() {
    MigrationTest::with_edited_fleet(None, retry_slowly).await.assert_evacuation_costs([4.5, 4.7]).await;
}

#[apply(simulated!)]
async fn evacuation_of_a_group_costs_three_calls() {
    let test = MigrationTest::with_edited_fleet(Some("meters"), retry_slowly).await;
    test.point("meters", B).await;
    test.assert_evacuation_costs([3.0, 3.4]).await;
}

#[apply(simulated!)]
async fn devices_that_retry_fast_cost_little_more() {
    MigrationTest::with_connected_devices(None).await.assert_evacuation_costs([6.5, 6.5]).await;
}

#[apply(simulated!)]
async fn record_without_an_embedded_etag_is_read_again() {
    let mut test =
        MigrationTest::with_edited_fleet(None, |config| config.switches.enrollment_shows_record_etag = false)
            .await;
    test.lose_first_hub().await;
    test.step_until_deleted(20).await;
    assert!(test.calls_with_status("dps.registration.get", 200) >= 20);
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn plan_suggests_a_larger_share_and_its_undoing() {
    let test = MigrationTest::with_sleeping_devices().await;
    let output =
        test.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage --dry-run")).await;
    for percent in [80, 60] {
        assert!(
            output.contains(&format!("`berth scope update {SCOPE} --budget-percent {percent}")),
            "{output}"
        );
    }
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn evacuation_of_a_lost_hub_takes_as_planned() {
    let mut test = MigrationTest::with_connected_devices(None).await;
    test.bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    let spec = v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver.into(),
        automatic: true,
        cordon_source: true,
        source_lost: true,
        ..Default::default()
    };
    // No nudge reaches a lost hub, so the last device also waits for its next retry. A plan cannot know that delay.
    let planned = test.start_planned(spec).await + RETRY_MAX_MS as f64 / 60_000.0;
    assert_close(planned, test.step_until_settled(DEVICES).await);
    test.bed.stop().await;
}
