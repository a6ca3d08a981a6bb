//! The threads that scan the directory and encode the results, so that scans do not delay lookups.
//!
//! A call queues one step at a time, so the limits on calls bound the queue. Dropping a future cancels its queued step.

use std::sync::LazyLock;

use berth_host::Threads;
use berth_proto::error::ApiError;
use futures_util::FutureExt;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Body as _;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;

const THREADS_MAX: usize = 4;
/// A stream that sends a frame of this size is taken to be scanning.
const LARGE_FRAME_BYTES: usize = 16 * 1024;

static POOL: LazyLock<std::io::Result<Threads>> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Threads::start(|builder| {
        builder.worker_threads((cores / 2).clamp(1, THREADS_MAX)).max_blocking_threads(1);
        // Steps take milliseconds, so check the timers often.
        builder.thread_name("berth-scan").event_interval(2).enable_time()
    })
});

/// The pool outlives a simulated process, which therefore must not use it.
fn pool() -> Result<Handle, ApiError> {
    if berth_host::is_simulated() {
        return Ok(Handle::current());
    }
    POOL.as_ref().map(|pool| pool.handle().clone()).map_err(|error| task_failed(error))
}

/// Runs one step of a scan.
pub async fn run<T: Send + 'static>(step: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    drive(async move { step() }).await
}

/// Runs work that has no steps. Such work takes turns on one further thread, so that steps do not wait for it.
pub async fn run_long<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    if berth_host::is_simulated() {
        return run(work).await;
    }
    let mut task = JoinSet::new();
    task.spawn_blocking_on(work, &pool()?);
    join(task).await
}

/// Polls `future` on the pool. It must not open sockets or run a read barrier.
pub async fn drive<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, ApiError> {
    run_on(&pool()?, future).await
}

/// Polls `future` on `runtime`.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, ApiError> {
    let mut task = JoinSet::new();
    task.spawn_on(future.boxed(), runtime);
    join(task).await
}

async fn join<T: 'static>(mut task: JoinSet<T>) -> Result<T, ApiError> {
    task.join_next().await.ok_or_else(|| task_failed(&"no task"))?.map_err(|error| task_failed(&error))
}

/// Encodes `body` on the pool while its frames are large. `is_large` is the guess for the first frame.
pub fn encode(mut body: Body, mut is_large: bool) -> Body {
    if body.is_end_stream() {
        return body;
    }
    Body::new(StreamBody::new(async_stream::stream! {
        loop {
            let next = async move { (body.frame().await, body) };
            let frame;
            (frame, body) = if is_large { drive(next).await.map_err(Status::from)? } else { next.await };
            let Some(frame) = frame.transpose()? else { break };
            is_large = frame.data_ref().is_some_and(|data| data.len() >= LARGE_FRAME_BYTES);
            yield Ok::<_, Status>(frame);
        }
    }))
}

/// Logs the failure of a task, and returns the error for its caller.
pub fn task_failed(error: &dyn std::fmt::Display) -> ApiError {
    let correlation_id = berth_host::new_uuid().to_string();
    tracing::error!(%correlation_id, %error, "request task failed");
    ApiError::Internal { correlation_id }
}
