//! Operator RPCs: reconciling one device, listing and resolving drift, budgets and grants.

use std::assert_matches;
use std::time::Duration;

use berth_consensus::raft::Clock as _;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_proto::v1::{DriftClass, DriftEnd, DriftResolution, HubObservation, ReportFinding};
use berth_reconcile::AzureApiError;
use berth_tests::clock::START_MS;
use tonic::Code;
use tonic::transport::Channel;

use super::bed::{MockAzureBed, SCOPE, assigned};
use crate::{HUB_1, HUB_2, HUB_3, apply};

struct OperatorTest {
    bed: MockAzureBed,
    client: ReconcileServiceClient<Channel>,
}

impl OperatorTest {
    async fn start() -> Self {
        let bed = MockAzureBed::start().await;
        Self { client: ReconcileServiceClient::new(bed.server.node.channel()), bed }
    }

    async fn reconcile(&mut self, id: &str) -> Result<v1::ReconcileDeviceResponse, ApiError> {
        let request = v1::ReconcileDeviceRequest { device_id: id.to_owned(), ..Default::default() };
        self.client.reconcile_device(request).await.map(tonic::Response::into_inner).map_err(ApiError::from)
    }

    async fn drifts(&mut self, request: v1::ListDriftRequest) -> v1::ListDriftResponse {
        self.client.list_drift(request).await.unwrap().into_inner()
    }

    async fn drifted_devices(&mut self) -> Vec<String> {
        let page = self.drifts(v1::ListDriftRequest::default()).await;
        page.drifts.into_iter().map(|drift| drift.device_id).collect()
    }

    async fn resolve(
        &mut self,
        request: v1::ResolveDriftRequest,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        self.client.resolve_drift(request).await.map(tonic::Response::into_inner).map_err(ApiError::from)
    }

    /// Maps a device to the first hub while an older registration names the second. Returns its epoch.
    async fn add_pending_drift(&mut self, id: &str) -> u64 {
        let epoch = self.bed.enroll(id, HUB_1).await;
        let before = START_MS - 1;
        self.bed.azure_api.set_registration(id, Ok(Some(assigned(id, HUB_2, Some(before)))));
        let response = self.reconcile(id).await.unwrap();
        assert_eq!(
            (response.finding(), response.drift.unwrap().class()),
            (ReportFinding::Drift, DriftClass::Pending)
        );
        epoch
    }
}

fn adopt(id: &str) -> v1::ResolveDriftRequest {
    let how = DriftResolution::Adopt as i32;
    v1::ResolveDriftRequest { device_id: id.to_owned(), how, ..Default::default() }
}

fn dismiss(id: &str) -> v1::ResolveDriftRequest {
    v1::ResolveDriftRequest { how: DriftResolution::Dismiss as i32, ..adopt(id) }
}

#[tokio::test(flavor = "multi_thread")]
async fn reconcile_device_bypasses_the_cache() {
    let mut test = OperatorTest::start().await;
    let epoch = test.bed.enroll("d-1", HUB_1).await;
    test.bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    test.bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Missing));
    let reported = test.bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!(reported.finding(), ReportFinding::NotVerified);
    assert_eq!(test.drifted_devices().await, ["d-1"]);
    // A report would get the cached result.
    test.bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Enabled));
    let response = test.reconcile("d-1").await.unwrap();
    assert_eq!(response.finding(), ReportFinding::Confirmed, "{response:?}");
    assert_eq!(response.mapping.unwrap().epoch, epoch);
    assert!(test.drifted_devices().await.is_empty());
    assert_eq!(test.bed.azure_api.registration_queries(), 2);

    // A device that is not in the directory is adopted if DPS has it.
    let unknown = test.reconcile("new-1").await.unwrap_err();
    assert_eq!((unknown.code(), unknown.reason()), (Code::NotFound, "DEVICE_UNKNOWN"));
    test.bed.azure_api.set_registration("new-1", Ok(Some(assigned("new-1", HUB_2, None))));
    test.bed.azure_api.set_identity("new-1", Ok(ObservedIdentity::Enabled));
    let response = test.reconcile("new-1").await.unwrap();
    assert_eq!((response.finding(), response.mapping.unwrap().hub.as_str()), (ReportFinding::Changed, HUB_2));
    let elsewhere = Ok(Some(assigned("new-2", "stranger.azure-devices.net", None)));
    test.bed.azure_api.set_registration("new-2", elsewhere);
    let response = test.reconcile("new-2").await.unwrap();
    let drift = response.drift.clone().unwrap();
    assert_eq!((response.finding(), drift.class()), (ReportFinding::Drift, DriftClass::HubUnknown));
    assert_eq!((response.mapping, drift.ours.unwrap().status), (None, None));
    assert_eq!(drift.theirs.unwrap().hub, "stranger.azure-devices.net");

    // Refill the budget.
    test.bed.clock.advance(Duration::from_secs(5));
    let outage = Err(AzureApiError::Unavailable("DPS is down".to_owned()));
    test.bed.azure_api.set_registration("d-1", outage.clone());
    test.bed.azure_api.set_registration("new-3", outage);
    for id in ["d-1", "new-3"] {
        let response = test.reconcile(id).await.unwrap();
        assert_eq!(response.finding(), ReportFinding::NotVerified, "{response:?}");
        assert!(response.problem.contains("DPS is down"), "{}", response.problem);
    }
    assert_matches!(test.reconcile("no id").await, Err(ApiError::Invalid(_)));
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drift_is_listed_by_page_class_and_scope() {
    let mut test = OperatorTest::start().await;
    for n in 1..=5 {
        test.add_pending_drift(&format!("d-{n}")).await;
        test.bed.clock.advance(Duration::from_secs(1));
    }
    test.bed.enroll("e-1", HUB_1).await;
    test.reconcile("e-1").await.unwrap();
    let (mut token, mut records) = (String::new(), Vec::new());
    loop {
        let request = v1::ListDriftRequest { page_size: 2, page_token: token, ..Default::default() };
        let page = test.drifts(request).await;
        assert!(page.drifts.len() <= 2 && page.dropped == 0);
        records.extend(page.drifts);
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    let ids: Vec<_> = records.iter().map(|drift| drift.device_id.as_str()).collect();
    assert_eq!(ids, ["d-1", "d-2", "d-3", "d-4", "d-5", "e-1"]);
    let (first, since) = (&records[0], i64::try_from(START_MS / 1_000).unwrap());
    assert_eq!((first.since.unwrap().seconds, first.scope.as_str()), (since, SCOPE));
    let (ours, theirs) = (first.ours.as_ref().unwrap(), first.theirs.as_ref().unwrap());
    assert_eq!((ours.hub.as_str(), theirs.hub.as_str()), (HUB_1, HUB_2));
    assert_eq!(ours.status(), v1::MappingStatus::Assigned);
    let resolutions = [DriftResolution::Adopt, DriftResolution::Dismiss, DriftResolution::Enforce];
    assert!(first.resolutions().eq(resolutions));
    let orphan = &records[5];
    assert_eq!((orphan.class(), orphan.theirs.as_ref().unwrap().status), (DriftClass::Orphan, None));
    assert!(orphan.resolutions().eq([DriftResolution::Dismiss]));

    let class = |class: DriftClass| v1::ListDriftRequest { class: class as i32, ..Default::default() };
    assert_eq!(test.drifts(class(DriftClass::Orphan)).await.drifts.len(), 1);
    assert_eq!(test.drifts(class(DriftClass::Duplicate)).await.drifts.len(), 0);
    let scope = |scope: &str| v1::ListDriftRequest { scope: scope.to_owned(), ..Default::default() };
    assert_eq!(test.drifts(scope(SCOPE)).await.drifts.len(), 6);
    assert_eq!(test.drifts(scope("0ne00000002")).await.drifts.len(), 0);
    for (request, code) in [
        (scope("0ne00000009"), Code::NotFound),
        (v1::ListDriftRequest { page_size: 1_001, ..Default::default() }, Code::InvalidArgument),
        (
            v1::ListDriftRequest { page_token: "not one".to_owned(), ..Default::default() },
            Code::InvalidArgument,
        ),
        (v1::ListDriftRequest { class: 99, ..Default::default() }, Code::InvalidArgument),
    ] {
        assert_eq!(test.client.list_drift(request.clone()).await.unwrap_err().code(), code, "{request:?}");
    }
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_adopts_pending_drift() {
    let mut test = OperatorTest::start().await;
    let epoch = test.add_pending_drift("d-1").await;
    let dry_run =
        test.resolve(v1::ResolveDriftRequest { validate_only: true, ..adopt("d-1") }).await.unwrap();
    assert_eq!((dry_run.end(), dry_run.epoch), (DriftEnd::Adopted, epoch + 1));
    assert_eq!(test.bed.server.get("d-1").await.unwrap().hub, HUB_1, "a dry run must not write");
    let id = uuid::Builder::from_unix_timestamp_millis(test.bed.clock.now_ms(), &[7; 10]).into_uuid();
    let request = v1::ResolveDriftRequest {
        request_id: id.to_string(),
        reason: "moved back".to_owned(),
        ..adopt("d-1")
    };
    let done = test.resolve(request.clone()).await.unwrap();
    assert_eq!((done.end(), done.epoch), (DriftEnd::Adopted, epoch + 1));
    let mapping = test.bed.server.get("d-1").await.unwrap();
    assert_eq!((mapping.hub.as_str(), mapping.origin()), (HUB_2, v1::Origin::Adopted));
    assert!(test.drifted_devices().await.is_empty());
    assert_eq!(test.bed.metric("berth_reconcile_drift{class=\"PENDING\"}").await, 0);
    // A repeat returns the first outcome. A new request finds no drift.
    let again = test.resolve(request).await.unwrap();
    assert_eq!(
        (again.end(), again.epoch, again.header.unwrap().revision),
        (done.end(), done.epoch, mapping.revision)
    );
    let gone = test.resolve(adopt("d-1")).await.unwrap_err();
    assert_eq!((gone.code(), gone.reason()), (Code::NotFound, "DRIFT_UNKNOWN"));
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adopt_verifies_the_drift_again() {
    let mut test = OperatorTest::start().await;
    for n in 1..=4 {
        test.add_pending_drift(&format!("d-{n}")).await;
    }
    let before = START_MS - 1;
    let azure_api = test.bed.azure_api.clone();
    // DPS now agrees for `d-1`, names a third hub for `d-2`, and fails for `d-3`.
    azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    azure_api.set_identity("d-1", Ok(ObservedIdentity::Enabled));
    let settled = test.resolve(adopt("d-1")).await.unwrap();
    assert_eq!(settled.end(), DriftEnd::Settled);
    let mut wider = super::bed::topology();
    wider.scopes[0].linked_hubs =
        Some(v1::DesiredLinkedHubs { hubs: [HUB_1, HUB_2, HUB_3].map(ToOwned::to_owned).to_vec() });
    test.bed.server.topology.apply(apply(wider)).await.unwrap();
    azure_api.set_registration("d-2", Ok(Some(assigned("d-2", HUB_3, Some(before)))));
    let other = test.resolve(adopt("d-2")).await.unwrap_err();
    assert_eq!((other.code(), other.reason()), (Code::FailedPrecondition, "DRIFT_STANDS"));
    assert!(other.to_string().contains(HUB_3), "{other}");
    azure_api.set_registration("d-3", Err(AzureApiError::Unavailable("DPS is down".to_owned())));
    let outage = test.resolve(adopt("d-3")).await.unwrap_err();
    assert_eq!((outage.code(), outage.reason()), (Code::Unavailable, "DEVICE_UNVERIFIED"));
    for n in 1..=4 {
        assert_eq!(test.bed.server.get(&format!("d-{n}")).await.unwrap().hub, HUB_1);
    }
    assert_eq!(test.drifted_devices().await, ["d-2", "d-3", "d-4"]);
    let once = v1::ResolveDriftRequest { request_id: crate::request_id(), ..dismiss("d-2") };
    for _ in 0..2 {
        assert_eq!(test.resolve(once.clone()).await.unwrap().end(), DriftEnd::Dismissed);
    }
    let reused = v1::ResolveDriftRequest { device_id: "d-3".to_owned(), ..once };
    assert_eq!(test.resolve(reused).await.unwrap_err().reason(), "REQUEST_ID_REUSED");
    let dry_run = v1::ResolveDriftRequest { validate_only: true, ..dismiss("d-3") };
    assert_eq!(test.resolve(dry_run).await.unwrap().end(), DriftEnd::Dismissed);
    assert_eq!(test.drifted_devices().await, ["d-3", "d-4"]);
    assert_eq!(test.resolve(dismiss("d-2")).await.unwrap_err().code(), Code::NotFound);
    test.bed.clock.advance(Duration::from_secs(60));
    // An orphan has no Azure state to adopt.
    test.bed.enroll("e-1", HUB_1).await;
    test.reconcile("e-1").await.unwrap();
    assert_eq!(test.resolve(adopt("e-1")).await.unwrap_err().reason(), "DRIFT_STANDS");
    for bad in [adopt("no id"), v1::ResolveDriftRequest { how: 0, ..adopt("d-3") }] {
        assert_matches!(test.resolve(bad).await, Err(ApiError::Invalid(_)));
    }
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adopting_disabled_enrollment_disables_mapping() {
    let mut test = OperatorTest::start().await;
    let epoch = test.bed.enroll("d-1", HUB_1).await;
    test.bed.azure_api.set_registration("d-1", Ok(Some(ObservedRegistration::Disabled)));
    test.bed.azure_api.set_identity("d-1", Ok(ObservedIdentity::Enabled));
    assert_eq!(test.reconcile("d-1").await.unwrap().drift.unwrap().class(), DriftClass::Disabled);
    assert_eq!(test.resolve(adopt("d-1")).await.unwrap().epoch, epoch + 1);
    let mapping = test.bed.server.get("d-1").await.unwrap();
    assert_eq!((mapping.status(), mapping.hub.as_str()), (v1::MappingStatus::Disabled, HUB_1));
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn budget_shows_remaining_operations_and_backoff() {
    let mut test = OperatorTest::start().await;
    let budget = async |test: &mut OperatorTest, request: v1::GetBudgetRequest| {
        test.client.get_budget(request).await.unwrap().into_inner()
    };
    let all = budget(&mut test, v1::GetBudgetRequest::default()).await.budgets;
    assert_eq!(all.len(), 5);
    let by_scope = v1::GetBudgetRequest { scope: SCOPE.to_owned(), ..Default::default() };
    let fresh = budget(&mut test, by_scope.clone()).await.budgets.remove(0);
    assert_eq!((fresh.per_minute, fresh.share_percent, fresh.read_through_per_minute), (600, 60, 120));
    assert_eq!((fresh.left, fresh.closed_until), (10, None));
    test.add_pending_drift("d-1").await;
    assert_eq!(budget(&mut test, by_scope.clone()).await.budgets[0].left, 9);
    let throttled =
        AzureApiError::Throttled { problem: "busy".to_owned(), retry_after: Some(Duration::from_secs(30)) };
    test.bed.azure_api.set_registration("d-1", Err(throttled));
    test.reconcile("d-1").await.unwrap();
    let closed = budget(&mut test, by_scope).await.budgets.remove(0);
    let until = i64::try_from(test.bed.clock.now_ms() / 1_000 + 30).unwrap();
    assert_eq!((closed.left, closed.closed_until.unwrap().seconds), (0, until));
    let by_hub = v1::GetBudgetRequest { hub: HUB_1.to_owned(), ..Default::default() };
    let hub = budget(&mut test, by_hub).await.budgets.remove(0);
    assert_eq!((hub.per_minute, hub.read_through_per_minute), (3_000, 0));
    let page = v1::GetBudgetRequest { page_size: 4, ..Default::default() };
    let first = budget(&mut test, page.clone()).await;
    let rest = budget(&mut test, v1::GetBudgetRequest { page_token: first.next_page_token, ..page }).await;
    assert_eq!((first.budgets.len(), rest.budgets.len(), rest.next_page_token.as_str()), (4, 1, ""));
    for unknown in [
        v1::GetBudgetRequest { scope: "0ne00000009".to_owned(), ..Default::default() },
        v1::GetBudgetRequest { hub: "nowhere.azure-devices.net".to_owned(), ..Default::default() },
    ] {
        assert_eq!(test.client.get_budget(unknown).await.unwrap_err().code(), Code::NotFound);
    }
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_are_deducted_from_the_leaders_budget() {
    let mut test = OperatorTest::start().await;
    let grant = async |test: &mut OperatorTest, scope: &str, operations| {
        let request = v1::GrantOperationsRequest { scope: scope.to_owned(), operations };
        test.client.grant_operations(request).await.map(tonic::Response::into_inner)
    };
    let left = async |test: &mut OperatorTest| {
        let request = v1::GetBudgetRequest { scope: SCOPE.to_owned(), ..Default::default() };
        test.client.get_budget(request).await.unwrap().into_inner().budgets[0].left
    };
    // A new leader reserves its small initial budget for reports.
    let denied = grant(&mut test, SCOPE, 3).await.unwrap();
    assert_eq!((denied.operations, denied.retry_after.is_some()), (0, true));
    test.bed.clock.advance(Duration::from_secs(60));
    let before = left(&mut test).await;
    let granted = grant(&mut test, SCOPE, 20).await.unwrap();
    assert_eq!((granted.operations, granted.expires_after.unwrap().seconds), (5, 600));
    assert_eq!(left(&mut test).await, before - 5);
    let wait = Duration::try_from(granted.retry_after.unwrap()).unwrap();
    assert_eq!(wait, Duration::from_secs(1), "a tenth of 600 a minute");
    test.bed.clock.advance(wait);
    assert_eq!(grant(&mut test, SCOPE, 1).await.unwrap().operations, 1);
    assert_eq!(grant(&mut test, "0ne00000009", 1).await.unwrap_err().code(), Code::NotFound);
    for wrong in [0, 101] {
        assert_eq!(grant(&mut test, SCOPE, wrong).await.unwrap_err().code(), Code::InvalidArgument);
    }
    test.bed.stop().await;
}
