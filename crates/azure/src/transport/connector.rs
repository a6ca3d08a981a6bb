//! The pool's connector. It applies address overrides, performs the TLS handshake and limits connections per
//! host.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use berth_host::net::TcpStream;
use berth_io::connect::{ConnectError, LookupFailure, Names, look_up};
use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsConnector;

use super::endpoints::{Endpoints, HttpScheme};
use super::{CONNECT_TIMEOUT, HOSTS_MAX};
use crate::error::ConnectStep;
use crate::id::HostName;

/// Longer than for a node, because public names resolve more slowly. A node's write to Azure has 2 s in all.
const DNS_PATIENCE: Duration = Duration::from_millis(500);

static NAMES: Names = Names::new(look_up, DNS_PATIENCE, |LookupFailure { name, error, has_answer }| {
    if has_answer {
        let message = "cannot resolve a host name, so Berth uses its last known addresses; check DNS";
        tracing::warn!(host = name, error, "{message}");
    }
});

#[derive(Clone)]
pub(super) struct Connector {
    state: Arc<ConnectorState>,
}

struct ConnectorState {
    endpoints: Endpoints,
    tls: TlsConnector,
    per_host_max: usize,
    hosts: Mutex<HashMap<HostName, Arc<HostLimits>>>,
    opened: AtomicU64,
    /// Number of connection attempts that are waiting for a permit.
    waiting: AtomicU64,
    waiting_peak: AtomicU64,
}

pub(super) struct HostLimits {
    /// Each request in flight holds one permit.
    pub(super) requests: Arc<Semaphore>,
    /// Each open connection holds one permit.
    connections: Arc<Semaphore>,
}

tokio::task_local! {
    /// Closes when the request completes or is dropped.
    ///
    /// If another connection becomes idle first, the pool continues the request's connection attempt in the
    /// background. This signal keeps such attempts from accumulating.
    static REQUEST_ALIVE: watch::Receiver<()>;
}

/// Runs a pool request. When it ends, its connection attempts stop waiting for permits.
pub(super) async fn with_request_scope<F: Future>(request: F) -> F::Output {
    let (sender, receiver) = watch::channel(());
    let output = REQUEST_ALIVE.scope(receiver, request).await;
    drop(sender);
    output
}

/// Counts a connection attempt as waiting until dropped.
struct WaitGuard<'a>(&'a ConnectorState);

impl<'a> WaitGuard<'a> {
    fn new(state: &'a ConnectorState) -> Self {
        let count = state.waiting.fetch_add(1, Ordering::Relaxed) + 1;
        state.waiting_peak.fetch_max(count, Ordering::Relaxed);
        Self(state)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connector {
    pub(super) fn new(endpoints: Endpoints, tls: TlsConnector, per_host_max: usize) -> Self {
        let (hosts, opened) = (Mutex::default(), AtomicU64::new(0));
        let (waiting, waiting_peak) = (AtomicU64::new(0), AtomicU64::new(0));
        let state = ConnectorState { endpoints, tls, per_host_max, hosts, opened, waiting, waiting_peak };
        Self { state: Arc::new(state) }
    }

    pub(super) fn endpoints(&self) -> &Endpoints {
        &self.state.endpoints
    }

    /// Opens a connection outside the pool and its limits.
    pub(super) async fn connect_amqp(&self, host: &HostName) -> io::Result<AmqpStream> {
        let mut tls = rustls::ClientConfig::clone(self.state.tls.config());
        tls.alpn_protocols.clear();
        self.state.connect(host, self.state.endpoints.amqp_address(host), &Arc::new(tls).into()).await
    }

    pub(super) fn opened(&self) -> u64 {
        self.state.opened.load(Ordering::Relaxed)
    }

    /// Returns the limits of `host`. Fails if it would exceed [`HOSTS_MAX`].
    pub(super) fn host_limits(&self, host: &HostName) -> io::Result<Arc<HostLimits>> {
        self.state.host_limits(host)
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> u64 {
        self.state.waiting.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn waiting_peak(&self) -> u64 {
        self.state.waiting_peak.load(Ordering::Relaxed)
    }
}

impl ConnectorState {
    fn host_limits(&self, host: &HostName) -> io::Result<Arc<HostLimits>> {
        let mut hosts = self.hosts.lock();
        if let Some(host_limits) = hosts.get(host) {
            return Ok(Arc::clone(host_limits));
        }
        if hosts.len() >= HOSTS_MAX {
            return Err(io::Error::other(format!(
                "cannot connect to {host}: the limit of {HOSTS_MAX} hosts is reached"
            )));
        }
        let permits = || Arc::new(Semaphore::new(self.per_host_max));
        let host_limits = Arc::new(HostLimits { requests: permits(), connections: permits() });
        hosts.insert(host.clone(), Arc::clone(&host_limits));
        Ok(host_limits)
    }

    /// Waits for a connection permit until the request ends.
    async fn acquire_connection(
        &self,
        host: &HostName,
        request_alive: Option<watch::Receiver<()>>,
    ) -> io::Result<OwnedSemaphorePermit> {
        let connections = &self.host_limits(host)?.connections;
        if let Ok(permit) = Arc::clone(connections).try_acquire_owned() {
            return Ok(permit);
        }
        let abandoned =
            || io::Error::other(format!("connection limit for {host} reached, and the request has ended"));
        let mut request_alive = request_alive.ok_or_else(abandoned)?;
        let _waiting = WaitGuard::new(self);
        tokio::select! {
            permit = Arc::clone(connections).acquire_owned() => permit.map_err(io::Error::other),
            // No value is ever sent, so this completes when the sender is dropped.
            _ = request_alive.changed() => Err(abandoned()),
        }
    }

    async fn open(
        &self,
        uri: Uri,
        request_alive: Option<watch::Receiver<()>>,
    ) -> io::Result<TokioIo<PooledConnection>> {
        let authority = uri.authority().map(http::uri::Authority::as_str).unwrap_or_default();
        let host = HostName::new(authority).map_err(io::Error::other)?;
        let permit = self.acquire_connection(&host, request_alive).await?;
        let stream = self.connect(&host, self.endpoints.address(&host), &self.tls).await?;
        self.opened.fetch_add(1, Ordering::Relaxed);
        Ok(TokioIo::new(PooledConnection { stream, _permit: permit }))
    }

    async fn connect(
        &self,
        host: &HostName,
        (name, port): (String, u16),
        tls: &TlsConnector,
    ) -> io::Result<Box<dyn ByteStream>> {
        tokio::time::timeout(CONNECT_TIMEOUT, self.dial(host, &name, port, tls)).await.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no connection opened to {name}:{port}: timed out after {CONNECT_TIMEOUT:?}"),
            )
        })?
    }

    async fn dial(
        &self,
        host: &HostName,
        name: &str,
        port: u16,
        tls: &TlsConnector,
    ) -> io::Result<Box<dyn ByteStream>> {
        if self.endpoints.requires_dns {
            let name = format!("{name}:{port}");
            NAMES.check_dns(&name).await.map_err(|error| unresolved(&name, io::ErrorKind::Other, error))?;
        }
        let socket = match self.endpoints.scheme(host) {
            HttpScheme::Tls if !self.endpoints.skips_proxy => super::proxy::connect(name, port).await?,
            _ => connect_tcp(name, port).await?,
        };
        Ok(match self.endpoints.scheme(host) {
            HttpScheme::Plain => Box::new(socket),
            HttpScheme::Tls => {
                let expected = ServerName::try_from(host.name().to_owned()).map_err(io::Error::other)?;
                let tls = tls.connect(expected, socket).await;
                let tls = tls.map_err(berth_io::tls::reword).map_err(|error| {
                    let message = format!("TLS with {} at {name}:{port}: {error}", host.name());
                    io::Error::new(error.kind(), ConnectFailure { step: Some(ConnectStep::Tls), message })
                })?;
                Box::new(tls)
            }
        })
    }
}

/// The connection stays open if DNS later omits its address, because closing it could interrupt a write.
pub(super) async fn connect_tcp(name: &str, port: u16) -> io::Result<TcpStream> {
    let name = format!("{name}:{port}");
    match NAMES.connect(&name).await {
        Ok(connection) => Ok(connection.stream),
        Err(ConnectError::Unresolved(error)) => Err(unresolved(&name, error.kind(), error)),
        Err(ConnectError::Unreached(error)) => Err(io::Error::new(error.kind(), format!("{name}: {error}"))),
    }
}

fn unresolved(name: &str, kind: io::ErrorKind, error: impl std::fmt::Display) -> io::Error {
    let message = format!("cannot resolve {name}: {error}");
    io::Error::new(kind, ConnectFailure { step: Some(ConnectStep::Dns), message })
}

/// The reason why no connection was opened. It passes through the pool inside an [`io::Error`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ConnectFailure {
    pub(crate) step: Option<ConnectStep>,
    pub(crate) message: String,
}

impl ConnectFailure {
    /// Returns the step of the failure that has caused `error`.
    pub(super) fn step_of(error: &(dyn std::error::Error + 'static)) -> Option<ConnectStep> {
        std::iter::successors(Some(error), |error| (*error).source())
            .find_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<Self>()?.step)
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<PooledConnection>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<PooledConnection>>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let state = Arc::clone(&self.state);
        // Read the task-local now. The pool may poll the future in another task.
        let request_alive = REQUEST_ALIVE.try_with(watch::Receiver::clone).ok();
        Box::pin(async move { state.open(uri, request_alive).await })
    }
}

pub(super) struct PooledConnection {
    stream: Box<dyn ByteStream>,
    _permit: OwnedSemaphorePermit,
}

/// A TCP stream, with or without TLS.
pub trait ByteStream: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> ByteStream for S {}

/// A connection to the AMQP port of a hub.
pub type AmqpStream = Box<dyn ByteStream>;

impl Connection for PooledConnection {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for PooledConnection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PooledConnection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
