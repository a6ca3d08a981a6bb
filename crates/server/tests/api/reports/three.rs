//! Three nodes that share one Azure.

use std::sync::Arc;
use std::time::Duration;

use berth_core::reconcile::IdentitySeen;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_server::config::{Config, Settings};
use berth_server::health::Serving;
use berth_server::run::{Injected, Node};
use futures_util::future::join_all;
use tempfile::TempDir;
use tonic::transport::Channel;

use super::script::Scripted;
use super::stage::{SCOPE, assigned, lookups_of, negative_of, request, topology};
use crate::{HUB_1, HUB_2, apply, assignment, free_address};

/// Far longer than a play takes on a busy machine. One in which nobody asks Azure any more has no end.
const PLAY_MAX: Duration = Duration::from_secs(60);

/// Three nodes that share one authority.
pub struct Three {
    pub nodes: Vec<Node>,
    pub authority: Scripted,
    _dirs: Vec<TempDir>,
}

impl Three {
    pub async fn start() -> Self {
        let authority = Scripted::new();
        let peers: Vec<(String, String)> = (1..=3).map(|n| (format!("n{n}"), free_address())).collect();
        let list: Vec<String> = peers.iter().map(|(name, addr)| format!("{name}={addr}")).collect();
        let dirs: Vec<TempDir> = peers.iter().map(|_| tempfile::tempdir().unwrap()).collect();
        let starting = peers.iter().zip(&dirs).map(|((name, addr), dir)| {
            let settings = Settings {
                data_dir: Some(dir.path().to_path_buf()),
                node_name: Some(name.clone()),
                listen: Some("127.0.0.1:0".to_owned()),
                peer_listen: Some(addr.clone()),
                http_listen: Some("127.0.0.1:0".to_owned()),
                bootstrap: Some(list.join(",")),
                ..Settings::default()
            };
            let injected = Injected { authority: Some(Arc::new(authority.clone())), ..Injected::default() };
            async move { Node::start(Config::from_settings([settings]).unwrap(), injected).await.unwrap() }
        });
        let nodes = join_all(starting).await;
        for node in &nodes {
            node.health().watch_read().wait_for(|serving| *serving == Serving::Yes).await.unwrap();
            node.health().watch_write().wait_for(|serving| *serving == Serving::Yes).await.unwrap();
        }
        Self { nodes, authority, _dirs: dirs }
    }

    fn leading(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| node.raft().leads() && !node.raft().lacks_quorum())
    }

    /// The leader, as soon as there is one.
    pub async fn leader(&self) -> &Node {
        loop {
            match self.leading() {
                Some(leader) => return leader,
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Hands the leadership from one node to another, or to any other.
    pub async fn transfer<'a>(&'a self, from: &Node, to: Option<&'a Node>) -> &'a Node {
        let any = self.nodes.iter().find(|node| node.raft().id() != from.raft().id());
        let heir = to.or(any).unwrap();
        while from.raft().leads() || !heir.raft().leads() {
            // Somebody else may lead meanwhile, on a machine that is busy.
            let _ = self.leader().await.raft().membership().transfer(heir.raft().id()).await;
            tokio::task::yield_now().await;
        }
        heir
    }

    /// Writes the topology.
    pub async fn set_up(&self) {
        loop {
            let address = format!("http://{}", self.leader().await.addresses().client);
            let mut topologies = TopologyServiceClient::connect(address).await.unwrap();
            if topologies.apply(apply(topology())).await.is_ok() {
                return;
            }
        }
    }

    pub async fn stop(self) {
        join_all(self.nodes.into_iter().map(Node::shutdown)).await;
    }

    /// Every node takes the same report; together they ask once. False where the leader changed meanwhile, and all that it
    /// knew with it.
    pub async fn play(self) -> bool {
        let began_in = self.leader().await.raft().status().term;
        let epoch = loop {
            let leader = self.leader().await;
            let channel = format!("http://{}", leader.addresses().client);
            let mut topologies = TopologyServiceClient::connect(channel.clone()).await.unwrap();
            let mut devices = DeviceServiceClient::connect(channel).await.unwrap();
            let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment("d-1", HUB_1) };
            let assign = |row| v1::AssignRequest { assignment: Some(row), ..v1::AssignRequest::default() };
            let idle = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment("idle-1", "") };
            // A leader that is replaced meanwhile refuses.
            if topologies.apply(apply(topology())).await.is_ok()
                && devices.assign(assign(idle)).await.is_ok()
                && let Ok(written) = devices.assign(assign(row)).await
            {
                break written.into_inner().epoch;
            }
        };
        self.authority.registration("d-1", Ok(Some(assigned("d-1", HUB_1, None))));
        self.authority.identity("d-1", Ok(IdentitySeen::Missing));
        for node in &self.nodes {
            let mut lookups = lookups_of(node).await;
            let answer = loop {
                let asked = request("d-1", HUB_1, epoch, v1::HubObservation::NotFound);
                match lookups.report(asked).await {
                    Ok(answer) => break answer.into_inner(),
                    // An election is under way.
                    Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
                }
            };
            assert_eq!(negative_of(&answer).kind(), v1::NegativeKind::Missing);
            assert_eq!(answer.header.unwrap().role(), v1::NodeRole::Leader, "the leader has answered");
        }
        self.authority.registration("new-1", Ok(Some(assigned("new-1", HUB_2, None))));
        self.authority.registration("idle-1", Ok(Some(assigned("idle-1", HUB_2, None))));
        for (node, device) in self.nodes.iter().flat_map(|node| [(node, "new-1"), (node, "idle-1")]) {
            let mut lookups = lookups_of(node).await;
            let found = loop {
                let device = Some(v1::lookup_request::Device::DeviceId(device.to_owned()));
                match lookups.lookup(v1::LookupRequest { device, consistency: None }).await {
                    Ok(answer) => break answer.into_inner().result,
                    // An election is under way, or what may be asked at once is spent.
                    Err(status) => assert!(
                        matches!(
                            status.code(),
                            tonic::Code::Unavailable
                                | tonic::Code::ResourceExhausted
                                | tonic::Code::FailedPrecondition
                        ),
                        "{status:?}"
                    ),
                }
            };
            let Some(v1::lookup_response::Result::Found(found)) = found else { panic!("{found:?}") };
            assert_eq!(found.hub, HUB_2);
        }
        let mut lists = Vec::new();
        for node in self.nodes.iter().filter(|node| !node.raft().leads()) {
            let address = format!("http://{}", node.addresses().client);
            let mut calls = ReconcileServiceClient::connect(address).await.unwrap();
            let listed = calls.list_drift(v1::ListDriftRequest::default()).await;
            let listed = listed.map(|listed| listed.into_inner().drifts).map_err(|status| status.to_string());
            lists.push(listed.map(|rows| rows.iter().map(v1::DriftRecord::class).collect::<Vec<_>>()));
        }
        let asked = self.authority.registrations();
        let is_one_term = self.leader().await.raft().status().term == began_in;
        if is_one_term {
            assert_eq!(asked, 3, "the leader asks once for all three, of each device");
            assert_eq!(lists, vec![Ok(vec![v1::DriftClass::Missing]); 2]);
        }
        self.stop().await;
        is_one_term
    }
}

impl Three {
    /// The leader sweeps, and another node is made leader before it is answered.
    pub async fn lose_the_leader_of_a_sweep(self, row: v1::DeviceAssignment) {
        let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..row };
        let mut three = self;
        // On a machine that stalls a leader may be replaced in the middle of it, even before its sweep has asked anything.
        for tries_left in (0..5).rev() {
            let played = tokio::time::timeout(PLAY_MAX, Box::pin(three.transfer_in_a_sweep(&row))).await;
            three.authority.release();
            three.stop().await;
            if played == Ok(true) {
                return;
            }
            assert!(tries_left > 0, "five times the leader changed meanwhile, or it took too long");
            three = Self::start().await;
        }
    }

    /// False where a leader changed that was not to, and all that it knew with it.
    async fn transfer_in_a_sweep(&self, row: &v1::DeviceAssignment) -> bool {
        let device = &row.device_id;
        let sweeping = loop {
            let leader = self.leader().await;
            let channel = format!("http://{}", leader.addresses().client);
            let mut topologies = TopologyServiceClient::connect(channel.clone()).await.unwrap();
            let mut devices = DeviceServiceClient::connect(channel.clone()).await.unwrap();
            let mut calls = ReconcileServiceClient::connect(channel).await.unwrap();
            let assign = v1::AssignRequest { assignment: Some(row.clone()), ..v1::AssignRequest::default() };
            // DPS names another hub, and does not know better.
            self.authority.registration(device, Ok(Some(assigned(device, HUB_2, None))));
            self.authority.hold();
            if topologies.apply(apply(topology())).await.is_ok()
                && devices.assign(assign).await.is_ok()
                && calls.start_sweep(v1::StartSweepRequest::default()).await.is_ok()
            {
                break leader;
            }
        };
        self.authority.asked(1).await;
        let led = sweeping.raft().status();
        let heir = led.members.iter().find(|member| member.id != led.id).unwrap().id;
        let heir = self.nodes.iter().find(|node| node.raft().status().id == heir).unwrap();
        self.transfer(sweeping, Some(heir)).await;
        self.leader().await;
        self.authority.release();
        // The new leader knows of no sweep, and runs one of its own.
        let Some(term) = heir.raft().leading_term() else { return false };
        let Some(none) = told_of_sweep(heir, term).await else { return false };
        assert_eq!(none.sweep, None);
        let mut calls = sweeps_of(heir).await;
        while let Err(status) = calls.start_sweep(v1::StartSweepRequest::default()).await {
            assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
            if heir.raft().leading_term() != Some(term) {
                return false;
            }
        }
        let done = loop {
            let Some(told) = told_of_sweep(heir, term).await else { return false };
            let sweep = told.sweep.unwrap();
            if sweep.state() != v1::SweepState::Running {
                break sweep;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert_eq!((done.state(), done.found.len(), done.repaired), (v1::SweepState::Completed, 1, 0));
        // Back in its place, the old one says that its own was cut short, and has found nothing.
        self.transfer(heir, Some(sweeping)).await;
        self.leader().await;
        let Some(term) = sweeping.raft().leading_term() else { return false };
        let Some(told) = told_of_sweep(sweeping, term).await else { return false };
        let told = told.sweep.unwrap();
        assert_eq!(
            (told.state(), told.pages, told.verified),
            (v1::SweepState::Interrupted, 1, 0),
            "{told:?}"
        );
        true
    }
}

/// What the leader of a term says of its last sweep; `None` where that term is over.
async fn told_of_sweep(leader: &Node, term: u64) -> Option<v1::GetSweepResponse> {
    let mut calls = sweeps_of(leader).await;
    loop {
        let told = calls.get_sweep(v1::GetSweepRequest {}).await;
        if leader.raft().leading_term() != Some(term) {
            return None;
        }
        match told {
            Ok(told) => return Some(told.into_inner()),
            // On a busy machine a quorum may be late.
            Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}"),
        }
    }
}

async fn sweeps_of(node: &Node) -> ReconcileServiceClient<Channel> {
    ReconcileServiceClient::connect(format!("http://{}", node.addresses().client)).await.unwrap()
}
