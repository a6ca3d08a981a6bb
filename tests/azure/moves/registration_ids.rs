//! Fleets whose registration IDs differ from their device IDs, imported without registration IDs.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::id::RegistrationId;
use berth_client::v1;
use berth_client::v1::{DriftClass, MigrationPhase, ReportFinding};
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, DPS, HOOK_SECRET, HUBS, SCOPE, device, emulator, fail, ids};

/// Prefixes of device IDs and registration IDs: different, not a legal guess, swapped, and equal.
const KINDS: [(&str, &str); 5] = [
    ("boiler-", "sn-"),
    ("device@product", "imei-"),
    ("left-", "right-"),
    ("right-", "left-"),
    ("same-", "same-"),
];
pub const PER_KIND: u32 = 3;
pub const DEVICES: u32 = 15;

/// Returns every device ID with its registration ID.
pub fn fleet() -> impl Iterator<Item = (String, String)> {
    KINDS.into_iter().flat_map(|(device, id)| ids(device, PER_KIND).zip(ids(id, PER_KIND)))
}

/// Starts a node beside simulated devices on the first hub. The directory is empty.
async fn enrolled() -> MigrationTest {
    enrolled_with(3).await
}

async fn enrolled_with(hub_attempts: u8) -> MigrationTest {
    let mut emulator = emulator().quota_factor(100).page_rows(4);
    for (device, id) in KINDS {
        emulator = emulator
            .devices(Devices::new(device, PER_KIND).registration_prefix(id).hub_attempts(hub_attempts));
    }
    let bed = AzureBed::real_time(emulator, 100).await;
    for hub in HUBS {
        bed.run(Command::QueryLag { hub: hub.to_owned(), ms: 0 }).await;
    }
    let test = MigrationTest::new(bed);
    test.wait_for_connected(0, DEVICES).await;
    test
}

pub async fn imported() -> MigrationTest {
    let test = enrolled().await;
    assert_eq!(import(&test.bed).await.created, u64::from(DEVICES));
    test
}

async fn import(bed: &AzureBed) -> berth_client::ImportTotals {
    let (default_hub, default_scope) = (HUBS[0].to_owned(), SCOPE.to_owned());
    let rows = fleet().map(|(device_id, _)| v1::DeviceAssignment { device_id, ..Default::default() });
    let (sender, chunks) = tokio::sync::mpsc::channel(1);
    sender.send(v1::ImportChunk { chunk_no: 1, rows: rows.collect(), ..Default::default() }).await.unwrap();
    drop(sender);
    let start = v1::ImportStart { default_hub, default_scope, ..Default::default() };
    bed.client.import(start, chunks, |_| ()).await.unwrap()
}

async fn drift_after_sweep(bed: &AzureBed) -> Vec<(String, DriftClass)> {
    let sweep = bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!((sweep.state(), sweep.unverified), (v1::SweepState::Completed, 0), "{sweep:?}");
    drift(bed).await
}

pub async fn drift(bed: &AzureBed) -> Vec<(String, DriftClass)> {
    let drifts = bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
    drifts.iter().map(|drift| (drift.device_id.clone(), drift.class())).collect()
}

async fn report(bed: &AzureBed, device: &str) -> ReportFinding {
    let v1::Mapping { device_id, hub, epoch, .. } = bed.mapping(device).await;
    let observation = v1::HubObservation::NotFound.into();
    bed.client.report(v1::ReportRequest { device_id, hub, epoch, observation }).await.unwrap().finding()
}

async fn verified_report(bed: &AzureBed, device: &str) -> ReportFinding {
    for _ in 0..300 {
        match report(bed, device).await {
            ReportFinding::NotVerified => tokio::time::sleep(Duration::from_millis(100)).await,
            finding => return finding,
        }
    }
    panic!("{device} was not verified")
}

/// Calls the hook for a device whose enrollment allows only the first hub. Returns the HTTP status.
pub async fn call_hook(bed: &AzureBed, device: &str, id: &str) -> u16 {
    let body = json!({
        "individualEnrollment": { "registrationId": id, "deviceId": device },
        "deviceRuntimeContext": { "registrationId": id, "currentIotHubHostName": HUBS[0] },
        "linkedHubs": [HUBS[0]],
    })
    .to_string();
    let request = format!(
        "POST /hooks/dps/allocate?scope={SCOPE}&code={HOOK_SECRET} HTTP/1.1\r\nhost: berth\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = berth_host::net::TcpStream::connect(&[bed.node.addresses().http]).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let status = response[9..12].parse().unwrap();
    assert!(status != 200 || response.contains(HUBS[0]), "{response}");
    status
}

async fn assert_learned(bed: &AzureBed) {
    for (device, id) in fleet() {
        assert_eq!(bed.mapping(&device).await.registration_id, id, "{device}");
    }
}

#[apply(simulated!)]
async fn sweep_learns_ids_and_retires_only_the_deleted_device() {
    // A device without an identity would soon register again.
    let test = enrolled_with(255).await;
    let (bed, gone) = (&test.bed, "boiler-000001");
    assert_eq!(import(bed).await.created, u64::from(DEVICES));
    let epoch = bed.mapping("boiler-000000").await.epoch;
    bed.hubs[HUBS[0]].delete_identity(&device(gone), &IfMatch::Any).await.unwrap();
    assert_eq!(drift_after_sweep(bed).await, []);
    for (device, _) in fleet() {
        let is_retired = bed.mapping(&device).await.status() == v1::MappingStatus::Unassigned;
        assert_eq!(is_retired, device == gone, "{device}");
    }
    assert!(import(bed).await.unchanged >= u64::from(DEVICES - 1));
    let mapping = bed.mapping("boiler-000000").await;
    assert_eq!((mapping.registration_id.as_str(), mapping.epoch), ("sn-000000", epoch));
    assert_learned(bed).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn reports_follow_moves_with_one_scan() {
    for first in ["left-000000", "boiler-000000", "device@product000000"] {
        let test = imported().await;
        test.register_all(&fleet().map(|(_, id)| id).collect::<Vec<_>>(), HUBS[1]).await;
        let others = fleet().map(|(device, _)| device).filter(|device| device != first);
        for device in std::iter::once(first.to_owned()).chain(others) {
            verified_report(&test.bed, &device).await;
            assert_eq!(test.bed.mapping(&device).await.hub, HUBS[1], "{device}");
        }
        assert_eq!(test.calls("dps.enrollment.query"), 4, "one scan of four pages");
        assert_eq!(drift(&test.bed).await, []);
        test.stop().await;
    }
}

#[apply(simulated!)]
async fn failed_scan_reports_no_orphan() {
    let test = imported().await;
    test.bed.run(fail("dps.enrollment.query", 503, None, 1)).await;
    assert_eq!(report(&test.bed, "boiler-000000").await, ReportFinding::NotVerified);
    assert_eq!(drift(&test.bed).await, []);
    assert_eq!(verified_report(&test.bed, "boiler-000000").await, ReportFinding::Confirmed);
    test.stop().await;
}

#[apply(simulated!)]
async fn lookups_read_through() {
    let test = enrolled().await;
    let scope = v1::DesiredScope { name: SCOPE.to_owned(), read_through: Some(true), ..Default::default() };
    let desired = Some(v1::DesiredTopology { scopes: vec![scope], ..Default::default() });
    test.bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    for (device, _) in fleet() {
        test.bed.client.lookup(&device, berth_client::linearizable()).await.unwrap();
    }
    assert_learned(&test.bed).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn hook_learns_ids_and_refuses_duplicates() {
    let test = imported().await;
    for (device, id) in fleet() {
        assert_eq!(call_hook(&test.bed, &device, &id).await, 200, "{device}");
    }
    assert_eq!(drift(&test.bed).await, []);
    for (device, id) in [("boiler-000000", "new"), ("same-000000", "new"), ("new", "same-000001")] {
        assert_eq!(call_hook(&test.bed, device, id).await, 409, "{device}");
    }
    assert_learned(&test.bed).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn second_enrollment_is_a_duplicate_until_the_first_is_deleted() {
    let test = imported().await;
    let bed = &test.bed;
    // One is listed before the device's own enrollment, and one after it.
    let spares = [("boiler-000000", "z-spare"), ("same-000000", "a-spare")];
    for (device, id) in spares {
        let body =
            json!({ "registrationId": id, "deviceId": device, "attestation": { "type": "symmetricKey" } });
        bed.dps.put_enrollment(&serde_json::from_value(body).unwrap(), &IfMatch::Absent).await.unwrap();
    }
    let duplicates = spares.map(|(device, _)| (device.to_owned(), DriftClass::Duplicate));
    for _ in 0..2 {
        assert_eq!(drift_after_sweep(bed).await, duplicates);
        assert_learned(bed).await;
    }
    let old = RegistrationId::new("sn-000000").unwrap();
    bed.dps.delete_registration(&old, &IfMatch::Any).await.unwrap();
    bed.dps.delete_enrollment(&old, &IfMatch::Any).await.unwrap();
    assert_eq!(drift_after_sweep(bed).await, duplicates[1..]);
    assert_eq!(bed.mapping("boiler-000000").await.registration_id, "z-spare");
    test.stop().await;
}

#[apply(simulated!)]
async fn sweep_adopts_seeded_devices() {
    let bed = AzureBed::start(emulator()).await;
    let (dps, hub, prefix) = (DPS.to_owned(), HUBS[0].to_owned(), "pump@".to_owned());
    let registration_prefix = Some("sn-".to_owned());
    bed.run(Command::Seed { dps, hub, prefix, registration_prefix, first: 7, count: 1 }).await;
    bed.run(Command::Advance { ms: 60_000 }).await;
    assert_eq!(drift_after_sweep(&bed).await, []);
    assert_eq!(bed.mapping("pump@000007").await.registration_id, "sn-000007");
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_finds_every_enrollment() {
    let mut test = imported().await;
    let plan = test.plan(50).await;
    assert_eq!((plan.conflicts, plan.enrollments.unwrap().read), (Vec::new(), DEVICES));
    test.stop().await;
}

#[apply(simulated!)]
async fn handover_and_rollback_need_no_sweep() {
    let mut test = imported().await;
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    test.start_handover(v1::MigrationSpec { ramp: Some(ramp), ..Default::default() }).await;
    test.wait_for_settled(DEVICES).await;
    test.wait_for_connected(1, DEVICES).await;
    test.roll_back(false).await;
    let outcomes = test.wait_for_phase(MigrationPhase::RolledBack).await.outcomes.unwrap();
    assert_eq!(outcomes.rolled_back, u64::from(DEVICES));
    test.wait_for_connected(0, DEVICES).await;
    test.stop().await;
}
