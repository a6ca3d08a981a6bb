//! Files and pipes that block must not stop a node.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use berth_tests::process::{Cluster, ClusterOptions};
use rustix::fs::{OFlags, fcntl_setfl};

use crate::common::binary;

fn make_pipe(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
}

#[tokio::test]
async fn pipe_as_credential_is_refused() {
    let mut cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let (cli, pipe) = (cluster.cli(0).env("BERTH_TIMEOUT", "20s"), cluster.path("pipe"));
    make_pipe(&pipe);
    cli.ok("stamp create s");
    cli.ok("hub create h.example --stamp s");
    let access = format!("--service-host 127.0.0.1:1 --credential-ref file:{}", pipe.display());
    cli.ok(&format!("scope create 0ne00000001 {access} --read-through true"));
    let output = cli.run("doctor --json");
    assert!(output.out.contains("use a regular file"), "{output:?}");
    let output = cli.run("lookup unknown --timeout 3s");
    assert!(output.code != Some(0) && cluster.log(0).contains("use a regular file"), "{output:?}");
    cli.ok("scope update 0ne00000001 --read-through false");
    assert!(cluster.stop(0).success());
}

#[tokio::test]
async fn node_serves_and_stops_while_its_log_is_not_read() {
    let mut cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    cluster.stop(0);
    let log = cluster.path("n1.log");
    fs::remove_file(&log).unwrap();
    make_pipe(&log);
    let mut pipe = File::options().read(true).write(true).open(&log).unwrap();
    fcntl_setfl(&pipe, OFlags::NONBLOCK).unwrap();
    while pipe.write(&[b'\n'; 4_096]).is_ok() {}
    cluster.spawn(0);
    // A failure message would otherwise read the pipe.
    fs::remove_file(&log).unwrap();

    cluster.wait_all_ready().await;
    cluster.cli(0).ok("stamp create west");
    assert!(cluster.stop(0).success());
}
