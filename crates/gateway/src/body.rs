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
    /// Streamed from a hub. `prefix` holds the bytes that were already read.
    Relayed {
        prefix: Option<Bytes>,
        rest: RelayedBody,
    },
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
            Payload::Buffered(bytes) | Payload::Relayed { prefix: bytes @ Some(_), .. } => {
                Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes))))
            }
            Payload::Relayed { prefix: None, rest } => Pin::new(rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.payload {
            Payload::Buffered(bytes) => bytes.is_none(),
            Payload::Relayed { prefix, rest } => prefix.is_none() && rest.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
        match &self.payload {
            Payload::Buffered(bytes) => SizeHint::with_exact(len(bytes)),
            Payload::Relayed { prefix, rest } => {
                let (prefix, rest) = (len(prefix), rest.size_hint());
                let mut hint = SizeHint::new();
                hint.set_lower(rest.lower() + prefix);
                if let Some(upper) = rest.upper() {
                    hint.set_upper(upper + prefix);
                }
                hint
            }
        }
    }
}
