//! Tests `with_device` against hubs that fail, throttle or do not have the device yet.

use std::assert_matches;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_client::v1::OperationKind;
use berth_client::{
    AtHub, Call, DeviceError, ForDevice, HubFailure, HubFailureKind, Options, ResolveError, Resolved,
    Resolver, ResolverOptions, Source, WithDeviceLayer, v1,
};
use berth_sim::{apply, simulated};
use tokio::time::Instant;
use tower::{Layer, ServiceExt, service_fn};

use crate::test_bed::{ENROLLING, ResolverBed, fast_fallback, fast_options};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("hub error: {0:?}")]
pub struct MockHubError(pub HubFailureKind);

impl HubFailure for MockHubError {
    fn seen(&self) -> HubFailureKind {
        self.0
    }
}

const SHORT_CALL: Call = Call {
    deadline: Duration::from_secs(3),
    repeatable: false,
    only_reads: false,
    kind: OperationKind::Method,
    accept_loss: false,
};

/// Hubs that return scripted errors, then succeed.
#[derive(Clone, Default)]
pub struct MockHubs {
    errors: Arc<Mutex<Vec<HubFailureKind>>>,
    called: Arc<Mutex<Vec<String>>>,
}

impl MockHubs {
    pub fn with_errors(errors: impl IntoIterator<Item = HubFailureKind>) -> Self {
        Self { errors: Arc::new(Mutex::new(errors.into_iter().collect())), ..Self::default() }
    }

    pub fn call(&self, at: &Resolved) -> Result<String, MockHubError> {
        self.called.lock().unwrap().push(at.hub.clone());
        let mut errors = self.errors.lock().unwrap();
        if errors.is_empty() { Ok(at.hub.clone()) } else { Err(MockHubError(errors.remove(0))) }
    }

    pub fn called(&self) -> Vec<String> {
        self.called.lock().unwrap().clone()
    }
}

#[apply(simulated!)]
async fn moved_device_is_reported_and_retried_at_new_hub() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.azure_hubs.lock().unwrap().insert("d-1".to_owned(), "hub-2".to_owned());
    let (resolver, hubs) =
        (bed.resolver(ResolverOptions::default()), MockHubs::with_errors([HubFailureKind::NotFound]));
    let result = resolver.with_device("d-1", SHORT_CALL, async |at| hubs.call(&at)).await.unwrap();
    assert_eq!((result.as_str(), hubs.called()), ("hub-2", vec!["hub-1".to_owned(), "hub-2".to_owned()]));
    assert_eq!(bed.directory.reports.load(Ordering::SeqCst), 1);
}

#[apply(simulated!)]
async fn missing_device_is_retried_once() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let (resolver, hubs) =
        (bed.resolver(ResolverOptions::default()), MockHubs::with_errors([HubFailureKind::NotFound; 50]));
    let failed = resolver.with_device("d-1", SHORT_CALL, async |at| hubs.call(&at)).await.unwrap_err();
    let DeviceError::Failed { failure: MockHubError(HubFailureKind::NotFound), at, again_after: Some(_) } =
        failed
    else {
        panic!("{failed:?}")
    };
    assert_eq!((at.hub.as_str(), hubs.called().len()), ("hub-1", 2));
    assert_eq!(bed.directory.reports.load(Ordering::SeqCst), 2);
}

#[apply(simulated!)]
async fn moving_device_is_awaited() {
    let bed = ResolverBed::start(1).await;
    let moving = v1::Move {
        phase: v1::MemberPhase::Instructed as i32,
        from: "hub-1".to_owned(),
        to: "hub-2".to_owned(),
        retry_after: Some(Duration::from_millis(50).try_into().unwrap()),
        ..Default::default()
    };
    bed.directory.put_moving("d-1", Some("hub-1"), Some(moving));
    let resolver = bed.resolver(ResolverOptions::default());
    let hubs = MockHubs::with_errors([
        HubFailureKind::NotFound,
        HubFailureKind::NotFound,
        HubFailureKind::Offline,
        HubFailureKind::NotFound,
    ]);
    let started = Instant::now();
    let call = async |at| {
        let result = hubs.call(&at);
        if hubs.called().len() == 4 {
            bed.directory.put("d-1", Some("hub-2"));
        }
        result
    };
    let result = resolver.with_device("d-1", SHORT_CALL, call).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(150), "{:?}", started.elapsed());
    assert_eq!(hubs.called().len(), 5, "{:?} {result}", hubs.called());
}

#[apply(simulated!)]
async fn retry_depends_on_error_kind_and_repeatable() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    for (kind, repeatable, runs) in [
        (HubFailureKind::Unknown, false, 1),
        (HubFailureKind::Unknown, true, 3),
        (HubFailureKind::Final, true, 1),
        (HubFailureKind::Offline, true, 1),
        (HubFailureKind::Unreached, false, 3),
        (HubFailureKind::Throttled { retry_after: None }, false, 3),
        // The delay exceeds the deadline.
        (HubFailureKind::Throttled { retry_after: Some(Duration::from_secs(60)) }, true, 1),
    ] {
        let hubs = MockHubs::with_errors([kind; 2]);
        let call = Call { repeatable, ..SHORT_CALL };
        let result = resolver.with_device("d-1", call, async |at| hubs.call(&at)).await;
        assert_eq!((hubs.called().len(), result.is_ok()), (runs, runs == 3), "{kind:?} {repeatable}");
    }
}

#[apply(simulated!)]
async fn call_deadline_overrides_client_deadline() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    // The election outlasts the client's own deadline.
    bed.directory.start_election(Duration::from_millis(600));
    let client = bed.client(Options { deadline: Duration::from_millis(200), ..fast_options() });
    let options = ResolverOptions { last_resort: Source::Linearizable, ..fast_fallback() };
    let (resolver, hubs) = (Resolver::new(client, options).unwrap(), MockHubs::default());
    let result = resolver.with_device("d-1", SHORT_CALL, async |at| hubs.call(&at)).await;
    assert_eq!(result.unwrap(), "hub-1");
}

#[apply(simulated!)]
async fn operation_times_out_at_deadline() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    // Connect first, so that the lookup finishes well before the deadline.
    resolver.resolve("d-1").await.unwrap();
    let call = Call { deadline: Duration::from_secs(1), repeatable: true, ..Call::default() };
    let timed_out =
        resolver.with_device("d-1", call, |_| std::future::pending::<Result<(), MockHubError>>()).await;
    assert_matches!(&timed_out, Err(DeviceError::TimedOut { at }) if at.hub == "hub-1");
    let unknown = resolver.with_device("d-2", call, async |_| Ok::<_, MockHubError>(())).await;
    assert_matches!(unknown, Err(DeviceError::Unresolved(_)));
}

#[apply(simulated!)]
async fn throttled_hub_retries_stay_within_budget() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    let runs = Arc::new(AtomicU32::new(0));
    let started = Instant::now();
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..500 {
        let (resolver, runs) = (resolver.clone(), Arc::clone(&runs));
        callers.spawn(async move {
            let call = Call { deadline: Duration::from_secs(1), repeatable: true, ..Call::default() };
            let operation = async |_| {
                runs.fetch_add(1, Ordering::SeqCst);
                Err::<(), _>(MockHubError(HubFailureKind::Throttled { retry_after: None }))
            };
            resolver.with_device("d-1", call, operation).await.unwrap_err();
        });
    }
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    let seconds = started.elapsed().as_secs_f64();
    let retries = runs.load(Ordering::SeqCst) - 500;
    // The budget is a burst of 10, plus 10 per second, plus a fifth of the calls.
    assert!(f64::from(retries) <= 10.0 + 110.0 * (seconds + 1.0), "{retries} retries in {seconds} s");
}

#[apply(simulated!)]
async fn not_found_invalidates_cached_hub() {
    let mut bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(fast_fallback());
    resolver.resolve("d-1").await.unwrap();
    bed.links[0].cut().await;
    let hubs = MockHubs::with_errors([HubFailureKind::NotFound; 9]);
    let call = Call { deadline: Duration::from_millis(800), repeatable: true, ..SHORT_CALL };
    let failed = resolver.with_device("d-1", call, async |at| hubs.call(&at)).await.unwrap_err();
    assert_matches!(
        failed,
        DeviceError::Failed { again_after: Some(_), .. },
        "the failure is unverified: {failed:?}"
    );
    assert_eq!(hubs.called().len(), 1);
}

#[apply(simulated!)]
async fn writes_and_messages_take_no_fallback_unless_they_accept_loss() {
    use berth_client::v1::OperationKind::{Message, Method, Read, Unspecified, Write};
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(fast_fallback());
    resolver.resolve("d-1").await.unwrap();
    bed.directory.set_quorum(false);
    let runs = async |call| {
        let hubs = MockHubs::with_errors([]);
        resolver.with_device("d-1", call, async |at| hubs.call(&at)).await.is_ok()
    };
    let of = |kind| Call { kind, ..SHORT_CALL };
    let opted_in = Call { accept_loss: true, ..of(Write) };
    let calls = [
        of(Unspecified),
        of(Write),
        of(Message),
        of(Read),
        of(Method),
        opted_in,
        Call { only_reads: true, ..of(Unspecified) },
    ];
    assert_eq!(
        futures_util::future::join_all(calls.map(runs)).await,
        [false, false, false, true, true, true, true]
    );
}

#[apply(simulated!)]
async fn not_found_waits_for_a_report_until_the_deadline() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.set_quorum(false);
    let resolver = bed.resolver(fast_fallback());
    let hubs = MockHubs::with_errors([HubFailureKind::NotFound; 50]);
    let call = Call { deadline: Duration::from_secs(5), ..SHORT_CALL };
    let failed = resolver.with_device("d-1", call, async |at| hubs.call(&at)).await.unwrap_err();
    assert_matches!(
        failed,
        DeviceError::Failed { again_after: Some(_), .. },
        "the failure is unverified: {failed:?}"
    );
    assert_eq!(hubs.called().len(), 1);
}

#[apply(simulated!)]
async fn unverified_report_is_repeated_without_the_operation() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.azure_hubs.lock().unwrap().insert("d-1".to_owned(), "hub-2".to_owned());
    bed.directory.unverified_reports.store(2, Ordering::SeqCst);
    let resolver = bed.resolver(ResolverOptions::default());
    let hubs = MockHubs::with_errors([HubFailureKind::NotFound]);
    resolver.with_device("d-1", Call::default(), async |at| hubs.call(&at)).await.unwrap();
    assert_eq!(hubs.called(), ["hub-1", "hub-2"]);
    assert_eq!(bed.directory.reports.load(Ordering::SeqCst), 3);
}

#[apply(simulated!)]
async fn call_ends_if_no_report_can_be_verified_before_its_deadline() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.unverified_reports.store(u64::MAX, Ordering::SeqCst);
    bed.directory.report_again_secs.store(60, Ordering::SeqCst);
    let resolver = bed.resolver(ResolverOptions::default());
    let hubs = MockHubs::with_errors([HubFailureKind::NotFound; 50]);
    let failed = resolver.with_device("d-1", SHORT_CALL, async |at| hubs.call(&at)).await.unwrap_err();
    let DeviceError::Failed { again_after, .. } = failed else { panic!("{failed:?}") };
    assert_eq!(again_after, Some(Duration::from_secs(60)));
    assert_eq!(bed.directory.reports.load(Ordering::SeqCst), 1);
}

#[apply(simulated!)]
async fn layer_follows_moved_device() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.azure_hubs.lock().unwrap().insert("d-1".to_owned(), "hub-2".to_owned());
    let hubs = MockHubs::with_errors([HubFailureKind::NotFound]);
    let inner = service_fn(move |routed: AtHub<u32>| {
        let response = hubs.call(&routed.at).map(|hub| (hub, routed.request));
        async move { response }
    });
    let service = WithDeviceLayer::new(bed.resolver(ResolverOptions::default())).layer(inner);
    let request = ForDevice { device_id: "d-1".to_owned(), call: SHORT_CALL, request: 7 };
    assert_eq!(service.oneshot(request).await.unwrap(), ("hub-2".to_owned(), 7));
}

#[apply(simulated!)]
async fn report_result_is_cached_for_all_clones() {
    let mut bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.azure_hubs.lock().unwrap().insert("d-1".to_owned(), "hub-2".to_owned());
    let (resolver, hubs) = (bed.resolver(fast_fallback()), MockHubs::with_errors([HubFailureKind::NotFound]));
    let strict = resolver.with_last_resort(Source::Linearizable);
    strict.with_device("d-1", SHORT_CALL, async |at| hubs.call(&at)).await.unwrap();
    bed.links[0].cut().await;
    let found = resolver.resolve("d-1").await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), ("hub-2", Source::LastKnown));
}

#[apply(simulated!)]
async fn deadline_during_the_wait_for_an_assignment_is_no_outage() {
    let bed = ResolverBed::start(1).await;
    let long = Duration::from_secs(60);
    let client = bed.client(Options { hedge_after: long, ..fast_options() });
    let resolver = Resolver::new(client, ResolverOptions { patience: long, ..Default::default() }).unwrap();
    // The node answers the first lookup, and holds the second.
    bed.nodes[0].released.send_replace(1);
    let result = resolver.with_device(ENROLLING, SHORT_CALL, async |at| MockHubs::default().call(&at)).await;
    let Err(DeviceError::Unresolved(ResolveError::NoHub(no_hub))) = result else { panic!("{result:?}") };
    assert_eq!((no_hub.kind, no_hub.confirmed), (v1::NegativeKind::Enrolling, true));
}
