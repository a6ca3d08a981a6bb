//! Each class of consistency has its own lane, because an outage can affect one class and spare the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::response;
use crate::batcher::{Batcher, Traffic};
use crate::call::Client;
use crate::error::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadClass {
    /// Linearizable reads need a quorum.
    Quorum,
    /// An `at_least` read may wait for replication, even at a healthy node. No fallback can honor its token.
    Token,
    /// A bounded read needs a node that was recently in contact with a quorum.
    Recent,
    /// A bounded read that allows the age of the bounded fallback.
    Bounded,
    Local,
}

impl ReadClass {
    pub(super) const ALL: [Self; 5] = [Self::Quorum, Self::Token, Self::Recent, Self::Bounded, Self::Local];

    pub(super) fn of(consistency: Option<&v1::Consistency>, fallback_age: Duration) -> Self {
        match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_)) => Self::Quorum,
            Some(Level::AtLeast(_)) => Self::Token,
            Some(Level::Bounded(age)) if response::duration(*age) < fallback_age => Self::Recent,
            Some(Level::Bounded(_)) => Self::Bounded,
            Some(Level::Local(_)) => Self::Local,
        }
    }
}

/// Every lookup writes to this, so it shares no cache line with the options.
#[derive(Debug)]
#[repr(align(128))]
pub(super) struct Lane {
    pub(super) class: ReadClass,
    singles: Batcher,
    lists: Batcher,
    /// Reports its failed attempts to `failure`.
    pub(super) client: Client,
    failure: Arc<Mutex<Option<Error>>>,
    created: Instant,
    /// When the first call since the last answer was sent, in microseconds after `created`. It is 0 if there is none.
    unanswered_since: AtomicU64,
}

impl Lane {
    pub(super) fn new(class: ReadClass, client: &Client) -> Self {
        let failure = Arc::default();
        let mut client = client.clone();
        client.last_failure = Some(Arc::clone(&failure));
        let (singles, lists) = match class {
            ReadClass::Quorum => (Traffic::Linearizable, Traffic::Lists),
            ReadClass::Token => (Traffic::Tokens, Traffic::Tokens),
            ReadClass::Recent | ReadClass::Bounded | ReadClass::Local => (Traffic::Weak, Traffic::Lists),
        };
        Self {
            class,
            singles: Batcher::new(singles),
            lists: Batcher::new(lists),
            client,
            failure,
            created: Instant::now(),
            unanswered_since: AtomicU64::new(0),
        }
    }

    pub(super) fn batcher(&self, is_single: bool) -> &Batcher {
        if is_single { &self.singles } else { &self.lists }
    }

    pub(super) fn record_call(&self, now: Instant) {
        let micros = now.saturating_duration_since(self.created).as_micros() as u64;
        let _ =
            self.unanswered_since.compare_exchange(0, micros.max(1), Ordering::Relaxed, Ordering::Relaxed);
    }

    /// A refusal is an answer too.
    pub(super) fn record_answer(&self) {
        self.unanswered_since.store(0, Ordering::Relaxed);
        *self.failure.lock() = None;
    }

    /// Returns the time from which a caller that began at `started` has waited, counting the waits of earlier callers.
    pub(super) fn waiting_since(&self, started: Instant) -> Instant {
        match self.unanswered_since.load(Ordering::Relaxed) {
            0 => started,
            micros => started.min(self.created + Duration::from_micros(micros)),
        }
    }

    pub(super) fn is_silent_for(&self, time: Duration) -> bool {
        let now = Instant::now();
        let since = self.waiting_since(now);
        since < now && now - since >= time
    }

    /// Returns the reason why a caller that began at `started` has no answer yet.
    pub(super) fn outage(&self, started: Instant) -> Error {
        self.failure.lock().clone().unwrap_or_else(|| self.client.no_response(started))
    }
}
