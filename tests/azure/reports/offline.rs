//! Reports of offline devices reveal moves, within a small budget.

use std::time::Duration;

use berth_emulator::Clock as _;
use berth_proto::v1::{self, HubObservation, ReportFinding};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, ids};

const ID: &str = "unit-000000";
const READS: &str = "dps.registration.get";

async fn with_spare_budget(count: u32) -> AzureBed {
    let bed = AzureBed::with_individuals(count).await;
    bed.clock.advance(Duration::from_secs(10));
    bed
}

async fn report(bed: &AzureBed, id: &str, seen: HubObservation) -> ReportFinding {
    let v1::Mapping { hub, epoch, .. } = bed.mapping(id).await;
    let request = v1::ReportRequest { device_id: id.to_owned(), hub, epoch, observation: seen.into() };
    bed.client.report(request).await.unwrap().finding()
}

#[apply(simulated!)]
async fn reads_that_repair_a_mapping_exceed_the_burst() {
    let bed = with_spare_budget(25).await;
    let devices = Vec::from_iter(ids("unit-", 25));
    bed.place_all(&devices, B).await;
    bed.create_identities(&devices, A).await;
    for id in &devices {
        bed.clock.advance(Duration::from_secs(1));
        assert_eq!(report(&bed, id, HubObservation::Offline).await, ReportFinding::NothingToCheck);
        let is_repaired = || async { (bed.mapping(id).await.hub == B).then_some(()) };
        berth_tests::process::eventually(is_repaired).await.expect(id);
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn sleeping_devices_get_one_burst_of_reads() {
    let bed = with_spare_budget(60).await;
    let before = bed.count_calls(READS);
    for id in ids("unit-", 60) {
        bed.clock.advance(Duration::from_millis(200));
        report(&bed, &id, HubObservation::Offline).await;
    }
    bed.within(5, async || bed.count_calls(READS) >= before + 20).await;
    assert_eq!(bed.count_calls(READS), before + 20);
    bed.stop().await;
}

#[apply(simulated!)]
async fn check_of_a_sleeping_device_does_not_delay_a_later_repair() {
    let bed = with_spare_budget(1).await;
    let before = bed.count_calls(READS);
    report(&bed, ID, HubObservation::Offline).await;
    bed.within(5, async || bed.count_calls(READS) > before).await;
    bed.place_all(&[ID.to_owned()], B).await;
    assert_eq!(report(&bed, ID, HubObservation::NotFound).await, ReportFinding::Changed);
    bed.stop().await;
}
