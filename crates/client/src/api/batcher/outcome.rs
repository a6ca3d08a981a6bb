//! Delivers the result of a batch to its callers.
//!
//! A timer for each queued lookup would take an eighth of its CPU time. A caller with a distant deadline therefore starts
//! its timer only when the batcher reports a delay.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::api::lookup::BatchAnswer;
use crate::error::Error;

/// A caller's part of a batch, which starts at row `first`.
#[derive(Debug, Clone)]
pub(crate) struct Rows {
    pub(crate) answer: Arc<BatchAnswer>,
    pub(crate) first: usize,
}

pub(crate) type LookupResult = Result<Rows, Error>;

#[derive(Debug, Default)]
struct Outcome {
    result: OnceLock<Result<Arc<BatchAnswer>, Error>>,
    last_failure: Arc<Mutex<Option<Error>>>,
    is_delayed: AtomicBool,
    changed: Notify,
}

/// The batcher's side of an outcome.
#[derive(Debug, Default)]
pub(super) struct Reply(Arc<Outcome>);

/// A caller's side of an outcome. Dropping it does not cancel the batch.
#[derive(Debug)]
pub(crate) struct Ticket {
    outcome: Arc<Outcome>,
    first: usize,
    has_timer: bool,
}

impl Reply {
    pub(super) fn ticket(&self, first: usize, has_timer: bool) -> Ticket {
        Ticket { outcome: Arc::clone(&self.0), first, has_timer }
    }

    pub(super) fn last_failure(&self) -> Arc<Mutex<Option<Error>>> {
        Arc::clone(&self.0.last_failure)
    }

    /// Makes the callers enforce their deadlines.
    pub(super) fn start_timers(&self) {
        if !self.0.is_delayed.swap(true, Ordering::SeqCst) {
            self.0.changed.notify_waiters();
        }
    }

    pub(super) fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    pub(super) fn send(self, result: Result<BatchAnswer, Error>) {
        self.0.result.get_or_init(|| result.map(Arc::new));
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.0.result.get_or_init(|| {
            let last = "the runtime that sent the lookup has shut down".to_owned();
            Err(Error::Unavailable { attempts: 0, tried: String::new(), last })
        });
        self.0.changed.notify_waiters();
    }
}

impl Ticket {
    fn needs_timer(&self) -> bool {
        self.has_timer || self.outcome.is_delayed.load(Ordering::SeqCst)
    }

    /// Returns the answer and the caller's first row. Returns `None` if the batch fails, or as soon as the caller needs
    /// its timer.
    pub(crate) async fn prompt_answer(&self) -> Option<(&BatchAnswer, usize)> {
        let changed = self.outcome.changed.notified();
        if self.outcome.result.get().is_none() && !self.needs_timer() {
            changed.await;
        }
        let answer = self.outcome.result.get()?.as_ref().ok()?;
        Some((answer, self.first))
    }

    /// Returns `None` at `until`. The caller may then wait again.
    pub(crate) async fn wait(&self, until: Instant) -> Option<LookupResult> {
        loop {
            let changed = self.outcome.changed.notified();
            if let Some(result) = self.outcome.result.get() {
                return Some(result.clone().map(|answer| Rows { answer, first: self.first }));
            }
            if self.needs_timer() {
                timeout_at(until, changed).await.ok()?;
            } else {
                changed.await;
            }
        }
    }

    /// Returns the error of the batch's last failed attempt.
    pub(crate) fn last_failure(&self) -> Option<Error> {
        self.outcome.last_failure.lock().clone()
    }
}
