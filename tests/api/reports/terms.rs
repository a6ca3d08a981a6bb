//! Reconciliation across leader changes.

use std::assert_matches;

use berth_core::reconcile::ObservedIdentity;
use berth_proto::convert::Consistency;
use berth_proto::v1;
use berth_proto::v1::{HubObservation, ReportFinding};
use berth_tests::node::RunningNode;

use super::bed::{assigned, lookup_client, node_metric, request};
use super::cluster::TestCluster;
use super::read_through::lookup_request;
use crate::{HUB_1, HUB_2};

/// Returns the device's hub and epoch, retrying during elections.
async fn look_up(cluster: &TestCluster, device: &str) -> (String, u64) {
    loop {
        let mut lookups = lookup_client(cluster.leader().await);
        match lookups.lookup(lookup_request(device, Consistency::Linearizable)).await {
            Ok(response) => match response.into_inner().result {
                Some(v1::lookup_response::Result::Found(found)) => return (found.hub, found.epoch),
                other => panic!("{other:?}"),
            },
            // An election is under way.
            Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
        }
    }
}

/// A node ignores the result of a query from an earlier term, even if it is the leader again.
#[tokio::test(flavor = "multi_thread")]
async fn query_result_from_earlier_term_is_dropped() {
    for reelected in [false, true] {
        let cluster = TestCluster::start().await;
        cluster.set_up().await;
        cluster.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
        let (hub, epoch) = look_up(&cluster, "d-1").await;
        assert_eq!(hub, HUB_1);
        // The mapping came from DPS, so a new DPS result would normally replace it immediately.
        cluster.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, None))));
        cluster.azure_api.hold();
        let first = cluster.leader().await;
        let mut lookups = lookup_client(first);
        let calls = cluster.azure_api.calls();
        let message = request("d-1", HUB_1, epoch, HubObservation::NotFound);
        let report = tokio::spawn(async move { lookups.report(message).await });
        cluster.azure_api.wait_for_calls(calls + 1).await;
        let other = cluster.transfer(first, None).await;
        if reelected {
            cluster.transfer(other, Some(first)).await;
        }
        cluster.azure_api.release();
        match report.await.unwrap() {
            // The report timed out, or its result was dropped.
            Ok(response) => assert_matches!(
                response.get_ref().finding(),
                ReportFinding::Stale | ReportFinding::NotVerified,
                "{response:?}"
            ),
            // The node is no longer the leader.
            Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
        }
        let calls = cluster.azure_api.calls();
        assert_eq!(look_up(&cluster, "d-1").await, (HUB_1.to_owned(), epoch), "re-elected: {reelected}");
        assert_eq!(cluster.azure_api.calls(), calls);
        // A report in the new term starts a new query.
        loop {
            let mut lookups = lookup_client(cluster.leader().await);
            match lookups.report(request("d-1", HUB_1, epoch, HubObservation::NotFound)).await {
                Ok(response) if response.get_ref().finding() == ReportFinding::NotVerified => {}
                Ok(response) => {
                    assert_eq!(response.into_inner().finding(), ReportFinding::Changed);
                    break;
                }
                Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
            }
        }
        assert_eq!(look_up(&cluster, "d-1").await, (HUB_2.to_owned(), epoch + 1));
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_exports_drift_metrics() {
    let cluster = TestCluster::start().await;
    cluster.set_up().await;
    cluster.azure_api.set_registration("far", Ok(Some(assigned("far", "stranger.example", None))));
    let line = "berth_reconcile_drift{class=\"HUB_UNKNOWN\"}";
    let first = loop {
        let leader = cluster.leader().await;
        let mut lookups = lookup_client(leader);
        let status = lookups.lookup(lookup_request("far", Consistency::Linearizable)).await.unwrap_err();
        if status.code() == tonic::Code::FailedPrecondition && node_metric(leader, line).await == 1 {
            break leader;
        }
    };
    cluster.transfer(first, None).await;
    for node in &cluster.nodes {
        assert_eq!(node_metric(node, line).await, 0);
    }
    cluster.stop().await;
}

/// A new term discards cached results and stops verifications in progress.
#[tokio::test(flavor = "multi_thread")]
async fn reelected_leader_starts_with_empty_state() {
    let cluster = TestCluster::start().await;
    cluster.set_up().await;
    cluster.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    cluster.azure_api.set_identity("d-1", Ok(ObservedIdentity::Missing));
    let (_, epoch) = look_up(&cluster, "d-1").await;
    let make_request = |epoch| request("d-1", HUB_1, epoch, HubObservation::NotFound);
    // Reports the device until the leader finds its identity missing.
    let find_missing = async |leader: &RunningNode, epoch| {
        let mut lookups = lookup_client(leader);
        loop {
            match lookups.report(make_request(epoch)).await {
                Ok(response) if response.get_ref().finding() == ReportFinding::Negative => return,
                Ok(response) => assert_matches!(
                    response.get_ref().finding(),
                    ReportFinding::Stale | ReportFinding::NotVerified,
                    "{response:?}"
                ),
                Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
            }
        }
    };
    let first = cluster.leader().await;
    find_missing(first, epoch).await;
    let other = cluster.transfer(first, None).await;
    cluster.transfer(other, Some(first)).await;
    let calls = cluster.azure_api.calls();
    find_missing(first, epoch).await;
    assert!(cluster.azure_api.calls() >= calls + 2, "DPS and the hub must be queried again");
    // DPS confirms the hub, so the next step would be a hub query.
    cluster.azure_api.set_registration("d-2", Ok(Some(assigned("d-2", HUB_1, None))));
    cluster.azure_api.set_identity("d-2", Ok(ObservedIdentity::Missing));
    let (_, epoch) = look_up(&cluster, "d-2").await;
    let calls = cluster.azure_api.calls();
    cluster.azure_api.hold();
    let leader = cluster.leader().await;
    let mut lookups = lookup_client(leader);
    let message = request("d-2", HUB_1, epoch, HubObservation::NotFound);
    let report = tokio::spawn(async move { lookups.report(message).await });
    cluster.azure_api.wait_for_calls(calls + 1).await;
    cluster.transfer(leader, None).await;
    cluster.azure_api.release();
    drop(report.await.unwrap());
    assert_eq!(cluster.azure_api.calls(), calls + 1, "a deposed leader must not query the hub");
    cluster.stop().await;
}
