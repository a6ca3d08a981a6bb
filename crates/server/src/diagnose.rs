//! Explains the state of devices and migrations, and resolves drift.

mod activity;
pub(crate) mod blocked;
pub(crate) mod finalized;
pub(crate) mod observations;
mod resolve;
