//! After a member has left its migration, its enrollment names the directory's hub or the device is listed as drift.

use berth_azure::IfMatch;
use berth_azure::dps::ProvisioningStatus;
use berth_azure::id::RegistrationId;
use berth_client::v1;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::migration::{DEVICES, MigrationTest};
use crate::bed::{HUBS, ids};

impl MigrationTest {
    async fn assign(&self, assignment: v1::DeviceAssignment) {
        let request = v1::AssignRequest { assignment: Some(assignment), ..Default::default() };
        self.bed.client.assign(request).await.unwrap();
    }

    /// Waits until exactly these devices are listed, each because of its enrollment.
    async fn wait_for_enrollment_drift(&self, devices: &[String]) {
        let expected: Vec<_> = devices.iter().map(|id| (id.clone(), v1::DriftClass::Enrollment)).collect();
        let list = || async {
            let drifts = self.bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
            drifts.iter().map(|drift| (drift.device_id.clone(), drift.class())).collect::<Vec<_>>()
        };
        let listed = eventually(|| async { (list().await == expected).then_some(()) }).await;
        assert!(listed.is_some(), "{:?}", list().await);
    }
}

#[apply(simulated!)]
async fn rollback_includes_members_whose_labels_or_status_changed() {
    for mode in [v1::MigrationMode::Handover, v1::MigrationMode::CutOver] {
        let mut test = MigrationTest::start().await;
        test.start_handover(v1::MigrationSpec { mode: mode.into(), ..Default::default() }).await;
        test.wait_for_enrollments(HUBS[1]).await;
        let labels = Some(v1::LabelSet { labels: [("ring".to_owned(), "2".to_owned())].into() });
        test.assign(v1::DeviceAssignment {
            device_id: "unit-000000".to_owned(),
            labels,
            ..Default::default()
        })
        .await;
        let status = v1::MappingStatus::Disabled.into();
        test.assign(v1::DeviceAssignment {
            device_id: "unit-000001".to_owned(),
            status,
            ..Default::default()
        })
        .await;
        test.roll_back(false).await;
        let outcomes = test.wait_for_phase(v1::MigrationPhase::RolledBack).await.outcomes.unwrap();
        assert_eq!(outcomes.rolled_back, u64::from(DEVICES), "{outcomes:?}");
        test.wait_for_enrollments(HUBS[0]).await;
        test.assert_all_on(HUBS[0]).await;
        test.stop().await;
    }
}

#[apply(simulated!)]
async fn every_leader_lists_members_that_left_with_their_enrollment_at_the_target() {
    let mut test = MigrationTest::start().await;
    let devices: Vec<String> = ids("unit-", DEVICES).collect();
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_enrollments(HUBS[1]).await;
    let (device_id, hub) = (devices[0].clone(), HUBS[2].to_owned());
    test.assign(v1::DeviceAssignment { device_id, hub, ..Default::default() }).await;
    let request = v1::RemoveRequest { device_id: devices[1].clone(), ..Default::default() };
    test.bed.client.remove(request).await.unwrap();
    test.wait_for_enrollment_drift(&devices[..2]).await;

    // The third device becomes a straggler.
    test.register_all(&devices[3..], HUBS[1]).await;
    test.wait_for_settled(DEVICES - 3).await;
    test.complete(1).await.unwrap();
    test.wait_for_phase(v1::MigrationPhase::Completed).await;
    let test = test.restart().await;
    test.wait_for_enrollment_drift(&devices[..3]).await;

    let device_id = devices[2].clone();
    let request = v1::ReconcileDeviceRequest { device_id: device_id.clone(), ..Default::default() };
    let response = test.bed.client.reconcile_device(request).await.unwrap();
    assert_eq!(response.finding(), v1::ReportFinding::Drift);
    assert_eq!(response.drift.unwrap().theirs.unwrap().hub, HUBS[1]);
    let how = v1::DriftResolution::Enforce.into();
    let request = v1::ResolveDriftRequest { device_id, how, ..Default::default() };
    eventually(|| async { test.bed.client.resolve_drift(request.clone()).await.ok() }).await.unwrap();
    let enrollment = test.bed.dps.enrollment(&RegistrationId::new(&devices[2]).unwrap()).await.unwrap();
    assert_eq!(enrollment.iot_hubs.unwrap()[0].as_str(), HUBS[0]);
    test.wait_for_enrollment_drift(&devices[..2]).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn plan_and_members_name_a_disabled_enrollment() {
    let mut test = MigrationTest::start().await;
    for id in ids("unit-", 20) {
        let (id, dps) = (RegistrationId::new(&id).unwrap(), &test.bed.dps);
        let mut enrollment = dps.enrollment(&id).await.unwrap();
        enrollment.attestation = dps.attestation(&id).await.unwrap();
        enrollment.provisioning_status = Some(ProvisioningStatus::Disabled);
        dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    }
    let classes: Vec<_> = test.plan(50).await.conflicts.iter().map(v1::PlanConflict::class).collect();
    assert_eq!(classes, [v1::PlanConflictClass::EnrollmentDisabled]);
    test.evacuate().await;
    let member = test.wait_for_reason("enrollment is disabled").await;
    assert!(ids("unit-", 20).any(|id| id == member), "{member}");
    assert_eq!(test.get().await.members.unwrap().settled, 0);
    test.stop().await;
}
