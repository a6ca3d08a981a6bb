//! The `berth bench`, `berth demo` and `berth emulator` commands.
//!
//! The `berth` crate includes them through its default feature `lab`. This API is internal and unstable.

pub mod bench;
pub mod demo;
pub mod emulator;
mod testbed;
