//! Reads files, secrets and host names with limits, and explains TLS errors.
//!
//! `berth-client` exposes [`KeySource`], [`Secret`] and [`CredentialError`], so they are part of its stable API.

pub mod blocking;
mod secret;
pub mod text;
pub mod tls;

pub use secret::{
    CredentialError, KEY_BYTES_MAX, KEY_BYTES_MIN, KeySource, OTHER_HOST, SECRET_BYTES_MAX, Secret,
    UNTRUSTED_HOST,
};
