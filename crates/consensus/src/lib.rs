//! The replicated directory: reads, writes and membership.
//!
//! [`directory::Directory`] is the entry point for handlers and leader tasks. [`raft`] runs openraft beneath it.
//! [`fence`] keeps a deposed leader from writing to systems outside the cluster.
//!
//! Waking a thread costs as much as a message, so a read barrier stays on the client runtime. The peer responds on
//! Raft's runtime.
//!
//! Peer calls carry the restore epoch. A node that sees a higher one records it and stops permanently.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod directory;
pub mod fence;
pub mod metrics;
pub mod raft;
