//! Evacuations: everything away from a hub, with one command.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn an_evacuation_needs_no_further_word() {
    let mut moves = Moves::start(MANY).await;
    let evacuate = v1::EvacuateRequest {
        reason: "its region is down".to_owned(),
        source: Some(hub(HUB_1)),
        target: Some(v1::MigrationPlace {
            place: Some(v1::migration_place::Place::Stamp("prod-1".to_owned())),
        }),
        request_id: crate::request_id(),
        ..Default::default()
    };
    let unexplained =
        v1::EvacuateRequest { reason: String::new(), request_id: String::new(), ..evacuate.clone() };
    assert_eq!(refused(moves.migrations.evacuate(unexplained).await).0, Code::InvalidArgument);
    let limited = |hard: u64| {
        let hub = |name: &str| v1::DesiredHub {
            name: name.to_owned(),
            stamp: Some("prod-1".to_owned()),
            capacity: Some(v1::DesiredCapacity {
                hard: Some(v1::DesiredLimit { devices: Some(hard) }),
                soft: None,
            }),
            ..Default::default()
        };
        v1::DesiredTopology { hubs: vec![hub(HUB_2), hub(HUB_3)], ..Default::default() }
    };
    moves.bench.topology.apply(apply(limited(MANY as u64 / 2 - 1))).await.unwrap();
    let (code, full) = refused(moves.migrations.evacuate(evacuate.clone()).await);
    assert_eq!(code, Code::ResourceExhausted, "{full}");
    assert!(full.to_string().contains(&MANY.to_string()), "with the figures: {full}");
    moves.bench.topology.apply(apply(limited(MANY as u64 / 2 + 5_000))).await.unwrap();

    let begun = moves.migrations.evacuate(evacuate.clone()).await.unwrap().into_inner().migration.unwrap();
    let again = moves.migrations.evacuate(evacuate).await.unwrap().into_inner().migration.unwrap();
    assert_eq!(again.name, begun.name, "a repeat gets the first answer, though its seats are taken now");
    let (_, closed) = refused(
        moves
            .bench
            .devices
            .assign(v1::AssignRequest {
                assignment: Some(crate::assignment("newcomer", HUB_1)),
                ..Default::default()
            })
            .await,
    );
    assert!(matches!(closed, ApiError::Rejected(Rejection::Closed { .. })), "{closed:?}");
    moves.until(&begun.name, v1::MigrationPhase::Settling).await;
    let done = moves.complete(&begun.name).await;
    assert_eq!((done.population, done.outcomes.unwrap().settled), (MANY as u64, MANY as u64));
    let seats = |name: &str| {
        let snapshot = moves.bench.node.directory().newest();
        let no = snapshot.topology().hub_named(&name.parse().unwrap()).unwrap().no;
        snapshot.hub_seats(no)
    };
    assert_eq!(seats(HUB_1).taken(), 0);
    assert_eq!(seats(HUB_2).taken() + seats(HUB_3).taken(), MANY as u64);
    assert!(seats(HUB_2).taken() > 0 && seats(HUB_3).taken() > 0, "both hubs of the stamp took some");
    moves.recount();
    moves.bench.stop().await;
}

/// Devices are in one migration at most: whoever asks for them again is told of it, and only an evacuation takes them.
#[tokio::test(flavor = "multi_thread")]
async fn a_device_is_left_to_its_migration_unless_its_hub_is_evacuated() {
    let mut moves = Moves::start(60).await;
    moves.create(v1::MigrationSpec { mode: v1::MigrationMode::Handover as i32, ..listed() }).await;
    let start = v1::StageMigrationStart { name: "migrations/1".to_owned(), seal: true, ..Default::default() };
    moves.stage(start, ids("d", 0..40)).await;
    let begin = v1::StartMigrationRequest {
        name: "migrations/1".to_owned(),
        accept_no_lever: true,
        ..Default::default()
    };
    moves.migrations.start_migration(begin).await.unwrap();

    moves.create(everybody()).await;
    let (code, error) = refused(moves.try_open("migrations/2").await);
    assert_eq!(code, Code::FailedPrecondition);
    let other = berth_core::MigrationNo(1);
    assert!(
        matches!(&error, ApiError::Rejected(Rejection::InMigration { migration, .. }) if *migration == other),
        "{error}"
    );
    let automatic = v1::MigrationSpec { automatic: true, ..everybody() };
    let request = v1::CreateMigrationRequest { spec: Some(automatic), ..Default::default() };
    assert_eq!(refused(moves.migrations.create_migration(request).await).0, Code::FailedPrecondition);
    assert_eq!(moves.get("migrations/2").await.phase(), v1::MigrationPhase::Planned, "nothing was written");

    // The seats that are kept for them are the only ones left for them.
    let limit = v1::DesiredLimit { devices: Some(60) };
    let full = v1::DesiredHub {
        name: HUB_2.to_owned(),
        capacity: Some(v1::DesiredCapacity { hard: Some(limit), soft: None }),
        ..Default::default()
    };
    moves
        .bench
        .topology
        .apply(apply(v1::DesiredTopology { hubs: vec![full], ..Default::default() }))
        .await
        .unwrap();
    let evacuate = v1::EvacuateRequest {
        reason: "its region is down".to_owned(),
        source: Some(hub(HUB_1)),
        target: Some(hub(HUB_2)),
        ..Default::default()
    };
    let begun = moves.migrations.evacuate(evacuate).await.unwrap().into_inner().migration.unwrap();
    let moved = moves.until(&begun.name, v1::MigrationPhase::Settling).await;
    assert_eq!(moved.population, 60);
    assert_eq!(moves.hubs(&ids("d", 0..60)).await[HUB_2], 60, "no lookup names the hub that is lost");
    let why = moved.history.iter().find(|change| change.phase() == v1::MigrationPhase::Staged).unwrap();
    assert!(why.reason.contains("40 of them were taken from other migrations"), "{}", why.reason);
    assert_eq!(moves.get("migrations/1").await.outcomes.unwrap().changed_elsewhere, 40);
    moves.recount();
    moves.bench.stop().await;
}

/// Nobody has a say in where these devices are, so that all is settled in the moment that they are moved.
#[tokio::test(flavor = "multi_thread")]
async fn an_evacuation_can_be_thought_better_of() {
    let mut moves = Moves::start(3).await;
    let evacuate = |from: &str, to: &str| v1::EvacuateRequest {
        reason: "its region is down".to_owned(),
        source: Some(hub(from)),
        target: Some(hub(to)),
        ..Default::default()
    };
    moves.migrations.evacuate(evacuate(HUB_1, HUB_2)).await.unwrap();
    let mut positions = moves.bench.node.directory().positions();
    while moves.get("migrations/1").await.members.unwrap().settled < 3 {
        positions.changed().await.unwrap();
    }
    assert_eq!(moves.hubs(&ids("d", 0..3)).await[HUB_2], 3);
    let back = v1::RollBackMigrationRequest {
        name: "migrations/1".to_owned(),
        reason: "it is up again".to_owned(),
        ..Default::default()
    };
    moves.migrations.roll_back_migration(back).await.unwrap();
    let done = moves.until("migrations/1", v1::MigrationPhase::RolledBack).await;
    assert_eq!(moves.hubs(&ids("d", 0..3)).await[HUB_1], 3);
    let why = &done.history.last().unwrap().reason;
    assert!(why.starts_with("requested by ") && why.ends_with(": it is up again"), "{why}");

    // Nobody is on the third hub: it is closed all the same, and that is all.
    let answer = moves.migrations.evacuate(evacuate(HUB_3, HUB_2)).await.unwrap().into_inner();
    let done = answer.migration.unwrap();
    let why = &done.history.last().unwrap().reason;
    assert!(done.phase() == v1::MigrationPhase::Completed && why.contains("no device on"), "{done:?}");
    let snapshot = moves.bench.node.directory().newest();
    let closed = snapshot.topology().hub_named(&HUB_3.parse().unwrap()).unwrap().state;
    assert_eq!(closed, berth_core::PlaceState::Cordoned);
    drop(snapshot);
    moves.bench.stop().await;
}
