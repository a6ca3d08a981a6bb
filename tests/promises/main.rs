//! Tests that need no cluster: the rules of `berth-core`, the wire and disk formats, and the example files.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod checker;
mod final_check;
mod formats;
mod layers;
mod manual;
mod rules;
