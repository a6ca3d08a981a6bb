//! Errors from loading TLS files and from handshakes. They never contain key material.

use std::io;
use std::path::PathBuf;

use rustls::CertificateError;

use super::verify::Expected;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{path} cannot be read: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} contains no PEM {what}")]
    Pem { path: PathBuf, what: &'static str },
    #[error("cannot use {path}: {problem}")]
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
        Self::Certificate(format!("the {side} certificate {}", describe(error)))
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(error @ rustls::Error::InvalidCertificate(_)) => Self::certificate(&Expected::Node, error),
            Some(rustls::Error::InvalidMessage(_)) => Self::NotTls,
            _ if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => Self::Closed,
            _ => Self::Io(error),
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

/// Returns the problem and its fix, as text that continues "the certificate".
pub(super) fn describe(error: &rustls::Error) -> String {
    use CertificateError as E;
    let rustls::Error::InvalidCertificate(error) = error else { return format!("is invalid: {error}") };
    match error {
        E::Expired | E::ExpiredContext { .. } => "has expired; renew it".to_owned(),
        E::NotValidYet | E::NotValidYetContext { .. } => "is not valid yet; check the clocks".to_owned(),
        E::UnknownIssuer | E::BadSignature => {
            "is not signed by a trusted authority; check that ca.crt contains its issuer".to_owned()
        }
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage; clients need clientAuth and servers need serverAuth".to_owned()
        }
        E::Other(other) if other.0.is::<NameMismatch>() => other.0.to_string(),
        error => format!("is invalid: {error}"),
    }
}
