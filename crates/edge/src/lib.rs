//! Admits, limits and records the calls of a node. It knows nothing about Raft or the directory.
//!
//! [`listener`] runs the ports and their layers. They use [`access`] to identify callers, [`audit`] to record them and
//! [`metrics`] to count them.
//!
//! Except for lookups, `listener/share` limits each caller to half of a class and of the memory that streams keep.
//! `listener/budget` does so for buffers. Scans and their encoding run on `scan_pool`.
//!
//! [`tasks`] spawns the long-lived tasks of a node, and handles their panics.
//!
//! The node verifies a client's chain after the TLS handshake, so that it can explain a refusal in gRPC. After a
//! reload, each stream verifies its peer again, and unchanged token issuers keep their cached keys.
//!
//! A handler that spawns a task passes its audit scope on with `audit::inherit`.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod accept_loop;
pub mod access;
pub mod audit;
pub mod call_log;
pub mod config_file;
pub mod executor;
pub mod failure_log;
pub mod idle;
pub mod listener;
pub mod metrics;
pub mod open_files;
pub mod reload;
pub mod scan_pool;
pub mod tasks;
pub mod trace_context;
