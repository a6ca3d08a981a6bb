//! Rollbacks and evacuations that cannot trust a read of an enrollment, because DPS writes late or lags.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::{AllocationPolicy, ReprovisionPolicy};
use berth_client::v1::{self, MigrationPhase};
use berth_emulator::{Clock as _, Command};
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, DPS, HUBS, emulator, fail, ids};

pub const SLEEPERS: u32 = 3;
pub const BULK: &str = "dps.enrollment.bulk";

impl MigrationTest {
    /// Starts with sleeping devices, whose enrollments have the form in which a handover leaves them.
    pub async fn with_static_enrollments() -> Self {
        let bed = AzureBed::real_time(emulator().quota_factor(100).late_writes(), 100).await;
        bed.seed_and_assign("unit-", HUBS[0], SLEEPERS).await;
        for id in ids("unit-", SLEEPERS).map(|id| id.parse().unwrap()) {
            let mut enrollment = bed.dps.enrollment(&id).await.unwrap();
            enrollment.attestation = bed.dps.attestation(&id).await.unwrap();
            enrollment.allocation_policy = Some(AllocationPolicy::Static);
            enrollment.reprovision_policy = Some(ReprovisionPolicy::migrate());
            bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
        }
        Self::new(bed)
    }

    /// Waits until the leader has given up a write.
    pub async fn wait_for_failed_write(&mut self) {
        let is_instructed = |id: String| {
            let mapping = self.bed.node.directory().newest().device(&id.parse().unwrap()).unwrap().unwrap();
            mapping.member.is_some_and(|member| member.is_instructed)
        };
        let instructed = eventually(async || ids("unit-", SLEEPERS).all(is_instructed).then_some(()));
        instructed.await.expect("the members are instructed");
        let request = v1::ListMembersRequest { parent: "migrations/1".to_owned(), ..Default::default() };
        let deferred = eventually(async || {
            let page = self.migrations.clone().list_members(request.clone()).await.unwrap().into_inner();
            page.members.into_iter().find(|member| member.hindrance_kind == "DEFERRED")
        });
        deferred.await.expect("the write fails");
    }

    pub async fn assert_enrolled_at_source(&self) {
        for id in ids("unit-", SLEEPERS) {
            let enrollment = self.bed.dps.enrollment(&id.parse().unwrap()).await.unwrap();
            assert_eq!(enrollment.iot_hubs, Some(vec![HUBS[0].parse().unwrap()]), "{id}");
        }
    }
}

#[apply(simulated!)]
async fn write_that_lands_after_the_rollback_changes_nothing() {
    const LATENCY: Duration = Duration::from_secs(600);
    let mut test = MigrationTest::with_static_enrollments().await;
    let latency =
        |time: Duration| Command::Latency { operation: BULK.to_owned(), ms: time.as_millis() as u64 };
    test.bed.run(latency(LATENCY)).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_failed_write().await;
    test.roll_back(false).await;
    test.bed.run(latency(Duration::ZERO)).await;
    test.wait_for_phase(MigrationPhase::RolledBack).await;

    let writes = test.calls(BULK);
    test.bed.clock.advance(LATENCY);
    eventually(async || (test.calls(BULK) > writes).then_some(())).await.expect("the late write arrives");
    test.assert_enrolled_at_source().await;
    test.stop().await;
}

#[apply(simulated!)]
async fn new_leader_does_not_trust_a_lagging_read() {
    let mut test = MigrationTest::with_static_enrollments().await;
    // Longer than Berth allows for, so that the new leader's first read is old.
    let lag = |ms| Command::Lie { service: DPS.to_owned(), ms };
    test.bed.run(lag(600_000)).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    let is_written = async || (test.enrollment_writes().await.0 == 2 * u64::from(SLEEPERS)).then_some(());
    eventually(is_written).await.expect("the handover writes each enrollment");
    test.roll_back(false).await;
    let mut test = test.restart().await;

    let reads = test.calls("dps.enrollment.get") + u64::from(SLEEPERS);
    eventually(async || (test.calls("dps.enrollment.get") >= reads).then_some(()))
        .await
        .expect("the leader reads");
    test.bed.run(lag(0)).await;
    test.wait_for_phase(MigrationPhase::RolledBack).await;
    test.assert_enrolled_at_source().await;
    test.stop().await;
}

#[apply(simulated!)]
async fn refused_rewrite_does_not_block_the_rollback() {
    let run = async |status| {
        let mut test = MigrationTest::with_static_enrollments().await;
        test.bed.run(fail(BULK, 503, None, u32::MAX)).await;
        test.start_handover(v1::MigrationSpec::default()).await;
        test.wait_for_failed_write().await;
        test.roll_back(false).await;
        test.bed.run(Command::ClearFaults).await;
        test.bed.run(fail(BULK, status, None, u32::MAX)).await;
        let done = test.wait_for_phase(MigrationPhase::RolledBack).await;
        assert_eq!(done.outcomes.unwrap().rolled_back, u64::from(SLEEPERS));
        test.stop().await;
    };
    tokio::join!(run(400), run(403));
}
