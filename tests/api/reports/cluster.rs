//! A three-node cluster that shares one mock of Azure, and scenarios that run on it.

use std::assert_matches;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use berth_core::reconcile::ObservedIdentity;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_server::config::Settings;
use berth_server::run::Dependencies;
use berth_tests::node::{NodeBuilder, RunningCluster, RunningNode};

use super::bed::{SCOPE, assigned, lookup_client, reconcile_client, request, topology};
use super::mock_azure::MockAzure;
use crate::{HUB_1, HUB_2, apply, assignment};

/// Ends an attempt that would otherwise wait forever for a query after an unexpected election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct TestCluster {
    pub running: RunningCluster,
    pub azure_api: MockAzure,
}

impl Deref for TestCluster {
    type Target = RunningCluster;

    fn deref(&self) -> &RunningCluster {
        &self.running
    }
}

impl TestCluster {
    pub async fn start() -> Self {
        let azure_api = MockAzure::new();
        let injected =
            Dependencies { azure_api: Some(Arc::new(azure_api.clone())), ..Dependencies::default() };
        Self { running: NodeBuilder::new(Settings::default(), injected).start_cluster().await, azure_api }
    }

    /// Writes the topology.
    pub async fn set_up(&self) {
        self.apply(topology()).await;
    }

    pub async fn stop(self) {
        self.running.stop().await;
    }

    /// Sends the same reports and lookups to every node, and asserts one DPS query per device. Returns
    /// `false` if an election reset the leader's cache.
    pub async fn check_forwarding(self) -> bool {
        let initial_term = self.leader().await.raft().status().term;
        let epoch = loop {
            let leader = self.leader().await;
            let channel = leader.channel();
            let mut topologies = TopologyServiceClient::new(channel.clone());
            let mut devices = DeviceServiceClient::new(channel);
            let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment("d-1", HUB_1) };
            let assign = |row| v1::AssignRequest { assignment: Some(row), ..v1::AssignRequest::default() };
            let idle = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment("idle-1", "") };
            // These writes fail if the leader has changed.
            if topologies.apply(apply(topology())).await.is_ok()
                && devices.assign(assign(idle)).await.is_ok()
                && let Ok(written) = devices.assign(assign(row)).await
            {
                break written.into_inner().epoch;
            }
        };
        self.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
        self.azure_api.set_identity("d-1", Ok(ObservedIdentity::Missing));
        for node in &self.nodes {
            let mut lookups = lookup_client(node);
            let response = loop {
                let request = request("d-1", HUB_1, epoch, v1::HubObservation::NotFound);
                match lookups.report(request).await {
                    Ok(response) => break response.into_inner(),
                    // An election is under way.
                    Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
                }
            };
            assert!(response.problem.contains("the hub lacks the device"), "{response:?}");
            assert_eq!(
                response.header.unwrap().role(),
                v1::NodeRole::Leader,
                "the response must come from the leader"
            );
        }
        self.azure_api.set_registration("new-1", Ok(Some(assigned("new-1", HUB_2, None))));
        self.azure_api.set_registration("idle-1", Ok(Some(assigned("idle-1", HUB_2, None))));
        for (node, device) in self.nodes.iter().flat_map(|node| [(node, "new-1"), (node, "idle-1")]) {
            let mut lookups = lookup_client(node);
            let found = loop {
                let device = Some(v1::lookup_request::Device::DeviceId(device.to_owned()));
                match lookups
                    .lookup(v1::LookupRequest { device, consistency: None, ..Default::default() })
                    .await
                {
                    Ok(response) => break response.into_inner().result,
                    // An election is in progress, or the budget is exhausted.
                    Err(status) => assert_matches!(
                        status.code(),
                        tonic::Code::Unavailable
                            | tonic::Code::ResourceExhausted
                            | tonic::Code::FailedPrecondition,
                        "{status:?}"
                    ),
                }
            };
            let Some(v1::lookup_response::Result::Found(found)) = found else { panic!("{found:?}") };
            assert_eq!(found.hub, HUB_2);
        }
        let mut lists = Vec::new();
        for node in self.nodes.iter().filter(|node| !node.raft().is_leader()) {
            let mut client = ReconcileServiceClient::new(node.channel());
            let listed = client.list_drift(v1::ListDriftRequest::default()).await;
            let listed = listed.map(|listed| listed.into_inner().drifts).map_err(|status| status.to_string());
            lists.push(listed.map(|rows| rows.iter().map(v1::DriftRecord::class).collect::<Vec<_>>()));
        }
        let queries = self.azure_api.registration_queries();
        let is_one_term = self.leader().await.raft().status().term == initial_term;
        if is_one_term {
            assert_eq!(queries, 3, "one DPS query per device");
            assert_eq!(lists, vec![Ok(vec![v1::DriftClass::Missing]); 2]);
        }
        self.stop().await;
        is_one_term
    }

    /// Transfers leadership while a sweep waits for Azure.
    pub async fn check_transfer_during_sweep(self, row: v1::DeviceAssignment) {
        let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..row };
        let mut cluster = self;
        // A stalled machine can cause an election, even before the sweep's first query.
        for tries_left in (0..5).rev() {
            let result =
                tokio::time::timeout(ATTEMPT_TIMEOUT, Box::pin(cluster.try_transfer_during_sweep(&row)))
                    .await;
            cluster.azure_api.release();
            cluster.stop().await;
            if result == Ok(true) {
                return;
            }
            assert!(tries_left > 0, "all five attempts timed out or had an unexpected election");
            cluster = Self::start().await;
        }
    }

    /// Returns `false` after an unexpected leader change.
    async fn try_transfer_during_sweep(&self, row: &v1::DeviceAssignment) -> bool {
        let device = &row.device_id;
        let old_leader = loop {
            let leader = self.leader().await;
            let channel = leader.channel();
            let mut topologies = TopologyServiceClient::new(channel.clone());
            let mut devices = DeviceServiceClient::new(channel.clone());
            let mut client = ReconcileServiceClient::new(channel);
            let assign = v1::AssignRequest { assignment: Some(row.clone()), ..v1::AssignRequest::default() };
            // DPS names another hub without a newer timestamp, which is drift.
            self.azure_api.set_registration(device, Ok(Some(assigned(device, HUB_2, None))));
            self.azure_api.hold();
            if topologies.apply(apply(topology())).await.is_ok()
                && devices.assign(assign).await.is_ok()
                && client.start_sweep(v1::StartSweepRequest::default()).await.is_ok()
            {
                break leader;
            }
        };
        self.azure_api.wait_for_calls(1).await;
        let old_status = old_leader.raft().status();
        let successor = old_status.members.iter().find(|member| member.id != old_status.id).unwrap().id;
        let successor = self.nodes.iter().find(|node| node.raft().status().id == successor).unwrap();
        self.transfer(old_leader, Some(successor)).await;
        self.leader().await;
        self.azure_api.release();
        // The new leader has no record of the sweep and can start its own.
        let Some(term) = successor.raft().leading_term() else { return false };
        let Some(initial) = get_sweep_in_term(successor, term).await else { return false };
        assert_eq!(initial.sweep, None);
        let mut client = reconcile_client(successor);
        while let Err(status) = client.start_sweep(v1::StartSweepRequest::default()).await {
            assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
            if successor.raft().leading_term() != Some(term) {
                return false;
            }
        }
        let done = loop {
            let Some(response) = get_sweep_in_term(successor, term).await else { return false };
            let sweep = response.sweep.unwrap();
            if sweep.state() != v1::SweepState::Running {
                break sweep;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert_eq!((done.state(), done.found.len(), done.repaired), (v1::SweepState::Completed, 1, 0));
        // Once re-elected, the old leader reports its sweep as interrupted.
        self.transfer(successor, Some(old_leader)).await;
        self.leader().await;
        let Some(term) = old_leader.raft().leading_term() else { return false };
        let Some(response) = get_sweep_in_term(old_leader, term).await else { return false };
        let response = response.sweep.unwrap();
        assert_eq!(
            (response.state(), response.pages, response.verified),
            (v1::SweepState::Interrupted, 1, 0),
            "{response:?}"
        );
        true
    }
}

/// Returns the leader's last sweep, or `None` if `term` has ended.
async fn get_sweep_in_term(leader: &RunningNode, term: u64) -> Option<v1::GetSweepResponse> {
    let mut client = reconcile_client(leader);
    loop {
        let response = client.get_sweep(v1::GetSweepRequest {}).await;
        if leader.raft().leading_term() != Some(term) {
            return None;
        }
        match response {
            Ok(response) => return Some(response.into_inner()),
            // On a busy machine a quorum may be late.
            Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
        }
    }
}
