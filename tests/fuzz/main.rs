//! Mutation fuzzing of all input from disk, the log, peers and clients.
//!
//! Decoding must return a value or an error. It must not panic or allocate more than a small multiple of the
//! input size. Decoded values are then used as a node would use them: commands are applied, rows re-encoded
//! and snapshots installed.
//!
//! Each test makes small changes to valid encodings, so that it reaches most of a decoder. The default run
//! takes a few seconds. Set `BERTH_FUZZ_ROUNDS=N` for a longer run, or `BERTH_SEED=S` to replay one.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their seed and statistics")]

mod api;
mod commands;
mod files;
mod hook;
mod log;
mod migrations;
mod moves;
mod mutate;
mod pages;
mod restores;
mod snapshots;
mod wire;

use std::sync::Once;

use berth_tests::strategies::{TimedProposal, histories};
use mutate::InputDump;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Resource, Rlimit, setrlimit};

/// Default number of rounds. Expensive tests run a fraction of them.
const ROUNDS: u32 = 800;
/// Memory limit of the process, about ten times its normal use. It catches decoders that trust a corrupt
/// length.
const MEMORY_BYTES_MAX: u64 = 3 << 30;

/// The seeded source of random input for one test.
struct Fuzzer {
    seed: u64,
    rounds: u32,
    random: StdRng,
    runner: TestRunner,
}

impl Fuzzer {
    /// Creates a fuzzer that runs the configured number of rounds divided by `divisor`.
    fn new(label: &str, divisor: u32) -> Self {
        static LIMIT: Once = Once::new();
        LIMIT.call_once(|| {
            // An allocation over the limit aborts the process and prints the requested size.
            let limit = Some(MEMORY_BYTES_MAX);
            setrlimit(Resource::Data, Rlimit { current: limit, maximum: limit }).unwrap();
        });
        let env_number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
        let seed = env_number("BERTH_SEED").unwrap_or_else(rand::random);
        let rounds = env_number("BERTH_FUZZ_ROUNDS").and_then(|n| u32::try_from(n).ok()).unwrap_or(ROUNDS);
        let rounds = (rounds / divisor).max(1);
        println!("{label}: {rounds} rounds, seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &random.random::<[u8; 32]>());
        Self { seed, rounds, random, runner: TestRunner::new_with_rng(Config::default(), rng) }
    }

    /// Generates one value from `strategy`.
    fn draw<S: Strategy>(&mut self, strategy: &S) -> S::Value {
        strategy.new_tree(&mut self.runner).expect("the strategy generates a value").current()
    }

    /// Generates timestamped proposals for a small topology. `steps` bounds their number.
    fn history(&mut self, steps: usize) -> Vec<TimedProposal> {
        self.draw(&histories(steps))
    }

    /// Returns `original` with zero or more small changes, which may splice in parts of `other`.
    fn mutate(&mut self, original: &[u8], other: &[u8]) -> Vec<u8> {
        mutate::mutate(&mut self.random, original, other)
    }

    /// Mutates a random entry of `corpus`.
    fn mutate_any(&mut self, corpus: &[Vec<u8>]) -> Vec<u8> {
        let index = self.random.random_range(0..corpus.len());
        let other = self.random.random_range(0..corpus.len());
        self.mutate(&corpus[index], &corpus[other])
    }

    /// Returns a guard that prints `bytes` if the test panics.
    fn dump_on_panic<'a>(&self, label: &'static str, bytes: &'a [u8]) -> InputDump<'a> {
        InputDump { label, bytes, seed: self.seed }
    }
}
