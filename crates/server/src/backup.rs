//! Backups on request and on a schedule.

pub mod schedule;
pub mod source;
pub mod state;
