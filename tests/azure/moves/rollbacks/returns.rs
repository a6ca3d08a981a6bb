//! Devices that are not at the hub that lookups return count as unreachable, until Azure shows them there.

use berth_client::v1::{self, MigrationPhase as Phase};
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::HUBS;
use crate::bed::migration::{DEVICES, MigrationTest};

impl MigrationTest {
    /// Cuts all devices over, which then stay on the target until the test moves them. With the fast clock, an
    /// evacuation could complete before the test rolls it back.
    async fn switched() -> Self {
        let mut test = Self::start().await;
        let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
        let spec = v1::MigrationSpec { mode: v1::MigrationMode::CutOver.into(), ..Default::default() };
        test.start_migration(1, selector, spec).await;
        test.wait_for_enrollments(HUBS[1]).await;
        test.register(HUBS[1], DEVICES).await;
        test.wait_for_settled(DEVICES).await;
        test
    }

    /// Rolls back with a nudge that no device acts on. Without one, the fast clock would soon end the rollback.
    async fn roll_back_and_stay_open(&mut self) {
        let nudge = v1::Nudge { property: "reprovision".to_owned(), ..Default::default() };
        self.set_nudge(Some(nudge)).await;
        self.roll_back(false).await;
    }

    async fn follow(&self) {
        let (mut request, mut options) =
            (v1::StartRollbackRequest::default(), v1::RollbackOptions::default());
        options.follow = true;
        (request.name, request.options) = ("migrations/1".to_owned(), Some(options));
        self.bed.client.start_rollback(request).await.unwrap();
    }

    async fn wait_for_counts(&self, unreachable: u32, not_returned: Option<u32>) {
        let request = v1::GetMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
        let read = async || self.bed.client.migration(request.clone()).await.unwrap().migration.unwrap();
        let expected = (u64::from(unreachable), not_returned.map(u64::from));
        let reached = eventually(|| async {
            Some(read().await).filter(|now| (now.unreachable, now.not_returned) == expected)
        });
        assert!(reached.await.is_some(), "{:?}", read().await);
    }

    async fn drifts(&self) -> Vec<v1::DriftRecord> {
        self.bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts
    }
}

#[apply(simulated!)]
async fn immediate_rollback_counts_each_device_until_it_returns() {
    let mut test = MigrationTest::switched().await;
    let request = v1::PlanRollbackRequest { name: "migrations/1".to_owned(), ..Default::default() };
    let plan = test.bed.client.plan_rollback(request).await.unwrap();
    assert_eq!((plan.devices, plan.unreachable, plan.takes), (DEVICES.into(), DEVICES.into(), None));

    test.roll_back_and_stay_open().await;
    test.wait_for_enrollments(HUBS[0]).await;
    test.wait_for_reason("DPS has not seen it there").await;
    test.wait_for_counts(DEVICES, Some(DEVICES)).await;
    assert!(
        test.wait_for_condition("DEVICES_UNREACHABLE", true)
            .await
            .unwrap()
            .problem
            .contains("60 unreachable")
    );
    test.register(HUBS[0], 12).await;
    test.wait_for_counts(DEVICES - 12, Some(DEVICES - 12)).await;
    assert_eq!(test.get().await.phase(), Phase::RollingBack);

    // The others become reachable without moving.
    test.follow().await;
    test.wait_for_counts(0, Some(DEVICES - 12)).await;
    assert_eq!(test.bed.mapping("unit-000012").await.hub, HUBS[1]);
    test.register(HUBS[0], DEVICES).await;
    test.wait_for_phase(Phase::RolledBack).await;
    test.assert_all_on(HUBS[0]).await;
    test.wait_for_condition("DEVICES_UNREACHABLE", false).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn following_rollback_keeps_confirmed_devices_at_the_target() {
    let mut test = MigrationTest::start().await;
    test.evacuate().await;
    test.wait_for_enrollments(HUBS[1]).await;
    test.register(HUBS[1], 10).await;
    test.wait_for_settled(10).await;
    test.follow().await;
    test.wait_for_counts(0, Some(10)).await;
    assert_eq!(test.bed.mapping("unit-000009").await.hub, HUBS[1]);
    assert_eq!(test.bed.mapping("unit-000010").await.hub, HUBS[0]);
    test.register(HUBS[0], 10).await;
    test.wait_for_phase(Phase::RolledBack).await;
    test.assert_all_on(HUBS[0]).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn stragglers_stay_counted_after_the_end_and_a_leader_change() {
    let mut test = MigrationTest::switched().await;
    test.roll_back_and_stay_open().await;
    test.wait_for_enrollments(HUBS[0]).await;
    test.register(HUBS[0], DEVICES - 2).await;
    test.wait_for_counts(2, Some(2)).await;
    test.complete(2).await.unwrap();
    test.wait_for_phase(Phase::RolledBack).await;
    test = test.restart().await;
    assert_eq!(test.get().await.unreachable, 2);
    assert_eq!(test.wait_for_condition("DEVICES_UNREACHABLE", true).await.unwrap().subject, "1");
    assert!(eventually(|| async { (test.drifts().await.len() == 2).then_some(()) }).await.is_some());

    test.register(HUBS[0], DEVICES - 1).await;
    let request = v1::ReconcileDeviceRequest { device_id: "unit-000058".to_owned(), ..Default::default() };
    test.bed.client.reconcile_device(request).await.unwrap();
    test.wait_for_counts(1, Some(2)).await;
    let request = v1::RemoveRequest { device_id: "unit-000059".to_owned(), ..Default::default() };
    test.bed.client.remove(request).await.unwrap();
    test.wait_for_counts(0, Some(2)).await;
    test.wait_for_condition("DEVICES_UNREACHABLE", false).await;
    assert_eq!(test.drifts().await, []);
    test.stop().await;
}

#[apply(simulated!)]
async fn device_that_is_assigned_to_the_wrong_hub_counts_once_azure_has_been_asked() {
    let test = MigrationTest::start().await;
    let assign = async |hub: &str| {
        let assignment = v1::DeviceAssignment {
            device_id: "unit-000001".to_owned(),
            hub: hub.to_owned(),
            ..Default::default()
        };
        test.bed
            .client
            .assign(v1::AssignRequest { assignment: Some(assignment), ..Default::default() })
            .await
            .unwrap();
    };
    assign(HUBS[1]).await;
    test.bed
        .client
        .reconcile_device(v1::ReconcileDeviceRequest {
            device_id: "unit-000001".to_owned(),
            ..Default::default()
        })
        .await
        .unwrap();
    assert!(
        test.wait_for_condition("DEVICES_UNREACHABLE", true).await.unwrap().problem.contains("unit-000001")
    );
    assign(HUBS[0]).await;
    assert_eq!(test.drifts().await, [], "the entry outlived the mapping that it describes");
    test.wait_for_condition("DEVICES_UNREACHABLE", false).await;
    test.stop().await;
}
