//! A leader whose client threads are blocked.

use std::sync::{Arc, RwLock};

use berth_proto::v1;
use berth_tests::node::NodeBuilder;
use berth_tests::process::eventually;

#[test]
fn stalled_leader_steps_down_and_is_reported() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = runtime.block_on(NodeBuilder::default().start_cluster());
    // This node gets its own runtime with two threads.
    let stalled = runtime.block_on(cluster.nodes.pop().unwrap().shutdown()).start_blocking();
    let wait_for_report = |is_reported: bool| {
        runtime.block_on(eventually(|| async {
            let status = cluster.nodes[0].client().status(v1::StatusRequest {}).await.ok()?;
            let mut conditions = status.conditions.iter();
            let found = conditions.any(|found| found.kind == "NODE_STALLED" && found.subject == "n3");
            (found == is_reported && status.serving_writes && !stalled.raft().is_leader()).then_some(())
        }))
    };
    let take_leadership = eventually(|| async {
        for node in &cluster.nodes {
            let _ = node.raft().membership().transfer(stalled.raft().id()).await;
        }
        stalled.raft().is_leader().then_some(())
    });
    runtime.block_on(take_leadership).unwrap();

    let mount = Arc::new(RwLock::new(()));
    let outage = mount.write().unwrap();
    for _ in 0..2 {
        let mount = Arc::clone(&mount);
        stalled.runtime.spawn(async move { drop(mount.read()) });
    }
    wait_for_report(true).expect("another node should lead and report the stall");
    drop(outage);
    wait_for_report(false).expect("the condition should end");
    drop(stalled);
    runtime.block_on(cluster.stop());
}
