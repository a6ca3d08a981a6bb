//! Storage for a Berth node.
//!
//! - [`log`]: the durable Raft log and vote.
//! - [`machine`]: the state machine, which applies the log to the pages.
//! - [`pages`]: the in-memory tables that hold the directory.
//! - [`disk`]: checkpoints and snapshots of those tables.
//! - [`raft`] and [`payload`]: the openraft types and the encoding of log entries.

pub mod disk;
pub mod log;
pub mod machine;
pub mod pages;
mod parallel;
pub mod payload;
pub mod raft;
