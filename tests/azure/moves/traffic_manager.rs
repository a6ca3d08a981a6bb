//! Traffic Manager steps of a migration, against the emulated Azure Resource Manager (ARM).
//!
//! The mappings and the route change first, then the endpoints. The migration then waits for the DNS TTL. A
//! rollback uses the same order.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::{ArmName, HostName};
use berth_azure::traffic_manager::{
    ARM_HOST, Endpoint, EndpointChange, EndpointKind, EndpointStatus, ProfileName, Service,
};
use berth_azure::{ARM_SCOPE, Client, Credential, Endpoints, KeySource, StoredToken, System, Transport};
use berth_client::v1;
use berth_emulator::{Command, FailNext};
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;
use serde_json::{Value, json};
use tonic::Code;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, HUBS, emulator};

const DEVICES: usize = 8;
pub const ROUTE: &str = "app.example";
pub const GET: &str = "arm.endpoint.get";
/// Disables the only enabled endpoint first, and misspells the other.
pub const TYPO: &str =
    "--traffic sub/stamps/fleet/external/blue=off --traffic sub/stamps/fleet/external/gren=on";
const PATCH: &str = "arm.endpoint.patch";

pub struct TrafficTest {
    pub base: MigrationTest,
    profile: Service,
}

pub fn endpoint(name: &str) -> ArmName {
    ArmName::new(name).unwrap()
}

fn step(name: &str, weight: Option<u32>, enabled: Option<bool>) -> v1::TrafficStep {
    v1::TrafficStep {
        subscription: "sub".to_owned(),
        resource_group: "stamps".to_owned(),
        profile: "fleet".to_owned(),
        kind: v1::TrafficEndpointKind::External.into(),
        endpoint: name.to_owned(),
        weight,
        enabled,
    }
}

/// Enables the green endpoint and disables the blue one.
pub(crate) fn blue_to_green() -> Vec<v1::TrafficStep> {
    vec![step("green", Some(500), Some(true)), step("blue", None, Some(false))]
}

fn ids() -> impl Iterator<Item = String> {
    (0..DEVICES).map(|n| format!("gate-{n}"))
}

fn seconds(time: Option<&prost_types::Timestamp>) -> f64 {
    let time = time.expect("missing timestamp");
    time.seconds as f64 + f64::from(time.nanos) / 1e9
}

impl TrafficTest {
    /// Starts with unscoped devices on the first hub, a route to their stamp `s`, and a target hub in stamp
    /// `t`.
    pub async fn start() -> Self {
        let bed = AzureBed::real_time(emulator().late_writes(), 1).await;
        let stamp = |name: &str| v1::DesiredStamp { name: name.to_owned(), ..Default::default() };
        let moved =
            v1::DesiredHub { name: HUBS[2].to_owned(), stamp: Some("t".to_owned()), ..Default::default() };
        let desired = v1::DesiredTopology {
            stamps: vec![stamp("t")],
            hubs: vec![moved],
            routes: vec![v1::Route { key: ROUTE.to_owned(), stamp: "s".to_owned(), revision: 0 }],
            ..Default::default()
        };
        bed.client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
        let ids: Vec<String> = ids().collect();
        let packed = v1::PackedAssignment {
            hub: HUBS[0].to_owned(),
            packed_device_ids: berth_client::pack_ids(&ids).unwrap().into(),
            ..Default::default()
        };
        let request = v1::BatchAssignRequest { packed: vec![packed], ..Default::default() };
        bed.client.batch_assign(request).await.unwrap();

        let address = HostName::new(&bed.azure.https_address().to_string()).unwrap();
        let endpoints = Endpoints::public().all_at(address).trust_pem(bed.azure.ca_pem().as_bytes()).unwrap();
        let system = Arc::new(System::new());
        let client = Client::new(Transport::new(endpoints).unwrap(), system.clone());
        let token = KeySource::File(bed.dir.path().join("arm-token"));
        let credential = Credential::bearer(Arc::new(StoredToken::new(token, system)), ARM_SCOPE);
        let name = ProfileName {
            subscription: endpoint("sub"),
            resource_group: endpoint("stamps"),
            profile: endpoint("fleet"),
        };
        let profile = Service::new(client, HostName::new(ARM_HOST).unwrap(), credential, name);
        Self { base: MigrationTest::new(bed), profile }
    }

    /// Starts a two-wave cut-over to stamp `t` and releases the first wave.
    async fn start_cut_over(&mut self, traffic: Vec<v1::TrafficStep>) {
        self.start_migration(v1::MigrationMode::CutOver, traffic).await;
    }

    async fn start_migration(&mut self, mode: v1::MigrationMode, traffic: Vec<v1::TrafficStep>) {
        let hub = |name: &str| {
            Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.to_owned())) })
        };
        let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
        let size = |size| v1::WaveSize { size: Some(size) };
        let spec = v1::MigrationSpec {
            mode: mode.into(),
            population: Some(v1::migration_spec::Population::Selector(selector)),
            target: hub(HUBS[2]),
            waves: vec![
                size(v1::wave_size::Size::Devices(1)),
                size(v1::wave_size::Size::Rest(v1::WaveRest {})),
            ],
            routes: vec![ROUTE.to_owned()],
            traffic,
            ..Default::default()
        };
        let migrations = &mut self.base.migrations;
        let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
        migrations.create_migration(request).await.unwrap();
        let start = v1::StageMigrationStart { name: "migrations/1".to_owned(), ..Default::default() };
        let message = Some(v1::stage_migration_request::Message::Start(start));
        let request = futures_util::stream::iter([v1::StageMigrationRequest { message }]);
        migrations.stage_migration(request).await.unwrap();
        self.base.wait_for_phase(v1::MigrationPhase::Staged).await;
        // The devices have no scope, so DPS cannot move them.
        let accept_no_lever = mode == v1::MigrationMode::Handover;
        let name = "migrations/1".to_owned();
        let request = v1::StartMigrationRequest { name, accept_no_lever, ..Default::default() };
        self.base.migrations.start_migration(request).await.unwrap();
    }

    async fn release(&mut self) {
        let (name, wave) = ("migrations/1".to_owned(), 1);
        let request = v1::ReleaseWaveRequest { name, wave, ..Default::default() };
        self.base.migrations.release_wave(request).await.unwrap();
    }

    async fn resume(&mut self) {
        let request = v1::ResumeMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
        self.base.migrations.resume_migration(request).await.unwrap();
    }

    /// Waits until the endpoints are at `stages`, in order.
    async fn wait_for_stages(&mut self, stages: &[v1::TrafficStage]) -> v1::Migration {
        for _ in 0..1_500 {
            let migration = self.base.get().await;
            if migration.traffic.iter().map(v1::MigrationTraffic::stage).eq(stages.iter().copied()) {
                return migration;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("not {stages:?}: {:?}", self.base.get().await)
    }

    async fn endpoint_state(&self, name: &str) -> (Option<u32>, Option<EndpointStatus>) {
        let Endpoint { properties, .. } =
            self.profile.endpoint(&EndpointKind::External, &endpoint(name)).await.unwrap();
        (properties.weight, properties.endpoint_status)
    }

    /// Returns the devices' hubs and the route's stamp.
    pub async fn hubs_and_route(&self) -> (Vec<String>, String) {
        let mut hubs = Vec::new();
        for id in ids() {
            hubs.push(self.base.bed.mapping(&id).await.hub);
        }
        hubs.dedup();
        let route = self.base.bed.client.lookup_route(ROUTE, None).await.unwrap();
        (hubs, route.stamp)
    }

    /// Counts ARM calls, including failed ones.
    fn calls(&self) -> u64 {
        let calls = self.base.bed.azure.calls();
        calls.iter().filter(|((name, _), _)| name.starts_with("arm.")).map(|(_, count)| count).sum()
    }

    async fn fail_next(&self, operation: &str, status: u16, count: u32) {
        let fault = FailNext {
            operation: operation.to_owned(),
            host: None,
            status,
            code: None,
            message: Some("not today".to_owned()),
            retry_after_s: None,
            body: None,
            count,
        };
        self.base.bed.run(Command::FailNext { fault }).await;
    }
}

pub fn at_target() -> (Vec<String>, String) {
    (vec![HUBS[2].to_owned()], "t".to_owned())
}

fn at_source() -> (Vec<String>, String) {
    (vec![HUBS[0].to_owned()], "s".to_owned())
}

#[apply(simulated!)]
async fn cut_over_flips_then_updates_endpoints_then_waits_for_dns() {
    use v1::TrafficStage::Done;
    let mut test = TrafficTest::start().await;
    test.start_cut_over(blue_to_green()).await;
    let at_start = test.calls();
    // Only the first wave has flipped. Watch for longer than the leader's polling interval.
    for _ in 0..75 {
        assert_eq!(test.calls(), at_start, "ARM was called before the last flip");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    test.release().await;
    while test.calls() == at_start {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(
        test.hubs_and_route().await,
        at_target(),
        "mappings and route must change before ARM is called"
    );
    let done = test.wait_for_stages(&[Done, Done]).await;
    let flip = done.waves.iter().map(|wave| wave.flip_revision).max().unwrap();
    assert!(flip > 0 && done.revision > flip);
    assert_eq!(test.endpoint_state("green").await, (Some(500), Some(EndpointStatus::Enabled)));
    assert_eq!(test.endpoint_state("blue").await, (Some(100), Some(EndpointStatus::Disabled)));

    let error = test.base.complete(0).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains("old DNS answers may be cached"), "{error:?}");
    assert!(!done.next_steps.contains(&v1::MigrationVerb::Complete.into()), "{:?}", done.next_steps);
    let settling = test.base.wait_for_phase(v1::MigrationPhase::Settling).await;
    let until = done.traffic.iter().map(|step| seconds(step.waits_until.as_ref())).fold(0.0, f64::max);
    for step in &done.traffic {
        let wait = seconds(step.waits_until.as_ref()) - seconds(step.time.as_ref());
        assert!((wait - 3.0).abs() < 1e-6, "waited {wait} s instead of the profile's TTL");
    }
    let entered = settling.history.iter().find(|change| change.phase() == v1::MigrationPhase::Settling);
    assert!(
        seconds(entered.unwrap().time.as_ref()) >= until + 1.999,
        "the migration did not wait for the TTL and the margin"
    );
    let before = done.traffic[0].before.unwrap();
    assert_eq!((before.weight, before.enabled), (Some(5), Some(false)));

    test.base.wait_for_settled(DEVICES as u32).await;
    test.base.complete(0).await.unwrap();
    test.base.wait_for_phase(v1::MigrationPhase::Completed).await;
    assert_eq!(test.base.calls(PATCH), 2, "each endpoint was written once");
    test.base.stop().await;
}

#[apply(simulated!)]
async fn handover_updates_endpoints_on_completion() {
    use v1::TrafficStage::LeftAlone;
    let mut test = TrafficTest::start().await;
    test.start_migration(v1::MigrationMode::Handover, blue_to_green()).await;
    let at_start = test.calls();
    test.release().await;
    assert_eq!((test.hubs_and_route().await, test.calls()), (at_source(), at_start));
    // ARM rejects the first update, when the migration can no longer be rolled back.
    test.fail_next(PATCH, 403, 1).await;
    test.base.complete(DEVICES as u64).await.unwrap();
    while test.calls() == at_start {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(test.hubs_and_route().await.1, "t", "the route must change before ARM is called");
    let mut tries = 0;
    while test.base.get().await.traffic.iter().all(|step| step.trouble.is_empty()) {
        tries += 1;
        assert!(tries < 1_500, "{:?}", test.base.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let blocked = test.base.get().await;
    assert_eq!(
        (blocked.phase(), blocked.next_steps().count()),
        (v1::MigrationPhase::Completing, 1),
        "{blocked:?}"
    );
    test.base.complete(0).await.unwrap();
    let done = test.wait_for_stages(&[LeftAlone, LeftAlone]).await;
    assert!(done.traffic[0].trouble.contains("not today"), "{done:?}");
    test.base.wait_for_phase(v1::MigrationPhase::Completed).await;
    assert_eq!(test.endpoint_state("green").await, (Some(5), Some(EndpointStatus::Disabled)));
    let blue = test.endpoint_state("blue").await;
    assert_eq!(blue, (Some(100), Some(EndpointStatus::Enabled)), "one endpoint must stay enabled");
    test.base.stop().await;
}

#[apply(simulated!)]
async fn rollback_flips_then_restores_endpoints() {
    use v1::TrafficStage::{Done, Returned};
    let mut test = TrafficTest::start().await;
    test.start_cut_over(blue_to_green()).await;
    test.release().await;
    test.wait_for_stages(&[Done, Done]).await;
    test.base.roll_back(false).await;
    assert_eq!(test.hubs_and_route().await, at_source());
    let reverted = test.wait_for_stages(&[Returned, Returned]).await;
    assert_eq!(test.endpoint_state("green").await, (Some(5), Some(EndpointStatus::Disabled)));
    assert_eq!(test.endpoint_state("blue").await, (Some(100), Some(EndpointStatus::Enabled)));
    let ended = test.base.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    let until = reverted.traffic.iter().map(|step| seconds(step.waits_until.as_ref())).fold(0.0, f64::max);
    assert!(
        seconds(ended.history.last().unwrap().time.as_ref()) >= until,
        "the rollback did not wait for the TTL"
    );
    assert_eq!(test.base.calls(PATCH), 4, "each endpoint was written once in each direction");
    assert_eq!(ended.outcomes.unwrap().rolled_back, DEVICES as u64);

    // The wait for the TTL has given the log's thread time to write these lines.
    let log = std::fs::read_to_string(test.base.bed.dir.path().join("audit")).unwrap();
    let lines =
        Vec::from_iter(log.lines().filter_map(|line| Some(line.parse::<Value>().ok()?["fields"].take())));
    let details = |action: &'static str| {
        let lines = lines.iter().filter(move |line| line["action"] == action && line["result"] == "OK");
        lines.map(|line| &line["details"])
    };
    let writes = details("traffic.update").map(|write| {
        json!([write["traffic"][0]["endpoint"], write["from"]["enabled"], write["to"], write["rollback"]])
    });
    let expected = json!([
        ["green", false, { "weight": 500, "enabled": true }, false],
        ["blue", true, { "weight": null, "enabled": false }, false],
        ["blue", false, { "weight": null, "enabled": true }, true],
        ["green", true, { "weight": 5, "enabled": false }, true],
    ]);
    assert_eq!(writes.collect::<Value>(), expected);
    let profiles = details("migration.create").chain(details("migration.traffic"));
    assert_eq!(profiles.filter(|details| details["traffic"][0]["profile"] == "fleet").count(), 9, "{log}");
    test.base.stop().await;
}

#[apply(simulated!)]
async fn arm_rejection_pauses_without_reverting_mappings() {
    use v1::TrafficStage::{Done, Intended, Waiting};
    let mut test = TrafficTest::start().await;
    test.start_cut_over(blue_to_green()).await;
    // Two retryable errors, then a permanent one.
    test.fail_next(PATCH, 503, 2).await;
    test.fail_next(PATCH, 403, 1).await;
    test.release().await;
    let paused = test.base.wait_for_phase(v1::MigrationPhase::Paused).await;
    assert_eq!(test.hubs_and_route().await, at_target(), "an ARM error must not revert the flip");
    let stages: Vec<_> = paused.traffic.iter().map(v1::MigrationTraffic::stage).collect();
    assert_eq!(stages, [Intended, Waiting]);
    assert!(paused.traffic[0].trouble.contains("403"), "{:?}", paused.traffic[0]);
    let reason = &paused.history.last().unwrap().reason;
    assert!(reason.starts_with("Traffic Manager: ") && reason.contains("403"), "{reason}");
    assert_eq!(test.endpoint_state("green").await, (Some(5), Some(EndpointStatus::Disabled)));

    test.resume().await;
    let done = test.wait_for_stages(&[Done, Done]).await;
    assert!(done.traffic.iter().all(|step| step.trouble.is_empty()));
    test.base.wait_for_phase(v1::MigrationPhase::Settling).await;
    test.base.wait_for_settled(DEVICES as u32).await;
    test.base.complete(0).await.unwrap();
    test.base.wait_for_phase(v1::MigrationPhase::Completed).await;
    test.base.stop().await;
}

#[apply(simulated!)]
async fn rollback_skips_and_reports_externally_changed_endpoint() {
    use v1::TrafficStage::{Done, LeftAlone, Returned};
    let mut test = TrafficTest::start().await;
    test.start_cut_over(blue_to_green()).await;
    test.release().await;
    test.wait_for_stages(&[Done, Done]).await;
    let change = EndpointChange { weight: Some(7), ..Default::default() };
    test.profile.patch_endpoint(&EndpointKind::External, &endpoint("green"), &change).await.unwrap();
    test.base.roll_back(false).await;
    let reverted = test.wait_for_stages(&[LeftAlone, Returned]).await;
    assert!(reverted.traffic[0].trouble.contains("weight 7"), "{:?}", reverted.traffic[0]);
    test.base.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    assert_eq!(test.endpoint_state("green").await, (Some(7), Some(EndpointStatus::Enabled)));
    assert_eq!(test.endpoint_state("blue").await, (Some(100), Some(EndpointStatus::Enabled)));
    assert_eq!(test.hubs_and_route().await, at_source());
    test.base.stop().await;
}

#[apply(simulated!)]
async fn new_leader_resumes_interrupted_endpoint_update() {
    use v1::TrafficStage::{Done, Intended};
    let mut test = TrafficTest::start().await;
    test.start_cut_over(vec![step("green", Some(500), Some(true))]).await;
    let latency = |ms| Command::Latency { operation: PATCH.to_owned(), ms };
    // The latency exceeds the write timeout, so no write completes before the restart.
    test.base.bed.run(latency(600_000)).await;
    test.release().await;
    test.wait_for_stages(&[Intended]).await;
    // The original state is recorded and the write is in flight.
    let TrafficTest { base, profile } = test;
    let bed = base.bed.restart().await;
    bed.run(latency(0)).await;
    let mut test = TrafficTest { base: MigrationTest::new(bed), profile };
    let done = test.wait_for_stages(&[Done]).await;
    let before = done.traffic[0].before.unwrap();
    assert_eq!(
        (before.weight, before.enabled),
        (Some(5), Some(false)),
        "the original state must survive the restart"
    );
    assert!(test.base.calls(PATCH) <= 2, "expected at most one write per leader");
    test.base.roll_back(false).await;
    test.base.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    assert_eq!(test.endpoint_state("green").await, (Some(5), Some(EndpointStatus::Disabled)));
    test.base.stop().await;
}

#[apply(simulated!)]
async fn rollback_restores_endpoint_that_a_late_write_switches() {
    let mut test = TrafficTest::start().await;
    test.start_cut_over(vec![step("green", Some(500), Some(true))]).await;
    let latency = |ms| Command::Latency { operation: PATCH.to_owned(), ms };
    test.base.bed.run(latency(8_000)).await;
    let reads = test.base.calls(GET) + 3;
    test.release().await;
    // The leader reads before it records the setting, before it writes, and after it has given up.
    eventually(async || (test.base.calls(GET) >= reads).then_some(())).await.expect("the write times out");
    test.base.roll_back(false).await;
    test.base.bed.run(latency(0)).await;
    test.base.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    eventually(async || (test.base.calls(PATCH) > 0).then_some(())).await.expect("the write lands");
    assert_eq!(test.endpoint_state("green").await, (Some(5), Some(EndpointStatus::Disabled)));
    test.base.stop().await;
}

#[apply(simulated!)]
async fn unknown_endpoint_stops_every_command_before_any_change() {
    let test = TrafficTest::start().await;
    for command in [
        "migrate plan --from s --cut-over",
        "migrate create --from s --automatic",
        "migrate run --from s --cut-over",
        "evacuate s --reason fire --dry-run",
        "evacuate s --reason fire",
    ] {
        let (code, output) = test.base.bed.try_berth(&format!("{command} --to t {TYPO}")).await;
        assert!(code != 0 && output.contains("`gren`"), "{command}: {output}");
    }
    assert_eq!(test.base.bed.berth("migrate list --json").await.trim(), "[]");
    test.base.stop().await;
}

#[apply(simulated!)]
async fn typo_that_the_plan_missed_changes_no_endpoint_and_can_be_abandoned() {
    let mut test = TrafficTest::start().await;
    // The plan and the creation each read two endpoints.
    test.fail_next(GET, 503, 4).await;
    test.base.bed.berth(&format!("evacuate s --to t --reason fire {TYPO}")).await;
    test.base.wait_for_phase(v1::MigrationPhase::Paused).await;
    test.base.wait_for_settled(DEVICES as u32).await;
    let status = test.base.bed.berth("migrate status 1").await;
    for text in ["PAUSED", "`gren` of profile `fleet` does not exist", "or: berth migrate complete 1"] {
        assert!(status.contains(text), "{status}");
    }
    let output = test.base.bed.berth("migrate complete 1").await;
    assert!(output.contains("make them yourself: sub/stamps/fleet/external/blue=off"), "{output}");
    test.base.wait_for_phase(v1::MigrationPhase::Completed).await;
    assert!(test.base.bed.berth("migrate status 1").await.contains("were abandoned"));
    assert_eq!(test.base.calls(PATCH), 0);
    test.base.stop().await;
}

#[apply(simulated!)]
async fn manual_migration_can_precede_its_endpoint() {
    let test = TrafficTest::start().await;
    let output = test.base.bed.berth(&format!("migrate create --from s --to t {TYPO}")).await;
    assert!(output.contains("create the endpoint"), "{output}");
    test.base.stop().await;
}
