//! Backups on request and on a schedule.

pub(crate) mod checkpoint;
mod growth;
pub mod schedule;
pub mod source;
pub mod state;
