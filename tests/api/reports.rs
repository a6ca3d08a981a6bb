//! Reconciliation against a mock of Azure. This file tests reports.

mod azure;
pub mod bed;
pub mod cluster;
mod exhausted_budget;
mod fence;
mod follow;
mod in_flight;
mod interleavings;
mod members;
mod mock_azure;
mod operator;
mod read_through;
mod recheck;
mod terms;

use std::assert_matches;
use std::time::Duration;

use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::{DriftClass, HubObservation, NegativeKind, ReportFinding};
use berth_reconcile::AzureApiError;
use tonic::Code;

use crate::{HUB_1, HUB_2, HUB_3, apply, assignment};
use bed::{MockAzureBed, assigned, hub_of, negative_of};
use berth_consensus::raft::Clock as _;
use berth_tests::clock::START_MS;

#[tokio::test(flavor = "multi_thread")]
async fn stale_harmless_or_invalid_reports_query_nothing() {
    let mut bed = MockAzureBed::start().await;
    let old = bed.enroll("d-1", HUB_1).await;
    let new = bed.enroll("d-1", HUB_2).await;
    let stale = bed.report("d-1", HUB_1, old, HubObservation::NotFound).await.unwrap();
    assert_eq!((stale.finding(), hub_of(&stale)), (ReportFinding::Stale, HUB_2));
    for observation in [HubObservation::Ok, HubObservation::Offline] {
        let idle = bed.report("d-1", HUB_2, new, observation).await.unwrap();
        assert_eq!((idle.finding(), hub_of(&idle)), (ReportFinding::NothingToCheck, HUB_2));
    }
    let ahead = bed.report("d-1", HUB_2, new + 1, HubObservation::NotFound).await.unwrap_err();
    assert_eq!((ahead.code(), ahead.reason()), (Code::Aborted, "EPOCH_MISMATCH"));
    let missing = bed.report("unknown", HUB_2, 1, HubObservation::NotFound).await.unwrap_err();
    assert_eq!(missing.code(), Code::NotFound);
    for (hub, observation) in [
        (HUB_1, HubObservation::NotFound),
        ("no host", HubObservation::NotFound),
        (HUB_2, HubObservation::Unspecified),
    ] {
        let error = bed.report("d-1", hub, new, observation).await.unwrap_err();
        assert_matches!(error, ApiError::Invalid(_), "{hub} {observation:?}: {error:?}");
    }
    let unknown = v1::ReportRequest { observation: 99, ..bed.request("d-1", HUB_2, new) };
    assert_eq!(bed.server.lookups.report(unknown).await.unwrap_err().code(), Code::InvalidArgument);
    // Neither the scope nor a hub has a credential, so every reading is exempt.
    let mut topology = bed::topology();
    topology.scopes[0].credential_ref = Some(String::new());
    bed.server.topology.apply(apply(topology)).await.unwrap();
    bed.azure_api.set_hub_credentials(false);
    let epoch = bed.server.assign("unscoped", HUB_1).await.epoch;
    let unscoped = bed.report("unscoped", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((unscoped.finding(), hub_of(&unscoped)), (ReportFinding::NotVerified, HUB_1));
    assert!(unscoped.problem.contains("scope"), "{}", unscoped.problem);
    assert_eq!(unscoped.retry_after, None, "a retry cannot succeed");
    assert_eq!(bed.azure_api.calls(), 0);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reports_share_one_query() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Enabled));
    bed.azure_api.hold();
    let reports: Vec<_> = (0..1_000)
        .map(|_| {
            let (mut lookups, request) = (bed.server.lookups.clone(), bed.request("d-1", HUB_1, epoch));
            tokio::spawn(async move { lookups.report(request).await.unwrap().into_inner() })
        })
        .collect();
    // Some reports join the query in flight. The rest hit the cache.
    bed.wait_for_metric("berth_reconcile_flights_joined_total", 50).await;
    bed.azure_api.release();
    for report in reports {
        let response = report.await.unwrap();
        assert_eq!(
            (response.finding(), hub_of(&response)),
            (ReportFinding::Confirmed, HUB_1),
            "{response:?}"
        );
    }
    assert_eq!(bed.azure_api.registration_queries(), 1);
    assert_eq!(bed.azure_api.calls(), 2, "one DPS query and one hub query");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_delay_of_a_pending_device_grows_with_the_age_of_its_mapping() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, None))));
    for (passed, expected) in [(2, 1), (18, 4), (600, 30)] {
        bed.clock.advance(Duration::from_secs(passed));
        let pending = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
        assert_eq!(pending.drift(), DriftClass::Pending);
        assert_eq!(pending.retry_after.unwrap().seconds, expected);
    }
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_registration_is_adopted_and_older_is_pending() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.clock.advance(Duration::from_secs(600));
    // One registration predates the mapping. The other is newer, but within the clock skew margin.
    let start = START_MS;
    for updated in [start - 1, start + 59_000] {
        bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, Some(updated)))));
        let pending = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
        assert_eq!((pending.finding(), pending.drift()), (ReportFinding::Drift, DriftClass::Pending));
        assert_eq!((hub_of(&pending), pending.other_hub.as_str()), (HUB_1, HUB_2));
        bed.clock.advance(Duration::from_secs(31));
    }
    assert_eq!(bed.metric("berth_reconcile_drift{class=\"PENDING\"}").await, 1);
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, Some(start + 62_000)))));
    let adopted = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((adopted.finding(), hub_of(&adopted)), (ReportFinding::Changed, HUB_2));
    let calls = bed.azure_api.calls();
    // A later report with the old epoch gets the new hub without a query.
    let late = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((late.finding(), hub_of(&late)), (ReportFinding::Stale, HUB_2));
    assert_eq!(bed.azure_api.calls(), calls);
    let mapping = bed.server.get("d-1").await.unwrap();
    assert_eq!(
        (mapping.hub.as_str(), mapping.epoch, mapping.origin()),
        (HUB_2, epoch + 1, v1::Origin::Adopted)
    );
    assert_eq!(mapping.evidence.unwrap().source(), v1::EvidenceSource::Dps);
    assert_eq!(bed.metric("berth_reconcile_drift{class=\"PENDING\"}").await, 0);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_track_disabled_and_reenabled_identity() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Disabled));
    let disabled = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!(disabled.finding(), ReportFinding::Changed);
    let negative = negative_of(&disabled);
    assert_eq!((negative.kind(), negative.epoch), (NegativeKind::Disabled, epoch + 1));
    let calls = bed.azure_api.calls();
    for _ in 0..200 {
        let again = bed.report("d-1", HUB_1, epoch + 1, HubObservation::Disabled).await.unwrap();
        assert_eq!(
            (again.finding(), negative_of(&again).kind()),
            (ReportFinding::Negative, NegativeKind::Disabled)
        );
    }
    assert_eq!(bed.azure_api.calls(), calls);
    let mapping = bed.server.get("d-1").await.unwrap();
    assert_eq!((mapping.status(), mapping.hub.as_str()), (v1::MappingStatus::Disabled, HUB_1));
    bed.clock.advance(Duration::from_secs(61));
    bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Enabled));
    let enabled = bed.report("d-1", HUB_1, epoch + 1, HubObservation::NotFound).await.unwrap();
    assert_eq!((enabled.finding(), hub_of(&enabled)), (ReportFinding::Changed, HUB_1));
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_identity_is_cached_for_a_minute() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Missing));
    let first = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!(first.finding(), ReportFinding::NotVerified, "DPS may lag");
    bed.clock.advance(Duration::from_secs(6));
    for round in 2..=3 {
        for _ in 0..50 {
            let mut reports = Vec::new();
            for _ in 0..100 {
                let (mut lookups, request) = (bed.server.lookups.clone(), bed.request("d-1", HUB_1, epoch));
                reports
                    .push(tokio::spawn(async move { lookups.report(request).await.unwrap().into_inner() }));
            }
            for report in reports {
                let response = report.await.unwrap();
                assert_eq!(
                    (response.finding(), response.drift()),
                    (ReportFinding::Negative, DriftClass::Missing)
                );
                let negative = negative_of(&response);
                assert_eq!((negative.kind(), negative.epoch), (NegativeKind::Missing, epoch));
                assert!(response.retry_after.is_some());
            }
        }
        assert_eq!(
            bed.azure_api.registration_queries(),
            round,
            "one DPS query for 5,000 reports in a minute"
        );
        assert_eq!(bed.azure_api.calls(), 2 * round);
        bed.clock.advance(Duration::from_secs(61));
    }
    assert_eq!(bed.server.get("d-1").await.unwrap().epoch, epoch, "the mapping must not change");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_registration_states_yield_expected_findings() {
    let mut bed = MockAzureBed::start().await;
    let drift = |class: DriftClass| (ReportFinding::Drift, class);
    let cases = [
        (Some(ObservedRegistration::Assigning), (ReportFinding::Negative, DriftClass::Unspecified)),
        (Some(ObservedRegistration::Unassigned), (ReportFinding::Negative, DriftClass::Pending)),
        (Some(assigned("d", HUB_3, Some(u64::MAX))), drift(DriftClass::HubNotLinked)),
        (Some(assigned("d", "stranger.example", None)), drift(DriftClass::HubUnknown)),
        (Some(assigned("other", HUB_2, None)), drift(DriftClass::Duplicate)),
        (None, (ReportFinding::Negative, DriftClass::Orphan)),
    ];
    for (index, (state, (finding, class))) in cases.into_iter().enumerate() {
        let device = format!("d-{index}");
        let state = state.map(|state| match state {
            ObservedRegistration::Assigned { hub, device: named, updated } if named.as_str() == "d" => {
                ObservedRegistration::Assigned { hub, device: device.parse().unwrap(), updated }
            }
            other => other,
        });
        let epoch = bed.enroll(&device, HUB_1).await;
        bed.azure_api.set_registration(&device, Ok(state.clone()));
        bed.clock.advance(Duration::from_secs(10));
        let response = bed.report(&device, HUB_1, epoch, HubObservation::NotFound).await.unwrap();
        assert_eq!((response.finding(), response.drift()), (finding, class), "{state:?}: {response:?}");
        let mapping = bed.server.get(&device).await.unwrap();
        assert_eq!(
            (mapping.hub.as_str(), mapping.status()),
            (HUB_1, v1::MappingStatus::Assigned),
            "{state:?}"
        );
        assert_eq!(mapping.epoch, epoch, "an operator's mapping must not change: {state:?}");
    }
    bed.stop().await;
}

/// DPS keeps naming a lost hub, so an offline hub must show the identity itself.
#[tokio::test(flavor = "multi_thread")]
async fn move_to_offline_hub_is_adopted_only_if_the_hub_has_the_identity() {
    let mut bed = MockAzureBed::start().await;
    let state = Some(v1::AcceptState::Offline as i32);
    let offline = v1::DesiredHub { name: HUB_2.to_owned(), state, ..v1::DesiredHub::default() };
    let desired = v1::DesiredTopology { hubs: vec![offline], ..v1::DesiredTopology::default() };
    bed.server.topology.apply(apply(desired)).await.unwrap();
    let outage = Err(AzureApiError::Unavailable("no route".to_owned()));
    for (device, identity, expected) in [
        ("lost", outage, (ReportFinding::Drift, DriftClass::WrongHub, HUB_1)),
        ("present", Ok(ObservedIdentity::Enabled), (ReportFinding::Changed, DriftClass::Unspecified, HUB_2)),
    ] {
        let epoch = bed.enroll(device, HUB_1).await;
        bed.clock.advance(Duration::from_secs(120));
        bed.azure_api.set_registration(device, Ok(Some(assigned(device, HUB_2, Some(bed.clock.now_ms())))));
        bed.azure_api.set_identity(device, identity);
        let response = bed.report(device, HUB_1, epoch, HubObservation::NotFound).await.unwrap();
        assert_eq!((response.finding(), response.drift(), hub_of(&response)), expected, "{response:?}");
    }
    bed.stop().await;
}

/// Hub credentials are optional, and a failing webhook keeps a registration in progress for minutes.
#[tokio::test(flavor = "multi_thread")]
async fn device_keeps_its_hub_unless_the_registry_lacks_it() {
    let mut bed = MockAzureBed::start().await;
    let no_access = Err(AzureApiError::NoAccess("no credential".to_owned()));
    for (device, is_assigning, identity) in
        [("d-1", false, no_access), ("d-2", true, Ok(ObservedIdentity::Enabled))]
    {
        bed.azure_api.set_registration(device, Ok(Some(assigned(device, HUB_1, None))));
        read_through::look_up(&mut bed, device).await.unwrap();
        let before = bed.server.get(device).await.unwrap();
        bed.clock.advance(Duration::from_secs(120));
        let failed = ObservedRegistration::Failed {
            code: None,
            updated: Some(berth_core::Timestamp(bed.clock.now_ms())),
        };
        bed.azure_api.set_registration(
            device,
            Ok(Some(if is_assigning { ObservedRegistration::Assigning } else { failed })),
        );
        bed.azure_api.set_hub_credentials(identity.is_ok());
        bed.azure_api.set_identity(device, identity);
        let response = bed.report(device, HUB_1, before.epoch, HubObservation::NotFound).await.unwrap();
        assert_eq!(response.finding(), ReportFinding::Negative, "{response:?}");
        assert_eq!(bed.server.get(device).await.unwrap(), before);
    }
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn azure_errors_leave_the_mapping_unchanged() {
    let mut bed = MockAzureBed::start().await;
    for (index, error) in [
        AzureApiError::Unavailable("no route".to_owned()),
        AzureApiError::InvalidResponse("truncated body".to_owned()),
        AzureApiError::NoAccess("wrong key".to_owned()),
    ]
    .into_iter()
    .enumerate()
    {
        let device = format!("d-{index}");
        let epoch = bed.enroll(&device, HUB_1).await;
        bed.azure_api.set_registration(&device, Err(error.clone()));
        for _ in 0..20 {
            let response = bed.report(&device, HUB_1, epoch, HubObservation::NotFound).await.unwrap();
            assert_eq!((response.finding(), hub_of(&response)), (ReportFinding::NotVerified, HUB_1));
            assert_eq!(response.problem, error.to_string());
            assert!(response.retry_after.is_some());
        }
        assert_eq!(bed.azure_api.registration_queries(), index + 1);
        assert_eq!(bed.server.get(&device).await.unwrap().epoch, epoch);
    }
    let line = "berth_azure_calls_total{operation=\"get registration\",outcome=\"nonsense\"}";
    assert_eq!(bed.metric(line).await, 1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn throttling_backs_off_the_whole_scope() {
    let mut bed = MockAzureBed::start().await;
    let first = bed.enroll("d-1", HUB_1).await;
    let second = bed.enroll("d-2", HUB_1).await;
    let throttled = AzureApiError::Throttled {
        problem: "too many".to_owned(),
        retry_after: Some(Duration::from_secs(30)),
    };
    bed.azure_api.set_registration("d-1", Err(throttled));
    bed.azure_api.set_registration("d-2", Ok(Some(assigned("d-2", HUB_1, None))));
    bed.azure_api.set_identity("d-2", Ok(ObservedIdentity::Enabled));
    let response = bed.report("d-1", HUB_1, first, HubObservation::NotFound).await.unwrap();
    assert_eq!(response.finding(), ReportFinding::NotVerified);
    assert_eq!(response.retry_after.unwrap().seconds, 30);
    for (elapsed, sent) in [(0, 1), (29, 1), (1, 2)] {
        bed.clock.advance(Duration::from_secs(elapsed));
        let response = bed.report("d-2", HUB_1, second, HubObservation::NotFound).await.unwrap();
        let finding = if sent == 1 { ReportFinding::NotVerified } else { ReportFinding::Confirmed };
        assert_eq!(
            (response.finding(), bed.azure_api.registration_queries()),
            (finding, sent),
            "{response:?}"
        );
    }
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_devices_stay_within_the_budget() {
    let mut bed = MockAzureBed::start().await;
    // Under another rule, the refused reports start a listing of groups, whose wait for budget advances this clock.
    let mut topology = bed::topology();
    topology.scopes[0].repair = Some(v1::RepairRule::Enforce as i32);
    bed.server.topology.apply(apply(topology)).await.unwrap();
    let mut verified = 0;
    for index in 0..60 {
        let device = format!("d-{index}");
        let epoch = bed.enroll(&device, HUB_1).await;
        bed.azure_api.set_registration(&device, Ok(Some(ObservedRegistration::Assigning)));
        let response = bed.report(&device, HUB_1, epoch, HubObservation::NotFound).await.unwrap();
        match response.finding() {
            ReportFinding::Negative => verified += 1,
            ReportFinding::NotVerified => {
                assert_eq!(hub_of(&response), HUB_1);
                let wait = response.retry_after.unwrap();
                assert!(wait.seconds == 0 && wait.nanos <= 100_000_000, "{wait:?}");
            }
            other => panic!("{other:?}"),
        }
    }
    // The budget is 60 % of 1,000 per minute, or 10 per second, and the clock is stopped. A query needs two
    // permits to start.
    assert_eq!((verified, bed.azure_api.registration_queries(), bed.azure_api.enrollment_pages()), (8, 8, 1));
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_write_wins_over_query_result() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.clock.advance(Duration::from_secs(600));
    let updated = bed.clock.now_ms() - 1_000;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, Some(updated)))));
    bed.azure_api.hold();
    let (mut lookups, request) = (bed.server.lookups.clone(), bed.request("d-1", HUB_1, epoch));
    let report = tokio::spawn(async move { lookups.report(request).await.unwrap().into_inner() });
    bed.azure_api.wait_for_calls(1).await;
    let row = v1::DeviceAssignment { status: v1::MappingStatus::Disabled as i32, ..assignment("d-1", HUB_1) };
    let changed = bed.server.try_assign(row).await.unwrap().epoch;
    bed.azure_api.release();
    let response = report.await.unwrap();
    assert_eq!(response.finding(), ReportFinding::Stale);
    assert_eq!(
        (negative_of(&response).kind(), negative_of(&response).epoch),
        (NegativeKind::Disabled, changed)
    );
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_forward_reports_to_the_leader() {
    // Retry if a stalled machine causes an election.
    for _ in 0..5 {
        if cluster::TestCluster::start().await.check_forwarding().await {
            return;
        }
    }
    panic!("the leader changed in all five attempts");
}
