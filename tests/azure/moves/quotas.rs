//! The cost of moves, in the emulator's counts of calls. All tests use Azure's quotas and Berth's default budget.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_azure::id::RegistrationId;
use berth_client::v1;
use berth_emulator::{Clock as _, Command, Config, Tier};
use berth_sim::{apply, simulated};
use berth_tests::emulator::{Devices, EmulatorBuilder};

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, device, fail, ids, realistic_emulator};

pub const DEVICES: u32 = 300;
/// The longest delay between two attempts of a simulated device.
pub const RETRY_MAX_MS: u64 = 20_000;
const QUOTA_PER_MINUTE: f64 = 1_000.0;
const BUDGET_PER_MINUTE: f64 = 600.0;
const STEP: Duration = Duration::from_millis(400);
const A: &str = HUBS[0];
const B: &str = HUBS[1];

impl MigrationTest {
    /// Starts with S3 hubs, so that DPS is the limit.
    pub(super) async fn with_large_hubs() -> Self {
        Self::with_large_hubs_of(realistic_emulator()).await
    }

    async fn with_large_hubs_of(emulator: EmulatorBuilder) -> Self {
        let emulator = emulator.edit(|config| config.hubs.iter_mut().for_each(|hub| hub.tier = Tier::S3));
        let bed = AzureBed::real_time(emulator, 1).await;
        for hub in [A, B] {
            bed.berth(&format!("hub update {hub} --tier S3")).await;
        }
        Self::new(bed)
    }

    pub async fn with_connected_devices(group: Option<&str>) -> Self {
        Self::with_edited_fleet(group, |_| ()).await
    }

    pub async fn with_edited_fleet(group: Option<&str>, edit: fn(&mut Config)) -> Self {
        let fleet =
            Devices::new("unit-", DEVICES).group(group).spread_ms(30_000).retries_ms(4_000, RETRY_MAX_MS);
        let mut test = Self::with_large_hubs_of(realistic_emulator().devices(fleet).edit(edit)).await;
        test.step_until(async |test| test.bed.run(Command::Status).await["hubs"][0]["connected"] == DEVICES)
            .await;
        test.bed.assign("unit-", A, DEVICES).await;
        test
    }

    pub async fn with_sleeping_devices() -> Self {
        let test = Self::with_large_hubs().await;
        test.bed.seed_and_assign("unit-", A, DEVICES).await;
        test
    }

    /// Advances the clock in small steps, each after the node has come to rest. Returns the minutes that have passed.
    pub async fn step_until(&mut self, is_done: impl AsyncFn(&mut Self) -> bool) -> f64 {
        let started = self.bed.clock.now();
        for _ in 0..2_000 {
            self.bed.rest().await;
            if is_done(self).await {
                return (self.bed.clock.now().micros() - started.micros()) as f64 / 60e6;
            }
            self.bed.clock.advance(STEP);
        }
        panic!("the wait has not ended: {:?}", self.bed.azure.calls())
    }

    pub(super) async fn pass(&mut self, seconds: u64) -> f64 {
        let end = self.bed.clock.now().plus(Duration::from_secs(seconds));
        self.step_until(async |test| test.bed.clock.now() >= end).await
    }

    pub async fn step_until_settled(&mut self, count: u32) -> f64 {
        self.step_until(async |test| test.get().await.members.unwrap().settled == u64::from(count)).await
    }

    async fn step_until_instructed(&mut self) {
        self.step_until(async |test| test.get().await.members.unwrap().staged == 0).await;
    }

    /// Starts a handover of all devices, without a plan. Returns the count of costly calls before it.
    async fn start_move(&mut self, nudge_method: &str) -> f64 {
        let before = self.costly_calls();
        let ramp = v1::MigrationRamp { nudge_method: nudge_method.to_owned(), ..Default::default() };
        self.start_handover(v1::MigrationSpec { ramp: Some(ramp), ..Default::default() }).await;
        before
    }

    pub fn count(&self, prefix: &str) -> f64 {
        let calls = self.bed.azure.calls();
        calls
            .iter()
            .filter(|((operation, _), _)| operation.starts_with(prefix))
            .map(|(_, count)| *count as f64)
            .sum()
    }

    /// Counts DPS calls, identity reads and twin reads.
    fn costly_calls(&self) -> f64 {
        self.count("dps.") + self.count("hub.identity.get") + self.count("hub.twin.get")
    }

    /// Omits the twin reads that check each member at its two hubs.
    fn calls_per_device(&self, before: f64) -> f64 {
        (self.costly_calls() - before) / f64::from(DEVICES) - 2.0
    }

    async fn wake(&self, id: &str) {
        self.bed
            .run(Command::Place { dps: DPS.to_owned(), registration_id: id.to_owned(), hub: B.to_owned() })
            .await;
    }
}

#[apply(simulated!)]
async fn handover_of_individual_enrollments_costs_three_calls() {
    let mut test = MigrationTest::with_connected_devices(None).await;
    let id = RegistrationId::new("unit-000000").unwrap();
    let keys = test.bed.dps.attestation(&id).await.unwrap();
    let before = test.start_move("reprovision").await;
    test.step_until_settled(DEVICES).await;
    let calls = test.calls_per_device(before);
    println!("{calls:.2} calls per device");
    assert!(calls <= 3.3, "{calls}: {:?}", test.bed.azure.calls());
    assert_eq!(test.bed.dps.attestation(&id).await.unwrap(), keys);
    test.stop().await;
}

#[apply(simulated!)]
async fn handover_of_a_group_costs_one_call_and_fits_the_quota() {
    let mut test = MigrationTest::with_connected_devices(Some("meters")).await;
    test.point("meters", B).await;
    let before = test.start_move("reprovision").await;
    let quota = test.step_until_settled(DEVICES).await * QUOTA_PER_MINUTE;
    let calls = test.calls_per_device(before);
    let devices = f64::from(DEVICES) / quota;
    println!("{calls:.2} calls per device, {devices:.2} devices per operation of the quota");
    assert!(calls <= 1.25, "{calls}: {:?}", test.bed.azure.calls());
    assert!(devices >= 0.35 && devices * (calls + 1.0) <= 1.1, "{devices}");
    test.stop().await;
}

#[apply(simulated!)]
async fn sleeping_devices_cost_a_small_share_and_no_copy_confirms_a_move() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    for id in ids("unit-", 30) {
        test.bed.hubs[B].put_identity(&Identity::new(device(&id)), &IfMatch::Absent).await.unwrap();
    }
    test.start_handover_accepting(&["TWIN_OVERWRITTEN"]).await;
    test.step_until_instructed().await;
    let before = test.costly_calls();
    let budget = test.pass(120).await * BUDGET_PER_MINUTE;
    let share = (test.costly_calls() - before) / budget;
    println!("{share:.3} of the budget");
    assert!(share <= 0.15, "{share}: {:?}", test.bed.azure.calls());
    assert_eq!(test.get().await.members.unwrap().instructed, u64::from(DEVICES));
    test.stop().await;
}

#[apply(simulated!)]
async fn sleeping_device_gets_one_nudge() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    test.start_move("reprovision").await;
    test.step_until_instructed().await;
    test.pass(30).await;
    let methods = test.count("hub.method") / f64::from(DEVICES);
    assert!((1.0..=1.25).contains(&methods), "{methods}");
    test.stop().await;
}

#[apply(simulated!)]
async fn device_that_connects_again_gets_another_nudge_without_a_dps_call() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    test.start_move("reprovision").await;
    test.step_until_instructed().await;
    for id in ids("unit-", DEVICES) {
        test.bed.run(Command::Connect { hub: A.to_owned(), device: id }).await;
    }
    let before = test.costly_calls();
    test.step_until(async |test| test.calls("hub.method") >= u64::from(DEVICES)).await;
    assert!(test.costly_calls() - before < f64::from(DEVICES) / 2.0, "{:?}", test.bed.azure.calls());
    test.stop().await;
}

#[apply(simulated!)]
async fn lookups_follow_a_device_that_wakes_soon_after_its_update() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    test.start_move("").await;
    test.step_until_instructed().await;
    test.pass(14).await;
    test.wake(&format!("unit-{:06}", DEVICES - 1)).await;
    let seconds = test.step_until_settled(1).await * 60.0;
    assert!(seconds <= 8.0, "{seconds}");
    test.stop().await;
}

#[apply(simulated!)]
async fn lookups_follow_a_device_that_wakes_much_later() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    test.start_move("").await;
    test.step_until_instructed().await;
    test.pass(100).await;
    let before = test.costly_calls();
    for id in ids("unit-", DEVICES).step_by(30) {
        test.wake(&id).await;
    }
    test.step_until_settled(DEVICES / 30).await;
    assert!(test.costly_calls() - before < f64::from(DEVICES) / 3.0, "{:?}", test.bed.azure.calls());
    test.stop().await;
}

#[apply(simulated!)]
async fn turns_find_a_move_that_a_lagging_query_hides() {
    let mut test = MigrationTest::with_large_hubs().await;
    test.bed.seed_and_assign("unit-", A, 10).await;
    test.bed.run(Command::QueryLag { hub: B.to_owned(), ms: 1_800_000 }).await;
    test.start_move("").await;
    test.step_until_instructed().await;
    test.wake("unit-000009").await;
    assert!(test.step_until_settled(1).await < 1.0);
    test.stop().await;
}

#[apply(simulated!)]
async fn all_members_are_polled_while_the_destination_refuses_queries() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    test.bed.run(fail("hub.query", 403, None, 1_000)).await;
    test.start_move("").await;
    test.step_until_instructed().await;
    for id in ids("unit-", DEVICES) {
        test.wake(&id).await;
    }
    // Turns alone would need ten minutes.
    assert!(test.step_until_settled(DEVICES).await < 3.0);
    test.stop().await;
}

#[apply(simulated!)]
async fn status_names_the_quota_that_a_move_waits_for() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    test.start_move("").await;
    test.pass(20).await;
    let status = test.bed.berth("migrate status 1").await;
    assert!(status.contains(&format!("DPS operations of scope {SCOPE}, 600 a minute")), "{status}");
    test.step_until_instructed().await;
    test.pass(40).await;
    let status = test.bed.berth("migrate status 1 --json").await;
    assert!(status.contains("\"awaited_quota\": null"), "{status}");
    test.stop().await;
}

#[apply(simulated!)]
async fn concurrent_checks_leave_half_of_the_saved_budget_to_reports() {
    let mut test = MigrationTest::with_connected_devices(None).await;
    test.pass(5).await;
    let left = async |test: &MigrationTest| {
        let request = v1::GetBudgetRequest { scope: SCOPE.to_owned(), ..Default::default() };
        test.bed.client.budget(request).await.unwrap().budgets[0].left
    };
    let saved = left(&test).await;
    test.start_move("reprovision").await;
    test.step_until(async |test| {
        let left = left(test).await;
        assert!(left >= saved / 2, "{left} of {saved}");
        test.get().await.members.unwrap().settled >= 100
    })
    .await;
    test.stop().await;
}
