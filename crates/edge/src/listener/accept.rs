//! Binds listeners and admits their connections, with connection limits and graceful shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_host::net::{TcpListener, TcpSocket, TcpStream};
use futures_util::future::BoxFuture;
use socket2::TcpKeepalive;
use tokio::sync::watch;
use tokio::task::{Id, JoinSet};
use tokio::time::Instant;

use super::budget::Account;
use super::intake::Intake;
use super::registry::{ConnectionRegistry, ListenerLimits};
use crate::accept_loop::{self, Admission};

/// Time that calls in flight get to finish at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// Minimum interval between warnings about refused connections.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Unanswered probes after which the kernel closes the connection.
const KEEPALIVE_TRIES: u32 = 3;

#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error(
        "cannot listen on {addr}: the port is in use, possibly by another Berth node; stop that program \
         or choose another address (port 0 selects a free port)"
    )]
    InUse { addr: SocketAddr, source: io::Error },
    #[error("cannot listen on {addr}: {source}")]
    Io { addr: SocketAddr, source: io::Error },
}

/// Returns the first address that cannot be bound together with an earlier one.
pub fn find_overlap(addrs: &[SocketAddr]) -> Option<SocketAddr> {
    let covers = |a: &SocketAddr, b: &SocketAddr| {
        a.port() == b.port() && (a.ip() == b.ip() || (a.ip().is_unspecified() && a.is_ipv4() == b.is_ipv4()))
    };
    let mut fixed = addrs.iter().enumerate().filter(|(_, addr)| addr.port() != 0);
    let found = fixed.find(|(index, a)| addrs.iter().take(*index).any(|b| covers(a, b) || covers(b, a)));
    found.map(|(_, addr)| *addr)
}

/// Notifies a connection that its listener is shutting down.
#[derive(Debug, Clone)]
pub struct ListenerShutdown(watch::Receiver<bool>);

#[derive(Debug)]
pub struct AcceptedConnection<S = TcpStream> {
    pub stream: S,
    pub stopping: ListenerShutdown,
    /// The connection's address and resource usage.
    pub account: Arc<Account>,
    pub(super) intake: Arc<Intake>,
}

/// A port that is bound but not yet listening. Clients are refused immediately and can try another node.
///
/// A conflict with another socket that is also only bound does not appear until [`Self::listen`].
#[derive(Debug)]
pub struct BoundPort {
    socket: TcpSocket,
    addr: SocketAddr,
}

impl BoundPort {
    pub fn bind(addr: SocketAddr) -> Result<Self, ListenError> {
        let open = || {
            let socket = TcpSocket::bind(addr)?;
            let addr = socket.local_addr()?;
            Ok(Self { socket, addr })
        };
        open().map_err(|source| listen_error(addr, source))
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub fn listen(self) -> Result<TcpListener, ListenError> {
        let Self { socket, addr } = self;
        socket.listen().map_err(|source| listen_error(addr, source))
    }
}

pub fn listen(addr: SocketAddr) -> Result<TcpListener, ListenError> {
    BoundPort::bind(addr)?.listen()
}

fn listen_error(addr: SocketAddr, source: io::Error) -> ListenError {
    match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse { addr, source },
        _ => ListenError::Io { addr, source },
    }
}

/// Runs `serve` for each connection until `stop` completes. Open connections then get five seconds to finish.
///
/// At a connection limit, a new connection replaces an idle one or is closed.
pub fn accept(
    listener: TcpListener,
    limits: ListenerLimits,
    stop: BoxFuture<'static, ()>,
    serve: Box<ServeFn>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (shutdown, stopping) = watch::channel(false);
        let mut admission = LimitedAdmission {
            registry: ConnectionRegistry::new(limits),
            intake: Arc::default(),
            stopping: ListenerShutdown(stopping),
            last_warning: None,
            serve,
        };
        let connections = accept_loop::run(listener, stop, &mut admission).await;
        shutdown.send_replace(true);
        connections.drain(DRAIN_MAX).await;
    })
}

/// Serves one connection.
pub type ServeFn = dyn Fn(AcceptedConnection) -> BoxFuture<'static, ()> + Send;

struct LimitedAdmission {
    registry: ConnectionRegistry,
    intake: Arc<Intake>,
    stopping: ListenerShutdown,
    last_warning: Option<Instant>,
    serve: Box<ServeFn>,
}

impl Admission for LimitedAdmission {
    fn open(&mut self, stream: TcpStream, peer: SocketAddr, tasks: &mut JoinSet<()>) {
        let Some(permit) = self.registry.admit(peer.ip()) else {
            if self.last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARN_INTERVAL) {
                self.last_warning = Some(Instant::now());
                let limits = self.registry.limits();
                let (limit, per_address) = (limits.connections.limit(), limits.per_address);
                tracing::warn!(%peer, limit, per_address, "connections are refused: the limit is reached");
            }
            return;
        };
        if let Err(error) = configure_socket(&stream) {
            return tracing::debug!(%peer, %error, "cannot configure the accepted socket");
        }
        let account = self.registry.limits().budget.account(peer);
        let task = tasks.spawn((self.serve)(AcceptedConnection {
            stream,
            stopping: self.stopping.clone(),
            account: Arc::clone(&account),
            intake: Arc::clone(&self.intake),
        }));
        self.registry.insert(account, task, permit);
    }

    fn closed(&mut self, task: Id) {
        self.registry.close(task);
    }

    fn tick(&mut self) {
        self.registry.close_stalled();
    }
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    // Nagle's algorithm would delay small responses by 40 ms.
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_TRIES);
    stream.set_keepalive(&keepalive)
}

impl ListenerShutdown {
    /// Waits until the listener stops.
    pub async fn wait(&mut self) {
        // A dropped sender also means that the listener has stopped.
        let _ = self.0.wait_for(|stopping| *stopping).await;
    }
}
