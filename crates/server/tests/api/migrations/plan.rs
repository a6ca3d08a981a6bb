//! Plans: what they tell is what becomes of the migration, and nothing is written.

use std::collections::BTreeMap;

use berth_proto::v1::plan_migration_request::Message;
use tonic::Status;

use super::*;

impl Moves {
    async fn planned(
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

    /// A plan, which writes nothing.
    async fn plan(&mut self, spec: v1::MigrationSpec, ids: &[String]) -> v1::MigrationPlan {
        let before = self.bench.node.directory().newest().revision();
        let chunks: Vec<Vec<String>> = ids.chunks(10_000).map(<[String]>::to_vec).collect();
        let answer = self.planned(spec, &chunks).await.unwrap().into_inner();
        assert_eq!(self.bench.node.directory().newest().revision(), before, "nothing is written");
        assert_eq!(answer.header.unwrap().revision, before.0);
        answer.plan.unwrap()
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

/// How many devices, and some of them with their positions.
type Told<'a> = (u64, Vec<(u64, &'a str)>);

fn conflicts(plan: &v1::MigrationPlan) -> BTreeMap<&'static str, Told<'_>> {
    let told = plan.conflicts.iter().map(|conflict| {
        let samples = conflict.samples.iter().map(|sample| (sample.ordinal, sample.device_id.as_str()));
        (conflict.class().as_str_name(), (conflict.devices, samples.collect()))
    });
    told.collect()
}

fn pair(from: &str, to: &str, devices: u64) -> v1::PlannedPair {
    v1::PlannedPair { from: from.to_owned(), to: to.to_owned(), devices }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_selected_population_becomes_what_was_planned() {
    let mut moves = Moves::start(MANY).await;
    moves.bench.assign("other", HUB_3).await;
    let canary = v1::WaveSize { size: Some(v1::wave_size::Size::Devices(50)) };
    let share = v1::WaveSize { size: Some(v1::wave_size::Size::BasisPoints(1_000)) };
    let rest = v1::WaveSize { size: Some(v1::wave_size::Size::Rest(v1::WaveRest {})) };
    let spec = v1::MigrationSpec { waves: vec![canary, share, rest], ..everybody() };
    let plan = moves.plan(spec.clone(), &[]).await;
    assert_eq!((plan.population, plan.members), (MANY as u64, MANY as u64));
    assert_eq!(plan.pairs, [pair(HUB_1, HUB_2, MANY as u64)]);
    assert!(plan.obstacles.is_empty() && plan.takes.is_some(), "{plan:?}");
    let seats: Vec<_> =
        plan.seats.iter().map(|place| (place.name.as_str(), place.needed, place.free)).collect();
    assert_eq!(seats, [("prod-1", MANY as u64, None), (HUB_2, MANY as u64, None)]);
    assert!(plan.warnings.iter().any(|warning| warning.contains("still takes newcomers")), "{plan:?}");
    // A hub of unknown tier takes 100 connections a second.
    let binding = &plan.limits[0];
    assert_eq!((binding.kind(), binding.units), (v1::PlanLimitKind::HubConnections, MANY as u64));
    assert_eq!(plan.takes.unwrap().seconds, 230);

    moves.create(spec).await;
    moves.open("migrations/1").await;
    let staged = moves.until("migrations/1", v1::MigrationPhase::Staged).await;
    let waves: Vec<u64> = staged.waves.iter().map(|wave| wave.members.unwrap().staged).collect();
    assert_eq!(plan.waves.iter().map(|wave| wave.devices).collect::<Vec<_>>(), waves);

    // Who is a member now is none of another one.
    let plan = moves.plan(everybody(), &[]).await;
    assert_eq!((plan.population, plan.members), (MANY as u64, 0));
    assert_eq!(conflicts(&plan)["PLAN_CONFLICT_CLASS_IN_MIGRATION"].0, MANY as u64);
    let obstacles: Vec<String> =
        plan.obstacles.iter().map(|error| ApiError::from(error.clone()).to_string()).collect();
    assert!(obstacles[0].contains("is in migration 1 already"), "{obstacles:?}");
    assert!(obstacles[1].contains("none of the 23,000 devices"), "{obstacles:?}");
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_population_is_judged_as_staging_judges_it() {
    let mut moves = Moves::start(12_000).await;
    moves.bench.assign("there", HUB_2).await;
    let mut asked = ids("d", 0..12_000);
    asked.insert(7, "nobody".to_owned());
    asked.push("there".to_owned());
    asked.push("d3".to_owned());
    let plan = moves.plan(listed(), &asked).await;
    assert_eq!((plan.population, plan.members), (12_003, 12_000));
    let told = conflicts(&plan);
    assert_eq!(told["PLAN_CONFLICT_CLASS_UNKNOWN"], (1, vec![(7, "nobody")]));
    assert_eq!(told["PLAN_CONFLICT_CLASS_AT_TARGET"], (1, vec![(12_001, "there")]));
    assert_eq!(told["PLAN_CONFLICT_CLASS_REPEATED"], (1, vec![(12_002, "d3")]));
    assert_eq!(told["PLAN_CONFLICT_CLASS_NO_SCOPE"].0, 12_000);
    assert_eq!(told["PLAN_CONFLICT_CLASS_NO_SCOPE"].1.len(), 10, "some of them are named");

    moves.create(listed()).await;
    let start = v1::StageMigrationStart {
        name: "migrations/1".to_owned(),
        on_error: v1::OnError::Continue as i32,
        ..Default::default()
    };
    let staged = moves.stage(start, asked).await;
    assert_eq!(staged.taken, plan.members);
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn seats_that_are_lacking_are_told_with_figures() {
    let mut moves = Moves::start(100).await;
    let limit = |devices| Some(v1::DesiredLimit { devices: Some(devices) });
    let tight = v1::DesiredHub {
        name: HUB_2.to_owned(),
        capacity: Some(v1::DesiredCapacity { soft: limit(20), hard: limit(60) }),
        ..Default::default()
    };
    let edit = v1::DesiredTopology { hubs: vec![tight], ..Default::default() };
    moves.bench.topology.apply(apply(edit)).await.unwrap();
    let plan = moves.plan(everybody(), &[]).await;
    assert_eq!((plan.members, conflicts(&plan)["PLAN_CONFLICT_CLASS_NO_SEATS"].0), (100, 40));
    let Ok(Rejection::Full { asked, hard, name, .. }) = (match ApiError::from(plan.obstacles[0].clone()) {
        ApiError::Rejected(rejection) => Ok(rejection),
        other => Err(other),
    }) else {
        panic!("{:?}", plan.obstacles)
    };
    assert_eq!((asked, hard, name.as_str()), (100, 60, HUB_2));
    // Whoever has them chosen all the same is told so before anything is written.
    moves.create(everybody()).await;
    let (code, full) = refused(moves.try_open("migrations/1").await);
    assert!(code == Code::ResourceExhausted && full.to_string().contains("100 more seats"), "{full}");
    let automatic = v1::MigrationSpec { automatic: true, ..everybody() };
    assert_eq!(refused(moves.create_planned(automatic, "").await).0, Code::ResourceExhausted);
    assert_eq!(moves.get("migrations/1").await.phase(), v1::MigrationPhase::Planned);
    let overcommitted = moves.plan(v1::MigrationSpec { overcommit: true, ..everybody() }, &[]).await;
    assert!(overcommitted.obstacles.is_empty());
    assert!(
        overcommitted.warnings.iter().any(|warning| warning.contains("overcommitted by 40 seats")),
        "{overcommitted:?}"
    );
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_planned_is_refused_as_its_migration_would_be() {
    let mut moves = Moves::start(3).await;
    let to = |name: &str| v1::MigrationSpec { target: Some(hub(name)), ..everybody() };
    assert_eq!(refused(moves.planned(to("nowhere.example"), &[]).await).0, Code::NotFound);
    let (code, error) = refused(moves.planned(to(HUB_1), &[]).await);
    assert_eq!(
        (code, error),
        (Code::InvalidArgument, ApiError::Rejected(Rejection::TargetIsSource { place: HUB_1.to_owned() }))
    );
    let everything = v1::MigrationSpec {
        population: Some(v1::migration_spec::Population::Selector(v1::DeviceSelector::default())),
        ..everybody()
    };
    let (code, error) = refused(moves.planned(everything, &[]).await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("every device"), "{error}");
    let (code, error) = refused(moves.planned(listed(), &[vec!["d1".to_owned(), "d 2".to_owned()]]).await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("position 1"), "{error}");
    let (code, _) = refused(moves.planned(listed(), &[Vec::new()]).await);
    assert_eq!(code, Code::InvalidArgument, "an empty chunk");
    let chunk = Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(["d1"]) });
    let messages = [v1::PlanMigrationRequest { message: Some(chunk) }];
    let (code, error) = refused(moves.migrations.plan_migration(stream::iter(messages)).await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("start"), "{error}");
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_of_listed_devices_is_of_those_only() {
    let mut moves = Moves::start(33).await;
    let planned = moves.planned(listed(), &[ids("d", 0..2)]).await.unwrap().into_inner().plan_token;
    for (number, devices, is_sealed) in [(1, ids("d", 2..33), false), (2, ids("d", 0..2), true)] {
        let made = moves.create_planned(listed(), &planned).await.unwrap().into_inner().migration.unwrap();
        assert_eq!(made.name, format!("migrations/{number}"));
        let start = v1::StageMigrationStart { name: made.name.clone(), ..Default::default() };
        moves.stage(start, devices).await;
        let seal = v1::SealMigrationRequest { name: made.name.clone(), ..Default::default() };
        match moves.migrations.seal_migration(seal).await {
            Ok(_) => assert!(is_sealed),
            Err(refusal) => assert!(!is_sealed && refusal.message().contains("31 members"), "{refusal:?}"),
        }
        let cancel = v1::CancelMigrationRequest { name: made.name.clone(), ..Default::default() };
        moves.migrations.cancel_migration(cancel).await.unwrap();
        moves.until(&made.name, v1::MigrationPhase::Cancelled).await;
        // Its seats were counted in the plan.
    }
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_left_of_a_migration_is_planned() {
    let mut moves = Moves::start(30).await;
    moves.create(everybody()).await;
    moves.open("migrations/1").await;
    moves.until("migrations/1", v1::MigrationPhase::Staged).await;
    let start = v1::PlanMigrationStart { migration: "migrations/1".to_owned(), ..Default::default() };
    let messages = [v1::PlanMigrationRequest { message: Some(Message::Start(start)) }];
    let rest = moves.migrations.plan_migration(stream::iter(messages)).await.unwrap().into_inner();
    let plan = rest.plan.unwrap();
    assert_eq!((plan.members, plan.limits[0].units), (30, 30), "{plan:?}");
    moves.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_plan_is_not_carried_out() {
    let mut moves = Moves::start(30).await;
    let planned = moves.planned(everybody(), &[]).await.unwrap().into_inner().plan_token;
    // What the plan does not depend on may change.
    let unplaced = v1::DeviceAssignment { device_id: "unplaced".to_owned(), ..Default::default() };
    let request = v1::AssignRequest { assignment: Some(unplaced), ..Default::default() };
    moves.bench.devices.assign(request).await.unwrap();
    let made = moves.create_planned(everybody(), &planned).await.unwrap().into_inner().migration.unwrap();
    let reason = &made.history[0].reason;
    assert!(reason.starts_with("because (planned at revision ") && reason.contains("30 of "), "{reason}");

    // A device that came to the source makes it stale, and so does another migration than was planned.
    let planned = moves.planned(everybody(), &[]).await.unwrap().into_inner().plan_token;
    let other = v1::MigrationSpec { overcommit: true, ..everybody() };
    for (spec, comes) in [(other, None), (everybody(), Some("late"))] {
        if let Some(device) = comes {
            moves.bench.assign(device, HUB_1).await;
        }
        let (code, error) = refused(moves.create_planned(spec, &planned).await);
        assert_eq!(code, Code::FailedPrecondition);
        assert!(matches!(error, ApiError::StalePlan { planned_at: 1.. }), "{error}");
    }
    let again = moves.planned(everybody(), &[]).await.unwrap().into_inner().plan_token;
    moves.create_planned(everybody(), &again).await.unwrap();
    let (code, error) = refused(moves.create_planned(everybody(), "nonsense").await);
    assert!(code == Code::InvalidArgument && error.to_string().contains("plan_token"), "{error}");
    moves.bench.stop().await;
}
