//! Errors that prevent the gateway from starting.

use std::net::SocketAddr;

use berth_azure::{CredentialError, EndpointError};
use berth_client::ResolverError;

use crate::config::TlsError;

/// An error from [`Gateway::start`](crate::Gateway::start).
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address}: {source}; choose another address, or port 0 for a free one")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A hub credential, a policy key or the token signing key file is unusable.
    #[error(transparent)]
    Credential(#[from] CredentialError),
    /// The Azure endpoint settings are invalid.
    #[error(transparent)]
    Endpoints(#[from] EndpointError),
    /// The directory endpoints are invalid.
    #[error(transparent)]
    Directory(#[from] Box<berth_client::Error>),
    #[error(transparent)]
    Resolver(#[from] ResolverError),
}
