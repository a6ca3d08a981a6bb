//! A report about a moving member asks the member's destination before DPS.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_client::v1::{self, HubObservation, ReportFinding};
use berth_emulator::{Clock as _, Command};
use berth_sim::{apply, simulated};

use crate::bed::migration::MigrationTest;
use crate::bed::{DPS, HUBS, device};

const ID: &str = "unit-000000";
const POLL: Duration = Duration::from_millis(250);

impl MigrationTest {
    /// Starts a handover of one device, and removes its identity from the source, as DPS does while it assigns.
    async fn with_absent_member() -> Self {
        let mut test = Self::with_large_hubs().await;
        test.bed.seed_and_assign("unit-", HUBS[0], 1).await;
        test.start_handover(v1::MigrationSpec::default()).await;
        test.step_until(async |test| test.enrollment_writes().await.0 == 1).await;
        test.bed.hubs[HUBS[0]].delete_identity(&device(ID), &IfMatch::Any).await.unwrap();
        test
    }

    /// Returns the finding, and the reads of DPS and of twins that the report has caused.
    async fn report_member(&self, observation: HubObservation) -> (ReportFinding, [f64; 2]) {
        self.bed.rest().await;
        let counts = || ["dps.", "hub.twin.get"].map(|prefix| self.count(prefix));
        let (v1::Mapping { device_id, hub, epoch, .. }, before) = (self.bed.mapping(ID).await, counts());
        let request = v1::ReportRequest { device_id, hub, epoch, observation: observation.into() };
        let finding = self.bed.client.report(request).await.unwrap().finding();
        (finding, [0, 1].map(|index| counts()[index] - before[index]))
    }

    async fn report_after(&self, polls: u32) -> (ReportFinding, [f64; 2]) {
        self.bed.clock.advance(POLL * polls);
        self.report_member(HubObservation::NotFound).await
    }

    async fn arrive(&self) {
        let (dps, registration_id, hub) = (DPS.to_owned(), ID.to_owned(), HUBS[1].to_owned());
        self.bed.run(Command::Place { dps, registration_id, hub }).await;
    }
}

#[apply(simulated!)]
async fn dps_is_read_once_when_the_twin_appears() {
    let test = MigrationTest::with_absent_member().await;
    let _hold = test.bed.clock.hold();
    assert_eq!(test.report_after(0).await, (ReportFinding::Negative, [0.0, 1.0]));
    assert_eq!(test.report_after(0).await, (ReportFinding::Negative, [0.0, 0.0]));
    assert_eq!(test.report_after(1).await, (ReportFinding::Negative, [0.0, 1.0]));
    test.arrive().await;
    assert_eq!(test.report_after(1).await, (ReportFinding::Changed, [1.0, 1.0]));
}

#[apply(simulated!)]
async fn wait_ends_after_two_seconds_and_does_not_start_again() {
    let test = MigrationTest::with_absent_member().await;
    let _hold = test.bed.clock.hold();
    for _ in 0..8 {
        assert_eq!(test.report_after(1).await.1, [0.0, 1.0]);
    }
    for polls in [1, 40] {
        let (_, [dps_reads, _]) = test.report_after(polls).await;
        assert!(dps_reads > 0.0);
    }
}

#[apply(simulated!)]
async fn spent_budget_is_awaited_like_the_twin() {
    let test = MigrationTest::with_absent_member().await;
    let _hold = test.bed.clock.hold();
    test.arrive().await;
    test.bed.spend_budgets(&[]);
    assert_eq!(test.report_after(0).await, (ReportFinding::Negative, [0.0, 1.0]));
    assert_eq!(test.report_after(1).await, (ReportFinding::Changed, [1.0, 0.0]));
}

#[apply(simulated!)]
async fn spent_budget_is_reported_after_the_wait() {
    let test = MigrationTest::with_absent_member().await;
    let _hold = test.bed.clock.hold();
    test.report_after(0).await;
    test.bed.clock.advance(8 * POLL);
    test.bed.spend_budgets(&[]);
    assert_eq!(test.report_after(0).await.0, ReportFinding::NotVerified);
}

#[apply(simulated!)]
async fn lagging_dps_is_read_again_two_seconds_after_the_first_report() {
    let test = MigrationTest::with_absent_member().await;
    let _hold = test.bed.clock.hold();
    test.bed.run(Command::Lie { service: DPS.to_owned(), ms: 900 }).await;
    test.report_after(0).await;
    test.bed.clock.advance(4 * POLL);
    test.arrive().await;
    let (finding, [dps_reads, _]) = test.report_after(0).await;
    assert!(finding != ReportFinding::Changed && dps_reads > 0.0, "{finding:?}");
    test.report_after(4).await;
    assert_eq!(test.bed.mapping(ID).await.hub, HUBS[1]);
}

#[apply(simulated!)]
async fn copy_at_the_destination_moves_nothing() {
    let test = MigrationTest::with_absent_member().await;
    let _hold = test.bed.clock.hold();
    test.bed.hubs[HUBS[1]].put_identity(&Identity::new(device(ID)), &IfMatch::Absent).await.unwrap();
    let (_, [dps_reads, _]) = test.report_after(0).await;
    assert!(dps_reads > 0.0);
    assert_eq!(test.bed.mapping(ID).await.hub, HUBS[0]);
}

#[apply(simulated!)]
async fn report_of_a_disabled_member_reads_dps_at_once() {
    let test = MigrationTest::with_absent_member().await;
    let _hold = test.bed.clock.hold();
    let (_, [dps_reads, _]) = test.report_member(HubObservation::Disabled).await;
    assert!(dps_reads > 0.0);
}

#[apply(simulated!)]
async fn slow_dps_is_read_at_once() {
    let mut test = MigrationTest::with_absent_member().await;
    test.bed.run(Command::Latency { operation: "dps".to_owned(), ms: 1_500 }).await;
    let before = test.count("dps.");
    test.step_until(async |test| test.count("dps.") > before).await;
    test.pass(2).await;
    test.bed.run(Command::Latency { operation: "dps".to_owned(), ms: 0 }).await;
    let _hold = test.bed.clock.hold();
    let (_, [dps_reads, _]) = test.report_after(0).await;
    assert!(dps_reads > 0.0);
}
