//! Property tests and edge-case scenarios for `berth-core`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod allocation;
mod histories;
mod identity;
mod learn;
mod lifecycle;
#[path = "../../../../tests/src/migration_steps.rs"]
mod migration_steps;
mod moves;
mod plans;
mod reconcile;
mod replies;
#[allow(dead_code, reason = "these strategies serve other test targets too")]
#[path = "../../../../tests/src/strategies.rs"]
mod strategies;
mod support;
mod topology;
mod traffic;
