//! A hub with 2,000 devices fails at Azure's quotas, is evacuated as lost, and returns, while apps write.

mod comparison;
mod homecoming;

use std::time::Duration;

use berth_client::v1::MigrationPhase;
use berth_emulator::{Clock as _, Command};
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;
use futures_util::future::join_all;
use serde_json::json;

use super::apps::{Apps, Payload, WAYS, Way};
use super::{Event, Ledger, Moment, Tally, home};
use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, realistic_emulator};

const DEVICES: u32 = 2_000;
/// The devices that move first. Most writes go to them.
const FAVOURED: u64 = 600;
const OUTAGE: Duration = Duration::from_secs(330);
const ROLLBACK: Duration = Duration::from_secs(420);
const ROUND: Duration = Duration::from_secs(5);
/// One S1 unit takes 100 messages a minute.
const MESSAGES_PER_ROUND: usize = 6;
const WRITES_PER_ROUND: usize = 24;

struct Outage {
    bed: AzureBed,
    apps: Option<Apps>,
    ways: &'static [Way],
    ledger: Ledger,
    sent: u64,
}

impl Outage {
    /// Without `accept_loss`, no app writes.
    async fn run(accept_loss: Option<bool>, is_late: bool) -> (u64, Tally) {
        let mut test = Self::start(accept_loss, is_late).await;
        test.pass(ROUND).await;
        test.bed.set_outage(A, true).await;
        test.ledger.note(&Event::HubLost(A.to_owned()));
        test.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
        let before = test.count_calls();
        test.pass(OUTAGE).await;
        let evacuation = test.bed.first_migration().await;
        let redirected = test.bed.azure.calls().get(&("dps.registration.delete", 204)).copied().unwrap_or(0);
        let (arrived, returned) = (test.bed.azure.identities(B).len(), test.count_calls());

        test.bed.set_outage(A, false).await;
        test.bed.berth(&format!("hub uncordon {A}")).await;
        test.bed.berth("migrate rollback 1 --nudge reprovision").await;
        test.pass(ROLLBACK).await;
        let (phase, end) = (test.bed.first_migration().await.phase(), test.count_calls());
        test.bed.set_throttles(false).await;
        test.bed
            .within(240, async || test.bed.first_migration().await.phase() == MigrationPhase::RolledBack)
            .await;

        let tally = test.ledger.judge(&test.bed.azure, |device| home(&test.bed.azure, device));
        let calls = |from: [u64; 2], to: [u64; 2]| {
            format!("{} twin reads and {} DPS calls", to[0] - from[0], to[1] - from[1])
        };
        println!(
            "accept_loss {accept_loss:?}, late {is_late}: {tally}\n  outage: {redirected} redirected, {arrived} arrived, {:?}, {}\n  rollback: {phase:?}, {}",
            evacuation.members.unwrap_or_default(),
            calls(before, returned),
            calls(returned, end),
        );
        test.bed.stop().await;
        (redirected, tally)
    }

    async fn start(accept_loss: Option<bool>, is_late: bool) -> Self {
        let devices = Devices::new("unit-", DEVICES).retries_ms(60_000, 120_000).hub_attempts(2);
        let emulator = realistic_emulator().devices(devices).without_quotas();
        let bed =
            AzureBed::real_time(emulator.edit(|config| config.switches.late_presence = is_late), 1).await;
        bed.within(30, async || bed.run(Command::Status).await["hubs"][0]["connected"] == DEVICES).await;
        bed.assign("unit-", A, DEVICES).await;
        bed.pass_minutes(6, 60).await;
        bed.set_throttles(true).await;
        bed.azure.record_deliveries();
        Self {
            apps: accept_loss.map(|accept_loss| Apps::new(&bed, accept_loss)),
            bed,
            ways: &WAYS,
            ledger: Ledger::default(),
            sent: 0,
        }
    }

    /// Each twin has a tag and a desired property `owner`.
    async fn start_with_twins() -> Self {
        let test = Self::start(Some(false), false).await;
        test.bed.set_throttles(false).await;
        for id in units(DEVICES) {
            test.bed.write_twin(&id, A, json!({ "owner": id })).await;
        }
        test.bed.set_throttles(true).await;
        test
    }

    /// The apps read no twin and call no DPS, so these calls are the leader's.
    fn count_calls(&self) -> [u64; 2] {
        ["hub.twin.get", "dps."].map(|operation| self.bed.count_calls(operation))
    }

    async fn pass(&mut self, length: Duration) {
        let started = self.bed.clock.now();
        for round in 1..=length.div_duration_f64(ROUND) as u32 {
            self.write_round().await;
            self.bed.rest().await;
            // Longer jumps would waste the node's budget.
            while self.bed.clock.now().since(started) < ROUND * round {
                self.bed.clock.advance(Duration::from_secs(1));
                self.bed.rest().await;
            }
        }
    }

    async fn write_round(&mut self) {
        let Self { bed, apps: Some(apps), ways, ledger, sent } = &*self else { return };
        let write = async |index: usize| {
            let range = if index % 4 == 3 { DEVICES.into() } else { FAVOURED };
            let id = format!("unit-{:06}", (sent + index as u64) * 7_919 % range);
            let payload = if index < MESSAGES_PER_ROUND { Payload::Message } else { Payload::Twin };
            let observe = || Moment::observe(&bed.azure, &bed.node.directory().newest(), &id);
            ledger
                .record((&id, ways[index % ways.len()], payload), observe, |write| apps.send(bed, write))
                .await;
        };
        join_all((0..WRITES_PER_ROUND).map(write)).await;
        self.sent += WRITES_PER_ROUND as u64 + 1;
    }
}

fn assert_nothing_is_lost(tally: &Tally) {
    assert!(tally.lost.is_empty(), "{}", tally.lost.join("\n"));
    assert!(tally.held > 0 && tally.acknowledged.len() == 2 * WAYS.len(), "{tally}");
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn rollout_loses_nothing_and_does_not_slow_the_evacuation() {
    let ((alone, _), (redirected, tally)) =
        tokio::join!(Box::pin(Outage::run(None, false)), Box::pin(Outage::run(Some(false), false)));
    assert_nothing_is_lost(&tally);
    assert!(redirected * 10 >= alone * 9, "{redirected} devices were redirected, and {alone} without writes");
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn rollout_loses_nothing_at_late_hubs() {
    assert_nothing_is_lost(&Outage::run(Some(false), true).await.1);
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn rollout_that_accepts_loss_loses_writes() {
    let (_, tally) = Outage::run(Some(true), false).await;
    assert!(tally.held == 0 && !tally.lost.is_empty(), "{tally}");
}
