//! Opens peer connections. Tests inject a dialer that can cut or delay links.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

/// Timeout for name resolution and the TCP handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between HTTP/2 pings on a quiet connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The connection closes if a ping gets no response within this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Flow-control window per stream. It is below the 8 MiB of four full entries, so a stalled reader does not
/// buffer them all.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

pub trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerIo for T {}

pub trait Dial: Send + Sync + 'static {
    /// Connects to `addr`, a `host:port`.
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>>;
}

#[derive(Clone, Copy, Debug, Default)]
pub struct TcpDial;

impl Dial for TcpDial {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        Box::pin(async move {
            let stream = TcpStream::connect(addr).await?;
            // Nagle's algorithm would delay small messages by 40 ms.
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn PeerIo>)
        })
    }
}

/// Returns a channel that connects on first use and reconnects automatically. Fails unless `addr` is a
/// `host:port`.
pub fn lazy_channel(dial: &std::sync::Arc<dyn Dial>, addr: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|error| format!("{addr:?} is not an address of the form host:port: {error}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (dial, addr) = (std::sync::Arc::clone(dial), addr.to_owned());
    let connector = tower::service_fn(move |_: http::Uri| {
        let connecting = dial.dial(addr.clone());
        async move {
            // tonic's connect timeout does not apply to a custom connector.
            match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
                Ok(connected) => connected.map(TokioIo::new),
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            }
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}
