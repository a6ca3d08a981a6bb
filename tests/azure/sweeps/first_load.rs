//! A sweep adds unknown devices from its pages, and asks DPS whenever the pages leave a doubt.

mod imported;

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::{IndividualEnrollment, ProvisioningStatus};
use berth_azure::hub::{DeviceStatus, Identity, MOVE_MARKER};
use berth_azure::id::{HostName, RegistrationId};
use berth_client::v1;
use berth_client::v1::{DriftClass, MappingStatus, SweepState};
use berth_core::EvidenceSource;
use berth_emulator::{Clock, Command};
use berth_sim::{apply, simulated};
use berth_tests::emulator::{Devices, EmulatorBuilder};

use super::throttling;
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, SWEEP_TIMEOUT, device, emulator, fail};

const DEVICES: u32 = 3_000;
/// Enough devices to tell a query for each from none.
const FEW: u32 = 20;
const QUERY_LAG: Duration = Duration::from_millis(1_400);
/// The first device, and its registration ID if it has an individual enrollment.
const FIRST: &str = "d-000000";
const FIRST_ID: &str = "reg-000000";

fn lagging_emulator() -> EmulatorBuilder {
    emulator().page_rows(100).without_quotas().query_lag_ms(QUERY_LAG.as_millis() as u64)
}

/// Starts with devices of an enrollment group on the first hub.
async fn group(count: u32) -> AzureBed {
    let bed = AzureBed::start(lagging_emulator().devices(Devices::new("d-", count).group("fleet"))).await;
    let connected = async {
        while bed.run(Command::Status).await["hubs"][0]["connected"] != count {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(SWEEP_TIMEOUT, connected).await.expect("the fleet connects");
    bed
}

/// Starts with individually enrolled devices on the first hub. Their registration IDs differ from their device IDs.
async fn individuals(count: u32) -> AzureBed {
    let bed = AzureBed::start(lagging_emulator()).await;
    seed(&bed, 0, count).await;
    bed
}

async fn seed(bed: &AzureBed, first: u32, count: u32) {
    let seed = Command::Seed {
        dps: DPS.to_owned(),
        hub: HUBS[0].to_owned(),
        prefix: "d-".to_owned(),
        registration_prefix: Some("reg-".to_owned()),
        first,
        count,
    };
    bed.run(seed).await;
}

async fn edit_first_enrollment(bed: &AzureBed, edit: impl FnOnce(&mut IndividualEnrollment)) {
    let id = RegistrationId::new(FIRST_ID).unwrap();
    let mut enrollment = bed.dps.enrollment(&id).await.unwrap();
    enrollment.attestation = bed.dps.attestation(&id).await.unwrap();
    edit(&mut enrollment);
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
}

async fn disable_first_identity(bed: &AzureBed, reason: &str) {
    let mut identity = bed.hubs[HUBS[0]].identity(&device(FIRST)).await.unwrap();
    identity.status = Some(DeviceStatus::Disabled);
    identity.status_reason = Some(reason.to_owned());
    bed.hubs[HUBS[0]].put_identity(&identity, &IfMatch::Any).await.unwrap();
}

async fn copy_identity(bed: &AzureBed, id: &str, hub: &str) {
    bed.hubs[hub].put_identity(&Identity::new(device(id)), &IfMatch::Absent).await.unwrap();
}

async fn move_first(bed: &AzureBed, hub: &str) {
    bed.run(Command::Place {
        dps: DPS.to_owned(),
        registration_id: FIRST_ID.to_owned(),
        hub: hub.to_owned(),
    })
    .await;
}

/// Counts the calls to DPS, the identity reads and the twin reads.
fn calls(bed: &AzureBed) -> u64 {
    let counts =
        |name: &str| name.starts_with("dps.") || ["hub.identity.get", "hub.twin.get"].contains(&name);
    bed.azure.calls().iter().filter(|((name, _), _)| counts(name)).map(|(_, count)| count).sum()
}

/// Runs a sweep after the queries have caught up. Returns its report and its calls.
async fn sweep_with(bed: &AzureBed, request: v1::StartSweepRequest) -> (v1::Sweep, u64) {
    bed.clock.advance(QUERY_LAG);
    let before = calls(bed);
    let sweep = bed.sweep(request).await;
    (sweep, calls(bed) - before)
}

async fn sweep(bed: &AzureBed) -> (v1::Sweep, u64) {
    sweep_with(bed, v1::StartSweepRequest::default()).await
}

fn evidence(bed: &AzureBed, id: &str) -> EvidenceSource {
    bed.node.directory().newest().device(&id.parse().unwrap()).unwrap().expect(id).evidence.source
}

/// Asserts that DPS has put the first device on `hub`.
async fn assert_dps_decided(bed: &AzureBed, hub: &str) {
    let mapping = bed.mapping(FIRST).await;
    assert_eq!((mapping.hub.as_str(), mapping.registration_id.as_str()), (hub, FIRST_ID));
    assert_eq!(evidence(bed, FIRST), EvidenceSource::Dps);
}

/// Asserts the cost of a first load and of the next sweep, under Azure's quotas.
async fn assert_cheap_load(bed: &AzureBed) {
    let devices = u64::from(DEVICES);
    bed.run(throttling(true)).await;
    let (first, calls) = sweep(bed).await;
    println!("first load: {calls} calls");
    assert_eq!(
        (first.state(), first.adopted, first.verified),
        (SweepState::Completed, devices, 0),
        "{first:?}"
    );
    assert!(calls * 10 <= devices, "{calls} calls");
    let (later, calls) = sweep(bed).await;
    println!("later sweep: {calls} calls");
    assert_eq!((later.state(), later.adopted, later.verified), (SweepState::Completed, 0, 0), "{later:?}");
    assert!(calls * 100 <= devices * 3, "{calls} calls");
    assert!(bed.drift().await.is_empty());
    assert_eq!(bed.mapping(FIRST).await.hub, HUBS[0]);
}

#[apply(simulated!)]
async fn group_is_loaded_from_its_pages() {
    let bed = group(DEVICES).await;
    assert_cheap_load(&bed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn individual_enrollments_are_loaded_with_their_registration_ids() {
    let bed = individuals(DEVICES).await;
    assert_cheap_load(&bed).await;
    assert_eq!(bed.mapping(FIRST).await.registration_id, FIRST_ID);
    assert_eq!(evidence(&bed, FIRST), EvidenceSource::Import);
    bed.stop().await;
}

#[apply(simulated!)]
async fn later_sweep_adds_new_devices_without_queries() {
    let bed = individuals(FEW).await;
    let (_, first_calls) = sweep(&bed).await;
    seed(&bed, FEW, 3).await;
    let (later, calls) = sweep(&bed).await;
    assert_eq!((later.adopted, calls), (3, first_calls));
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_about_a_device_on_two_hubs() {
    let bed = individuals(FEW).await;
    move_first(&bed, HUBS[1]).await;
    edit_first_enrollment(&bed, |enrollment| enrollment.iot_hubs = None).await;
    copy_identity(&bed, FIRST, HUBS[0]).await;
    assert_eq!(sweep(&bed).await.0.adopted, u64::from(FEW));
    assert_dps_decided(&bed, HUBS[1]).await;
    assert_eq!(bed.drift().await, [(DriftClass::Duplicate, FIRST.to_owned())].into());
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_about_a_hub_that_the_enrollment_excludes() {
    let bed = individuals(FEW).await;
    let other = vec![HostName::new(HUBS[1]).unwrap()];
    edit_first_enrollment(&bed, |enrollment| enrollment.iot_hubs = Some(other)).await;
    sweep(&bed).await;
    assert_dps_decided(&bed, HUBS[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_if_a_linked_hub_is_down() {
    let bed = individuals(FEW).await;
    move_first(&bed, HUBS[1]).await;
    edit_first_enrollment(&bed, |enrollment| enrollment.iot_hubs = None).await;
    copy_identity(&bed, FIRST, HUBS[0]).await;
    bed.run(Command::Outage { service: HUBS[1].to_owned(), out: true }).await;
    assert_eq!(sweep(&bed).await.0.state(), SweepState::Incomplete);
    assert_dps_decided(&bed, HUBS[1]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_if_a_linked_hub_is_offline() {
    let bed = individuals(FEW).await;
    bed.berth(&format!("hub update {} --state offline", HUBS[1])).await;
    assert_eq!(sweep(&bed).await.0.adopted, u64::from(FEW));
    assert_dps_decided(&bed, HUBS[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_if_a_hub_lists_a_malformed_row() {
    let bed = individuals(FEW).await;
    let Command::FailNext { mut fault } = fail("hub.query", 200, Some(r#"[{"status":"enabled"}]"#), 1) else {
        unreachable!()
    };
    fault.host = Some(HUBS[1].to_owned());
    bed.run(Command::FailNext { fault }).await;
    assert_eq!(sweep(&bed).await.0.odd_rows, 1);
    assert_dps_decided(&bed, HUBS[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_in_a_sweep_of_one_hub() {
    let bed = individuals(FEW).await;
    sweep_with(&bed, v1::StartSweepRequest { hub: HUBS[0].to_owned(), ..Default::default() }).await;
    assert_dps_decided(&bed, HUBS[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_of_one_scope_loads_from_pages() {
    let bed = individuals(FEW).await;
    let (sweep, _) =
        sweep_with(&bed, v1::StartSweepRequest { scope: SCOPE.to_owned(), ..Default::default() }).await;
    assert_eq!((sweep.adopted, sweep.verified), (u64::from(FEW), 0));
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_if_an_unlisted_scope_shares_the_hub() {
    let bed = individuals(FEW).await;
    let other = v1::DesiredScope {
        name: "0ne00000002".to_owned(),
        service_host: Some("other.azure-devices-provisioning.net".to_owned()),
        credential_ref: Some(format!("file:{}", bed.dir.path().join("absent").display())),
        linked_hubs: Some(v1::DesiredLinkedHubs { hubs: vec![HUBS[0].to_owned()] }),
        ..Default::default()
    };
    let desired = v1::DesiredTopology { scopes: vec![other], ..Default::default() };
    bed.client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
    sweep_with(&bed, v1::StartSweepRequest { scope: SCOPE.to_owned(), ..Default::default() }).await;
    assert_dps_decided(&bed, HUBS[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_between_two_enrollments() {
    let bed = individuals(FEW).await;
    let id = RegistrationId::new(FIRST_ID).unwrap();
    let mut unused = bed.dps.enrollment(&id).await.unwrap();
    unused.attestation = bed.dps.attestation(&id).await.unwrap();
    unused.registration_id = RegistrationId::new("a-listed-first").unwrap();
    unused.registration_state = None;
    unused.etag = None;
    bed.dps.put_enrollment(&unused, &IfMatch::Absent).await.unwrap();
    sweep(&bed).await;
    assert_dps_decided(&bed, HUBS[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_about_a_disabled_enrollment() {
    let bed = individuals(FEW).await;
    let disabled = Some(ProvisioningStatus::Disabled);
    edit_first_enrollment(&bed, |enrollment| enrollment.provisioning_status = disabled).await;
    sweep(&bed).await;
    assert_dps_decided(&bed, HUBS[0]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_without_enrollment_is_an_orphan() {
    let bed = individuals(FEW).await;
    copy_identity(&bed, "alien", HUBS[0]).await;
    assert_eq!(sweep(&bed).await.0.adopted, u64::from(FEW));
    assert_eq!(bed.drift().await, [(DriftClass::Orphan, "alien".to_owned())].into());
    bed.stop().await;
}

#[apply(simulated!)]
async fn revoked_device_is_loaded_as_disabled() {
    for bed in [individuals(FEW).await, group(FEW).await] {
        disable_first_identity(&bed, "stolen").await;
        assert_eq!(sweep(&bed).await.0.adopted, u64::from(FEW));
        assert_eq!(bed.mapping(FIRST).await.status(), MappingStatus::Disabled);
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn disconnect_marker_is_no_revocation() {
    let bed = individuals(FEW).await;
    disable_first_identity(&bed, MOVE_MARKER).await;
    sweep(&bed).await;
    assert_eq!(bed.mapping(FIRST).await.status(), MappingStatus::Assigned);
    bed.stop().await;
}

#[apply(simulated!)]
async fn page_does_not_change_an_existing_mapping() {
    for bed in [individuals(FEW).await, group(FEW).await] {
        bed.clock.advance(Duration::from_secs(300));
        bed.assign("d-", HUBS[1], 1).await;
        assert_eq!(sweep(&bed).await.0.adopted, u64::from(FEW - 1));
        assert_eq!(bed.mapping(FIRST).await.hub, HUBS[1]);
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn taken_registration_id_does_not_slow_its_batch() {
    let bed = individuals(FEW).await;
    bed.berth(&format!(
        "device assign holder --hub {} --scope {SCOPE} --registration-id {FIRST_ID}",
        HUBS[1]
    ))
    .await;
    assert_eq!(sweep(&bed).await.0.adopted, u64::from(FEW - 1));
    assert_eq!(evidence(&bed, "d-000001"), EvidenceSource::Import);
    assert!(bed.drift().await.contains(&(DriftClass::Duplicate, FIRST.to_owned())));
    bed.stop().await;
}

#[apply(simulated!)]
async fn state_and_limit_of_a_hub_do_not_slow_the_load() {
    let bed = individuals(FEW).await;
    bed.berth(&format!("hub update {} --state draining --soft 5 --hard 5", HUBS[0])).await;
    let (sweep, _) = sweep(&bed).await;
    assert_eq!((sweep.adopted, sweep.verified), (u64::from(FEW), 0));
    bed.stop().await;
}

#[apply(simulated!)]
async fn next_sweep_corrects_a_move_that_the_pages_missed() {
    let bed = individuals(FEW).await;
    let lag = Duration::from_secs(1_800);
    for hub in &HUBS[..2] {
        bed.run(Command::QueryLag { hub: (*hub).to_owned(), ms: lag.as_millis() as u64 }).await;
    }
    move_first(&bed, HUBS[1]).await;
    edit_first_enrollment(&bed, |enrollment| enrollment.iot_hubs = None).await;
    sweep(&bed).await;
    assert_eq!(bed.mapping(FIRST).await.hub, HUBS[0]);
    bed.clock.advance(lag);
    assert_eq!(sweep(&bed).await.0.repaired, 1);
    assert_dps_decided(&bed, HUBS[1]).await;
    bed.stop().await;
}
