//! Forwards a caller's request to a hub with Berth's credential and streams the response.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use http::{HeaderMap, HeaderValue, Method, Response};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;

use super::{CallDeadline, HostClient, transport_error};
use crate::error::{AzureError, CallTarget, ResourceKind};
use crate::id::encoded;
use crate::transport::{
    BODY_BYTES_MAX, BodyLimit, BufferedResponse, ERROR_BYTES_MAX, Progress, RequestPermit, TransportError,
    read_body,
};

/// Maximum size of a relayed response: a page of 100 twins near their size limit.
pub const RELAYED_BYTES_MAX: usize = BODY_BYTES_MAX;

/// A request to forward. Clones share the body.
#[derive(Clone)]
pub struct Relay {
    operation: &'static str,
    method: Method,
    /// Percent-encoded path and query.
    path: String,
    headers: HeaderMap,
    body: Bytes,
    last_attempt: Arc<Mutex<Option<Progress>>>,
}

#[derive(Debug)]
pub struct RelayError {
    pub error: AzureError,
    /// The hub's error response, if any, with the body truncated to 64 KiB.
    pub response: Option<Response<Bytes>>,
    /// The cached `Authorization` header, if the hub rejected it.
    cached_header: Option<HeaderValue>,
}

/// A streaming response body. It fails if it exceeds [`RELAYED_BYTES_MAX`] or the call's deadline.
pub struct RelayedBody {
    incoming: Incoming,
    bytes_left: usize,
    timeout: BoxFuture<'static, ()>,
    /// The body occupies a connection until it is dropped.
    _permit: RequestPermit,
}

#[derive(Debug, thiserror::Error)]
pub enum RelayedBodyError {
    #[error("the response was interrupted: {0}")]
    Broken(#[from] hyper::Error),
    #[error("the response was incomplete at the deadline")]
    Timeout,
    #[error("the response is longer than {RELAYED_BYTES_MAX} bytes")]
    TooLong,
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Relay({} by {})", self.operation, self.method)
    }
}

impl fmt::Debug for RelayedBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RelayedBody").field("bytes_left", &self.bytes_left).finish_non_exhaustive()
    }
}

impl Relay {
    /// Creates a request and percent-encodes its path segments.
    ///
    /// The query and all headers except `Authorization` are sent unchanged. The caller must remove hop-by-hop
    /// headers.
    pub fn new(
        operation: &'static str,
        method: Method,
        segments: &[&str],
        query: Option<&str>,
        headers: HeaderMap,
        body: Bytes,
    ) -> Self {
        let mut path = String::new();
        for segment in segments {
            path.push('/');
            path.push_str(&encoded(segment));
        }
        if let Some(query) = query {
            path.push('?');
            path.push_str(query);
        }
        Self { operation, method, path, headers, body, last_attempt: Arc::default() }
    }

    /// Returns true if the latest attempt has got a connection. It serves a caller that has cancelled that attempt.
    pub fn may_be_sent(&self) -> bool {
        self.last_attempt.lock().as_ref().is_some_and(Progress::may_be_sent)
    }
}

impl HostClient {
    /// Forwards a request. Retries once if the host rejects a cached credential. The timeout includes the
    /// body.
    pub(crate) async fn relay(
        &self,
        call: &Relay,
        within: Duration,
    ) -> Result<Response<RelayedBody>, Box<RelayError>> {
        let deadline = CallDeadline { at: self.client.clock.elapsed() + within, within };
        let failed = match self.relay_once(call, deadline, 1).await {
            Ok(response) => return Ok(response),
            Err(failed) => failed,
        };
        let Some(header) = &failed.cached_header else { return Err(failed) };
        self.credential.invalidate(header);
        self.relay_once(call, deadline, 2).await
    }

    async fn relay_once(
        &self,
        call: &Relay,
        deadline: CallDeadline,
        attempt: u32,
    ) -> Result<Response<RelayedBody>, Box<RelayError>> {
        *call.last_attempt.lock() = None;
        let place = CallTarget { operation: call.operation, host: self.host.clone() };
        let failed = |error: AzureError| Box::new(RelayError { error, response: None, cached_header: None });
        let timed_out = |in_flight: bool| AzureError::Deadline {
            place: place.clone(),
            within: deadline.within,
            attempts: attempt - u32::from(!in_flight),
            in_flight,
            perhaps_served: false,
            last: if in_flight {
                "no complete response arrived"
            } else {
                "no connection opened or became free"
            }
            .to_owned(),
        };
        let clock = &self.client.clock;
        let transport = &self.client.transport;
        let ready = Box::pin(async {
            let authorization = self.authorization(&place).await?;
            let request_permit = transport.acquire_permit(&self.host).await;
            Ok((authorization, request_permit.map_err(|failure| transport_error(place.clone(), failure))?))
        });
        let (authorization, request_permit) = match select(clock.until(deadline.at), ready).await {
            Either::Left(_) => return Err(failed(timed_out(false))),
            Either::Right((ready, _)) => ready.map_err(failed)?,
        };
        let cached_header = (!authorization.is_fresh).then(|| authorization.header.clone());
        let Relay { method, path, headers, body, .. } = call;
        let request = self.build_request(call.operation, method, path, headers, body, authorization.header);
        let mut request = request.map_err(failed)?;
        let progress = Progress::of(&mut request);
        *call.last_attempt.lock() = Some(progress.clone());
        let sending = Box::pin(transport.send_streaming(request, &progress));
        let response = match select(clock.until(deadline.at), sending).await {
            Either::Left(_) => return Err(failed(timed_out(progress.may_be_sent()))),
            Either::Right((response, _)) => {
                response.map_err(|f| failed(transport_error(place.clone(), f)))?
            }
        };
        let (head, body) = response.into_parts();
        if !head.status.is_client_error() && !head.status.is_server_error() {
            if body.size_hint().lower() > u64::try_from(RELAYED_BYTES_MAX).unwrap_or(u64::MAX) {
                return Err(failed(transport_error(place, TransportError::TooLong(RELAYED_BYTES_MAX))));
            }
            let timeout = clock.until(deadline.at);
            let body = RelayedBody {
                incoming: body,
                bytes_left: RELAYED_BYTES_MAX,
                timeout,
                _permit: request_permit,
            };
            return Ok(Response::from_parts(head, body));
        }
        let error_body = match select(
            clock.until(deadline.at),
            Box::pin(read_body(&head, body, BodyLimit::Truncate(ERROR_BYTES_MAX))),
        )
        .await
        {
            Either::Left(_) => return Err(failed(timed_out(true))),
            Either::Right((error_body, _)) => {
                error_body.map_err(|f| failed(transport_error(place.clone(), f)))?
            }
        };
        let response =
            BufferedResponse { status: head.status, headers: head.headers.clone(), body: error_body };
        let error = self.classify_response(ResourceKind::Device, &[], &place, &response, attempt);
        let cached_header = cached_header.filter(|_| head.status == 401);
        let response = Response::from_parts(head, Bytes::copy_from_slice(&response.body));
        Err(Box::new(RelayError { error, response: Some(response), cached_header }))
    }
}

impl Body for RelayedBody {
    type Data = Bytes;
    type Error = RelayedBodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RelayedBodyError>>> {
        let this = self.get_mut();
        // Most bodies arrive in one frame, so a ready first frame skips the timer.
        let is_first = this.bytes_left == RELAYED_BYTES_MAX;
        let frame = match Pin::new(&mut this.incoming).poll_frame(cx) {
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(frame)) if is_first => frame?,
            Poll::Ready(Some(frame)) => match this.timeout.as_mut().poll(cx) {
                // A slow reader always finds a frame ready, so check the deadline here too.
                Poll::Ready(()) => return Poll::Ready(Some(Err(RelayedBodyError::Timeout))),
                Poll::Pending => frame?,
            },
            Poll::Pending => {
                return this.timeout.as_mut().poll(cx).map(|()| Some(Err(RelayedBodyError::Timeout)));
            }
        };
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        match this.bytes_left.checked_sub(bytes) {
            Some(bytes_left) => this.bytes_left = bytes_left,
            None => return Poll::Ready(Some(Err(RelayedBodyError::TooLong))),
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}
