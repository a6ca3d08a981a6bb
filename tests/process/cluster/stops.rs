//! Graceful stops: who takes the leadership, and what a stop waits for.

use std::io::{Read, Write};
use std::net::TcpStream;

use berth_tests::load::{Caller, HUBS};
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually};
use rustix::process::Signal;

use crate::common::{binary, write};
use crate::operations::environment::mount::Tmpfs;

/// Sends SIGTERM during a request whose body never arrives. The node drains until the result is dropped, or for 5 s.
async fn begin_slow_stop(cluster: &Cluster, node: usize) -> TcpStream {
    let address = cluster.nodes()[node].client;
    let mut call = TcpStream::connect(address).unwrap();
    call.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let headers = "content-type: application/json\r\ncontent-length: 2\r\nexpect: 100-continue";
    write!(call, "POST /v1/lookup HTTP/1.1\r\nhost: {address}\r\n{headers}\r\n\r\n").unwrap();
    let mut status = [0; 12];
    call.read_exact(&mut status).unwrap();
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 100");
    cluster.signal(node, Signal::TERM);
    let is_stopping = eventually(|| async { (!cluster.is_healthy(node, Health::Read).await).then_some(()) });
    assert!(is_stopping.await.is_some(), "the node ignores SIGTERM\n{}", cluster.logs());
    call
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_skips_a_stopping_voter() {
    // Long timers keep the leader in place on a busy machine.
    let extra_config = "[raft]\nelection_min_ms = 1000\nelection_max_ms = 2000\n".to_owned();
    let mut cluster =
        Cluster::start(binary(), 5, ClusterOptions { extra_config, ..ClusterOptions::production() });
    cluster.wait_all_ready().await;
    let leader = cluster.leader().await;
    let voter = if leader == 4 { 3 } else { 4 };
    let voter_id = cluster.status(voter).await.unwrap().node_id;
    let _call = begin_slow_stop(&cluster, voter).await;
    assert!(cluster.stop(leader).success());
    let log = cluster.log(leader);
    assert!(log.contains("transferred the leadership, because it is stopping"), "{log}");
    assert!(!log.contains(&format!("\"heir\":{voter_id}")), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_skips_a_checkpoint_that_lacks_space() {
    let Some(tmpfs) = Tmpfs::mount(100) else { return };
    let options = ClusterOptions { data_dirs: vec![tmpfs.data_dir()], ..ClusterOptions::production() };
    let mut cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    tmpfs.fill(3 << 20);
    assert!(cluster.stop(0).success());
    let log = cluster.log(0);
    assert!(
        log.contains("too full for the final checkpoint") && !log.contains("timed out; the next start"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_lifts_the_rate_limit_of_checkpoints() {
    let options = ClusterOptions { checkpoint_mib_per_second: 1, ..ClusterOptions::production() };
    let mut cluster = Cluster::start(binary(), 1, options);
    cluster.wait_all_ready().await;
    Caller::new(&cluster.endpoints()).create_hubs(HUBS).await;
    // At the configured rate, these devices would take longer than a stop may.
    let ids: String = (0..120_000).map(|no| format!("{no:0128}\n")).collect();
    let file = cluster.path("devices.txt");
    std::fs::write(&file, ids).unwrap();
    cluster.cli(0).ok(&format!("import {} --hub hub-0.example.net", file.display()));
    assert!(cluster.stop(0).success());
    let log = cluster.log(0);
    assert!(log.contains("completed a checkpoint") && !log.contains("final checkpoint"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_stop_reports_no_lost_quorum() {
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::production());
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(HUBS).await;
    write(&cluster, &caller, &[(0, 0)]).await;
    let _call = begin_slow_stop(&cluster, 2).await;
    assert!(cluster.wait_for_exit(2).is_some_and(|status| status.success()));
    let log = cluster.log(2);
    let (_, while_stopping) = log.split_once(r#""message":"stopping""#).unwrap();
    assert!(!while_stopping.contains("\"ERROR\""), "{log}");
}
