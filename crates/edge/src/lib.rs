//! Admits, limits and records the calls of a node. It knows nothing about Raft or the directory.
//!
//! [`listener`] runs the ports and their layers. They use [`access`] to identify callers, [`audit`] to record them and
//! [`metrics`] to count them.

pub mod accept_loop;
pub mod access;
pub mod audit;
pub mod config_file;
pub mod listener;
pub mod metrics;
pub mod reload;
pub mod scan_pool;
mod trace_context;
