//! Lookups of devices that the directory does not have.

use std::assert_matches;
use std::time::Duration;

use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::lookup_response::Result as LookupOutcome;
use berth_proto::v1::{HubObservation, NegativeKind, ReportFinding};
use berth_reconcile::AzureApiError;
use tonic::Code;

use super::bed::{MockAzureBed, SCOPE, assigned, hub_of, topology};
use crate::{HUB_1, HUB_2, HUB_3, apply, assignment};

pub fn lookup_request(device: &str, consistency: Consistency) -> v1::LookupRequest {
    v1::LookupRequest {
        device: Some(v1::lookup_request::Device::DeviceId(device.to_owned())),
        consistency: Some(consistency.to_message()),
        ..Default::default()
    }
}

pub async fn look_up(bed: &mut MockAzureBed, device: &str) -> Result<String, ApiError> {
    let request = lookup_request(device, Consistency::Linearizable);
    let response = bed.server.lookups.lookup(request).await.map_err(ApiError::from)?.into_inner();
    match response.result {
        Some(LookupOutcome::Found(found)) => Ok(found.hub),
        other => panic!("a linearizable lookup returned {other:?}"),
    }
}

fn no_hub(response: Result<String, ApiError>) -> (NegativeKind, Duration) {
    match response {
        Err(ApiError::NoHub { kind, epoch: 0, remember_for, .. }) => (kind, remember_for),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_lookups_adopt_device_with_one_query() {
    let mut bed = MockAzureBed::start().await;
    bed.azure_api.set_registration("new-1", Ok(Some(assigned("new-1", HUB_2, None))));
    let local =
        bed.server.lookups.lookup(lookup_request("new-1", Consistency::Local)).await.unwrap().into_inner();
    assert_matches!(local.result, Some(LookupOutcome::Negative(_)), "{local:?}");
    assert_eq!(bed.azure_api.calls(), 0, "a local lookup must not read through");
    bed.azure_api.hold();
    let lookups: Vec<_> = (0..300)
        .map(|_| {
            let mut lookups = bed.server.lookups.clone();
            tokio::spawn(
                async move { lookups.lookup(lookup_request("new-1", Consistency::Linearizable)).await },
            )
        })
        .collect();
    bed.wait_for_metric("berth_reconcile_flights_joined_total", 20).await;
    bed.azure_api.release();
    for lookup in lookups {
        let response = lookup.await.unwrap().unwrap().into_inner();
        assert_matches!(&response.result, Some(LookupOutcome::Found(found)) if found.hub == HUB_2, "{response:?}");
    }
    assert_eq!((bed.azure_api.registration_queries(), bed.azure_api.calls()), (1, 1));
    let mapping = bed.server.get("new-1").await.unwrap();
    assert_eq!((mapping.scope.as_str(), mapping.origin()), (SCOPE, v1::Origin::Adopted));
    bed.stop().await;
}

/// A device that moved from test to production is registered in both scopes.
#[tokio::test(flavor = "multi_thread")]
async fn newest_registration_wins_across_scopes() {
    let mut bed = MockAzureBed::start().await;
    let mut desired = topology();
    let other = v1::DesiredScope { name: "0ne00000099".to_owned(), ..desired.scopes[0].clone() };
    desired.scopes.push(other);
    bed.server.topology.apply(apply(desired)).await.unwrap();
    for (device, first_ms, second_ms, hub) in [("d-1", 1_000, 2_000, HUB_2), ("d-2", 2_000, 1_000, HUB_1)] {
        bed.azure_api.set_registration(device, Ok(Some(assigned(device, HUB_1, Some(first_ms)))));
        let other = assigned(device, HUB_2, Some(second_ms));
        bed.azure_api.set_registration(&format!("0ne00000099/{device}"), Ok(Some(other)));
        assert_eq!(look_up(&mut bed, device).await.unwrap(), hub);
        bed.clock.advance(Duration::from_secs(61));
    }
    // The result is also cached if the newest registration cannot be adopted.
    bed.azure_api.set_registration("d-3", Ok(Some(assigned("d-3", HUB_1, Some(1_000)))));
    let unknown_hub = assigned("d-3", "stranger.example", Some(2_000));
    bed.azure_api.set_registration("0ne00000099/d-3", Ok(Some(unknown_hub)));
    for _ in 0..20 {
        let error = look_up(&mut bed, "d-3").await.unwrap_err();
        assert_matches!(error, ApiError::NotAdopted { .. });
    }
    assert_eq!(bed.azure_api.calls(), 6, "two for each device");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn negative_results_are_cached_and_not_adopted() {
    let mut bed = MockAzureBed::start().await;
    for round in 1..=2 {
        for _ in 0..50 {
            let (kind, remember_for) = no_hub(look_up(&mut bed, "unknown").await);
            assert_eq!((kind, remember_for), (NegativeKind::Unknown, Duration::from_secs(1 << round)));
        }
        assert_eq!(
            (bed.azure_api.registration_queries(), bed.azure_api.calls()),
            (round, 3 * round),
            "the registration, the enrollment and one scan"
        );
        bed.clock.advance(Duration::from_secs(61));
    }
    for (device, state, kind) in [
        ("Mine", assigned("mine", HUB_1, None), NegativeKind::Unknown),
        ("soon", ObservedRegistration::Assigning, NegativeKind::Enrolling),
        ("later", ObservedRegistration::Unassigned, NegativeKind::Unassigned),
        ("never", ObservedRegistration::Disabled, NegativeKind::Disabled),
    ] {
        bed.azure_api.set_registration(device, Ok(Some(state)));
        assert_eq!(no_hub(look_up(&mut bed, device).await).0, kind, "{device}");
        assert_eq!(bed.server.get(device).await.unwrap_err().code(), Code::NotFound);
        bed.clock.advance(Duration::from_secs(1));
    }
    // Only a scan can find a device whose ID is not a legal registration ID.
    let calls = bed.azure_api.calls() + 1;
    no_hub(look_up(&mut bed, "a+b").await);
    assert_eq!(bed.azure_api.calls(), calls);
    // A scope with read-through disabled is not queried.
    let scope =
        v1::DesiredScope { name: SCOPE.to_owned(), read_through: Some(false), ..v1::DesiredScope::default() };
    let desired = v1::DesiredTopology { scopes: vec![scope], ..v1::DesiredTopology::default() };
    bed.server.topology.apply(apply(desired)).await.unwrap();
    no_hub(look_up(&mut bed, "new-1").await);
    assert_eq!(bed.azure_api.calls(), calls);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_query_is_not_reported_as_unknown_device() {
    let mut bed = MockAzureBed::start().await;
    bed.azure_api.set_registration("lost", Err(AzureApiError::Unavailable("no route".to_owned())));
    for _ in 0..20 {
        let error = look_up(&mut bed, "lost").await.unwrap_err();
        assert_eq!((error.code(), error.reason()), (Code::Unavailable, "DEVICE_UNVERIFIED"), "{error:?}");
        assert!(error.retry_after().is_some_and(|wait| wait <= Duration::from_secs(5)));
    }
    assert_eq!(bed.azure_api.calls(), 1);
    // Lookups get 20 % of 600 calls per minute, or two per second. A query needs two permits to start.
    bed.clock.advance(Duration::from_millis(500));
    for (device, within_budget) in [("d-1", true), ("d-2", false), ("d-3", false)] {
        bed.azure_api.set_registration(device, Ok(Some(assigned(device, HUB_1, None))));
        match look_up(&mut bed, device).await {
            Ok(hub) => assert!(within_budget && hub == HUB_1, "{device}: {hub}"),
            Err(spent) => {
                assert!(!within_budget, "{device}: {spent:?}");
                assert_eq!((spent.code(), spent.reason()), (Code::ResourceExhausted, "BUDGET_SPENT"));
                assert_eq!(spent.retry_after(), Some(Duration::from_millis(500)));
            }
        }
    }
    assert_eq!(bed.azure_api.calls(), 2);
    bed.clock.advance(Duration::from_millis(500));
    assert_eq!(look_up(&mut bed, "d-2").await.unwrap(), HUB_1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_devices_stay_within_the_budget_of_their_scope() {
    let mut bed = MockAzureBed::start().await;
    let (mut unknown, mut spent) = (0, 0);
    for step in 0..100 {
        for n in 0..5 {
            match look_up(&mut bed, &format!("unknown-{step}-{n}")).await {
                Err(ApiError::NoHub { kind: NegativeKind::Unknown, .. }) => unknown += 1,
                Err(ApiError::BudgetSpent { per_minute: 120, .. }) => spent += 1,
                other => panic!("{other:?}"),
            }
        }
        bed.clock.advance(Duration::from_millis(200));
    }
    assert_eq!((unknown + spent, bed.azure_api.device_calls()), (500, 2 * unknown));
    // Ten a second for 20 seconds, less the 44 that stay in reserve for other work.
    assert!((140..=166).contains(&bed.azure_api.device_calls()), "{} calls", bed.azure_api.calls());
    assert!(bed.azure_api.enrollment_pages() <= 20, "scans use at most a tenth of the budget");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exhausted_budget_is_not_cached_per_device() {
    let mut bed = MockAzureBed::start().await;
    let percent = |budget_percent| {
        let scope = v1::DesiredScope {
            name: SCOPE.to_owned(),
            budget_percent: Some(budget_percent),
            ..v1::DesiredScope::default()
        };
        apply(v1::DesiredTopology { scopes: vec![scope], ..v1::DesiredTopology::default() })
    };
    // This allows two read-through calls per minute.
    bed.server.topology.apply(percent(1)).await.unwrap();
    no_hub(look_up(&mut bed, "unknown").await);
    bed.azure_api.set_registration("new-1", Ok(Some(assigned("new-1", HUB_1, None))));
    let spent = look_up(&mut bed, "new-1").await.unwrap_err();
    // The scan for `unknown` waited 6 s of that minute for its one operation.
    assert_eq!(spent.retry_after(), Some(Duration::from_secs(54)), "{spent:?}");
    bed.server.topology.apply(percent(100)).await.unwrap();
    bed.clock.advance(Duration::from_secs(1));
    assert_eq!(look_up(&mut bed, "new-1").await.unwrap(), HUB_1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unadoptable_device_returns_drift_error() {
    let mut bed = MockAzureBed::start().await;
    let set_state = |state: v1::AcceptState| {
        let hub =
            v1::DesiredHub { name: HUB_2.to_owned(), state: Some(state as i32), ..v1::DesiredHub::default() };
        apply(v1::DesiredTopology { hubs: vec![hub], ..v1::DesiredTopology::default() })
    };
    bed.server.topology.apply(set_state(v1::AcceptState::Offline)).await.unwrap();
    let row = v1::DeviceAssignment {
        scope: SCOPE.to_owned(),
        registration_id: "taken".to_owned(),
        ..assignment("holder", HUB_1)
    };
    bed.server.try_assign(row).await.unwrap();
    for (device, hub, class) in [
        ("far", "stranger.example", v1::DriftClass::HubUnknown),
        ("loose", HUB_3, v1::DriftClass::HubNotLinked),
        ("closed", HUB_2, v1::DriftClass::WrongHub),
        ("taken", HUB_1, v1::DriftClass::Duplicate),
    ] {
        bed.azure_api.set_registration(device, Ok(Some(assigned(device, hub, None))));
        for _ in 0..20 {
            match look_up(&mut bed, device).await.unwrap_err() {
                ApiError::NotAdopted { hub: named, drift, remember_for, .. } => {
                    assert_eq!((named.as_str(), drift, remember_for.as_secs()), (hub, class, 30));
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(bed.server.get(device).await.unwrap_err().code(), Code::NotFound);
        let name = class.as_str_name().strip_prefix("DRIFT_CLASS_").unwrap();
        assert_eq!(bed.metric(&format!("berth_reconcile_drift{{class=\"{name}\"}}")).await, 1, "{name}");
        bed.clock.advance(Duration::from_secs(1));
    }
    assert_eq!(bed.azure_api.calls(), 5, "four registrations, and the identity at the offline hub");
    bed.server.topology.apply(set_state(v1::AcceptState::Active)).await.unwrap();
    bed.clock.advance(Duration::from_secs(31));
    assert_eq!(look_up(&mut bed, "closed").await.unwrap(), HUB_2);
    assert_eq!(bed.metric("berth_reconcile_drift{class=\"WRONG_HUB\"}").await, 0);
    // The drift clears once DPS no longer has the device.
    bed.azure_api.set_registration("far", Ok(None));
    assert_eq!(no_hub(look_up(&mut bed, "far").await).0, NegativeKind::Unknown);
    assert_eq!(bed.metric("berth_reconcile_drift{class=\"HUB_UNKNOWN\"}").await, 0);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_limit_does_not_block_other_lookups() {
    /// The default deadline could end the first calls before the last ones arrive.
    fn patient_lookup() -> tonic::Request<v1::LookupRequest> {
        let mut request = tonic::Request::new(lookup_request("new-1", Consistency::Linearizable));
        request.set_timeout(Duration::from_secs(30));
        request
    }
    /// Maximum number of calls that wait for one query.
    const WAITERS_MAX: usize = 1_024;
    let mut bed = MockAzureBed::start().await;
    bed.server.assign("d-1", HUB_1).await;
    bed.azure_api.set_registration("new-1", Ok(Some(assigned("new-1", HUB_2, None))));
    bed.azure_api.hold();
    let address = format!("http://{}", bed.server.node.addresses().client);
    let mut lookups = Vec::new();
    for _ in 0..12 {
        let client = v1::lookup_service_client::LookupServiceClient::connect(address.clone()).await.unwrap();
        lookups.extend((0..100).map(|_| {
            let mut client = client.clone();
            tokio::spawn(async move { client.lookup(patient_lookup()).await })
        }));
    }
    let joined = "berth_reconcile_flights_joined_total";
    bed.wait_for_metric(joined, WAITERS_MAX as u64 - 1).await;
    assert_eq!(look_up(&mut bed, "d-1").await.unwrap(), HUB_1);
    let overloaded = look_up(&mut bed, "new-1").await.unwrap_err();
    assert_eq!(
        (overloaded.code(), overloaded.reason()),
        (Code::ResourceExhausted, "OVERLOADED"),
        "{overloaded:?}"
    );
    assert!(overloaded.retry_after().is_some());
    // Cancelled calls free their slots.
    for lookup in &lookups[..600] {
        lookup.abort();
    }
    while bed.metric(joined).await < WAITERS_MAX as u64 {
        let mut client = bed.server.lookups.clone();
        lookups.push(tokio::spawn(async move { client.lookup(patient_lookup()).await }));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    bed.azure_api.release();
    let (mut found, mut rejected) = (0, 0);
    for lookup in lookups {
        match lookup.await {
            Ok(Ok(_)) => found += 1,
            Ok(Err(status)) => {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
                rejected += 1;
            }
            Err(aborted) => assert!(aborted.is_cancelled()),
        }
    }
    assert!(found > 400 && rejected > 0, "{found} found, {rejected} refused");
    assert_eq!(bed.azure_api.registration_queries(), 1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_query_does_not_verify_a_different_device() {
    let mut bed = MockAzureBed::start().await;
    let row = v1::DeviceAssignment {
        scope: SCOPE.to_owned(),
        registration_id: "y".to_owned(),
        ..assignment("x", HUB_1)
    };
    let epoch = bed.server.try_assign(row).await.unwrap().epoch;
    bed.azure_api.set_registration("y", Ok(Some(assigned("x", HUB_1, None))));
    bed.azure_api.set_identity("x", Ok(ObservedIdentity::Enabled));
    bed.azure_api.hold();
    let mut lookups = bed.server.lookups.clone();
    let lookup =
        tokio::spawn(async move { lookups.lookup(lookup_request("y", Consistency::Linearizable)).await });
    bed.azure_api.wait_for_calls(1).await;
    let (mut lookups, request) = (bed.server.lookups.clone(), bed.request("x", HUB_1, epoch));
    let report = tokio::spawn(async move { lookups.report(request).await.unwrap().into_inner() });
    bed.wait_for_metric("berth_reconcile_flights_joined_total", 1).await;
    bed.azure_api.release();
    assert_eq!(lookup.await.unwrap().unwrap_err().code(), Code::NotFound);
    let joined = report.await.unwrap();
    assert_eq!((joined.finding(), hub_of(&joined)), (ReportFinding::NotVerified, HUB_1), "{joined:?}");
    let alone = bed.report("x", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!(alone.finding(), ReportFinding::Confirmed, "{alone:?}");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resolver_repeats_an_unknown_device_only_if_a_scope_reads_through() {
    const UNKNOWN: &str = "berth_lookups_total{outcome=\"unknown\"}";
    let mut bed = MockAzureBed::start().await;
    let options = berth_client::Options { hedge_after: Duration::from_secs(60), ..Default::default() };
    let client = berth_client::Client::connect(&[bed.server.node.endpoint()], options).unwrap();
    let resolver = berth_client::Resolver::new(client, Default::default()).unwrap();
    for (read_through, lookups) in [(false, 1), (true, 2)] {
        let mut topology = topology();
        topology.scopes[0].read_through = Some(read_through);
        bed.server.topology.apply(apply(topology)).await.unwrap();
        let before = bed.metric(UNKNOWN).await;
        let error = resolver.resolve("stranger").await.unwrap_err();
        assert_matches!(&error, berth_client::ResolveError::NoHub(no_hub) if no_hub.confirmed);
        assert_eq!(bed.metric(UNKNOWN).await - before, lookups);
    }
    bed.stop().await;
}
