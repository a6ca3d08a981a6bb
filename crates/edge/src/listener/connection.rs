//! Serves one connection: detects its HTTP version and enforces the maximum age.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::FutureExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::Notify;

use super::accept::{AcceptedConnection, ListenerShutdown};
use super::budget::Account;
use super::coalesce::CoalescingSocket;
use super::intake::Intake;
use super::protocol::{Http2Settings, http1};
use super::stream::MaybeTls;
use super::{Handler, RequestBody, WebHandler};

const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Timeout for the preface, so that a silent client cannot hold a connection slot.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The response to HTTP/1 requests on the peer port.
const WRONG_PROTOCOL: &[u8] =
    b"HTTP/1.1 426 Upgrade Required\r\nconnection: close\r\ncontent-type: text/plain\r\n\r\n\
    This port speaks gRPC over HTTP/2. The HTTP API is on the client port, and metrics are on the HTTP listener.\n";
/// Clients must reconnect after this long, so that load spreads to new nodes.
const AGE_MAX: Duration = Duration::from_secs(3_600);
/// Time that calls in flight get to finish after the maximum age.
const AGE_GRACE: Duration = Duration::from_secs(600);
/// Time that an unauthorized connection gets to finish its calls.
const UNAUTHORIZED_GRACE: Duration = Duration::from_secs(5);
/// A connection ends this long before its client's certificate expires, so that the client presents a renewed one.
const EXPIRY_MARGIN: Duration = Duration::from_secs(5);

/// Selects the HTTP/2 settings and the maximum age. Peer connections have no maximum age.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionKind {
    Clients,
    Peers,
}

/// Limits on a connection's life, in addition to the maximum age.
#[derive(Debug, Clone, Default)]
pub(super) struct Lifetime {
    /// The connection closes after this long unless a call has been authorized.
    pub(super) unauthorized: Option<Duration>,
    /// Expiry of the client's certificate in Unix seconds.
    pub(super) not_after: Option<i64>,
    /// Signals that a call was refused for that expiry. After a step of the wall clock, the timer would fire too late.
    pub(super) expired: Arc<Notify>,
}

/// Serves a connection until it closes. With `web`, it also serves the HTTP/JSON API and the console.
pub(super) async fn serve(
    accepted: AcceptedConnection<MaybeTls>,
    handler: Handler,
    kind: ConnectionKind,
    lifetime: Lifetime,
    web: Option<Arc<dyn WebHandler>>,
) {
    let AcceptedConnection { mut stream, mut stopping, account, intake } = accepted;
    let peer = account.remote();
    let start = tokio::select! {
        start = tokio::time::timeout(PREFACE_TIMEOUT, read_start(&mut stream, web.is_some())) => start,
        () = stopping.wait() => return,
    };
    let start = match start {
        Ok(Ok(start)) => start,
        Ok(Err(error)) => return tracing::debug!(%peer, %error, "a connection was not HTTP"),
        Err(_) => return tracing::debug!(%peer, "timed out waiting for the first request"),
    };
    let is_http2 = *start == *PREFACE;
    let stream = PrefacedStream { pending: start, stream, intake: Arc::clone(&intake) };
    let call_account = Arc::clone(&account);
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let (queued, account) = (intake.enqueue(), Arc::clone(&call_account));
        let response = match &web {
            Some(web) if web.serves(&request) => web.serve(request, Arc::clone(&handler), account),
            _ => handler(request.map(RequestBody::Left), account),
        };
        async move {
            drop(queued);
            response.await
        }
    });
    if is_http2 {
        let settings = match kind {
            ConnectionKind::Clients => Http2Settings::CLIENTS,
            ConnectionKind::Peers => Http2Settings::PEERS,
        };
        let socket = CoalescingSocket::new(stream, Arc::clone(&account));
        let connection = settings.hyper().serve_connection(TokioIo::new(socket.clone()), service);
        supervise(
            connection,
            Some(socket),
            |connection| connection.graceful_shutdown(),
            stopping,
            &account,
            kind,
            lifetime,
        )
        .await;
    } else {
        let connection = http1().serve_connection(TokioIo::new(stream), service);
        supervise(
            connection,
            None,
            |connection| connection.graceful_shutdown(),
            stopping,
            &account,
            kind,
            lifetime,
        )
        .await;
    }
}

/// Drives `connection`, and calls `drain` when it must end.
async fn supervise<C: Future<Output = hyper::Result<()>>>(
    connection: C,
    socket: Option<CoalescingSocket<PrefacedStream>>,
    drain: fn(Pin<&mut C>),
    mut stopping: ListenerShutdown,
    account: &Account,
    kind: ConnectionKind,
    lifetime: Lifetime,
) {
    let (mut connection, peer) = (pin!(connection), account.remote());
    let mut timer = pin!(age_timer(kind, peer.port(), lifetime.not_after));
    let mut authorization = pin!(tokio::time::sleep(lifetime.unauthorized.unwrap_or_default()));
    let (mut is_draining, mut needs_authorization) = (false, lifetime.unauthorized.is_some());
    let mut expired = pin!(lifetime.expired.notified().fuse());
    loop {
        let serving = std::future::poll_fn(|cx| {
            let polled = connection.as_mut().poll(cx).map_err(io::Error::other);
            if let (Poll::Pending, Some(socket)) = (&polled, &socket) {
                ready!(socket.poll_send(cx))?;
            }
            polled
        });
        tokio::select! {
            result = serving => {
                if let Err(error) = result {
                    tracing::debug!(%peer, %error, "connection failed");
                }
                return;
            }
            () = stopping.wait(), if !is_draining => {
                is_draining = true;
                drain(connection.as_mut());
            }
            () = &mut authorization, if needs_authorization => {
                if account.is_authorized() {
                    needs_authorization = false;
                } else if is_draining {
                    return tracing::debug!(%peer, "closed an unauthorized connection");
                } else {
                    is_draining = true;
                    drain(connection.as_mut());
                    authorization.set(tokio::time::sleep(UNAUTHORIZED_GRACE));
                }
            }
            () = &mut expired => {
                drain(connection.as_mut());
                timer.start_grace(UNAUTHORIZED_GRACE);
            }
            age = &mut timer => match age {
                AgeEvent::MaxAge => drain(connection.as_mut()),
                AgeEvent::GraceExpired => return tracing::debug!(%peer, "closed an old connection with calls in flight"),
            },
        }
    }
}

/// Returns the HTTP/2 preface or the first bytes of an HTTP/1 request. If HTTP/1 is not allowed, explains that.
async fn read_start(stream: &mut MaybeTls, allows_http1: bool) -> io::Result<Bytes> {
    let mut buffer = [0_u8; PREFACE.len()];
    let mut read = 0;
    while let Some(free) = buffer.get_mut(read..).filter(|free| !free.is_empty()) {
        let count = stream.read(free).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read += count;
        if buffer.get(..read) != PREFACE.get(..read) {
            if buffer.first().is_some_and(u8::is_ascii_uppercase) {
                if allows_http1 {
                    return Ok(Bytes::copy_from_slice(&buffer[..read]));
                }
                stream.write_all(WRONG_PROTOCOL).await?;
                stream.shutdown().await?;
                // Closing a socket with unread data resets it, and the client could lose the response.
                while stream.read(&mut buffer).await? > 0 {}
            }
            return Err(io::Error::other("invalid HTTP/2 preface"));
        }
    }
    Ok(Bytes::from_static(PREFACE))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgeEvent {
    MaxAge,
    GraceExpired,
}

/// Returns a timer that fires twice: at the maximum age, and at the end of the grace period.
fn age_timer(kind: ConnectionKind, port: u16, not_after: Option<i64>) -> AgeTimer {
    // Add ±10% jitter, derived from the client's port, so that connections do not expire together.
    let age = AGE_MAX.mul_f64(0.9 + 0.2 * f64::from(port % 1_000) / 1_000.0);
    let validity = not_after.map(|not_after| {
        let end = UNIX_EPOCH + Duration::from_secs(not_after.unsigned_abs());
        let left = end.duration_since(berth_host::now()).unwrap_or_default();
        left.checked_sub(EXPIRY_MARGIN).unwrap_or(left)
    });
    let age = (kind == ConnectionKind::Clients).then_some(age).into_iter().chain(validity).min();
    let sleep = age.map(|age| Box::pin(tokio::time::sleep(age)));
    AgeTimer { sleep, in_grace: false }
}

struct AgeTimer {
    sleep: Option<Pin<Box<tokio::time::Sleep>>>,
    in_grace: bool,
}

impl AgeTimer {
    fn start_grace(&mut self, grace: Duration) {
        self.sleep = Some(Box::pin(tokio::time::sleep(grace)));
        self.in_grace = true;
    }
}

impl Future for AgeTimer {
    type Output = AgeEvent;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AgeEvent> {
        let this = &mut *self;
        let Some(sleep) = &mut this.sleep else { return Poll::Pending };
        if sleep.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        if this.in_grace {
            this.sleep = None;
            return Poll::Ready(AgeEvent::GraceExpired);
        }
        this.start_grace(AGE_GRACE);
        Poll::Ready(AgeEvent::MaxAge)
    }
}

/// A socket that replays the consumed bytes and pauses reads while [`Intake`] is full.
struct PrefacedStream {
    pending: Bytes,
    stream: MaybeTls,
    intake: Arc<Intake>,
}

impl AsyncRead for PrefacedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            ready!(self.intake.poll_ready(cx));
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let count = self.pending.len().min(buf.remaining());
        buf.put_slice(&self.pending.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PrefacedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
