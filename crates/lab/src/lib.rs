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
