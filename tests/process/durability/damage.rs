//! Corrupts the files of one node. The node must recover or refuse to start. It must never return wrong data
//! or affect the other nodes.

use std::fs;
use std::path::{Path, PathBuf};

use berth_store::log::{LogStore, PurgeGate};
use berth_tests::history::{ObservedMapping, assert_linearizable};
use berth_tests::load::{Caller, Load, read_at};
use berth_tests::process::{Cluster, ClusterOptions, Health, copy_dir, eventually, files_below, flip_bit};

use crate::common::{binary, rounds, seed, write};
use berth_tests::final_check::expect_errors;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Devices to verify after each corruption.
const DEVICES: std::ops::Range<u32> = 0..200;
const FLIPS_PER_ROUND: u32 = 12;
/// Number of truncated logs that a real node starts from. `LogStore` alone is tested at every length.
const TRUNCATIONS_PER_ROUND: usize = 6;

/// Runs a load and kills the third node. Returns the cluster and the expected mappings.
async fn cluster_with_history(seed: u64, checkpoint_seconds: u64) -> (Cluster, Vec<Option<ObservedMapping>>) {
    let options =
        ClusterOptions { checkpoint_seconds, checkpoint_mib_per_second: 0, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    let progress = eventually(|| {
        let done = load.accepted() >= 600;
        async move { done.then_some(()) }
    });
    assert!(progress.await.is_some(), "the load stalled\n{}", cluster.logs());
    assert_linearizable(&load.finish().await, seed);
    // Make the last log entry a single write. It may need retries while the disk is busy.
    write(&cluster, &Caller::new(&cluster.endpoints()), &[(DEVICES.start, 0)]).await;
    cluster.assert_equal_digests().await;
    cluster.kill(2);
    let expected = leader_mappings(&cluster).await;
    (cluster, expected)
}

async fn leader_mappings(cluster: &Cluster) -> Vec<Option<ObservedMapping>> {
    let caller = Caller::new(&cluster.endpoints());
    let devices: Vec<u32> = DEVICES.collect();
    let leader = cluster.leader().await;
    let response = eventually(|| caller.look_up(leader, &devices, read_at::linearizable())).await;
    response.expect("the leader answers").1
}

/// Starts the damaged node. Returns true if it serves correct data, and false if it refuses to start.
async fn start_damaged(cluster: &mut Cluster, expected: &[Option<ObservedMapping>], case: &str) -> bool {
    cluster.clear_log(2);
    cluster.spawn(2);
    let serves = loop {
        if cluster.is_healthy(2, Health::Read).await {
            break true;
        }
        if let Some(status) = cluster.exit_status(2) {
            assert!(!status.success(), "{case}: expected a failure exit code");
            break false;
        }
        // The other nodes must stay available.
        assert!(
            cluster.status(0).await.is_some() && cluster.status(1).await.is_some(),
            "{case}: another node was affected"
        );
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    };
    if serves {
        let caller = Caller::new(&cluster.endpoints());
        let devices: Vec<u32> = DEVICES.collect();
        // Nothing was written since the kill, so a local lookup must also be current.
        for level in [read_at::local(), read_at::linearizable()] {
            let response = eventually(|| caller.look_up(2, &devices, level.clone())).await;
            let (_, seen) = response.unwrap_or_else(|| panic!("{case}: no response\n{}", cluster.logs()));
            assert_eq!(seen, expected, "{case}: wrong mappings");
        }
        cluster.assert_equal_digests().await;
    } else {
        let log = cluster.log(2);
        assert!(log.contains("--join"), "{case}: the error must explain how to replace the node: {log}");
        assert!(!log.contains("panicked"), "{case}: {log}");
    }
    let leader = cluster.leader().await;
    assert_ne!(leader, 2, "{case}: the damaged node became leader");
    cluster.kill(2);
    serves
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bits_never_cause_wrong_results() {
    let _expected = expect_errors(&["ERROR"]);
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let (mut cluster, expected) = cluster_with_history(seed, 1).await;
    let data = cluster.nodes()[2].data_dir.clone();
    let backup = data.with_extension("whole");
    copy_dir(&data, &backup);
    let mut refused = 0;
    let files: Vec<PathBuf> =
        files_below(&data).into_iter().filter(|f| fs::metadata(f).unwrap().len() > 0).collect();
    let flips = FLIPS_PER_ROUND * rounds();
    for nth in 0..flips {
        // Rotate through the files. A uniform choice over all bytes would miss the small ones.
        let file = &files[nth as usize % files.len()];
        let bit = random.random_range(0..fs::metadata(file).unwrap().len() * 8);
        flip_bit(file, bit);
        let case = format!("bit {bit} of {} (seed {seed})", file.strip_prefix(&data).unwrap().display());
        if !start_damaged(&mut cluster, &expected, &case).await {
            refused += 1;
        }
        copy_dir(&backup, &data);
    }
    println!("{flips} bits in {} files: {refused} refused starts, all others served correctly", files.len());
    cluster.spawn(2);
    cluster.wait_all_ready().await;
    cluster.assert_equal_digests().await;
}

/// Truncates the log at every byte of its last entry, as a torn write would. The node must get the entry back
/// from its peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_truncated_log_catches_up() {
    let _expected = expect_errors(&["ERROR"]);
    let seed = seed();
    // Prevent checkpoints, so that only the peers have the lost entry.
    let (mut cluster, expected) = cluster_with_history(seed, 3_600).await;
    let data = cluster.nodes()[2].data_dir.clone();
    let backup = data.with_extension("whole");
    copy_dir(&data, &backup);
    let file = log_file(&data);
    let length = fs::metadata(&file).unwrap().len();
    let last = last_index_at_length(&file, length).expect("the log has entries");
    // Binary search for the shortest prefix that contains an entry.
    let shortest_with = |index: u64| {
        let (mut without, mut with) = (0, length);
        while with - without > 1 {
            let middle = without + (with - without) / 2;
            if last_index_at_length(&file, middle) >= Some(index) { with = middle } else { without = middle }
        }
        with
    };
    let lengths: Vec<u64> = (shortest_with(last - 1)..shortest_with(last)).collect();
    for cut in &lengths {
        assert_eq!(
            last_index_at_length(&file, *cut),
            Some(last - 1),
            "the log cut at byte {cut} of {length}"
        );
    }
    let truncations = TRUNCATIONS_PER_ROUND * rounds() as usize;
    for nth in 0..truncations {
        let cut = lengths[nth * (lengths.len() - 1) / (truncations - 1)];
        fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(cut).unwrap();
        let case = format!("{} cut at byte {cut} of {length}", file.display());
        assert!(start_damaged(&mut cluster, &expected, &case).await, "{case}: refused\n{}", cluster.log(2));
        assert!(last_index(&data.join("log")) >= Some(last), "{case}: entry {last} was not restored");
        copy_dir(&backup, &data);
    }
    println!("entry {last}: lost at {} lengths, restored in {truncations} starts", lengths.len());
}

/// Returns the only file of a short Raft log.
fn log_file(data: &Path) -> PathBuf {
    let mut files = files_below(&data.join("log"));
    files.retain(|file| fs::metadata(file).unwrap().len() > 0);
    assert_eq!(files.len(), 1, "{files:?}");
    files.remove(0)
}

/// Returns the last index in the first `length` bytes of a log file.
fn last_index_at_length(file: &Path, length: u64) -> Option<u64> {
    // Opening a truncated log creates a new file, so use a fresh directory.
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join(file.file_name().unwrap());
    fs::copy(file, &copy).unwrap();
    fs::OpenOptions::new().write(true).open(&copy).unwrap().set_len(length).unwrap();
    last_index(dir.path())
}

fn last_index(log: &Path) -> Option<u64> {
    let log = LogStore::open(log, PurgeGate::closed()).unwrap_or_else(|error| panic!("{error}"));
    log.last().map(|last| last.index())
}
