//! Logs the connections that the gateway turns away. Many clients report only that the connection failed.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use berth_amqp::ConnectionError;
use parking_lot::Mutex;

/// Anyone can connect, so each listener logs at most this many refusals per [`WINDOW`].
const LINES_MAX: u64 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// The reason for a refusal. It must not contain a credential.
///
/// As a response extension, it explains a connection that ends without an authenticated call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refused(pub(crate) String);

#[derive(Default)]
pub(crate) struct RefusalLog(Mutex<Window>);

#[derive(Default)]
struct Window {
    start: Option<Instant>,
    refusals: u64,
}

impl RefusalLog {
    /// Logs the error that ended a connection.
    pub(crate) fn record(&self, peer: SocketAddr, error: &(dyn Error + 'static)) {
        let omitted = is_refusal(error).then(|| self.0.lock().admit(Instant::now())).flatten();
        match omitted {
            Some(0) => tracing::warn!(%peer, %error, "refused a connection"),
            Some(omitted) => tracing::warn!(%peer, %error, omitted, "refused a connection"),
            None => tracing::debug!(%peer, %error, "connection failed"),
        }
    }
}

impl Window {
    /// Counts a refusal. If it may be logged, returns the number that were omitted since the previous line.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.start.is_none_or(|start| now - start >= WINDOW) {
            let previous = std::mem::replace(self, Self { start: Some(now), refusals: 1 });
            return Some(previous.refusals.saturating_sub(LINES_MAX));
        }
        self.refusals += 1;
        (self.refusals <= LINES_MAX).then_some(0)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_refusals_are_counted_in_the_next_line() {
        let (mut window, start) = (Window::default(), Instant::now());
        assert_eq!((0..LINES_MAX + 7).filter_map(|_| window.admit(start)).count() as u64, LINES_MAX);
        assert_eq!(
            [1, 1, 2].map(|windows| window.admit(start + windows * WINDOW)),
            [Some(7), Some(0), Some(0)]
        );
    }
}
