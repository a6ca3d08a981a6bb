//! End-to-end tests with real processes, TCP and disks.
//!
//! `tests/README.md` lists the subjects of the folders.
//!
//! `BERTH_KILLS` sets the number of kills, `BERTH_SEED` repeats the random choices of an earlier run, and
//! `BERTH_BINARY` selects another binary.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their seed and measurements")]

mod apps;
mod backups;
mod cluster;
mod common;
mod durability;
mod evacuations;
mod limits;
mod manual;
mod moves;
mod operations;
mod security;
mod sweeps;
