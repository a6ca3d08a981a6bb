//! Reports the final status of a streamed response. The status is in the trailers, unless the client
//! cancelled.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use pin_project_lite::pin_project;
use tonic::body::Body;
use tonic::{Code, Status};

/// A callback that runs once when a call completes.
pub(super) trait CompletionObserver: Send + 'static {
    fn on_complete(self, code: Code, message: Option<&str>);
}

pin_project! {
    /// A body that reports its final status to `T`. Dropping it early reports CANCELLED.
    pub(super) struct ObservedBody<T: CompletionObserver> {
        #[pin]
        inner: Body,
        observer: CompletionGuard<T>,
    }
}

struct CompletionGuard<T: CompletionObserver>(Option<T>);

impl<T: CompletionObserver> ObservedBody<T> {
    /// Attaches `observer` to a response. A trailers-only response is reported immediately and not wrapped,
    /// because clients recognize it by its missing body.
    pub(super) fn wrap(response: Response<Body>, observer: T) -> Response<Body> {
        if response.body().is_end_stream() {
            observer.on_complete(header_code(&response), None);
            return response;
        }
        response.map(|inner| Body::new(Self { inner, observer: CompletionGuard(Some(observer)) }))
    }
}

/// Returns the status code in the response headers, or `Ok` if the status follows in the trailers.
pub(super) fn header_code(response: &Response<Body>) -> Code {
    response.headers().get(Status::GRPC_STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()))
}

impl<T: CompletionObserver> CompletionGuard<T> {
    fn notify(&mut self, code: Code, message: Option<&str>) {
        if let Some(observer) = self.0.take() {
            observer.on_complete(code, message);
        }
    }
}

impl<T: CompletionObserver> Drop for CompletionGuard<T> {
    fn drop(&mut self) {
        self.notify(Code::Cancelled, None);
    }
}

impl<T: CompletionObserver> HttpBody for ObservedBody<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.project();
        let polled = this.inner.poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(trailers) = frame.trailers_ref() {
                    match Status::from_header_map(trailers) {
                        Some(status) => this.observer.notify(status.code(), Some(status.message())),
                        None => this.observer.notify(Code::Unknown, None),
                    }
                }
            }
            Poll::Ready(Some(Err(status))) => this.observer.notify(status.code(), Some(status.message())),
            // The body ended without a status.
            Poll::Ready(None) => this.observer.notify(Code::Unknown, None),
            Poll::Pending => {}
        }
        polled
    }

    // Always false, so that hyper polls to the end and the status is observed.
    fn is_end_stream(&self) -> bool {
        false
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
