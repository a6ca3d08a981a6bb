//! Tests the resolver against a mock cluster, on a simulated machine.
#![cfg(debug_assertions)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod backoff;
mod batching;
mod device;
mod fallback;
mod faults;
mod first_step;
mod health;
mod herd;
mod link;
mod merging;
mod preference;
mod slowness;
mod status;
mod test_bed;
mod tokens;
mod traces;
mod transfers;
