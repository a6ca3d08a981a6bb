//! Where `Follow` doubts a stored status, the agent and Rust apps get a temporary answer too.

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_azure::id::DeviceId;
use berth_client::v1::{FollowRequest, NegativeKind};
use berth_client::{ApiError, Client, Options, ResolveError, Resolver, ResolverOptions};
use berth_emulator::Command;
use berth_tests::azure::{Azure, DPS, SCOPE};
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use serde_json::Value;

use super::agent::{Service, send};
use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

const ID: &str = "unit-000000";

struct Fleet {
    azure: Azure,
    cluster: Cluster,
    agent: Service,
    client: Client,
}

impl Fleet {
    /// Starts three nodes, and retires a device whose identity has been deleted.
    async fn with_retired_device() -> Self {
        let azure = Azure::start(&HUBS.map(str::to_owned), 1).await;
        let options = ClusterOptions { extra_config: azure.node_config(), ..Default::default() };
        let cluster = Cluster::start(binary(), 3, options);
        cluster.wait_all_ready().await;
        populate(&cluster, &azure, 0).await;
        let (dps, hub, prefix) = (DPS.to_owned(), HUBS[0].to_owned(), "unit-".to_owned());
        let seed = Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count: 1 };
        azure.running().command(seed).await.unwrap();
        run(&cluster, &format!("reconcile device {ID}"));
        azure.hub(HUBS[0]).delete_identity(&DeviceId::new(ID).unwrap(), &IfMatch::Any).await.unwrap();
        run(&cluster, "reconcile sweep --watch");

        let agent = Service::start(&cluster, "agent", "--timeout=30s").await;
        eventually(|| async { (agent.get("/readyz").0 == 200).then_some(()) }).await.unwrap();
        let endpoints = Vec::from_iter(cluster.endpoints().iter().map(ToString::to_string));
        let client = Client::connect(&endpoints, Options::default()).unwrap();
        Self { azure, cluster, agent, client }
    }

    async fn lose_dps(&self) {
        self.azure.running().command(Command::Outage { service: DPS.to_owned(), out: true }).await.unwrap();
    }

    /// Returns the reasons that `Follow`, a Rust app and the agent get.
    async fn reasons(&self, id: &str) -> [String; 3] {
        let request = FollowRequest { device_id: id.to_owned(), ..Default::default() };
        let follow = self.client.follow(request).await.unwrap_err();
        let resolver = Resolver::new(self.client.clone(), ResolverOptions::default()).unwrap();
        let resolved = match resolver.resolve(id).await.unwrap_err() {
            ResolveError::NoHub(no_hub) if no_hub.kind == NegativeKind::Unassigned => "DEVICE_UNASSIGNED",
            ResolveError::Failed(error) => error.api_error().map_or("", ApiError::reason),
            other => panic!("{other:?}"),
        };
        let (_, problem) = self.agent.get(&format!("/v1/lookup/{id}?timeout_ms=30000"));
        [follow.api_error().unwrap().reason(), resolved, problem["reason"].as_str().unwrap()]
            .map(str::to_owned)
    }

    /// Each node's `Lookup` must keep its error, and mark the doubt.
    fn assert_marked(&self, id: &str) {
        for node in self.cluster.endpoints() {
            let (status, body) =
                send(&node.to_string(), &format!("GET /v1/lookup/{id}"), "Host: localhost", "");
            let problem: Value = serde_json::from_str(&body).unwrap();
            assert_eq!((status, problem["reason"].as_str()), (409, Some("DEVICE_UNASSIGNED")), "{problem}");
            assert!(problem["metadata"]["unverified"].is_string(), "{problem}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retirement_stays_final_if_its_check_fails() {
    let fleet = Fleet::with_retired_device().await;
    fleet.lose_dps().await;
    assert_eq!(fleet.reasons(ID).await, ["DEVICE_UNASSIGNED"; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn retired_device_that_is_listed_as_connected_gets_temporary_answers() {
    let fleet = Fleet::with_retired_device().await;
    let copy = Identity::new(DeviceId::new(ID).unwrap());
    fleet.azure.hub(HUBS[1]).put_identity(&copy, &IfMatch::Absent).await.unwrap();
    let connect = Command::Connect { hub: HUBS[1].to_owned(), device: ID.to_owned() };
    fleet.azure.running().command(connect).await.unwrap();
    run(&fleet.cluster, "reconcile sweep --watch");
    fleet.lose_dps().await;
    assert_eq!(fleet.reasons(ID).await, ["DEVICE_UNVERIFIED"; 3]);
    fleet.assert_marked(ID);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_device_that_cannot_be_checked_gets_temporary_answers() {
    let fleet = Fleet::with_retired_device().await;
    fleet.lose_dps().await;
    run(&fleet.cluster, &format!("device assign boxed --create --status unassigned --scope {SCOPE}"));
    assert_eq!(fleet.reasons("boxed").await, ["DEVICE_UNVERIFIED"; 3]);
    fleet.assert_marked("boxed");
}
