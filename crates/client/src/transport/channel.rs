//! Connections to a node, with TLS and a bearer token.

mod addresses;
mod connections;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use berth_auth::tls::{DEFAULT_NODE_NAME, HandshakeError, Tls};
use berth_io::connect::{Connection, Stream};
use futures_util::future::MapOk;
use futures_util::{FutureExt, TryFutureExt};
use http::{HeaderName, Uri};
use hyper_util::rt::TokioIo;
use socket2::TcpKeepalive;
use tonic::body::Body;
use tonic::transport::{self, Endpoint};
use tower::{BoxError, Service, service_fn};

use self::addresses::Addresses;
pub(crate) use self::connections::Connections;
use crate::error::{AttemptError, EndpointError, Error, TlsFailure};
use crate::transport::credentials::{BearerToken, Credentials, Refresh};
use crate::transport::dispatch::Pending;

/// Pings detect half-open idle connections.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Matches the limit that a node applies.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Flow-control window of one stream. It fits a batch response.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of a watch. A watch moves this much per round trip, and holds it while it is not read.
const WATCH_WINDOW_BYTES: u32 = 256 << 10;
/// Flow-control window of one connection: four such streams.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

static TOKEN_HEADER: HeaderName = HeaderName::from_static(berth_auth::TOKEN_HEADER);

/// An authenticated connection to one node, for the generated clients in [`v1`](crate::v1).
///
/// It reconnects when necessary. Unlike a [`Client`](crate::Client), it does not retry calls or fail over.
#[derive(Debug, Clone)]
pub struct Channel {
    inner: transport::Channel,
    token: Option<Arc<BearerToken>>,
    refresh: Option<Refresh>,
}

impl Channel {
    /// Connects to the node at `address`. `timeout` applies to the TCP connection.
    pub async fn connect(address: &str, credentials: Credentials, timeout: Duration) -> Result<Self, Error> {
        Dialer::new(&[address], credentials, timeout)?.connect(address).await
    }
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = transport::Error;
    type Future = MapOk<transport::channel::ResponseFuture, fn(Self::Response) -> Self::Response>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.refresh = self.refresh.take().or_else(|| self.token.as_ref()?.refresh());
        if let Some(refresh) = &mut self.refresh {
            ready!(refresh.poll_unpin(cx));
            self.refresh = None;
        }
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert(&TOKEN_HEADER, token.header());
        }
        self.inner.call(request).map_ok(explain_error_page)
    }
}

/// tonic would decode a proxy's error page as a message, and report an invalid compression flag.
fn explain_error_page(response: http::Response<Body>) -> http::Response<Body> {
    let (status, media_type) = (response.status(), response.headers().get(http::header::CONTENT_TYPE));
    if status.is_success()
        || media_type.is_none_or(|media_type| media_type.as_bytes().starts_with(b"application/grpc"))
    {
        return response;
    }
    let code = match status {
        http::StatusCode::UNAUTHORIZED => tonic::Code::Unauthenticated,
        http::StatusCode::FORBIDDEN => tonic::Code::PermissionDenied,
        _ => tonic::Code::Unavailable,
    };
    let message = format!("a proxy or a web server has answered with HTTP {status} instead of a node");
    tonic::Status::new(code, message).into_http()
}

/// Opens all connections of a client, so that leader hints and discovered nodes get the same protection as the
/// configured endpoints.
#[derive(Debug, Clone)]
pub(crate) struct Dialer {
    connect_timeout: Duration,
    pub(crate) credentials: Credentials,
    pub(crate) addresses: Arc<Addresses>,
    /// Limits the log to one warning for each series of TLS failures.
    has_warned: Arc<AtomicBool>,
}

impl Dialer {
    /// Without a TLS folder, an `https://` address enables TLS with the public root certificates.
    pub(crate) fn new<A: AsRef<str>>(
        addresses: &[A],
        mut credentials: Credentials,
        timeout: Duration,
    ) -> Result<Self, EndpointError> {
        let https = addresses.iter().map(A::as_ref).find(|address| address.trim().starts_with("https://"));
        if let (Some(address), None) = (https, &credentials.tls) {
            let tls = Tls::client(None, DEFAULT_NODE_NAME).map_err(|error| EndpointError {
                value: address.to_owned(),
                problem: format!("cannot use TLS: {error}"),
            })?;
            credentials.tls = Some(tls);
        }
        Ok(Self {
            connect_timeout: timeout,
            credentials,
            addresses: Arc::default(),
            has_warned: Arc::default(),
        })
    }

    /// Returns a dialer with the same settings and its own state.
    pub(crate) fn for_node(&self) -> Self {
        Self { addresses: Arc::default(), has_warned: Arc::default(), ..self.clone() }
    }

    #[inline(never)]
    fn connect(self, address: &str) -> Pending<'_, Channel> {
        Box::pin(async move {
            let (endpoint, token) = (self.endpoint(address)?, self.credentials.token.clone());
            match endpoint.connect_with_connector(service_fn(move |uri| self.clone().dial(uri))).await {
                Ok(inner) => Ok(Channel { inner, token, refresh: None }),
                Err(error) => {
                    let attempt =
                        AttemptError::from_status(&tonic::Status::from_error(error.into()), address);
                    Err(attempt.into_error())
                }
            }
        })
    }

    /// Returns a channel that connects on first use.
    pub(crate) fn channel(&self, address: &str, may_stall: bool) -> Result<Channel, EndpointError> {
        let dialer = self.clone();
        let connector = service_fn(move |uri| dialer.clone().dial(uri));
        let window = if may_stall { WATCH_WINDOW_BYTES } else { STREAM_WINDOW_BYTES };
        let endpoint = self.endpoint(address)?.initial_stream_window_size(window);
        let inner = endpoint.connect_with_connector_lazy(connector);
        Ok(Channel { inner, token: self.credentials.token.clone(), refresh: None })
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, EndpointError> {
        let invalid =
            |problem: &str| EndpointError { value: address.to_owned(), problem: problem.to_owned() };
        let scheme = if self.credentials.tls.is_some() { "https" } else { "http" };
        let authority = match address.split_once("://") {
            None => address,
            Some((given, authority)) if given == scheme => authority,
            Some(("http", _)) => return Err(invalid("is plain HTTP, but the client uses TLS")),
            Some(_) => return Err(invalid("has a scheme other than http or https")),
        };
        let authority = authority.trim_end_matches('/');
        let (host, port) = authority.rsplit_once(':').ok_or_else(|| invalid("has no port"))?;
        if host.is_empty() {
            return Err(invalid("has no host"));
        }
        if port.parse::<u16>().is_err() {
            return Err(invalid("has no port number from 0 to 65535"));
        }
        let uri = |scheme| {
            format!("{scheme}://{authority}").parse::<Uri>().map_err(|_| invalid("is not an address"))
        };
        // If the application enables a TLS feature of tonic, an `https` endpoint would start a second handshake.
        Ok(Endpoint::from(uri("http")?)
            .origin(uri(scheme)?)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
    }

    async fn dial(self, uri: Uri) -> Result<TokioIo<Box<dyn Stream>>, BoxError> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        if self.credentials.tls.is_none() && self.credentials.token.is_some() && !is_loopback(host) {
            let cause = "a token requires TLS, except on loopback; set --tls or use an https:// endpoint";
            return Err(self.tls_failure(&uri, cause.to_owned()));
        }
        let connection = self.connect_tcp(&uri).await?;
        connection.stream.set_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE_INTERVAL))?;
        let tcp = connection.until_contradicted()?;
        let Some(tls) = &self.credentials.tls else { return Ok(TokioIo::new(tcp)) };
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(host, tcp)).await {
            Ok(Ok(stream)) => {
                self.has_warned.store(false, Ordering::Relaxed);
                Ok(TokioIo::new(Box::new(stream)))
            }
            Ok(Err(error @ (HandshakeError::NotTls | HandshakeError::Certificate(_)))) => {
                Err(self.tls_failure(&uri, error.to_string()))
            }
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err("TLS handshake timed out".into()),
        }
    }

    async fn connect_tcp(&self, uri: &Uri) -> Result<Connection, BoxError> {
        let host = uri.host().unwrap_or_default();
        let name = format!("{host}:{}", uri.port_u16().unwrap_or_default());
        let addresses = Arc::clone(&self.addresses);
        let timeout = self.connect_timeout;
        let connecting = async move { addresses.connect(&name, timeout).await };
        if ip_address(host).is_some() {
            return Ok(connecting.await?);
        }
        // tonic polls a dial only while a call waits. Short calls would never let the later addresses start.
        Ok(tokio::spawn(connecting).await??)
    }

    /// Logs the failure, because another node or a fallback may hide it from the caller.
    fn tls_failure(&self, uri: &Uri, cause: String) -> BoxError {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            let address = uri.authority().map(http::uri::Authority::as_str);
            tracing::warn!(address, error = cause, "cannot connect securely to a node");
        }
        Box::new(TlsFailure(cause))
    }
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || ip_address(host).is_some_and(|ip| ip.to_canonical().is_loopback())
}

fn ip_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}
