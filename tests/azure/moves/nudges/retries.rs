//! Members that make no progress are retried, and their reason is visible.

use std::time::Duration;

use berth_client::v1;
use berth_emulator::{Behaviour, Command};
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, HUBS, emulator, fail};

const DEVICE: &str = "sim-000000";
/// Shorter than the interval between scheduled nudges, so that only a retry can meet it.
const RETRY_WITHIN: Duration = Duration::from_secs(50);

fn spec() -> v1::MigrationSpec {
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    v1::MigrationSpec { ramp: Some(ramp), ..Default::default() }
}

impl MigrationTest {
    async fn with_one_device() -> Self {
        let test = Self::new(
            AzureBed::real_time(emulator().quota_factor(100).devices(Devices::new("sim-", 1)), 100).await,
        );
        test.wait_for_connected(0, 1).await;
        test.bed.assign("sim-", HUBS[0], 1).await;
        test
    }

    async fn after_handover() -> Self {
        let mut test = Self::with_one_device().await;
        test.start_handover(spec()).await;
        test.wait_for_settled(1).await;
        test.wait_for_connected(1, 1).await;
        test
    }

    async fn set_behaviour(&self, behaviour: Behaviour) {
        self.bed.run(Command::Behave { device: DEVICE.to_owned(), behaviour }).await;
    }

    /// Returns the status once the member's reason contains `text`.
    async fn status_with_reason(&mut self, text: &str) -> String {
        self.wait_for_reason(text).await;
        self.bed.berth("migrate status 1").await
    }

    async fn wait_for_retry(&self, hub: usize) {
        tokio::time::timeout(RETRY_WITHIN, self.wait_for_connected(hub, 1))
            .await
            .expect("the nudge was not retried");
    }
}

#[apply(simulated!)]
async fn silent_device_does_not_block_a_move() {
    let mut test = MigrationTest::with_one_device().await;
    test.set_behaviour(Behaviour::Silent).await;
    test.start_handover(spec()).await;
    let status = test.status_with_reason("the device did not answer in time").await;
    assert!(!status.contains("blocked") && !status.contains("unavailable"), "{status}");
    test.stop().await;
}

#[apply(simulated!)]
async fn slow_device_does_not_block_a_rollback() {
    let mut test = MigrationTest::after_handover().await;
    test.set_behaviour(Behaviour::Slow { ms: 8_000 }).await;
    test.roll_back(true).await;
    let status = test.status_with_reason("the device did not answer in time").await;
    assert!(!status.contains("blocked") && !status.contains("unavailable"), "{status}");
    test.stop().await;
}

#[apply(simulated!)]
async fn failing_method_blocks_a_move() {
    let mut test = MigrationTest::with_one_device().await;
    test.set_behaviour(Behaviour::Fails { status: 501 }).await;
    test.start_handover(spec()).await;
    let status = test.status_with_reason("status 501").await;
    assert!(status.starts_with("blocked"), "{status}");
    test.stop().await;
}

#[apply(simulated!)]
async fn nudge_that_a_hub_fails_names_the_hub() {
    let mut test = MigrationTest::with_one_device().await;
    test.bed.run(fail("hub.method", 500, None, 99)).await;
    test.start_handover(spec()).await;
    test.wait_for_reason(&format!("{} is unavailable", HUBS[0])).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn rollback_shows_and_retries_a_failed_nudge() {
    let mut test = MigrationTest::after_handover().await;
    test.set_behaviour(Behaviour::Offline).await;
    test.roll_back(false).await;
    test.wait_for_reason("the device is offline").await;
    test.set_behaviour(Behaviour::Echo).await;
    test.wait_for_retry(0).await;
    test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn immediate_rollback_waits_for_a_failed_nudge() {
    let mut test = MigrationTest::after_handover().await;
    test.set_behaviour(Behaviour::Offline).await;
    test.roll_back(true).await;
    test.wait_for_reason("the last nudge failed").await;
    test.set_behaviour(Behaviour::Echo).await;
    test.wait_for_retry(0).await;
    test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn earlier_migration_does_not_delay_a_nudge() {
    let mut test = MigrationTest::with_one_device().await;
    // The device acknowledges the nudge but does not act on it.
    test.set_behaviour(Behaviour::Fails { status: 202 }).await;
    test.start_handover(spec()).await;
    let nudged = berth_tests::process::eventually(|| async { (test.calls("hub.method") > 0).then_some(()) });
    nudged.await.unwrap();
    test.roll_back(false).await;
    test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    test.set_behaviour(Behaviour::Echo).await;
    test.start_migration(2, v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() }, spec())
        .await;
    test.wait_for_retry(1).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn failed_enrollment_update_is_shown_and_retried() {
    let mut test = MigrationTest::with_one_device().await;
    test.bed.run(fail("dps.enrollment.bulk", 500, None, 2)).await;
    test.start_handover(spec()).await;
    test.wait_for_reason("DPS or a hub is unavailable").await;
    test.wait_for_settled(1).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn overwritten_enrollment_is_updated_again() {
    let mut test = MigrationTest::start().await;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_enrollments(HUBS[1]).await;
    // This also sets the enrollment back to the source.
    test.register(HUBS[0], 1).await;
    test.wait_for_enrollments(HUBS[1]).await;
    test.stop().await;
}
