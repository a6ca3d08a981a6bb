//! The HTTP/1.1 server: accept loop, optional TLS, connection timeouts and graceful shutdown.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_auth::tls::{Protocol, Tls};
use http::{Request, Response, StatusCode};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::metrics::gauge::Gauge;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::write_timeout::WriteTimeout;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for request headers, which is also the idle timeout. It matches Azure's load balancers, which SDK
/// connection pools expect.
const HEADER_TIMEOUT: Duration = Duration::from_secs(240);
const TIMEOUTS: ConnectionTimeouts =
    ConnectionTimeouts { authentication: Duration::from_secs(10), write: Duration::from_secs(10) };
/// Size of a connection's buffer. It must fit request headers with long continuation tokens.
const BUFFER_BYTES_MAX: usize = 128 * 1_024;
/// Time for calls to finish at shutdown. It equals the default call timeout.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Listener {
    pub(crate) socket: TcpListener,
    /// `None` serves plain HTTP.
    pub(crate) certificate: Option<Tls>,
    /// Further connections are closed immediately.
    pub(crate) connections_max: usize,
    pub(crate) connections: Gauge,
}

#[derive(Debug, Clone, Copy)]
struct ConnectionTimeouts {
    /// Closes a connection with no authenticated call and no call in progress. Otherwise anyone could use up
    /// the connection limit.
    authentication: Duration,
    /// See [`WriteTimeout`].
    write: Duration,
}

#[derive(Debug, Default)]
struct ConnectionState {
    has_active_call: AtomicBool,
    is_authenticated: AtomicBool,
}

/// Counts a connection in the gauge until dropped.
struct ConnectionGuard(Gauge);

impl ConnectionGuard {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Listener {
    /// Serves requests until `stop` is set. Then stops accepting, lets current calls finish, and closes the
    /// remaining connections after [`DRAIN_TIMEOUT`].
    pub(crate) async fn serve<A, F, B>(self, mut stop: watch::Receiver<bool>, handler: A)
    where
        A: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body + Send + 'static,
        B::Data: Send,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let permits = Arc::new(Semaphore::new(self.connections_max));
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            let accepted = tokio::select! {
                accepted = self.socket.accept() => accepted,
                _ = stop.wait_for(|stop| *stop) => break,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                        tracing::debug!(%peer, limit = self.connections_max, "connection limit reached; connection refused");
                        continue;
                    };
                    let (certificate, guard) =
                        (self.certificate.clone(), ConnectionGuard::new(&self.connections));
                    let (handler, stop) = (handler.clone(), stop.clone());
                    connections.spawn(async move {
                        if let Err(error) =
                            serve_connection(stream, certificate, TIMEOUTS, handler, stop).await
                        {
                            tracing::debug!(%peer, %error, "connection failed");
                        }
                        drop((permit, guard));
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(self.socket);
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::info!(connections = connections.len(), "drain timed out; closing connections");
        }
    }
}

async fn serve_connection<A, F, B>(
    stream: TcpStream,
    certificate: Option<Tls>,
    timeouts: ConnectionTimeouts,
    handler: A,
    stop: watch::Receiver<bool>,
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    A: Fn(Request<Incoming>) -> F + Send + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    // Do not delay small responses.
    stream.set_nodelay(true)?;
    let stream = WriteTimeout::new(stream, timeouts.write);
    let Some(certificate) = certificate else {
        return serve_http(TokioIo::new(stream), timeouts, handler, stop).await;
    };
    let handshake =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, certificate.accept(stream, Protocol::Http1)).await;
    let (stream, _) =
        handshake.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out"))??;
    serve_http(TokioIo::new(stream), timeouts, handler, stop).await
}

async fn serve_http<T, A, F, B>(
    io: T,
    timeouts: ConnectionTimeouts,
    handler: A,
    mut stop: watch::Receiver<bool>,
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    T: hyper::rt::Read + hyper::rt::Write + Unpin,
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<B>>,
    B: Body + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let state = Arc::new(ConnectionState::default());
    let service_state = Arc::clone(&state);
    let service = service_fn(move |request| {
        service_state.has_active_call.store(true, Ordering::Relaxed);
        let (response, state) = (handler(request), Arc::clone(&service_state));
        async move {
            let response = response.await;
            state.is_authenticated.fetch_or(implies_authenticated(response.status()), Ordering::Relaxed);
            state.has_active_call.store(false, Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    let mut connection = std::pin::pin!(http.serve_connection(io, service));
    let mut auth_timer = std::pin::pin!(tokio::time::sleep(timeouts.authentication));
    let mut is_anonymous = true;
    loop {
        tokio::select! {
            result = connection.as_mut() => return Ok(result?),
            _ = stop.wait_for(|stop| *stop) => break,
            () = auth_timer.as_mut(), if is_anonymous => {
                is_anonymous = !state.is_authenticated.load(Ordering::Relaxed);
                if is_anonymous && !state.has_active_call.load(Ordering::Relaxed) {
                    return Err("timed out waiting for an authenticated call".into());
                }
                auth_timer.as_mut().reset(Instant::now() + timeouts.authentication);
            }
        }
    }
    connection.as_mut().graceful_shutdown();
    Ok(connection.await?)
}

/// Returns true if the status proves that the caller was authenticated. The gateway can send 400, 401 and 429
/// to anyone.
fn implies_authenticated(status: StatusCode) -> bool {
    !matches!(status, StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS)
}

#[cfg(test)]
mod tests;
