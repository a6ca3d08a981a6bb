//! Lookups that query Azure again for a device whose mapping has no usable hub.

use std::assert_matches;
use std::time::Duration;

use berth_consensus::raft::Clock as _;
use berth_core::Timestamp;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::lookup_response::Result as LookupOutcome;
use berth_proto::v1::{HubObservation, NegativeKind, ReportFinding};
use berth_reconcile::AzureApiError;

use super::bed::{MockAzureBed, SCOPE, assigned, negative_of, topology};
use super::read_through::{look_up, lookup_request};
use crate::{HUB_1, HUB_2, apply, assignment};

fn no_hub(response: Result<String, ApiError>) -> (NegativeKind, u64) {
    match response {
        Err(ApiError::NoHub { kind, epoch, .. }) => (kind, epoch),
        other => panic!("{other:?}"),
    }
}

/// Adopts a device on the first hub by read-through. Returns its epoch.
async fn adopt(bed: &mut MockAzureBed, device: &str) -> u64 {
    bed.azure_api.set_registration(device, Ok(Some(assigned(device, HUB_1, None))));
    assert_eq!(look_up(bed, device).await.unwrap(), HUB_1);
    bed.server.get(device).await.unwrap().epoch
}

/// Lets reports store that the registration of an adopted device has failed. Returns its new epoch.
async fn fail_registration(bed: &mut MockAzureBed, device: &str) -> u64 {
    let epoch = adopt(bed, device).await;
    // A failure counts only if it is newer than the mapping, and DPS still shows it after its lag.
    bed.clock.advance(Duration::from_secs(600));
    let failed = ObservedRegistration::Failed { updated: Some(Timestamp(bed.clock.now_ms())), code: None };
    bed.azure_api.set_registration(device, Ok(Some(failed)));
    let early = bed.report(device, HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!(early.finding(), ReportFinding::NotVerified);
    // The leader's own repeat is due a little later.
    bed.clock.advance(Duration::from_millis(5_100));
    let changed = bed.report(device, HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!(
        (changed.finding(), negative_of(&changed).kind()),
        (ReportFinding::Changed, NegativeKind::Failed)
    );
    epoch + 1
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_rechecks_negative_result_after_expiry() {
    let mut bed = MockAzureBed::start().await;
    let epoch = fail_registration(&mut bed, "d-1").await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, None))));
    let calls = bed.azure_api.calls();
    for _ in 0..50 {
        assert_eq!(no_hub(look_up(&mut bed, "d-1").await), (NegativeKind::Failed, epoch));
    }
    assert_eq!(bed.azure_api.calls(), calls, "the failure should be cached");
    bed.clock.advance(Duration::from_secs(60));
    let local =
        bed.server.lookups.lookup(lookup_request("d-1", Consistency::Local)).await.unwrap().into_inner();
    assert_matches!(local.result, Some(LookupOutcome::Negative(_)), "{local:?}");
    assert_eq!(bed.azure_api.calls(), calls, "a local lookup must not query Azure");
    assert_eq!(look_up(&mut bed, "d-1").await.unwrap(), HUB_2);
    assert_eq!(bed.azure_api.calls(), calls + 1);
    let mapping = bed.server.get("d-1").await.unwrap();
    assert_eq!((mapping.epoch, mapping.status()), (epoch + 1, v1::MappingStatus::Assigned));
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_finishes_the_registration_that_a_lookup_has_stored() {
    let mut bed = MockAzureBed::start().await;
    let epoch = fail_registration(&mut bed, "d-1").await;
    bed.azure_api.set_registration("d-1", Ok(Some(ObservedRegistration::Assigning)));
    bed.clock.advance(Duration::from_secs(60));
    assert_eq!(no_hub(look_up(&mut bed, "d-1").await), (NegativeKind::Enrolling, epoch + 1));
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, None))));
    let calls = bed.azure_api.calls();
    for _ in 0..50 {
        assert_eq!(no_hub(look_up(&mut bed, "d-1").await), (NegativeKind::Enrolling, epoch + 1));
    }
    assert_eq!(bed.azure_api.calls(), calls, "the registration should be cached");
    bed.clock.advance(Duration::from_secs(2));
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while bed.server.get("d-1").await.unwrap().hub != HUB_2 {
        assert!(tokio::time::Instant::now() < deadline, "the leader has not repeated the check");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(bed.azure_api.calls(), calls + 1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_detects_reenabled_identity() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Disabled));
    bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    bed.clock.advance(Duration::from_secs(61));
    assert_eq!(no_hub(look_up(&mut bed, "d-1").await), (NegativeKind::Disabled, epoch + 1));
    bed.clock.advance(Duration::from_secs(61));
    bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Enabled));
    assert_eq!(look_up(&mut bed, "d-1").await.unwrap(), HUB_1);
    let mapping = bed.server.get("d-1").await.unwrap();
    assert_eq!(
        (mapping.epoch, mapping.evidence.unwrap().source()),
        (epoch + 2, v1::EvidenceSource::Operator)
    );
    bed.stop().await;
}

/// Hub credentials are optional.
#[tokio::test(flavor = "multi_thread")]
async fn lookup_detects_registration_without_hub_credential() {
    let mut bed = MockAzureBed::start().await;
    let row = v1::DeviceAssignment {
        scope: SCOPE.to_owned(),
        registration_id: "d-1".to_owned(),
        status: v1::MappingStatus::Enrolling.into(),
        ..assignment("d-1", HUB_1)
    };
    let epoch = bed.server.try_assign(row).await.unwrap().epoch;
    bed.azure_api.set_identity("d-1", Err(AzureApiError::NoAccess("no credential is configured".to_owned())));
    bed.azure_api.set_registration("d-1", Ok(Some(ObservedRegistration::Assigning)));
    assert_eq!(no_hub(look_up(&mut bed, "d-1").await), (NegativeKind::Enrolling, epoch));
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    bed.clock.advance(Duration::from_secs(61));
    assert_eq!(look_up(&mut bed, "d-1").await.unwrap(), HUB_1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_detects_first_registration() {
    let mut bed = MockAzureBed::start().await;
    // The mapping has no hub to enforce, so the leader adopts the hub from DPS.
    let mut desired = topology();
    desired.scopes[0].repair = Some(v1::RepairRule::Enforce.into());
    bed.server.topology.apply(apply(desired)).await.unwrap();
    let row = v1::DeviceAssignment {
        scope: SCOPE.to_owned(),
        registration_id: "reg-1".to_owned(),
        ..assignment("d-1", "")
    };
    let epoch = bed.server.try_assign(row).await.unwrap().epoch;
    bed.azure_api.set_registration("reg-1", Ok(Some(ObservedRegistration::Unassigned)));
    assert_eq!(no_hub(look_up(&mut bed, "d-1").await), (NegativeKind::Unassigned, epoch));
    bed.azure_api.set_registration("reg-1", Ok(Some(assigned("d-1", HUB_2, None))));
    bed.clock.advance(Duration::from_secs(61));
    // A lookup by registration ID also rechecks.
    let registration = v1::RegistrationRef { registration_id: "reg-1".to_owned(), scope: SCOPE.to_owned() };
    let device = Some(v1::lookup_request::Device::Registration(registration));
    let request = v1::LookupRequest { device, consistency: None, ..Default::default() };
    let response = bed.server.lookups.lookup(request).await.unwrap().into_inner();
    let Some(LookupOutcome::Found(found)) = response.result else { panic!("{response:?}") };
    assert_eq!((found.hub.as_str(), found.epoch), (HUB_2, epoch + 1));
    // A device without a scope has no DPS to query.
    let epoch = bed.server.try_assign(assignment("unscoped", "")).await.unwrap().epoch;
    let calls = bed.azure_api.calls();
    assert_eq!(no_hub(look_up(&mut bed, "unscoped").await), (NegativeKind::Unassigned, epoch));
    assert_eq!(bed.azure_api.calls(), calls);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_recheck_returns_the_stored_status() {
    let mut bed = MockAzureBed::start().await;
    let mut epochs = Vec::new();
    for n in 0..20 {
        let (device, row) = (format!("d-{n}"), assignment(&format!("d-{n}"), ""));
        let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..row };
        epochs.push(bed.server.try_assign(row).await.unwrap().epoch);
        bed.azure_api.set_registration(&device, Err(AzureApiError::Unavailable("no route".to_owned())));
    }
    for _ in 0..3 {
        for (n, epoch) in epochs.iter().enumerate() {
            let response = look_up(&mut bed, &format!("d-{n}")).await;
            assert_eq!(no_hub(response), (NegativeKind::Unassigned, *epoch));
        }
    }
    // Lookups start with two permits. A query needs both to start and returns one, so only one query runs.
    assert_eq!(bed.azure_api.calls(), 1);
    bed.stop().await;
}
