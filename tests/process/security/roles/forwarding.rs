//! The leader records the original caller, and only a node can name that caller.

use std::path::Path;

use berth_proto::internal::peer_service_client::PeerServiceClient;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_proto::{internal, v1};
use berth_tests::azure::{Azure, SCOPE, device};
use berth_tests::process::{Cluster, ClusterOptions, Security, channel_to, eventually};
use prost::Message;
use serde_json::Value;
use tonic::metadata::BinaryMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::{HUBS, TOKEN, options, start};

/// The only voter.
const LEADER: usize = 0;
const LEARNER: usize = 1;

async fn start_with_learner(options: ClusterOptions) -> Cluster {
    let mut cluster = start(1, options).await;
    cluster.join();
    cluster.wait_all_ready().await;
    cluster
}

/// Returns the caller in the leader's audit line that contains `text`.
async fn recorded_caller(cluster: &Cluster, text: &str) -> String {
    let found = eventually(|| async {
        let log = cluster.log(LEADER);
        let line = log.lines().find(|line| line.contains("berth::audit") && line.contains(text))?;
        Some(serde_json::from_str::<Value>(line).ok()?["fields"]["caller"].as_str()?.to_owned())
    });
    found.await.unwrap_or_else(|| panic!("{text} is not recorded\n{}", cluster.logs()))
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_export_keeps_its_caller() {
    let cluster = start_with_learner(options(Security::Tls)).await;
    let devices =
        |node, name| DeviceServiceClient::new(cluster.channel_as(node, Some(&cluster.certs().client(name))));
    let first = v1::ExportRequest { partitions: 2, ..Default::default() };
    let mut parts = devices(LEADER, "operator").export(first.clone()).await.unwrap().into_inner();
    let snapshot_token = parts.message().await.unwrap().unwrap().snapshot_token;
    let second = v1::ExportRequest { partition: 1, snapshot_token, ..first };

    let refusal = devices(LEARNER, "lookup").export(second.clone()).await.unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    let mut parts = devices(LEARNER, "viewer").export(second).await.unwrap().into_inner();
    while parts.message().await.unwrap().is_some() {}
    let caller = r#""caller":"viewer"#;
    recorded_caller(&cluster, caller).await;
    assert!(!cluster.log(LEARNER).contains(caller), "only the node that runs a call records it");
}

/// Builds the envelope that the learner sends to the leader.
async fn learner_envelope(cluster: &Cluster) -> Vec<u8> {
    let hello = async |node: usize| {
        let node = &cluster.nodes()[node];
        let folder = (node.security != Security::Plain).then(|| cluster.certs().node());
        let mut peer = PeerServiceClient::new(channel_to(node.peer, folder.as_deref()));
        peer.hello(internal::HelloRequest::default()).await.unwrap().into_inner()
    };
    let (from, to) = (hello(LEARNER).await, hello(LEADER).await);
    let envelope = internal::PeerEnvelope {
        from: from.node_id(),
        to: to.node_id(),
        cluster: to.cluster,
        from_incarnation: from.incarnation,
        to_incarnation: to.incarnation,
        restore_epoch: 0,
    };
    envelope.encode_to_vec()
}

/// Assigns a device with the headers of a call that the learner forwards for the administrator `claimed`.
async fn assign_as_peer(cluster: &Cluster, channel: Channel, device: &str) -> Code {
    let assignment =
        v1::DeviceAssignment { device_id: device.to_owned(), hub: HUBS[0].to_owned(), ..Default::default() };
    let mut request = Request::new(v1::AssignRequest { assignment: Some(assignment), ..Default::default() });
    let metadata = request.metadata_mut();
    metadata.insert_bin("berth-peer-bin", BinaryMetadataValue::from_bytes(&learner_envelope(cluster).await));
    for value in ["127.0.0.9:9", "certificate;admin;claimed"] {
        metadata.append("berth-forwarded-for", value.parse().unwrap());
    }
    DeviceServiceClient::new(channel).assign(request).await.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_node_certificate_can_name_another_caller() {
    let mut cluster = start_with_learner(options(Security::Mixed)).await;
    let [viewer, operator] = ["viewer", "operator"].map(|name| cluster.certs().client(name));
    let (node, ca_only, peer) =
        (cluster.certs().node(), cluster.certs().ca_only(), cluster.nodes()[LEADER].peer);
    let operator_name = cluster.cli_as(LEADER, "operator").json("whoami")["name"].clone();
    let (operator_name, clients) = (operator_name.as_str().unwrap(), cluster.endpoints());
    let accepted: [(_, Option<&Path>, _); 6] = [
        (peer, Some(&node), "claimed"),
        (peer, None, "anonymous"),
        (clients[LEADER], Some(&node), "node"),
        (clients[LEADER], Some(&operator), operator_name),
        (clients[LEARNER], Some(&operator), operator_name),
        (clients[LEARNER], None, "anonymous"),
    ];
    for (case, (address, folder, caller)) in accepted.into_iter().enumerate() {
        let device = format!("case-{case}");
        assert_eq!(
            assign_as_peer(&cluster, channel_to(address, folder), &device).await,
            Code::Ok,
            "{device}"
        );
        assert_eq!(recorded_caller(&cluster, &device).await, caller, "{device}");
    }

    cluster.stop(LEADER);
    cluster.set_security(LEADER, Security::Tls);
    cluster.spawn(LEADER);
    cluster.wait_all_ready().await;
    let reconnected = eventually(|| async {
        let code = assign_as_peer(&cluster, channel_to(clients[LEARNER], Some(&operator)), "case-0").await;
        (code == Code::Ok).then_some(())
    });
    reconnected.await.unwrap();
    let refused: [(_, Option<&Path>, _); 6] = [
        (peer, Some(&operator), Code::Unauthenticated),
        (peer, Some(&ca_only), Code::Unauthenticated),
        (peer, None, Code::Unauthenticated),
        (clients[LEADER], Some(&viewer), Code::PermissionDenied),
        (clients[LEARNER], Some(&viewer), Code::PermissionDenied),
        // The learner still admits anonymous callers, but the leader does not.
        (clients[LEARNER], None, Code::Unauthenticated),
    ];
    for (address, folder, code) in refused {
        assert_eq!(
            assign_as_peer(&cluster, channel_to(address, folder), "refused").await,
            code,
            "{folder:?}"
        );
    }
    assert_eq!(cluster.cli_as(LEADER, "node").json("status")["devices"], accepted.len());

    cluster.stop(LEADER);
    cluster.set_security(LEADER, Security::Plain);
    cluster.spawn(LEADER);
    cluster.wait_all_ready().await;
    assert_eq!(assign_as_peer(&cluster, channel_to(peer, None), "no-tls").await, Code::Ok);
    assert_eq!(recorded_caller(&cluster, "devices/no-tls").await, "anonymous");
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_is_recorded_as_the_reporter() {
    let azure = Azure::start(&HUBS.map(str::to_owned), 2).await;
    let cluster =
        start_with_learner(ClusterOptions { extra_config: azure.node_config(), ..options(Security::Tls) })
            .await;
    let desired = Some(v1::DesiredTopology { scopes: vec![azure.scope()], ..Default::default() });
    let mut topology = TopologyServiceClient::new(cluster.long_timeout_channel(LEADER));
    topology.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    for node in [LEADER, LEARNER] {
        let (device, hub) = (device(node as u64), HUBS[1]);
        // DPS has the device on the other hub. It overrides an import, but not a recent assignment.
        let (operator, list) = (cluster.cli_as(node, "operator"), cluster.path("ids.txt"));
        std::fs::write(&list, format!("{device}\n")).unwrap();
        operator.ok(&format!("import {} --hub {hub} --scope {SCOPE}", list.display()));
        let epoch = operator.json(&format!("lookup {device}"))["epoch"].clone();
        let report = format!("report {device} --hub {hub} --epoch {epoch} --observed not-found");
        let cli = cluster.cli_as(node, "node").token(TOKEN);
        let repaired = eventually(|| async { cli.run(&report).out.contains(HUBS[0]).then_some(()) });
        assert!(repaired.await.is_some(), "{}", cli.ok(&report));
        assert_eq!(recorded_caller(&cluster, &format!("{device}\",\"reason\":\"repaired")).await, "ci");
    }
}
