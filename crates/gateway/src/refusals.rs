//! Logs the connections that the gateway turns away. Many clients report only that the connection failed.

use std::error::Error;
use std::io;
use std::net::SocketAddr;

use berth_amqp::ConnectionError;
use berth_edge::failure_log::LineLimit;

/// The reason for a refusal. It must not contain a credential.
///
/// As a response extension, it explains a connection that ends without an authenticated call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refused(pub(crate) String);

#[derive(Default)]
pub(crate) struct RefusalLog(LineLimit);

impl RefusalLog {
    /// Logs the error that ended a connection.
    pub(crate) fn record(&self, peer: SocketAddr, error: &(dyn Error + 'static)) {
        let omitted = is_refusal(error).then(|| self.0.admit("refusal")).flatten();
        match omitted {
            Some(0) => tracing::warn!(%peer, %error, "refused a connection"),
            Some(omitted) => tracing::warn!(%peer, %error, omitted, "refused a connection"),
            None => tracing::debug!(%peer, %error, "connection failed"),
        }
    }
}

/// Returns false if the peer left or the network failed, as with a load balancer's probe.
fn is_refusal(error: &(dyn Error + 'static)) -> bool {
    error.is::<Refused>()
        || error.downcast_ref().is_some_and(ConnectionError::is_refusal)
        || error.downcast_ref().is_some_and(hyper::Error::is_parse)
        // A failed TLS handshake.
        || error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::InvalidData)
}
