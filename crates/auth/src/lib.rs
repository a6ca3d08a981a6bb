//! Identifies the other end of a connection by its TLS certificate or bearer token.

pub mod tls;

pub mod token;

/// An alternative to the `authorization` header, with the same value. HTTP/2 libraries exclude `authorization` from
/// header compression, so they encode and decode the whole token on every call.
pub const TOKEN_HEADER: &str = "berth-authorization";
