//! Helpers for input and output: bounded reads of files and secrets, connections to names, atomic file replacement,
//! escaping for terminals and shells, suggested `az` commands, and tables of metrics.
//!
//! `berth-client` exposes [`KeySource`], [`Secret`] and [`CredentialError`], so they are part of its stable API.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod az;
pub mod blocking;
pub mod connect;
pub mod fs;
mod metrics;
mod names;
mod secret;
pub mod shell;
pub mod terminal;
pub mod text;
pub mod tls;

pub use secret::{CredentialError, KEY_BYTES_MAX, KEY_BYTES_MIN, KeySource, SECRET_BYTES_MAX, Secret};
