//! The Berth server.
//!
//! [`run::Node`] opens a data directory, joins its cluster, and serves clients, peers and probes until
//! shutdown. Its inputs are [`config::Config`] and [`run::Dependencies`].
//!
//! - A node restores lost pages from the log or a peer. It keeps its log and vote, because other nodes rely on them.
//! - **Blocking reads** (`io/blocking`). Files, host names and the disk are read on separate threads, one per source
//!   and with a time limit. `crates/server/clippy.toml` bans the direct calls. Startup may block, so `cli/service`
//!   gives it a thread. The log has one too (`commands/logging/queue`).
//! - **Scrub** (`run/tasks`). The node verifies its memory and checkpoint daily. It rewrites damaged pages on disk, and
//!   stops if its memory is inconsistent.
//! - A watch releases its snapshot before it sends, so a slow client pins no pages.
//! - The replicated counters omit finalized members, so `diagnose/finalized` counts them once on each node.
//! - A balance counts the members of migrations at their destination, so the next plan repeats no move.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod backup;
pub mod config;
mod diagnose;
pub mod health;
pub mod http;
pub mod metrics;
pub mod monitor;
pub mod notify;
mod plan;
pub mod rpc;
pub mod run;
pub mod web;
