//! The Berth server.
//!
//! [`run::Node`] opens a data directory, joins its cluster, and serves clients, peers and probes until
//! shutdown. Its inputs are [`config::Config`] and [`run::Dependencies`].

pub mod backup;
pub mod config;
pub mod health;
pub mod http;
pub mod metrics;
pub mod monitor;
pub mod notify;
pub mod rpc;
pub mod run;
pub mod web;
