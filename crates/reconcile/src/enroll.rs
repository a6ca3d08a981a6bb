//! Makes DPS and devices follow the directory.

pub mod enforce;
pub mod idle_rollback;
mod lost_source;
mod member;
pub mod nudge;
pub mod signs;
pub mod writer;
