//! Operations that the command line, the HTTP API and the console share.
//!
//! They make their calls through a [`Caller`](berth_proto::method::Caller). This Rust API is internal.

pub mod action;
pub mod formula;
pub mod hub_name;
pub mod position;
pub mod read;
pub mod review;
pub mod spec;
pub mod start;
