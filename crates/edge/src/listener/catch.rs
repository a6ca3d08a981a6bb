//! Logs a handler's panic and returns INTERNAL. The client would otherwise see only a broken stream.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use pin_project_lite::pin_project;
use tonic::Status;
use tonic::body::Body;

use super::errors;
use super::method::Method;

pin_project! {
    /// Catches the panics of a stream that a handler has returned.
    pub(super) struct CatchBody {
        #[pin]
        inner: Option<Body>,
        method: Method,
    }
}

impl CatchBody {
    pub(super) fn wrap(response: Response<Body>, method: Method) -> Response<Body> {
        if !method.streams() || response.body().is_end_stream() {
            return response;
        }
        response.map(|inner| Body::new(Self { inner: Some(inner), method }))
    }
}

impl HttpBody for CatchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut this = self.project();
        let Some(inner) = this.inner.as_mut().as_pin_mut() else { return Poll::Ready(None) };
        match catch_unwind(AssertUnwindSafe(|| inner.poll_frame(cx))) {
            Ok(polled) => polled,
            Err(panic) => {
                this.inner.set(None);
                Poll::Ready(Some(Ok(trailers(&report_panic(*this.method, &*panic)))))
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

/// Encodes a status as the trailers that end a stream.
pub(super) fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = http::HeaderMap::new();
    if status.add_header(&mut trailers).is_err() {
        // The details are not a valid header value. Send only the code.
        trailers.insert(Status::GRPC_STATUS, http::HeaderValue::from(i32::from(status.code())));
    }
    Frame::trailers(trailers)
}

/// Logs a panic under a new correlation ID and returns the status for the client.
pub(super) fn report_panic(method: Method, panic: &(dyn Any + Send)) -> Status {
    let message = crate::tasks::panic_message(panic);
    let correlation = berth_host::new_uuid().to_string();
    tracing::error!(target: "berth::rpc", method = method.name(), %correlation, panic = message, "a handler panicked");
    errors::internal(correlation)
}
