//! Compares the duration in a plan with the emulator's, for each kind of move.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::{Attestation, AttestationKind};
use berth_azure::id::RegistrationId;
use berth_client::v1;
use berth_sim::{apply, simulated};
use serde_json::json;

use crate::bed::migration::MigrationTest;
use crate::bed::{HUBS, ids};
use crate::moves::quotas::DEVICES;

const A: &str = HUBS[0];
const B: &str = HUBS[1];

impl MigrationTest {
    /// Plans and starts a move of all devices. Returns its planned duration in minutes.
    pub async fn start_planned(&mut self, spec: v1::MigrationSpec) -> f64 {
        let plan = self.plan_with(spec.clone(), 10).await;
        self.start_handover(spec).await;
        Duration::try_from(plan.takes.unwrap()).unwrap().as_secs_f64() / 60.0
    }
}

fn nudged() -> v1::MigrationSpec {
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    v1::MigrationSpec { ramp: Some(ramp), ..Default::default() }
}

pub fn assert_close(planned: f64, emulated: f64) {
    let figures = format!("planned {planned:.2} min, emulated {emulated:.2} min");
    println!("{figures}");
    assert!((planned - emulated).abs() <= 0.2 * emulated, "{figures}");
}

#[apply(simulated!)]
async fn handover_of_individual_enrollments_takes_as_planned() {
    let mut test = MigrationTest::with_connected_devices(None).await;
    let planned = test.start_planned(nudged()).await;
    assert_close(planned, test.step_until_settled(DEVICES).await);
    test.stop().await;
}

#[apply(simulated!)]
async fn handover_of_a_group_takes_as_planned() {
    let mut test = MigrationTest::with_connected_devices(Some("meters")).await;
    test.point("meters", B).await;
    let planned = test.start_planned(nudged()).await;
    assert_close(planned, test.step_until_settled(DEVICES).await);
    test.stop().await;
}

#[apply(simulated!)]
async fn updates_of_sleeping_devices_take_as_planned() {
    let mut test = MigrationTest::with_sleeping_devices().await;
    let planned = test.start_planned(v1::MigrationSpec::default()).await;
    let emulated = test.step_until(async |test| test.enrollment_writes().await.0 == u64::from(DEVICES)).await;
    assert_close(planned, emulated);
    test.stop().await;
}

#[apply(simulated!)]
async fn plan_reads_no_keys_of_tpm_enrollments() {
    let mut test = MigrationTest::with_large_hubs().await;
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
