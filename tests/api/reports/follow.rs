//! `Follow`, and the checks that keep its answers fresh.

use std::assert_matches;
use std::time::Duration;

use berth_consensus::raft::Clock as _;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_proto::v1::HubObservation::{self, NotFound, Offline, Unspecified};
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::follow_service_client::FollowServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::{self, FollowRequest, FollowResponse};
use berth_tests::node::RunningNode;
use berth_tests::process::eventually;
use futures_util::future::join_all;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::bed::{MockAzureBed, SCOPE, assigned, node_metric};
use super::cluster::TestCluster;
use crate::{HUB_1, HUB_2, assignment};

const ID: &str = "d-1";

async fn send(
    channel: Channel,
    device: &str,
    token: &[u8],
    seen: HubObservation,
) -> Result<FollowResponse, Status> {
    let mut request =
        FollowRequest { device_id: device.to_owned(), token: token.to_vec().into(), ..Default::default() };
    request.set_observation(seen);
    Ok(FollowServiceClient::new(channel).follow(request).await?.into_inner())
}

/// Repeats the request during an election.
async fn follow(node: &RunningNode, token: &[u8], seen: HubObservation) -> FollowResponse {
    let attempt = || async {
        let result = send(node.channel(), ID, token, seen).await;
        result.inspect_err(|status| assert_eq!(status.code(), Code::Unavailable, "{status:?}")).ok()
    };
    eventually(attempt).await.unwrap()
}

/// Starts an operation whose first call fails.
async fn fail(node: &RunningNode, seen: HubObservation) -> FollowResponse {
    follow(node, &follow(node, b"", Unspecified).await.token, seen).await
}

fn hub(step: &FollowResponse) -> &str {
    let Some(Next::Call(found)) = &step.next else { panic!("{step:?}") };
    &found.hub
}

/// Starts with a full budget, and a device that its hub lacks.
async fn with_registration(state: ObservedRegistration) -> MockAzureBed {
    let mut bed = MockAzureBed::start().await;
    bed.enroll(ID, HUB_1).await;
    bed.azure_api.set_registration(ID, Ok(Some(state)));
    bed.azure_api.set_identity(ID, Ok(ObservedIdentity::Missing));
    bed.clock.advance(Duration::from_secs(600));
    bed
}

async fn assign(cluster: &TestCluster, hub: &str) {
    let assignment = Some(v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment(ID, hub) });
    let client = cluster.leader().await.client();
    client.assign(v1::AssignRequest { assignment, ..Default::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn assignment_is_followed_without_a_second_call_to_the_old_hub() {
    let bed = with_registration(ObservedRegistration::Assigning).await;
    let mut step = fail(&bed.server.node, NotFound).await;
    bed.azure_api.set_registration(ID, Ok(Some(assigned(ID, HUB_2, Some(bed.clock.now_ms())))));
    bed.azure_api.set_identity(ID, Ok(ObservedIdentity::Enabled));
    for _ in 0..3 {
        assert_eq!(step.next, Some(Next::WaitMs(250)));
        bed.clock.advance(Duration::from_millis(250));
        step = follow(&bed.server.node, &step.token, Unspecified).await;
    }
    assert_eq!(hub(&step), HUB_2);
    assert_eq!(bed.azure_api.registration_queries(), 2);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_assignment_is_read_early_eight_times() {
    let bed = with_registration(ObservedRegistration::Assigning).await;
    for reads in [1, 2, 3, 4, 5, 6, 7, 8, 9, 9, 9, 10, 10] {
        fail(&bed.server.node, NotFound).await;
        assert_eq!(bed.azure_api.registration_queries(), reads);
        bed.clock.advance(Duration::from_millis(800));
    }
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spent_budget_allows_no_early_read() {
    let mut bed = with_registration(ObservedRegistration::Assigning).await;
    fail(&bed.server.node, NotFound).await;
    bed.clock.advance(Duration::from_millis(600));
    for n in 0..60 {
        let device = format!("other-{n}");
        let epoch = bed.enroll(&device, HUB_1).await;
        bed.azure_api.set_registration(&device, Ok(Some(assigned(&device, HUB_1, None))));
        let reads = bed.azure_api.registration_queries();
        bed.report(&device, HUB_1, epoch, NotFound).await.unwrap();
        // More refused reports would start a listing of groups, whose wait for budget advances this clock.
        if bed.azure_api.registration_queries() == reads {
            break;
        }
    }
    let reads = bed.azure_api.registration_queries();
    assert_eq!(fail(&bed.server.node, NotFound).await.next, Some(Next::WaitMs(250)));
    assert_eq!(bed.azure_api.registration_queries(), reads);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_foreign_and_misused_tokens_are_refused() {
    let bed = with_registration(ObservedRegistration::Assigning).await;
    let other = with_registration(ObservedRegistration::Assigning).await;
    let refuses = async |device: &str, token: &[u8], seen, problem: &str| {
        let status = send(bed.server.node.channel(), device, token, seen).await.unwrap_err();
        assert!(status.code() == Code::InvalidArgument && status.message().contains(problem), "{status:?}");
    };
    let token = follow(&bed.server.node, b"", Unspecified).await.token;
    for at in 1..token.len() {
        let mut flipped = token.to_vec();
        flipped[at] ^= 1;
        refuses(ID, &flipped, NotFound, "damaged").await;
        refuses(ID, &token[..at], NotFound, "damaged").await;
    }
    let foreign = follow(&other.server.node, b"", Unspecified).await.token;
    refuses(ID, &foreign, NotFound, "another device or cluster").await;
    refuses("d-2", &token, NotFound, "another device or cluster").await;
    refuses(ID, b"", NotFound, "needs a token").await;
    refuses(ID, &token, Unspecified, "after `call`").await;
    refuses(ID, &fail(&bed.server.node, NotFound).await.token, NotFound, "after a wait").await;
    other.stop().await;
    bed.stop().await;
}

async fn start_weakly(node: &RunningNode, device: &str, first_step: Option<v1::Consistency>) -> Status {
    let request = FollowRequest { device_id: device.to_owned(), first_step, ..Default::default() };
    FollowServiceClient::new(node.channel()).follow(request).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn first_step_past_ten_minutes_is_refused() {
    let bed = with_registration(ObservedRegistration::Assigning).await;
    let status = start_weakly(&bed.server.node, ID, berth_client::bounded(Duration::from_secs(601))).await;
    assert!(status.code() == Code::InvalidArgument && status.message().contains("first_step"), "{status:?}");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_step_without_a_hub_asks_azure() {
    let bed = with_registration(ObservedRegistration::Assigning).await;
    bed.azure_api.set_registration("new", Ok(Some(ObservedRegistration::Assigning)));
    let status = start_weakly(&bed.server.node, "new", berth_client::local()).await;
    assert_eq!((status.code(), bed.azure_api.registration_queries()), (Code::Unavailable, 1), "{status:?}");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_waiting_operations_leave_their_channel_free() {
    // Operations wait only for a device whose hub was chosen in the last minute.
    let mut bed = MockAzureBed::start().await;
    bed.enroll(ID, HUB_1).await;
    bed.azure_api.set_registration(ID, Ok(Some(ObservedRegistration::Unassigned)));
    bed.clock.advance(Duration::from_secs(30));
    let channel = bed.server.node.channel();
    let step = async |token: &[u8], seen| send(channel.clone(), ID, token, seen).await.unwrap();
    let waiting =
        join_all((0..1_000).map(|_| async { step(&step(b"", Unspecified).await.token, NotFound).await }))
            .await;
    assert!(waiting.iter().all(|step| matches!(step.next, Some(Next::WaitMs(1_000..=5_000)))));

    let device = Some(v1::lookup_request::Device::DeviceId(ID.to_owned()));
    let mut lookups = LookupServiceClient::new(channel.clone());
    lookups.lookup(v1::LookupRequest { device, consistency: None, ..Default::default() }).await.unwrap();
    let resumed = join_all(waiting.iter().map(|wait| step(&wait.token, Unspecified))).await;
    assert!(resumed.iter().all(|step| hub(step) == HUB_1));
    assert_eq!(bed.azure_api.registration_queries(), 1);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_continues_an_operation() {
    let cluster = TestCluster::start().await;
    cluster.set_up().await;
    assign(&cluster, HUB_1).await;
    cluster.azure_api.set_registration(ID, Ok(Some(ObservedRegistration::Assigning)));
    let call = follow(&cluster.nodes[0], b"", Unspecified).await;
    let wait = follow(&cluster.nodes[1], &call.token, NotFound).await;
    assert_matches!(wait.next, Some(Next::WaitMs(_)), "{wait:?}");
    assign(&cluster, HUB_2).await;
    assert_eq!(hub(&follow(&cluster.nodes[2], &wait.token, Unspecified).await), HUB_2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_passes_an_offline_report_to_the_leader() {
    let cluster = TestCluster::start().await;
    cluster.set_up().await;
    // The mock has no whole registration records, so the leader's read fails.
    let reads = r#"berth_azure_calls_total{operation="get registration",outcome="no_access"}"#;
    let has_read = eventually(|| async {
        // A new leader has no spare budget. A new epoch gives the device another turn.
        assign(&cluster, HUB_2).await;
        assign(&cluster, HUB_1).await;
        fail(cluster.nodes.iter().find(|node| !node.raft().is_leader())?, Offline).await;
        (node_metric(cluster.leader().await, reads).await > 0).then_some(())
    });
    has_read.await.expect("the leader reads DPS");
    cluster.stop().await;
}
