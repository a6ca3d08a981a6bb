//! Fencing: a new or deposed leader must not write to Azure.

use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_proto::v1::{DriftEnd, DriftResolution, ReportFinding};
use berth_tests::clock::START_MS;
use tonic::Code;
use tonic::transport::Channel;

use super::bed::{MockAzureBed, SCOPE, assigned, node_metric, reconcile_client};
use super::cluster::TestCluster;
use crate::{HUB_1, HUB_2, assignment};

/// Time that a new leader waits before its first write.
const FENCE_DELAY: Duration = Duration::from_millis(2_700);

async fn enforce(
    client: &mut ReconcileServiceClient<Channel>,
    id: &str,
) -> Result<v1::ResolveDriftResponse, ApiError> {
    let how = DriftResolution::Enforce as i32;
    let request = v1::ResolveDriftRequest { device_id: id.to_owned(), how, ..Default::default() };
    client.resolve_drift(request).await.map(tonic::Response::into_inner).map_err(ApiError::from)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_delays_azure_writes() {
    let mut bed = MockAzureBed::start().await;
    let mut client = reconcile_client(&bed.server.node);
    bed.enroll("d-1", HUB_1).await;
    let before = START_MS - 1;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, Some(before)))));
    let device = v1::ReconcileDeviceRequest { device_id: "d-1".to_owned(), ..Default::default() };
    let response = client.reconcile_device(device).await.unwrap().into_inner();
    assert_eq!(response.finding(), ReportFinding::Drift);
    for (elapsed, remaining) in
        [(Duration::ZERO, FENCE_DELAY), (FENCE_DELAY - Duration::from_millis(1), Duration::from_millis(1))]
    {
        bed.clock.advance(elapsed);
        let error = enforce(&mut client, "d-1").await.unwrap_err();
        assert_eq!((error.code(), error.reason()), (Code::Unavailable, "DEVICE_UNVERIFIED"), "{error:?}");
        assert_eq!(error.retry_after(), Some(remaining));
        assert_eq!(bed.azure_api.written(), 0);
    }
    bed.clock.advance(Duration::from_millis(1));
    for _ in 0..2 {
        assert_eq!(enforce(&mut client, "d-1").await.unwrap().end(), DriftEnd::Enforced);
        assert_eq!(bed.azure_api.written(), 1, "one write per epoch");
    }
    bed.stop().await;
}

/// The leader is replaced between reading an enrollment and writing it.
#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_does_not_write() {
    let cluster = TestCluster::start().await;
    cluster.set_up().await;
    cluster.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, None))));
    let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment("d-1", HUB_1) };
    let assign = v1::AssignRequest { assignment: Some(row), ..v1::AssignRequest::default() };
    let (leader, enforcing) = 'leader: loop {
        let leader = cluster.leader().await;
        let mut devices = DeviceServiceClient::new(leader.channel());
        let mut client = reconcile_client(leader);
        let device = v1::ReconcileDeviceRequest { device_id: "d-1".to_owned(), ..Default::default() };
        if devices.assign(assign.clone()).await.is_err() || client.reconcile_device(device).await.is_err() {
            continue;
        }
        // Retry until the fence delay has passed.
        loop {
            let queries = cluster.azure_api.registration_queries();
            cluster.azure_api.hold_writes();
            let mut client = client.clone();
            let mut enforcing = tokio::spawn(async move { enforce(&mut client, "d-1").await });
            tokio::select! {
                () = cluster.azure_api.wait_for_write() => break 'leader (leader, enforcing),
                result = &mut enforcing => match result.unwrap() {
                    Err(ApiError::Unverified { .. } | ApiError::BudgetSpent { .. }) => {
                        assert!(cluster.azure_api.registration_queries() >= queries);
                        tokio::time::sleep(Duration::from_millis(300)).await;
                    }
                    _ => continue 'leader,
                },
            }
        }
    };
    cluster.transfer(leader, None).await;
    cluster.azure_api.release_writes();
    let error = enforcing.await.unwrap().unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error:?}");
    assert_eq!(cluster.azure_api.written(), 0);
    let line = "berth_azure_calls_total{operation=\"put enrollment\",outcome=\"fenced\"}";
    assert_eq!(node_metric(leader, line).await, 1);
    cluster.stop().await;
}
