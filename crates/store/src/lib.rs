//! Storage for a Berth node.
//!
//! - [`log`]: the durable Raft log and vote.
//! - [`machine`]: the state machine, which applies the log to the pages.
//! - [`pages`]: the in-memory tables that hold the directory.
//! - [`disk`]: checkpoints and snapshots of those tables.
//! - [`raft`] and [`payload`]: the openraft types and the encoding of log entries.
//!
//! Each page has a slot that keeps older versions while a root needs them. A persistent tree would be slower: copying a
//! node updates every child's reference count, about 16,000 cold counters for a batch of 1,000 devices. With slots, a
//! changed page costs one allocation and one swap.
//!
//! A power failure can destroy an open sled database, so Berth periodically rewrites all pages into a new one. It
//! closes the old one and keeps it as the fallback.
//!
//! The change log is a replicated table, so checkpoints, snapshots, backups and the digest cover it.
//!
//! A backup is a checkpoint's snapshot in a file (`backup/file`). Restore and recovery both load an `Image`, from a
//! backup or from a node's checkpoint and entire log. `machine/restore` raises its epochs and writes it as a
//! single-node cluster. `disk/replace` swaps the files, and rolls back after a crash.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod disk;
pub mod log;
pub mod machine;
pub mod pages;
mod parallel;
pub mod payload;
pub mod raft;
