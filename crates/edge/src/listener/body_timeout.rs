//! Enforces the idle timeout and the client's deadline on a response body.
//!
//! hyper polls a body only while the client reads. A client that stops reading could hold pinned pages and a
//! concurrency permit until it disconnects. A separate timer task therefore drops the inner body on timeout.
//!
//! Incoming messages also reset the idle timeout. The handler reports them through [`StreamActivity`].

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use hyper::body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::catch::trailers;
use super::errors;
use super::method::Method;

/// A request extension through which the handler of a streaming write reports its progress.
#[derive(Debug, Clone, Default)]
pub struct StreamActivity(Arc<Mutex<ActivityState>>);

#[derive(Debug, Default)]
struct ActivityState {
    last: Option<Instant>,
    unanswered: u64,
    permit: Weak<Option<OwnedSemaphorePermit>>,
}

/// Memory reserved for one decoded message. A small message needs no reservation.
pub type DecodePermit = Arc<Option<OwnedSemaphorePermit>>;

impl StreamActivity {
    /// Returns the permit of the latest message. A handler that reads ahead keeps it until that message is processed.
    pub fn permit(&self) -> DecodePermit {
        self.0.lock().permit.upgrade().unwrap_or_default()
    }

    pub(super) fn share_permit(&self, permit: &DecodePermit) {
        self.0.lock().permit = Arc::downgrade(permit);
    }

    /// Records an incoming message that expects a response.
    pub fn record_request(&self) {
        let mut state = self.0.lock();
        state.last = Some(Instant::now());
        state.unanswered += 1;
    }

    pub fn record_response(&self) {
        let mut state = self.0.lock();
        state.unanswered = state.unanswered.saturating_sub(1);
    }

    fn last(&self) -> Option<Instant> {
        self.0.lock().last
    }

    /// Returns whether every recorded request has a response.
    pub(super) fn is_fully_answered(&self) -> bool {
        self.0.lock().unanswered == 0
    }
}

pub(super) struct TimeoutBody {
    shared: Arc<Mutex<BodyState>>,
    timer: Option<AbortHandle>,
}

enum BodyState {
    Active {
        inner: Body,
        last_active: Instant,
        waker: Option<Waker>,
    },
    /// The next poll yields this status as trailers.
    Expired(Box<Status>),
    Finished,
}

impl TimeoutBody {
    /// Limits a stream or list response by its idle timeout and the client's deadline. `client_deadline`
    /// includes the requested timeout for the error message.
    pub(super) fn wrap(
        response: Response<Body>,
        method: Method,
        client_deadline: Option<(Instant, Duration)>,
        activity: Option<StreamActivity>,
    ) -> Response<Body> {
        let unbounded = method.idle_max.is_none() && client_deadline.is_none();
        if !method.has_body_timeout() || unbounded || response.body().is_end_stream() {
            return response;
        }
        response.map(|inner| {
            let shared =
                Arc::new(Mutex::new(BodyState::Active { inner, last_active: Instant::now(), waker: None }));
            let timer = tokio::spawn(run_timer(Arc::clone(&shared), method, client_deadline, activity))
                .abort_handle();
            Body::new(Self { shared, timer: Some(timer) })
        })
    }
}

async fn run_timer(
    shared: Arc<Mutex<BodyState>>,
    method: Method,
    client_deadline: Option<(Instant, Duration)>,
    activity: Option<StreamActivity>,
) {
    loop {
        let sent = match &*shared.lock() {
            BodyState::Active { last_active, .. } => *last_active,
            BodyState::Expired(_) | BodyState::Finished => return,
        };
        let last_active =
            activity.as_ref().and_then(StreamActivity::last).map_or(sent, |received| received.max(sent));
        let idle_end = method.idle_max.map(|idle| last_active + idle);
        let deadline = client_deadline.map(|(end, _)| end);
        let Some(end) = idle_end.into_iter().chain(deadline).min() else { return };
        if end > Instant::now() {
            tokio::time::sleep_until(end).await;
            continue;
        }
        let activity = activity.as_ref();
        let status = match (client_deadline, method.idle_max) {
            (Some((due, timeout)), _) if due <= end => errors::deadline_exceeded(method, timeout, activity),
            (_, Some(idle)) => errors::idle_timeout(method, idle, activity),
            (Some((_, timeout)), None) => errors::deadline_exceeded(method, timeout, activity),
            (None, None) => return,
        };
        expire(&shared, status);
        return;
    }
}

fn expire(shared: &Mutex<BodyState>, status: Status) {
    let previous = {
        let mut state = shared.lock();
        match &*state {
            BodyState::Active { .. } => std::mem::replace(&mut *state, BodyState::Expired(Box::new(status))),
            BodyState::Expired(_) | BodyState::Finished => return,
        }
    };
    // Drop outside the lock, because dropping a stream can be slow.
    if let BodyState::Active { inner, waker, .. } = previous {
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl HttpBody for TimeoutBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = self.shared.lock();
        match &mut *state {
            BodyState::Active { inner, last_active, waker } => {
                let polled = Pin::new(inner).poll_frame(cx);
                match &polled {
                    Poll::Ready(Some(_)) => *last_active = Instant::now(),
                    Poll::Ready(None) => *state = BodyState::Finished,
                    Poll::Pending => match waker {
                        Some(waker) => waker.clone_from(cx.waker()),
                        None => *waker = Some(cx.waker().clone()),
                    },
                }
                polled
            }
            BodyState::Expired(status) => {
                let frame = trailers(status);
                *state = BodyState::Finished;
                Poll::Ready(Some(Ok(frame)))
            }
            BodyState::Finished => Poll::Ready(None),
        }
    }
}

impl Drop for TimeoutBody {
    fn drop(&mut self) {
        if let Some(timer) = self.timer.take() {
            timer.abort();
        }
        // The aborted task releases its reference later. Drop the stream now.
        let previous = std::mem::replace(&mut *self.shared.lock(), BodyState::Finished);
        drop(previous);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures_util::{StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use tonic::Code;

    use berth_proto::error::ApiError;

    use super::*;

    struct DropSignal(Option<tokio::sync::oneshot::Sender<()>>);

    impl Drop for DropSignal {
        fn drop(&mut self) {
            let _ = self.0.take().unwrap().send(());
        }
    }

    fn with_idle_timeout(method: Method, idle: Duration) -> Method {
        let info = berth_proto::method::MethodInfo { idle_max: Some(idle), ..*method };
        Method { info: Box::leak(Box::new(info)), ..method }
    }

    fn export_method(idle: Duration) -> Method {
        with_idle_timeout(Method::find("/berth.v1.DeviceService/Export"), idle)
    }

    /// Returns a stream that stalls after one frame, and a receiver that fires when the stream is dropped.
    fn stream() -> (Response<Body>, tokio::sync::oneshot::Receiver<()>) {
        let (dropped, receiver) = tokio::sync::oneshot::channel();
        let signal = DropSignal(Some(dropped));
        let frames = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from_static(b"one")))]).chain(
            stream::pending().map(move |never: Result<_, Status>| {
                let _ = &signal;
                never
            }),
        );
        (Response::new(Body::new(StreamBody::new(frames))), receiver)
    }

    #[tokio::test]
    async fn idle_stream_ends_with_deadline_exceeded() {
        let (response, dropped) = stream();
        let mut body =
            TimeoutBody::wrap(response, export_method(Duration::from_millis(30)), None, None).into_body();
        assert!(body.frame().await.unwrap().unwrap().is_data());
        let last = body.frame().await.unwrap().unwrap();
        let status = Status::from_header_map(last.trailers_ref().unwrap()).unwrap();
        assert_eq!(status.code(), Code::DeadlineExceeded);
        assert!(body.frame().await.is_none());
        dropped.await.unwrap();
    }

    #[tokio::test]
    async fn unread_stream_is_dropped_on_timeout() {
        let (response, dropped) = stream();
        let body =
            TimeoutBody::wrap(response, export_method(Duration::from_millis(30)), None, None).into_body();
        dropped.await.unwrap();
        drop(body);
    }

    #[tokio::test]
    async fn client_deadline_ends_active_stream() {
        let frames = stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_millis(2)).await;
            Some((Ok::<_, Status>(Frame::data(Bytes::from_static(b"more"))), ()))
        });
        let response = Response::new(Body::new(StreamBody::new(frames)));
        let timeout = Duration::from_millis(40);
        let client_deadline = Some((Instant::now() + timeout, timeout));
        let mut body =
            TimeoutBody::wrap(response, export_method(Duration::from_secs(60)), client_deadline, None)
                .into_body();
        let status = loop {
            let frame = body.frame().await.unwrap().unwrap();
            if let Some(trailers) = frame.trailers_ref() {
                break Status::from_header_map(trailers).unwrap();
            }
        };
        assert_eq!(status.code(), Code::DeadlineExceeded);
        assert!(status.message().contains("40 ms"), "{status:?}");
    }

    #[tokio::test]
    async fn dropping_body_drops_stream_immediately() {
        let (response, mut dropped) = stream();
        drop(TimeoutBody::wrap(response, export_method(Duration::from_secs(60)), None, None));
        assert!(dropped.try_recv().is_ok());
    }

    fn import_method(idle: Duration) -> Method {
        with_idle_timeout(Method::find("/berth.v1.DeviceService/Import"), idle)
    }

    async fn final_error(body: Body) -> ApiError {
        let mut body = body;
        loop {
            let frame = body.frame().await.unwrap().unwrap();
            if let Some(trailers) = frame.trailers_ref() {
                return ApiError::from(&Status::from_header_map(trailers).unwrap());
            }
        }
    }

    #[tokio::test]
    async fn timeout_is_unknown_only_with_unanswered_request() {
        let idle = Duration::from_millis(20);
        let activity = StreamActivity::default();
        activity.record_request();
        let (response, _dropped) = stream();
        let body = TimeoutBody::wrap(response, import_method(idle), None, Some(activity.clone())).into_body();
        let error = final_error(body).await;
        assert_matches!(error, ApiError::OutcomeUnknown { .. });
        activity.record_response();
        let (response, _dropped) = stream();
        let body = TimeoutBody::wrap(response, import_method(idle), None, Some(activity)).into_body();
        let error = final_error(body).await;
        assert_matches!(error, ApiError::DeadlineExceeded { .. });
    }

    #[tokio::test]
    async fn incoming_messages_reset_idle_timeout() {
        let activity = StreamActivity::default();
        let (response, mut dropped) = stream();
        let method = import_method(Duration::from_secs(2));
        let body = TimeoutBody::wrap(response, method, None, Some(activity.clone()));
        for _ in 0..50 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            activity.record_request();
            assert!(dropped.try_recv().is_err(), "the stream is still active");
        }
        dropped.await.unwrap();
        drop(body);
    }
}
