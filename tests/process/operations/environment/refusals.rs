//! A server that cannot start prints one error, exits with code 1 and leaves its files unchanged.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use berth_tests::load::{Caller, Load, read_at};
use berth_tests::process::{
    Cluster, ClusterOptions, Health, copy_dir, eventually, files_below, flip_bit, pages_dirs,
};
use rand::RngExt;

use super::mount::Tmpfs;
use super::{REFUSED, assert_fails, berth};
use crate::common::binary;

/// Enough writes to purge the start of the log.
const WRITES: u64 = 800;
/// The first purge deletes nothing from disk, so wait for several.
const PURGES_MIN: usize = 3;

/// Returns the arguments for a server on ephemeral ports.
fn server_args(dir: &Path) -> Vec<String> {
    let mut args = vec!["server".to_owned(), "--data-dir".to_owned(), dir.display().to_string()];
    for flag in ["--listen", "--peer-listen", "--http-listen"] {
        args.extend([flag.to_owned(), "127.0.0.1:0".to_owned()]);
    }
    args
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_or_directory_in_use_prevents_start() {
    let mut cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let node = &cluster.nodes()[0];
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    for (position, addr) in [(4, node.client), (6, node.peer), (8, node.http)] {
        let mut args = server_args(&data);
        args[position] = addr.to_string();
        let output = berth(&args);
        let fragments = ["cannot listen on", &addr.to_string(), "the port is in use"];
        assert_fails(&args[position - 1], REFUSED, output.code, &output.err, &fragments);
        assert!(!data.exists(), "the server wrote data before it bound its ports");
    }
    let locked_dir = node.data_dir.display().to_string();
    let output = berth(&server_args(&node.data_dir));
    assert_fails(
        "a directory in use",
        REFUSED,
        output.code,
        &output.err,
        &[&locked_dir, "in use by another process"],
    );
    assert!(cluster.is_healthy(0, Health::Read).await, "the running node was affected");
    assert!(cluster.is_running(0));
}

#[test]
fn uncreatable_data_directory_prevents_start() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "not a directory").unwrap();
    for data in [file.clone(), file.join("below")] {
        let output = berth(&server_args(&data));
        assert_fails(
            "a file in its place",
            REFUSED,
            output.code,
            &output.err,
            &["cannot create", &data.display().to_string()],
        );
    }
    if let Some(tmpfs) = Tmpfs::mount(4) {
        tmpfs.make_read_only();
        let output = berth(&server_args(&tmpfs.data_dir()));
        assert_fails(
            "a read-only disk",
            REFUSED,
            output.code,
            &output.err,
            &["cannot create", "Read-only file system"],
        );
    }
}

/// A stopped single-node cluster with checkpoints and a purged log.
struct StoppedNode {
    cluster: Cluster,
    data: PathBuf,
    backup: PathBuf,
}

impl StoppedNode {
    async fn new() -> Self {
        let seed = rand::rng().random();
        println!("seed {seed}");
        let mut cluster = Cluster::start(
            binary(),
            1,
            ClusterOptions { checkpoint_mib_per_second: 0, ..ClusterOptions::default() },
        );
        cluster.wait_all_ready().await;
        let load = Load::start(cluster.endpoints(), seed).await;
        // Purged entries stay on disk until a later checkpoint makes them unnecessary.
        let mut purged = BTreeSet::new();
        let progress = eventually(|| {
            purged.extend(cluster.metric(0, "berth_raft_purged_index").filter(|index| *index > 0));
            let is_enough = load.accepted() > WRITES && purged.len() >= PURGES_MIN;
            async move { is_enough.then_some(()) }
        });
        assert!(progress.await.is_some(), "the log is never purged\n{}", cluster.logs());
        load.finish().await;
        assert!(cluster.stop(0).success());
        let data = cluster.nodes()[0].data_dir.clone();
        let backup = data.with_extension("whole");
        copy_dir(&data, &backup);
        Self { cluster, data, backup }
    }

    /// Asserts that the node refuses to start, then restores the backup.
    fn assert_refuses(&mut self, case: &str, fragments: &[&str]) {
        self.cluster.clear_log(0);
        self.cluster.spawn(0);
        let exit = self.cluster.wait_for_exit(0);
        let code =
            exit.unwrap_or_else(|| panic!("{case}: the node did not exit\n{}", self.cluster.logs())).code();
        assert_fails(case, REFUSED, code, &self.cluster.log(0), fragments);
        copy_dir(&self.backup, &self.data);
    }

    /// Asserts that the node starts with its devices, then stops it and restores the backup.
    async fn assert_serves(&mut self, case: &str) {
        self.cluster.clear_log(0);
        self.cluster.spawn(0);
        self.cluster.wait_ready(0, Health::Read).await;
        let caller = Caller::new(&self.cluster.endpoints());
        let devices: Vec<u32> = (0..200).collect();
        let response = eventually(|| caller.look_up(0, &devices, read_at::linearizable())).await;
        let (_, seen) = response.unwrap_or_else(|| panic!("{case}: no response\n{}", self.cluster.logs()));
        assert!(seen.iter().all(Option::is_some), "{case}: devices are lost");
        self.cluster.recount(0).await;
        assert!(self.cluster.stop(0).success(), "{case}");
        copy_dir(&self.backup, &self.data);
    }
}

/// Flips a bit in the middle of a file.
fn damage(file: &Path) {
    flip_bit(file, fs::metadata(file).unwrap().len() * 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_files_are_recovered_or_prevent_start() {
    let mut node = StoppedNode::new().await;
    let data = node.data.clone();

    damage(&data.join("IDENTITY"));
    node.assert_refuses("a damaged IDENTITY", &["IDENTITY", "is damaged", "--join"]);
    fs::write(data.join("IDENTITY"), "").unwrap();
    node.assert_refuses("an empty IDENTITY", &["IDENTITY", "is damaged", "--join"]);

    let logs: Vec<PathBuf> = files_below(&data.join("log"))
        .into_iter()
        .filter(|file| file.extension().is_some_and(|e| e == "wal"))
        .collect();
    damage(&logs[0]);
    node.assert_refuses("a damaged log", &["the Raft log in", "is damaged", "must not vote again", "--join"]);
    fs::remove_dir_all(data.join("log")).unwrap();
    node.assert_refuses("a missing log", &["its Raft log is empty", "must not vote again", "--join"]);

    // Without `CURRENT`, the node uses the page directory with the newest checkpoint. A tie is fatal, because
    // the log has been purged.
    damage(&data.join("CURRENT"));
    node.assert_serves("a damaged CURRENT with one active and one spare directory").await;
    let (referenced, others) = pages_dirs(&data);
    assert_eq!((referenced.len(), others.len()), (2, 0), "{referenced:?} {others:?}");
    let other = data.join("pages-77");
    copy_dir(&data.join(&referenced[1]), &other);
    damage(&data.join("CURRENT"));
    node.assert_refuses(
        "a damaged CURRENT with two candidate directories",
        &["DATA_LOSS", "CURRENT is damaged", "does not start empty"],
    );
    node.assert_serves("the intact directory").await;
}
