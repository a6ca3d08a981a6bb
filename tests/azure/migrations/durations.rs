//! Compares the duration in a plan with the emulator's, for each kind of move.

use berth_azure::IfMatch;
use berth_azure::dps::{Attestation, AttestationKind};
use berth_azure::id::RegistrationId;
use berth_emulator::{Clock as _, Command, Tier};
use serde_json::{Value, json};

use super::MigrationTest;
use crate::test_bed::{HUBS, SCOPE, TestBed, ids};

const DEVICES: u32 = 400;
const A: &str = HUBS[0];
const B: &str = HUBS[1];
const GROUP: &str = "enrollment_group = \"sims\"";

impl MigrationTest {
    /// Starts with hubs whose quotas are larger than those of DPS.
    async fn with_large_hubs(fleet: &str) -> Self {
        let bed = TestBed::configured(fleet, |config| {
            config.switches.query_page_max = 100;
            for hub in &mut config.hubs {
                hub.tier = Tier::S3;
                hub.query_lag_ms = 1_400;
            }
        });
        let bed = bed.await;
        for hub in [A, B] {
            bed.berth(&format!("hub update {hub} --tier s3")).await;
        }
        Self::new(bed)
    }

    async fn with_connected_devices(enrollment: &str) -> Self {
        let fleet = format!(
            "[[fleets]]\nid_scope = \"{SCOPE}\"\ndevices = {DEVICES}\nprefix = \"sim-\"\n{enrollment}\n\
             [fleets.back_off]\nstart_spread_ms = 1\nmax_ms = 3000\n"
        );
        let test = Self::with_large_hubs(&fleet).await;
        test.wait_for_connected(0, DEVICES).await;
        test.bed.assign("sim-", A, DEVICES).await;
        test
    }

    async fn with_sleeping_devices() -> Self {
        let test = Self::with_large_hubs("").await;
        test.bed.seed_and_assign("sim-", A, DEVICES).await;
        test
    }

    /// Plans and starts a move of all devices. Returns its planned duration and the time of its start.
    async fn start_planned(&self, options: &str) -> (f64, berth_emulator::Time) {
        let options = format!("--from {A} --to {B} {options}");
        let plan = self.bed.berth(&format!("migrate plan {options} --json")).await;
        let plan: Value = serde_json::from_str(&plan).unwrap();
        self.bed.berth(&format!("migrate create {options} --automatic")).await;
        (plan["takes_ms"].as_f64().unwrap() / 1_000.0, self.bed.clock.now())
    }

    async fn assert_took(self, (planned, started): (f64, berth_emulator::Time)) {
        let emulated = self.bed.clock.now().since(started).as_secs_f64();
        let calls = self.bed.azure.calls();
        println!("planned {planned:.0} s, emulated {emulated:.0} s: {calls:?}");
        assert!((planned - emulated).abs() <= 0.2 * emulated, "planned {planned} s, emulated {emulated} s");
        self.bed.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn handover_of_individual_enrollments() {
    let mut test = MigrationTest::with_connected_devices("").await;
    let planned = test.start_planned("--nudge reprovision").await;
    test.wait_for_settled(DEVICES).await;
    test.assert_took(planned).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handover_of_a_group() {
    let mut test = MigrationTest::with_connected_devices(GROUP).await;
    test.point("sims", B).await;
    let planned = test.start_planned("--nudge reprovision").await;
    test.wait_for_settled(DEVICES).await;
    test.assert_took(planned).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn evacuation_of_a_lost_hub() {
    let mut test = MigrationTest::with_connected_devices("").await;
    test.bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    let planned = test.start_planned("--cut-over --cordon-source --source-lost").await;
    test.wait_for_settled(DEVICES).await;
    test.assert_took(planned).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_of_sleeping_devices() {
    let test = MigrationTest::with_sleeping_devices().await;
    let planned = test.start_planned("").await;
    test.wait_for_updates(DEVICES.into()).await;
    test.assert_took(planned).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_reads_no_keys_of_tpm_enrollments() {
    let mut test = MigrationTest::with_large_hubs("").await;
    test.bed.seed_and_assign("sim-", A, 10).await;
    for id in ids("sim-", 4) {
        let mut enrollment = test.bed.dps.enrollment(&RegistrationId::new(&id).unwrap()).await.unwrap();
        let tpm = serde_json::from_value(json!({ "endorsementKey": "a2V5" })).unwrap();
        enrollment.attestation =
            Attestation { kind: AttestationKind::Tpm, tpm, ..Attestation::symmetric_made_by_dps() };
        test.bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    }
    let plan = test.plan(10).await;
    let sum = "10 devices need 10 enrollment reads + 6 key reads + 1 bulk write = 17 operations";
    assert!(plan.limits.iter().any(|limit| limit.arithmetic[0] == sum), "{:?}", plan.limits);
    test.stop().await;
}
