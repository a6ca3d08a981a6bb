//! Evacuations of a hub whose devices are already in another migration.

use std::time::Duration;

use berth_client::v1;
use berth_core::migration::{MigrationSpec, Mode, Population, Ramp, Selector, Target, WaveSize};
use berth_core::{Command, Proposal};
use berth_emulator::Clock as _;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::migration::{DEVICES, MigrationTest};
use crate::bed::{HUBS, ids};
use crate::moves::rollbacks::late_writes::{BULK, SLEEPERS};

/// Settled members stay in the handover. The evacuation takes over the rest.
#[apply(simulated!)]
async fn evacuation_takes_over_pending_handover_members() {
    let mut test = MigrationTest::start().await;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_enrollments(HUBS[1]).await;
    test.register(HUBS[1], 20).await;
    test.wait_for_settled(20).await;
    test.evacuate().await;
    for id in ids("unit-", DEVICES) {
        let mut tries = 0;
        while test.bed.mapping(&id).await.hub != HUBS[1] {
            tries += 1;
            assert!(tries < 3_000, "{id}: {:?}", test.bed.mapping(&id).await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    let handover = test.get().await;
    let left = handover.outcomes.unwrap().changed_elsewhere;
    assert_eq!((left, handover.members.unwrap().settled), (u64::from(DEVICES) - 20, 20));
    test.complete(0).await.unwrap();
    let done = test.wait_for_phase(v1::MigrationPhase::Completed).await;
    assert_eq!(done.outcomes.unwrap().settled, 20);
    test.wait_for_enrollments(HUBS[1]).await;
    assert_eq!(
        test.enrollment_writes().await,
        (u64::from(DEVICES), 1),
        "the enrollments already named the target"
    );
    test.stop().await;
}

/// The evacuation takes over instructed members of a handover, then pauses for lack of capacity. Cancelling
/// it must restore their enrollments to match the directory.
#[apply(simulated!)]
async fn cancelled_evacuation_restores_enrollments() {
    const OTHER: &str = "0ne00000002";
    let mut test = MigrationTest::start().await;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_enrollments(HUBS[1]).await;
    // The handover's reservation fills the target.
    let hard = v1::DesiredLimit { devices: Some(DEVICES.into()) };
    let full = v1::DesiredHub {
        name: HUBS[1].to_owned(),
        capacity: Some(v1::DesiredCapacity { hard: Some(hard), soft: None }),
        ..Default::default()
    };
    let linked = Some(v1::DesiredLinkedHubs { hubs: HUBS[..2].iter().map(ToString::to_string).collect() });
    let other = v1::DesiredScope { name: OTHER.to_owned(), linked_hubs: linked, ..Default::default() };
    let desired = Some(v1::DesiredTopology { hubs: vec![full], scopes: vec![other], ..Default::default() });
    test.bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    test.bed.assign_in(OTHER, "one-more-", HUBS[0], 1).await;
    // The RPC would reject this evacuation. Propose it directly, as if the target had filled up after that
    // check.
    test.bed.node.directory().propose(evacuation()).await.unwrap();
    let stopped = test.wait_for_phase_of("migrations/2", v1::MigrationPhase::Paused).await;
    assert_eq!((stopped.population, stopped.paused_in()), (DEVICES.into(), v1::MigrationPhase::Staging));

    let request = v1::CancelMigrationRequest { name: "migrations/2".to_owned(), ..Default::default() };
    test.migrations.cancel_migration(request).await.unwrap();
    test.wait_for_enrollments(HUBS[0]).await;
    let ended = test.wait_for_phase_of("migrations/2", v1::MigrationPhase::RolledBack).await;
    assert_eq!(ended.outcomes.unwrap().rolled_back, u64::from(DEVICES));
    test.assert_all_on(HUBS[0]).await;
    assert_eq!(
        test.enrollment_writes().await,
        (2 * u64::from(DEVICES), 2),
        "each enrollment was written once in each direction"
    );
    test.stop().await;
}

/// Builds a proposal to evacuate the first hub to the second.
fn evacuation() -> Proposal {
    let selector = Selector { hub: HUBS[0].parse().ok(), ..Selector::default() };
    let spec = MigrationSpec {
        name: "evacuation".to_owned(),
        mode: Mode::CutOver,
        population: Population::Selected(selector),
        target: Target::Hub(HUBS[1].parse().unwrap()),
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: true,
        overcommits: false,
        is_automatic: true,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    };
    Proposal {
        request_id: None,
        payload_hash: 0,
        actor: "test".to_owned(),
        reason: "its hub is down".to_owned(),
        command: Command::CreateMigration(Box::new(spec)),
    }
}

#[apply(simulated!)]
async fn write_that_lands_after_an_evacuation_back_changes_nothing() {
    const LATENCY: Duration = Duration::from_secs(600);
    let mut test = MigrationTest::with_static_enrollments().await;
    let latency = |time: Duration| berth_emulator::Command::Latency {
        operation: BULK.to_owned(),
        ms: time.as_millis() as u64,
    };
    test.bed.run(latency(LATENCY)).await;
    let mode = v1::MigrationMode::CutOver.into();
    test.start_handover(v1::MigrationSpec { mode, ..Default::default() }).await;
    test.wait_for_failed_write().await;
    let place =
        |hub: &str| v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(hub.to_owned())) };
    let request = v1::EvacuateRequest {
        reason: "the target fails".to_owned(),
        source: Some(place(HUBS[1])),
        target: Some(place(HUBS[0])),
        ..Default::default()
    };
    test.migrations.evacuate(request).await.unwrap();
    let has_switched = async || (test.bed.mapping("unit-000000").await.hub == HUBS[0]).then_some(());
    eventually(has_switched).await.expect("the evacuation takes the members over");
    test.bed.run(latency(Duration::ZERO)).await;
    let request = v1::GetMigrationRequest { name: "migrations/2".to_owned(), ..Default::default() };
    let settled = eventually(async || {
        let evacuation = test.migrations.clone().get_migration(request.clone()).await.unwrap().into_inner();
        (evacuation.migration?.members?.settled == u64::from(SLEEPERS)).then_some(())
    });
    settled.await.expect("the members settle");

    let writes = test.calls(BULK);
    test.bed.clock.advance(LATENCY);
    eventually(async || (test.calls(BULK) > writes).then_some(())).await.expect("the late write arrives");
    test.assert_enrolled_at_source().await;
    test.stop().await;
}
