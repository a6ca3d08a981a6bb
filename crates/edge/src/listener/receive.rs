//! Reads request messages within the listener's budget and admits them for decoding.
//!
//! A unary call takes a permit of its class only after its message has arrived. A client that stops sending therefore
//! holds only buffer space, which the listener can reclaim.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::Stream;
use http::Request;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body as _, Frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;

use super::RequestBody;
use super::access::{Revocation, unless_revoked};
use super::body_timeout::StreamActivity;
use super::budget::{Account, Charge, WaitsFor};
use super::call::Call;
use super::cost::{self, DECODED_BYTES_MAX};
use super::method::Method;
use super::send::Backlog;

/// Size of the gRPC message prefix: a compression flag and a length.
pub const PREFIX_BYTES: usize = 5;
/// Maximum encoded size of a request message. Some services have a lower limit.
pub const REQUEST_BYTES_MAX: usize = berth_proto::method::MESSAGE_BYTES_MAX;
/// Estimated memory of a call that waits for its message.
const CALL_BYTES: usize = 6 * 1024;
/// Estimated memory of a header, excluding its name and value.
const HEADER_BYTES: usize = 128;
/// Messages up to this size are covered by the fixed cost of a call.
const UNCHARGED_BYTES_MAX: usize = 1024;
/// Messages with an estimate up to this size never queue behind large ones.
const UNQUEUED_BYTES_MAX: usize = 256 * 1024;

/// Limits the memory of large decoded messages. Reads have their own pool, so they never wait for the disk.
#[derive(Debug)]
pub(super) struct DecodePools {
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
}

/// The memory that a unary call holds until its handler returns.
pub(super) type Reservation = (Charge, Option<OwnedSemaphorePermit>);

impl DecodePools {
    pub(super) fn new() -> Arc<Self> {
        let pool = || Arc::new(Semaphore::new(DECODED_BYTES_MAX));
        Arc::new(Self { reads: pool(), writes: pool() })
    }

    /// Reads and admits a unary request. A streaming request gets a body that yields one message per frame.
    pub(super) async fn receive(
        &self,
        call: Call<RequestBody>,
    ) -> Result<(Call<Body>, Option<Reservation>), Status> {
        let Call { method, arrived, account, backlog, mut cost, request } = call;
        let (request, reservation) = if method.client_streams {
            (read_stream(request, method, &account, backlog)?, None)
        } else {
            let head = header_bytes(&request);
            let (request, mut charge) = read_unary(request, &account, head).await?;
            cost = estimate(method, request.body())?;
            let mut permit = None;
            if cost > UNQUEUED_BYTES_MAX {
                charge.resize(charge.bytes(), WaitsFor::Server)?;
                permit = self.acquire(method, cost).await;
            }
            // The pool covers a large message from here on.
            let message_bytes = if permit.is_some() { 0 } else { cost };
            charge.resize(head + message_bytes, WaitsFor::Server)?;
            (request.map(full_body), Some((charge, permit)))
        };
        Ok((Call { method, arrived, account, backlog: None, cost, request }, reservation))
    }

    /// Admits each message of a streaming request before a local handler decodes it.
    pub(super) fn admit_stream(self: &Arc<Self>, mut call: Call<Body>) -> Call<Body> {
        let method = call.method;
        // Lookup streams have small messages without repeated fields.
        if !method.client_streams || method.is_lookup {
            return call;
        }
        let pools = Arc::clone(self);
        let activity = call.request.extensions().get::<StreamActivity>().cloned();
        let mut body = std::mem::take(call.request.body_mut());
        *call.request.body_mut() = stream_body(async_stream::try_stream! {
            while let Some(frame) = body.frame().await {
                let frame = frame?;
                let cost = frame.data_ref().map_or(Ok(0), |message| estimate(method, message))?;
                let permit = if cost > UNQUEUED_BYTES_MAX { pools.acquire(method, cost).await } else { None };
                let permit = Arc::new(permit);
                if let Some(activity) = &activity {
                    activity.share_permit(&permit);
                }
                yield frame;
            }
        });
        call
    }

    /// Waits for `cost` bytes. The call's deadline bounds the wait.
    async fn acquire(&self, method: Method, cost: usize) -> Option<OwnedSemaphorePermit> {
        let pool = if method.mutates { &self.writes } else { &self.reads };
        Arc::clone(pool).acquire_many_owned(u32::try_from(cost).ok()?).await.ok()
    }
}

fn estimate(method: Method, message: &[u8]) -> Result<usize, Status> {
    match message {
        [0, _, _, _, _, payload @ ..] => cost::estimate(method, payload),
        // The message is compressed or missing. tonic refuses it without decoding.
        _ => Ok(message.len()),
    }
}

/// Estimates the memory of a request without its body.
pub(super) fn header_bytes<B>(request: &Request<B>) -> usize {
    let headers =
        request.headers().iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
    request.uri().path().len() + headers.sum::<usize>()
}

/// Creates a body from one message and its prefix.
pub fn full_body(message: Bytes) -> Body {
    Body::new(Full::new(message))
}

/// Creates a body from a stream of frames.
pub(super) fn stream_body(frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static) -> Body {
    Body::new(StreamBody::new(frames))
}

/// Reads a request to its end and returns its first message, including the prefix.
pub(super) async fn read_unary(
    request: Request<RequestBody>,
    account: &Arc<Account>,
    header_bytes: usize,
) -> Result<(Request<Bytes>, Charge), Status> {
    let base = CALL_BYTES + header_bytes;
    let (parts, body) = request.into_parts();
    let mut reader = MessageReader::new(body, account, base)?;
    let message = reader.next().await?.unwrap_or_default();
    reader.unread.clear();
    while !reader.oversized && !reader.body.is_end_stream() && reader.fill().await? {
        reader.unread.clear();
    }
    Ok((Request::from_parts(parts, message), reader.charge))
}

fn read_stream(
    request: Request<RequestBody>,
    method: Method,
    account: &Arc<Account>,
    backlog: Option<Arc<Backlog>>,
) -> Result<Request<Body>, Status> {
    let base = header_bytes(&request);
    let mut revocation = request.extensions().get::<Revocation>().cloned();
    let (parts, body) = request.into_parts();
    let mut reader = MessageReader::new(body, account, base)?;
    let account = Arc::clone(account);
    // tonic treats CANCELLED as a normal end of the stream. A write must not mistake partial input for all input.
    let interrupted = move |status: Status| match status.code() {
        tonic::Code::Cancelled if method.mutates => Status::aborted("the client cancelled the stream"),
        _ => status,
    };
    let body = stream_body(async_stream::try_stream! {
        let _active = account.charge(1, WaitsFor::Server);
        while let Some(message) = unless_revoked(revocation.as_mut(), reader.next()).await.map_err(interrupted)? {
            // The charge never shrinks, because tonic keeps a buffer as large as the largest message.
            let charged = reader.charge.bytes();
            if charged > base {
                reader.charge.resize(charged, WaitsFor::Server)?;
            }
            yield Frame::data(message);
            if charged > base {
                reader.charge.resize(charged, WaitsFor::Client)?;
            }
            if let Some(backlog) = &backlog {
                backlog.wait_for_capacity(&account).await?;
            }
        }
    });
    Ok(Request::from_parts(parts, body))
}

/// Splits a request body into gRPC messages.
struct MessageReader {
    body: RequestBody,
    unread: Bytes,
    charge: Charge,
    /// The part of the charge that does not depend on messages.
    base: usize,
    /// Whether a message exceeded the size limit, which ends the request.
    oversized: bool,
}

impl MessageReader {
    fn new(body: RequestBody, account: &Arc<Account>, base: usize) -> Result<Self, Status> {
        Ok(Self { body, unread: Bytes::new(), charge: account.try_charge(base)?, base, oversized: false })
    }

    /// Returns the next message, including its prefix.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.oversized || !self.fill().await? {
            return Ok(None);
        }
        if let Some(size @ ..=UNCHARGED_BYTES_MAX) = message_size(&self.unread)
            && size <= self.unread.len()
        {
            return Ok(Some(self.unread.split_to(size)));
        }
        let mut message = BytesMut::new();
        self.copy(&mut message, PREFIX_BYTES).await?;
        match message_size(&message) {
            Some(size) if size <= PREFIX_BYTES + REQUEST_BYTES_MAX => {
                if size > UNCHARGED_BYTES_MAX {
                    self.charge.resize(self.charge.bytes().max(self.base + size), WaitsFor::Client)?;
                }
                self.copy(&mut message, size).await?;
            }
            // The prefix is enough for tonic to refuse the message and name the method's limit.
            _ => self.oversized = true,
        }
        Ok(Some(message.freeze()))
    }

    /// Appends to `message` until it has `size` bytes.
    async fn copy(&mut self, message: &mut BytesMut, size: usize) -> Result<(), Status> {
        message.reserve(size - message.len());
        while message.len() < size {
            if !self.fill().await? {
                return Err(Status::internal("the request ended in the middle of a message"));
            }
            let count = self.unread.len().min(size - message.len());
            message.extend_from_slice(&self.unread[..count]);
            self.unread.advance(count);
        }
        Ok(())
    }

    /// Waits for unread data. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            // An empty slice still keeps the connection's read buffer alive.
            self.unread = Bytes::new();
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                // The client has reset the stream or lost its connection. Neither is a failure of this node.
                Some(Err(error)) => {
                    return Err(Status::cancelled(format!("the request was cut off: {error}")));
                }
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// Returns the size of the first message, including its prefix, if `data` contains the prefix.
pub fn message_size(data: &[u8]) -> Option<usize> {
    let [_, a, b, c, d, ..] = *data else { return None };
    Some(PREFIX_BYTES.saturating_add(u32::from_be_bytes([a, b, c, d]) as usize))
}
