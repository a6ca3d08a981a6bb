//! The listeners and the HTTP/1.1 server: optional TLS, connection timeouts and graceful shutdown.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_amqp::Io;
use berth_auth::tls::{Protocol, Tls};
use berth_edge::accept_loop;
use berth_frontend::connections::{Connections, Usage};
use berth_host::net::{TcpListener, TcpStream};
use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use socket2::TcpKeepalive;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::refusals::{RefusalLog, Refused};
use crate::write_timeout::WriteTimeout;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for request headers, which is also the idle timeout. It matches Azure's load balancers, which SDK
/// connection pools expect.
const HEADER_TIMEOUT: Duration = Duration::from_secs(240);
const TIMEOUTS: ConnectionTimeouts =
    ConnectionTimeouts { authentication: Duration::from_secs(10), write: Duration::from_secs(10) };
/// Size of a connection's buffer. It must fit request headers with long continuation tokens.
const BUFFER_BYTES_MAX: usize = 64 * 1_024;
/// Time for calls to finish at shutdown. It covers the default call timeout and closing an AMQP connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(34);
/// AMQP connections have no idle timeout, so only TCP keepalive detects a lost peer.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);

pub(crate) type ConnectionResult = Result<(), Box<dyn Error + Send + Sync>>;

pub(crate) struct Listener {
    pub(crate) socket: TcpListener,
    /// `None` disables TLS.
    pub(crate) certificate: Option<Tls>,
    /// A connection that gets no slot is closed immediately.
    pub(crate) slots: Arc<Connections>,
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

#[derive(Default)]
struct ConnectionState {
    has_active_call: AtomicBool,
    is_authenticated: AtomicBool,
    /// The reason for the latest refused request.
    refusal: Mutex<Option<Refused>>,
    upgrade: Mutex<Option<BoxFuture<'static, ConnectionResult>>>,
}

/// An extension of a 101 response that serves the upgraded connection. It runs in the connection's task, so
/// the connection limit and the drain still apply. The `Arc` is there because extensions must be `Clone`.
#[derive(Clone)]
pub(crate) struct Upgrade(Arc<Mutex<Option<BoxFuture<'static, ConnectionResult>>>>);

impl Upgrade {
    pub(crate) fn new(serve: impl Future<Output = ConnectionResult> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(Box::pin(serve)))))
    }
}

/// Raises a gauge by one until dropped.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(crate) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Listener {
    /// Serves HTTP requests until `stop` is set, and then lets current calls finish.
    pub(crate) async fn serve<A, F, B>(self, stop: watch::Receiver<bool>, handler: A)
    where
        A: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body + Send + 'static,
        B::Data: Send,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let stopped = stop.clone();
        let serve = move |stream, usage| serve_http(stream, usage, TIMEOUTS, handler, stop);
        self.serve_streams(stopped, serve).await;
    }

    /// Runs `serve` for each connection until `stop` is set. Then stops accepting, and closes the remaining
    /// connections after [`DRAIN_TIMEOUT`].
    pub(crate) async fn serve_streams<S, F>(self, mut stop: watch::Receiver<bool>, serve: S)
    where
        S: FnOnce(Box<dyn Io>, Usage) -> F + Clone + Send + 'static,
        F: Future<Output = ConnectionResult> + Send,
    {
        let Self { socket, certificate, slots, connections } = self;
        let log = Arc::new(RefusalLog::default());
        let mut admit = move |stream, peer: SocketAddr, tasks: &mut JoinSet<()>| {
            let Some(slot) = slots.admit() else {
                return log
                    .record(peer, &Refused("too many connections are in use (limits.connections)".into()));
            };
            let (certificate, guard, serve, log) =
                (certificate.clone(), GaugeGuard::new(&connections), serve.clone(), Arc::clone(&log));
            tasks.spawn(async move {
                let served = async {
                    let stream = open_stream(stream, certificate, TIMEOUTS.write).await?;
                    serve(stream, slot.usage.clone()).await
                };
                tokio::select! {
                    biased;
                    () = slot.replaced() => {}
                    result = served => result.unwrap_or_else(|error| log.record(peer, &*error)),
                }
                drop(guard);
            });
        };
        let stopped = Box::pin(async move { drop(stop.wait_for(|stop| *stop).await) });
        accept_loop::run(socket, stopped, &mut admit).await.drain(DRAIN_TIMEOUT).await;
    }
}

/// Sets the socket options and completes the TLS handshake.
async fn open_stream(
    stream: TcpStream,
    certificate: Option<Tls>,
    write_timeout: Duration,
) -> Result<Box<dyn Io>, Box<dyn Error + Send + Sync>> {
    // Do not delay small responses.
    stream.set_nodelay(true)?;
    stream.set_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER))?;
    let stream = WriteTimeout::new(stream, write_timeout);
    let Some(certificate) = certificate else { return Ok(Box::new(stream)) };
    // AMQP clients offer no ALPN protocol, so the same configuration serves them.
    let handshake =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, certificate.accept(stream, Protocol::Http1)).await;
    let (stream, _) = handshake.map_err(|_| Refused("the TLS handshake timed out".into()))??;
    Ok(Box::new(stream))
}

async fn serve_http<A, F, B>(
    stream: Box<dyn Io>,
    usage: Usage,
    timeouts: ConnectionTimeouts,
    handler: A,
    mut stop: watch::Receiver<bool>,
) -> ConnectionResult
where
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<B>>,
    B: Body + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let state = Arc::new(ConnectionState::default());
    let service_state = Arc::clone(&state);
    let stream = usage.track(berth_frontend::buffers::with_small_reads(stream));
    let service = service_fn(move |request| {
        service_state.has_active_call.store(true, Ordering::Relaxed);
        let response = handler(request);
        let state = Arc::clone(&service_state);
        let usage = usage.clone();
        async move {
            let call = usage.begin_call().await;
            let mut response = response.await;
            if let Some(Upgrade(serve)) = response.extensions_mut().remove() {
                usage.pin();
                *state.upgrade.lock() = serve.lock().take();
            }
            if let Some(refusal) = response.extensions_mut().remove() {
                *state.refusal.lock() = Some(refusal);
            }
            state.is_authenticated.fetch_or(implies_authenticated(response.status()), Ordering::Relaxed);
            state.has_active_call.store(false, Ordering::Relaxed);
            Ok::<_, !>(call.until_end_of(response))
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    let mut connection = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    let mut auth_timer = std::pin::pin!(tokio::time::sleep(timeouts.authentication));
    let (mut is_anonymous, mut is_stopping) = (true, false);
    let result: ConnectionResult = loop {
        tokio::select! {
            result = connection.as_mut() => break result.map_err(Into::into),
            _ = stop.wait_for(|stop| *stop), if !is_stopping => {
                is_stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            () = auth_timer.as_mut(), if is_anonymous => {
                is_anonymous = !state.is_authenticated.load(Ordering::Relaxed);
                if is_anonymous && !state.has_active_call.load(Ordering::Relaxed) {
                    break Err(Refused("timed out waiting for an authenticated call".into()).into());
                }
                auth_timer.as_mut().reset(Instant::now() + timeouts.authentication);
            }
        }
    };
    let refusal = state.refusal.lock().take().filter(|_| !state.is_authenticated.load(Ordering::Relaxed));
    refusal.map_or(result, |refusal| Err(refusal.into()))?;
    let Some(upgrade) = state.upgrade.lock().take() else { return Ok(()) };
    upgrade.await
}

/// Returns true if the status proves that the caller was authenticated. The gateway can send 400, 401 and 429
/// to anyone.
fn implies_authenticated(status: StatusCode) -> bool {
    !matches!(status, StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS)
}

#[cfg(test)]
mod tests;
