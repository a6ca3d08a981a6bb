//! Limits the open connections of the gateway or the agent. At the limit, a new connection replaces an idle one.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use berth_edge::idle::{self, Activity};
use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::body::Body;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The time for a new connection's handshake and first request.
const FIRST_CALL_WITHIN: Duration = Duration::from_secs(2);

pub struct Connections {
    limit: usize,
    /// By the order of their arrival.
    open: Mutex<BTreeMap<u64, Usage>>,
}

/// The place of one connection. Dropping it frees that place.
pub struct Slot {
    connections: Arc<Connections>,
    number: u64,
    pub usage: Usage,
}

/// Shows whether a connection is idle.
#[derive(Clone)]
pub struct Usage(Arc<(Mutex<State>, Notify)>);

struct State {
    activity: Activity,
    calls: usize,
    /// A response has ended, but its last bytes may still be in a buffer.
    is_unflushed: bool,
    is_pinned: bool,
    is_replaced: bool,
}

/// Keeps a connection from being replaced.
pub struct ActiveCall(Usage);

impl Connections {
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, open: Mutex::default() })
    }

    /// Returns `None` if the limit is reached, and no connection is idle.
    pub fn admit(self: &Arc<Self>) -> Option<Slot> {
        let mut open = self.open.lock();
        while open.len() >= self.limit {
            let all = open.iter().filter_map(|(number, usage)| Some((*number, usage.state().idle()?)));
            let (young, mut candidates): (Vec<_>, Vec<_>) =
                all.partition(|(_, last)| !last.has_called && last.at.elapsed() < FIRST_CALL_WITHIN);
            // If AMQP holds nearly all slots, new clients would replace each other before any has called. A flood of
            // silent connections gets no such protection.
            if young.len() > self.limit / 2 {
                candidates.extend(young);
            }
            let chosen = idle::choose(candidates)?;
            // A call may have begun since the choice.
            if open.get(&chosen).is_some_and(Usage::replace) {
                open.remove(&chosen);
            }
        }
        let number = open.last_key_value().map_or(0, |(last, _)| last + 1);
        let activity = Activity { at: Instant::now(), has_called: false };
        let state = State { activity, calls: 0, is_unflushed: false, is_pinned: false, is_replaced: false };
        let usage = Usage(Arc::new((Mutex::new(state), Notify::new())));
        open.insert(number, usage.clone());
        Some(Slot { connections: Arc::clone(self), number, usage })
    }
}

impl Slot {
    /// Completes when the connection must be closed, because another one has its place.
    pub async fn replaced(&self) {
        self.usage.0.1.notified().await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = self.connections.open.lock();
        // The connection that has replaced this one may have its number.
        if !self.usage.state().is_replaced {
            open.remove(&self.number);
        }
    }
}

impl State {
    fn idle(&self) -> Option<Activity> {
        (self.calls == 0 && !self.is_unflushed && !self.is_pinned).then_some(self.activity)
    }
}

impl Usage {
    /// Never completes on a connection that is being closed, so no call runs without getting its response.
    pub async fn begin_call(&self) -> ActiveCall {
        let is_replaced = {
            let mut state = self.state();
            state.calls += 1;
            state.is_replaced
        };
        if is_replaced { std::future::pending().await } else { ActiveCall(self.clone()) }
    }

    /// Exempts a connection that carries another protocol than HTTP.
    pub fn pin(&self) {
        self.state().is_pinned = true;
    }

    /// Wraps the connection's stream, which shows when a response has left.
    pub fn track<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> Tracked<S> {
        Tracked(stream, self.clone())
    }

    fn replace(&self) -> bool {
        let mut state = self.state();
        state.is_replaced = state.idle().is_some();
        if state.is_replaced {
            self.0.1.notify_one();
        }
        state.is_replaced
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.0.0.lock()
    }
}

impl ActiveCall {
    /// Lets the call last until the body of its response has ended.
    pub fn until_end_of<B: Body>(
        self,
        response: Response<B>,
    ) -> Response<impl Body<Data = B::Data, Error = B::Error> + use<B>> {
        // Unlike the other adapters, this one keeps the body's length.
        response.map(|body| {
            body.map_err(move |error| {
                let _call = &self;
                error
            })
        })
    }
}

impl Drop for ActiveCall {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.calls -= 1;
        (state.activity, state.is_unflushed) = (Activity { at: Instant::now(), has_called: true }, true);
    }
}

pub struct Tracked<S>(S, Usage);

impl<S: AsyncRead + Unpin> AsyncRead for Tracked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Tracked<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    /// hyper calls this only once its own buffer is empty.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.0).poll_flush(cx))?;
        self.1.state().is_unflushed = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::Full;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn connection_is_idle_only_once_its_response_has_left() {
        let connections = Connections::new(1);
        let slot = connections.admit().unwrap();
        let mut stream = slot.usage.track(io::Cursor::new(Vec::new()));
        let call = slot.usage.begin_call().await;
        let response = call.until_end_of(Response::new(Full::new(&b"body"[..])));
        assert_eq!(response.body().size_hint().exact(), Some(4));
        stream.flush().await.unwrap();
        assert!(connections.admit().is_none());
        drop(response);
        assert!(connections.admit().is_none());
        stream.flush().await.unwrap();
        assert!(connections.admit().is_some() && slot.replaced().now_or_never().is_some());
    }

    #[tokio::test]
    async fn new_clients_do_not_replace_each_other_beside_pinned_connections() {
        let connections = Connections::new(2);
        let (pinned, new) = (connections.admit().unwrap(), connections.admit().unwrap());
        pinned.usage.pin();
        // A starved test could outlast the protection.
        new.usage.state().activity.at += Duration::from_hours(1);
        assert!(connections.admit().is_none());
    }

    #[tokio::test]
    async fn replaced_connection_runs_no_call_and_frees_no_place() {
        let connections = Connections::new(1);
        let (first, second) = (connections.admit().unwrap(), connections.admit().unwrap());
        second.usage.pin();
        assert!(first.usage.begin_call().now_or_never().is_none());
        drop(first);
        assert!(connections.admit().is_none());
    }
}
