//! The kit that all test programs share. `tests/README.md` says which harness a test should use.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their seed and measurements")]

pub mod azure;
pub mod clock;
pub mod emulator;
pub mod final_check;
pub mod history;
#[path = "../../crates/auth/src/token/mock.rs"]
pub mod issuer;
pub mod load;
pub mod migration_steps;
pub mod node;
pub mod process;
pub mod seeds;
pub mod strategies;

/// Returns true if tests should rewrite their records and generated pages. insta reads the same variable.
pub fn updates_records() -> bool {
    std::env::var("INSTA_UPDATE").is_ok_and(|value| value == "always")
}
