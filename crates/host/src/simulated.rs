//! The traits that a simulation implements.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use rand::rngs::SmallRng;
use tokio::io::{AsyncRead, AsyncWrite};

pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Connection>>> + Send>>;

/// The machine of one simulated process.
pub trait Host {
    fn now(&self) -> SystemTime;
    fn uptime(&self) -> Duration;
    /// Returns a generator with a new seed.
    fn generator(&self) -> SmallRng;
    /// Runs the reports in the order of these calls.
    fn finish_sync(&self, report: Box<dyn FnOnce() + Send>);
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn Port>>;
    fn connect(&self, addr: SocketAddr) -> Connecting;
}

/// A bound port. It refuses connections until [`Port::listen`].
pub trait Port: Debug + Send + Sync {
    fn addr(&self) -> SocketAddr;
    fn listen(&self);
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Box<dyn Connection>>;
}

/// One end of a connection.
pub trait Connection: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {
    fn peer_addr(&self) -> SocketAddr;
    fn poll_peek(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<usize>;
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<dyn Host>>> = const { RefCell::new(None) };
}

/// Sets the host of this thread. `None` selects the real machine.
pub fn set(host: Option<Rc<dyn Host>>) {
    CURRENT.set(host);
}

pub(crate) fn current() -> Option<Rc<dyn Host>> {
    CURRENT.with_borrow(Clone::clone)
}
