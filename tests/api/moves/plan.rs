//! Migration plans, which predict a migration without writing anything.

use std::assert_matches;
use std::collections::BTreeMap;

use berth_proto::v1::plan_migration_request::Message;
use tonic::Status;

use super::*;

impl MigrationNode {
    async fn try_plan(
        &mut self,
        spec: v1::MigrationSpec,
        chunks: &[Vec<String>],
    ) -> Result<tonic::Response<v1::PlanMigrationResponse>, Status> {
        let start = v1::PlanMigrationStart { spec: Some(spec), ..Default::default() };
        let chunks = chunks
            .iter()
            .map(|ids| Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(ids) }));
        let messages: Vec<_> = std::iter::once(Message::Start(start))
            .chain(chunks)
            .map(|message| v1::PlanMigrationRequest { message: Some(message) })
            .collect();
        self.migrations.plan_migration(stream::iter(messages)).await
    }

    /// Returns a plan and asserts that planning wrote nothing.
    async fn plan(&mut self, spec: v1::MigrationSpec, ids: &[String]) -> v1::MigrationPlan {
        let before = self.server.node.directory().newest().revision();
        let chunks: Vec<Vec<String>> = ids.chunks(10_000).map(<[String]>::to_vec).collect();
        let response = self.try_plan(spec, &chunks).await.unwrap().into_inner();
        assert_eq!(self.server.node.directory().newest().revision(), before, "nothing is written");
        assert_eq!(response.header.unwrap().revision, before.0);
        response.plan.unwrap()
    }

    async fn create_planned(
        &mut self,
        spec: v1::MigrationSpec,
        plan_token: &str,
    ) -> Result<tonic::Response<v1::CreateMigrationResponse>, Status> {
        let request = v1::CreateMigrationRequest {
            reason: "because".to_owned(),
            spec: Some(spec),
            plan_token: plan_token.to_owned(),
            ..Default::default()
        };
        self.migrations.create_migration(request).await
    }
}

/// The device count of a conflict, and its samples as (position, device ID).
type ConflictSummary<'a> = (u64, Vec<(u64, &'a str)>);

fn conflicts(plan: &v1::MigrationPlan) -> BTreeMap<&'static str, ConflictSummary<'_>> {
    let by_class = plan.conflicts.iter().map(|conflict| {
        let samples = conflict.samples.iter().map(|sample| (sample.ordinal, sample.device_id.as_str()));
        (conflict.class().as_str_name(), (conflict.devices, samples.collect()))
    });
    by_class.collect()
}

fn pair(from: &str, to: &str, devices: u64) -> v1::PlannedPair {
    v1::PlannedPair { from: from.to_owned(), to: to.to_owned(), devices }
}

#[tokio::test(flavor = "multi_thread")]
async fn selector_plan_matches_staging() {
    let mut test = MigrationNode::start(MANY).await;
    test.server.assign("other", HUB_3).await;
    let canary = v1::WaveSize { size: Some(v1::wave_size::Size::Devices(50)) };
    let share = v1::WaveSize { size: Some(v1::wave_size::Size::BasisPoints(1_000)) };
    let rest = v1::WaveSize { size: Some(v1::wave_size::Size::Rest(v1::WaveRest {})) };
    let spec = v1::MigrationSpec { waves: vec![canary, share, rest], ..hub_cut_over() };
    let plan = test.plan(spec.clone(), &[]).await;
    assert_eq!((plan.population, plan.members), (MANY as u64, MANY as u64));
    assert_eq!(plan.pairs, [pair(HUB_1, HUB_2, MANY as u64)]);
    assert!(plan.obstacles.is_empty() && plan.takes.is_some(), "{plan:?}");
    let seats: Vec<_> =
        plan.seats.iter().map(|place| (place.name.as_str(), place.needed, place.free)).collect();
    assert_eq!(seats, [("prod-1", MANY as u64, None), (HUB_2, MANY as u64, Some(1_000_000))]);
    assert!(plan.warnings.iter().any(|warning| warning.contains("still accepts new devices")), "{plan:?}");
    // The plan assumes 100 connections per second for a hub of unknown tier.
    let binding = &plan.limits[0];
    assert_eq!((binding.kind(), binding.units), (v1::PlanLimitKind::HubConnections, MANY as u64));
    assert_eq!(plan.takes.unwrap().seconds, 230);

    test.create(spec).await;
    test.stage_selected("migrations/1").await;
    let staged = test.wait_for_phase("migrations/1", v1::MigrationPhase::Staged).await;
    let waves: Vec<u64> = staged.waves.iter().map(|wave| wave.members.unwrap().staged).collect();
    assert_eq!(plan.waves.iter().map(|wave| wave.devices).collect::<Vec<_>>(), waves);

    // Staged members cannot join another migration.
    let plan = test.plan(hub_cut_over(), &[]).await;
    assert_eq!((plan.population, plan.members), (MANY as u64, 0));
    assert_eq!(conflicts(&plan)["PLAN_CONFLICT_CLASS_IN_MIGRATION"].0, MANY as u64);
    let obstacles: Vec<String> =
        plan.obstacles.iter().map(|error| ApiError::from(error.clone()).to_string()).collect();
    assert!(obstacles[0].contains("is in migration 1 already"), "{obstacles:?}");
    assert!(obstacles[1].contains("none of its 23,000 devices"), "{obstacles:?}");
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn list_plan_matches_staging() {
    let mut test = MigrationNode::start(12_000).await;
    test.server.assign("at-target", HUB_2).await;
    let mut devices = ids("d", 0..12_000);
    devices.insert(7, "unknown".to_owned());
    devices.push("at-target".to_owned());
    devices.push("d3".to_owned());
    let plan = test.plan(listed_cut_over(), &devices).await;
    assert_eq!((plan.population, plan.members), (12_003, 12_000));
    let by_class = conflicts(&plan);
    assert_eq!(by_class["PLAN_CONFLICT_CLASS_UNKNOWN"], (1, vec![(7, "unknown")]));
    assert_eq!(by_class["PLAN_CONFLICT_CLASS_AT_TARGET"], (1, vec![(12_001, "at-target")]));
    assert_eq!(by_class["PLAN_CONFLICT_CLASS_REPEATED"], (1, vec![(12_002, "d3")]));
    assert_eq!(by_class["PLAN_CONFLICT_CLASS_NO_SCOPE"].0, 12_000);
    assert_eq!(by_class["PLAN_CONFLICT_CLASS_NO_SCOPE"].1.len(), 10, "samples are limited to ten");

    test.create(listed_cut_over()).await;
    let start = v1::StageMigrationStart {
        name: "migrations/1".to_owned(),
        on_error: v1::OnError::Continue as i32,
        ..Default::default()
    };
    let staged = test.stage(start, devices).await;
    assert_eq!(staged.taken, plan.members);
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_reports_missing_capacity() {
    let mut test = MigrationNode::start(100).await;
    let limit = |devices| Some(v1::DesiredLimit { devices: Some(devices) });
    let tight = v1::DesiredHub {
        name: HUB_2.to_owned(),
        capacity: Some(v1::DesiredCapacity { soft: limit(20), hard: limit(60) }),
        ..Default::default()
    };
    let edit = v1::DesiredTopology { hubs: vec![tight], ..Default::default() };
    test.server.topology.apply(apply(edit)).await.unwrap();
    let plan = test.plan(hub_cut_over(), &[]).await;
    assert_eq!((plan.members, conflicts(&plan)["PLAN_CONFLICT_CLASS_NO_SEATS"].0), (100, 40));
    let Ok(Rejection::Full { asked, hard, name, .. }) = (match ApiError::from(plan.obstacles[0].clone()) {
        ApiError::Rejected(rejection) => Ok(rejection),
        other => Err(other),
    }) else {
        panic!("{:?}", plan.obstacles)
    };
    assert_eq!((asked, hard, name.as_str()), (100, 60, HUB_2));
    // Staging and automatic creation fail before they write anything.
    test.create(hub_cut_over()).await;
    let (code, full) = expect_error(test.try_stage_selected("migrations/1").await);
    assert!(code == Code::ResourceExhausted && full.to_string().contains("100 more requested"), "{full}");
    let automatic = v1::MigrationSpec { automatic: true, ..hub_cut_over() };
    assert_eq!(expect_error(test.create_planned(automatic, "").await).0, Code::ResourceExhausted);
    assert_eq!(test.get("migrations/1").await.phase(), v1::MigrationPhase::Planned);
    let overcommitted = test.plan(v1::MigrationSpec { overcommit: true, ..hub_cut_over() }, &[]).await;
    assert!(overcommitted.obstacles.is_empty());
    assert!(
        overcommitted.warnings.iter().any(|warning| warning.contains("overcommitted by 40 seats")),
        "{overcommitted:?}"
    );
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_plan_requests_are_rejected() {
    let mut test = MigrationNode::start(3).await;
    let to = |name: &str| v1::MigrationSpec { target: Some(hub(name)), ..hub_cut_over() };
    assert_eq!(expect_error(test.try_plan(to("nowhere.example"), &[]).await).0, Code::NotFound);
    let (code, error) = expect_error(test.try_plan(to(HUB_1), &[]).await);
    assert_eq!(
        (code, error),
        (Code::InvalidArgument, ApiError::Rejected(Rejection::TargetIsSource { place: HUB_1.to_owned() }))
    );
    let everything = v1::MigrationSpec {
        population: Some(v1::migration_spec::Population::Selector(v1::DeviceSelector::default())),
        ..hub_cut_over()
    };
    let (code, error) = expect_error(test.try_plan(everything, &[]).await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("every device"), "{error}");
    let (code, error) =
        expect_error(test.try_plan(listed_cut_over(), &[vec!["d1".to_owned(), "d 2".to_owned()]]).await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("position 1"), "{error}");
    let (code, _) = expect_error(test.try_plan(listed_cut_over(), &[Vec::new()]).await);
    assert_eq!(code, Code::InvalidArgument, "an empty chunk");
    let chunk = Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(["d1"]) });
    let messages = [v1::PlanMigrationRequest { message: Some(chunk) }];
    let (code, error) = expect_error(test.migrations.plan_migration(stream::iter(messages)).await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("start"), "{error}");
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn seal_rejects_a_list_that_differs_from_the_plan() {
    let mut test = MigrationNode::start(33).await;
    let token = test.try_plan(listed_cut_over(), &[ids("d", 0..2)]).await.unwrap().into_inner().plan_token;
    for (number, devices, is_sealed) in [(1, ids("d", 2..33), false), (2, ids("d", 0..2), true)] {
        let migration =
            test.create_planned(listed_cut_over(), &token).await.unwrap().into_inner().migration.unwrap();
        assert_eq!(migration.name, format!("migrations/{number}"));
        let start = v1::StageMigrationStart { name: migration.name.clone(), ..Default::default() };
        test.stage(start, devices).await;
        let seal = v1::SealMigrationRequest { name: migration.name.clone(), ..Default::default() };
        match test.migrations.seal_migration(seal).await {
            Ok(_) => assert!(is_sealed),
            Err(error) => assert!(!is_sealed && error.message().contains("31 members"), "{error:?}"),
        }
        let cancel = v1::CancelMigrationRequest { name: migration.name.clone(), ..Default::default() };
        test.migrations.cancel_migration(cancel).await.unwrap();
        test.wait_for_phase(&migration.name, v1::MigrationPhase::Cancelled).await;
        // The reservation is released, so the token is valid for the next iteration.
    }
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_of_existing_migration_covers_remaining_members() {
    let mut test = MigrationNode::start(30).await;
    test.create(hub_cut_over()).await;
    test.stage_selected("migrations/1").await;
    test.wait_for_phase("migrations/1", v1::MigrationPhase::Staged).await;
    let start = v1::PlanMigrationStart { migration: "migrations/1".to_owned(), ..Default::default() };
    let messages = [v1::PlanMigrationRequest { message: Some(Message::Start(start)) }];
    let rest = test.migrations.plan_migration(stream::iter(messages)).await.unwrap().into_inner();
    let plan = rest.plan.unwrap();
    assert_eq!((plan.members, plan.limits[0].units), (30, 30), "{plan:?}");
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_plan_token_is_rejected() {
    let mut test = MigrationNode::start(30).await;
    let token = test.try_plan(hub_cut_over(), &[]).await.unwrap().into_inner().plan_token;
    // An unrelated write does not invalidate the token.
    let unplaced = v1::DeviceAssignment { device_id: "unplaced".to_owned(), ..Default::default() };
    let request = v1::AssignRequest { assignment: Some(unplaced), ..Default::default() };
    test.server.devices.assign(request).await.unwrap();
    let migration =
        test.create_planned(hub_cut_over(), &token).await.unwrap().into_inner().migration.unwrap();
    let reason = &migration.history[0].reason;
    assert!(reason.starts_with("because (planned at revision ") && reason.contains("30 of "), "{reason}");

    // A different spec invalidates the token, and so does a new device on the source.
    let token = test.try_plan(hub_cut_over(), &[]).await.unwrap().into_inner().plan_token;
    let other = v1::MigrationSpec { overcommit: true, ..hub_cut_over() };
    for (spec, added) in [(other, None), (hub_cut_over(), Some("late"))] {
        if let Some(device) = added {
            test.server.assign(device, HUB_1).await;
        }
        let (code, error) = expect_error(test.create_planned(spec, &token).await);
        assert_eq!(code, Code::FailedPrecondition);
        assert_matches!(error, ApiError::StalePlan { planned_at: 1.. });
    }
    let again = test.try_plan(hub_cut_over(), &[]).await.unwrap().into_inner().plan_token;
    test.create_planned(hub_cut_over(), &again).await.unwrap();
    let (code, error) = expect_error(test.create_planned(hub_cut_over(), "malformed").await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("plan_token"), "{error}");
    test.server.stop().await;
}

/// A token hashes `Debug` output. A renamed field would invalidate the reviewed plans during a rolling upgrade.
#[tokio::test(flavor = "multi_thread")]
async fn plan_token_keeps_its_hash_across_releases() {
    let mut test = MigrationNode::start(3).await;
    let labels = [("ring".to_owned(), "1".to_owned())].into();
    let selector = v1::DeviceSelector { hub: HUB_1.to_owned(), labels, ..Default::default() };
    let abort = v1::AbortRule { failed_basis_points: Some(500), ..Default::default() };
    let step = v1::TrafficStep {
        subscription: "00000000-0000-0000-0000-000000000001".to_owned(),
        resource_group: "group".to_owned(),
        profile: "profile".to_owned(),
        kind: v1::TrafficEndpointKind::Azure.into(),
        endpoint: "endpoint".to_owned(),
        weight: Some(1),
        enabled: None,
    };
    let sizes = [v1::wave_size::Size::Devices(1), v1::wave_size::Size::Rest(v1::WaveRest {})];
    let detailed = v1::MigrationSpec {
        population: Some(v1::migration_spec::Population::Selector(selector)),
        waves: sizes.map(|size| v1::WaveSize { size: Some(size) }).into(),
        ramp: Some(v1::MigrationRamp {
            abort: Some(abort),
            nudge_method: "register".to_owned(),
            ..Default::default()
        }),
        traffic: vec![step],
        ..hub_cut_over()
    };
    let mut hashes = Vec::new();
    for spec in [hub_cut_over(), detailed] {
        let token = test.try_plan(spec, &[]).await.unwrap().into_inner().plan_token;
        hashes.push(berth_proto::PlanToken::decode(&token).unwrap().inputs_hash);
    }
    assert_eq!(hashes, [16_722_071_038_211_263_560, 9_993_701_623_501_846_233]);
    test.server.stop().await;
}
