//! Pauses socket reads while too many new calls wait for a worker thread.
//!
//! HTTP/2 spawns a task for each call before any limit can refuse it. A burst on many connections could otherwise queue
//! hundreds of thousands of tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// Number of queued calls above which reads pause. They resume at half of this.
const QUEUED_MAX: usize = 2_048;

/// Counts the calls of a listener whose tasks have not started.
#[derive(Debug, Default)]
pub struct Intake {
    queued: AtomicUsize,
    paused: Mutex<Vec<Waker>>,
}

/// One queued call. Its task drops this value when it starts.
pub(super) struct QueuedCall(Arc<Intake>);

impl Intake {
    pub(super) fn enqueue(self: &Arc<Self>) -> QueuedCall {
        self.queued.fetch_add(1, Ordering::SeqCst);
        QueuedCall(Arc::clone(self))
    }

    /// Returns `Ready` if connections may read.
    pub(super) fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let is_full = || self.queued.load(Ordering::SeqCst) > QUEUED_MAX;
        if is_full() {
            let mut paused = self.paused.lock();
            // Check again under the lock, so that the wake-up cannot be missed.
            if is_full() {
                paused.push(cx.waker().clone());
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl Drop for QueuedCall {
    fn drop(&mut self) {
        if self.0.queued.fetch_sub(1, Ordering::SeqCst) == QUEUED_MAX / 2 {
            let paused = std::mem::take(&mut *self.0.paused.lock());
            paused.into_iter().for_each(Waker::wake);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_resume_when_queued_calls_start() {
        let intake = Arc::<Intake>::default();
        let queued: Vec<_> = (0..=QUEUED_MAX).map(|_| intake.enqueue()).collect();
        let reader = tokio::spawn(std::future::poll_fn(move |cx| intake.poll_ready(cx)));
        tokio::task::yield_now().await;
        assert!(!reader.is_finished());
        drop(queued);
        tokio::time::timeout(std::time::Duration::from_secs(20), reader).await.unwrap().unwrap();
    }
}
