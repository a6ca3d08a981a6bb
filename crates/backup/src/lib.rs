//! Backup files, and the folders and containers that store them.

pub mod file;
pub mod keys;
mod record;
pub mod target;
