//! Hub aliases and device IDs with `;` in commands, and in a log of feature level 1.

use berth_client::v1;
use berth_core::model::Model;
use berth_core::{
    Command, HubName, HubPatch, ObjectPatch, ObjectPrecondition, Proposal, StampPatch, Timestamp,
    TopologyEdit, View as _,
};
use berth_sim::{apply, simulated};
use berth_tests::node::NodeBuilder;

const NAMES: [&str; 3] = ["a.device.azure-devices.us", "A.azure-devices.us", "a.service.azure-devices.us"];

#[test]
fn similar_names_are_different_hubs() {
    let names = [
        "a.azure-devices.net",
        "a.device.azure-devices.us",
        "device.azure-devices.net",
        "service.azure-devices.net",
        "a.device.service.azure-devices.net",
        "a.example.com",
        "a.device.example.com",
    ]
    .map(|name| HubName::parse(name).unwrap());
    for a in &names {
        assert_eq!(names.iter().filter(|b| a.same_hub(b)).count(), 1, "{a}");
    }
}

#[test]
fn level_1_log_replays_with_exact_names() {
    for (level, hubs) in [(1, 3), (2, 1)] {
        let mut model = Model::with_replies_max(1);
        model.feature_level = level;
        for name in NAMES {
            let stamp = StampPatch::new("s".parse().unwrap());
            let hub = HubPatch { stamp: Some(stamp.name.clone()), ..HubPatch::new(name.parse().unwrap()) };
            let patches = vec![
                (ObjectPrecondition::Any, ObjectPatch::Stamp(stamp)),
                (ObjectPrecondition::Any, ObjectPatch::Hub(hub)),
            ];
            let command = Command::Topology(TopologyEdit { patches, ..TopologyEdit::default() });
            let proposal = Proposal {
                request_id: None,
                payload_hash: 0,
                actor: String::new(),
                reason: String::new(),
                command,
            };
            model.propose(&proposal, Timestamp(1)).unwrap();
        }
        assert_eq!(model.topology().hubs().count(), hubs);
    }
}

#[apply(simulated!)]
async fn aliases_and_semicolons_work() {
    let node = NodeBuilder::default().start().await;
    let client = node.client();
    let linked_hubs = Some(v1::DesiredLinkedHubs { hubs: NAMES.map(str::to_owned).into() });
    let desired = Some(v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: "s".to_owned(), ..Default::default() }],
        hubs: vec![v1::DesiredHub {
            name: NAMES[0].to_owned(),
            stamp: Some("s".to_owned()),
            ..Default::default()
        }],
        scopes: vec![v1::DesiredScope { name: "0ne1".to_owned(), linked_hubs, ..Default::default() }],
        ..Default::default()
    });
    client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    let assign = |prefix: &str| {
        let item = |hub: &str| v1::DeviceAssignment {
            device_id: format!("{prefix}{hub}"),
            hub: hub.to_owned(),
            ..Default::default()
        };
        client.batch_assign(v1::BatchAssignRequest { items: NAMES.map(item).into(), ..Default::default() })
    };
    assert_eq!(assign("pump-").await.unwrap().created, 3);
    assert_eq!(assign("line=4;").await.unwrap().created, 3);
    node.shutdown().await;
}
