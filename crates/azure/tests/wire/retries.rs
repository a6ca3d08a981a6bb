//! Retry policy, backoff, deadlines and budgets.

use std::assert_matches;
use std::time::Duration;

use berth_azure::id::{DeviceId, Etag, RegistrationId};
use berth_azure::{AzureError, IfMatch, RETRY_AFTER_MAX, RequestOutcome, dps, hub};

use crate::bodies::body;
use crate::scenarios::hub_reads::HubReads as _;
use crate::test_bed::{Action, DPS, RecordingBudget, WireBed, json};

fn id() -> RegistrationId {
    RegistrationId::new("device-4dfe3739").unwrap()
}

fn new_enrollment() -> dps::IndividualEnrollment {
    dps::IndividualEnrollment::new(id(), dps::Attestation::symmetric_made_by_dps())
}

fn unavailable() -> Action {
    json(503, r#"{"errorCode":503001,"message":"busy"}"#)
}

fn throttled() -> Action {
    json(429, body!("dps/error_429001.json"))
}

#[tokio::test]
async fn read_is_retried_and_budget_sees_every_attempt() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        unavailable(),
        Action::Close,
        throttled(),
        json(200, body!("dps/registration_state.json")),
    ]);
    let budget = RecordingBudget::new(10);
    let dps = bed.dps().budget(budget.clone());
    dps.registration(&id()).await.unwrap();
    assert_eq!(bed.server.requests().len(), 4);
    let expected: Vec<_> = (1..=4).map(|attempt| ("get registration", attempt)).collect();
    assert_eq!(*budget.granted.lock(), expected);
    assert_eq!(
        *budget.outcomes.lock(),
        [answered(503, None), RequestOutcome::Unanswered, answered(429, None), answered(200, None)]
    );
    assert_eq!(*budget.permits.lock(), (0, 1), "each permit is released before the next is acquired");
    // The test clock's jitter is 0.5, and the ceilings are 500, 1,000 and 2,000 ms.
    assert_eq!(bed.clock.pauses(), [250, 500, 1_000].map(Duration::from_millis));
}

fn answered(status: u16, retry_after_s: Option<u64>) -> RequestOutcome {
    RequestOutcome::Answered { status, retry_after: retry_after_s.map(Duration::from_secs) }
}

#[tokio::test]
async fn budget_receives_retry_after() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        throttled().with_header("retry-after", "7"),
        json(429, body!("hub/error_429.json")).with_header("iothub-errorcode", "ThrottlingBacklogTimeout"),
        json(200, body!("hub/statistics_service.json")).with_header("retry-after", "90000"),
    ]);
    let budget = RecordingBudget::new(10);
    bed.hub().budget(budget.clone()).service_statistics().await.unwrap();
    assert_eq!(
        *budget.outcomes.lock(),
        [answered(429, Some(7)), answered(429, Some(10)), answered(200, Some(3_600))],
        "from the header, from the message, and capped at one hour"
    );
}

#[tokio::test]
async fn attempt_limit_returns_last_error() {
    let bed = WireBed::new().await;
    bed.server.enqueue(vec![unavailable(); 20]);
    let error = bed.dps().registration(&id()).await.unwrap_err();
    assert!(matches!(error, AzureError::Unavailable { .. }) && error.is_retryable());
    assert_eq!(error.details().unwrap().attempts, 4);
    assert_eq!(bed.server.take_requests().len(), 4);
    bed.dps().attempts(1).registration(&id()).await.unwrap_err();
    assert_eq!(bed.server.take_requests().len(), 1);
}

#[tokio::test]
async fn retry_after_is_added_to_backoff() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        throttled().with_header("retry-after", "7"),
        json(200, body!("dps/registration_state.json")),
    ]);
    bed.dps().registration(&id()).await.unwrap();
    assert_eq!(bed.clock.pauses(), [Duration::from_millis(7_250)]);
}

#[tokio::test]
async fn excessive_retry_after_fails_immediately() {
    let bed = WireBed::new().await;
    let too_long = (RETRY_AFTER_MAX.as_secs() + 1).to_string();
    bed.server.enqueue([
        throttled().with_header("retry-after", &too_long),
        throttled().with_header("retry-after", "60"),
    ]);
    let error = bed.dps().within(Duration::from_secs(600)).registration(&id()).await.unwrap_err();
    assert_eq!(error.retry_after(), Some(RETRY_AFTER_MAX + Duration::from_secs(1)));
    let error = bed.dps().registration(&id()).await.unwrap_err();
    assert_matches!(error, AzureError::Throttled { .. });
    assert_eq!(error.retry_after(), Some(Duration::from_secs(60)));
    assert!(bed.clock.pauses().is_empty());
}

#[tokio::test]
async fn backoff_never_exceeds_deadline() {
    for jitter in [0.0, 0.3, 0.99] {
        let bed = WireBed::new().await;
        bed.clock.set_jitter(jitter);
        bed.server.enqueue(vec![unavailable(); 20]);
        let within = Duration::from_secs(3);
        bed.dps().within(within).attempts(16).registration(&id()).await.unwrap_err();
        assert!(bed.clock.pauses().iter().sum::<Duration>() < within);
        assert!(bed.server.requests().len() <= 16);
    }
}

#[tokio::test]
async fn create_is_retried_only_if_not_executed() {
    let bed = WireBed::new().await;
    for (action, requests, unknown) in [
        (unavailable(), 1, true),
        (Action::Close, 1, true),
        (Action::Bytes(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{".to_vec()), 1, true),
        (throttled(), 4, false),
    ] {
        bed.server.enqueue(vec![action; requests]);
        let error = bed.dps().put_enrollment(&new_enrollment(), &IfMatch::Absent).await.unwrap_err();
        assert_eq!(error.outcome_unknown(), unknown, "{error:?}");
        assert_eq!(bed.server.take_requests().len(), requests);
    }
    let batch = [new_enrollment()];
    bed.server.enqueue([unavailable()]);
    bed.dps().bulk_enrollments(&dps::BulkMode::Create, &batch).await.unwrap_err();
    assert_eq!(bed.server.take_requests().len(), 1);
}

#[tokio::test]
async fn write_with_etag_is_retried() {
    let bed = WireBed::new().await;
    let etag = IfMatch::Etag(Etag::new("ImEi").unwrap());
    bed.server.enqueue([unavailable(), Action::Close, json(200, body!("dps/enrollment_put_reply.json"))]);
    bed.dps().put_enrollment(&new_enrollment(), &etag).await.unwrap();
    bed.server.enqueue([unavailable(), crate::faults::no_content()]);
    bed.dps().delete_enrollment(&id(), &etag).await.unwrap();
    let requests = bed.server.take_requests();
    assert_eq!(requests.len(), 5);
    assert!(requests.iter().all(|request| request.header("if-match") == Some("ImEi")));
    assert!(
        requests[0].body == requests[1].body && requests[1].body == requests[2].body,
        "the same request each time"
    );
}

#[tokio::test]
async fn direct_method_is_retried_only_if_not_executed() {
    let bed = WireBed::new().await;
    let device = DeviceId::new("dev-1").unwrap();
    let call = hub::MethodCall::new("reboot");
    let not_online = json(404, body!("hub/error_404103_nested.json"));
    let disconnected = json(404, r#"{"Message":"ErrorCode:DeviceConnectionClosedRemotely;gone"}"#);
    for (action, requests, unknown) in [
        (unavailable(), 1, true),
        (json(500, ""), 1, true),
        (json(504, ""), 1, true),
        (disconnected.with_header("iothub-errorcode", "DeviceConnectionClosedRemotely"), 1, true),
        (Action::Close, 1, true),
        (not_online, 1, false),
        (json(429, body!("hub/error_429.json")), 4, false),
    ] {
        bed.server.enqueue(vec![action.clone(); requests]);
        let error = bed.hub().invoke(&device, &call).await.unwrap_err();
        assert_eq!(error.outcome_unknown(), unknown, "{action:?}: {error:?}");
        assert_eq!(bed.server.take_requests().len(), requests, "{action:?}");
    }
}

#[tokio::test]
async fn exhausted_budget_stops_retries() {
    let bed = WireBed::new().await;
    bed.server.enqueue(vec![unavailable(); 4]);
    let budget = RecordingBudget::new(2);
    let error = bed.dps().budget(budget.clone()).registration(&id()).await.unwrap_err();
    assert!(matches!(error, AzureError::OverBudget { .. }) && error.is_retryable(), "{error}");
    assert_eq!(error.retry_after(), Some(Duration::from_secs(9)));
    assert!(!error.outcome_unknown());
    assert_eq!(bed.server.requests().len(), 2);
    assert_eq!(budget.outcomes.lock().len(), 2);
}

#[tokio::test]
async fn deadline_ends_wait_for_budget() {
    struct StalledBudget;
    impl berth_azure::Budget for StalledBudget {
        fn ask<'a>(
            &'a self,
            _request: berth_azure::Outgoing<'a>,
        ) -> futures_util::future::BoxFuture<'a, Result<berth_azure::Permit, berth_azure::BudgetExhausted>>
        {
            Box::pin(std::future::pending())
        }
    }
    let bed = WireBed::new().await;
    let dps = bed.dps().budget(std::sync::Arc::new(StalledBudget)).within(Duration::from_secs(5));
    let call = tokio::spawn(async move { dps.registration(&id()).await });
    bed.clock.advance(Duration::from_secs(5));
    // The call may have started after the clock advanced, so keep advancing.
    tokio::task::yield_now().await;
    while !call.is_finished() {
        bed.clock.advance(Duration::from_secs(5));
        tokio::task::yield_now().await;
    }
    let error = call.await.unwrap().unwrap_err();
    assert_matches!(error, AzureError::Deadline { in_flight: false, attempts: 0, .. });
    assert!(bed.server.requests().is_empty());
}

#[tokio::test]
async fn connect_failure_is_reported_as_not_sent() {
    let bed = WireBed::new().await;
    // Bind and release a port to get a closed one. No other test uses this loopback address.
    let closed_address = tokio::net::TcpListener::bind("127.1.0.1:0").await.unwrap().local_addr().unwrap();
    let endpoints = berth_azure::Endpoints::public()
        .plain_at(crate::test_bed::host(DPS), crate::test_bed::host(&closed_address.to_string()));
    let transport = berth_azure::Transport::new(endpoints).unwrap();
    let budget = RecordingBudget::new(10);
    let client = berth_azure::Client::new(transport, std::sync::Arc::new(bed.clock.clone()));
    let dps =
        dps::Service::new(client, crate::test_bed::host(DPS), bed.credential(DPS)).budget(budget.clone());
    let error = dps.put_enrollment(&new_enrollment(), &IfMatch::Absent).await.unwrap_err();
    assert!(matches!(error, AzureError::Connect { .. }) && !error.outcome_unknown(), "{error:?}");
    assert!(error.to_string().contains(&closed_address.to_string()), "{error}");
    assert_eq!(*budget.outcomes.lock(), vec![RequestOutcome::NotSent; 4], "an unsent create is retried");
}

fn stale_etag() -> Action {
    json(412, body!("hub/error_412.json")).with_header("iothub-errorcode", "PreconditionFailed")
}

#[tokio::test]
async fn unknown_outcome_carries_over_to_final_error() {
    let bed = WireBed::new().await;
    let etag = IfMatch::Etag(Etag::new("ImEi").unwrap());
    let not_found = || json(404, body!("dps/error_404201.json"));
    for first in [unavailable(), Action::Close] {
        bed.server.enqueue([first.clone(), not_found()]);
        let error = bed.dps().delete_enrollment(&id(), &etag).await.unwrap_err();
        assert!(error.is_missing(berth_azure::Missing::Enrollment) && error.outcome_unknown(), "{error:?}");
        assert!(error.details().unwrap().perhaps_served);

        bed.server.enqueue([first.clone(), throttled(), stale_etag()]);
        let error = bed.dps().put_enrollment(&new_enrollment(), &etag).await.unwrap_err();
        assert_matches!(error, AzureError::PreconditionFailed { .. });
        assert!(error.outcome_unknown(), "a throttled attempt must not clear the unknown outcome");

        let budget = RecordingBudget::new(1);
        bed.server.enqueue([first.clone()]);
        let dps = bed.dps().budget(budget);
        let error = dps.put_enrollment(&new_enrollment(), &etag).await.unwrap_err();
        assert!(matches!(error, AzureError::OverBudget { .. }) && error.outcome_unknown(), "{error:?}");
    }
    // The outcome is known after a throttled attempt, and for a read.
    bed.server.enqueue([throttled(), not_found(), unavailable(), not_found()]);
    let error = bed.dps().delete_enrollment(&id(), &etag).await.unwrap_err();
    assert!(!error.outcome_unknown(), "{error:?}");
    let error = bed.dps().enrollment(&id()).await.unwrap_err();
    assert!(error.is_missing(berth_azure::Missing::Enrollment) && !error.outcome_unknown(), "{error:?}");
}

#[tokio::test]
async fn write_without_etag_stops_on_unknown_outcome() {
    let bed = WireBed::new().await;
    let (dps, hub, device) = (bed.dps(), bed.hub(), DeviceId::new("dev-1").unwrap());
    let change = hub::TwinChange { tags: Some(serde_json::json!({"a": 1})), desired: None };
    let enrollments = [new_enrollment()];
    let mut guarded = new_enrollment();
    guarded.etag = Some(Etag::new("ImEi").unwrap());
    for first in [unavailable(), Action::Close] {
        bed.server.enqueue(vec![first.clone(); 8]);
        dps.put_enrollment(&new_enrollment(), &IfMatch::Any).await.unwrap_err();
        dps.delete_registration(&id(), &IfMatch::Any).await.unwrap_err();
        dps.bulk_enrollments(&dps::BulkMode::Delete, &enrollments).await.unwrap_err();
        dps.bulk_enrollments(&dps::BulkMode::Update, &enrollments).await.unwrap_err();
        hub.put_identity(&hub::Identity::new(device.clone()), &IfMatch::Any).await.unwrap_err();
        hub.delete_identity(&device, &IfMatch::Any).await.unwrap_err();
        hub.patch_twin(&device, &change, &IfMatch::Any).await.unwrap_err();
        let error = hub.patch_twin(&device, &change, &IfMatch::Absent).await.unwrap_err();
        assert!(error.outcome_unknown(), "{error:?}");
        assert_eq!(bed.server.take_requests().len(), 8, "one request each");

        let good = json(200, body!("dps/bulk_reply.json"));
        bed.server.enqueue([first, good]);
        dps.bulk_enrollments(&dps::BulkMode::UpdateIfMatchEtag, std::slice::from_ref(&guarded))
            .await
            .unwrap();
        assert_eq!(bed.server.take_requests().len(), 2, "a write with etags is retried");
    }
}

#[tokio::test]
async fn traffic_manager_write_stops_on_unknown_outcome() {
    use crate::test_bed::host;
    use berth_azure::id::ArmName;
    use berth_azure::traffic_manager::{ARM_HOST, EndpointChange, EndpointKind, ProfileName, Service};
    let bed =
        crate::tls::test_bed(&[ARM_HOST], |endpoints, address| endpoints.at(host(ARM_HOST), address)).await;
    let name = |text: &str| ArmName::new(text).unwrap();
    let profile = ProfileName { subscription: name("s"), resource_group: name("g"), profile: name("stamps") };
    let tokens =
        berth_azure::Credential::bearer(crate::credentials::NumberedTokens::new(), berth_azure::ARM_SCOPE);
    let service = Service::new(bed.client.clone(), host(ARM_HOST), tokens, profile);
    bed.server.enqueue([unavailable(), unavailable(), unavailable()]);
    let change = EndpointChange { weight: Some(7), ..EndpointChange::default() };
    let error = service.patch_endpoint(&EndpointKind::External, &name("stamp-a"), &change).await.unwrap_err();
    assert!(error.outcome_unknown(), "{error:?}");
    assert_eq!(bed.server.take_requests().len(), 1);
}

/// Advances the clock to the call's deadline, then grants the permit.
struct SlowBudget {
    clock: crate::test_bed::TestClock,
    outcomes: parking_lot::Mutex<Vec<RequestOutcome>>,
}

impl berth_azure::Budget for SlowBudget {
    fn ask<'a>(
        &'a self,
        _request: berth_azure::Outgoing<'a>,
    ) -> futures_util::future::BoxFuture<'a, Result<berth_azure::Permit, berth_azure::BudgetExhausted>> {
        Box::pin(async {
            self.clock.advance(Duration::from_secs(5));
            Ok(berth_azure::Permit::free())
        })
    }

    fn ended(&self, _request: berth_azure::Outgoing<'_>, ended: RequestOutcome) {
        self.outcomes.lock().push(ended);
    }
}

#[tokio::test]
async fn no_request_is_sent_after_deadline() {
    let bed = WireBed::new().await;
    bed.server.enqueue(vec![json(200, body!("dps/registration_state.json")); 2]);
    let budget = std::sync::Arc::new(SlowBudget { clock: bed.clock.clone(), outcomes: Default::default() });
    let dps = bed.dps().budget(budget.clone()).within(Duration::from_secs(5));
    let error = dps.registration(&id()).await.unwrap_err();
    assert_matches!(error, AzureError::Deadline { in_flight: false, attempts: 0, .. });
    assert_eq!(*budget.outcomes.lock(), [RequestOutcome::NotSent], "the unused permit is reported");
    let error = bed.dps().within(Duration::ZERO).registration(&id()).await.unwrap_err();
    assert_matches!(error, AzureError::Deadline { in_flight: false, attempts: 0, .. });
    assert_eq!((bed.server.requests().len(), bed.server.connections().opened), (0, 0));
}
