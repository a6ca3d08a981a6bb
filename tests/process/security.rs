//! TLS, tokens, roles, credentials and the audit log.

mod audit;
mod certs;
mod credentials;
mod expiry;
mod output;
mod roles;
pub mod secure_clients;
mod tls;
mod tokens;
