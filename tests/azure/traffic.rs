//! Endpoints of Traffic Manager that turn with a cut-over, at the emulated Azure Resource Manager, over real TCP and TLS:
//! the directory and its route first, then the endpoints, then DNS is waited out; and back in the same order.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::{ArmName, HostName};
use berth_azure::traffic_manager::{
    ARM_HOST, Endpoint, EndpointChange, EndpointKind, EndpointStatus, ProfileName, Service,
};
use berth_azure::{ARM_SCOPE, Client, Credential, Endpoints, KeySource, StoredToken, System, Transport};
use berth_client::v1;
use berth_emulator::{Command, FailNext};
use tonic::Code;

use crate::moves::Moves;
use crate::world::{HUBS, World};

const DEVICES: usize = 8;
const ROUTE: &str = "app.example";
const PATCH: &str = "arm.endpoint.patch";

struct Turns {
    moves: Moves,
    profile: Service,
}

fn endpoint(name: &str) -> ArmName {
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

/// Green gets what blue had.
fn green_for_blue() -> Vec<v1::TrafficStep> {
    vec![step("green", Some(500), Some(true)), step("blue", None, Some(false))]
}

fn ids() -> impl Iterator<Item = String> {
    (0..DEVICES).map(|n| format!("gate-{n}"))
}

fn seconds(time: Option<&prost_types::Timestamp>) -> f64 {
    let time = time.expect("a time is told");
    time.seconds as f64 + f64::from(time.nanos) / 1e9
}

impl Turns {
    /// Devices of no provisioning service on the first hub; a route to its stamp, and a hub of another stamp to go to.
    async fn start() -> Self {
        let world = World::raised("", 1).await;
        let stamp = |name: &str| v1::DesiredStamp { name: name.to_owned(), ..Default::default() };
        let moved =
            v1::DesiredHub { name: HUBS[2].to_owned(), stamp: Some("t".to_owned()), ..Default::default() };
        let desired = v1::DesiredTopology {
            stamps: vec![stamp("t")],
            hubs: vec![moved],
            routes: vec![v1::Route { key: ROUTE.to_owned(), stamp: "s".to_owned(), revision: 0 }],
            ..Default::default()
        };
        world.client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
        let ids: Vec<String> = ids().collect();
        let packed = v1::PackedAssignment {
            hub: HUBS[0].to_owned(),
            packed_device_ids: berth_client::pack_ids(&ids).unwrap().into(),
            ..Default::default()
        };
        let request = v1::BatchAssignRequest { packed: vec![packed], ..Default::default() };
        world.client.batch_assign(request).await.unwrap();

        let at = HostName::new(&world.azure.https_address().to_string()).unwrap();
        let endpoints = Endpoints::public().all_at(at).trust_pem(world.azure.ca_pem().as_bytes()).unwrap();
        let around = Arc::new(System::new());
        let client = Client::new(Transport::new(endpoints).unwrap(), around.clone());
        let token = KeySource::File(world.folder.path().join("arm-token"));
        let credential = Credential::bearer(Arc::new(StoredToken::new(token, around)), ARM_SCOPE);
        let name = ProfileName {
            subscription: endpoint("sub"),
            resource_group: endpoint("stamps"),
            profile: endpoint("fleet"),
        };
        let profile = Service::new(client, HostName::new(ARM_HOST).unwrap(), credential, name);
        Self { moves: Moves::over(world).await, profile }
    }

    /// Writes a cut-over to the other stamp down, in two waves, stages it and releases the first one.
    async fn begin(&mut self, traffic: Vec<v1::TrafficStep>) {
        self.begin_as(v1::MigrationMode::CutOver, traffic).await;
    }

    async fn begin_as(&mut self, mode: v1::MigrationMode, traffic: Vec<v1::TrafficStep>) {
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
        let migrations = &mut self.moves.migrations;
        let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
        migrations.create_migration(request).await.unwrap();
        let start = v1::StageMigrationStart { name: "migrations/1".to_owned(), ..Default::default() };
        let message = Some(v1::stage_migration_request::Message::Start(start));
        let request = futures_util::stream::iter([v1::StageMigrationRequest { message }]);
        migrations.stage_migration(request).await.unwrap();
        self.moves.until(v1::MigrationPhase::Staged).await;
        // Nobody can send these devices to their target.
        let accept_no_lever = mode == v1::MigrationMode::Handover;
        let name = "migrations/1".to_owned();
        let request = v1::StartMigrationRequest { name, accept_no_lever, ..Default::default() };
        self.moves.migrations.start_migration(request).await.unwrap();
    }

    async fn release(&mut self) {
        let (name, wave) = ("migrations/1".to_owned(), 1);
        let request = v1::ReleaseWaveRequest { name, wave, ..Default::default() };
        self.moves.migrations.release_wave(request).await.unwrap();
    }

    async fn resume(&mut self) {
        let request = v1::ResumeMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
        self.moves.migrations.resume_migration(request).await.unwrap();
    }

    /// Waits until each endpoint is at this stage.
    async fn until(&mut self, stages: &[v1::TrafficStage]) -> v1::Migration {
        for _ in 0..1_500 {
            let migration = self.moves.get().await;
            if migration.traffic.iter().map(v1::MigrationTraffic::stage).eq(stages.iter().copied()) {
                return migration;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("not {stages:?}: {:?}", self.moves.get().await)
    }

    async fn found(&self, name: &str) -> (Option<u32>, Option<EndpointStatus>) {
        let Endpoint { properties, .. } =
            self.profile.endpoint(&EndpointKind::External, &endpoint(name)).await.unwrap();
        (properties.weight, properties.endpoint_status)
    }

    /// Where all devices are, and the stamp of the route.
    async fn places(&self) -> (Vec<String>, String) {
        let mut hubs = Vec::new();
        for id in ids() {
            hubs.push(self.moves.world.mapping(&id).await.hub);
        }
        hubs.dedup();
        let route = self.moves.world.client.lookup_route(ROUTE, None).await.unwrap();
        (hubs, route.stamp)
    }

    /// Calls of ARM, however they were answered.
    fn calls(&self) -> u64 {
        let calls = self.moves.world.azure.calls();
        calls.iter().filter(|((name, _), _)| name.starts_with("arm.")).map(|(_, count)| count).sum()
    }

    async fn refuse(&self, operation: &str, status: u16, count: u32) {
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
        self.moves.world.run(Command::FailNext { fault }).await;
    }
}

fn there() -> (Vec<String>, String) {
    (vec![HUBS[2].to_owned()], "t".to_owned())
}

fn home() -> (Vec<String>, String) {
    (vec![HUBS[0].to_owned()], "s".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_and_its_route_turn_first_and_dns_is_waited_out() {
    use v1::TrafficStage::Done;
    let mut turns = Turns::start().await;
    turns.begin(green_for_blue()).await;
    // One wave is at its target, and the other is not: for longer than the leader takes to look.
    for _ in 0..75 {
        assert_eq!(turns.calls(), 0, "ARM was asked before the last flip");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    turns.release().await;
    while turns.calls() == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(turns.places().await, there(), "the flip and the route are there before ARM is asked");
    let done = turns.until(&[Done, Done]).await;
    let flip = done.waves.iter().map(|wave| wave.flip_revision).max().unwrap();
    assert!(flip > 0 && done.revision > flip);
    assert_eq!(turns.found("green").await, (Some(500), Some(EndpointStatus::Enabled)));
    assert_eq!(turns.found("blue").await, (Some(100), Some(EndpointStatus::Disabled)));

    let refused = turns.moves.complete(0).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("what DNS answered before"), "{refused:?}");
    assert!(!done.next_steps.contains(&v1::MigrationVerb::Complete.into()), "{:?}", done.next_steps);
    let settling = turns.moves.until(v1::MigrationPhase::Settling).await;
    let until = done.traffic.iter().map(|told| seconds(told.waits_until.as_ref())).fold(0.0, f64::max);
    for told in &done.traffic {
        let waits = seconds(told.waits_until.as_ref()) - seconds(told.time.as_ref());
        assert!((waits - 3.0).abs() < 1e-6, "{waits} s, and not the profile's time to live");
    }
    let entered = settling.history.iter().find(|change| change.phase() == v1::MigrationPhase::Settling);
    assert!(
        seconds(entered.unwrap().time.as_ref()) >= until + 1.999,
        "the TTL and the margin were not waited out"
    );
    let before = done.traffic[0].before.unwrap();
    assert_eq!((before.weight, before.enabled), (Some(5), Some(false)));

    turns.moves.settled(DEVICES as u32).await;
    turns.moves.complete(0).await.unwrap();
    turns.moves.until(v1::MigrationPhase::Completed).await;
    assert_eq!(turns.moves.calls(PATCH), 2, "each was written once");
    turns.moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_of_a_handover_follow_its_route_when_it_is_completed() {
    use v1::TrafficStage::LeftAlone;
    let mut turns = Turns::start().await;
    turns.begin_as(v1::MigrationMode::Handover, green_for_blue()).await;
    turns.release().await;
    assert_eq!((turns.places().await, turns.calls()), (home(), 0));
    // The first one is refused, and nothing goes back from here.
    turns.refuse(PATCH, 403, 1).await;
    turns.moves.complete(DEVICES as u64).await.unwrap();
    while turns.calls() == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(turns.places().await.1, "t", "the route is there before ARM is asked");
    let mut tries = 0;
    while turns.moves.get().await.traffic.iter().all(|told| told.trouble.is_empty()) {
        tries += 1;
        assert!(tries < 1_500, "{:?}", turns.moves.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let held = turns.moves.get().await;
    assert_eq!((held.phase(), held.next_steps().count()), (v1::MigrationPhase::Completing, 1), "{held:?}");
    turns.moves.complete(0).await.unwrap();
    let done = turns.until(&[LeftAlone, LeftAlone]).await;
    assert!(done.traffic[0].trouble.contains("not today"), "{done:?}");
    turns.moves.until(v1::MigrationPhase::Completed).await;
    assert_eq!(turns.found("green").await, (Some(5), Some(EndpointStatus::Disabled)));
    let blue = turns.found("blue").await;
    assert_eq!(blue, (Some(100), Some(EndpointStatus::Enabled)), "one of them takes part");
    turns.moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_flips_first_and_restores_what_was_there() {
    use v1::TrafficStage::{Done, Returned};
    let mut turns = Turns::start().await;
    turns.begin(green_for_blue()).await;
    turns.release().await;
    turns.until(&[Done, Done]).await;
    turns.moves.roll_back(false).await;
    assert_eq!(turns.places().await, home());
    let back = turns.until(&[Returned, Returned]).await;
    assert_eq!(turns.found("green").await, (Some(5), Some(EndpointStatus::Disabled)));
    assert_eq!(turns.found("blue").await, (Some(100), Some(EndpointStatus::Enabled)));
    let ended = turns.moves.until(v1::MigrationPhase::RolledBack).await;
    let until = back.traffic.iter().map(|told| seconds(told.waits_until.as_ref())).fold(0.0, f64::max);
    assert!(seconds(ended.history.last().unwrap().time.as_ref()) >= until, "DNS was not waited out");
    assert_eq!(turns.moves.calls(PATCH), 4, "each was written once there and once back");
    assert_eq!(ended.outcomes.unwrap().rolled_back, DEVICES as u64);
    turns.moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_arm_refuses_pauses_and_unflips_nothing() {
    use v1::TrafficStage::{Done, Intended, Waiting};
    let mut turns = Turns::start().await;
    turns.begin(green_for_blue()).await;
    // Two that are worth another try, and one that is not.
    turns.refuse(PATCH, 503, 2).await;
    turns.refuse(PATCH, 403, 1).await;
    turns.release().await;
    let paused = turns.moves.until(v1::MigrationPhase::Paused).await;
    assert_eq!(turns.places().await, there(), "an error of ARM unflips nothing");
    let stages: Vec<_> = paused.traffic.iter().map(v1::MigrationTraffic::stage).collect();
    assert_eq!(stages, [Intended, Waiting]);
    assert!(paused.traffic[0].trouble.contains("403"), "{:?}", paused.traffic[0]);
    let why = &paused.history.last().unwrap().reason;
    assert!(why.starts_with("Traffic Manager: ") && why.contains("403"), "{why}");
    assert!(turns.moves.complete(u64::MAX).await.is_err());
    assert_eq!(turns.found("green").await, (Some(5), Some(EndpointStatus::Disabled)));

    turns.resume().await;
    let done = turns.until(&[Done, Done]).await;
    assert!(done.traffic.iter().all(|told| told.trouble.is_empty()));
    turns.moves.until(v1::MigrationPhase::Settling).await;
    turns.moves.settled(DEVICES as u32).await;
    turns.moves.complete(0).await.unwrap();
    turns.moves.until(v1::MigrationPhase::Completed).await;
    turns.moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_somebody_else_changed_is_left_alone_and_listed() {
    use v1::TrafficStage::{Done, LeftAlone, Returned};
    let mut turns = Turns::start().await;
    turns.begin(green_for_blue()).await;
    turns.release().await;
    turns.until(&[Done, Done]).await;
    let change = EndpointChange { weight: Some(7), ..Default::default() };
    turns.profile.patch_endpoint(&EndpointKind::External, &endpoint("green"), &change).await.unwrap();
    turns.moves.roll_back(false).await;
    let back = turns.until(&[LeftAlone, Returned]).await;
    assert!(back.traffic[0].trouble.contains("weight 7"), "{:?}", back.traffic[0]);
    turns.moves.until(v1::MigrationPhase::RolledBack).await;
    assert_eq!(turns.found("green").await, (Some(7), Some(EndpointStatus::Enabled)));
    assert_eq!(turns.found("blue").await, (Some(100), Some(EndpointStatus::Enabled)));
    assert_eq!(turns.places().await, home());
    turns.moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_falls_while_it_writes_is_followed_by_one_that_looks_first() {
    use v1::TrafficStage::{Done, Intended};
    let mut turns = Turns::start().await;
    turns.begin(vec![step("green", Some(500), Some(true))]).await;
    let latency = |ms| Command::Latency { operation: PATCH.to_owned(), ms };
    // Longer than a write may take: none is done before the leader falls.
    turns.moves.world.run(latency(5_000)).await;
    turns.release().await;
    turns.until(&[Intended]).await;
    // What was there is noted, and the write is on its way.
    let Turns { moves, profile } = turns;
    let world = moves.world.restart().await;
    world.run(latency(0)).await;
    let mut turns = Turns { moves: Moves::over(world).await, profile };
    let done = turns.until(&[Done]).await;
    let before = done.traffic[0].before.unwrap();
    assert_eq!((before.weight, before.enabled), (Some(5), Some(false)), "it is known what was there");
    assert!(turns.moves.calls(PATCH) <= 2, "once, and once more for the leader that fell");
    turns.moves.roll_back(false).await;
    turns.moves.until(v1::MigrationPhase::RolledBack).await;
    assert_eq!(turns.found("green").await, (Some(5), Some(EndpointStatus::Disabled)));
    turns.moves.stop().await;
}
