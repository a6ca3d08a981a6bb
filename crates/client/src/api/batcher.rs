//! Merges concurrent lookups into one call. [`Client::batch_lookup`](crate::Client::batch_lookup) and the resolver use it.
//!
//! A lookup is sent immediately if a call slot is free. Otherwise it joins a queued batch, which is sent when a slot frees
//! up. A batch leaves the queue before it is sent, so each read starts after all of its callers have started. That keeps a
//! merged read linearizable. A caller's IDs are never split, so they keep one revision.
//!
//! Each linearizable call costs a quorum round. On a fast link, single lookups therefore wait for a batch in flight
//! instead of taking the second slot.
//!
//! On a slow link, a watchdog sends the queue in extra calls, so that a lookup takes only about one round trip.

mod outcome;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_core::DeviceIdRef;
use berth_proto::v1;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use self::outcome::Reply;
pub(crate) use self::outcome::{LookupResult, Rows, Ticket};
use crate::api::lookup::BatchAnswer;
use crate::error::Error;
use crate::transport::trace::{self, TraceContext};

/// Call slots per batcher. With two, a node works on one call while the client reads the other. More slots
/// would shrink the batches, and each linearizable call costs a quorum round.
const CALLS: usize = 2;
/// Call slots including the extra ones.
const CALLS_MAX: usize = 64;
/// Maximum batch size. A node serves this many devices without yielding.
const BATCH_MAX: usize = 1_024;
/// Limit on queued devices. It bounds memory use.
pub(crate) const QUEUED_MAX: usize = 100_000;
/// A longer queue drops its abandoned batches.
const ABANDONED_MAX: usize = 16 * BATCH_MAX;

/// A linearizable batch keeps the other slot closed for this long after it is sent, and again after its response.
const HOLD_TIME: Duration = Duration::from_millis(2);
/// This many devices are worth their own call and quorum round.
const OWN_CALL_MIN: usize = BATCH_MAX / 2;

/// Maximum yields between the end of a batch and the start of the next.
const YIELDS_MAX: usize = 4;

/// The watchdog's interval, and the time after which a batch counts as delayed.
const DELAY: Duration = Duration::from_millis(50);
/// The watchdog's interval for [`Traffic::Lists`].
const LIST_DELAY: Duration = Duration::from_millis(5);
/// A caller learns of a delay after [`DELAY`] in the queue, or again as long in a batch. With less time than this,
/// it needs its timer at once.
const DISTANT_DEADLINE: Duration = Duration::from_millis(200);

/// Owns a [`Batcher`] and makes its calls.
pub(crate) trait Backend: Clone + Send + Sync + 'static {
    fn batcher(&self) -> &Batcher;

    /// Returns false in an outage, when more calls would not help.
    fn has_responsive_node(&self) -> bool;

    fn send(&self, batch: Batch) -> impl Future<Output = Result<BatchAnswer, Error>> + Send;
}

/// The lookups that a batcher serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// Linearizable lookups of one device.
    Linearizable,
    /// Bounded or local lookups of one device.
    Weak,
    /// `at_least` lookups. They use every slot, because they need no quorum, and only equal tokens can share a batch.
    Tokens,
    /// Lookups of several devices. They never delay single lookups, and they wait only briefly for a slot.
    Lists,
}

#[derive(Debug)]
pub(crate) struct Batcher {
    traffic: Traffic,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Number of occupied slots.
    in_flight: usize,
    /// A call has started since the watchdog last looked.
    has_progress: bool,
    queue: VecDeque<(Batch, Reply)>,
    /// Number of devices in `queue`.
    queued: usize,
    /// See [`HOLD_TIME`].
    held_until: Option<Instant>,
    /// The watchdog is running.
    is_watched: bool,
    /// The callers' runtime. Batches are spawned on it when any caller releases a slot.
    runtime: Option<Handle>,
    /// Callers came from several runtimes. The one with the batcher's tasks can be blocked, and then reports no delay.
    spans_runtimes: bool,
}

/// The lookup of one caller.
pub(crate) struct Lookup<'a> {
    /// They must satisfy [`may_join`].
    pub(crate) device_ids: &'a [&'a str],
    pub(crate) consistency: Option<&'a v1::Consistency>,
    pub(crate) started: Instant,
    /// The end of the caller's first wait.
    pub(crate) wake_at: Instant,
    pub(crate) deadline: Instant,
}

/// The lookups of one call.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) packed_ids: Vec<u8>,
    pub(crate) devices: usize,
    pub(crate) callers: usize,
    pub(crate) consistency: Option<v1::Consistency>,
    /// The latest deadline of its callers.
    pub(crate) deadline: Instant,
    /// Shows a failed attempt to the callers whose deadline comes first.
    pub(crate) last_failure: Arc<Mutex<Option<Error>>>,
    /// The first trace context among its callers.
    trace: Option<TraceContext>,
}

pub(crate) enum Admission<B: Backend> {
    /// The caller makes its own call, and then drops the permit.
    Slot(CallPermit<B>),
    Queued(Ticket),
    QueueFull,
}

/// Holds a call slot. Dropping it sends the next batch.
pub(crate) struct CallPermit<B: Backend> {
    backend: B,
    /// True if the call serves several callers.
    is_shared: bool,
}

/// While lookups are queued, reports their delay and sends them in extra calls.
struct Watchdog<B: Backend> {
    backend: B,
    is_finished: bool,
}

/// Returns whether these IDs may share a call. An invalid ID would fail it for every caller.
pub(crate) fn may_join(device_ids: &[&str]) -> bool {
    (1..=OWN_CALL_MIN).contains(&device_ids.len())
        && device_ids.iter().all(|id| DeviceIdRef::is_valid(id.as_bytes()))
}

/// Gives the caller a slot, or adds its lookup to a batch that has not been sent.
pub(crate) fn submit<B: Backend>(
    backend: impl FnOnce() -> B,
    batcher: &Batcher,
    lookup: &Lookup<'_>,
) -> Admission<B> {
    // All callers share the lock, so prepare these first.
    let trace = trace::current();
    let runtime = Handle::current();
    let mut state = batcher.state.lock();
    if state.queue.is_empty() && state.has_slot(batcher.traffic, lookup.started) {
        return Admission::Slot(state.take_slot(backend(), false));
    }
    if state.queued >= QUEUED_MAX {
        return Admission::QueueFull;
    }
    state.spans_runtimes |= state.runtime.as_ref().is_some_and(|other| other.id() != runtime.id());
    if state.queue.is_empty() || !state.is_watched {
        state.runtime = Some(runtime);
    }
    let ticket = state.join(lookup, trace);
    let has_slot = state.has_slot(batcher.traffic, lookup.started);
    let starts_watchdog = !state.is_watched;
    if starts_watchdog {
        state.is_watched = true;
        state.has_progress = false;
    }
    drop(state);
    if !starts_watchdog && !has_slot {
        return Admission::Queued(ticket);
    }
    let backend = backend();
    if starts_watchdog {
        tokio::spawn(Watchdog { backend: backend.clone(), is_finished: false }.run());
    }
    flush(&backend, false);
    Admission::Queued(ticket)
}

/// Takes a slot if the batcher has no call.
pub(crate) fn take_idle_slot<B: Backend>(backend: &B) -> Option<CallPermit<B>> {
    let mut state = backend.batcher().state.lock();
    (state.in_flight == 0).then(|| state.take_slot(backend.clone(), false))
}

/// Sends queued batches while slots are free.
fn flush<B: Backend>(backend: &B, uses_extra_slots: bool) {
    let batcher = backend.batcher();
    loop {
        let mut state = batcher.state.lock();
        let has_extra_slot = uses_extra_slots && state.in_flight < CALLS_MAX;
        if !has_extra_slot && !state.has_slot(batcher.traffic, Instant::now()) {
            return;
        }
        let Some(runtime) = state.runtime.clone() else { return };
        let Some((mut batch, reply)) = state.queue.pop_front() else { return };
        state.queued -= batch.devices;
        let permit = state.take_slot(backend.clone(), batch.callers > 1);
        // Unlock first. A runtime that is shutting down drops the task at once, and the permit's `Drop` locks.
        drop(state);
        runtime.spawn(trace::scope(batch.trace.take(), permit.serve(batch, reply)));
    }
}

impl Batcher {
    pub(crate) fn new(traffic: Traffic) -> Self {
        Self { traffic, state: Mutex::default() }
    }
}

impl State {
    fn has_slot(&self, traffic: Traffic, now: Instant) -> bool {
        let slots = match traffic {
            Traffic::Tokens => CALLS_MAX,
            // A full batch gains nothing by waiting.
            Traffic::Lists if self.queued >= BATCH_MAX => CALLS_MAX,
            Traffic::Linearizable | Traffic::Weak | Traffic::Lists => CALLS,
        };
        let is_held = self.queued < OWN_CALL_MIN && self.held_until.is_some_and(|until| now < until);
        self.in_flight < slots && !is_held
    }

    fn take_slot<B: Backend>(&mut self, backend: B, is_shared: bool) -> CallPermit<B> {
        self.in_flight += 1;
        self.has_progress = true;
        if is_shared {
            self.hold(backend.batcher().traffic);
        }
        CallPermit { backend, is_shared }
    }

    /// Adds a lookup to the last batch of the queue, or to a new one.
    fn join(&mut self, lookup: &Lookup<'_>, trace: Option<TraceContext>) -> Ticket {
        let has_timer = self.spans_runtimes || lookup.wake_at < lookup.started + DISTANT_DEADLINE;
        self.queued += lookup.device_ids.len();
        if let Some((batch, reply)) = self.queue.back_mut().filter(|(batch, _)| batch.fits(lookup)) {
            return reply.ticket(batch.add(lookup, trace), has_timer);
        }
        let reply = Reply::default();
        let mut batch = Batch {
            packed_ids: Vec::new(),
            devices: 0,
            callers: 0,
            consistency: lookup.consistency.cloned(),
            deadline: lookup.deadline,
            last_failure: reply.last_failure(),
            trace: None,
        };
        let ticket = reply.ticket(batch.add(lookup, trace), has_timer);
        self.queue.push_back((batch, reply));
        ticket
    }

    fn start_timers(&self) {
        self.queue.iter().for_each(|(_, reply)| reply.start_timers());
    }

    fn hold(&mut self, traffic: Traffic) {
        self.held_until = (traffic == Traffic::Linearizable).then(|| Instant::now() + HOLD_TIME);
    }
}

impl Batch {
    fn fits(&self, lookup: &Lookup<'_>) -> bool {
        self.devices + lookup.device_ids.len() <= BATCH_MAX && self.consistency.as_ref() == lookup.consistency
    }

    /// Returns the row of the lookup's first device.
    fn add(&mut self, lookup: &Lookup<'_>, trace: Option<TraceContext>) -> usize {
        let first = self.devices;
        for id in lookup.device_ids {
            // A valid ID has at most 128 bytes.
            self.packed_ids.push(id.len() as u8);
            self.packed_ids.extend_from_slice(id.as_bytes());
        }
        self.devices += lookup.device_ids.len();
        self.callers += 1;
        self.deadline = self.deadline.max(lookup.deadline);
        if self.trace.is_none() {
            self.trace = trace;
        }
        first
    }
}

impl<B: Backend> CallPermit<B> {
    /// Sends a batch and delivers its result.
    async fn serve(self, batch: Batch, reply: Reply) {
        let batcher = self.backend.batcher();
        let mut call = pin!(self.backend.send(batch));
        let result = match timeout(DELAY, &mut call).await {
            Ok(result) => result,
            Err(_) => {
                reply.start_timers();
                call.await
            }
        };
        // The hold keeps these callers together for the next batch.
        if self.is_shared {
            batcher.state.lock().hold(batcher.traffic);
        }
        reply.send(result);
        // Callers that have just received their results can join the next batch while this task yields.
        for _ in 0..YIELDS_MAX {
            let before = batcher.state.lock().queued;
            tokio::task::yield_now().await;
            if batcher.state.lock().queued <= before {
                break;
            }
        }
    }
}

impl<B: Backend> Drop for CallPermit<B> {
    fn drop(&mut self) {
        let mut state = self.backend.batcher().state.lock();
        state.in_flight -= 1;
        if self.is_shared {
            state.held_until = None;
        }
        let has_queue = !state.queue.is_empty();
        drop(state);
        if has_queue {
            flush(&self.backend, false);
        }
    }
}

impl<B: Backend> Watchdog<B> {
    /// Runs until the queue is empty.
    async fn run(mut self) {
        let batcher = self.backend.batcher();
        let serves_lists = batcher.traffic == Traffic::Lists;
        loop {
            tokio::time::sleep(if serves_lists { LIST_DELAY } else { DELAY }).await;
            let has_progress = {
                let mut state = batcher.state.lock();
                if state.queued > ABANDONED_MAX {
                    state.queue.retain(|(_, reply)| !reply.is_abandoned());
                    state.queued = state.queue.iter().map(|(batch, _)| batch.devices).sum();
                }
                if state.queue.is_empty() {
                    state.is_watched = false;
                    self.is_finished = true;
                    return;
                }
                state.start_timers();
                state.has_progress
            };
            // Lists are sent even in an outage, so that their callers learn its cause.
            let uses_extra_slots = !has_progress && (serves_lists || self.backend.has_responsive_node());
            flush(&self.backend, uses_extra_slots);
            batcher.state.lock().has_progress = false;
        }
    }
}

impl<B: Backend> Drop for Watchdog<B> {
    /// If the runtime shut down under the watchdog, lets the next caller start a new one.
    fn drop(&mut self) {
        if !self.is_finished {
            let mut state = self.backend.batcher().state.lock();
            state.is_watched = false;
            state.start_timers();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_slot_opens_for_a_long_queue_or_after_its_time() {
        let held_until = Some(Instant::now() + Duration::from_secs(3_600));
        let mut state = State { in_flight: 1, queued: OWN_CALL_MIN - 1, held_until, ..State::default() };
        assert!(!state.has_slot(Traffic::Linearizable, Instant::now()));
        state.queued += 1;
        assert!(state.has_slot(Traffic::Linearizable, Instant::now()));

        state.queued = 1;
        state.held_until = Some(Instant::now());
        assert!(state.has_slot(Traffic::Linearizable, Instant::now()));
    }

    #[test]
    fn only_linearizable_batches_hold_a_slot() {
        for traffic in [Traffic::Linearizable, Traffic::Weak, Traffic::Tokens, Traffic::Lists] {
            let mut state = State::default();
            state.hold(traffic);
            assert_eq!(state.held_until.is_some(), traffic == Traffic::Linearizable, "{traffic:?}");
        }
    }

    #[test]
    fn full_batch_of_lists_waits_for_no_slot() {
        let mut state = State { in_flight: CALLS, queued: BATCH_MAX - 1, ..State::default() };
        assert!(!state.has_slot(Traffic::Lists, Instant::now()));
        state.queued += 1;
        assert!(state.has_slot(Traffic::Lists, Instant::now()));
    }
}
