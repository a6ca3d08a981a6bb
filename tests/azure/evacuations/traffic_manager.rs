//! Evacuations that switch Traffic Manager endpoints.

use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};

use crate::moves::traffic_manager::{GET, ROUTE, TYPO, TrafficTest, at_target};

#[apply(simulated!)]
async fn hanging_resource_manager_stops_no_evacuation() {
    let mut test = TrafficTest::start().await;
    test.base.bed.run(Command::Latency { operation: GET.to_owned(), ms: 60_000 }).await;
    let output =
        test.base.bed.berth(&format!("evacuate s --to t --reason fire --route {ROUTE} {TYPO}")).await;
    assert!(output.contains("could not read endpoint `gren`"), "{output}");
    test.base.wait_for_phase(v1::MigrationPhase::Moving).await;
    assert_eq!(test.hubs_and_route().await, at_target());
    test.base.stop().await;
}
