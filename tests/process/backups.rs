//! Backups, restores and the loss of a majority.

pub mod hold;
mod rebuild;
mod recover;
pub mod restore;
mod scheduled;
