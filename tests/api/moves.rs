//! The migration API and the migration driver, on one node without Azure.

mod plan;
mod repeats;
mod watch;

use std::assert_matches;
use std::collections::BTreeMap;

use berth_core::Rejection;
use berth_proto::convert::pack_ids;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_proto::v1::stage_migration_request::Message;
use berth_server::run::Dependencies;
use futures_util::{StreamExt, stream};
use tonic::Code;
use tonic::transport::Channel;

use crate::{HUB_1, HUB_2, HUB_3, TestNode, apply, expect_error};

/// Enough devices for several staging chunks.
pub const MANY: usize = 23_000;

/// A node with devices on its first hub, and a migration client.
pub struct MigrationNode {
    pub server: TestNode,
    pub migrations: MigrationServiceClient<Channel>,
}

impl MigrationNode {
    pub async fn start(devices: usize) -> Self {
        let mut server = TestNode::start().await;
        fill(&mut server, HUB_1, "d", devices).await;
        Self::new(server)
    }

    fn new(server: TestNode) -> Self {
        Self { migrations: MigrationServiceClient::new(server.node.channel()), server }
    }

    pub async fn create(&mut self, spec: v1::MigrationSpec) -> v1::Migration {
        let request = v1::CreateMigrationRequest {
            reason: "because".to_owned(),
            display_name: "to production".to_owned(),
            spec: Some(spec),
            ..Default::default()
        };
        self.migrations.create_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    pub async fn get(&mut self, name: &str) -> v1::Migration {
        let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.get_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    pub async fn wait_for_phase(&mut self, name: &str, phase: v1::MigrationPhase) -> v1::Migration {
        let mut positions = self.server.node.directory().positions();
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
    pub async fn stage(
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
        let responses = self.migrations.stage_migration(stream::iter(messages)).await.unwrap().into_inner();
        let responses: Vec<_> = responses.map(|response| response.unwrap()).collect().await;
        let errors = responses.iter().flat_map(|response| response.errors.clone()).collect();
        v1::StageMigrationResponse { errors, ..responses.last().unwrap().clone() }
    }

    async fn stage_selected(&mut self, name: &str) {
        self.try_stage_selected(name).await.unwrap();
    }

    /// Starts staging a migration whose population is a selector.
    pub async fn try_stage_selected(&mut self, name: &str) -> Result<tonic::Response<()>, tonic::Status> {
        let start = v1::StageMigrationStart { name: name.to_owned(), ..Default::default() };
        let messages = [v1::StageMigrationRequest { message: Some(Message::Start(start)) }];
        self.migrations.stage_migration(stream::iter(messages)).await.map(|response| response.map(|_| ()))
    }

    async fn start_migration(&mut self, name: &str) -> v1::Migration {
        let request = v1::StartMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.start_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    /// Waits until all members have settled, then completes the migration.
    pub async fn complete(&mut self, name: &str) -> v1::Migration {
        let mut positions = self.server.node.directory().positions();
        while {
            let counts = self.get(name).await.members.unwrap();
            counts.staged + counts.instructed + counts.arrived > 0
        } {
            positions.changed().await.unwrap();
        }
        let request = v1::CompleteMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.complete_migration(request).await.unwrap();
        self.wait_for_phase(name, v1::MigrationPhase::Completed).await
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

    /// Counts the given devices by hub. Unknown devices count under `none`.
    pub async fn count_by_hub(&mut self, ids: &[String]) -> BTreeMap<String, usize> {
        let mut hubs = BTreeMap::new();
        for id in ids {
            *hubs
                .entry(self.server.get(id).await.map_or_else(|_| "none".to_owned(), |m| m.hub))
                .or_default() += 1;
        }
        hubs
    }

    /// Returns the stamp and revision of the route `moving.example`.
    async fn route(&mut self) -> (String, u64) {
        let request = v1::LookupRouteRequest { key: "moving.example".to_owned(), consistency: None };
        let response = self.server.lookups.lookup_route(request).await.unwrap().into_inner();
        (response.stamp, response.revision)
    }

    pub fn recount(&self) {
        self.server.node.directory().newest().recount().unwrap();
    }
}

async fn fill(server: &mut TestNode, hub: &str, prefix: &str, devices: usize) {
    let ids: Vec<String> = (0..devices).map(|n| format!("{prefix}{n}")).collect();
    for ids in ids.chunks(10_000) {
        let items = ids.iter().map(|id| crate::assignment(id, hub)).collect();
        let request = v1::BatchAssignRequest { items, ..Default::default() };
        server.devices.batch_assign(request).await.unwrap();
    }
}

pub fn ids(prefix: &str, range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|n| format!("{prefix}{n}")).collect()
}

pub fn hub(name: &str) -> v1::MigrationPlace {
    v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.to_owned())) }
}

/// A cut-over of all devices from the first hub to the second.
pub fn hub_cut_over() -> v1::MigrationSpec {
    let selector = v1::DeviceSelector { hub: HUB_1.to_owned(), ..Default::default() };
    v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver as i32,
        population: Some(v1::migration_spec::Population::Selector(selector)),
        target: Some(hub(HUB_2)),
        ..Default::default()
    }
}

pub fn listed_cut_over() -> v1::MigrationSpec {
    let population = v1::migration_spec::Population::Listed(v1::ListedPopulation {});
    v1::MigrationSpec { population: Some(population), ..hub_cut_over() }
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_over_flips_all_members_at_one_revision() {
    let mut test = MigrationNode::start(MANY).await;
    test.server.assign("other", HUB_3).await;
    let routed = v1::MigrationSpec { routes: vec!["app.example".to_owned()], ..hub_cut_over() };
    let migration = test.create(routed).await;
    let entry = &test.get(&migration.name).await.history[0];
    assert_eq!(entry.actor, "127.0.0.1", "an anonymous caller is recorded by address");
    assert_eq!((migration.name.as_str(), migration.phase()), ("migrations/1", v1::MigrationPhase::Planned));
    test.stage_selected("migrations/1").await;
    let staged = test.wait_for_phase("migrations/1", v1::MigrationPhase::Staged).await;
    assert_eq!((staged.population, staged.members.unwrap().staged), (MANY as u64, MANY as u64));
    assert!(staged.chunks >= 3, "in bounded chunks: {}", staged.chunks);
    let before = test.server.get("d17").await.unwrap();
    let membership = before.r#move.clone().unwrap();
    assert_eq!(
        (before.hub.as_str(), membership.from.as_str(), membership.to.as_str()),
        (HUB_1, HUB_1, HUB_2)
    );
    assert_eq!(membership.phase(), v1::MemberPhase::Staged);
    test.recount();

    let started = test.start_migration("migrations/1").await;
    let flip = started.waves[0].flip_revision;
    let after = test.server.get("d17").await.unwrap();
    assert_eq!((after.hub.as_str(), after.epoch, after.revision), (HUB_2, before.epoch + 1, flip));
    assert_eq!(after.origin(), v1::Origin::Migrated);
    test.complete("migrations/1").await;
    let finalized = test.server.get("d17").await.unwrap();
    assert_eq!(finalized, v1::Mapping { r#move: None, ..after }, "finalizing must not change the mapping");
    test.recount();

    let done = test.get("migrations/1").await;
    assert_eq!(done.outcomes.unwrap().settled, MANY as u64);
    let phases: Vec<_> = done.history.iter().map(v1::MigrationPhaseChange::phase).collect();
    use v1::MigrationPhase::{Completed, Completing, Moving, Planned, Settling, Staged, Staging};
    assert_eq!(phases, [Planned, Staging, Staged, Moving, Settling, Completing, Completed]);
    let members = test.members("migrations/1", v1::ListMembersRequest::default()).await;
    assert_eq!(members.len(), MANY);
    assert!(members.iter().all(|m| m.outcome() == v1::MemberOutcome::Settled && m.hub == HUB_2));
    assert_eq!(test.server.get("other").await.unwrap().hub, HUB_3, "an unselected device must not move");

    let forget = v1::ForgetMigrationRequest {
        name: "migrations/1".to_owned(),
        request_id: crate::request_id(),
        ..Default::default()
    };
    test.migrations.forget_migration(forget).await.unwrap();
    let gone = v1::GetMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    assert_eq!(expect_error(test.migrations.get_migration(gone).await).0, Code::NotFound);
    test.recount();
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_skips_members_changed_elsewhere() {
    let mut test = MigrationNode::start(300).await;
    let canary = v1::WaveSize { size: Some(v1::wave_size::Size::Devices(50)) };
    let rest = v1::WaveSize { size: Some(v1::wave_size::Size::Rest(v1::WaveRest {})) };
    let spec = v1::MigrationSpec {
        waves: vec![canary, rest],
        routes: vec!["moving.example".to_owned()],
        ..hub_cut_over()
    };
    let route =
        v1::Route { key: "moving.example".to_owned(), stamp: "test-1".to_owned(), ..Default::default() };
    let routed = v1::DesiredTopology { routes: vec![route], ..Default::default() };
    test.server.topology.apply(apply(routed)).await.unwrap();
    test.create(spec).await;
    test.stage_selected("migrations/1").await;
    test.wait_for_phase("migrations/1", v1::MigrationPhase::Staged).await;
    let originals: BTreeMap<String, v1::Mapping> = {
        let mut originals = BTreeMap::new();
        for id in ids("d", 0..300) {
            let mapping = test.server.get(&id).await.unwrap();
            originals.insert(id, mapping);
        }
        originals
    };
    test.start_migration("migrations/1").await;
    assert_eq!(test.route().await.0, "test-1", "the route changes only with the last wave");
    let hubs = test.count_by_hub(&ids("d", 0..300)).await;
    assert_eq!(
        hubs,
        BTreeMap::from([(HUB_1.to_owned(), 250), (HUB_2.to_owned(), 50)]),
        "the canary goes first"
    );
    let release = v1::ReleaseWaveRequest { name: "migrations/1".to_owned(), wave: 1, ..Default::default() };
    let released = test.migrations.release_wave(release).await.unwrap().into_inner().migration.unwrap();
    assert_eq!(released.members.unwrap().staged, 0);
    assert_eq!(
        test.route().await,
        ("prod-1".to_owned(), released.waves[1].flip_revision),
        "the route changes at the revision of the flip"
    );

    // Move one member, remove two, and recreate one of those.
    test.wait_for_phase("migrations/1", v1::MigrationPhase::Settling).await;
    test.server.assign("d3", HUB_3).await;
    for gone in ["d4", "d5"] {
        let request = v1::RemoveRequest { device_id: gone.to_owned(), ..Default::default() };
        test.server.devices.remove(request).await.unwrap();
    }
    test.server.assign("d5", HUB_1).await;
    let d5 = test.server.get("d5").await.unwrap();
    let roll_back = v1::RollBackMigrationRequest {
        name: "migrations/1".to_owned(),
        reason: "it was a mistake".to_owned(),
        ..Default::default()
    };
    let response = test.migrations.roll_back_migration(roll_back.clone()).await;
    assert!(response.is_ok(), "{response:?}");
    assert_eq!(test.route().await.0, "test-1", "the route reverts immediately");
    let done = test.wait_for_phase("migrations/1", v1::MigrationPhase::RolledBack).await;
    let outcomes = done.outcomes.unwrap();
    assert_eq!((outcomes.rolled_back, outcomes.changed_elsewhere, outcomes.removed), (297, 1, 2));
    assert_eq!(done.population, 300);
    for (id, original) in originals.iter().filter(|(id, _)| !["d3", "d4", "d5"].contains(&id.as_str())) {
        let now = test.server.get(id).await.unwrap();
        assert_eq!(
            (now.hub.as_str(), now.status(), &now.labels, now.origin(), now.epoch),
            (
                original.hub.as_str(),
                original.status(),
                &original.labels,
                original.origin(),
                original.epoch + 2
            ),
            "{id} was not restored"
        );
        assert_eq!(now.r#move, None);
    }
    assert_eq!(test.server.get("d3").await.unwrap().hub, HUB_3);
    assert_eq!(test.server.get("d5").await.unwrap(), d5, "a recreated device is not a member");
    let expected = [v1::MemberOutcome::Removed as i32, v1::MemberOutcome::ChangedElsewhere as i32];
    let filter = v1::ListMembersRequest { outcomes: expected.to_vec(), ..Default::default() };
    let mut exceptions: Vec<String> =
        test.members("migrations/1", filter).await.into_iter().map(|member| member.device_id).collect();
    exceptions.sort();
    assert_eq!(exceptions, ["d3", "d4", "d5"], "exceptions are listed");
    test.recount();
    let (code, _) = expect_error(test.migrations.roll_back_migration(roll_back).await);
    assert_eq!(code, Code::FailedPrecondition, "the migration has ended");
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn staging_a_list_reports_rejected_devices() {
    let mut test = MigrationNode::start(50).await;
    test.server.assign("at-target", HUB_2).await;
    test.create(listed_cut_over()).await;
    let mut devices = ids("d", 0..20);
    devices.insert(7, "unknown".to_owned());
    devices.push("at-target".to_owned());
    devices.push("d3".to_owned());
    let start = |continue_on_error: bool| v1::StageMigrationStart {
        name: "migrations/1".to_owned(),
        on_error: if continue_on_error { v1::OnError::Continue } else { v1::OnError::Stop } as i32,
        seal: true,
        ..Default::default()
    };
    let dry_run =
        test.stage(v1::StageMigrationStart { validate_only: true, ..start(false) }, devices.clone()).await;
    assert_eq!((dry_run.received, dry_run.taken, dry_run.refused), (23, 21, 2));
    assert_eq!(test.get("migrations/1").await.population, 0, "nothing was written");

    let stopped = test.stage(start(false), devices.clone()).await;
    let first = &stopped.errors[0];
    assert_eq!((first.ordinal, first.device_id.as_str()), (7, "unknown"));
    let reason = ApiError::from(first.error.clone().unwrap());
    assert_matches!(reason, ApiError::Rejected(Rejection::DeviceUnknown { .. }));
    assert_eq!(
        test.get("migrations/1").await.phase(),
        v1::MigrationPhase::Staging,
        "an error must prevent sealing"
    );

    let staged = test.stage(start(true), devices).await;
    let mut refused: Vec<(u64, String)> =
        staged.errors.iter().map(|error| (error.ordinal, error.device_id.clone())).collect();
    refused.sort();
    let expected = [(7, "unknown".to_owned()), (21, "at-target".to_owned()), (22, "d3".to_owned())];
    assert_eq!(refused[..2], expected[..2]);
    assert_eq!(staged.taken + staged.members_before + staged.refused, 23);
    let migration = staged.migration.unwrap();
    assert_eq!((migration.phase(), migration.population), (v1::MigrationPhase::Staged, 20));

    let cancel = v1::CancelMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    test.migrations.cancel_migration(cancel).await.unwrap();
    let ended = test.wait_for_phase("migrations/1", v1::MigrationPhase::Cancelled).await;
    assert_eq!(ended.outcomes.unwrap().cancelled, 20);
    assert_eq!(test.server.get("d3").await.unwrap().r#move, None);
    test.recount();
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_resumes_after_restart() {
    let mut test = MigrationNode::start(MANY).await;
    let automatic = v1::MigrationSpec { automatic: true, ..hub_cut_over() };
    test.create(automatic).await;
    let MigrationNode { server, .. } = test;
    let server = server.restart(Dependencies::default()).await;
    let mut test = MigrationNode::new(server);
    test.wait_for_phase("migrations/1", v1::MigrationPhase::Settling).await;
    let done = test.complete("migrations/1").await;
    assert_eq!((done.population, done.outcomes.unwrap().settled), (MANY as u64, MANY as u64));
    test.recount();
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_change_nothing() {
    let mut test = MigrationNode::start(10).await;
    let create =
        |spec: v1::MigrationSpec| v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    let selector = |selector: v1::DeviceSelector| v1::MigrationSpec {
        population: Some(v1::migration_spec::Population::Selector(selector)),
        ..hub_cut_over()
    };
    let cases = [
        (
            Code::InvalidArgument,
            v1::MigrationSpec {
                ramp: Some(v1::MigrationRamp { devices_per_minute: 5, ..Default::default() }),
                ..hub_cut_over()
            },
        ),
        (Code::InvalidArgument, v1::MigrationSpec { target: None, ..hub_cut_over() }),
        (Code::NotFound, v1::MigrationSpec { target: Some(hub("nowhere.example")), ..hub_cut_over() }),
        (Code::InvalidArgument, v1::MigrationSpec { target: Some(hub(HUB_1)), ..hub_cut_over() }),
        (Code::InvalidArgument, selector(v1::DeviceSelector::default())),
        (Code::NotFound, v1::MigrationSpec { routes: vec!["no.route".to_owned()], ..hub_cut_over() }),
    ];
    for (expected, spec) in cases {
        let (code, error) = expect_error(test.migrations.create_migration(create(spec.clone())).await);
        assert_eq!(code, expected, "{error} for {spec:?}");
    }
    // Traffic Manager steps need an ARM credential, and none is configured.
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
    let with_traffic = |step| v1::MigrationSpec { mode: cut_over, traffic: vec![step], ..hub_cut_over() };
    let (code, error) =
        expect_error(test.migrations.create_migration(create(with_traffic(step.clone()))).await);
    assert_eq!(code, Code::InvalidArgument);
    let message = error.to_string();
    assert!(message.contains("spec.traffic") && message.contains("arm_credential"), "{message}");
    let wrong = v1::TrafficStep { weight: Some(0), ..step };
    let (_, error) = expect_error(test.migrations.create_migration(create(with_traffic(wrong))).await);
    assert!(error.to_string().contains("spec.traffic[0].weight"), "{error}");
    let list = v1::ListMigrationsRequest::default();
    assert!(test.migrations.list_migrations(list).await.unwrap().into_inner().migrations.is_empty());

    test.create(hub_cut_over()).await;
    let start = v1::StartMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    let (code, error) = expect_error(test.migrations.start_migration(start.clone()).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert!(error.to_string().contains("stage it first"), "{error}");
    let stale = v1::StartMigrationRequest { expected_revision: 1, ..start };
    assert_eq!(expect_error(test.migrations.start_migration(stale).await).0, Code::Aborted);
    test.create(hub_cut_over()).await;
    assert_eq!(
        test.get("migrations/2").await.phase(),
        v1::MigrationPhase::Planned,
        "planned migrations may overlap"
    );
    test.server.stop().await;
}

/// An automatic step has no caller to return an error to, so the reason goes into the history.
#[tokio::test(flavor = "multi_thread")]
async fn blocked_automatic_migration_pauses_with_reason() {
    let mut test = MigrationNode::start(3).await;
    // Otherwise the leader would wait for the target, and not try the start.
    let accept = vec!["DESTINATION_DOWN".to_owned()];
    test.create(v1::MigrationSpec { automatic: true, accept, ..listed_cut_over() }).await;
    let start = v1::StageMigrationStart { name: "migrations/1".to_owned(), ..Default::default() };
    test.stage(start, ids("d", 0..3)).await;
    let set = async |test: &mut MigrationNode, state: v1::AcceptState| {
        let hub = v1::DesiredHub { name: HUB_2.to_owned(), state: Some(state.into()), ..Default::default() };
        let desired = v1::DesiredTopology { hubs: vec![hub], ..Default::default() };
        test.server.topology.apply(apply(desired)).await.unwrap();
    };
    set(&mut test, v1::AcceptState::Offline).await;
    let seal = v1::SealMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    test.migrations.seal_migration(seal).await.unwrap();
    let paused = test.wait_for_phase("migrations/1", v1::MigrationPhase::Paused).await;
    let reason = &paused.history.last().unwrap().reason;
    assert!(reason.contains(HUB_2) && reason.contains("OFFLINE"), "{reason}");

    set(&mut test, v1::AcceptState::Active).await;
    let resume = v1::ResumeMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    test.migrations.resume_migration(resume).await.unwrap();
    test.wait_for_phase("migrations/1", v1::MigrationPhase::Settling).await;
    assert_eq!(test.count_by_hub(&ids("d", 0..3)).await[HUB_2], 3);
}
