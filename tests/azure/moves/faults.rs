//! Migrations across pauses, leader changes, rejected credentials and late arrivals.

use std::time::Duration;

use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};

use crate::bed::migration::{DEVICES, MigrationTest};
use crate::bed::{AzureBed, HUBS, emulator, fail};

/// A fault count that no test exhausts.
const ALWAYS: u32 = 1_000_000;

fn size(size: v1::wave_size::Size) -> v1::WaveSize {
    v1::WaveSize { size: Some(size) }
}

impl MigrationTest {
    /// Waits for at least `count` enrollment updates.
    async fn wait_for_writes(&mut self, count: u64) {
        let mut tries = 0;
        while self.enrollment_writes().await.0 < count {
            tries += 1;
            assert!(tries < 3_000, "{:?} written, {:?}", self.enrollment_writes().await, self.get().await);
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    }
}

/// Lookups already return the target for the first wave, so DPS must assign those devices there too.
#[apply(simulated!)]
async fn paused_cut_over_still_updates_enrollments() {
    const CANARY: u64 = 20;
    let mut test = MigrationTest::start().await;
    test.bed.run(fail("dps.enrollment.bulk", 503, None, ALWAYS)).await;
    let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
    let spec = v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver.into(),
        waves: vec![
            size(v1::wave_size::Size::Devices(CANARY)),
            size(v1::wave_size::Size::Rest(v1::WaveRest {})),
        ],
        ..Default::default()
    };
    test.start_migration(1, selector, spec).await;
    let request = v1::PauseMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    test.migrations.pause_migration(request).await.unwrap();
    assert_eq!(test.enrollment_writes().await.0, 0);
    test.bed.run(Command::ClearFaults).await;
    test.wait_for_writes(CANARY).await;
    let paused = test.get().await;
    assert_eq!((paused.phase(), paused.waves[1].released), (v1::MigrationPhase::Paused, false));
    assert_eq!(test.enrollment_writes().await, (CANARY, 1), "the second wave must not be instructed");
    test.stop().await;
}

/// An enrollment includes the registration state. Members settle although every registration query fails.
#[apply(simulated!)]
async fn new_leader_settles_members_from_enrollments_alone() {
    let mut test = MigrationTest::start().await;
    test.bed.run(fail("dps.registration.get", 500, None, ALWAYS)).await;
    test.evacuate().await;
    test.wait_for_enrollments(HUBS[1]).await;
    test.register(HUBS[1], DEVICES).await;
    let mut test = MigrationTest::new(test.bed.restart().await);
    test.wait_for_settled(DEVICES).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn rejected_credential_appears_in_history() {
    let mut test = MigrationTest::start().await;
    test.bed.run(fail("dps.enrollment.bulk", 403, None, ALWAYS)).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    let mut tries = 0;
    while !test.get().await.history.iter().any(|change| change.reason.contains("DPS refuses the credential"))
    {
        tries += 1;
        assert!(tries < 3_000, "{:?}", test.get().await);
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    test.bed.run(Command::ClearFaults).await;
    test.wait_for_enrollments(HUBS[1]).await;
    test.stop().await;
}

/// Without a nudge, a device arrives when it restarts, possibly long after it was instructed.
#[apply(simulated!)]
async fn late_arrival_is_detected_while_others_are_instructed() {
    const MANY: u32 = 300;
    let mut test = MigrationTest::new(AzureBed::real_time(emulator().quota_factor(2), 2).await);
    test.bed.seed_and_assign("unit-", HUBS[0], MANY).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    let instructed = async |test: &mut MigrationTest| test.get().await.members.unwrap().instructed;
    while instructed(&mut test).await == 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let first = test.members(v1::MemberPhase::Instructed).await.remove(0);
    // The leader instructs three members per second. After 40, the first member's initial poll is over.
    while instructed(&mut test).await < 40 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    test.register_all(std::slice::from_ref(&first), HUBS[1]).await;
    while test.bed.mapping(&first).await.hub != HUBS[1] {
        assert!(
            test.get().await.members.unwrap().staged > 0,
            "the arrival was not detected before all members were instructed"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    test.stop().await;
}
