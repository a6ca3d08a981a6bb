//! Backups, restores and the loss of a majority.

mod authority;
pub mod hold;
mod rebuild;
mod recover;
pub mod restore;
mod scheduled;
