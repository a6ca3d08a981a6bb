//! Watch streams and the history, across partitions, node replacement and a restore.

use berth_client::{Client, Options, Watch};
use berth_proto::v1::watch_request::Start;
use berth_proto::v1::{Change, DeviceEvent, WatchRequest};
use berth_tests::load::Caller;
use berth_tests::process::{Cluster, ClusterOptions, Network, eventually};

use crate::backups::restore::{data_dir, regrow, start, wipe};
use crate::common::{binary, write};

fn client(cluster: &Cluster, nodes: &[usize]) -> Client {
    let endpoints: Vec<_> = nodes.iter().map(|node| cluster.endpoints()[*node].to_string()).collect();
    Client::connect(&endpoints, Options::default()).unwrap()
}

/// Returns all device events that one node has, and the last token.
async fn history(cluster: &Cluster, node: usize) -> (Vec<(u64, Change, DeviceEvent)>, Start) {
    let request =
        WatchRequest { start: Some(Start::Last(u64::MAX)), stop_at_head: true, ..Default::default() };
    let mut watch = client(cluster, &[node]).watch(request).await.unwrap();
    let (mut events, mut token) = (Vec::new(), Start::Last(0));
    while let Some(message) = watch.next().await.unwrap() {
        let (header, change) = (message.header.unwrap(), message.change.unwrap_or_default());
        events.extend(message.devices.into_iter().map(|event| (header.revision, change.clone(), event)));
        token = Start::AfterToken(header.token);
    }
    events.sort_by_key(|(revision, _, event)| (*revision, event.device_id.clone()));
    (events, token)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_a_restore_during_a_cut_over_and_new_nodes() {
    let (mut cluster, _) = start(3).await;
    let (cli, dir) = (cluster.cli(0), data_dir(&cluster, 0));
    cli.ok("migrate create device-0001 device-0002 --to hub-1.example.net --cut-over --reason closing");
    cli.ok("migrate start 1");
    let (before, old_token) = history(&cluster, 0).await;
    assert_eq!((before.len(), &*before[11].1.reason), (12, "closing"));
    cli.ok(&format!("backup --out {dir}.berth"));
    for node in 1..3 {
        assert_eq!(history(&cluster, node).await.0, before);
    }

    (1..3).for_each(|node| cluster.kill(node));
    wipe(&mut cluster, 0);
    cli.ok(&format!("restore {dir}.berth --data-dir {dir} --node-name n1"));
    cluster.spawn(0);
    cluster.leader().await;
    regrow(&mut cluster, 0).await;
    for node in 0..3 {
        assert_eq!(history(&cluster, node).await.0, before);
    }
    let resumed =
        client(&cluster, &[1]).watch(WatchRequest { start: Some(old_token), ..Default::default() }).await;
    assert_eq!(resumed.unwrap_err().api_error().unwrap().reason(), "TOKEN_BEFORE_RESTORE");
}

/// Returns the revision and the node of the next change.
async fn next_change(watch: &mut Watch) -> (u64, String) {
    let next = async {
        loop {
            match watch.next().await {
                Ok(Some(message)) if message.change.is_some() => break message.header.unwrap(),
                other => assert!(other.is_ok() || other.unwrap_err().is_unavailable()),
            }
        }
    };
    let header =
        tokio::time::timeout(berth_tests::process::WAIT_TIMEOUT, next).await.expect("no change arrived");
    (header.revision, header.served_by)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_of_an_isolated_node_continues_on_another() {
    let network = Network::default();
    let options = ClusterOptions { network: Some(network.clone()), ..ClusterOptions::default() };
    let cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(2).await;
    let client = client(&cluster, &[0, 1, 2]);
    let mut watch = eventually(|| async { client.watch(WatchRequest::default()).await.ok() }).await.unwrap();
    let written = write(&cluster, &caller, &[(0, 0)]).await;
    let (revision, name) = next_change(&mut watch).await;
    assert_eq!(revision, written);

    let isolated = cluster.nodes().iter().position(|node| node.name == name).unwrap();
    (1..3).for_each(|offset| network.cut(isolated, (isolated + offset) % 3));
    let started = std::time::Instant::now();
    let written = write(&cluster, &caller, &[(0, 1)]).await;
    let (revision, other) = next_change(&mut watch).await;
    println!("the stream continued after {} ms", started.elapsed().as_millis());
    assert!(revision == written && other != name, "revision {revision} from {other}");
}
