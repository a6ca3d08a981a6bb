//! The `berth` commands that call a cluster, and the options, output and errors that all commands share.
//!
//! The `berth` crate builds the command tree from this crate and `berth-lab`. This API is internal and unstable.
//!
//! Every command reads device lists through `device_list`. `detect` picks the layout, and `limits` bounds each record.
//! `suspects` examines each ID in one pass and reports the doubtful ones when the list ends. It only warns, because any
//! valid ID can be a real device.
//!
//! `undo` decides from the history which devices return, and makes each write conditional on the revision that it has
//! read.
//!
//! `drill` and `discover` call Azure themselves. A drill finds what to remove by its name alone, so it keeps no state.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod apply;
pub mod atomic_file;
mod azure_args;
mod cluster;
mod connect_notice;
mod cost;
pub mod device;
mod device_list;
mod discover;
mod dispatch;
mod doctor;
mod drill;
mod export;
pub mod failure;
mod history;
pub mod import;
mod listing;
pub mod logging;
mod lookup;
mod migrate;
mod observations;
pub mod options;
pub mod parse;
mod placement;
mod position;
pub mod present;
pub mod progress;
mod prompt;
mod reconcile;
pub mod replaced;
mod report;
pub mod screen;
pub mod signals;
mod spool;
mod suggestion;
pub mod table;
pub mod text;
mod topology;
pub mod topology_file;
mod undo;
mod watch;
mod whoami;

pub use dispatch::ClientCommand;
