//! The replicated directory: reads, writes and membership.
//!
//! [`directory::Directory`] is the entry point for handlers and leader tasks. [`raft`] runs openraft beneath it.
//! [`fence`] keeps a deposed leader from writing to systems outside the cluster.

pub mod directory;
pub mod fence;
pub mod metrics;
pub mod raft;
