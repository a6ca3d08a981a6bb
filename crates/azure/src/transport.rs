//! An HTTP/1.1 connection pool with limits on connections and response sizes.

mod connector;
mod endpoints;
mod proxy;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::ClientConfig;
use tokio::sync::OwnedSemaphorePermit;
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

pub use connector::{AmqpStream, ByteStream};
pub use endpoints::{EXTRA_AUTHORITIES_MAX, EndpointError, Endpoints, OVERRIDES_MAX};

use crate::error::is_hub_away;
use crate::id::HostName;
use crate::secret::{Secret, reserve_zeroizing};
use connector::{ConnectFailure, Connector};

/// Default connection limit per host. Azure's throttles take effect well before it does.
pub const CONNECTIONS_PER_HOST: usize = 16;
pub const HOSTS_MAX: usize = 1_024;
/// Maximum body size for a single resource. A twin with its metadata can reach about 100 KB.
pub const OBJECT_BYTES_MAX: usize = 1_024 * 1_024;
/// Error bodies are truncated to this size.
pub const ERROR_BYTES_MAX: usize = 64 * 1_024;
/// Maximum body size for a page: 100 twins near their size limit.
pub const BODY_BYTES_MAX: usize = 16 * 1_024 * 1_024;
/// Maximum allocation for a body before its data arrives.
const PREALLOCATED_BYTES_MAX: usize = 64 * 1_024;
/// Maximum size of the response headers, which can include a long continuation token.
const HEAD_BYTES_MAX: usize = 256 * 1_024;
/// Includes the TLS handshake. It is shorter than an attempt's timeout, so the attempt reports the cause.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than Azure's idle timeout, so that requests rarely race with a closing connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection pool that all Azure clients in a process can share.
pub struct Transport {
    pool: Pool<Connector, Full<Bytes>>,
    connector: Connector,
    clock_offset_seconds: parking_lot::Mutex<Option<i64>>,
}

/// A body size limit in bytes, and the action when a body exceeds it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BodyLimit {
    Reject(usize),
    Truncate(usize),
}

/// Allows one request in flight to a host.
pub(crate) struct RequestPermit {
    _permit: OwnedSemaphorePermit,
}

/// Shows whether a request has got a connection. Clones share that fact.
#[derive(Clone)]
pub(crate) struct Progress(CaptureConnection);

impl Progress {
    pub(crate) fn of(request: &mut Request<Full<Bytes>>) -> Self {
        Self(capture_connection(request))
    }

    /// The pool records the connection in the request's own future, before it writes. If that future ends without one,
    /// the request is never sent.
    pub(crate) fn may_be_sent(&self) -> bool {
        self.0.connection_metadata().is_some()
    }
}

pub(crate) struct BufferedResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// Zeroed on drop, because attestations and identities contain keys.
    pub(crate) body: Zeroizing<Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TransportError {
    /// The request was not sent.
    Connect(ConnectFailure),
    /// No complete response arrived. The request may have been executed.
    Broken(String),
    /// The body exceeds this number of bytes.
    TooLong(usize),
}

impl TransportError {
    /// No connection was available in time, or at all.
    pub(crate) fn not_sent(problem: impl std::fmt::Display) -> Self {
        Self::Connect(ConnectFailure { step: None, message: problem.to_string() })
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").field("endpoints", self.connector.endpoints()).finish_non_exhaustive()
    }
}

impl Transport {
    /// Creates a pool with up to [`CONNECTIONS_PER_HOST`] connections per host.
    pub fn new(endpoints: Endpoints) -> Result<Arc<Self>, EndpointError> {
        Self::with_connections(endpoints, CONNECTIONS_PER_HOST)
    }

    /// Creates a pool with a custom connection limit per host, at least 1.
    pub fn with_connections(endpoints: Endpoints, per_host_max: usize) -> Result<Arc<Self>, EndpointError> {
        endpoints.check()?;
        let per_host_max = per_host_max.max(1);
        #[expect(
            deprecated,
            reason = "ring has no post-quantum algorithms, but builds with only a C compiler"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| EndpointError::Tls { problem: error.to_string() })?
            .with_root_certificates(endpoints.roots()?)
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let connector = Connector::new(endpoints, TlsConnector::from(Arc::new(tls)), per_host_max);
        let pool = Pool::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(per_host_max)
            .http1_max_buf_size(HEAD_BYTES_MAX)
            .build(connector.clone());
        Ok(Arc::new(Self { pool, connector, clock_offset_seconds: Default::default() }))
    }

    /// Returns the system clock minus the `Date` header of the latest buffered response.
    pub fn clock_offset_seconds(&self) -> Option<i64> {
        *self.clock_offset_seconds.lock()
    }

    /// Returns the total number of connections opened so far.
    pub fn connections_opened(&self) -> u64 {
        self.connector.opened()
    }

    /// Returns `true` if requests to `host` use plain HTTP.
    pub(crate) fn is_plain(&self, host: &HostName) -> bool {
        self.connector.endpoints().scheme(host) == endpoints::HttpScheme::Plain
    }

    pub(crate) async fn connect_amqp(&self, host: &HostName) -> std::io::Result<AmqpStream> {
        self.connector.connect_amqp(host).await
    }

    /// Waits for a request permit. The caller sets the timeout.
    ///
    /// There is one permit per connection, so requests queue here and not in the pool. After a timeout, a
    /// request that was queued in the pool would be indistinguishable from one that was sent.
    pub(crate) async fn acquire_permit(&self, host: &HostName) -> Result<RequestPermit, TransportError> {
        let host_limits = self.connector.host_limits(host).map_err(TransportError::not_sent)?;
        let permit = Arc::clone(&host_limits.requests).acquire_owned().await;
        Ok(RequestPermit { _permit: permit.map_err(TransportError::not_sent)? })
    }

    /// Sends a request and buffers the response. Dropping the future closes the connection.
    pub(crate) async fn exchange(
        &self,
        request_permit: RequestPermit,
        request: Request<Full<Bytes>>,
        progress: &Progress,
        body_limit: impl Fn(StatusCode) -> BodyLimit,
    ) -> Result<BufferedResponse, TransportError> {
        let _permit = request_permit;
        let (head, body) = self.send_streaming(request, progress).await?.into_parts();
        *self.clock_offset_seconds.lock() = clock_offset(&head.headers);
        let body = read_body(&head, body, body_limit(head.status)).await?;
        Ok(BufferedResponse { status: head.status, headers: head.headers, body })
    }

    /// Sends a GET and returns the body. Any status but 200 is an error. The caller sets the timeout.
    ///
    /// The bearer token is never sent over plain HTTP.
    pub async fn read_document(
        &self,
        host: &HostName,
        path: &str,
        token: Option<&Secret>,
        bytes_max: usize,
    ) -> Result<Vec<u8>, String> {
        let scheme = if self.is_plain(host) { "http" } else { "https" };
        let mut request = Request::get(format!("{scheme}://{host}{path}"));
        if let Some(token) = token.filter(|_| !self.is_plain(host)) {
            request = request.header(http::header::AUTHORIZATION, format!("Bearer {}", token.expose()));
        }
        let request = request.body(Full::default());
        let request = request.map_err(|error| format!("invalid HTTP request: {error}"))?;
        let body_limit = |status| match status {
            StatusCode::OK => BodyLimit::Reject(bytes_max),
            _ => BodyLimit::Truncate(0),
        };
        let response = self.send(host, request, body_limit).await?;
        match response.status {
            StatusCode::OK => Ok(response.body.to_vec()),
            status => Err(format!("{host} returned {status}")),
        }
    }

    /// Sends one request and reads the response. The caller sets the timeout.
    pub(crate) async fn send(
        &self,
        host: &HostName,
        mut request: Request<Full<Bytes>>,
        body_limit: impl Fn(StatusCode) -> BodyLimit,
    ) -> Result<BufferedResponse, String> {
        let progress = Progress::of(&mut request);
        let response =
            async { self.exchange(self.acquire_permit(host).await?, request, &progress, body_limit).await };
        response.await.map_err(|failure| match failure {
            TransportError::Connect(problem) => format!("{host} cannot be reached: {problem}"),
            TransportError::Broken(problem) => format!("{host} returned an incomplete response: {problem}"),
            TransportError::TooLong(max) => format!("{host} returned more than {max} bytes"),
        })
    }

    /// Sends a request and returns when the headers arrive.
    ///
    /// The caller must hold a [`RequestPermit`] while it reads the body. Dropping an unfinished body closes
    /// the connection.
    pub(crate) async fn send_streaming(
        &self,
        request: Request<Full<Bytes>>,
        Progress(captured): &Progress,
    ) -> Result<Response<Incoming>, TransportError> {
        let mut response =
            connector::with_request_scope(self.pool.request(request)).await.map_err(|error| {
                let message = format_error_chain(&error);
                if error.is_connect() {
                    TransportError::Connect(ConnectFailure { step: ConnectFailure::step_of(&error), message })
                } else {
                    TransportError::Broken(message)
                }
            })?;
        if response.status().is_server_error()
            || (response.status().is_client_error() && is_hub_away(response.headers(), &[]))
        {
            discard(captured);
        } else if response.status().is_client_error() {
            // The error code may be only in the body.
            response.extensions_mut().insert(captured.clone());
        }
        Ok(response)
    }
}

/// After a failover, the host's old address keeps answering with errors. Only a new connection finds the new one.
fn discard(captured: &CaptureConnection) {
    if let Some(connection) = &*captured.connection_metadata() {
        connection.poison();
    }
}

fn clock_offset(headers: &HeaderMap) -> Option<i64> {
    let date = httpdate::parse_http_date(headers.get(http::header::DATE)?.to_str().ok()?).ok()?;
    match berth_host::now().duration_since(date) {
        Ok(ahead) => i64::try_from(ahead.as_secs()).ok(),
        Err(behind) => 0_i64.checked_sub_unsigned(behind.duration().as_secs()),
    }
}

pub(crate) async fn read_body(
    head: &http::response::Parts,
    mut body: Incoming,
    body_limit: BodyLimit,
) -> Result<Zeroizing<Vec<u8>>, TransportError> {
    use hyper::body::Body as _;
    let announced = body.size_hint().lower();
    if let BodyLimit::Reject(max) = body_limit
        && announced > u64::try_from(max).unwrap_or(u64::MAX)
    {
        return Err(TransportError::TooLong(max));
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(
        usize::try_from(announced).unwrap_or(0).min(PREALLOCATED_BYTES_MAX),
    ));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            TransportError::Broken(format!("reading the response body: {}", format_error_chain(&error)))
        })?;
        let Ok(data) = frame.into_data() else { continue };
        let (BodyLimit::Reject(max) | BodyLimit::Truncate(max)) = body_limit;
        if data.remaining() > max - bytes.len() {
            if let BodyLimit::Reject(max) = body_limit {
                return Err(TransportError::TooLong(max));
            }
            let remaining = max - bytes.len();
            reserve_zeroizing(&mut bytes, remaining);
            bytes.extend_from_slice(data.get(..remaining).unwrap_or_default());
            break;
        }
        reserve_zeroizing(&mut bytes, data.remaining());
        bytes.extend_from_slice(&data);
    }
    if let Some(captured) = head.extensions.get()
        && is_hub_away(&head.headers, &bytes)
    {
        discard(captured);
    }
    Ok(bytes)
}

/// Formats an error and its sources on one line.
fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut message = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let tls = cause.downcast_ref().and_then(berth_io::tls::cause);
        let cause_message = tls.map_or_else(|| cause.to_string(), berth_io::tls::describe);
        if !message.ends_with(&cause_message) {
            message.push_str(": ");
            message.push_str(&cause_message);
        }
        source = cause.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Starts a keep-alive server that responds immediately.
    async fn start_server() -> std::net::SocketAddr {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut buffer = Vec::new();
                    while socket.read_buf(&mut buffer).await.is_ok_and(|read| read > 0) {
                        if buffer.ends_with(b"\r\n\r\n") {
                            buffer.clear();
                            let _ = socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}").await;
                        }
                    }
                });
            }
        });
        address
    }

    #[tokio::test]
    async fn abandoned_connection_attempts_do_not_accumulate() {
        let host = HostName::new("hub-a.azure-devices.net").unwrap();
        let address = HostName::new(&start_server().await.to_string()).unwrap();
        let endpoints = Endpoints::public().plain_at(host.clone(), address);
        let transport = Transport::with_connections(endpoints, 2).unwrap();
        let call = || async {
            let request_permit = transport.acquire_permit(&host).await.unwrap();
            let mut request = Request::get(format!("http://{host}/")).body(Full::default()).unwrap();
            let progress = Progress::of(&mut request);
            transport
                .exchange(request_permit, request, &progress, |_| BodyLimit::Reject(64))
                .await
                .unwrap()
                .status
        };
        for _ in 0..5 {
            let statuses = futures_util::future::join_all((0..400).map(|_| call())).await;
            assert!(statuses.iter().all(|status| *status == 200));
        }
        let drained = async {
            while transport.connector.waiting() > 0 {
                tokio::task::yield_now().await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(5), drained).await;
        assert!(waited.is_ok(), "{} connection attempts are still waiting", transport.connector.waiting());
        assert!(transport.connections_opened() <= 2);
        assert!(transport.connector.waiting_peak() <= 2, "{}", transport.connector.waiting_peak());
    }
}
