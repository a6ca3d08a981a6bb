//! Limits the memory that callers make the gateway or the agent hold.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use berth_client::ApiError;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use parking_lot::Mutex;
use tokio::io::{self, AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The connection limit bounds smaller amounts, so small calls still work when a budget is spent.
const FREE_BYTES_MAX: usize = 32 * 1_024;

/// A budget of which each caller can hold half.
#[derive(Debug)]
pub struct Buffers {
    what: &'static str,
    limit: usize,
    held: Mutex<HashMap<String, usize>>,
}

/// Reserved bytes. Dropping the charge releases them.
pub struct Charge(Option<(Arc<Buffers>, String, usize)>, Bytes);

pub enum BodyError {
    TooLarge,
    TimedOut,
    Broken(hyper::Error),
    Refused(ApiError),
}

impl Buffers {
    pub fn new(what: &'static str, limit: usize) -> Arc<Self> {
        Arc::new(Self { what, limit, held: Mutex::default() })
    }

    pub fn charge(self: &Arc<Self>, caller: &str, bytes: usize) -> Result<Charge, ApiError> {
        if bytes <= FREE_BYTES_MAX {
            return Ok(Charge(None, Bytes::new()));
        }
        let mut held = self.held.lock();
        let (own, all) = (held.get(caller).unwrap_or(&0) + bytes, held.values().sum::<usize>() + bytes);
        for (used, limit, who) in [(own, self.limit / 2, caller), (all, self.limit, "all callers")] {
            if used > limit {
                let (what, retry_after) = (format!("{} for {who}", self.what), Duration::from_secs(1));
                return Err(ApiError::Overloaded { what, limit: limit as u64, retry_after });
            }
        }
        held.insert(caller.to_owned(), own);
        Ok(Charge(Some((Arc::clone(self), caller.to_owned(), bytes)), Bytes::new()))
    }

    /// Charges the body's length before it arrives, or `max` if the length is unknown.
    pub async fn read(
        self: &Arc<Self>,
        caller: &str,
        mut body: Incoming,
        max: usize,
        timeout: Duration,
    ) -> Result<Bytes, BodyError> {
        let length = body.size_hint().upper().map_or(max, |length| max.min(length as usize));
        let read = async {
            let charge = self.charge(caller, length).map_err(BodyError::Refused)?;
            let mut data = Vec::with_capacity(length);
            while let Some(frame) = body.frame().await {
                let part = frame.map_err(BodyError::Broken)?.into_data().unwrap_or_default();
                if data.len() + part.len() > max {
                    return Err(BodyError::TooLarge);
                }
                data.extend_from_slice(&part);
            }
            Ok(charge.attach(data.into()))
        };
        let result = tokio::time::timeout(timeout, read).await.map_err(|_| BodyError::TimedOut)?;
        if result.is_err() {
            // A client that is still sending would miss the response if the connection closed.
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            tokio::spawn(tokio::time::timeout(timeout, discard));
        }
        result
    }
}

impl Charge {
    /// Keeps the charge for as long as `data` or a clone of it exists.
    pub fn attach(mut self, data: Bytes) -> Bytes {
        self.1 = data;
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Charge {
    fn as_ref(&self) -> &[u8] {
        &self.1
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Some((buffers, caller, bytes)) = self.0.take() else { return };
        let mut held = buffers.held.lock();
        if let Some(left @ 1..) = held.remove(&caller).map(|own| own - bytes) {
            held.insert(caller, left);
        }
    }
}

/// hyper enlarges a connection's buffer whenever a read fills it, and keeps it. Reads below its initial 8 KiB prevent that.
pub fn with_small_reads(stream: impl AsyncRead + AsyncWrite) -> impl AsyncRead + AsyncWrite + Unpin {
    let (reader, writer) = io::split(stream);
    io::join(SmallReads(reader, None), writer)
}

struct SmallReads<R>(R, Option<SemaphorePermit<'static>>);

impl<R: AsyncRead + Unpin> AsyncRead for SmallReads<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Only a request head above 24 KiB still enlarges the buffer this much.
        static LARGE_HEADS: Semaphore = Semaphore::const_new(512);
        if buf.remaining() > 32 * 1_024 && self.1.is_none() {
            self.1 = Some(LARGE_HEADS.try_acquire().map_err(io::Error::other)?);
        }
        Pin::new(&mut (&mut self.0).take(8_000)).poll_read(cx, buf)
    }
}
