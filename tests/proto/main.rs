//! Tests of `berth-proto`. They are in this package so that they compile without optimization.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod convert;
mod disk;
mod error;
mod method;
mod token;
