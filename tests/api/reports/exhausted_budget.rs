//! Reports while the DPS budget is exhausted.

use std::time::{Duration, Instant};

use berth_core::reconcile::ObservedIdentity;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_proto::v1::{HubObservation, NodeRole, ReportFinding};
use berth_reconcile::AzureApiError;
use berth_tests::node::RunningNode;
use berth_tests::process::eventually;

use super::bed::{MockAzureBed, SCOPE, assigned, hub_of, lookup_client, node_metric, request, topology};
use super::cluster::TestCluster;
use crate::{HUB_1, HUB_2, apply, assignment};

/// Time for which a follower caches that the leader's budget is exhausted.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Ten operations per minute. The first leader can run one query and must then wait several seconds.
fn small_budget() -> v1::ApplyRequest {
    let mut desired = topology();
    desired.scopes[0].budget_percent = Some(1);
    apply(desired)
}

#[tokio::test(flavor = "multi_thread")]
async fn joined_and_cached_reports_need_no_budget() {
    let mut bed = MockAzureBed::start().await;
    bed.server.topology.apply(small_budget()).await.unwrap();
    let (first, second) = (bed.enroll("d-1", HUB_1).await, bed.enroll("d-2", HUB_1).await);
    for id in ["d-1", "d-2"] {
        bed.azure_api.set_registration(id, Ok(Some(assigned(id, HUB_1, None))));
        bed.azure_api.set_identity(id, Ok(ObservedIdentity::Enabled));
    }
    bed.azure_api.hold();
    let report = |bed: &MockAzureBed| {
        let (mut lookups, request) = (bed.server.lookups.clone(), bed.request("d-1", HUB_1, first));
        tokio::spawn(async move { lookups.report(request).await.unwrap().into_inner() })
    };
    let initiator = report(&bed);
    bed.azure_api.wait_for_calls(1).await;
    let joiner = report(&bed);
    bed.wait_for_metric("berth_reconcile_flights_joined_total", 1).await;
    // This device would need a new query, so its report returns unverified immediately.
    let exhausted = bed.report("d-2", HUB_1, second, HubObservation::NotFound).await.unwrap();
    assert_eq!((exhausted.finding(), hub_of(&exhausted)), (ReportFinding::NotVerified, HUB_1));
    assert!(exhausted.problem.contains("budget") && exhausted.retry_after.is_some(), "{exhausted:?}");
    let line = "berth_azure_calls_total{operation=\"get registration\",outcome=\"over_budget\"}";
    assert_eq!(bed.metric(line).await, 1);
    bed.azure_api.release();
    for report in [initiator, joiner] {
        assert_eq!(report.await.unwrap().finding(), ReportFinding::Confirmed);
    }
    let again = bed.report("d-1", HUB_1, first, HubObservation::NotFound).await.unwrap();
    assert_eq!(again.finding(), ReportFinding::Confirmed, "{again:?}");
    assert_eq!(bed.azure_api.registration_queries(), 1);
    bed.stop().await;
}

/// Sends a report, retrying during elections.
async fn report(node: &RunningNode, id: &str, epoch: u64) -> v1::ReportResponse {
    report_at(node, id, HUB_1, epoch).await
}

async fn report_at(node: &RunningNode, id: &str, hub: &str, epoch: u64) -> v1::ReportResponse {
    loop {
        let mut lookups = lookup_client(node);
        match lookups.report(request(id, hub, epoch, HubObservation::NotFound)).await {
            Ok(response) => return response.into_inner(),
            Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
        }
    }
}

/// Applies the topology and assigns the devices. Returns their epochs.
async fn set_up(cluster: &TestCluster, topology: v1::ApplyRequest, ids: &[&str]) -> Vec<u64> {
    set_up_at(cluster, topology, HUB_1, ids).await
}

async fn set_up_at(cluster: &TestCluster, topology: v1::ApplyRequest, hub: &str, ids: &[&str]) -> Vec<u64> {
    'again: loop {
        let channel = cluster.leader().await.channel();
        let mut topologies = TopologyServiceClient::new(channel.clone());
        let mut devices = DeviceServiceClient::new(channel);
        if topologies.apply(topology.clone()).await.is_err() {
            continue;
        }
        let mut epochs = Vec::new();
        for id in ids {
            let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment(id, hub) };
            let assign = v1::AssignRequest { assignment: Some(row), ..v1::AssignRequest::default() };
            match devices.assign(assign).await {
                Ok(written) => epochs.push(written.into_inner().epoch),
                Err(_) => continue 'again,
            }
        }
        return epochs;
    }
}

/// Returns `false` if an election or a stall invalidated the attempt.
async fn check_follower_cache() -> bool {
    const IDS: [&str; 4] = ["d-1", "d-2", "d-3", "d-4"];
    let cluster = TestCluster::start().await;
    let epochs = set_up(&cluster, small_budget(), &IDS).await;
    for id in IDS {
        cluster.azure_api.set_registration(id, Ok(Some(assigned(id, HUB_1, None))));
        cluster.azure_api.set_identity(id, Ok(ObservedIdentity::Missing));
    }
    let leader = cluster.leader().await;
    let term = leader.raft().status().term;
    let mut others = cluster.nodes.iter().filter(|node| node.raft().id() != leader.raft().id());
    let (node, successor) = (others.next().unwrap(), others.next().unwrap());
    // If the first election failed, the budget started empty.
    while report(leader, IDS[0], epochs[0]).await.finding() == ReportFinding::NotVerified {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let verified = report(node, IDS[0], epochs[0]).await;
    let start = Instant::now();
    let exhausted = report(node, IDS[1], epochs[1]).await;
    let from_follower = report(node, IDS[2], epochs[2]).await;
    let is_quick = start.elapsed() < CACHE_TTL;
    let counted = node_metric(node, "berth_reconcile_answered_for_leader_total").await;
    // The follower still forwards one report in 16, and the leader has a cached result for this device.
    let mut forwarded = false;
    for _ in 0..16 {
        forwarded |= report(node, IDS[0], epochs[0]).await.finding() == ReportFinding::Negative;
    }
    let is_undisturbed = is_quick && leader.raft().is_leader() && leader.raft().status().term == term;
    if is_undisturbed {
        assert_eq!((verified.finding(), role(&verified)), (ReportFinding::Negative, NodeRole::Leader));
        assert_eq!((exhausted.finding(), role(&exhausted)), (ReportFinding::NotVerified, NodeRole::Leader));
        assert_eq!(
            (from_follower.finding(), role(&from_follower)),
            (ReportFinding::NotVerified, NodeRole::Follower)
        );
        assert_eq!(
            (hub_of(&from_follower), from_follower.problem == exhausted.problem, counted),
            (HUB_1, true, 1)
        );
        let wait = |response: &v1::ReportResponse| {
            let wait = response.retry_after.unwrap();
            (wait.seconds, wait.nanos)
        };
        assert!(wait(&from_follower) < wait(&exhausted), "{from_follower:?} after {exhausted:?}");
        assert!(forwarded);
        // The follower asks the new leader, whose budget starts empty.
        cluster.transfer(leader, Some(successor)).await;
        let after_transfer = report(node, IDS[3], epochs[3]).await;
        if successor.raft().is_leader() {
            assert_eq!(
                (after_transfer.finding(), role(&after_transfer)),
                (ReportFinding::NotVerified, NodeRole::Leader)
            );
        }
    }
    cluster.stop().await;
    is_undisturbed
}

fn role(response: &v1::ReportResponse) -> NodeRole {
    response.header.as_ref().unwrap().role()
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_caches_exhausted_budget_until_leader_changes() {
    for _ in 0..5 {
        if check_follower_cache().await {
            return;
        }
    }
    panic!("an election or a stall disturbed all five attempts");
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_forwards_the_report_of_another_stamp() {
    const IDS: [&str; 3] = ["d-1", "d-2", "d-3"];
    let cluster = TestCluster::start().await;
    let epochs = set_up(&cluster, small_budget(), &IDS).await;
    let other_epoch = set_up_at(&cluster, small_budget(), HUB_2, &["other"]).await[0];
    let leader = cluster.leader().await;
    let follower = cluster.nodes.iter().find(|node| node.raft().id() != leader.raft().id()).unwrap();
    let refused_by_follower = eventually(|| async {
        for (id, epoch) in IDS.iter().zip(&epochs) {
            if role(&report(follower, id, *epoch).await) == NodeRole::Follower {
                return Some(());
            }
        }
        None
    });
    refused_by_follower.await.unwrap();
    let response = report_at(follower, "other", HUB_2, other_epoch).await;
    assert_eq!(role(&response), NodeRole::Leader, "{response:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_waits_for_budget_and_keeps_back_off() {
    let mut cluster = TestCluster::start().await;
    let epochs = set_up(&cluster, apply(topology()), &["d-1", "d-2"]).await;
    cluster.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
    cluster.azure_api.set_identity("d-1", Ok(ObservedIdentity::Enabled));
    let retry_after = Some(Duration::from_secs(600));
    cluster
        .azure_api
        .set_registration("d-2", Err(AzureApiError::Throttled { problem: String::new(), retry_after }));

    let second = cluster.transfer(cluster.leader().await, None).await;
    let first_report = report(second, "d-1", epochs[0]).await;
    assert!(!first_report.problem.contains("budget"), "{first_report:?}");
    let is_backing_off = async |node: &RunningNode| {
        let response = report(node, "d-2", epochs[1]).await;
        response.retry_after.filter(|wait| wait.seconds > 400)
    };
    eventually(|| is_backing_off(second)).await.unwrap();
    let queries = cluster.azure_api.registration_queries();

    let third = cluster.transfer(second, None).await;
    eventually(|| is_backing_off(third)).await.unwrap();
    let leader = cluster.leader_index().await;
    cluster.running.nodes.remove(leader).halt().await;
    let fourth = cluster.leader().await;
    eventually(|| is_backing_off(fourth)).await.unwrap();
    assert_eq!(cluster.azure_api.registration_queries(), queries);
    cluster.stop().await;
}
