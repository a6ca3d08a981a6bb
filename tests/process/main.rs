//! End-to-end tests with real processes, TCP and disks.
//!
//! | Module | Scenario |
//! |---|---|
//! | `crash` | Repeated kills under load |
//! | `targeted_kills` | Kills during a checkpoint, startup or snapshot install |
//! | `faults` | Pauses and graceful restarts under load |
//! | `network` | Partitions and slow links |
//! | `damage` | Corrupt files |
//! | `moves` | Leader kills during cut-overs |
//! | `handover` | Leader kills during migrations against the Azure emulator |
//! | `membership` | Adding, promoting and removing nodes |
//! | `forwarding` | Calls through a follower |
//! | `limits` | Overload from one client |
//! | `restarts` | Rolling restarts during lookups through the client library |
//! | `environment` | Ports in use, full disks and invalid files |
//! | `getting_started` | The commands in docs/getting-started.md |
//!
//! `BERTH_KILLS` sets the number of kills, `BERTH_SEED` repeats the random choices of an earlier run, and
//! `BERTH_BINARY` selects another binary.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their seed and measurements")]

mod common;
mod crash;
mod damage;
mod environment;
mod faults;
mod forwarding;
mod getting_started;
mod handover;
mod limits;
mod membership;
mod moves;
mod network;
mod restarts;
mod targeted_kills;
