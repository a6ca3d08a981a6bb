//! Response bodies, either buffered or streamed from a hub.

use std::pin::Pin;
use std::task::{Context, Poll};

use berth_azure::{RelayedBody, RelayedBodyError};
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use crate::metrics::CallGuard;

#[derive(Debug)]
pub(crate) enum Payload {
    Buffered(Option<Bytes>),
    /// Streamed from a hub.
    Relayed(RelayedBody),
}

/// Keeps the call's guard alive until the payload is sent.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    payload: Payload,
    _call: CallGuard,
}

impl Payload {
    pub(crate) fn buffered(bytes: Bytes) -> Self {
        Self::Buffered(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }
}

impl ResponseBody {
    pub(crate) fn new(payload: Payload, call: CallGuard) -> Self {
        Self { payload, _call: call }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = RelayedBodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RelayedBodyError>>> {
        match &mut self.get_mut().payload {
            Payload::Buffered(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Payload::Relayed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.payload {
            Payload::Buffered(bytes) => bytes.is_none(),
            Payload::Relayed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.payload {
            Payload::Buffered(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Payload::Relayed(body) => body.size_hint(),
        }
    }
}
