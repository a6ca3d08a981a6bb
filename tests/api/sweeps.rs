//! Sweeps over mock listings: verification, repair, cancellation and incomplete listings.

use std::time::Duration;

use berth_consensus::raft::Clock as _;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::{Assign, Command, EvidenceSource, Origin, Precondition, Proposal, Status};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_proto::v1::{DriftClass, SweepState};
use tonic::Code;
use tonic::transport::Channel;

use crate::reports::bed::{MockAzureBed, SCOPE, assigned};
use crate::reports::cluster::TestCluster;
use crate::{HUB_1, HUB_2, HUB_3, assignment};

struct SweepTest {
    bed: MockAzureBed,
    client: ReconcileServiceClient<Channel>,
}

impl SweepTest {
    async fn start() -> Self {
        let bed = MockAzureBed::start().await;
        Self { client: ReconcileServiceClient::new(bed.server.node.channel()), bed }
    }

    async fn start_sweep(
        &mut self,
        request: v1::StartSweepRequest,
    ) -> Result<v1::StartSweepResponse, ApiError> {
        self.client.start_sweep(request).await.map(tonic::Response::into_inner).map_err(ApiError::from)
    }

    async fn last_sweep(&mut self) -> Option<v1::Sweep> {
        self.client.get_sweep(v1::GetSweepRequest {}).await.unwrap().into_inner().sweep
    }

    async fn sweep(&mut self) -> v1::Sweep {
        self.start_sweep(v1::StartSweepRequest::default()).await.unwrap();
        self.wait_for_sweep().await
    }

    async fn wait_for_sweep(&mut self) -> v1::Sweep {
        loop {
            let sweep = self.last_sweep().await.unwrap();
            if sweep.state() != SweepState::Running {
                return sweep;
            }
            tokio::task::yield_now().await;
        }
    }

    async fn drift(&mut self) -> Vec<(String, DriftClass)> {
        let page = self.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().into_inner();
        page.drifts.iter().map(|drift| (drift.device_id.clone(), drift.class())).collect()
    }

    /// Adds a device on which the directory, DPS and the hub agree.
    async fn add_consistent(&mut self, id: &str, hub: &str) -> u64 {
        let azure_api = &self.bed.azure_api;
        azure_api.enroll(id, id, false);
        azure_api.list(hub, id, true);
        azure_api.set_registration(id, Ok(Some(assigned(id, hub, None))));
        azure_api.set_identity(id, Ok(ObservedIdentity::Enabled));
        self.bed.enroll(id, hub).await
    }

    /// Adds an `Enrolling` mapping, as the allocation hook does.
    async fn add_placement(&self, id: &str, hub: &str) {
        let assign = Assign {
            device: id.parse().unwrap(),
            hub: Some(hub.parse().unwrap()),
            status: Some(Status::Enrolling),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(SCOPE.parse().unwrap()),
            registration: None,
            precondition: Precondition::Absent,
            origin: Origin::Placed,
            evidence: EvidenceSource::Hook,
        };
        let proposal = Proposal {
            request_id: None,
            payload_hash: 0,
            actor: String::new(),
            reason: String::new(),
            command: Command::Assign(assign),
        };
        self.bed.server.node.directory().propose(proposal).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consistent_listings_need_no_device_queries() {
    let mut test = SweepTest::start().await;
    assert_eq!(test.last_sweep().await, None);
    for n in 1..=5 {
        test.add_consistent(&format!("d-{n}"), if n % 2 == 0 { HUB_1 } else { HUB_2 }).await;
    }
    let registered = assigned("g-1", HUB_1, None);
    test.bed.azure_api.group("g", "g-1", registered);
    test.bed.azure_api.list(HUB_1, "g-1", true);
    test.bed.enroll("g-1", HUB_1).await;
    let before = test.bed.azure_api.calls();
    let sweep = test.sweep().await;
    assert_eq!(
        (sweep.state(), sweep.verified, sweep.rows),
        (SweepState::Completed, 0, 5 + 1 + 1 + 6),
        "{sweep:?}"
    );
    // Pages: 3 of enrollments, 1 of groups, 1 of group registrations, and 2 + 2 + 1 of hub identities.
    assert_eq!((sweep.pages, test.bed.azure_api.calls() - before), (10, 10));
    assert!(test.drift().await.is_empty());
    test.bed.clock.advance(Duration::from_secs(60));
    assert_eq!(test.bed.metric("berth_reconcile_sweep_age_seconds{of=\"all\"}").await, 60);
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_adopts_device_with_different_registration_id() {
    let mut test = SweepTest::start().await;
    let azure_api = test.bed.azure_api.clone();
    azure_api.enroll("reg-1", "Device#1", false);
    azure_api.list(HUB_2, "Device#1", true);
    azure_api.set_registration("reg-1", Ok(Some(assigned("Device#1", HUB_2, None))));
    // Only the hub lists these two, and their IDs are not valid registration IDs. The second was deleted
    // after the listing.
    azure_api.list(HUB_1, "alien#1", true);
    azure_api.set_identity("alien#1", Ok(ObservedIdentity::Disabled));
    azure_api.list(HUB_1, "gone#1", true);
    azure_api.set_identity("gone#1", Ok(ObservedIdentity::Missing));
    let sweep = test.sweep().await;
    assert_eq!((sweep.adopted, sweep.state()), (1, SweepState::Completed), "{sweep:?}");
    let mapping = test.bed.server.get("Device#1").await.unwrap();
    assert_eq!((mapping.hub.as_str(), mapping.registration_id.as_str()), (HUB_2, "reg-1"));
    assert_eq!(test.drift().await, [("alien#1".to_owned(), DriftClass::Orphan)]);
    // The next sweep changes nothing.
    let again = test.sweep().await;
    assert_eq!((again.adopted, again.repaired), (0, 0));
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secondary_drift_outlives_a_confirmed_mapping() {
    let mut test = SweepTest::start().await;
    let epoch = test.add_consistent("d-1", HUB_1).await;
    test.add_consistent("d-2", HUB_1).await;
    let azure_api = test.bed.azure_api.clone();
    azure_api.list(HUB_3, "d-1", true);
    azure_api.set_enrollment("d-2", ObservedRegistration::Disabled);
    azure_api.enroll("d-2", "d-2", true);
    let sweep = test.sweep().await;
    assert_eq!(sweep.found.iter().map(|found| found.count).sum::<u64>(), 2, "{sweep:?}");
    let both = [("d-1".to_owned(), DriftClass::Duplicate), ("d-2".to_owned(), DriftClass::Disabled)];
    assert_eq!(test.drift().await, both);
    // A report confirms the mapped hub but clears neither drift.
    test.bed.clock.advance(Duration::from_secs(10));
    for id in ["d-1", "d-2"] {
        let epoch = test.bed.server.get(id).await.unwrap().epoch;
        let response = test.bed.report(id, HUB_1, epoch, v1::HubObservation::NotFound).await.unwrap();
        assert_eq!(response.finding(), v1::ReportFinding::Confirmed);
    }
    assert_eq!(test.drift().await, both);
    // `ReconcileDevice` shows the duplicate, and clears it once the identity is deleted.
    let request = |id: &str| v1::ReconcileDeviceRequest { device_id: id.to_owned(), ..Default::default() };
    let response = test.client.reconcile_device(request("d-1")).await.unwrap().into_inner();
    assert_eq!((response.finding(), response.others.len()), (v1::ReportFinding::Confirmed, 1));
    let other = &response.others[0];
    assert_eq!((other.class(), other.theirs.as_ref().unwrap().hub.as_str()), (DriftClass::Duplicate, HUB_3));
    let adopt = v1::ResolveDriftRequest {
        device_id: "d-2".to_owned(),
        how: v1::DriftResolution::Adopt as i32,
        ..Default::default()
    };
    test.client.resolve_drift(adopt).await.unwrap();
    assert_eq!(test.bed.server.get("d-2").await.unwrap().status(), v1::MappingStatus::Disabled);
    azure_api.set_identity("d-1", Ok(ObservedIdentity::Missing));
    let response = test.client.reconcile_device(request("d-1")).await.unwrap().into_inner();
    assert!(response.others.is_empty(), "{response:?}");
    assert_eq!(test.drift().await, [("d-1".to_owned(), DriftClass::Missing)]);
    assert_eq!(test.bed.server.get("d-1").await.unwrap().epoch, epoch);
    test.bed.stop().await;
}

/// Azure's documented way to revoke a device is to disable both its enrollment and its identity.
#[tokio::test(flavor = "multi_thread")]
async fn sweep_disables_revoked_device() {
    let mut test = SweepTest::start().await;
    let azure_api = test.bed.azure_api.clone();
    azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    azure_api.set_enrollment("d-1", ObservedRegistration::Disabled);
    azure_api.enroll("d-1", "d-1", true);
    azure_api.list(HUB_1, "d-1", false);
    azure_api.set_identity("d-1", Ok(ObservedIdentity::Disabled));
    test.bed.enroll("d-1", HUB_1).await;
    let sweep = test.sweep().await;
    assert_eq!(sweep.repaired, 1, "{sweep:?}");
    assert_eq!(test.bed.server.get("d-1").await.unwrap().status(), v1::MappingStatus::Disabled);
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_placement_is_released_after_a_day() {
    let mut test = SweepTest::start().await;
    for id in ["late-1", "arrived-1", "enrolled-1"] {
        test.add_placement(id, HUB_1).await;
    }
    test.bed.azure_api.set_registration("arrived-1", Ok(Some(assigned("arrived-1", HUB_1, None))));
    test.bed.azure_api.set_identity("arrived-1", Ok(ObservedIdentity::Enabled));
    test.bed.azure_api.set_enrollment("enrolled-1", ObservedRegistration::Unassigned);
    test.bed.clock.advance(Duration::from_secs(23 * 3_600));
    let early = test.sweep().await;
    assert_eq!((early.released, early.verified), (0, 0), "{early:?}");
    test.bed.clock.advance(Duration::from_secs(2 * 3_600));
    let due = test.sweep().await;
    assert_eq!((due.released, due.repaired), (2, 1), "{due:?}");
    for id in ["late-1", "enrolled-1"] {
        assert_eq!(test.bed.server.get(id).await.unwrap_err().code(), Code::NotFound);
    }
    assert_eq!(test.bed.server.get("arrived-1").await.unwrap().status(), v1::MappingStatus::Assigned);
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unscoped_devices_are_compared_with_their_hub() {
    let mut test = SweepTest::start().await;
    for id in ["unscoped-1", "unscoped-2", "unscoped-3"] {
        test.bed.server.assign(id, HUB_1).await;
    }
    let azure_api = test.bed.azure_api.clone();
    azure_api.list(HUB_1, "unscoped-1", true);
    azure_api.list(HUB_1, "unscoped-2", false);
    azure_api.set_identity("unscoped-2", Ok(ObservedIdentity::Disabled));
    azure_api.set_identity("unscoped-3", Ok(ObservedIdentity::Missing));
    test.sweep().await;
    let both =
        [("unscoped-2".to_owned(), DriftClass::Disabled), ("unscoped-3".to_owned(), DriftClass::Missing)];
    assert_eq!(test.drift().await, both);
    let adopt = v1::ResolveDriftRequest {
        device_id: "unscoped-2".to_owned(),
        how: v1::DriftResolution::Adopt as i32,
        ..Default::default()
    };
    test.client.resolve_drift(adopt).await.unwrap();
    assert_eq!(test.bed.server.get("unscoped-2").await.unwrap().status(), v1::MappingStatus::Disabled);
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_and_invalid_sweeps_are_rejected() {
    let mut test = SweepTest::start().await;
    test.add_consistent("d-1", HUB_1).await;
    test.bed.azure_api.hold();
    let id =
        uuid::Builder::from_unix_timestamp_millis(test.bed.clock.now_ms(), &[7; 10]).into_uuid().to_string();
    let request = v1::StartSweepRequest { request_id: id, scope: SCOPE.to_owned(), ..Default::default() };
    let first = test.start_sweep(request.clone()).await.unwrap().sweep.unwrap();
    test.bed.azure_api.wait_for_calls(1).await;
    let busy = test.start_sweep(v1::StartSweepRequest::default()).await.unwrap_err();
    assert_eq!((busy.code(), busy.reason()), (Code::FailedPrecondition, "SWEEP_RUNNING"));
    let repeated = test.start_sweep(request.clone()).await.unwrap().sweep.unwrap();
    assert_eq!((repeated.number, repeated.state()), (first.number, SweepState::Running));
    assert!(repeated.left.is_some());
    test.bed.azure_api.release();
    while test.last_sweep().await.unwrap().state() == SweepState::Running {
        tokio::task::yield_now().await;
    }
    assert_eq!(test.last_sweep().await.unwrap().scope, SCOPE);
    // A repeat starts nothing, even after another sweep.
    test.start_sweep(v1::StartSweepRequest::default()).await.unwrap();
    assert_eq!(test.start_sweep(request).await.unwrap().sweep.unwrap().number, first.number);
    let invalid = [
        (v1::StartSweepRequest { scope: "0ne00000009".to_owned(), ..Default::default() }, Code::NotFound),
        (v1::StartSweepRequest { hub: "nowhere.example".to_owned(), ..Default::default() }, Code::NotFound),
        (
            v1::StartSweepRequest { hub: HUB_1.to_owned(), scope: SCOPE.to_owned(), ..Default::default() },
            Code::InvalidArgument,
        ),
        (v1::StartSweepRequest { request_id: "x".to_owned(), ..Default::default() }, Code::InvalidArgument),
    ];
    for (request, code) in invalid {
        assert_eq!(test.start_sweep(request.clone()).await.unwrap_err().code(), code, "{request:?}");
    }
    let plan = v1::StartSweepRequest { validate_only: true, hub: HUB_2.to_owned(), ..Default::default() };
    let plan = test.start_sweep(plan).await.unwrap();
    assert_eq!((plan.plan.len(), plan.calls, plan.sweep), (1, 1, None));
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_sweep_stops_and_next_sweep_completes() {
    let mut test = SweepTest::start().await;
    let cancel = async |test: &mut SweepTest, number: u64| {
        let request = v1::CancelSweepRequest { number, ..Default::default() };
        test.client.cancel_sweep(request).await.unwrap().into_inner().sweep
    };
    assert_eq!(cancel(&mut test, 0).await, None);
    for n in 1..=5 {
        test.add_consistent(&format!("d-{n}"), HUB_1).await;
    }
    // Cancelling another sweep number has no effect. Cancelling the running sweep stops further queries.
    for (number, end, queries) in [(7, SweepState::Completed, 9), (2, SweepState::Cancelled, 1)] {
        let before = test.bed.azure_api.calls();
        test.bed.azure_api.hold();
        let started = test.start_sweep(v1::StartSweepRequest::default()).await.unwrap().sweep.unwrap();
        test.bed.azure_api.wait_for_calls(before + 1).await;
        let response = cancel(&mut test, number).await.unwrap();
        assert_eq!(
            (response.number, response.state()),
            (started.number, SweepState::Running),
            "cancellation is asynchronous"
        );
        test.bed.azure_api.release();
        let ended = test.wait_for_sweep().await;
        assert_eq!((ended.state(), ended.problems.len()), (end, 0), "{ended:?}");
        assert!(ended.ended.is_some() && ended.left.is_none());
        assert_eq!(test.bed.azure_api.calls() - before, queries, "{ended:?}");
    }
    let ended = test.last_sweep().await.unwrap();
    // Cancelling a finished sweep has no effect.
    assert_eq!(cancel(&mut test, 0).await, Some(ended));
    let next = test.sweep().await;
    assert_eq!((next.state(), next.number), (SweepState::Completed, 3), "{next:?}");
    let long = v1::CancelSweepRequest { reason: "x".repeat(257), ..Default::default() };
    assert_eq!(test.client.cancel_sweep(long).await.unwrap_err().code(), Code::InvalidArgument);
    test.bed.stop().await;
}

/// Adds devices to the first hub, whose listing omits `omitted` of them. Direct queries return `identity`.
async fn add_partly_listed(test: &mut SweepTest, listed: usize, omitted: usize, identity: &ObservedIdentity) {
    for n in 0..listed + omitted {
        let id = format!("d-{n:03}");
        test.bed.server.assign(&id, HUB_1).await;
        if n < listed {
            test.bed.azure_api.list(HUB_1, &id, true);
        }
        test.bed.azure_api.set_identity(&id, Ok(*identity));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hub_listing_contradicted_by_sample_is_distrusted() {
    let mut test = SweepTest::start().await;
    add_partly_listed(&mut test, 40, 101, &ObservedIdentity::Enabled).await;
    let sweep = test.sweep().await;
    assert_eq!((sweep.state(), sweep.distrusted_listings), (SweepState::Incomplete, 1), "{sweep:?}");
    assert_eq!((sweep.verified, sweep.found.len()), (0, 0), "omitted devices must be skipped: {sweep:?}");
    let problem = format!(
        "hub `{HUB_1}` could not be compared: its listing lacks 101 of 141 devices, and 32 of 32 sampled devices exist"
    );
    assert_eq!(sweep.problems, [problem]);
    let line = format!("berth_azure_listings_distrusted_total{{place=\"{HUB_1}\"}}");
    assert_eq!(test.bed.metric(&line).await, 1);
    // The listings of other hubs are still trusted.
    test.bed.server.assign("e-1", HUB_2).await;
    test.bed.azure_api.set_identity("e-1", Ok(ObservedIdentity::Missing));
    let again = test.sweep().await;
    assert_eq!((again.verified, again.distrusted_listings), (1, 1), "{again:?}");
    assert_eq!(test.drift().await, [("e-1".to_owned(), DriftClass::Missing)]);
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmed_or_small_listing_gap_is_trusted() {
    let mut test = SweepTest::start().await;
    add_partly_listed(&mut test, 40, 101, &ObservedIdentity::Missing).await;
    let sweep = test.sweep().await;
    assert_eq!((sweep.state(), sweep.distrusted_listings), (SweepState::Completed, 0), "{sweep:?}");
    assert_eq!(
        (sweep.verified, sweep.found[0].count),
        (101, 101),
        "all omitted devices are missing: {sweep:?}"
    );
    test.bed.stop().await;
    let mut test = SweepTest::start().await;
    add_partly_listed(&mut test, 0, 100, &ObservedIdentity::Enabled).await;
    let sweep = test.sweep().await;
    assert_eq!((sweep.state(), sweep.distrusted_listings), (SweepState::Completed, 0), "{sweep:?}");
    assert_eq!((sweep.verified, sweep.found.len()), (100, 0), "each omitted device is verified: {sweep:?}");
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dps_listing_contradicted_by_sample_is_distrusted() {
    let mut test = SweepTest::start().await;
    for n in 0..120 {
        let id = format!("d-{n:03}");
        test.add_consistent(&id, HUB_1).await;
    }
    test.bed.azure_api.clear_enrollments();
    let sweep = test.sweep().await;
    assert_eq!((sweep.state(), sweep.distrusted_listings, sweep.verified), (SweepState::Incomplete, 1, 0));
    let problem = "its listing lacks 120 of 120 devices, and 32 of 32 sampled devices exist";
    assert!(sweep.problems[0].contains(problem) && sweep.problems[0].contains(SCOPE), "{sweep:?}");
    test.bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_change_interrupts_sweep() {
    TestCluster::start().await.check_transfer_during_sweep(assignment("d-1", HUB_1)).await;
}
