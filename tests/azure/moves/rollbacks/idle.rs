//! An immediate rollback does not wait for ever for devices that stay on the target.

use std::time::Duration;

use berth_client::v1::MigrationPhase as Phase;
use berth_emulator::Clock as _;
use berth_sim::{apply, simulated};
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::task::JoinHandle;

use crate::bed::migration::{DEVICES, MigrationTest};
use crate::bed::{AzureBed, HUBS, device, emulator, fail};

/// The time that the node gets after each jump of the clock.
const TICK: Duration = Duration::from_millis(100);
const QUOTA_FACTOR: u32 = 100;

struct Output {
    code: u8,
    json: Value,
    stderr: String,
}

impl MigrationTest {
    /// Cuts over devices that register only when the test says so. The node does not advance the clock.
    async fn cut_over(devices: u32) -> Self {
        let mut test =
            Self::new(AzureBed::real_time(emulator().quota_factor(QUOTA_FACTOR), QUOTA_FACTOR).await);
        test.bed.seed_and_assign("unit-", HUBS[0], devices).await;
        test.bed.clock.advance(Duration::from_secs(300));
        test.evacuate().await;
        test.pass_until(async |test| test.enrollment_writes().await.0 == u64::from(devices)).await;
        test.register(HUBS[1], devices).await;
        test.pass_until(async |test| test.get().await.unreachable == 0).await;
        test
    }

    /// Starts a subcommand of `berth migrate`.
    fn start_command(&self, line: &str) -> JoinHandle<Output> {
        let line = format!("berth migrate {line} --output json --endpoints {}", self.bed.node.endpoint());
        tokio::task::spawn_local(async move {
            let out = NamedTempFile::new().unwrap();
            let err = NamedTempFile::new().unwrap();
            let words = Vec::from_iter(line.split_whitespace().map(str::to_owned));
            let code =
                berth::run_async(words, Box::new(out.reopen().unwrap()), Box::new(err.reopen().unwrap()))
                    .await;
            let stderr = std::fs::read_to_string(err).unwrap();
            Output { code, json: serde_json::from_reader(out).expect(&stderr), stderr }
        })
    }

    async fn finish_command(&mut self, command: JoinHandle<Output>) -> Output {
        self.pass_until(async |_| command.is_finished()).await;
        command.await.unwrap()
    }

    async fn migrate(&mut self, line: &str) -> Output {
        self.finish_command(self.start_command(line)).await
    }

    /// Advances the clock by seconds until a state is reached. Fails well before a rollback would end by itself.
    async fn pass_until(&mut self, is_reached: impl AsyncFn(&mut Self) -> bool) {
        for _ in 0..400 {
            if is_reached(self).await {
                return;
            }
            self.bed.clock.advance(Duration::from_secs(1));
            tokio::time::sleep(TICK).await;
        }
        panic!("the state was not reached: {:?}", self.get().await);
    }

    /// Asserts that the rollback stays open while the clock advances.
    async fn assert_open_for(&mut self, minutes: u32) {
        for _ in 0..minutes {
            self.bed.clock.advance(Duration::from_mins(1));
            tokio::time::sleep(TICK).await;
            assert_eq!(self.get().await.phase(), Phase::RollingBack);
        }
    }

    /// Starts with an idle rollback of three devices.
    async fn idle_rollback() -> Self {
        let mut test = Self::cut_over(3).await;
        test.migrate("rollback 1").await;
        test.migrate("watch 1").await;
        test
    }

    async fn pass_until_rolled_back(&mut self) {
        self.pass_until(async |test| test.get().await.phase() == Phase::RolledBack).await;
    }
}

#[apply(simulated!)]
async fn script_can_restart_devices_after_watch() {
    let mut test = MigrationTest::cut_over(DEVICES).await;
    test.migrate("rollback 1").await;
    let watch = test.migrate("watch 1").await;
    assert_eq!(watch.code, 1);
    assert_eq!(watch.json["phase"], "ROLLING_BACK");
    assert_eq!(watch.json["unreachable"], DEVICES);
    assert!(watch.stderr.contains("60 unreachable devices"), "{}", watch.stderr);
    assert_eq!(test.enrollment_writes().await, (2 * u64::from(DEVICES), 2));

    test.register(HUBS[0], DEVICES).await;
    test.pass_until_rolled_back().await;
    assert_eq!(test.get().await.unreachable, 0);
    test.stop().await;
}

/// The devices return over more than 15 s, but each within 15 s of the previous one.
#[apply(simulated!)]
async fn script_can_watch_devices_return() {
    let mut test = MigrationTest::cut_over(6).await;
    test.migrate("rollback 1 --nudge-property reprovision").await;
    let watch = test.start_command("watch 1");
    for returned in 1..=6 {
        let due = test.bed.clock.now().plus(Duration::from_secs(10));
        test.pass_until(async |test| test.bed.clock.now() >= due).await;
        test.register(HUBS[0], returned).await;
    }
    let watch = test.finish_command(watch).await;
    assert_eq!(watch.json["phase"], "ROLLED_BACK");
    assert_eq!(watch.json["unreachable"], 0);
    test.stop().await;
}

#[apply(simulated!)]
async fn require_confirmed_waits_for_the_devices() {
    let mut test = MigrationTest::idle_rollback().await;
    let watch = test.start_command("watch 1 --require-confirmed");
    test.assert_open_for(10).await;
    test.register(HUBS[0], 3).await;
    assert_eq!(test.finish_command(watch).await.json["phase"], "ROLLED_BACK");
    test.stop().await;
}

#[apply(simulated!)]
async fn watch_waits_for_the_first_disconnect() {
    let mut test = MigrationTest::cut_over(1).await;
    let end = test.bed.clock.now().plus(Duration::from_secs(60));
    test.migrate("rollback 1 --disconnect 60s").await;
    assert_eq!(test.migrate("watch 1").await.json["unreachable"], 1);
    assert!(test.bed.clock.now() >= end);
    assert!(test.bed.hubs[HUBS[1]].identity(&device("unit-000000")).await.unwrap().is_enabled());
    test.stop().await;
}

#[apply(simulated!)]
async fn watch_waits_for_a_nudge_that_is_added() {
    let mut test = MigrationTest::idle_rollback().await;
    test.migrate("nudge 1 --property reprovision").await;
    let end = test.bed.clock.now().plus(Duration::from_secs(10));
    test.migrate("watch 1").await;
    assert!(test.bed.clock.now() >= end);
    assert!(test.calls("hub.twin.patch") >= 3);
    test.stop().await;
}

#[apply(simulated!)]
async fn watch_does_not_wait_for_a_blocked_member() {
    let mut test = MigrationTest::cut_over(3).await;
    test.disable_reprovisioning("unit-000000").await;
    test.migrate("rollback 1 --nudge reprovision").await;
    assert_eq!(test.migrate("watch 1").await.json["unreachable"], 3);
    test.stop().await;
}

#[apply(simulated!)]
async fn rollback_is_not_idle_before_the_enrollments_are_restored() {
    let mut test = MigrationTest::cut_over(3).await;
    test.bed.run(fail("dps.enrollment.bulk", 503, None, 1_000)).await;
    test.migrate("rollback 1").await;
    let watch = test.start_command("watch 1");
    test.assert_open_for(40).await;
    assert!(!watch.is_finished());
    test.bed.run(berth_emulator::Command::ClearFaults).await;
    test.finish_command(watch).await;
    assert_eq!(test.enrollment_writes().await, (6, 2));
    test.stop().await;
}

#[apply(simulated!)]
async fn rollback_ends_15_minutes_after_the_last_return() {
    let mut test = MigrationTest::idle_rollback().await;
    test.assert_open_for(10).await;
    test.register(HUBS[0], 1).await;
    test.pass_until(async |test| test.get().await.unreachable == 2).await;
    test.assert_open_for(14).await;
    test.bed.clock.advance(Duration::from_mins(1));
    let ended = test.wait_for_phase(Phase::RolledBack).await;
    assert_eq!(ended.unreachable, 2);
    assert_eq!(ended.outcomes.unwrap().stragglers, 2);
    test.stop().await;
}

#[apply(simulated!)]
async fn new_leader_starts_the_15_minutes_again() {
    let mut test = MigrationTest::idle_rollback().await;
    test.assert_open_for(10).await;
    test = test.restart().await;
    test.migrate("watch 1").await;
    test.assert_open_for(10).await;
    test.bed.clock.advance(Duration::from_mins(5));
    test.pass_until_rolled_back().await;
    test.stop().await;
}

#[apply(simulated!)]
async fn rollback_with_a_nudge_stays_open() {
    let mut test = MigrationTest::idle_rollback().await;
    test.migrate("nudge 1 --property reprovision").await;
    test.assert_open_for(30).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn rollback_that_changes_to_following_waits_for_the_devices() {
    let mut test = MigrationTest::idle_rollback().await;
    test.migrate("rollback 1 --follow").await;
    let watch = test.start_command("watch 1");
    test.assert_open_for(30).await;
    test.register(HUBS[0], 3).await;
    assert_eq!(test.finish_command(watch).await.json["phase"], "ROLLED_BACK");
    test.stop().await;
}
