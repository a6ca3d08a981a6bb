//! Errors from loading TLS files and from handshakes. They never contain key material.

use std::io;
use std::path::PathBuf;

use berth_io::text::display_name;
use berth_io::tls::{cause, certificate_problem, reword};

use super::verify::Expected;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{} cannot be read: {source}", display_name(path))]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} contains no PEM {what}")]
    Pem { path: PathBuf, what: &'static str },
    #[error("cannot use {}: {problem}", display_name(path))]
    Unusable { path: PathBuf, problem: String },
    #[error("the TLS name `{0}` is invalid; expected a DNS name, such as node.berth.internal")]
    NodeName(String),
    #[error("cannot set up TLS: {0}")]
    Invalid(#[from] rustls::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The server may be restarting or overloaded, or it may not support TLS.
    #[error("the server closed the connection during the TLS handshake")]
    Closed,
    /// The server responded in another protocol.
    #[error("the server did not answer the TLS handshake; check that it runs with --tls")]
    NotTls,
    /// The other side's certificate is not acceptable.
    #[error("{0}")]
    Certificate(String),
    #[error("the TLS handshake failed: {0}")]
    Io(io::Error),
}

impl HandshakeError {
    pub(super) fn certificate(expected: &Expected, error: &rustls::Error) -> Self {
        let side = if matches!(expected, Expected::Client) { "client" } else { "server" };
        Self::Certificate(format!("the {side} certificate {}", certificate_problem(error)))
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match cause(&error) {
            Some(error @ rustls::Error::InvalidCertificate(_)) => Self::certificate(&Expected::Node, error),
            Some(rustls::Error::InvalidMessage(_)) => Self::NotTls,
            _ if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => Self::Closed,
            _ => Self::Io(reword(error)),
        }
    }
}

impl From<HandshakeError> for io::Error {
    fn from(error: HandshakeError) -> Self {
        Self::other(error)
    }
}

/// A trusted certificate lacks the expected name. The text continues "the certificate".
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NameMismatch(pub(super) String);
