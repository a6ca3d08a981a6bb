//! Each class of consistency has its own lane, because an outage can affect one class and spare the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::response;
use crate::api::batcher::{Batcher, Traffic};
use crate::error::Error;
use crate::transport::call::Client;
use crate::transport::session::ReadPosition;

const SILENCE_POLL: Duration = Duration::from_millis(50);
/// A node that was only slow may have a later position, so the lane asks all nodes again after this time.
const STUCK_TTL: Duration = Duration::from_secs(10);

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
    /// The bounded read that replaces a linearizable one in an outage.
    Fallback,
    /// The local read that starts an operation.
    FirstStep,
}

impl ReadClass {
    pub(super) const ALL: [Self; 7] = [
        Self::Quorum,
        Self::Token,
        Self::Recent,
        Self::Bounded,
        Self::Local,
        Self::Fallback,
        Self::FirstStep,
    ];

    /// Returns true if an answer that is older than the session is better than none.
    pub(super) fn may_be_older(self) -> bool {
        matches!(self, Self::Fallback | Self::FirstStep)
    }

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
    /// The latest position of any node when a read last waited in vain for the session's, and the time of that read.
    stuck_at: Mutex<Option<(ReadPosition, Instant)>>,
}

impl Lane {
    pub(super) fn new(class: ReadClass, client: &Client) -> Self {
        let failure = Arc::default();
        let mut client = client.clone();
        client.last_failure = Some(Arc::clone(&failure));
        let (singles, lists) = match class {
            ReadClass::Quorum => (Traffic::Linearizable, Traffic::Lists),
            ReadClass::Token => (Traffic::Tokens, Traffic::Tokens),
            _ => (Traffic::Weak, Traffic::Lists),
        };
        Self {
            class,
            singles: Batcher::new(singles),
            lists: Batcher::new(lists),
            client,
            failure,
            created: Instant::now(),
            unanswered_since: AtomicU64::new(0),
            stuck_at: Mutex::default(),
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

    /// Completes once the lane has had no answer for `time`.
    pub(super) async fn silence(&self, time: Duration) {
        while !self.is_silent_for(time) {
            tokio::time::sleep(SILENCE_POLL).await;
        }
    }

    pub(super) fn record_stuck(&self, position: ReadPosition) {
        *self.stuck_at.lock() = Some((position, Instant::now()));
    }

    /// Returns the latest position that a read can hope for, unless an answer at `position` shows progress.
    pub(super) fn stuck_at(&self, position: ReadPosition) -> Option<ReadPosition> {
        let (stuck_at, since) = (*self.stuck_at.lock())?;
        let has_progressed = position != stuck_at && !position.is_before(&stuck_at);
        if has_progressed || since.elapsed() > STUCK_TTL { None } else { Some(stuck_at) }
    }

    /// Returns the reason why a caller that began at `started` has no answer yet.
    pub(super) fn outage(&self, started: Instant) -> Error {
        self.failure.lock().clone().unwrap_or_else(|| self.client.no_response(started))
    }
}
