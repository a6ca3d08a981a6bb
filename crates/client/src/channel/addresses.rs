//! The addresses of a host name, and the order in which connections try them.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::vec;

use parking_lot::Mutex;
#[cfg(not(test))]
use tokio::net::lookup_host;

#[cfg(test)]
use super::tests::lookup_host;

#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// The last answer of the name server. It keeps its order, even if the name server rotates its answers.
    order: Mutex<Vec<SocketAddr>>,
    /// The address that last accepted a connection.
    connected: Mutex<Option<IpAddr>>,
}

impl Addresses {
    /// Returns the current addresses of `host`. New ones come last.
    pub(super) async fn resolve(&self, host: &str) -> io::Result<vec::IntoIter<SocketAddr>> {
        let mut found = Vec::from_iter(lookup_host((host, 0)).await?);
        let mut order = self.order.lock();
        found.sort_by_key(|address| order.iter().position(|known| known == address).unwrap_or(usize::MAX));
        order.clone_from(&found);
        Ok(found.into_iter())
    }

    pub(super) fn record_connection(&self, peer: SocketAddr) {
        *self.connected.lock() = Some(peer.ip());
    }

    /// Returns 0 for an IP address, and for a name that is not resolved yet.
    pub(crate) fn count(&self) -> usize {
        self.order.lock().len()
    }

    /// Returns an order that starts after the address in use. Returns `None` if none is in use, or there is no other.
    pub(super) fn rotated(&self) -> Option<Self> {
        let connected = (*self.connected.lock())?;
        let mut order = self.order.lock().clone();
        if order.len() < 2 {
            return None;
        }
        let position = order.iter().position(|address| address.ip() == connected)?;
        order.rotate_left(position + 1);
        Some(Self { order: Mutex::new(order), connected: Mutex::default() })
    }
}
