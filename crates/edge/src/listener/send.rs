//! Charges response bytes to their connection until they are written to the socket.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;

use super::budget::{Account, Charge, WaitsFor};
use super::catch::trailers;
use super::method::Method;
use super::protocol::Http2Settings;
use super::receive::stream_body;

/// Fixed cost of a unary response: the encoder's buffer.
const RESPONSE_BYTES: usize = 8 * 1024;
/// Fixed cost of one frame of a stream.
const FRAME_BYTES: usize = 256;
/// Unsent bytes at which a bidirectional stream stops reading requests.
const BACKLOG_BYTES_MAX: usize = 256 * 1024;

/// The unsent bytes of a bidirectional stream.
#[derive(Debug, Default)]
pub struct Backlog {
    bytes: AtomicUsize,
    drained: Notify,
}

impl Backlog {
    /// Waits until the stream may read another request.
    pub(super) async fn wait_for_capacity(&self, account: &Arc<Account>) -> Result<(), Status> {
        let bytes = self.bytes.load(Ordering::Acquire);
        if bytes == 0 || (bytes <= BACKLOG_BYTES_MAX && !account.is_full()) {
            return Ok(());
        }
        // The client can fill the receive window while the stream is paused.
        let _window = account.try_charge(Http2Settings::CLIENTS.stream_window as usize)?;
        while self.bytes.load(Ordering::Acquire) > 0 {
            self.drained.notified().await;
        }
        Ok(())
    }
}

/// Wraps a response body so that its frames count against `account`.
pub(super) fn meter(
    inner: Body,
    method: Method,
    account: Arc<Account>,
    backlog: Option<Arc<Backlog>>,
) -> Body {
    if inner.is_end_stream() {
        return inner;
    }
    let is_bidirectional = backlog.is_some();
    let active = method.streams().then(|| account.charge(FRAME_BYTES, WaitsFor::Server));
    let body = MeteredBody { inner, method, account, backlog, _active: active };
    if is_bidirectional { drive(body) } else { Body::new(body) }
}

/// Counts `data` against `account` until it is dropped.
pub fn meter_data(data: Bytes, account: &Arc<Account>) -> Bytes {
    let charge = account.charge(data.len().next_power_of_two(), WaitsFor::Client);
    Bytes::from_owner(UnsentData { data, charge, backlog: None })
}

/// Polls `body` in its own task, so that accepted requests release their permits even if the client stops reading.
fn drive(mut body: MeteredBody) -> Body {
    // The backlog bounds this queue by pausing the requests.
    let (sender, mut frames) = mpsc::unbounded_channel();
    let mut task = JoinSet::new();
    task.spawn(async move {
        while let Some(frame) = body.frame().await {
            let is_last = !frame.as_ref().is_ok_and(Frame::is_data);
            if sender.send(frame).is_err() || is_last {
                break;
            }
        }
    });
    stream_body(futures_util::stream::poll_fn(move |cx| {
        let _abort_on_drop = &task;
        frames.poll_recv(cx)
    }))
}

struct MeteredBody {
    inner: Body,
    method: Method,
    account: Arc<Account>,
    backlog: Option<Arc<Backlog>>,
    /// Marks the connection as busy while a stream is open.
    _active: Option<Charge>,
}

impl MeteredBody {
    fn charge(&self, data: Bytes) -> Result<Bytes, Status> {
        // The encoder doubles its buffer as it grows.
        let bytes =
            data.len().next_power_of_two() + if self.method.streams() { FRAME_BYTES } else { RESPONSE_BYTES };
        // Only a unary read can still be refused: the client must learn the outcome of a write.
        let charge = if self.method.streams() || self.method.mutates {
            self.account.charge(bytes, WaitsFor::Client)
        } else {
            self.account.try_charge(bytes)?
        };
        if let Some(backlog) = &self.backlog {
            backlog.bytes.fetch_add(bytes, Ordering::AcqRel);
        }
        Ok(Bytes::from_owner(UnsentData { data, charge, backlog: self.backlog.clone() }))
    }
}

impl HttpBody for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            end => return Poll::Ready(end),
        };
        Poll::Ready(Some(Ok(match frame.into_data().map(|data| self.charge(data)) {
            Ok(Ok(data)) => Frame::data(data),
            Ok(Err(status)) => {
                self.inner = Body::empty();
                trailers(&status)
            }
            Err(frame) => frame,
        })))
    }
}

/// Response data that HTTP/2 drops once it is written or its stream is reset.
struct UnsentData {
    data: Bytes,
    charge: Charge,
    backlog: Option<Arc<Backlog>>,
}

impl AsRef<[u8]> for UnsentData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for UnsentData {
    fn drop(&mut self) {
        if let Some(backlog) = &self.backlog
            && backlog.bytes.fetch_sub(self.charge.bytes(), Ordering::AcqRel) == self.charge.bytes()
        {
            backlog.drained.notify_one();
        }
    }
}
