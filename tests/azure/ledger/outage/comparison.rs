//! The same outage and the same writes, through Berth and through a shared cache.
//!
//! Berth redirects the devices on both sides. For the cache, it accepts every loss, as a script that edits enrollments does.

use berth_client::v1::MigrationPhase;
use berth_sim::{apply, simulated};
use serde_json::json;

use super::{DEVICES, OUTAGE, Outage, ROLLBACK};
use crate::bed::helpers::{A, B, units};
use crate::ledger::apps::{WAYS, Way};
use crate::ledger::{Tally, home};

#[derive(Debug)]
struct Figures {
    /// The ledger has no events here, and [`Tally::undelivered`] excuses no write.
    tally: Tally,
    /// The twins that lack a value from before the outage.
    emptied: usize,
}

async fn measure(ways: &'static [Way], accept: &str) -> Figures {
    let mut test = Outage::start_with_twins().await;
    test.ways = ways;
    test.bed.set_outage(A, true).await;
    test.bed.berth(&format!("hub offline {A}")).await;
    test.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage {accept}")).await;
    test.pass(OUTAGE).await;

    test.bed.reopen_first_hub().await;
    test.bed.berth("migrate rollback 1 --nudge reprovision").await;
    test.pass(ROLLBACK).await;
    let Outage { bed, ledger, .. } = test;
    bed.set_throttles(false).await;
    bed.within(240, async || bed.first_migration().await.phase() == MigrationPhase::RolledBack).await;

    let tally = ledger.judge(&bed.azure, |device| home(&bed.azure, device));
    let mut emptied = 0;
    for id in units(DEVICES) {
        let values = bed.twin_values(&id, A).await;
        emptied += usize::from(values.iter().any(|section| section["owner"] != json!(id)));
    }
    println!("{ways:?}: {emptied} twins emptied, {} writes undelivered; {tally}", tally.undelivered());
    bed.stop().await;
    Figures { tally, emptied }
}

#[apply(simulated!)]
#[ignore = "takes over a minute; `.ci/run soak` runs it"]
async fn berth_keeps_the_twins_and_writes_that_a_cache_loses() {
    let every_loss = "--accept TWIN_NOT_CARRIED,TWIN_OVERWRITTEN,QUEUED_MESSAGES,NOT_CHECKED";
    let (berth, cache) =
        tokio::join!(Box::pin(measure(&WAYS, "")), Box::pin(measure(&[Way::Cache], every_loss)));
    assert!(berth.emptied == 0 && berth.tally.lost.is_empty(), "{berth:?}");
    assert!(cache.emptied > 0 && cache.tally.undelivered() > berth.tally.undelivered(), "{cache:?}");
}
