//! Identifies the other end of a connection by its TLS certificate or bearer token.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod tls;

pub mod token;

/// An alternative to the `authorization` header, with the same value. HTTP/2 libraries exclude `authorization` from
/// header compression, so they encode and decode the whole token on every call.
pub const TOKEN_HEADER: &str = "berth-authorization";
/// Binary gRPC metadata that declares the caller's name in UTF-8. It overrides `berth-actor`, which gRPC limits to ASCII.
pub const ACTOR_BINARY_HEADER: &str = "berth-actor-bin";
