//! The `berth bench`, `berth demo` and `berth emulator` commands.
//!
//! The `berth` crate includes them through its default feature `lab`. This API is internal and unstable.

pub mod bench;
pub mod demo;
pub mod emulator;
mod testbed;

/// A running command, which returns its exit code. An `async fn` would be compiled in the crate that awaits it.
pub type CommandFuture<'a> =
    futures_util::future::LocalBoxFuture<'a, Result<u8, berth_commands::failure::Failure>>;

/// Returns the line that `command` prints in a development build.
fn unoptimized_notice(command: &str) -> Option<String> {
    cfg!(debug_assertions).then(|| {
        format!(
            "Rates of this unoptimized build are not representative. Use `cargo run --release -- {command}`."
        )
    })
}
