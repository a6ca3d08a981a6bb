//! The Berth server.
//!
//! [`run::Node`] opens a data directory, joins its cluster, and serves clients, peers and probes until
//! shutdown. Its inputs are [`config::Config`] and [`run::Dependencies`].

pub mod access;
pub mod audit;
pub mod backup;
pub mod config;
pub mod directory;
pub mod edge;
pub mod fence;
pub mod health;
pub mod hook;
pub mod http;
pub mod metrics;
mod migrate;
pub mod monitor;
pub mod notify;
pub mod raft;
pub mod reconcile;
pub mod rpc;
pub mod run;
