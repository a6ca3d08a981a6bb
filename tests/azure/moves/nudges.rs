//! Nudges, which ask devices to register again.

mod disconnects;
mod retries;

use std::time::Duration;

use berth_azure::id::DeviceId;
use berth_client::v1;
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;
use tokio::time::Instant;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, HUBS, emulator, fail, ids};

/// Starts a migration with the nudge in `ramp`, and waits until the simulated devices are on the target.
async fn migrate_with_nudge(mode: v1::MigrationMode, ramp: v1::MigrationRamp) -> MigrationTest {
    let mut test = MigrationTest::with_emulator(emulator().devices(Devices::new("sim-", 40))).await;
    // They register at the hub that is linked first.
    test.wait_for_connected(0, 40).await;
    test.bed.assign("sim-", HUBS[0], 40).await;
    test.start_handover(v1::MigrationSpec { mode: mode.into(), ramp: Some(ramp), ..Default::default() })
        .await;
    test.wait_for_enrollments(HUBS[1]).await;
    // Only the simulated devices are connected and receive the nudge.
    test.wait_for_settled(40).await;
    for id in ids("sim-", 40) {
        assert_eq!(test.bed.mapping(&id).await.hub, HUBS[1], "{id}");
    }
    test.wait_for_connected(1, 40).await;
    test
}

#[apply(simulated!)]
async fn method_nudge_moves_devices() {
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    let test = migrate_with_nudge(v1::MigrationMode::Handover, ramp).await;
    assert_eq!(test.calls("hub.twin.patch"), 0);
    test.stop().await;
}

/// The mappings revert immediately, while the devices are still connected to the target.
#[apply(simulated!)]
async fn immediate_rollback_nudges_devices_on_target() {
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    let mut test = migrate_with_nudge(v1::MigrationMode::Handover, ramp).await;
    test.roll_back(true).await;
    test.wait_for_connected(0, 40).await;
    test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    test.stop().await;
}

/// The first leader's nudges all fail, so its successor must repeat them.
#[apply(simulated!)]
async fn next_leader_repeats_the_nudges_of_an_immediate_rollback() {
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    let mut test = migrate_with_nudge(v1::MigrationMode::Handover, ramp).await;
    test.bed.run(fail("hub.method", 503, None, 100)).await;
    test.roll_back(true).await;
    test.wait_for_enrollments(HUBS[0]).await;
    let mut test = test.restart().await;
    test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    test.wait_for_connected(0, 40).await;
    test.bed.stop().await;
}

/// Lookups return the target immediately. Without a nudge, the devices would stay on the source until they
/// restart.
#[apply(simulated!)]
async fn cut_over_nudges_devices_on_source() {
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    migrate_with_nudge(v1::MigrationMode::CutOver, ramp).await.stop().await;
}

/// The twin moves to the target with both the desired property and the device's acknowledgement.
#[apply(simulated!)]
async fn property_nudge_moves_devices() {
    let ramp = v1::MigrationRamp { nudge_property: "reprovision".to_owned(), ..Default::default() };
    let test = migrate_with_nudge(v1::MigrationMode::Handover, ramp).await;
    assert!(test.calls("hub.twin.patch") >= 40 && test.calls("hub.method") == 0);
    for id in ids("sim-", 40) {
        let twin = test.bed.hubs[HUBS[1]].twin(&DeviceId::new(&id).unwrap()).await.unwrap();
        let properties = twin.properties.unwrap();
        let value = &properties.desired.unwrap()["reprovision"];
        assert!(value.as_str().is_some_and(|value| value.starts_with("migrations/1/")), "{id}: {value}");
        assert_eq!(*value, properties.reported.unwrap()["reprovision"], "{id}");
    }
    test.stop().await;
}

/// Devices nudged faster than the target can register them would have no hub while they wait. The leader must
/// also detect arrivals while it still instructs other members.
#[apply(simulated!)]
async fn handover_is_paced_by_target_registration_rate() {
    const FACTOR: u32 = 4;
    // An S1 hub of one unit.
    const PER_SECOND: f64 = 100.0 * FACTOR as f64 / 60.0;
    let emulator = emulator().quota_factor(FACTOR).devices(Devices::new("sim-", 80));
    let mut test = MigrationTest::new(AzureBed::real_time(emulator, FACTOR).await);
    test.wait_for_connected(0, 80).await;
    test.bed.assign("sim-", HUBS[0], 80).await;
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    let start = Instant::now();
    test.start_handover(v1::MigrationSpec { ramp: Some(ramp), ..Default::default() }).await;
    let mut arrived_early = 0;
    loop {
        let members = test.get().await.members.unwrap();
        let (uninstructed, arrived) = (members.staged, members.arrived + members.settled);
        let limit = PER_SECOND * start.elapsed().as_secs_f64() + 1.0;
        assert!(
            80.0 - uninstructed as f64 <= limit,
            "{uninstructed} of 80 are uninstructed after {:?}",
            start.elapsed()
        );
        if uninstructed == 0 {
            break;
        }
        arrived_early = arrived;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(arrived_early >= 20, "only {arrived_early} arrived before the last was instructed");
    test.wait_for_settled(80).await;
    test.stop().await;
}
