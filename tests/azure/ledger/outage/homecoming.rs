//! After the outage, the operator follows the manual. Each twin must be whole, and a revoked device must stay out.

use std::time::Duration;

use berth_client::v1::MigrationPhase;
use berth_emulator::Clock as _;
use berth_sim::{apply, simulated};

use super::{DEVICES, OUTAGE, Outage};
use crate::bed::helpers::{A, B, units};

const STOLEN: &str = "unit-000007";
const MINUTE: Duration = Duration::from_secs(60);

impl Outage {
    /// Returns when the evacuation has begun.
    async fn with_twins_at_lost_hub() -> Self {
        let test = Self::start_with_twins().await;
        test.bed.set_outage(A, true).await;
        test.bed.berth(&format!("hub offline {A}")).await;
        test.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
        test
    }

    /// While the arrivals fill the registry quota of the new hub, the command gives up and says to repeat it.
    async fn revoke(&mut self) {
        for repeats in 0.. {
            let (code, output) =
                self.bed.try_berth_in_time(&format!("device revoke {STOLEN} --reason stolen")).await;
            assert!(code == 1 && repeats < 20, "{output}");
            if !output.contains(&format!("may still connect through {B}")) {
                break;
            }
            self.pass(MINUTE).await;
        }
        assert_eq!(self.bed.admitting_hubs(STOLEN), [A]);
    }

    async fn assert_revoked_within_a_minute(&mut self) {
        self.pass(MINUTE).await;
        assert_eq!(self.bed.admitting_hubs(STOLEN), [""; 0]);
    }

    /// Lets the apps write until all devices but the revoked one are at `hub`.
    async fn await_members(&mut self, hub: &str, what: &str) {
        let started = self.bed.clock.now();
        let others = Vec::from_iter(units(DEVICES).into_iter().filter(|id| id != STOLEN));
        let has_arrived = |test: &Self| {
            let records = test.bed.azure.assignments(crate::bed::SCOPE);
            let arrivals = records
                .iter()
                .filter(|record| record.hub.as_deref() == Some(hub) && record.registration_id != STOLEN);
            arrivals.count() == others.len() && test.bed.are_at(&others, Some(hub))
        };
        while !has_arrived(self) {
            assert!(
                self.bed.clock.now().since(started) < 90 * MINUTE,
                "{}",
                self.bed.berth("migrate status 1").await
            );
            self.pass(MINUTE).await;
        }
        println!("{what}: {} minutes", self.bed.clock.now().since(started).as_secs() / 60);
    }

    async fn assert_twins_are_whole(self) {
        self.bed.set_throttles(false).await;
        let mut written = 0;
        for id in units(DEVICES).into_iter().filter(|id| id != STOLEN) {
            let [tags, desired] = self.bed.twin_values(&id, A).await;
            assert!(tags["owner"] == id && desired["owner"] == id, "{id} has {tags} and {desired}");
            for name in self.bed.azure.device(&id).iter().flat_map(|at| &at.deliveries.written) {
                assert!(!desired[name].is_null(), "{id} lacks {name}");
                written += usize::from(name != "owner");
            }
        }
        assert_eq!(self.bed.admitting_hubs(STOLEN), [""; 0]);
        assert!(written > 0);
        println!("{written} writes have survived; Azure has throttled {} calls", self.bed.throttled());
        self.bed.stop().await;
    }
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn rollback_brings_all_twins_home() {
    let mut test = Outage::with_twins_at_lost_hub().await;
    test.revoke().await;
    test.pass(OUTAGE).await;
    test.bed.reopen_first_hub().await;
    test.bed.berth("migrate rollback 1 --nudge reprovision").await;
    test.assert_revoked_within_a_minute().await;
    test.await_members(A, "rollback").await;
    test.assert_twins_are_whole().await;
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn handover_brings_all_twins_home() {
    let mut test = Outage::with_twins_at_lost_hub().await;
    test.pass(OUTAGE).await;
    test.revoke().await;
    test.await_members(B, "rest of the evacuation").await;
    // The evacuation may have completed by itself.
    test.bed.try_berth("migrate complete 1 --stragglers 1").await;
    test.bed.reach(MigrationPhase::Completed).await;
    test.bed.reopen_first_hub().await;
    test.bed.berth(&format!("migrate create --from {B} --to {A} --automatic --nudge reprovision")).await;
    test.assert_revoked_within_a_minute().await;
    test.await_members(A, "handover").await;
    test.assert_twins_are_whole().await;
}
