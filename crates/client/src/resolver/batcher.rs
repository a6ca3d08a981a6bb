//! Batches concurrent lookups. A lookup is sent immediately if a call slot is free. Otherwise it queues, and
//! the queue is sent as a batch when a slot frees up.
//!
//! Each linearizable call costs a quorum round. On a fast link, such lookups therefore wait for a batch in flight
//! instead of taking the second slot.
//!
//! A single lookup can stall on a read-through. A watchdog then detaches it from its slot and sends a
//! replacement batch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::ResolverState;
use super::reply::{self, PendingReply, Reply};
use crate::trace::{self, TraceContext};

/// Call slots per batcher. With two, a node works on one call while the client reads the other. More slots
/// would shrink the batches, and each linearizable call costs a quorum round.
const CALLS_MAX: usize = 2;
/// Call slots for `at_least` lookups. They need no quorum, and only equal tokens can share a batch.
const TOKEN_CALLS_MAX: usize = 64;
/// Maximum batch size. A node serves this many devices without yielding.
const BATCH_MAX: usize = 1_024;
/// Limit on queued plus detached lookups. It bounds memory use.
pub(super) const WAITERS_MAX: usize = 100_000;

/// A linearizable batch keeps the other slot closed for this long after it is sent, and again after its response.
const HOLD_TIME: Duration = Duration::from_millis(2);
/// A queue of this length is worth its own quorum round.
const HOLD_WAITERS_MAX: usize = BATCH_MAX / 2;

/// Maximum yields between the end of a batch and the start of the next.
const YIELDS_MAX: usize = 4;

/// A single lookup that takes this long can be detached from its slot.
pub(super) const DETACH_AFTER: Duration = Duration::from_millis(50);
/// A caller learns of a delay after [`DETACH_AFTER`] in the queue, or again as long in a batch. With less time than this,
/// it needs its timer at once.
const DISTANT_DEADLINE: Duration = Duration::from_millis(200);

/// Every lookup writes to this, so it shares no cache line with the options.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Batcher {
    state: Mutex<BatcherState>,
}

#[derive(Debug, Default)]
struct BatcherState {
    /// Number of occupied slots.
    in_flight: usize,
    /// IDs and start times of the single lookups that occupy slots.
    singles: Vec<(u64, Instant)>,
    /// ID of the most recent single lookup.
    last_id: u64,
    /// Number of single lookups that are still running but gave up their slots.
    detached: usize,
    queue: VecDeque<Waiter>,
    /// See [`HOLD_TIME`].
    held_until: Option<Instant>,
    /// The watchdog is running.
    is_watched: bool,
    /// A replacement batch is in flight. Only one is allowed, because more calls do not help in an outage.
    has_replacement: bool,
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

/// The result of submitting a lookup.
pub(super) enum Dispatch {
    /// The caller sends the lookup itself, then drops the permit.
    Immediate(CallPermit),
    /// The batcher sends the lookup.
    Queued(PendingReply),
    Full,
}

/// Holds a call slot. Dropping it sends the next batch.
pub(super) struct CallPermit {
    shared: Arc<ResolverState>,
    class: ReadClass,
    /// Set for a single lookup.
    id: Option<u64>,
    /// This call took the slot of a detached lookup.
    is_replacement: bool,
}

/// While lookups are queued, detaches slow single lookups and uses the slot beside a slow batch.
struct Watchdog {
    shared: Arc<ResolverState>,
    class: ReadClass,
    is_finished: bool,
}

/// Selects the batcher. Linearizable lookups can block on a quorum, and `at_least` lookups on replication.
/// Separate queues keep them from blocking other lookups.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReadClass {
    Quorum,
    Token,
    Local,
}

#[derive(Debug, Default)]
pub(super) struct Batchers {
    quorum: Batcher,
    token: Batcher,
    local: Batcher,
}

impl Batchers {
    /// Keeps the callers of a finished batch together for the next one.
    pub(super) fn hold(&self, consistency: Option<&v1::Consistency>) {
        let class = ReadClass::for_consistency(consistency);
        self.get(class).state.lock().hold(class);
    }

    fn get(&self, class: ReadClass) -> &Batcher {
        match class {
            ReadClass::Quorum => &self.quorum,
            ReadClass::Token => &self.token,
            ReadClass::Local => &self.local,
        }
    }
}

impl ReadClass {
    fn for_consistency(consistency: Option<&v1::Consistency>) -> Self {
        match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_)) => Self::Quorum,
            Some(Level::AtLeast(_)) => Self::Token,
            Some(Level::Bounded(_) | Level::Local(_)) => Self::Local,
        }
    }

    fn calls_max(self) -> usize {
        match self {
            Self::Token => TOKEN_CALLS_MAX,
            Self::Quorum | Self::Local => CALLS_MAX,
        }
    }
}

impl Batcher {
    pub(super) fn submit(
        shared: &Arc<ResolverState>,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
    ) -> Dispatch {
        let class = ReadClass::for_consistency(consistency);
        // All callers share the lock, so prepare the waiter first.
        let ((mut reply, receiver), now) = (reply::channel(), Instant::now());
        let (device_id, trace, runtime) = (SmolStr::new(device_id), trace::current(), Handle::current());
        let mut state = shared.batchers.get(class).state.lock();
        let has_slot = state.has_slot(class, now);
        if has_slot && state.queue.is_empty() {
            let id = Some(state.begin_single());
            return Dispatch::Immediate(CallPermit {
                shared: Arc::clone(shared),
                class,
                id,
                is_replacement: false,
            });
        }
        if state.queue.len() + state.detached >= WAITERS_MAX {
            return Dispatch::Full;
        }
        state.spans_runtimes |= state.runtime.as_ref().is_some_and(|other| other.id() != runtime.id());
        if state.queue.is_empty() || !state.is_watched {
            state.runtime = Some(runtime);
        }
        if state.spans_runtimes || deadline < now + DISTANT_DEADLINE {
            reply.start_timer();
        }
        state.queue.push_back(Waiter {
            device_id,
            consistency: consistency.cloned(),
            deadline,
            trace,
            reply,
        });
        let is_watched = std::mem::replace(&mut state.is_watched, true);
        drop(state);
        if !is_watched {
            tokio::spawn(Watchdog { shared: Arc::clone(shared), class, is_finished: false }.run());
        }
        if has_slot {
            Self::flush(shared, class, false);
        }
        Dispatch::Queued(receiver)
    }

    /// Sends queued lookups while slots are free. `is_replacement` applies to the first batch.
    fn flush(shared: &Arc<ResolverState>, class: ReadClass, mut is_replacement: bool) {
        let batcher = shared.batchers.get(class);
        let mut state = batcher.state.lock();
        state.held_until.take_if(|_| is_replacement);
        loop {
            let waiters = state.next_batch(class);
            let Some(runtime) = state.runtime.clone().filter(|_| !waiters.is_empty()) else {
                state.has_replacement &= !is_replacement;
                return;
            };
            // A replacement is a batch even for one device, so that it cannot stall on Azure too.
            let is_batch = is_replacement || waiters.len() > 1;
            let id = if is_batch { None } else { Some(state.begin_single()) };
            if is_batch {
                state.in_flight += 1;
                state.hold(class);
            }
            let permit = CallPermit { shared: Arc::clone(shared), class, id, is_replacement };
            is_replacement = false;
            // Unlock first. A runtime that is shutting down drops the task at once, and the permit's `Drop`
            // locks.
            drop(state);
            let trace = waiters.iter().find_map(|waiter| waiter.trace.clone());
            let task = async move {
                permit.shared.lookup_waiters(waiters, is_batch).await;
                permit.release_after_callers().await;
            };
            runtime.spawn(trace::scope(trace, task));
            state = batcher.state.lock();
        }
    }
}

impl BatcherState {
    fn has_slot(&self, class: ReadClass, now: Instant) -> bool {
        self.in_flight < class.calls_max()
            && (self.queue.len() >= HOLD_WAITERS_MAX || self.held_until.is_none_or(|until| now >= until))
    }

    fn start_timers(&mut self) {
        self.queue.iter_mut().for_each(|waiter| waiter.reply.start_timer());
    }

    fn hold(&mut self, class: ReadClass) {
        self.held_until = matches!(class, ReadClass::Quorum).then(|| Instant::now() + HOLD_TIME);
    }

    /// Takes a slot for a single lookup and returns the lookup's ID.
    fn begin_single(&mut self) -> u64 {
        self.in_flight += 1;
        self.last_id += 1;
        self.singles.push((self.last_id, Instant::now()));
        self.last_id
    }

    fn release(&mut self, permit: &CallPermit) {
        self.has_replacement &= !permit.is_replacement;
        match permit.id.map(|id| self.singles.iter().position(|(other, _)| *other == id)) {
            // The lookup was detached, so its slot is already free.
            Some(None) => self.detached -= 1,
            Some(Some(index)) => {
                self.singles.swap_remove(index);
                self.in_flight -= 1;
            }
            None => (self.in_flight, self.held_until) = (self.in_flight - 1, None),
        }
    }

    /// Frees the slot of one slow single lookup. Returns true if it did.
    fn detach_slow(&mut self, now: Instant) -> bool {
        let is_slow = |(_, started): &(u64, Instant)| now.saturating_duration_since(*started) >= DETACH_AFTER;
        // Detached lookups count toward the queue limit.
        let has_capacity = self.queue.len() + self.detached < WAITERS_MAX;
        let Some(index) =
            self.singles.iter().position(is_slow).filter(|_| has_capacity && !self.has_replacement)
        else {
            return false;
        };
        self.singles.swap_remove(index);
        self.in_flight -= 1;
        self.detached += 1;
        self.has_replacement = true;
        true
    }

    /// Takes the next batch. It is empty if the queue is empty or no slot is free.
    fn next_batch(&mut self, class: ReadClass) -> Vec<Waiter> {
        while self.has_slot(class, Instant::now()) {
            let Some(first) = self.queue.front() else { break };
            let consistency = first.consistency.clone();
            let compatible =
                self.queue.iter().take(BATCH_MAX).take_while(|waiter| waiter.consistency == consistency);
            let count = compatible.count();
            // Skip cancelled callers.
            let mut waiters = Vec::from_iter(self.queue.drain(..count));
            waiters.retain(|waiter| !waiter.reply.is_closed());
            if !waiters.is_empty() {
                return waiters;
            }
        }
        Vec::new()
    }
}

impl CallPermit {
    /// Yields while the queue grows. Callers that have just received their results can then join the next batch.
    async fn release_after_callers(self) {
        let queued = || self.shared.batchers.get(self.class).state.lock().queue.len();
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
        self.shared.batchers.get(self.class).state.lock().release(self);
        Batcher::flush(&self.shared, self.class, false);
    }
}

impl Watchdog {
    /// Runs until the queue is empty.
    async fn run(mut self) {
        loop {
            tokio::time::sleep(DETACH_AFTER).await;
            let has_replacement = {
                let mut state = self.shared.batchers.get(self.class).state.lock();
                if state.queue.is_empty() {
                    (state.is_watched, self.is_finished) = (false, true);
                    return;
                }
                state.start_timers();
                state.detach_slow(Instant::now())
            };
            Batcher::flush(&self.shared, self.class, has_replacement);
        }
    }
}

impl Drop for Watchdog {
    /// If the runtime shut down under the watchdog, lets the next waiter start a new one.
    fn drop(&mut self) {
        if !self.is_finished {
            let mut state = self.shared.batchers.get(self.class).state.lock();
            state.is_watched = false;
            state.start_timers();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter() -> Waiter {
        let (reply, deadline) = (reply::channel().0, Instant::now());
        Waiter { device_id: "d-1".into(), consistency: None, deadline, trace: None, reply }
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
        for class in [ReadClass::Quorum, ReadClass::Token, ReadClass::Local] {
            let mut state = BatcherState::default();
            state.hold(class);
            assert_eq!(state.held_until.is_some(), matches!(class, ReadClass::Quorum), "{class:?}");
        }
    }
}
