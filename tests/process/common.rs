//! Helpers for the process tests.

use std::ops::Range;
use std::time::Duration;

use berth_tests::load::{Caller, WriteAttempt};
use berth_tests::process::{Cluster, eventually};
use rand::RngExt;
use rand::rngs::StdRng;

pub fn binary() -> String {
    berth_tests::process::binary_under_test(env!("CARGO_BIN_EXE_berth_under_test"))
}

/// Returns `BERTH_SEED` or a random seed, and prints it so that a failure can be reproduced.
pub fn seed() -> u64 {
    let configured = std::env::var("BERTH_SEED").ok().and_then(|text| text.parse().ok());
    let seed = configured.unwrap_or_else(rand::random);
    println!("seed {seed}");
    seed
}

/// Randomizes the timing of a fault. To wait for a condition, use `eventually`.
pub async fn random_sleep(random: &mut StdRng, ms: Range<u64>) {
    tokio::time::sleep(Duration::from_millis(random.random_range(ms))).await;
}

/// Retries a write on all nodes with one request ID. Returns its revision.
pub async fn write(cluster: &Cluster, caller: &Caller, items: &[(u32, u32)]) -> u64 {
    let request_id = uuid::Uuid::now_v7().to_string();
    let done = eventually(|| async {
        for node in 0..cluster.nodes().len() {
            if let WriteAttempt::Done(revision) = caller.write(node, &request_id, items).await {
                return Some(revision);
            }
        }
        None
    });
    done.await.unwrap_or_else(|| panic!("no node accepted the write\n{}", cluster.logs()))
}

/// Returns how often a test repeats its scenario: `BERTH_ROUNDS`, or else 2.
pub fn rounds() -> u32 {
    std::env::var("BERTH_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap())
}
