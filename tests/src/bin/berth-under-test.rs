//! The `berth` binary, built in this package so that Cargo passes its path to the tests.

use std::process::ExitCode;

fn main() -> ExitCode {
    berth::main_with(std::env::args_os())
}
