//! Migrations through the API of a real node: what is asked for, and what the driver makes of it.

mod evacuations;
mod plan;
mod repeats;
mod watch;

use std::collections::BTreeMap;

use berth_core::Rejection;
use berth_proto::convert::pack_ids;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_proto::v1::stage_migration_request::Message;
use berth_server::run::Injected;
use futures_util::{StreamExt, stream};
use tonic::Code;
use tonic::transport::Channel;

use crate::{Bench, HUB_1, HUB_2, HUB_3, apply, refused};

/// Devices of a population that takes more than one chunk.
const MANY: usize = 23_000;

/// A node with devices on its first hub, and a client of its migrations.
struct Moves {
    bench: Bench,
    migrations: MigrationServiceClient<Channel>,
}

impl Moves {
    async fn start(devices: usize) -> Self {
        let mut bench = Bench::start().await;
        fill(&mut bench, HUB_1, "d", devices).await;
        Self::over(bench).await
    }

    async fn over(bench: Bench) -> Self {
        let uri = format!("http://{}", bench.node.addresses().client);
        let channel = Channel::from_shared(uri).unwrap().connect().await.unwrap();
        Self { bench, migrations: MigrationServiceClient::new(channel) }
    }

    async fn create(&mut self, spec: v1::MigrationSpec) -> v1::Migration {
        let request = v1::CreateMigrationRequest {
            reason: "because".to_owned(),
            display_name: "to production".to_owned(),
            spec: Some(spec),
            ..Default::default()
        };
        self.migrations.create_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    async fn get(&mut self, name: &str) -> v1::Migration {
        let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.get_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    async fn until(&mut self, name: &str, phase: v1::MigrationPhase) -> v1::Migration {
        let mut positions = self.bench.node.directory().positions();
        let waiting = async {
            loop {
                positions.borrow_and_update();
                let migration = self.get(name).await;
                if migration.phase() == phase {
                    return migration;
                }
                positions.changed().await.unwrap();
            }
        };
        match tokio::time::timeout(std::time::Duration::from_secs(60), waiting).await {
            Ok(migration) => migration,
            Err(_) => panic!("still not {phase:?}: {:?}", self.get(name).await),
        }
    }

    /// Stages a listed population.
    async fn stage(
        &mut self,
        start: v1::StageMigrationStart,
        ids: Vec<String>,
    ) -> v1::StageMigrationResponse {
        let chunks = ids
            .chunks(10_000)
            .map(|ids| Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(ids) }));
        let messages: Vec<_> = std::iter::once(Message::Start(start))
            .chain(chunks)
            .map(|message| v1::StageMigrationRequest { message: Some(message) })
            .collect();
        let answers = self.migrations.stage_migration(stream::iter(messages)).await.unwrap().into_inner();
        let answers: Vec<_> = answers.map(|answer| answer.unwrap()).collect().await;
        let errors = answers.iter().flat_map(|answer| answer.errors.clone()).collect();
        v1::StageMigrationResponse { errors, ..answers.last().unwrap().clone() }
    }

    async fn open(&mut self, name: &str) {
        self.try_open(name).await.unwrap();
    }

    /// Has the members of a selected population chosen.
    async fn try_open(&mut self, name: &str) -> Result<tonic::Response<()>, tonic::Status> {
        let start = v1::StageMigrationStart { name: name.to_owned(), ..Default::default() };
        let messages = [v1::StageMigrationRequest { message: Some(Message::Start(start)) }];
        self.migrations.stage_migration(stream::iter(messages)).await.map(|answer| answer.map(|_| ()))
    }

    async fn start_it(&mut self, name: &str) -> v1::Migration {
        let request = v1::StartMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.start_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    /// Waits until all members are settled, and ends it.
    async fn complete(&mut self, name: &str) -> v1::Migration {
        let mut positions = self.bench.node.directory().positions();
        while {
            let counts = self.get(name).await.members.unwrap();
            counts.staged + counts.instructed + counts.arrived > 0
        } {
            positions.changed().await.unwrap();
        }
        let request = v1::CompleteMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.complete_migration(request).await.unwrap();
        self.until(name, v1::MigrationPhase::Completed).await
    }

    async fn members(&mut self, name: &str, filter: v1::ListMembersRequest) -> Vec<v1::MigrationMember> {
        let mut request = v1::ListMembersRequest { parent: name.to_owned(), page_size: 7_000, ..filter };
        let mut members = Vec::new();
        loop {
            let page = self.migrations.list_members(request.clone()).await.unwrap().into_inner();
            members.extend(page.members);
            if page.next_page_token.is_empty() {
                return members;
            }
            request.page_token = page.next_page_token;
        }
    }

    /// How many devices each hub has, by what lookups of all of them say; and the revision of the newest of them.
    async fn hubs(&mut self, ids: &[String]) -> BTreeMap<String, usize> {
        let mut hubs = BTreeMap::new();
        for id in ids {
            *hubs
                .entry(self.bench.get(id).await.map_or_else(|_| "none".to_owned(), |m| m.hub))
                .or_default() += 1;
        }
        hubs
    }

    /// The stamp that a route of its own leads to, and since which revision.
    async fn route(&mut self) -> (String, u64) {
        let request = v1::LookupRouteRequest { key: "moving.example".to_owned(), consistency: None };
        let answer = self.bench.lookups.lookup_route(request).await.unwrap().into_inner();
        (answer.stamp, answer.revision)
    }

    fn recount(&self) {
        self.bench.node.directory().newest().recount().unwrap();
    }
}

async fn fill(bench: &mut Bench, hub: &str, prefix: &str, devices: usize) {
    let ids: Vec<String> = (0..devices).map(|n| format!("{prefix}{n}")).collect();
    for ids in ids.chunks(10_000) {
        let items = ids.iter().map(|id| crate::assignment(id, hub)).collect();
        let request = v1::BatchAssignRequest { items, ..Default::default() };
        bench.devices.batch_assign(request).await.unwrap();
    }
}

fn ids(prefix: &str, range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|n| format!("{prefix}{n}")).collect()
}

fn hub(name: &str) -> v1::MigrationPlace {
    v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.to_owned())) }
}

/// A cut-over of all that is on the first hub to the second.
fn everybody() -> v1::MigrationSpec {
    let selector = v1::DeviceSelector { hub: HUB_1.to_owned(), ..Default::default() };
    v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver as i32,
        population: Some(v1::migration_spec::Population::Selector(selector)),
        target: Some(hub(HUB_2)),
        ..Default::default()
    }
}

fn listed() -> v1::MigrationSpec {
    let population = v1::migration_spec::Population::Listed(v1::ListedPopulation {});
    v1::MigrationSpec { population: Some(population), ..everybody() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_population_is_cut_over_at_one_revision() {
    let mut moves = Moves::start(MANY).await;
    moves.bench.assign("other", HUB_3).await;
    let routed = v1::MigrationSpec { routes: vec!["app.example".to_owned()], ..everybody() };
    let migration = moves.create(routed).await;
    let noted = &moves.get(&migration.name).await.history[0];
    assert_eq!(noted.actor, "127.0.0.1", "who does not say who it is is known by its address");
    assert_eq!((migration.name.as_str(), migration.phase()), ("migrations/1", v1::MigrationPhase::Planned));
    moves.open("migrations/1").await;
    let staged = moves.until("migrations/1", v1::MigrationPhase::Staged).await;
    assert_eq!((staged.population, staged.members.unwrap().staged), (MANY as u64, MANY as u64));
    assert!(staged.chunks >= 3, "in bounded chunks: {}", staged.chunks);
    let before = moves.bench.get("d17").await.unwrap();
    let told = before.r#move.clone().unwrap();
    assert_eq!((before.hub.as_str(), told.from.as_str(), told.to.as_str()), (HUB_1, HUB_1, HUB_2));
    assert_eq!(told.phase(), v1::MemberPhase::Staged);
    moves.recount();

    let started = moves.start_it("migrations/1").await;
    let flip = started.waves[0].flip_revision;
    let after = moves.bench.get("d17").await.unwrap();
    assert_eq!((after.hub.as_str(), after.epoch, after.revision), (HUB_2, before.epoch + 1, flip));
    assert_eq!(after.origin(), v1::Origin::Migrated);
    moves.complete("migrations/1").await;
    let folded = moves.bench.get("d17").await.unwrap();
    assert_eq!(folded, v1::Mapping { r#move: None, ..after }, "letting go of a member changes no answer");
    moves.recount();

    let done = moves.get("migrations/1").await;
    assert_eq!(done.outcomes.unwrap().settled, MANY as u64);
    let phases: Vec<_> = done.history.iter().map(v1::MigrationPhaseChange::phase).collect();
    use v1::MigrationPhase::{Completed, Completing, Moving, Planned, Settling, Staged, Staging};
    assert_eq!(phases, [Planned, Staging, Staged, Moving, Settling, Completing, Completed]);
    let members = moves.members("migrations/1", v1::ListMembersRequest::default()).await;
    assert_eq!(members.len(), MANY);
    assert!(members.iter().all(|m| m.outcome() == v1::MemberOutcome::Settled && m.hub == HUB_2));
    assert_eq!(moves.bench.get("other").await.unwrap().hub, HUB_3, "who was not selected stays");

    let forget = v1::ForgetMigrationRequest {
        name: "migrations/1".to_owned(),
        request_id: crate::request_id(),
        ..Default::default()
    };
    moves.migrations.forget_migration(forget).await.unwrap();
    let gone = v1::GetMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    assert_eq!(refused(moves.migrations.get_migration(gone).await).0, Code::NotFound);
    moves.recount();
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_reaches_exactly_those_whom_nobody_changed() {
    let mut moves = Moves::start(300).await;
    let canary = v1::WaveSize { size: Some(v1::wave_size::Size::Devices(50)) };
    let rest = v1::WaveSize { size: Some(v1::wave_size::Size::Rest(v1::WaveRest {})) };
    let spec = v1::MigrationSpec {
        waves: vec![canary, rest],
        routes: vec!["moving.example".to_owned()],
        ..everybody()
    };
    let route =
        v1::Route { key: "moving.example".to_owned(), stamp: "test-1".to_owned(), ..Default::default() };
    let routed = v1::DesiredTopology { routes: vec![route], ..Default::default() };
    moves.bench.topology.apply(apply(routed)).await.unwrap();
    moves.create(spec).await;
    moves.open("migrations/1").await;
    moves.until("migrations/1", v1::MigrationPhase::Staged).await;
    let homes: BTreeMap<String, v1::Mapping> = {
        let mut homes = BTreeMap::new();
        for id in ids("d", 0..300) {
            let mapping = moves.bench.get(&id).await.unwrap();
            homes.insert(id, mapping);
        }
        homes
    };
    moves.start_it("migrations/1").await;
    assert_eq!(moves.route().await.0, "test-1", "the route goes with the last wave");
    let hubs = moves.hubs(&ids("d", 0..300)).await;
    assert_eq!(
        hubs,
        BTreeMap::from([(HUB_1.to_owned(), 250), (HUB_2.to_owned(), 50)]),
        "the canary goes first"
    );
    let release = v1::ReleaseWaveRequest { name: "migrations/1".to_owned(), wave: 1, ..Default::default() };
    let paused = moves.migrations.release_wave(release).await.unwrap().into_inner().migration.unwrap();
    assert_eq!(paused.members.unwrap().staged, 0);
    assert_eq!(
        moves.route().await,
        ("prod-1".to_owned(), paused.waves[1].flip_revision),
        "in the same entry"
    );

    // Meanwhile some are changed, and some are removed, one of which comes back.
    moves.until("migrations/1", v1::MigrationPhase::Settling).await;
    moves.bench.assign("d3", HUB_3).await;
    for gone in ["d4", "d5"] {
        let request = v1::RemoveRequest { device_id: gone.to_owned(), ..Default::default() };
        moves.bench.devices.remove(request).await.unwrap();
    }
    moves.bench.assign("d5", HUB_1).await;
    let d5 = moves.bench.get("d5").await.unwrap();
    let roll_back = v1::RollBackMigrationRequest {
        name: "migrations/1".to_owned(),
        reason: "it was a mistake".to_owned(),
        ..Default::default()
    };
    let answer = moves.migrations.roll_back_migration(roll_back.clone()).await;
    assert!(answer.is_ok(), "{answer:?}");
    assert_eq!(moves.route().await.0, "test-1", "and returns at once");
    let done = moves.until("migrations/1", v1::MigrationPhase::RolledBack).await;
    let outcomes = done.outcomes.unwrap();
    assert_eq!((outcomes.rolled_back, outcomes.changed_elsewhere, outcomes.removed), (297, 1, 2));
    assert_eq!(done.population, 300);
    for (id, home) in homes.iter().filter(|(id, _)| !["d3", "d4", "d5"].contains(&id.as_str())) {
        let now = moves.bench.get(id).await.unwrap();
        assert_eq!(
            (now.hub.as_str(), now.status(), &now.labels, now.origin(), now.epoch),
            (home.hub.as_str(), home.status(), &home.labels, home.origin(), home.epoch + 2),
            "{id} is as it was"
        );
        assert_eq!(now.r#move, None);
    }
    assert_eq!(moves.bench.get("d3").await.unwrap().hub, HUB_3);
    assert_eq!(moves.bench.get("d5").await.unwrap(), d5, "who was created anew is another device");
    let wanted = [v1::MemberOutcome::Removed as i32, v1::MemberOutcome::ChangedElsewhere as i32];
    let filter = v1::ListMembersRequest { outcomes: wanted.to_vec(), ..Default::default() };
    let mut exceptions: Vec<String> =
        moves.members("migrations/1", filter).await.into_iter().map(|member| member.device_id).collect();
    exceptions.sort();
    assert_eq!(exceptions, ["d3", "d4", "d5"], "exceptions are listed");
    moves.recount();
    let (code, _) = refused(moves.migrations.roll_back_migration(roll_back).await);
    assert_eq!(code, Code::FailedPrecondition, "it has ended");
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_population_tells_who_is_refused() {
    let mut moves = Moves::start(50).await;
    moves.bench.assign("there", HUB_2).await;
    moves.create(listed()).await;
    let mut asked = ids("d", 0..20);
    asked.insert(7, "nobody".to_owned());
    asked.push("there".to_owned());
    asked.push("d3".to_owned());
    let start = |goes_on: bool| v1::StageMigrationStart {
        name: "migrations/1".to_owned(),
        on_error: if goes_on { v1::OnError::Continue } else { v1::OnError::Stop } as i32,
        seal: true,
        ..Default::default()
    };
    let tried =
        moves.stage(v1::StageMigrationStart { validate_only: true, ..start(false) }, asked.clone()).await;
    assert_eq!((tried.received, tried.taken, tried.refused), (23, 21, 2));
    assert_eq!(moves.get("migrations/1").await.population, 0, "nothing was written");

    let stopped = moves.stage(start(false), asked.clone()).await;
    let first = &stopped.errors[0];
    assert_eq!((first.ordinal, first.device_id.as_str()), (7, "nobody"));
    let why = ApiError::from(first.error.clone().unwrap());
    assert!(matches!(why, ApiError::Rejected(Rejection::DeviceUnknown { .. })), "{why:?}");
    assert_eq!(moves.get("migrations/1").await.phase(), v1::MigrationPhase::Staging, "it is not sealed");

    let staged = moves.stage(start(true), asked).await;
    let mut refused: Vec<(u64, String)> =
        staged.errors.iter().map(|error| (error.ordinal, error.device_id.clone())).collect();
    refused.sort();
    let wanted = [(7, "nobody".to_owned()), (21, "there".to_owned()), (22, "d3".to_owned())];
    assert_eq!(refused[..2], wanted[..2]);
    assert_eq!(staged.taken + staged.members_before + staged.refused, 23);
    let migration = staged.migration.unwrap();
    assert_eq!((migration.phase(), migration.population), (v1::MigrationPhase::Staged, 20));

    let cancel = v1::CancelMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    moves.migrations.cancel_migration(cancel).await.unwrap();
    let ended = moves.until("migrations/1", v1::MigrationPhase::Cancelled).await;
    assert_eq!(ended.outcomes.unwrap().cancelled, 20);
    assert_eq!(moves.bench.get("d3").await.unwrap().r#move, None);
    moves.recount();
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_starts_again_goes_on_where_it_was() {
    let mut moves = Moves::start(MANY).await;
    let automatic = v1::MigrationSpec { automatic: true, ..everybody() };
    moves.create(automatic).await;
    let Moves { bench, .. } = moves;
    let bench = bench.restart(Injected::default()).await;
    let mut moves = Moves::over(bench).await;
    moves.until("migrations/1", v1::MigrationPhase::Settling).await;
    let done = moves.complete("migrations/1").await;
    assert_eq!((done.population, done.outcomes.unwrap().settled), (MANY as u64, MANY as u64));
    moves.recount();
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_makes_no_sense_is_refused_and_changes_nothing() {
    let mut moves = Moves::start(10).await;
    let create =
        |spec: v1::MigrationSpec| v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    let selector = |selector: v1::DeviceSelector| v1::MigrationSpec {
        population: Some(v1::migration_spec::Population::Selector(selector)),
        ..everybody()
    };
    let cases = [
        (
            Code::InvalidArgument,
            v1::MigrationSpec {
                ramp: Some(v1::MigrationRamp { devices_per_minute: 5, ..Default::default() }),
                ..everybody()
            },
        ),
        (Code::InvalidArgument, v1::MigrationSpec { target: None, ..everybody() }),
        (Code::NotFound, v1::MigrationSpec { target: Some(hub("nowhere.example")), ..everybody() }),
        (Code::InvalidArgument, v1::MigrationSpec { target: Some(hub(HUB_1)), ..everybody() }),
        (Code::InvalidArgument, selector(v1::DeviceSelector::default())),
        (Code::NotFound, v1::MigrationSpec { routes: vec!["no.route".to_owned()], ..everybody() }),
    ];
    for (wanted, spec) in cases {
        let (code, error) = refused(moves.migrations.create_migration(create(spec.clone())).await);
        assert_eq!(code, wanted, "{error} for {spec:?}");
    }
    // Nobody could carry it out: no credential is configured.
    let step = v1::TrafficStep {
        subscription: "sub".to_owned(),
        resource_group: "stamps".to_owned(),
        profile: "fleet".to_owned(),
        kind: v1::TrafficEndpointKind::External.into(),
        endpoint: "green".to_owned(),
        weight: Some(500),
        enabled: None,
    };
    let cut_over = v1::MigrationMode::CutOver.into();
    let turning = |step| v1::MigrationSpec { mode: cut_over, traffic: vec![step], ..everybody() };
    let (code, error) = refused(moves.migrations.create_migration(create(turning(step.clone()))).await);
    assert_eq!(code, Code::InvalidArgument);
    let told = error.to_string();
    assert!(told.contains("spec.traffic") && told.contains("arm_credential"), "{told}");
    let wrong = v1::TrafficStep { weight: Some(0), ..step };
    let (_, error) = refused(moves.migrations.create_migration(create(turning(wrong))).await);
    assert!(error.to_string().contains("spec.traffic[0].weight"), "{error}");
    let list = v1::ListMigrationsRequest::default();
    assert!(moves.migrations.list_migrations(list).await.unwrap().into_inner().migrations.is_empty());

    moves.create(everybody()).await;
    let start = v1::StartMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    let (code, error) = refused(moves.migrations.start_migration(start.clone()).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert!(error.to_string().contains("stage it first"), "{error}");
    let stale = v1::StartMigrationRequest { expected_revision: 1, ..start };
    assert_eq!(refused(moves.migrations.start_migration(stale).await).0, Code::Aborted);
    moves.create(everybody()).await;
    assert_eq!(
        moves.get("migrations/2").await.phase(),
        v1::MigrationPhase::Planned,
        "a second plan is in nobody's way"
    );
    moves.bench.stop().await;
}

/// Nobody is asked before a migration goes on by itself, so that one which cannot has to say why where people look.
#[tokio::test(flavor = "multi_thread")]
async fn one_that_cannot_go_on_by_itself_says_why() {
    let mut moves = Moves::start(3).await;
    moves.create(v1::MigrationSpec { automatic: true, ..listed() }).await;
    let start = v1::StageMigrationStart { name: "migrations/1".to_owned(), ..Default::default() };
    moves.stage(start, ids("d", 0..3)).await;
    let set = async |moves: &mut Moves, state: v1::AcceptState| {
        let hub = v1::DesiredHub { name: HUB_2.to_owned(), state: Some(state.into()), ..Default::default() };
        let desired = v1::DesiredTopology { hubs: vec![hub], ..Default::default() };
        moves.bench.topology.apply(apply(desired)).await.unwrap();
    };
    set(&mut moves, v1::AcceptState::Offline).await;
    let seal = v1::SealMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    moves.migrations.seal_migration(seal).await.unwrap();
    let paused = moves.until("migrations/1", v1::MigrationPhase::Paused).await;
    let why = &paused.history.last().unwrap().reason;
    assert!(why.contains(HUB_2) && why.contains("OFFLINE"), "{why}");

    set(&mut moves, v1::AcceptState::Active).await;
    let resume = v1::ResumeMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    moves.migrations.resume_migration(resume).await.unwrap();
    moves.until("migrations/1", v1::MigrationPhase::Settling).await;
    assert_eq!(moves.hubs(&ids("d", 0..3)).await[HUB_2], 3);
}
