//! Property tests and edge-case scenarios for `berth-core`, and tests of the linearizability checker.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod allocation;
mod balance;
mod changes;
mod checker;
mod histories;
mod identity;
mod learn;
mod lifecycle;
mod member_check;
mod moves;
mod plans;
mod reconcile;
mod replies;
mod support;
mod topology;
mod traffic;
