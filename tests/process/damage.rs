//! Damage to the files of one node: found, told, repaired or refused; never a wrong answer, and never felt elsewhere.

use std::fs;
use std::path::{Path, PathBuf};

use berth_store::log::{LogStore, PurgeGate};
use berth_tests::history::{Seen, assert_linearizable};
use berth_tests::load::{Caller, Load, read_at};
use berth_tests::process::{Cluster, Health, Tuning, copy_dir, eventually, files_below, flip_bit};

use crate::common::{binary, seed, write};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Devices that are looked up after each damage.
const DEVICES: std::ops::Range<u32> = 0..200;
/// How many single bits are turned.
const FLIPS: u32 = 24;
/// How many lengths of the log are tried with a real node; all of them are opened.
const CUTS: usize = 12;

/// A cluster with some history, and its third node away.
async fn cluster_with_history(seed: u64, checkpoint_seconds: u64) -> (Cluster, Vec<Option<Seen>>) {
    let tuning = Tuning { checkpoint_seconds, checkpoint_mib_per_second: 0, ..Tuning::default() };
    let mut cluster = Cluster::start(binary(), 3, tuning);
    cluster.all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    let enough = eventually(|| {
        let done = load.accepted() >= 2_000;
        async move { done.then_some(()) }
    });
    assert!(enough.await.is_some(), "too slow a load\n{}", cluster.logs());
    assert_linearizable(&load.finish().await, seed);
    // The last entry has this one write, which may have to be repeated: the disk is still busy with the load.
    write(&cluster, &Caller::new(&cluster.endpoints()), &[(DEVICES.start, 0)]).await;
    cluster.equal_digests().await;
    cluster.kill(2);
    let truth = truth(&cluster).await;
    (cluster, truth)
}

/// What the whole nodes say.
async fn truth(cluster: &Cluster) -> Vec<Option<Seen>> {
    let caller = Caller::new(&cluster.endpoints());
    let devices: Vec<u32> = DEVICES.collect();
    let leader = cluster.leader().await;
    let answer = eventually(|| caller.look_up(leader, &devices, read_at::linearizable())).await;
    answer.expect("the leader answers").1
}

/// Starts the damaged node and sees what it does: true where it serves, and then rightly; false where it refuses.
async fn start_damaged(cluster: &mut Cluster, truth: &[Option<Seen>], what: &str) -> bool {
    cluster.clear_log(2);
    cluster.spawn(2);
    let serves = loop {
        if cluster.healthy(2, Health::Read).await {
            break true;
        }
        if let Some(status) = cluster.exit_status(2) {
            assert!(!status.success(), "{what}: a refusal is not a success");
            break false;
        }
        // The rest of the cluster goes on meanwhile.
        assert!(
            cluster.status(0).await.is_some() && cluster.status(1).await.is_some(),
            "{what}: felt elsewhere"
        );
    };
    if serves {
        let caller = Caller::new(&cluster.endpoints());
        let devices: Vec<u32> = DEVICES.collect();
        // From its own memory, first as it is and then at a barrier: both are right, since nothing was written since.
        for level in [read_at::local(), read_at::linearizable()] {
            let answer = eventually(|| caller.look_up(2, &devices, level.clone())).await;
            let (_, seen) = answer.unwrap_or_else(|| panic!("{what}: no answer\n{}", cluster.logs()));
            assert_eq!(seen, truth, "{what}: a wrong answer");
        }
        // With the others' entries it has their state.
        cluster.equal_digests().await;
    } else {
        let log = cluster.log(2);
        assert!(log.contains("--join"), "{what}: the refusal says how to replace the node: {log}");
        assert!(!log.contains("panicked"), "{what}: {log}");
    }
    let leader = cluster.leader().await;
    assert_ne!(leader, 2, "{what}: a damaged node leads");
    cluster.kill(2);
    serves
}

/// Single bits anywhere in the data directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bits_are_never_believed() {
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let (mut cluster, truth) = cluster_with_history(seed, 1).await;
    let data = cluster.nodes()[2].data_dir.clone();
    let whole = data.with_extension("whole");
    copy_dir(&data, &whole);
    let mut refused = 0;
    let files: Vec<PathBuf> =
        files_below(&data).into_iter().filter(|f| fs::metadata(f).unwrap().len() > 0).collect();
    for nth in 0..FLIPS {
        // Each file in turn, small ones too: a bit drawn over all bytes would never meet them.
        let file = &files[nth as usize % files.len()];
        let bit = random.random_range(0..fs::metadata(file).unwrap().len() * 8);
        flip_bit(file, bit);
        let what = format!("bit {bit} of {} (seed {seed})", file.strip_prefix(&data).unwrap().display());
        if !start_damaged(&mut cluster, &truth, &what).await {
            refused += 1;
        }
        copy_dir(&whole, &data);
    }
    println!("{FLIPS} bits in {} files: {refused} refusals, else served rightly", files.len());
    cluster.spawn(2);
    cluster.all_ready().await;
    cluster.equal_digests().await;
}

/// The log cut off at every byte of its last entry: like a write that the crash tore. The entry is lost, and comes back from
/// the others, who neither stall nor fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_cut_short_catches_up() {
    let seed = seed();
    // No checkpoint has what the log loses: only the others have it.
    let (mut cluster, truth) = cluster_with_history(seed, 3_600).await;
    let data = cluster.nodes()[2].data_dir.clone();
    let whole = data.with_extension("whole");
    copy_dir(&data, &whole);
    let file = log_file(&data);
    let length = fs::metadata(&file).unwrap().len();
    let last = last_entry(&file, length).expect("the log has entries");
    // What a log of some length ends with grows with the length: halving finds where the entry begins and ends.
    let shortest_with = |index: u64| {
        let (mut without, mut with) = (0, length);
        while with - without > 1 {
            let middle = without + (with - without) / 2;
            if last_entry(&file, middle) >= Some(index) { with = middle } else { without = middle }
        }
        with
    };
    let lengths: Vec<u64> = (shortest_with(last - 1)..shortest_with(last)).collect();
    for cut in &lengths {
        assert_eq!(last_entry(&file, *cut), Some(last - 1), "the log cut at byte {cut} of {length}");
    }
    for nth in 0..CUTS {
        let cut = lengths[nth * (lengths.len() - 1) / (CUTS - 1)];
        fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(cut).unwrap();
        let what = format!("{} cut at byte {cut} of {length}", file.display());
        assert!(start_damaged(&mut cluster, &truth, &what).await, "{what}: refused\n{}", cluster.log(2));
        assert!(last_of(&data.join("log")) >= Some(last), "{what}: entry {last} did not come back");
        copy_dir(&whole, &data);
    }
    println!("entry {last} lost at each of {} lengths, and back at each of {CUTS}", lengths.len());
}

/// The one file of a Raft log that is still short.
fn log_file(data: &Path) -> PathBuf {
    let mut files = files_below(&data.join("log"));
    files.retain(|file| fs::metadata(file).unwrap().len() > 0);
    assert_eq!(files.len(), 1, "{files:?}");
    files.remove(0)
}

/// The last entry of a log that ends after so many bytes.
fn last_entry(file: &Path, length: u64) -> Option<u64> {
    // Opening a cut log goes on in another file, so that each has a directory of its own.
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join(file.file_name().unwrap());
    fs::copy(file, &copy).unwrap();
    fs::OpenOptions::new().write(true).open(&copy).unwrap().set_len(length).unwrap();
    last_of(dir.path())
}

fn last_of(log: &Path) -> Option<u64> {
    let log = LogStore::open(log, PurgeGate::closed()).unwrap_or_else(|error| panic!("{error}"));
    log.last().map(|last| last.index())
}
