//! Migrations of devices that are enrolled in the Azure emulator.
//!
//! A cut-over changes the mappings first and the enrollments afterwards. A handover changes the enrollments
//! first, and each mapping after its device has registered at the target.

pub mod boxed;
mod canaries;
mod costs;
mod destination_hints;
mod ended;
mod faults;
mod former_members;
pub mod groups;
mod hosts;
mod lagging_dps;
mod nudges;
pub mod plans;
mod progress;
pub mod quotas;
pub mod registration_ids;
mod retired_members;
mod revoked_members;
pub mod rollbacks;
mod stalls;
mod tenants;
pub mod traffic_manager;
mod uninstructed;
mod without_dps;

use std::time::Duration;

use berth_client::v1;
use berth_emulator::Clock as _;
use berth_sim::{apply, simulated};

use crate::bed::migration::{DEVICES, MigrationTest};
use crate::bed::{HUBS, SCOPE, SILENT_DPS, fail, ids};

#[apply(simulated!)]
async fn cut_over_updates_enrollments_and_settles() {
    let mut test = MigrationTest::start().await;
    test.evacuate().await;
    test.wait_for_phase(v1::MigrationPhase::Settling).await;
    test.assert_all_on(HUBS[1]).await;
    test.wait_for_enrollments(HUBS[1]).await;
    // DPS returns the source until a device registers again. A sweep must not revert the mappings.
    let sweep = test.bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!((sweep.repaired, sweep.adopted), (0, 0), "{sweep:?}");
    test.assert_all_on(HUBS[1]).await;
    let settling = test.get().await;
    assert_eq!(settling.members.unwrap().arrived, u64::from(DEVICES), "no member has settled yet");

    test.register(HUBS[1], DEVICES - 1).await;
    while test.get().await.members.unwrap().settled < u64::from(DEVICES) - 1 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(test.get().await.phase(), v1::MigrationPhase::Settling, "one member has not registered");
    test.register(HUBS[1], DEVICES).await;
    let done = test.wait_for_phase(v1::MigrationPhase::Completed).await;
    assert_eq!(done.outcomes.unwrap().settled, u64::from(DEVICES));
    assert_eq!(test.enrollment_writes().await, (u64::from(DEVICES), 1), "each enrollment was written once");
    // A bulk call holds ten enrollments. Deferred members can add calls.
    let calls = test.calls("dps.enrollment.bulk");
    assert!(calls <= u64::from(DEVICES) / 5, "{calls} calls");
    test.assert_all_on(HUBS[1]).await;
    test.stop().await;
}

/// DPS rejects a bulk call as a whole. The leader then retries its enrollments one at a time.
#[apply(simulated!)]
async fn rejected_enrollment_does_not_block_others() {
    let mut test = MigrationTest::start().await;
    test.bed.run(fail("dps.enrollment.bulk", 400, None, 2)).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    let mut tries = 0;
    while test.enrollment_writes().await.0 < u64::from(DEVICES) - 1 {
        tries += 1;
        assert!(tries < 3_000, "{:?} written, {:?}", test.enrollment_writes().await, test.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(test.enrollment_writes().await.1, 1, "each enrollment was written once");
    let calls = test.calls("dps.enrollment.bulk");
    let expected_calls = u64::from(DEVICES) / 10 + 5..u64::from(DEVICES) - 10;
    assert!(expected_calls.contains(&calls), "{calls} calls: only rejected batches should be split");
    test.stop().await;
}

#[apply(simulated!)]
async fn unresponsive_dps_does_not_block_other_scopes() {
    const SILENT: &str = "0ne00000002";
    let mut test = MigrationTest::start().await;
    let path = test.bed.dir.path().join(SILENT_DPS);
    let silent = v1::DesiredScope {
        name: SILENT.to_owned(),
        service_host: Some(SILENT_DPS.to_owned()),
        credential_ref: Some(format!("file:{}", path.display())),
        linked_hubs: Some(v1::DesiredLinkedHubs {
            hubs: HUBS[..2].iter().map(ToString::to_string).collect(),
        }),
        ..Default::default()
    };
    let desired = Some(v1::DesiredTopology { scopes: vec![silent], ..Default::default() });
    test.bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    test.bed.assign_in(SILENT, "silent-", HUBS[0], 5_000).await;
    for (number, scope) in [(1, SILENT), (2, SCOPE)] {
        let selector =
            v1::DeviceSelector { hub: HUBS[0].to_owned(), scope: scope.to_owned(), ..Default::default() };
        test.start_migration(number, selector, v1::MigrationSpec::default()).await;
    }
    // Each group of concurrent queries to the silent DPS times out after 4 s. One pass would take five
    // minutes, which is longer than this wait.
    test.wait_for_enrollments(HUBS[1]).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn enrolling_members_become_assigned_before_they_move() {
    let mut test = MigrationTest::start().await;
    let items = ids("unit-", DEVICES).map(|device_id| v1::DeviceAssignment {
        device_id,
        status: v1::MappingStatus::Enrolling as i32,
        ..Default::default()
    });
    let request = v1::BatchAssignRequest { items: items.collect(), ..Default::default() };
    test.bed.client.batch_assign(request).await.unwrap();
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_enrollments(HUBS[1]).await;
    for id in ids("unit-", DEVICES) {
        let mut tries = 0;
        while test.bed.mapping(&id).await.status() != v1::MappingStatus::Assigned {
            tries += 1;
            assert!(tries < 1_000, "{:?}", test.bed.mapping(&id).await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    test.assert_all_on(HUBS[0]).await;
    let members = test.get().await.members.unwrap();
    assert_eq!(members.instructed, u64::from(DEVICES), "the devices must remain members");
    test.register(HUBS[1], DEVICES).await;
    test.wait_for_settled(DEVICES).await;
    test.assert_all_on(HUBS[1]).await;
    test.complete(0).await.unwrap();
    test.wait_for_phase(v1::MigrationPhase::Completed).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn handover_keeps_mapping_until_device_registers() {
    let mut test = MigrationTest::start().await;
    let before = test.bed.mapping(&ids("unit-", 1).next().unwrap()).await.epoch;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_enrollments(HUBS[1]).await;
    // The enrollments name the target, but no device has registered there.
    test.assert_all_on(HUBS[0]).await;
    let members = test.get().await.members.unwrap();
    assert_eq!((members.instructed, members.settled), (u64::from(DEVICES), 0));
    test.register(HUBS[1], DEVICES - 2).await;
    test.wait_for_settled(DEVICES - 2).await;
    for (n, id) in ids("unit-", DEVICES).enumerate() {
        let mapping = test.bed.mapping(&id).await;
        let arrived = n < DEVICES as usize - 2;
        assert_eq!(
            (mapping.hub.as_str(), mapping.epoch),
            if arrived { (HUBS[1], before + 1) } else { (HUBS[0], before) }
        );
        assert_eq!(mapping.origin() == v1::Origin::Migrated, arrived);
    }
    let error = test.complete(1).await.unwrap_err();
    assert!(error.message().contains("2 unsettled members"), "{error:?}");
    // A report also detects an arrival.
    test.register(HUBS[1], DEVICES - 1).await;
    let late = ids("unit-", DEVICES).nth(DEVICES as usize - 2).unwrap();
    let report = v1::ReportRequest {
        device_id: late,
        hub: HUBS[0].to_owned(),
        epoch: before,
        observation: v1::HubObservation::NotFound as i32,
    };
    test.bed.client.report(report).await.unwrap();
    test.wait_for_settled(DEVICES - 1).await;
    let done = match test.complete(1).await {
        Ok(_) => test.wait_for_phase(v1::MigrationPhase::Completed).await,
        Err(error) => panic!("{error:?}"),
    };
    let outcomes = done.outcomes.unwrap();
    assert_eq!((outcomes.settled, outcomes.stragglers), (u64::from(DEVICES) - 1, 1));
    assert_eq!(test.enrollment_writes().await, (u64::from(DEVICES), 1), "each enrollment was written once");
    test.stop().await;
}

/// One enrollment forbids reprovisioning. The history and the member list show this, and the other members
/// proceed.
#[apply(simulated!)]
async fn blocked_member_shows_its_reason() {
    let mut test = MigrationTest::start().await;
    test.disable_reprovisioning(&ids("unit-", 1).next().unwrap()).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    let reason = |migration: &v1::Migration| {
        let entry = migration.history.iter().find(|change| change.reason.contains("re-provisioning policy"));
        entry.map(|change| change.reason.clone())
    };
    let mut tries = 0;
    while reason(&test.get().await).is_none() {
        tries += 1;
        assert!(tries < 3_000, "{:?}", test.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let migration = test.get().await;
    assert!(reason(&migration).unwrap().contains("`unit-"), "{:?}", migration.history);
    // The other members of its batch are instructed slightly later.
    let mut tries = 0;
    while test.get().await.members.unwrap().staged != 1 {
        tries += 1;
        assert!(tries < 3_000, "the other members were not instructed: {:?}", test.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let parent = "migrations/1".to_owned();
    let request = v1::ListMembersRequest { parent, ..Default::default() };
    // Other members may show a spent budget for a moment.
    let only_blocked = berth_tests::process::eventually(|| async {
        let mut members =
            test.migrations.clone().list_members(request.clone()).await.unwrap().into_inner().members;
        members.retain(|member| !member.hindrance.is_empty());
        members.pop().filter(|_| members.is_empty())
    });
    let blocked = only_blocked.await.expect("exactly one member is blocked");
    assert_eq!(blocked.device_id, ids("unit-", 1).next().unwrap());
    assert!(blocked.hindrance.contains("re-provisioning policy"), "{blocked:?}");
    test.stop().await;
}

/// Reprovisioning is disabled after the member was instructed, so the device never leaves the source.
#[apply(simulated!)]
async fn disabled_reprovisioning_does_not_block_rollback() {
    for at_once in [false, true] {
        let mut test = MigrationTest::start().await;
        test.start_handover(v1::MigrationSpec::default()).await;
        test.wait_for_enrollments(HUBS[1]).await;
        test.disable_reprovisioning(&ids("unit-", 1).next().unwrap()).await;
        test.roll_back(at_once).await;
        let done = test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
        assert_eq!(done.outcomes.unwrap().rolled_back, u64::from(DEVICES));
        test.assert_all_on(HUBS[0]).await;
        test.stop().await;
    }
}

#[apply(simulated!)]
async fn automatic_handover_releases_waves_and_pauses_when_late() {
    let mut test = MigrationTest::start().await;
    let size = |size| v1::WaveSize { size: Some(size) };
    let ramp = v1::MigrationRamp {
        ready_basis_points: Some(9_000),
        abort: Some(v1::AbortRule {
            late_basis_points: Some(5_000),
            late_after: Some(prost_types::Duration { seconds: 1_800, nanos: 0 }),
            ..Default::default()
        }),
        ..Default::default()
    };
    let spec = v1::MigrationSpec {
        waves: vec![size(v1::wave_size::Size::Devices(10)), size(v1::wave_size::Size::Rest(v1::WaveRest {}))],
        automatic: true,
        ramp: Some(ramp),
        ..Default::default()
    };
    test.start_handover(spec).await;
    let canary = test.wait_for_instructed(10).await;
    assert_eq!((canary.phase(), canary.waves[1].released), (v1::MigrationPhase::Moving, false));
    // Staging follows storage order, not ID order, so list the members of the first wave.
    let mut members = test.members(v1::MemberPhase::Instructed).await;
    assert_eq!(members.len(), 10);
    let last = members.split_off(8);
    test.register_all(&members, HUBS[1]).await;
    test.wait_for_settled(8).await;
    assert!(!test.get().await.waves[1].released, "8 of 10 are not 90 %");
    test.register_all(&last, HUBS[1]).await;
    test.wait_for_instructed(50).await;
    // No member of the second wave arrives, which exceeds the abort threshold of 50 %.
    test.bed.clock.advance(Duration::from_secs(1_800));
    let paused = test.wait_for_phase(v1::MigrationPhase::Paused).await;
    let entry = paused.history.last().unwrap();
    assert!(entry.reason.contains("50 of 60 devices have not arrived"), "{entry:?}");
    assert_eq!(test.enrollment_writes().await, (u64::from(DEVICES), 1), "each enrollment was written once");
    // Instructed members can still arrive during the pause.
    let late = test.members(v1::MemberPhase::Instructed).await;
    test.register_all(&late, HUBS[1]).await;
    test.wait_for_settled(DEVICES).await;
    let request = v1::ResumeMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    test.migrations.resume_migration(request).await.unwrap();
    test.wait_for_phase(v1::MigrationPhase::Completed).await;
    test.stop().await;
}
