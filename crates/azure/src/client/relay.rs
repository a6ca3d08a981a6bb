//! Calls that somebody else has made, taken to a host under our credential: one request each, whose answer is passed on
//! as it comes.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use http::{HeaderMap, HeaderValue, Method, Response};
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::{Door, Due, no_answer};
use crate::error::{AzureError, Place, Subject};
use crate::id::encoded;
use crate::transport::{Answer, BODY_BYTES_MAX, Bound, ERROR_BYTES_MAX, Failure, Room, read};

/// Largest answer that is passed on, in bytes: a page of a hundred twins, each near its limits.
pub const RELAYED_BYTES_MAX: usize = BODY_BYTES_MAX;

/// A call to take to a host. Cheap to clone but for its headers.
#[derive(Clone)]
pub struct Relay {
    operation: &'static str,
    method: Method,
    /// Path and query, encoded.
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

/// Why a call has no answer that says yes.
#[derive(Debug)]
pub struct NotRelayed {
    /// What went wrong, understood.
    pub error: AzureError,
    /// What the host said, as it said it, if it said anything; of a body, the first 64 KiB.
    pub answer: Option<Response<Bytes>>,
    /// The credential that was refused, where it may have been an old one.
    was_kept: Option<HeaderValue>,
}

/// The body of an answer on its way. It ends with an error where it is longer than [`RELAYED_BYTES_MAX`], or takes longer
/// than its call may.
pub struct RelayedBody {
    incoming: Incoming,
    left: usize,
    /// The end of the call's time.
    late: BoxFuture<'static, ()>,
    /// The place among the host's connections, which this one has until it is read.
    _room: Room,
}

/// Why a body ended before its end.
#[derive(Debug, thiserror::Error)]
pub enum RelayedBodyError {
    /// The connection broke.
    #[error("the answer broke off: {0}")]
    Broken(#[from] hyper::Error),
    /// The call's time is up.
    #[error("the answer was not whole within the time of its call")]
    Late,
    /// It is longer than is passed on.
    #[error("the answer is longer than {RELAYED_BYTES_MAX} bytes")]
    TooLong,
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Relay({} by {})", self.operation, self.method)
    }
}

impl fmt::Debug for RelayedBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RelayedBody").field("left", &self.left).finish_non_exhaustive()
    }
}

impl Relay {
    /// A call whose path has these segments, which are encoded here. The query goes as it is, and so do the headers, but for
    /// `Authorization`; the caller leaves out those that are about its own connection.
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
        Self { operation, method, path, headers, body }
    }
}

impl Door {
    /// Takes a call to the host: one request, and a second one only where the host refused a credential that had been
    /// kept. The answer, its body included, has this much time.
    pub(crate) async fn relay(
        &self,
        call: &Relay,
        within: Duration,
    ) -> Result<Response<RelayedBody>, Box<NotRelayed>> {
        let due = Due { at: self.client.surroundings.elapsed() + within, within };
        let failed = match self.relay_once(call, due, 1).await {
            Ok(answer) => return Ok(answer),
            Err(failed) => failed,
        };
        let Some(header) = &failed.was_kept else { return Err(failed) };
        self.credential.refused(header);
        self.relay_once(call, due, 2).await
    }

    async fn relay_once(
        &self,
        call: &Relay,
        due: Due,
        attempt: u32,
    ) -> Result<Response<RelayedBody>, Box<NotRelayed>> {
        let place = Place { operation: call.operation, host: self.host.clone() };
        let failed = |error: AzureError| Box::new(NotRelayed { error, answer: None, was_kept: None });
        let late = |in_flight: bool| AzureError::Deadline {
            place: place.clone(),
            within: due.within,
            attempts: attempt - u32::from(!in_flight),
            in_flight,
            perhaps_served: false,
            last: "nothing was tried before".to_owned(),
        };
        let surroundings = &self.client.surroundings;
        let transport = &self.client.transport;
        let ready = Box::pin(async {
            let authorization = self.authorization(&place).await?;
            let room = transport.room(&self.host).await;
            Ok((authorization, room.map_err(|failure| no_answer(place.clone(), failure))?))
        });
        let (authorization, room) = match select(surroundings.until(due.at), ready).await {
            Either::Left(_) => return Err(failed(late(false))),
            Either::Right((ready, _)) => ready.map_err(failed)?,
        };
        let was_kept = (!authorization.is_fresh).then(|| authorization.header.clone());
        let Relay { method, path, headers, body, .. } = call;
        let request = self.signed(call.operation, method, path, headers, body, authorization.header);
        let request = request.map_err(failed)?;
        let begun = Box::pin(transport.begin(request));
        let answer = match select(surroundings.until(due.at), begun).await {
            Either::Left(_) => return Err(failed(late(true))),
            Either::Right((answer, _)) => answer.map_err(|f| failed(no_answer(place.clone(), f)))?,
        };
        let (head, body) = answer.into_parts();
        if !head.status.is_client_error() && !head.status.is_server_error() {
            if body.size_hint().lower() > u64::try_from(RELAYED_BYTES_MAX).unwrap_or(u64::MAX) {
                return Err(failed(no_answer(place, Failure::TooLong(RELAYED_BYTES_MAX))));
            }
            let late = surroundings.until(due.at);
            let body = RelayedBody { incoming: body, left: RELAYED_BYTES_MAX, late, _room: room };
            return Ok(Response::from_parts(head, body));
        }
        let told =
            match select(surroundings.until(due.at), Box::pin(read(body, Bound::Begin(ERROR_BYTES_MAX))))
                .await
            {
                Either::Left(_) => return Err(failed(late(true))),
                Either::Right((told, _)) => told.map_err(|f| failed(no_answer(place.clone(), f)))?,
            };
        let answer = Answer { status: head.status, headers: head.headers.clone(), body: told };
        let error = self.understood(Subject::Device, &[], &place, &answer, attempt);
        let was_kept = was_kept.filter(|_| head.status == 401);
        let answer = Response::from_parts(head, Bytes::copy_from_slice(&answer.body));
        Err(Box::new(NotRelayed { error, answer: Some(answer), was_kept }))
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
        // Most bodies come whole with their head, and never need the clock.
        let is_first = this.left == RELAYED_BYTES_MAX;
        let frame = match Pin::new(&mut this.incoming).poll_frame(cx) {
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(frame)) if is_first => frame?,
            Poll::Ready(Some(frame)) => match this.late.as_mut().poll(cx) {
                // Whoever takes it slowly finds something there each time.
                Poll::Ready(()) => return Poll::Ready(Some(Err(RelayedBodyError::Late))),
                Poll::Pending => frame?,
            },
            Poll::Pending => {
                return this.late.as_mut().poll(cx).map(|()| Some(Err(RelayedBodyError::Late)));
            }
        };
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        match this.left.checked_sub(bytes) {
            Some(left) => this.left = left,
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
