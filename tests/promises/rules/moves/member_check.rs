//! Simulates migrations with the real member state machine, `judge` and `decide`, against a model of DPS and devices.
//!
//! Each run first injects faults, operator commands, outside writes and a restore, and checks safety after every step.
//! It then stops the faults, checks progress, ends the migration and compares the enrollments with the directory.
//! Some devices ignore nudges, and some never register again.
//! `BERTH_SEED=N` replays one run, and `BERTH_RUNS=N` sets the number of runs.
//!
//! In this model, DPS never applies a write after its call has ended. The simulation in `tests/sim` has such writes.

mod device;
mod directory;
mod disconnect;
mod leader;
mod properties;
mod schedule;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use schedule::MemberModel;

const RUNS: u64 = 3_000;

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

fn run(seed: u64) -> MemberModel {
    let mut simulation = MemberModel::new(seed);
    let result = catch_unwind(AssertUnwindSafe(|| simulation.run()));
    assert!(result.is_ok(), "{}\nreplay with BERTH_SEED={seed}", simulation.trace.join("\n"));
    simulation
}

#[test]
fn members_move_safely_and_settle_or_show_a_reason() {
    if let Some(seed) = env_number("BERTH_SEED") {
        run(seed);
        return;
    }
    let seeds = 0..env_number("BERTH_RUNS").unwrap_or(RUNS);
    let endings: BTreeSet<_> = seeds.map(run).map(|run| (run.kind, run.phase())).collect();
    assert_eq!(
        endings.len(),
        9,
        "each kind of migration must be completed, rolled back and cancelled: {endings:?}"
    );
}

#[test]
fn group_member_settles_although_its_old_identity_is_disabled() {
    run(21_269);
}

#[test]
fn same_seed_gives_same_trace() {
    assert_eq!(run(7).trace, run(7).trace);
    assert_ne!(run(7).trace, run(8).trace);
}
