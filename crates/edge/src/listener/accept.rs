//! Binds listeners and runs the accept loop, with connection limits and graceful shutdown.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::budget::Account;
use super::intake::Intake;
use super::registry::{ConnectionRegistry, ListenerLimits};

/// Length of the kernel's accept queue.
const BACKLOG: u32 = 1_024;
/// Initial backoff after a failed accept. Without it, the loop would spin when file descriptors run out.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Time that calls in flight get to finish at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// Minimum interval between warnings about refused connections.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Unanswered probes after which the kernel closes the connection.
const KEEPALIVE_TRIES: u32 = 3;
/// Time between checks for stalled connections.
const STALL_CHECK: Duration = Duration::from_secs(1);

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
            let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // Lets a restarted node bind while old connections are in TIME_WAIT.
            socket.set_reuseaddr(true)?;
            socket.bind(addr)?;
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
        socket.listen(BACKLOG).map_err(|source| listen_error(addr, source))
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
pub async fn accept<S, F>(
    listener: TcpListener,
    limits: ListenerLimits,
    stop: impl Future<Output = ()>,
    serve: S,
) where
    S: Fn(AcceptedConnection) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let (shutdown, stopping) = watch::channel(false);
    let mut connections = JoinSet::<()>::new();
    let mut stop = pin!(stop);
    let (mut backoff, mut last_warning) = (BACKOFF_MIN, None);
    let (limit, per_address, budget) =
        (limits.connections.limit(), limits.per_address, Arc::clone(&limits.budget));
    let intake = Arc::<Intake>::default();
    let mut registry = ConnectionRegistry::new(limits);
    let mut stall_check = tokio::time::interval(STALL_CHECK);
    stall_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            Some(result) = connections.join_next_with_id() => {
                registry.close(result.as_ref().map_or_else(tokio::task::JoinError::id, |(id, ())| *id));
                log_panic(result.map(drop));
                continue;
            }
            _ = stall_check.tick() => {
                registry.close_stalled();
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                backoff = BACKOFF_MIN;
                let Some(permit) = registry.admit(peer.ip()) else {
                    if last_warning
                        .is_none_or(|last_warning: Instant| last_warning.elapsed() >= WARN_INTERVAL)
                    {
                        last_warning = Some(Instant::now());
                        tracing::warn!(%peer, limit, per_address, "connections are refused: the limit is reached");
                    }
                    continue;
                };
                if let Err(error) = configure_socket(&stream) {
                    tracing::debug!(%peer, %error, "cannot configure the accepted socket");
                    continue;
                }
                let stopping = ListenerShutdown(stopping.clone());
                let account = budget.account(peer);
                let task = connections.spawn(serve(AcceptedConnection {
                    stream,
                    stopping,
                    account: Arc::clone(&account),
                    intake: Arc::clone(&intake),
                }));
                registry.insert(account, task, permit);
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                tracing::warn!(%error, pause_ms = backoff.as_millis(), "cannot accept a connection; backing off");
                tokio::select! {
                    () = &mut stop => break,
                    () = tokio::time::sleep(backoff) => {}
                }
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }
    drop(listener);
    drain(connections, &shutdown).await;
}

async fn drain(mut connections: JoinSet<()>, shutdown: &watch::Sender<bool>) {
    shutdown.send_replace(true);
    let drained = tokio::time::timeout(DRAIN_MAX, async {
        while let Some(result) = connections.join_next().await {
            log_panic(result);
        }
    });
    if drained.await.is_err() {
        tracing::info!(connections = connections.len(), "drain timed out; closing the remaining connections");
        connections.shutdown().await;
    }
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    // Nagle's algorithm would delay small responses by 40 ms.
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_TRIES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Returns whether an accept error affects only one connection, so that no backoff is needed.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted)
}

fn log_panic(result: Result<(), tokio::task::JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        tracing::error!(%error, "a connection's task panicked");
    }
}

impl ListenerShutdown {
    /// Waits until the listener stops.
    pub async fn wait(&mut self) {
        // A dropped sender also means that the listener has stopped.
        let _ = self.0.wait_for(|stopping| *stopping).await;
    }
}
