//! Hubs that DPS links by their classic name, their device name, or both, and what enrollment updates preserve.

use std::sync::Arc;

use berth_azure::id::{HostName, IdScope, RegistrationId};
use berth_azure::{DeviceKey, Endpoints, IfMatch, Secret, SharedKey, System, Transport, dps};
use berth_client::v1;
use berth_emulator::{Clock as _, Command, Config, LinkedHub};
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;
use berth_tests::process::eventually;
use serde_json::{Value, json};

use crate::KEY;
use crate::bed::migration::{DEVICES, MigrationTest};
use crate::bed::{AzureBed, DPS, HOOK_SECRET, HUBS, SCOPE, emulator};

const A: &str = HUBS[0];
const B: &str = HUBS[1];
const A_DEVICE: &str = "hub-a.device.azure-devices.net";
const B_DEVICE: &str = "hub-b.device.azure-devices.net";

fn link(config: &mut Config, hosts: &[&str]) {
    let link = |host: &&str| LinkedHub { host: (*host).to_owned(), weight: 1, latency_ms: 0 };
    config.dps[0].hubs = hosts.iter().map(link).collect();
    config.dps[0].retry_after_s = 0;
}

/// Starts with all devices enrolled and assigned under the host name `start`.
async fn linked(hosts: &[&str], start: &str) -> MigrationTest {
    let bed = AzureBed::start(emulator().edit(|config| link(config, hosts))).await;
    bed.seed_and_assign("unit-", start, DEVICES).await;
    MigrationTest::new(bed)
}

/// Reads an enrollment with its keys, without the fields that DPS sets on each write.
async fn read(bed: &AzureBed, id: &str) -> Value {
    let id = RegistrationId::new(id).unwrap();
    let mut enrollment = bed.dps.enrollment(&id).await.unwrap();
    enrollment.attestation.symmetric_key = bed.dps.attestation(&id).await.unwrap().symmetric_key;
    (enrollment.etag, enrollment.last_updated_date_time_utc, enrollment.created_date_time_utc) =
        (None, None, None);
    serde_json::to_value(enrollment).unwrap()
}

/// Replaces an enrollment with one that has `fields` and a known key. Returns the body.
async fn replace(bed: &AzureBed, id: &str, mut fields: Value) -> Value {
    fields["registrationId"] = json!(id);
    fields["attestation"]["type"] = json!("symmetricKey");
    fields["attestation"]["symmetricKey"] = json!({ "primaryKey": KEY, "secondaryKey": KEY });
    bed.dps.put_enrollment(&serde_json::from_value(fields.clone()).unwrap(), &IfMatch::Any).await.unwrap();
    fields
}

#[apply(simulated!)]
async fn handover_and_rollback_use_linked_names_and_keep_endpoint() {
    for (links, start, target) in [
        (&[A, B_DEVICE][..], A, B_DEVICE),
        (&[A_DEVICE, B], A_DEVICE, B),
        (&[A, A_DEVICE, B, B_DEVICE], A_DEVICE, B_DEVICE),
        (&[A, A_DEVICE, B, B_DEVICE], A, B),
        (&[A, A_DEVICE, B], A_DEVICE, B),
        (&[A, A_DEVICE, B_DEVICE], A, B_DEVICE),
    ] {
        println!("links {links:?}, start {start}");
        let mut test = linked(links, start).await;
        let selector = v1::DeviceSelector { hub: start.to_uppercase(), ..Default::default() };
        test.start_migration(1, selector, v1::MigrationSpec::default()).await;
        test.wait_for_enrollments(target).await;
        test.register(target, DEVICES / 2).await;
        test.wait_for_settled(DEVICES / 2).await;
        assert_eq!(test.bed.mapping("unit-000000").await.hub, B);

        test.roll_back(false).await;
        test.wait_for_enrollments(start).await;
        test.register(start, DEVICES / 2).await;
        test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
        test.assert_all_on(A).await;
        assert_eq!(test.enrollment_writes().await, (2 * u64::from(DEVICES), 2));
        test.stop().await;
    }
}

#[apply(simulated!)]
async fn report_and_sweep_accept_device_names() {
    let MigrationTest { bed, .. } = linked(&[A_DEVICE, B_DEVICE], A_DEVICE).await;
    let key = format!("HostName={A_DEVICE};SharedAccessKeyName=iothubowner;SharedAccessKey={KEY}");
    std::fs::write(bed.dir.path().join(A), key).unwrap();
    bed.seed("new-", B_DEVICE, 3).await;
    bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!(bed.mapping("new-000002").await.hub, B);
    assert_eq!(bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts, []);

    let request = v1::ReportRequest {
        device_id: "unit-000000".to_owned(),
        hub: "Hub-A.service.azure-devices.net".to_owned(),
        epoch: bed.mapping("unit-000000").await.epoch,
        observation: v1::HubObservation::NotFound.into(),
    };
    bed.clock.advance(std::time::Duration::from_secs(60));
    assert_eq!(bed.client.report(request).await.unwrap().finding(), v1::ReportFinding::Confirmed);
    bed.stop().await;
}

#[apply(simulated!)]
async fn hook_keeps_a_device_on_its_hub_and_endpoint() {
    let bed = AzureBed::start(emulator().edit(|config| link(config, &[A, B, B_DEVICE]))).await;
    let address = HostName::new(&bed.azure.http_address().unwrap().to_string()).unwrap();
    let transport = Transport::new(Endpoints::public().plain_at(DPS.parse().unwrap(), address)).unwrap();
    let client = berth_azure::Client::new(transport, Arc::new(System::new()));
    let url =
        format!("http://{}/hooks/dps/allocate?scope={SCOPE}&code={HOOK_SECRET}", bed.node.addresses().http);
    for (prefix, current, offered, expected) in [
        ("p-", B_DEVICE, &[A, B_DEVICE][..], B_DEVICE),
        ("q-", B_DEVICE, &[B, B_DEVICE], B_DEVICE),
        ("r-", B, &[B_DEVICE, B], B),
        ("s-", B, &[A, B_DEVICE], B_DEVICE),
    ] {
        bed.seed(prefix, current, 1).await;
        let id = format!("{prefix}000000");
        let webhook = json!({ "webhookUrl": url, "apiVersion": "2021-10-01" });
        let fields = json!({ "iotHubs": offered, "allocationPolicy": "custom", "customAllocationDefinition": webhook });
        replace(&bed, &id, fields).await;
        let key = DeviceKey::Held(SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap());
        let scope = IdScope::new(SCOPE).unwrap();
        let device =
            dps::Device::new(client.clone(), DPS.parse().unwrap(), scope, id.parse().unwrap(), key).unwrap();
        // The directory does not know the device at the first registration, and knows it at the second.
        for _ in 0..2 {
            let result = serde_json::to_value(device.register(None).await.unwrap()).unwrap();
            assert_eq!(result["status"], "assigned", "{result}");
            assert_eq!(result["registrationState"]["assignedHub"], expected, "{id}");
            assert_eq!(bed.mapping(&id).await.hub, B);
        }
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn bulk_and_single_writes_change_only_the_hub() {
    for operation in ["dps.enrollment.bulk", "dps.enrollment.put"] {
        let mut test = linked(&[A, B_DEVICE], A).await;
        let future = json!({ "nested": [1, { "deep": null }] });
        let fields = json!({
            "iotHubs": [A], "allocationPolicy": "static", "provisioningStatus": "enabled",
            "namespaceName": "ns", "certificateAuthorityName": "ca", "certificatePolicyName": "policy",
            "future": future,
            "attestation": { "future": future },
            "capabilities": { "iotEdge": true, "future": future },
            "reprovisionPolicy": { "updateHubAssignment": true, "migrateDeviceData": false, "future": future },
            "initialTwin": { "tags": { "ring": 1 }, "properties": { "desired": {}, "future": future }, "future": future },
        });
        let mut expected = replace(&test.bed, "unit-000000", fields).await;
        expected["iotHubs"] = json!([B_DEVICE]);
        let before = test.calls(operation);
        if operation == "dps.enrollment.bulk" {
            test.start_handover_accepting(&["TWIN_NOT_CARRIED"]).await;
            test.wait_for_enrollments(B_DEVICE).await;
        } else {
            let bed = &test.bed;
            let repair = Some(v1::RepairRule::Enforce.into());
            let scopes = vec![v1::DesiredScope { name: SCOPE.to_owned(), repair, ..Default::default() }];
            let desired = Some(v1::DesiredTopology { scopes, ..Default::default() });
            bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
            bed.assign("unit-", B, 1).await;
            let enforced = eventually(|| async {
                bed.sweep(v1::StartSweepRequest::default()).await;
                (test.calls(operation) > before).then_some(())
            });
            enforced.await.expect("a sweep rewrites the enrollment");
        }
        assert_eq!(read(&test.bed, "unit-000000").await, expected, "{operation}");
        test.stop().await;
    }
}

#[apply(simulated!)]
async fn old_devices_move_on_a_dps_that_refuses_the_new_api_version() {
    let fleet = Devices::new("sim-", 10).edit(|fleet| fleet.api_version = Some("2018-04-01".to_owned()));
    let emulator = emulator().devices(fleet).edit(|config| {
        config.switches.dps_api_version_max = Some("2021-10-01".to_owned());
        link(config, &[A, B_DEVICE]);
    });
    let mut test = MigrationTest::new(AzureBed::start(emulator).await);
    test.wait_for_connected(0, 10).await;
    test.bed.assign("sim-", A, 10).await;
    test.bed.run(Command::Advance { ms: 60_000 }).await;
    let warnings = test.plan(10).await.warnings;
    let expected = "10 of 10 sampled enrollments have no reprovisioning policy";
    assert!(warnings.iter().any(|warning| warning.starts_with(expected)), "{warnings:?}");

    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    test.start_handover(v1::MigrationSpec { ramp: Some(ramp), ..Default::default() }).await;
    test.wait_for_settled(10).await;
    test.wait_for_connected(1, 10).await;
    assert_eq!(read(&test.bed, "sim-000000").await["reprovisionPolicy"]["migrateDeviceData"], true);
    test.stop().await;
}
