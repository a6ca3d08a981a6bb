//! Shifts the clocks of real nodes with libfaketime. `.ci/clock-jump` runs these tests.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use berth_client::{Client, Options, v1};
use berth_tests::azure::device;
use berth_tests::process::{Cluster, WAIT_TIMEOUT, eventually};
use tempfile::TempDir;

use crate::backups::hold::{run, start_with_azure, wait_for_output};
use crate::common::binary;
use crate::moves::cut_overs::HUBS;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs libfaketime"]
async fn single_node_reconciles_after_clock_jump() {
    let clocks = Clocks::new("+0");
    let (azure, cluster, _dir) = start_with_azure(clocks.launcher(), 1).await;
    clocks.set(0, "+1d");
    assign(&cluster, 0);
    assert!(evidence_time(&cluster, 0).await > SystemTime::now());
    // Return to a time behind Azure, so that a registration counts as newer without a wait for the skew margin.
    clocks.set(0, "-300");
    assign(&cluster, 1);
    wait_for_reset(&cluster).await;
    clocks.set(0, "+0");
    for no in 0..2 {
        azure.place_devices(vec![(device(no), HUBS[0].to_owned())]).await;
        wait_for_output(&cluster, &format!("reconcile device {} --json", device(no)), "CHANGED").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs libfaketime"]
async fn only_a_quorum_sets_the_clock_back() {
    let clocks = Clocks::new("+0");
    let (_azure, cluster, _dir) = start_with_azure(clocks.launcher(), 3).await;
    let (leader, imported) = (cluster.leader().await, evidence_time(&cluster, 2).await);
    clocks.set(leader, "-1d");
    // The leader checks the clocks once a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    clocks.set(leader, "+1d");
    wait_for_output(&cluster, &format!("cluster transfer n{}", leader + 1), "").await;
    assign(&cluster, 0);
    assert!(evidence_time(&cluster, 0).await > SystemTime::now());
    wait_for_output(&cluster, &format!("cluster transfer n{}", (leader + 1) % 3 + 1), "").await;
    wait_for_reset(&cluster).await;
    assign(&cluster, 1);
    assert!(evidence_time(&cluster, 1).await <= SystemTime::now());
    assert_eq!(evidence_time(&cluster, 2).await, imported, "the slow leader backdated a mapping");
    cluster.assert_equal_digests().await;
}

/// A launcher that reads each node's clock offset from a file.
struct Clocks(TempDir);

impl Clocks {
    fn new(offset: &str) -> Self {
        let clocks = Self(TempDir::new().unwrap());
        let library = std::env::var("BERTH_FAKETIME").expect("the path of libfaketimeMT.so.1");
        let script = format!(
            "#!/bin/sh\nexport FAKETIME_TIMESTAMP_FILE={:?}/$(grep ^node_name \"$3\" | cut -d'\"' -f2)\n\
             export LD_PRELOAD={library:?} FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1\n\
             exec {:?} \"$@\"\n",
            clocks.0.path(),
            binary()
        );
        std::fs::write(clocks.launcher(), script).unwrap();
        std::fs::set_permissions(clocks.launcher(), PermissionsExt::from_mode(0o700)).unwrap();
        (0..3).for_each(|node| clocks.set(node, offset));
        clocks
    }

    fn launcher(&self) -> PathBuf {
        self.0.path().join("berth")
    }

    fn set(&self, node: usize, offset: &str) {
        let next = self.0.path().join("next");
        std::fs::write(&next, offset).unwrap();
        std::fs::rename(next, self.0.path().join(format!("n{}", node + 1))).unwrap();
    }
}

fn assign(cluster: &Cluster, no: u64) {
    run(cluster, &format!("device assign {} --hub {} --mapping-only", device(no), HUBS[1]));
}

async fn wait_for_reset(cluster: &Cluster) {
    let reset = eventually(|| async { (evidence_time(cluster, 0).await <= SystemTime::now()).then_some(()) });
    assert!(reset.await.is_some(), "the evidence is still dated in the future\n{}", cluster.logs());
}

async fn evidence_time(cluster: &Cluster, no: u64) -> SystemTime {
    let options = Options { deadline: WAIT_TIMEOUT, ..Options::default() };
    let client = Client::connect(&[cluster.endpoints()[0].to_string()], options).unwrap();
    let result = client.lookup(&device(no), None).await.unwrap().result;
    let Some(v1::lookup_response::Result::Found(found)) = result else { panic!("{result:?}") };
    found.evidence.unwrap().time.unwrap().try_into().unwrap()
}
