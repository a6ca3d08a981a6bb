//! The addresses of a host name, and the order in which connections try them.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use berth_host::net::{TcpStream, race};
#[cfg(not(test))]
use berth_io::connect::look_up;
use berth_io::connect::{Connection, LookupFailure, Names, PATIENCE};
use parking_lot::Mutex;

#[cfg(test)]
use super::tests::look_up;

static NAMES: Names = Names::new(look_up, PATIENCE, |LookupFailure { name, error, has_answer }| {
    if has_answer {
        let message =
            "cannot resolve the name of a node, so the client uses its last known addresses; check DNS";
        tracing::warn!(address = name, error, "{message}");
    }
});

#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// The last answer of the name server. It keeps its order, even if the name server rotates its answers.
    order: Mutex<Vec<SocketAddr>>,
    /// The address that last accepted a connection.
    connected: Mutex<Option<SocketAddr>>,
    /// The addresses that the client has left in this round. A near node that cannot serve would win every race.
    left: Vec<SocketAddr>,
}

impl Addresses {
    /// Connects to `name`, a `HOST:PORT`. `timeout` starts when the addresses are known.
    pub(super) async fn connect(&self, name: &str, timeout: Duration) -> io::Result<Connection> {
        Ok(NAMES.connect_with(name, |found| self.open(found, timeout)).await?)
    }

    async fn open(&self, mut found: Vec<SocketAddr>, timeout: Duration) -> io::Result<TcpStream> {
        self.remember(&mut found);
        let connected = *self.connected.lock();
        found.sort_by_key(|address| Some(*address) != connected);
        let is_left = |address: &SocketAddr| Some(*address) != connected && self.left.contains(address);
        let (left, others): (Vec<_>, Vec<_>) = found.iter().copied().partition(is_left);
        let (first, later) = if others.is_empty() { (left, others) } else { (others, left) };
        let opening = race(TcpStream::connect(&first), timeout / 2, TcpStream::connect(&later));
        let stream = tokio::time::timeout(timeout, opening).await.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("connecting to {found:?} timed out after {timeout:?}"),
            )
        })??;
        *self.connected.lock() = Some(stream.peer_addr()?);
        Ok(stream)
    }

    /// Puts `found` into the order of the previous answer. New addresses come last.
    fn remember(&self, found: &mut Vec<SocketAddr>) {
        let mut order = self.order.lock();
        found.sort_by_key(|address| order.iter().position(|known| known == address).unwrap_or(usize::MAX));
        order.clone_from(found);
    }

    /// Returns 0 before the first connection attempt.
    pub(crate) fn count(&self) -> usize {
        self.order.lock().len()
    }

    /// Returns true if the address in use is one that the client has left, so no other one has accepted.
    pub(crate) fn has_returned(&self) -> bool {
        self.connected.lock().is_some_and(|connected| self.left.contains(&connected))
    }

    /// Returns the state after leaving the address in use. Returns `None` if none is in use, or there is no other.
    pub(super) fn after_leaving(&self) -> Option<Self> {
        let connected = (*self.connected.lock())?;
        let order = self.order.lock().clone();
        if order.len() < 2 {
            return None;
        }
        let mut left = vec![connected];
        let is_round_over = self.has_returned() || self.left.len() + 1 >= order.len();
        if !is_round_over {
            left.extend(&self.left);
        }
        Some(Self { order: Mutex::new(order), connected: Mutex::default(), left })
    }
}
