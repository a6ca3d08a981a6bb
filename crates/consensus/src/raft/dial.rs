//! Opens peer connections. Tests inject a dialer that can cut or delay links.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_auth::tls::{HandshakeError, Tls};
use berth_edge::executor::TaskExecutor;
pub use berth_io::connect::Stream as PeerIo;
use berth_io::connect::{LookupFailure, Names, PATIENCE, look_up};
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

/// Timeout for name resolution and the TCP handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Additional time for the TLS handshake and a fallback to a plain connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Minimum interval between warnings about failed authentication.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between HTTP/2 pings on a quiet connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The connection closes if a ping gets no response within this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Flow-control window per stream. It is below the 8 MiB of four full entries, so a stalled reader does not
/// buffer them all.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// `discovery` dials all members continually, so a node has an answer for each of them before a change of leader needs
/// new connections.
static NAMES: Names = Names::new(look_up, PATIENCE, |LookupFailure { name, error, .. }| {
    tracing::warn!(
        peer = name,
        error,
        "cannot resolve the name of a peer, so this node uses its last known address, if any; check DNS"
    );
});

pub trait Dial: Send + Sync + 'static {
    /// Connects to `addr`, a `host:port`.
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>>;

    /// Like [`Self::dial`], but logs no warning. The name may be gone, or another service may have the address.
    fn dial_quietly(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        self.dial(addr)
    }

    /// Returns the time limit for [`Self::dial`].
    fn timeout(&self) -> Duration {
        CONNECT_TIMEOUT
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct TcpDial;

impl Dial for TcpDial {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        Box::pin(async move { NAMES.connect(&addr).await?.until_contradicted() })
    }

    fn dial_quietly(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        static QUIET_NAMES: Names = Names::new(look_up, PATIENCE, |_| {});
        Box::pin(async move { QUIET_NAMES.connect(&addr).await?.until_contradicted() })
    }
}

/// Adds mutual TLS to another dialer.
#[derive(Clone)]
pub struct TlsDial {
    pub inner: Arc<dyn Dial>,
    pub tls: Tls,
    /// Falls back to a plain connection if the peer has no TLS, but not if its certificate is wrong.
    pub allows_plain: bool,
}

impl TlsDial {
    fn connect(&self, addr: String, is_quiet: bool) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        let Self { inner, tls, allows_plain } = self.clone();
        Box::pin(async move {
            let dial = || if is_quiet { inner.dial_quietly(addr.clone()) } else { inner.dial(addr.clone()) };
            let stream = tokio::time::timeout(inner.timeout(), dial()).await??;
            match tls.connect(tls.node_name(), stream).await {
                Ok(stream) => Ok(Box::new(stream) as Box<dyn PeerIo>),
                Err(HandshakeError::NotTls | HandshakeError::Closed) if allows_plain => dial().await,
                Err(error) => {
                    if !is_quiet {
                        warn_unauthenticated(&addr, &error.to_string());
                    }
                    Err(error.into())
                }
            }
        })
    }
}

impl Dial for TlsDial {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        self.connect(addr, false)
    }

    fn dial_quietly(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        self.connect(addr, true)
    }

    fn timeout(&self) -> Duration {
        self.inner.timeout() + HANDSHAKE_TIMEOUT
    }
}

/// Makes each dial of another dialer a quiet one.
pub(super) struct QuietDial(pub(super) Arc<dyn Dial>);

impl Dial for QuietDial {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        self.0.dial_quietly(addr)
    }

    fn timeout(&self) -> Duration {
        self.0.timeout()
    }
}

/// Logs a TLS problem with a peer, which would otherwise only appear to be unreachable.
pub(super) fn warn_unauthenticated(peer: &str, error: &str) {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST_WARNING.lock();
    if last.is_none_or(|last| last.elapsed() >= WARN_INTERVAL) {
        *last = Some(Instant::now());
        tracing::warn!(peer, error, "cannot authenticate with a peer");
    }
}

/// Returns a channel that connects on first use and reconnects automatically. Fails unless `addr` is a
/// `host:port`.
pub fn lazy_channel(dial: &Arc<dyn Dial>, addr: &str) -> Result<Channel, String> {
    let timeout = dial.timeout();
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|error| format!("{addr:?} is not an address of the form host:port: {error}"))?
        .executor(TaskExecutor::Streams)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (dial, addr) = (Arc::clone(dial), addr.to_owned());
    let connector = tower::service_fn(move |_: http::Uri| {
        let connecting = dial.dial(addr.clone());
        async move {
            // tonic reports the connector's errors as `Unavailable`, but not the expiry of its own connect timeout.
            match tokio::time::timeout(timeout, connecting).await {
                Ok(connected) => connected.map(TokioIo::new),
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            }
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}
