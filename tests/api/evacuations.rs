//! Evacuations, which move all devices off a hub with one request.

use std::assert_matches;

use berth_core::Rejection;
use berth_proto::error::ApiError;
use berth_proto::v1;
use tonic::Code;

use crate::moves::{MANY, MigrationNode, hub, hub_cut_over, ids, listed_cut_over};
use crate::{HUB_1, HUB_2, HUB_3, apply, expect_error};

#[tokio::test(flavor = "multi_thread")]
async fn evacuation_checks_capacity_and_runs_automatically() {
    let mut test = MigrationNode::start(MANY).await;
    let evacuate = v1::EvacuateRequest {
        reason: "its region is down".to_owned(),
        source: Some(hub(HUB_1)),
        target: Some(v1::MigrationPlace {
            place: Some(v1::migration_place::Place::Stamp("prod-1".to_owned())),
        }),
        request_id: crate::request_id(),
        ..Default::default()
    };
    let without_reason =
        v1::EvacuateRequest { reason: String::new(), request_id: String::new(), ..evacuate.clone() };
    assert_eq!(expect_error(test.migrations.evacuate(without_reason).await).0, Code::InvalidArgument);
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
    test.server.topology.apply(apply(limited(MANY as u64 / 2 - 1))).await.unwrap();
    let (code, full) = expect_error(test.migrations.evacuate(evacuate.clone()).await);
    assert_eq!(code, Code::ResourceExhausted, "{full}");
    assert!(full.to_string().contains(&MANY.to_string()), "the error should give the device count: {full}");
    test.server.topology.apply(apply(limited(MANY as u64 / 2 + 5_000))).await.unwrap();

    let started = test.migrations.evacuate(evacuate.clone()).await.unwrap().into_inner().migration.unwrap();
    let again = test.migrations.evacuate(evacuate).await.unwrap().into_inner().migration.unwrap();
    assert_eq!(again.name, started.name, "a repeat succeeds although the capacity is now reserved");
    let (_, closed) = expect_error(
        test.server
            .devices
            .assign(v1::AssignRequest {
                assignment: Some(crate::assignment("new", HUB_1)),
                ..Default::default()
            })
            .await,
    );
    assert_matches!(closed, ApiError::Rejected(Rejection::Closed { .. }));
    test.wait_for_phase(&started.name, v1::MigrationPhase::Settling).await;
    let done = test.complete(&started.name).await;
    assert_eq!((done.population, done.outcomes.unwrap().settled), (MANY as u64, MANY as u64));
    let seats = |name: &str| {
        let snapshot = test.server.node.directory().newest();
        let no = snapshot.topology().hub_named(&name.parse().unwrap()).unwrap().no;
        snapshot.hub_seats(no)
    };
    assert_eq!(seats(HUB_1).taken(), 0);
    assert_eq!(seats(HUB_2).taken() + seats(HUB_3).taken(), MANY as u64);
    assert!(
        seats(HUB_2).taken() > 0 && seats(HUB_3).taken() > 0,
        "both hubs of the stamp should receive devices"
    );
    test.recount();
    test.server.stop().await;
}

/// A device is in at most one migration.
#[tokio::test(flavor = "multi_thread")]
async fn only_evacuation_takes_members_of_other_migrations() {
    let mut test = MigrationNode::start(60).await;
    test.create(v1::MigrationSpec { mode: v1::MigrationMode::Handover as i32, ..listed_cut_over() }).await;
    let start = v1::StageMigrationStart { name: "migrations/1".to_owned(), seal: true, ..Default::default() };
    test.stage(start, ids("d", 0..40)).await;
    let begin = v1::StartMigrationRequest {
        name: "migrations/1".to_owned(),
        accept_no_lever: true,
        ..Default::default()
    };
    test.migrations.start_migration(begin).await.unwrap();

    test.create(hub_cut_over()).await;
    let (code, error) = expect_error(test.try_stage_selected("migrations/2").await);
    assert_eq!(code, Code::FailedPrecondition);
    let other = berth_core::MigrationNo(1);
    assert_matches!(&error, ApiError::Rejected(Rejection::InMigration { migration, .. }) if *migration == other);
    let automatic = v1::MigrationSpec { automatic: true, ..hub_cut_over() };
    let request = v1::CreateMigrationRequest { spec: Some(automatic), ..Default::default() };
    assert_eq!(expect_error(test.migrations.create_migration(request).await).0, Code::FailedPrecondition);
    assert_eq!(test.get("migrations/2").await.phase(), v1::MigrationPhase::Planned, "nothing was written");

    // The evacuation fits only if it reuses the handover's reservation.
    let limit = v1::DesiredLimit { devices: Some(60) };
    let full = v1::DesiredHub {
        name: HUB_2.to_owned(),
        capacity: Some(v1::DesiredCapacity { hard: Some(limit), soft: None }),
        ..Default::default()
    };
    test.server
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
    let started = test.migrations.evacuate(evacuate).await.unwrap().into_inner().migration.unwrap();
    let moved = test.wait_for_phase(&started.name, v1::MigrationPhase::Settling).await;
    assert_eq!(moved.population, 60);
    assert_eq!(test.count_by_hub(&ids("d", 0..60)).await[HUB_2], 60, "all devices must leave the source");
    let entry = moved.history.iter().find(|change| change.phase() == v1::MigrationPhase::Staged).unwrap();
    assert!(entry.reason.contains("40 of them were taken from other migrations"), "{}", entry.reason);
    assert_eq!(test.get("migrations/1").await.outcomes.unwrap().changed_elsewhere, 40);
    test.recount();
    test.server.stop().await;
}

/// These devices have no scope, so they settle as soon as they flip.
#[tokio::test(flavor = "multi_thread")]
async fn settled_evacuation_can_be_rolled_back() {
    let mut test = MigrationNode::start(3).await;
    let evacuate = |from: &str, to: &str| v1::EvacuateRequest {
        reason: "its region is down".to_owned(),
        source: Some(hub(from)),
        target: Some(hub(to)),
        ..Default::default()
    };
    test.migrations.evacuate(evacuate(HUB_1, HUB_2)).await.unwrap();
    let mut positions = test.server.node.directory().positions();
    while test.get("migrations/1").await.members.unwrap().settled < 3 {
        positions.changed().await.unwrap();
    }
    assert_eq!(test.count_by_hub(&ids("d", 0..3)).await[HUB_2], 3);
    let rollback = v1::RollBackMigrationRequest {
        name: "migrations/1".to_owned(),
        reason: "it is up again".to_owned(),
        ..Default::default()
    };
    test.migrations.roll_back_migration(rollback).await.unwrap();
    let done = test.wait_for_phase("migrations/1", v1::MigrationPhase::RolledBack).await;
    assert_eq!(test.count_by_hub(&ids("d", 0..3)).await[HUB_1], 3);
    let reason = &done.history.last().unwrap().reason;
    assert!(reason.contains("requested by ") && reason.ends_with(": it is up again"), "{reason}");

    // Evacuating an empty hub cordons it and completes immediately.
    let response = test.migrations.evacuate(evacuate(HUB_3, HUB_2)).await.unwrap().into_inner();
    let done = response.migration.unwrap();
    let reason = &done.history.last().unwrap().reason;
    assert!(done.phase() == v1::MigrationPhase::Completed && reason.contains("no device on"), "{done:?}");
    let snapshot = test.server.node.directory().newest();
    let state = snapshot.topology().hub_named(&HUB_3.parse().unwrap()).unwrap().state;
    assert_eq!(state, berth_core::PlaceState::Cordoned);
    drop(snapshot);
    test.server.stop().await;
}
