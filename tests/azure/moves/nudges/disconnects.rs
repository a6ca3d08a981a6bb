//! The disconnect nudge, on devices that ignore the other nudges.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::hub::{DeviceStatus, Identity, MOVE_MARKER, TwinChange};
use berth_azure::id::DeviceId;
use berth_client::v1::{self, MigrationPhase as Phase};
use berth_emulator::{Clock as _, Command, Config, MoveCopiesStatus};
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;
use berth_tests::process::eventually;
use serde_json::json;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, HUBS, emulator, fail};
use crate::gateway::service_api::call;

const QUOTA_FACTOR: u32 = 100;
/// Longer than any test, so that only an early end of the wait can release a device.
const LONG: u32 = 1_800;

pub(crate) fn disconnect(seconds: u32) -> v1::Nudge {
    v1::Nudge { disconnect_seconds: seconds, ..Default::default() }
}

fn sim(no: u32) -> String {
    format!("sim-{no:06}")
}

impl MigrationTest {
    /// Starts a simulated fleet on the first hub. Its devices register again only if they cannot connect.
    pub(crate) async fn stubborn_fleet(devices: u32, edit: impl FnOnce(&mut Config)) -> Self {
        let fleet = Devices::new("sim-", devices).ignoring_nudges().retries_ms(200, 2_000).hub_attempts(1);
        let emulator = emulator().quota_factor(QUOTA_FACTOR).quick_polls().devices(fleet).edit(edit);
        let test = Self::new(AzureBed::real_time(emulator, QUOTA_FACTOR).await);
        test.wait_for_connected(0, devices).await;
        test.bed.assign("sim-", HUBS[0], devices).await;
        test
    }

    /// Starts a handover of one device that never registers again, and waits until it is disabled.
    async fn with_disabled_device() -> Self {
        let mut test = Self::new(AzureBed::real_time(emulator(), 1).await);
        test.bed.seed_and_assign("sim-", HUBS[0], 1).await;
        test.edit_identity(0, 0, |identity| identity.status_reason = Some("in service".to_owned())).await;
        test.start_handover(v1::MigrationSpec::default()).await;
        test.set_nudge(Some(disconnect(LONG))).await;
        test.wait_for_status(0, 0, false).await;
        test
    }

    pub(crate) async fn set_nudge(&self, nudge: Option<v1::Nudge>) {
        let request = v1::SetNudgeRequest { name: "migrations/1".to_owned(), nudge, ..Default::default() };
        self.bed.client.set_nudge(request).await.unwrap();
    }

    async fn identity(&self, hub: usize, no: u32) -> Identity {
        self.bed.hubs[HUBS[hub]].identity(&DeviceId::new(&sim(no)).unwrap()).await.unwrap()
    }

    async fn edit_identity(&self, hub: usize, no: u32, edit: impl FnOnce(&mut Identity)) {
        let mut identity = self.identity(hub, no).await;
        edit(&mut identity);
        self.bed.hubs[HUBS[hub]].put_identity(&identity, &IfMatch::Any).await.unwrap();
    }

    async fn revoke(&self, hub: usize, no: u32) {
        let revoke = |identity: &mut Identity| {
            (identity.status, identity.status_reason) =
                (Some(DeviceStatus::Disabled), Some("stolen".to_owned()));
        };
        self.edit_identity(hub, no, revoke).await;
    }

    /// Polls slowly, because the reads count against the hub's quota.
    async fn wait_for_status(&self, hub: usize, no: u32, is_enabled: bool) -> Identity {
        for _ in 0..60 {
            let identity = self.identity(hub, no).await;
            if identity.is_enabled() == is_enabled {
                return identity;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        panic!("{:?}", self.identity(hub, no).await)
    }

    pub(crate) async fn wait_for_condition(&self, kind: &str, is_listed: bool) -> Option<v1::Condition> {
        let find = async || {
            let conditions = self.bed.client.status(v1::StatusRequest {}).await.unwrap().conditions;
            conditions.into_iter().find(|condition| condition.kind == kind)
        };
        let found = eventually(|| async { Some(find().await).filter(|found| found.is_some() == is_listed) });
        found.await.unwrap_or_else(|| panic!("{kind} did not change"))
    }

    fn registry_calls(&self) -> u64 {
        let calls = self.bed.azure.calls();
        calls
            .iter()
            .filter(|((operation, _), _)| operation.starts_with("hub.identity"))
            .map(|(_, count)| count)
            .sum()
    }

    async fn pause(&mut self) {
        let request = v1::PauseMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
        self.migrations.pause_migration(request).await.unwrap();
    }
}

#[apply(simulated!)]
async fn devices_move_and_return_with_their_keys_and_twins() {
    const DEVICES: u32 = 20;
    let run = |copies| async move {
        let mut test =
            MigrationTest::stubborn_fleet(DEVICES, |config| config.switches.move_copies_status = copies)
                .await;
        let (id, before) = (DeviceId::new(&sim(3)).unwrap(), test.identity(0, 3).await);
        let change = TwinChange { tags: Some(json!({ "site": "north" })), desired: None };
        test.bed.hubs[HUBS[0]].patch_twin(&id, &change, &IfMatch::Any).await.unwrap();
        let calls = test.registry_calls();
        test.start_handover(v1::MigrationSpec::default()).await;
        test.set_nudge(Some(disconnect(10))).await;
        test.wait_for_settled(DEVICES).await;
        test.wait_for_connected(1, DEVICES).await;
        // The trial reads its device once more.
        assert!(test.registry_calls() - calls <= 4 * u64::from(DEVICES) + 1, "{:?}", test.bed.azure.calls());

        test.roll_back(false).await;
        assert_eq!(test.wait_for_phase(Phase::RolledBack).await.not_returned, Some(0));
        test.wait_for_connected(0, DEVICES).await;
        let after = test.identity(0, 3).await;
        assert_eq!((after.authentication, after.status_reason), (before.authentication, None));
        assert_eq!(test.bed.hubs[HUBS[0]].twin(&id).await.unwrap().tags, change.tags);
        let forget = v1::ForgetMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
        assert!(
            test.bed.client.forget_migration(forget).await.unwrap_err().to_string().contains("left disabled")
        );
        test.stop().await;
    };
    tokio::join!(run(MoveCopiesStatus::No), run(MoveCopiesStatus::Both));
}

#[apply(simulated!)]
async fn migration_pauses_after_one_device_that_arrives_disabled() {
    let mut test = MigrationTest::stubborn_fleet(10, |config| {
        config.switches.move_copies_status = MoveCopiesStatus::Status
    })
    .await;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.set_nudge(Some(disconnect(10))).await;
    let reason = test.wait_for_phase(Phase::Paused).await.history.pop().unwrap().reason;
    let no = (0..10).find(|no| reason.contains(&sim(*no))).expect(&reason);
    assert!(!test.identity(1, no).await.is_enabled(), "Berth must not enable an identity without the marker");
    assert!(test.wait_for_condition("DEVICES_DISABLED", true).await.unwrap().problem.contains(&sim(no)));
    assert_eq!(test.calls("hub.identity.put"), 1);
    test.wait_for_connected(0, 9).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn wait_keeps_the_mapping_and_ends_on_pause_nudge_change_and_shutdown() {
    let mut test = MigrationTest::with_disabled_device().await;
    assert_eq!(test.identity(0, 0).await.status_reason.as_deref(), Some(MOVE_MARKER));
    let v1::Mapping { device_id, hub, epoch, .. } = test.bed.mapping(&sim(0)).await;
    let report =
        v1::ReportRequest { device_id, hub, epoch, observation: v1::HubObservation::NotFound.into() };
    assert_eq!(test.bed.client.report(report).await.unwrap().finding(), v1::ReportFinding::Confirmed);
    assert_eq!(test.bed.mapping(&sim(0)).await.status(), v1::MappingStatus::Assigned);

    test.set_nudge(None).await;
    assert_eq!(test.wait_for_status(0, 0, true).await.status_reason.as_deref(), Some("in service"));
    test.set_nudge(Some(disconnect(LONG))).await;
    test.wait_for_status(0, 0, false).await;
    test.pause().await;
    test.wait_for_status(0, 0, true).await;

    let test = MigrationTest::with_disabled_device().await;
    let hub = test.bed.hubs[HUBS[0]].clone();
    test.bed.node.shutdown().await;
    assert!(hub.identity(&DeviceId::new(&sim(0)).unwrap()).await.unwrap().is_enabled());
}

#[apply(simulated!)]
async fn identities_that_others_have_disabled_stay_disabled() {
    let mut test = MigrationTest::with_disabled_device().await;
    test.revoke(0, 0).await;
    test.set_nudge(Some(disconnect(10))).await;
    let is_stored = async || test.bed.mapping(&sim(0)).await.status() == v1::MappingStatus::Disabled;
    eventually(|| async { is_stored().await.then_some(()) }).await.expect("the revocation is stored");
    // The new leader searches for markers, and tries to disconnect the device again.
    test = test.restart().await;
    test.wait_for_reason("its identity is disabled").await;
    assert_eq!(test.identity(0, 0).await.status_reason.as_deref(), Some("stolen"));
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn failed_release_is_reported_until_it_succeeds() {
    let mut test = MigrationTest::with_disabled_device().await;
    test.bed.run(Command::Outage { service: HUBS[0].to_owned(), out: true }).await;
    test.pause().await;
    assert_eq!(test.wait_for_condition("DEVICES_DISABLED", true).await.unwrap().subject, HUBS[0]);
    test.bed.run(Command::Outage { service: HUBS[0].to_owned(), out: false }).await;
    test.wait_for_condition("DEVICES_DISABLED", false).await;
    assert!(test.identity(0, 0).await.is_enabled());
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn search_releases_disconnect_that_lands_late() {
    const LATENCY: Duration = Duration::from_secs(120);
    const PUT: &str = "hub.identity.put";
    let bed = AzureBed::real_time(emulator().late_writes(), 1).await;
    let mut test = MigrationTest::new(bed);
    test.bed.seed_and_assign("sim-", HUBS[0], 1).await;
    let latency =
        |time: Duration| Command::Latency { operation: PUT.to_owned(), ms: time.as_millis() as u64 };
    test.bed.run(latency(LATENCY)).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.set_nudge(Some(disconnect(LONG))).await;
    test.wait_for_reason("the last disconnect failed").await;
    test.pause().await;
    test.bed.run(latency(Duration::ZERO)).await;
    // The next leader knows nothing of the write, and its first search comes too early.
    let test = MigrationTest::new(test.bed.crash().await);
    let queries = test.calls("hub.query");
    eventually(async || (test.calls("hub.query") > queries).then_some(()))
        .await
        .expect("the leader searches");

    // The first write is the late one, and the second is its release.
    let released = eventually(async || {
        test.bed.clock.advance(LATENCY / 10);
        test.bed.rest().await;
        (test.calls(PUT) == 2).then_some(())
    });
    released.await.expect("the identity is disabled, and then enabled");
    assert!(test.identity(0, 0).await.is_enabled());
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_releases_markers_that_no_migration_knows() {
    let test = MigrationTest::stubborn_fleet(2, |_| ()).await;
    let mark = |identity: &mut Identity| {
        (identity.status, identity.status_reason) =
            (Some(DeviceStatus::Disabled), Some(MOVE_MARKER.to_owned()));
    };
    test.edit_identity(0, 0, mark).await;
    // The mapping agrees that the identity is disabled, so only the listed reason shows the marker.
    let status = v1::MappingStatus::Disabled.into();
    let assignment = Some(v1::DeviceAssignment { device_id: sim(0), status, ..Default::default() });
    test.bed.client.assign(v1::AssignRequest { assignment, ..Default::default() }).await.unwrap();
    test.revoke(0, 1).await;
    // The hub's query index lags behind its registry.
    let released = eventually(|| async {
        test.bed.sweep(v1::StartSweepRequest::default()).await;
        test.identity(0, 0).await.is_enabled().then_some(())
    });
    assert!(released.await.is_some() && !test.identity(0, 1).await.is_enabled());
    assert_eq!(test.bed.mapping(&sim(0)).await.status(), v1::MappingStatus::Assigned);
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn edge_guard_holds_each_device_that_a_move_would_harm() {
    let deployment = |id: &str, condition: &str| json!({ "id": id, "targetCondition": condition, "content": { "modulesContent": { "$edgeAgent": {} } } });
    let mut test = MigrationTest::stubborn_fleet(5, |config| {
        config.fleets[0].iot_edge = true;
        config.hubs[0].query_lag_ms = 0;
        config.hubs[0].configurations = vec![
            deployment("base", "deviceId != 'sim-000002'"),
            deployment("extra", "deviceId = 'sim-000003'"),
        ];
        config.hubs[1].configurations = vec![deployment("base", "*")];
    })
    .await;
    let parent = test.identity(0, 0).await.device_scope.unwrap();
    test.edit_identity(0, 1, |child| child.parent_scopes = Some(vec![parent])).await;
    let mut etags = Vec::new();
    for no in 0..4 {
        etags.push(test.identity(0, no).await.etag);
    }
    test.start_handover_accepting(&["IOT_EDGE", "IOT_EDGE_CHILD"]).await;
    test.set_nudge(Some(disconnect(10))).await;
    for (no, reason) in
        (0..).zip(["IoT Edge children", "IoT Edge parent", "no deployment sets", "destination lacks"])
    {
        assert_eq!(test.wait_for_reason(reason).await, sim(no));
    }
    test.wait_for_connected(1, 1).await;
    for (no, etag) in (0..).zip(etags) {
        assert_eq!(test.identity(0, no).await.etag, etag, "device {no} was written");
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn edge_guard_finds_child_from_a_bulk_call() {
    let mut test = MigrationTest::stubborn_fleet(1, |config| {
        config.fleets[0].iot_edge = true;
        config.hubs[0].query_lag_ms = 0;
    })
    .await;
    let scope = test.identity(0, 0).await.device_scope.unwrap();
    let items = json!([{ "id": "leaf", "importMode": "create", "deviceScope": scope }]);
    assert_eq!(call(&test.bed.hubs[HUBS[0]], "POST /devices", items).await.0, 200);
    test.start_handover_accepting(&["IOT_EDGE"]).await;
    test.set_nudge(Some(disconnect(10))).await;
    assert_eq!(test.wait_for_reason("IoT Edge children").await, sim(0));
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn edge_guard_queries_children_of_device_with_a_quote_in_its_id() {
    let fleet = Devices::new("o'hara-", 1).registration_prefix("sim-").edit(|fleet| fleet.iot_edge = true);
    let edit = |config: &mut Config| {
        config.dps[0].retry_after_s = 1;
        config.hubs[0].query_lag_ms = 0;
    };
    let mut test =
        MigrationTest::new(AzureBed::real_time(emulator().devices(fleet).edit(edit), QUOTA_FACTOR).await);
    test.wait_for_connected(0, 1).await;
    test.bed.assign("o'hara-", HUBS[0], 1).await;
    test.start_handover_accepting(&["IOT_EDGE"]).await;
    test.set_nudge(Some(disconnect(10))).await;
    // This reason comes after the query for children.
    assert_eq!(test.wait_for_reason("no deployment sets").await, "o'hara-000000");
    test.bed.stop().await;
}

#[apply(simulated!)]
async fn failed_guard_read_holds_the_device() {
    let mut test = MigrationTest::stubborn_fleet(1, |config| config.fleets[0].iot_edge = true).await;
    test.start_handover_accepting(&["IOT_EDGE"]).await;
    // The check before the write reads a twin too.
    eventually(|| async { (test.calls("dps.enrollment.bulk") > 0).then_some(()) }).await.unwrap();
    test.bed.run(fail("hub.twin.get", 500, None, 10)).await;
    test.set_nudge(Some(disconnect(10))).await;
    test.wait_for_reason("the last disconnect failed").await;
    assert_eq!(test.calls("hub.identity.put"), 0);
    test.bed.stop().await;
}
