//! Azure queries that are interrupted by a deadline, a concurrent write, a crash or throttling.

use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_consensus::raft::Clock as _;
use berth_core::reconcile::ObservedRegistration;
use berth_core::{RegistrationId, Scope};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::{HubObservation, ReportFinding};
use berth_reconcile::{AzureApi, AzureApiError};
use berth_server::config::Settings;
use berth_server::run::Dependencies;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Code;

use super::bed::{MockAzureBed, assigned, hub_of, request, topology};
use super::read_through::lookup_request;
use crate::{HUB_1, HUB_2, HUB_3, TestNode, apply, assignment};

/// Maximum time that a lookup waits for DPS, across all scopes.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// Latency of the first scope.
const SLOW: Duration = Duration::from_secs(3);
const SCOPES: [&str; 3] = ["0ne00000001", "0ne00000002", "0ne00000003"];

/// The first scope returns "not found" after [`SLOW`]. The others never respond.
#[derive(Default)]
struct SlowDps {
    queries: Mutex<Vec<String>>,
}

impl AzureApi for SlowDps {
    fn registration<'a>(
        &'a self,
        scope: &'a Scope,
        _: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        Box::pin(async move {
            self.queries.lock().push(scope.name.to_string());
            match scope.name.as_str() == SCOPES[0] {
                true => tokio::time::sleep(SLOW).await,
                false => std::future::pending().await,
            }
            Ok(None)
        })
    }

    fn enrollment<'a>(
        &'a self,
        _: &'a Scope,
        _: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        Box::pin(async { Ok(None) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_through_has_one_deadline_for_all_scopes() {
    let slow = Arc::new(SlowDps::default());
    let azure_api: Arc<dyn AzureApi> = Arc::<SlowDps>::clone(&slow);
    let injected = Dependencies { azure_api: Some(azure_api), ..Dependencies::default() };
    let mut server = TestNode::with_settings(Settings::default(), injected).await;
    let mut desired = topology();
    let scope = desired.scopes[0].clone();
    desired.scopes = SCOPES.map(|name| v1::DesiredScope { name: name.to_owned(), ..scope.clone() }).into();
    server.topology.apply(apply(desired)).await.unwrap();
    let start = Instant::now();
    let status = server.lookups.lookup(lookup_request("new-1", Consistency::Linearizable)).await.unwrap_err();
    let elapsed = start.elapsed();
    let error = ApiError::from(&status);
    assert_eq!((error.code(), error.reason()), (Code::Unavailable, "DEVICE_UNVERIFIED"), "{error:?}");
    assert!(elapsed >= WAIT_MAX && elapsed < SLOW + WAIT_MAX, "{elapsed:?}");
    assert_eq!(*slow.queries.lock(), SCOPES[..2], "the third scope must not be queried after the deadline");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_query_result_records_no_drift() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_3, None))));
    bed.azure_api.hold();
    let (mut lookups, request) = (bed.server.lookups.clone(), bed.request("d-1", HUB_1, epoch));
    let report = tokio::spawn(async move { lookups.report(request).await.unwrap().into_inner() });
    bed.azure_api.wait_for_calls(1).await;
    let changed = bed.enroll("d-1", HUB_2).await;
    bed.azure_api.release();
    let response = report.await.unwrap();
    assert_eq!((response.finding(), hub_of(&response)), (ReportFinding::Stale, HUB_2), "{response:?}");
    assert_eq!(bed.metric("berth_reconcile_drift{class=\"HUB_NOT_LINKED\"}").await, 0);
    // A report for the current epoch does record the drift.
    let response = bed.report("d-1", HUB_2, changed, HubObservation::NotFound).await.unwrap();
    assert_eq!(response.drift(), v1::DriftClass::HubNotLinked, "{response:?}");
    assert_eq!(bed.metric("berth_reconcile_drift{class=\"HUB_NOT_LINKED\"}").await, 1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn assignment_during_read_through_wins() {
    let mut bed = MockAzureBed::start().await;
    bed.azure_api.set_registration("new-1", Ok(Some(assigned("new-1", HUB_2, None))));
    bed.azure_api.hold();
    let mut lookups = bed.server.lookups.clone();
    let lookup =
        tokio::spawn(async move { lookups.lookup(lookup_request("new-1", Consistency::Linearizable)).await });
    bed.azure_api.wait_for_calls(1).await;
    let epoch = bed.enroll("new-1", HUB_1).await;
    bed.azure_api.release();
    let response = lookup.await.unwrap().unwrap().into_inner();
    let Some(v1::lookup_response::Result::Found(found)) = response.result else { panic!("{response:?}") };
    assert_eq!((found.hub.as_str(), found.epoch), (HUB_1, epoch));
    assert_eq!(bed.server.get("new-1").await.unwrap().epoch, epoch);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_restarts_after_crash_during_query() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    bed.clock.advance(Duration::from_secs(600));
    let updated = bed.clock.now_ms() - 1_000;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, Some(updated)))));
    bed.azure_api.hold();
    let (mut lookups, request) = (bed.server.lookups.clone(), bed.request("d-1", HUB_1, epoch));
    let report = tokio::spawn(async move { lookups.report(request).await });
    bed.azure_api.wait_for_calls(1).await;
    let MockAzureBed { server, clock, azure_api } = bed;
    let halted = server.node.halt().await;
    drop(report.await.unwrap());
    // The pending query must not keep the data directory locked.
    let server = TestNode::open(halted).await;
    let mut bed = MockAzureBed { server, clock, azure_api };
    bed.azure_api.release();
    let mapping = bed.server.get("d-1").await.unwrap();
    assert_eq!((mapping.hub.as_str(), mapping.epoch), (HUB_1, epoch), "the old query must have no effect");
    let response = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((response.finding(), hub_of(&response)), (ReportFinding::Changed, HUB_2), "{response:?}");
    bed.stop().await;
}

/// Returns "not found" for `d-1` once released, and throttles all other devices.
struct ThrottlingDps {
    queries: watch::Sender<Vec<String>>,
    released: watch::Sender<bool>,
}

impl AzureApi for ThrottlingDps {
    fn registration<'a>(
        &'a self,
        _: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        Box::pin(async move {
            self.queries.send_modify(|queries| queries.push(id.to_string()));
            if id.as_str() == "d-1" {
                self.released.subscribe().wait_for(|released| *released).await.unwrap();
                return Ok(None);
            }
            let retry_after = Some(Duration::from_secs(300));
            Err(AzureApiError::Throttled { problem: "too many".to_owned(), retry_after })
        })
    }

    fn enrollment<'a>(
        &'a self,
        _: &'a Scope,
        _: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        Box::pin(async {
            self.queries.send_modify(|queries| queries.push("an enrollment".to_owned()));
            Ok(None)
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn throttling_stops_a_verification_in_progress() {
    let (queries, released) = (watch::Sender::new(Vec::new()), watch::Sender::new(false));
    let throttling = Arc::new(ThrottlingDps { queries, released });
    let azure_api: Arc<dyn AzureApi> = Arc::<ThrottlingDps>::clone(&throttling);
    let injected = Dependencies { azure_api: Some(azure_api), ..Dependencies::default() };
    let mut server = TestNode::with_settings(Settings::default(), injected).await;
    server.topology.apply(apply(topology())).await.unwrap();
    let mut reports = Vec::new();
    for device in ["d-1", "d-2"] {
        let row = v1::DeviceAssignment { scope: SCOPES[0].to_owned(), ..assignment(device, HUB_1) };
        let epoch = server.try_assign(row).await.unwrap().epoch;
        let (mut lookups, request) =
            (server.lookups.clone(), request(device, HUB_1, epoch, HubObservation::NotFound));
        reports.push(tokio::spawn(async move { lookups.report(request).await.unwrap().into_inner() }));
        let was_queried = |queries: &Vec<String>| queries.iter().any(|id| id == device);
        throttling.queries.subscribe().wait_for(was_queried).await.unwrap();
    }
    // DPS throttles the second query while the first is in flight.
    let second = reports.pop().unwrap().await.unwrap();
    assert_eq!((second.finding(), hub_of(&second)), (ReportFinding::NotVerified, HUB_1), "{second:?}");
    throttling.released.send_replace(true);
    let first = reports.pop().unwrap().await.unwrap();
    assert_eq!(*throttling.queries.borrow(), ["d-1", "d-2"], "no enrollment query may follow");
    assert_eq!((first.finding(), hub_of(&first)), (ReportFinding::NotVerified, HUB_1), "{first:?}");
    server.stop().await;
}
