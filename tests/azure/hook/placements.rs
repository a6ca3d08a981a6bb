//! The leader confirms the placements of the allocation hook.

use std::time::Duration;

use berth_azure::hub::DeviceStatus;
use berth_emulator::{Clock, Command};
use berth_proto::v1;
use berth_sim::{apply, simulated};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::bed::helpers::A;
use crate::bed::{AzureBed, DPS, HOOK_SECRET, SCOPE, ids};

impl AzureBed {
    /// Calls the hook as DPS does, and offers only the first hub.
    async fn call_hook(&self, id: &str, current_hub: Option<&str>) {
        let body = json!({
            "individualEnrollment": {},
            "deviceRuntimeContext": { "registrationId": id, "currentIotHubHostName": current_hub },
            "linkedHubs": [A],
        })
        .to_string();
        let request = format!(
            "POST /hooks/dps/allocate?scope={SCOPE}&code={HOOK_SECRET} HTTP/1.1\r\nhost: berth\r\n\
             connection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = berth_host::net::TcpStream::connect(&[self.node.addresses().http]).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }

    /// Registers devices for the first time.
    async fn onboard(&self, count: u32) -> Vec<String> {
        // The leader starts its tasks on a timer of this length, and takes earlier placements for its predecessor's.
        tokio::time::sleep(Duration::from_millis(100)).await;
        self.rest().await;
        self.seed("unit-", A, count).await;
        let devices = Vec::from_iter(ids("unit-", count));
        futures_util::future::join_all(devices.iter().map(|id| self.call_hook(id, None))).await;
        devices
    }

    async fn await_disabled(&self, id: &str) {
        self.within(2, async || self.mapping(id).await.status() != v1::MappingStatus::Enrolling).await;
        assert_eq!(self.mapping(id).await.status(), v1::MappingStatus::Disabled);
    }
}

#[apply(simulated!)]
async fn first_registration_costs_one_dps_read() {
    let bed = AzureBed::realistic().await;
    let hold = bed.clock.hold();
    let devices = bed.onboard(60).await;
    let minutes = bed.within(1, async || bed.are_at(&devices, Some(A))).await;
    assert!(minutes > 0.19, "the checks must leave half of the budget");
    assert_eq!((bed.count_calls("dps."), bed.count_calls("hub.identity")), (60, 0));
    drop(hold);
    bed.stop().await;
}

#[apply(simulated!)]
async fn checks_wait_behind_a_backlog_of_registrations() {
    let bed = AzureBed::with_unknown_group(1).await;
    let hold = bed.clock.hold();
    bed.run(Command::Assigning { dps: DPS.to_owned(), ms: 40_000 }).await;
    let devices = Vec::from_iter(ids("new-", 40));
    bed.register_in_group(&devices).await;
    for id in &devices {
        bed.call_hook(id, None).await;
        bed.clock.advance(Duration::from_millis(200));
    }
    bed.within(3, async || bed.are_at(&devices, Some(A))).await;
    // Without pauses, each device would cost three or four reads.
    let reads = bed.count_calls("dps.registration.get");
    assert!(reads < 110, "{reads}");
    drop(hold);
    bed.stop().await;
}

#[apply(simulated!)]
async fn early_lookup_spares_the_registry() {
    let bed = AzureBed::realistic().await;
    bed.onboard(1).await;
    assert!(bed.berth("lookup unit-000000").await.contains(A));
    assert_eq!(bed.count_calls("hub.identity"), 0);
    bed.stop().await;
}

#[apply(simulated!)]
async fn report_after_a_confirmation_reads_the_registry() {
    let bed = AzureBed::realistic().await;
    let devices = bed.onboard(1).await;
    bed.within(1, async || bed.are_at(&devices, Some(A))).await;
    bed.set_identities(&devices, DeviceStatus::Disabled).await;
    bed.report_not_found(&devices[0]).await;
    bed.await_disabled(&devices[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_with_a_current_hub_stays_revoked() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 2).await;
    let devices = Vec::from_iter(ids("unit-", 2));
    bed.set_identities(&devices, DeviceStatus::Disabled).await;
    for id in &devices {
        bed.call_hook(id, Some(A)).await;
        bed.call_hook(id, None).await;
    }
    bed.try_berth("lookup unit-000000").await;
    for id in &devices {
        bed.await_disabled(id).await;
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn new_leader_confirms_placements_by_their_identities() {
    let bed = AzureBed::realistic().await;
    bed.run(Command::Outage { service: DPS.to_owned(), out: true }).await;
    let devices = bed.onboard(10).await;
    bed.set_identities(&devices[..1], DeviceStatus::Disabled).await;
    let bed = bed.crash().await;
    bed.run(Command::Outage { service: DPS.to_owned(), out: false }).await;
    bed.within(2, async || bed.are_at(&devices[1..], Some(A))).await;
    bed.await_disabled(&devices[0]).await;
    assert_eq!(bed.throttled(), 0);
    bed.stop().await;
}

#[apply(simulated!)]
async fn unfinished_registration_is_checked_for_an_hour_and_is_no_drift() {
    let bed = AzureBed::realistic().await;
    bed.call_hook("unit-000000", None).await;
    bed.pass_minutes(80, 240).await;
    let reads = bed.count_calls("dps.");
    assert!((5..=10).contains(&reads), "{reads}");
    bed.pass_minutes(240, 3_600).await;
    assert_eq!(bed.count_calls("dps."), reads);
    assert_eq!(bed.mapping("unit-000000").await.status(), v1::MappingStatus::Enrolling);
    assert!(bed.try_berth("reconcile drift").await.1.contains("No drift"));
    bed.stop().await;
}
