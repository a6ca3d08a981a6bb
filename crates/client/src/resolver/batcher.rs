//! Batches concurrent lookups. A lookup is sent immediately if a call slot is free. Otherwise it queues, and
//! the queue is sent as a batch when a slot frees up.
//!
//! Each linearizable call costs a quorum round. On a fast link, such lookups therefore wait for a batch in flight
//! instead of taking the second slot.
//!
//! On a slow link, a watchdog sends the queue in extra calls, so that a lookup takes only about one round trip.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::v1;
use smol_str::SmolStr;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::Code;

use super::ResolverState;
use super::lane::ReadClass;
use super::pending::{self, PendingLookup, Reply};
use crate::error::Error;
use crate::trace::{self, TraceContext};

/// Call slots per batcher. With two, a node works on one call while the client reads the other. More slots
/// would shrink the batches, and each linearizable call costs a quorum round.
const CALLS: usize = 2;
/// Call slots including the watchdog's. `at_least` lookups always have as many, because they need no quorum, and only
/// equal tokens can share a batch.
const CALLS_MAX: usize = 64;
/// Maximum batch size. A node serves this many devices without yielding.
const BATCH_MAX: usize = 1_024;
/// Limit on queued lookups. It bounds memory use.
pub(super) const WAITERS_MAX: usize = 100_000;
/// A longer queue drops its abandoned lookups.
const ABANDONED_MAX: usize = 16 * BATCH_MAX;
/// Suggested retry delay when the queue is full.
const QUEUE_FULL_RETRY_AFTER: Duration = Duration::from_millis(100);

/// A linearizable batch keeps the other slot closed for this long after it is sent, and again after its response.
const HOLD_TIME: Duration = Duration::from_millis(2);
/// A queue of this length is worth its own quorum round.
const HOLD_WAITERS_MAX: usize = BATCH_MAX / 2;

/// Maximum yields between the end of a batch and the start of the next.
const YIELDS_MAX: usize = 4;

/// The watchdog's interval, and the time after which a batch counts as delayed.
pub(super) const DELAY: Duration = Duration::from_millis(50);
/// A caller learns of a delay after [`DELAY`] in the queue, or again as long in a batch. With less time than this,
/// it needs its timer at once.
const DISTANT_DEADLINE: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct BatcherState {
    /// Number of occupied slots.
    in_flight: usize,
    /// A call has started since the watchdog last looked.
    has_progress: bool,
    queue: VecDeque<Waiter>,
    /// See [`HOLD_TIME`].
    held_until: Option<Instant>,
    /// The watchdog is running.
    is_watched: bool,
    /// The waiters' runtime. Batches are spawned on it when any caller releases a slot.
    runtime: Option<Handle>,
    /// Waiters came from several runtimes. The one with the batcher's tasks can be blocked, and then reports no delay.
    spans_runtimes: bool,
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) device_id: SmolStr,
    pub(super) consistency: Option<v1::Consistency>,
    pub(super) deadline: Instant,
    pub(super) trace: Option<TraceContext>,
    pub(super) reply: Reply,
}

/// Holds a call slot. Dropping it sends the next batch.
pub(super) struct CallPermit {
    shared: Arc<ResolverState>,
    class: ReadClass,
    /// True if the call serves several callers.
    is_shared: bool,
}

/// While lookups are queued, reports their delay and sends them in extra calls.
struct Watchdog {
    shared: Arc<ResolverState>,
    class: ReadClass,
    is_finished: bool,
}

impl ResolverState {
    /// Starts the lookup of one device. `wake_at` is the end of the caller's first wait.
    pub(super) fn submit(
        self: &Arc<Self>,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        wake_at: Instant,
        deadline: Instant,
    ) -> PendingLookup {
        let class = self.lane_for(consistency).class;
        // All callers share the lock, so prepare the waiter first.
        let (mut reply, pending) = pending::channel();
        let now = Instant::now();
        let device_id = SmolStr::new(device_id);
        let consistency = consistency.cloned();
        let trace = trace::current();
        let runtime = Handle::current();
        let mut state = self.lane(class).batcher.lock();
        let has_slot = state.has_slot(class, now);
        if has_slot && state.queue.is_empty() {
            let permit = state.take_slot(self, class, false);
            drop(state);
            let call = async move {
                let result = permit.shared.look_up(&[&device_id], consistency.as_ref(), deadline).await;
                drop(permit);
                result
            };
            return PendingLookup::Direct { call: Some(Box::pin(trace::scope(trace, call))), goes_on: true };
        }
        if state.queue.len() >= WAITERS_MAX {
            reply.send(Err(queue_full()));
            return pending;
        }
        state.spans_runtimes |= state.runtime.as_ref().is_some_and(|other| other.id() != runtime.id());
        if state.queue.is_empty() || !state.is_watched {
            state.runtime = Some(runtime);
        }
        if state.spans_runtimes || wake_at < now + DISTANT_DEADLINE {
            reply.start_timer();
        }
        state.queue.push_back(Waiter { device_id, consistency, deadline, trace, reply });
        let starts_watchdog = !state.is_watched;
        if starts_watchdog {
            state.is_watched = true;
            state.has_progress = false;
        }
        drop(state);
        if starts_watchdog {
            tokio::spawn(Watchdog { shared: Arc::clone(self), class, is_finished: false }.run());
        }
        if has_slot {
            self.flush(class, false);
        }
        pending
    }

    /// Takes a slot if the batcher has no call.
    pub(super) fn take_idle_slot(self: &Arc<Self>, class: ReadClass) -> Option<CallPermit> {
        let mut state = self.lane(class).batcher.lock();
        (state.in_flight == 0).then(|| state.take_slot(self, class, false))
    }

    /// Sends queued lookups while slots are free.
    fn flush(self: &Arc<Self>, class: ReadClass, uses_extra_slots: bool) {
        loop {
            let mut state = self.lane(class).batcher.lock();
            let has_slot = if uses_extra_slots {
                state.in_flight < CALLS_MAX
            } else {
                state.has_slot(class, Instant::now())
            };
            if state.queue.is_empty() || !has_slot {
                return;
            }
            let Some(runtime) = state.runtime.clone() else { return };
            let waiters = state.next_batch();
            let permit = state.take_slot(self, class, waiters.len() > 1);
            // Unlock first. A runtime that is shutting down drops the task at once, and the permit's `Drop` locks.
            drop(state);
            let trace = waiters.iter().find_map(|waiter| waiter.trace.clone());
            let task = async move {
                permit.shared.look_up_waiters(waiters, || permit.hold()).await;
                permit.release_after_callers().await;
            };
            runtime.spawn(trace::scope(trace, task));
        }
    }
}

impl BatcherState {
    fn has_slot(&self, class: ReadClass, now: Instant) -> bool {
        let slots = if class == ReadClass::Token { CALLS_MAX } else { CALLS };
        let is_held = self.queue.len() < HOLD_WAITERS_MAX && self.held_until.is_some_and(|until| now < until);
        self.in_flight < slots && !is_held
    }

    fn take_slot(&mut self, shared: &Arc<ResolverState>, class: ReadClass, is_shared: bool) -> CallPermit {
        self.in_flight += 1;
        self.has_progress = true;
        if is_shared {
            self.hold(class);
        }
        CallPermit { shared: Arc::clone(shared), class, is_shared }
    }

    fn start_timers(&mut self) {
        self.queue.iter_mut().for_each(|waiter| waiter.reply.start_timer());
    }

    fn hold(&mut self, class: ReadClass) {
        self.held_until = (class == ReadClass::Quorum).then(|| Instant::now() + HOLD_TIME);
    }

    fn next_batch(&mut self) -> Vec<Waiter> {
        let Some(first) = self.queue.front() else { return Vec::new() };
        let compatible =
            self.queue.iter().take(BATCH_MAX).take_while(|waiter| waiter.consistency == first.consistency);
        let count = compatible.count();
        Vec::from_iter(self.queue.drain(..count))
    }
}

impl CallPermit {
    /// Keeps the callers of a finished batch together for the next one.
    fn hold(&self) {
        if self.is_shared {
            self.shared.lane(self.class).batcher.lock().hold(self.class);
        }
    }

    /// Yields while the queue grows. Callers that have just received their results can then join the next batch.
    async fn release_after_callers(self) {
        let queued = || self.shared.lane(self.class).batcher.lock().queue.len();
        for _ in 0..YIELDS_MAX {
            let before = queued();
            tokio::task::yield_now().await;
            if queued() <= before {
                break;
            }
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let mut state = self.shared.lane(self.class).batcher.lock();
        state.in_flight -= 1;
        if self.is_shared {
            state.held_until = None;
        }
        let has_waiters = !state.queue.is_empty();
        drop(state);
        if has_waiters {
            self.shared.flush(self.class, false);
        }
    }
}

impl Watchdog {
    /// Runs until the queue is empty.
    async fn run(mut self) {
        let lane = self.shared.lane(self.class);
        loop {
            tokio::time::sleep(DELAY).await;
            let has_progress = {
                let mut state = lane.batcher.lock();
                if state.queue.len() > ABANDONED_MAX {
                    state.queue.retain(|waiter| !waiter.reply.is_abandoned());
                }
                if state.queue.is_empty() {
                    state.is_watched = false;
                    self.is_finished = true;
                    return;
                }
                state.start_timers();
                state.has_progress
            };
            // More calls do not help in an outage.
            let uses_extra_slots = !has_progress && lane.client.nodes.any_has_succeeded();
            self.shared.flush(self.class, uses_extra_slots);
            lane.batcher.lock().has_progress = false;
        }
    }
}

impl Drop for Watchdog {
    /// If the runtime shut down under the watchdog, lets the next waiter start a new one.
    fn drop(&mut self) {
        if !self.is_finished {
            let mut state = self.shared.lane(self.class).batcher.lock();
            state.is_watched = false;
            state.start_timers();
        }
    }
}

fn queue_full() -> Error {
    let what = "queued lookups in this process".to_owned();
    let reason =
        ApiError::Overloaded { what, limit: WAITERS_MAX as u64, retry_after: QUEUE_FULL_RETRY_AFTER };
    Error::Refused { code: Code::ResourceExhausted, reason: Box::new(reason) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter() -> Waiter {
        let (reply, _) = pending::channel();
        Waiter { device_id: "d-1".into(), consistency: None, deadline: Instant::now(), trace: None, reply }
    }

    #[test]
    fn held_slot_opens_for_a_long_queue_or_after_its_time() {
        let held_until = Some(Instant::now() + Duration::from_secs(3_600));
        let mut state = BatcherState { in_flight: 1, held_until, ..BatcherState::default() };
        state.queue.extend(std::iter::repeat_with(waiter).take(HOLD_WAITERS_MAX - 1));
        assert!(!state.has_slot(ReadClass::Quorum, Instant::now()));
        state.queue.push_back(waiter());
        assert!(state.has_slot(ReadClass::Quorum, Instant::now()));

        state.queue.truncate(1);
        state.held_until = Some(Instant::now());
        assert!(state.has_slot(ReadClass::Quorum, Instant::now()));
    }

    #[test]
    fn only_linearizable_batches_hold_a_slot() {
        for class in ReadClass::ALL {
            let mut state = BatcherState::default();
            state.hold(class);
            assert_eq!(state.held_until.is_some(), class == ReadClass::Quorum, "{class:?}");
        }
    }
}
