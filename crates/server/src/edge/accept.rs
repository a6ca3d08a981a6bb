//! Takes connections in: so many at most, set up for small messages, and none left behind at the end.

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
use super::registry::{ListenerLimits, Registry};

/// Connections that the kernel holds ready while we are busy.
const BACKLOG: u32 = 1_024;
/// First pause after a failed accept: out of file descriptors, the next attempt fails at once.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Longest pause; by then a connection may have closed and left its descriptor.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long calls in flight may take to finish when the listener stops.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// Silence on a connection after which the kernel asks whether the other side is there.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
/// Pauses between its questions.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// Between two lines of the log that say that connections are refused.
const TELL_EVERY: Duration = Duration::from_secs(60);
/// Unanswered questions that end the connection.
const KEEPALIVE_TRIES: u32 = 3;
/// Time between checks for stalled connections.
const STALL_CHECK: Duration = Duration::from_secs(1);

/// Why an address cannot be listened on.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Somebody else has it.
    #[error(
        "cannot listen on {addr}: the port is in use, perhaps by another node of Berth; stop that program, or choose \
         another address (port 0 takes a free one)"
    )]
    InUse {
        /// The address.
        addr: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// The system refuses.
    #[error("cannot listen on {addr}: {source}")]
    Refused {
        /// The address.
        addr: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
}

/// A connection's view of the listener's life.
#[derive(Debug, Clone)]
pub struct Stopping(watch::Receiver<bool>);

/// A connection that was taken in, set up so that small messages are not delayed.
#[derive(Debug)]
pub struct Accepted {
    /// The socket.
    pub stream: TcpStream,
    /// Signals that the listener stops.
    pub stopping: Stopping,
    /// The connection's address and resource usage.
    pub account: Arc<Account>,
    pub(super) intake: Arc<Intake>,
}

/// A port that is bound and not listened on yet: who comes is refused at once, and turns to another node. Whoever else is about to
/// listen on it is met only by [`Port::listen`].
#[derive(Debug)]
pub struct Port {
    socket: TcpSocket,
    addr: SocketAddr,
}

impl Port {
    /// Takes the port of `addr`.
    ///
    /// # Errors
    /// [`ListenError`] with the address and what to do.
    pub fn take(addr: SocketAddr) -> Result<Self, ListenError> {
        let open = || {
            let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // A node that restarts takes its port back from connections that linger in TIME_WAIT.
            socket.set_reuseaddr(true)?;
            socket.bind(addr)?;
            let addr = socket.local_addr()?;
            Ok(Self { socket, addr })
        };
        open().map_err(|source| refused(addr, source))
    }

    /// Its address; where any free port was asked for, with the one that was taken.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Listens on it.
    ///
    /// # Errors
    /// [`ListenError`] with the address and what to do.
    pub fn listen(self) -> Result<TcpListener, ListenError> {
        let Self { socket, addr } = self;
        socket.listen(BACKLOG).map_err(|source| refused(addr, source))
    }
}

/// Listens on `addr`.
///
/// # Errors
/// [`ListenError`] with the address and what to do.
pub fn listen(addr: SocketAddr) -> Result<TcpListener, ListenError> {
    Port::take(addr)?.listen()
}

fn refused(addr: SocketAddr, source: io::Error) -> ListenError {
    match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse { addr, source },
        _ => ListenError::Refused { addr, source },
    }
}

/// Runs `serve` for every connection until `stop`; then no more are taken, those there are told, and what has not
/// ended five seconds later is cut. At a connection limit, a new connection replaces an idle one or is closed.
pub async fn accept<S, F>(
    listener: TcpListener,
    limits: ListenerLimits,
    stop: impl Future<Output = ()>,
    serve: S,
) where
    S: Fn(Accepted) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let (tell, stopping) = watch::channel(false);
    let mut connections = JoinSet::<()>::new();
    let mut stop = pin!(stop);
    let (mut backoff, mut told) = (BACKOFF_MIN, None);
    let (limit, per_address, budget) =
        (limits.connections.limit(), limits.per_address, Arc::clone(&limits.budget));
    let intake = Arc::<Intake>::default();
    let mut registry = Registry::new(limits);
    let mut stall_check = tokio::time::interval(STALL_CHECK);
    stall_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            Some(ended) = connections.join_next_with_id() => {
                registry.close(ended.as_ref().map_or_else(tokio::task::JoinError::id, |(id, ())| *id));
                report(ended.map(drop));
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
                let Some(pass) = registry.admit(peer.ip()) else {
                    if told.is_none_or(|told: Instant| told.elapsed() >= TELL_EVERY) {
                        told = Some(Instant::now());
                        tracing::warn!(%peer, limit, per_address, "connections are refused: the limit is reached");
                    }
                    continue;
                };
                if let Err(error) = set_up(&stream) {
                    tracing::debug!(%peer, %error, "a connection was gone before it was set up");
                    continue;
                }
                let stopping = Stopping(stopping.clone());
                let account = budget.account(peer);
                let task = connections.spawn(serve(Accepted {
                    stream,
                    stopping,
                    account: Arc::clone(&account),
                    intake: Arc::clone(&intake),
                }));
                registry.insert(account, task, pass);
            }
            Err(error) if is_of_one_connection(&error) => {}
            Err(error) => {
                tracing::warn!(%error, pause_ms = backoff.as_millis(), "cannot take a connection in; pausing");
                tokio::select! {
                    () = &mut stop => break,
                    () = tokio::time::sleep(backoff) => {}
                }
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }
    drop(listener);
    drain(connections, &tell).await;
}

async fn drain(mut connections: JoinSet<()>, tell: &watch::Sender<bool>) {
    tell.send_replace(true);
    let ended = tokio::time::timeout(DRAIN_MAX, async {
        while let Some(ended) = connections.join_next().await {
            report(ended);
        }
    });
    if ended.await.is_err() {
        tracing::info!(connections = connections.len(), "closing connections that did not end by themselves");
        connections.shutdown().await;
    }
}

fn set_up(stream: &TcpStream) -> io::Result<()> {
    // Small answers must not wait for a full segment: with Nagle's algorithm they take 40 ms.
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_TRIES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// The other side gave up before we took it in; the listener is well.
fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted)
}

fn report(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection's task panicked");
    }
}

impl Stopping {
    /// Waits until the listener stops.
    pub async fn wait(&mut self) {
        // A listener that is gone has stopped too.
        let _ = self.0.wait_for(|stopping| *stopping).await;
    }
}
