//! One stamp's trouble must not reach the checks and sweeps of another.

use std::assert_matches;
use std::time::Duration;

use berth_azure::hub::DeviceStatus;
use berth_emulator::{Clock, Command};
use berth_proto::v1;
use berth_proto::v1::{ReportFinding, SweepState};
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::app::Answer;
use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, SECOND_DPS, SECOND_SCOPE, SILENT_DPS, emulator, fail, ids};

/// The hub of the healthy stamp. The other hubs are in the sick one.
const HEALTHY: &str = HUBS[3];
/// A flood repeats no device, so the leader cannot answer it from its cache.
const FLOOD_DEVICES: u32 = 1_000;

impl AzureBed {
    async fn apply_desired(&self, desired: v1::DesiredTopology) {
        self.client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
    }

    fn desired_scope(&self, name: &str, host: &str, hubs: &[&str]) -> v1::DesiredScope {
        v1::DesiredScope {
            name: name.to_owned(),
            service_host: Some(host.to_owned()),
            credential_ref: Some(format!("file:{}", self.dir.path().join(host).display())),
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs: hubs.iter().map(ToString::to_string).collect() }),
            read_through: Some(true),
            ..Default::default()
        }
    }

    /// Adds the healthy stamp. It has its own scope, and the first scope links it too if `shares_scope`.
    async fn with_healthy_stamp(shares_scope: bool) -> Self {
        let bed = Self::realistic().await;
        let first: &[&str] = if shares_scope { &[A, B, HEALTHY] } else { &[A, B] };
        let hub = v1::DesiredHub {
            name: HEALTHY.to_owned(),
            stamp: Some("healthy".to_owned()),
            tier: Some(v1::HubTier::S1.into()),
            units: Some(1),
            ..Default::default()
        };
        bed.apply_desired(v1::DesiredTopology {
            stamps: vec![v1::DesiredStamp { name: "healthy".to_owned(), ..Default::default() }],
            hubs: vec![hub],
            scopes: vec![
                bed.desired_scope(SCOPE, DPS, first),
                bed.desired_scope(SECOND_SCOPE, SECOND_DPS, &[HEALTHY]),
            ],
            routes: Vec::new(),
        })
        .await;
        bed
    }

    /// Starts with two devices of the first scope, which a sweep has added five minutes ago.
    async fn with_two_swept_devices() -> Self {
        let bed = Self::with_healthy_stamp(false).await;
        bed.seed("unit-", A, 2).await;
        bed.finish_sweep().await;
        bed.clock.advance(Duration::from_secs(300));
        bed
    }

    async fn seed_in_second_scope(&self, prefix: &str, count: u32) {
        let (dps, hub, prefix) = (SECOND_DPS.to_owned(), HEALTHY.to_owned(), prefix.to_owned());
        self.run(Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count }).await;
    }

    /// Moves devices of the sick stamp to its other hub, without telling Berth. Returns their IDs.
    async fn move_unannounced(&self) -> impl Iterator<Item = String> + use<> {
        self.assign("flood-", A, FLOOD_DEVICES).await;
        self.clock.advance(Duration::from_secs(300));
        self.seed("flood-", B, FLOOD_DEVICES).await;
        ids("flood-", FLOOD_DEVICES)
    }

    /// Lets `seconds` pass. After each one, it reports devices until the leader refuses one.
    async fn flood_reports(&self, devices: &mut impl Iterator<Item = String>, seconds: u32) {
        for _ in 0..seconds {
            self.clock.advance(Duration::from_secs(1));
            while !self.report_not_found(&devices.next().unwrap()).await.problem.contains("budget") {}
        }
    }

    async fn send_event(&self, device_id: String) -> v1::ReconcileDeviceResponse {
        self.client
            .reconcile_device(v1::ReconcileDeviceRequest { device_id, ..Default::default() })
            .await
            .unwrap()
    }

    /// Gives the first scope a DPS instance that accepts connections and never responds.
    async fn hang_first_scope(&self) {
        let scopes = vec![self.desired_scope(SCOPE, SILENT_DPS, &[A, B])];
        self.apply_desired(v1::DesiredTopology { scopes, ..Default::default() }).await;
    }

    pub(crate) async fn drifted_ids(&self) -> Vec<String> {
        let drifts = self.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
        let mut ids = Vec::from_iter(drifts.into_iter().map(|drift| drift.device_id));
        ids.sort();
        ids
    }

    /// Runs a sweep that must end as incomplete within minutes, and name `service`.
    async fn sweep_without(&self, service: &str) -> v1::Sweep {
        self.pass_query_lag();
        self.client.start_sweep(v1::StartSweepRequest::default()).await.unwrap();
        let latest = async || self.client.sweep().await.unwrap().sweep.unwrap();
        self.within(4, async || latest().await.state() != SweepState::Running).await;
        let sweep = latest().await;
        assert_eq!(sweep.state(), SweepState::Incomplete);
        assert_matches!(&sweep.problems[..], [problem] if problem.contains(service), "{sweep:?}");
        let (_, status) = self.try_berth("status").await;
        assert!(status.contains(&format!("{service} (")), "{status}");
        sweep
    }
}

#[apply(simulated!)]
async fn moved_device_is_followed_while_another_stamp_floods_its_scope() {
    let bed = AzureBed::with_healthy_stamp(true).await;
    bed.assign("moved-", HEALTHY, 3).await;
    let mut flood = bed.move_unannounced().await;
    bed.seed("moved-", B, 3).await;
    let _hold = bed.clock.hold();
    for id in ids("moved-", 3) {
        bed.flood_reports(&mut flood, 2).await;
        let response = bed.report_not_found(&id).await;
        assert_eq!(response.finding(), ReportFinding::Changed, "{response:?}");
    }
}

#[apply(simulated!)]
async fn deletion_is_confirmed_while_a_stamp_floods_another_scope() {
    let bed = AzureBed::with_healthy_stamp(false).await;
    bed.assign_in(SECOND_SCOPE, "gone-", HEALTHY, 1).await;
    let mut flood = bed.move_unannounced().await;
    let _hold = bed.clock.hold();
    bed.flood_reports(&mut flood, 2).await;
    bed.report_not_found("gone-000000").await;
    bed.flood_reports(&mut flood, 6).await;
    let response = bed.report_not_found("gone-000000").await;
    assert_eq!(response.finding(), ReportFinding::Negative, "{response:?}");
}

#[apply(simulated!)]
async fn moved_device_is_followed_during_a_flood_of_events() {
    let bed = AzureBed::with_healthy_stamp(true).await;
    bed.assign("moved-", HEALTHY, 1).await;
    let mut flood = bed.move_unannounced().await;
    bed.seed("moved-", B, 1).await;
    let _hold = bed.clock.hold();
    for _ in 0..3 {
        bed.clock.advance(Duration::from_secs(1));
        while !bed.send_event(flood.next().unwrap()).await.problem.contains("budget") {}
    }
    let response = bed.report_not_found("moved-000000").await;
    assert_eq!(response.finding(), ReportFinding::Changed, "{response:?}");
}

#[apply(simulated!)]
async fn sweep_gives_up_on_a_dps_that_is_down() {
    let bed = AzureBed::with_healthy_stamp(false).await;
    bed.seed_and_assign("known-", A, 10).await;
    // Each of these is a suspect that only the silent instance can explain.
    bed.seed("unknown-", A, 2_000).await;
    bed.seed_in_second_scope("new-", 3).await;
    bed.assign_in(SECOND_SCOPE, "gone-", HEALTHY, 1).await;
    bed.clock.advance(Duration::from_secs(300));
    bed.set_outage(DPS, true).await;
    bed.create_identities(&["alien".to_owned()], HEALTHY).await;

    let sweep = bed.sweep_without(SCOPE).await;
    assert_eq!((sweep.adopted, sweep.unverified), (3, 2_000), "{sweep:?}");
    assert!(bed.are_at(&Vec::from_iter(ids("known-", 10)), Some(A)));
    assert_eq!(bed.drifted_ids().await, ["alien", "gone-000000"]);
}

#[apply(simulated!)]
async fn leader_sweeps_a_hub_that_was_given_up_when_it_returns() {
    let bed = AzureBed::with_individuals(2).await.scheduled().await;
    bed.set_identities(&["unit-000000".to_owned()], DeviceStatus::Disabled).await;
    bed.set_outage(A, true).await;
    bed.sweep_without(A).await;
    bed.pass_minutes(12, 30).await;

    bed.set_outage(A, false).await;
    bed.within(15, async || bed.mapping("unit-000000").await.status() == v1::MappingStatus::Disabled).await;
}

#[apply(simulated!)]
async fn leader_sweeps_the_hubs_when_a_scope_that_was_given_up_returns() {
    let bed = AzureBed::with_individuals(2).await.scheduled().await;
    bed.set_identities(&["unit-000000".to_owned()], DeviceStatus::Disabled).await;
    bed.set_outage(DPS, true).await;
    bed.sweep_without(SCOPE).await;

    bed.set_outage(DPS, false).await;
    bed.within(15, async || bed.mapping("unit-000000").await.status() == v1::MappingStatus::Disabled).await;
}

#[apply(simulated!)]
async fn sweep_gives_up_on_a_hub_that_is_down() {
    let bed = AzureBed::with_healthy_stamp(false).await;
    bed.seed_and_assign("known-", A, 10).await;
    bed.seed_in_second_scope("gone-", 1).await;
    bed.assign_in(SECOND_SCOPE, "gone-", HEALTHY, 1).await;
    bed.clock.advance(Duration::from_secs(300));
    bed.delete_identities(&["gone-000000".to_owned()], HEALTHY).await;
    bed.set_outage(A, true).await;

    bed.sweep_without(A).await;
    assert_eq!(bed.drifted_ids().await, ["gone-000000"]);
    assert!(bed.are_at(&Vec::from_iter(ids("known-", 10)), Some(A)));
}

#[apply(simulated!)]
async fn sweep_gives_up_on_a_dps_that_hangs() {
    let bed = AzureBed::with_healthy_stamp(false).await;
    bed.hang_first_scope().await;
    bed.seed_in_second_scope("new-", 3).await;
    bed.client.start_sweep(v1::StartSweepRequest::default()).await.unwrap();
    let latest = async || bed.client.sweep().await.unwrap().sweep.unwrap();
    // A jump ends no call, so only the waits between calls can be skipped.
    let started = bed.clock.now();
    while latest().await.state() == SweepState::Running {
        assert!(bed.clock.now().since(started) < Duration::from_mins(30), "the sweep has not given up");
        bed.clock.advance(Duration::from_secs(1));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let sweep = latest().await;
    assert_eq!((sweep.state(), sweep.adopted), (SweepState::Incomplete, 3), "{sweep:?}");
}

#[apply(simulated!)]
async fn sweep_waits_for_a_dps_that_has_answered_another_listing() {
    let bed = AzureBed::start(emulator()).await;
    bed.seed_and_assign("known-", A, 10).await;
    // The retries take over five minutes.
    bed.run(fail("dps.group.query", 503, None, 6)).await;
    let sweep = bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!(sweep.state(), SweepState::Completed, "{sweep:?}");
}

#[apply(simulated!)]
async fn read_through_asks_a_hung_scope_last() {
    let bed = AzureBed::with_healthy_stamp(false).await;
    bed.hang_first_scope().await;
    bed.seed_in_second_scope("new-", 2).await;
    // The first search of the hung scope ends with a failed call.
    let is_found = async |id| bed.client.lookup(id, None).await.is_ok();
    eventually(|| async { is_found("new-000000").await.then_some(()) }).await.unwrap();

    // The client would repeat a lookup that has timed out.
    let mut lookups = v1::lookup_service_client::LookupServiceClient::new(bed.node.channel());
    let device = Some(v1::lookup_request::Device::DeviceId("new-000001".to_owned()));
    lookups.lookup(v1::LookupRequest { device, consistency: None, ..Default::default() }).await.unwrap();
    assert!(bed.are_at(&["new-000001".to_owned()], Some(HEALTHY)));
}

#[apply(simulated!)]
async fn sweep_retires_no_device_that_a_silent_scope_may_have() {
    let bed = AzureBed::with_two_swept_devices().await;
    let [moved, deleted] = ["unit-000000", "unit-000001"].map(str::to_owned);
    bed.delete_identities(&[moved.clone(), deleted.clone()], A).await;
    bed.seed_in_second_scope("unit-", 1).await;
    bed.clock.advance(Duration::from_secs(300));
    bed.set_outage(SECOND_DPS, true).await;

    bed.sweep_without(SECOND_SCOPE).await;
    assert_eq!(bed.drifted_ids().await, std::slice::from_ref(&moved));
    assert_eq!(bed.mapping(&moved).await.status(), v1::MappingStatus::Assigned);
    bed.pass_minutes(1, 30).await;
    bed.hint(&moved).await;
    assert_eq!(bed.mapping(&moved).await.status(), v1::MappingStatus::Assigned);
    // No hub of the silent scope has this one.
    assert_eq!(bed.mapping(&deleted).await.status(), v1::MappingStatus::Unassigned);
    bed.set_outage(SECOND_DPS, false).await;
    bed.finish_sweep().await;
    assert!(bed.are_at(&[moved], Some(HEALTHY)));
    assert_eq!(bed.mapping(&deleted).await.status(), v1::MappingStatus::Unassigned);
}

/// Starts with a device that has left for the second scope, which is down. An event has listed it.
async fn with_device_in_a_silent_scope() -> AzureBed {
    let bed = AzureBed::with_two_swept_devices().await;
    bed.delete_identities(&["unit-000000".to_owned()], A).await;
    bed.seed_in_second_scope("unit-", 1).await;
    bed.clock.advance(Duration::from_secs(300));
    bed.set_outage(SECOND_DPS, true).await;
    bed.hint("unit-000000").await;
    bed
}

#[apply(simulated!)]
async fn operator_learns_which_hub_of_a_silent_scope_has_the_device() {
    let bed = with_device_in_a_silent_scope().await;
    for line in ["reconcile drift", "reconcile device unit-000000", "reconcile resolve unit-000000 --adopt"] {
        let (_, output) = bed.try_berth(line).await;
        assert!(output.contains(HEALTHY) && !output.contains("remove"), "{output}");
    }
}

#[apply(simulated!)]
async fn device_that_is_listed_in_a_silent_scope_gets_a_temporary_answer() {
    let bed = with_device_in_a_silent_scope().await;
    assert_eq!(bed.invoke_within("unit-000000", 20).await.answer(), Answer::Temporary);
}

#[apply(simulated!)]
async fn sweep_retires_only_recorded_devices_while_a_scope_and_its_hub_are_silent() {
    let bed = AzureBed::with_two_swept_devices().await;
    let [unrecorded, recorded] = ["unit-000000", "unit-000001"].map(str::to_owned);
    bed.delete_identities(&[unrecorded.clone(), recorded.clone()], A).await;
    bed.delete_record(&unrecorded).await;
    bed.clock.advance(Duration::from_secs(300));
    bed.set_outage(SECOND_DPS, true).await;
    bed.set_outage(HEALTHY, true).await;

    bed.berth(&format!("reconcile sweep --scope {SCOPE}")).await;
    bed.await_sweep().await;
    assert_eq!(bed.mapping(&recorded).await.status(), v1::MappingStatus::Unassigned);
    assert_eq!(bed.mapping(&unrecorded).await.status(), v1::MappingStatus::Assigned);
    assert_eq!(bed.drifted_ids().await, [unrecorded]);
}

#[apply(simulated!)]
async fn sweep_retires_no_device_that_a_refusing_scope_may_have() {
    let bed = AzureBed::with_two_swept_devices().await;
    let moved = ["unit-000000".to_owned()];
    bed.delete_identities(&moved, A).await;
    bed.seed_in_second_scope("unit-", 1).await;
    bed.clock.advance(Duration::from_secs(300));
    let lapsed = bed.dir.path().join("lapsed");
    std::fs::write(&lapsed, format!("HostName={SECOND_DPS};SharedAccessKeyName=old;SharedAccessKey=b2xk"))
        .unwrap();
    bed.berth(&format!("scope update {SECOND_SCOPE} --credential-ref file:{}", lapsed.display())).await;

    bed.berth(&format!("reconcile sweep --scope {SCOPE}")).await;
    bed.await_sweep().await;
    assert_eq!(bed.drifted_ids().await, moved);
    assert_eq!(bed.mapping(&moved[0]).await.status(), v1::MappingStatus::Assigned);
}
