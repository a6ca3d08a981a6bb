//! An evacuation from a hub that is down, while leaders are killed.

use berth_emulator::Command;
use berth_tests::azure::{SCOPE, device};
use berth_tests::process::eventually;

use crate::backups::hold::{DEVICES, run, start_with_azure};
use crate::common::binary;
use crate::moves::cut_overs::HUBS;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evacuation_from_lost_hub_survives_leader_kills() {
    let (azure, mut cluster, _dir) = start_with_azure(binary(), 3).await;
    azure.running().command(Command::Outage { service: HUBS[0].to_owned(), out: true }).await.unwrap();
    run(&cluster, &format!("evacuate {} --to {} --source-lost --reason outage", HUBS[0], HUBS[1]));
    let calls = |operation, status| azure.running().calls().get(&(operation, status)).copied().unwrap_or(0);
    // Each leader dies as soon as it has begun the next kind of call.
    for (operation, status) in
        [("dps.enrollment.get", 200), ("dps.enrollment.bulk", 200), ("dps.registration.delete", 204)]
    {
        eventually(|| async { (calls(operation, status) > 0).then_some(()) }).await.expect(operation);
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.spawn(leader);
        cluster.wait_all_ready().await;
    }
    let settled = eventually(|| async {
        (run(&cluster, "migrate status 1")["members"]["settled"] == DEVICES).then_some(())
    });
    assert!(settled.await.is_some(), "{}", run(&cluster, "migrate status 1"));
    // A second deletion for any device would have removed a record that names the target.
    assert_eq!(calls("dps.registration.delete", 204), DEVICES);
    let assigned = azure.running().assignments(SCOPE);
    let is_at_target =
        |no| assigned.iter().any(|row| row.device_id == device(no) && row.hub.as_deref() == Some(HUBS[1]));
    assert!((0..DEVICES).all(is_at_target));
}
