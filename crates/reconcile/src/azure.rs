//! The reconciler's interface to DPS and hubs, and its REST implementation.

pub mod authority;
pub mod client;
mod enrollment_writer;
pub mod listing;
pub mod scope_access;
