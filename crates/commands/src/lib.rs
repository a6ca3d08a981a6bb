//! The `berth` commands that call a cluster, and the options, output and errors that all commands share.
//!
//! The `berth` crate builds the command tree from this crate and `berth-lab`. This API is internal and unstable.

pub mod apply;
pub mod atomic_file;
pub mod cluster;
mod connect_notice;
pub mod cost;
pub mod device;
mod device_list;
pub mod doctor;
pub mod export;
pub mod failure;
pub mod import;
mod listing;
pub mod logging;
pub mod lookup;
pub mod migrate;
pub mod options;
pub mod parse;
pub mod placement;
pub mod present;
pub mod progress;
pub mod reconcile;
pub mod report;
pub mod screen;
pub mod signals;
pub mod table;
pub mod text;
pub mod topology;
pub mod topology_file;
pub mod whoami;
