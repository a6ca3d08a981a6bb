//! Tests that need no cluster: the rules of `berth-core`, the wire and disk formats, and the example files.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod allocation;
mod balance;
mod changes;
mod checker;
mod deploy;
mod histories;
mod identity;
mod learn;
mod lifecycle;
mod member_check;
mod moves;
mod plans;
mod proto;
mod reconcile;
mod replies;
mod support;
mod topology;
mod traffic;
mod wire;
