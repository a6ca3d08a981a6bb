//! Keeps the twin writes of a device in the order of their arrival while any of them waits.
//!
//! Each write polls for its device by itself, so a later one could pass first. Every write therefore takes a [`Place`],
//! and goes to a hub only in its turn:
//!
//! - A write that has waited for the device, or behind one that has, ends before the next one starts.
//! - Any other write only gets a head start of half the time between the two arrivals. That delays nothing in normal
//!   operation. It keeps the order after a slow lookup, and lets a queue shrink although writes keep coming.
//!
//! A write that finds its device gone for good frees the writes behind it.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::diagnosis::FailureKind;
use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::DIRECTORY_RETRY_AFTER;

/// After this wait for its turn, a write looks its device up again. An older answer could name a hub that the device has left.
pub(crate) const TURN_WAIT_MAX: Duration = Duration::from_secs(1);

/// Has an entry only for devices with a write in progress, so the limit on calls bounds it.
#[derive(Debug, Default)]
pub(crate) struct WriteOrder(Mutex<HashMap<String, Line>>);

/// The writes of one device, by the number of their arrival.
type Line = watch::Sender<BTreeMap<u64, Write>>;

#[derive(Debug)]
struct Write {
    arrived: Instant,
    sent: Option<Instant>,
    wait: Wait,
    /// It takes no turn, and delays no other write.
    is_free: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    None,
    /// It has waited for a write that waited for the device. This does not pass on to later writes.
    InLine,
    ForDevice,
}

/// A write's place in the line of its device. Dropping it leaves the line.
#[derive(Debug)]
pub(crate) struct Place<'a> {
    order: &'a WriteOrder,
    device: String,
    line: Line,
    number: u64,
    has_missed_turn: AtomicBool,
}

impl WriteOrder {
    pub(crate) fn join(&self, device: &str) -> Place<'_> {
        let mut lines = self.0.lock();
        let line = lines.entry(device.to_owned()).or_default().clone();
        let mut number = 0;
        line.send_if_modified(|writes| {
            number = writes.last_key_value().map_or(0, |(last, _)| last + 1);
            let is_behind = writes.values().any(|write| write.wait == Wait::ForDevice && !write.is_free);
            let wait = if is_behind { Wait::InLine } else { Wait::None };
            writes.insert(number, Write { arrived: Instant::now(), sent: None, wait, is_free: false });
            false
        });
        Place { order: self, device: device.to_owned(), line, number, has_missed_turn: AtomicBool::default() }
    }
}

impl Place<'_> {
    /// Notes that the write waits for its device. All writes behind it then wait too.
    pub(crate) fn set_waiting(&self) {
        self.line.send_if_modified(|writes| {
            if writes.get(&self.number).is_some_and(|write| write.is_free) {
                return false;
            }
            for (number, write) in writes.range_mut(self.number..) {
                write.wait =
                    write.wait.max(if *number == self.number { Wait::ForDevice } else { Wait::InLine });
            }
            false
        });
    }

    /// Notes that the device will not come. The search for a deleted device takes a second, so writes that took turns for
    /// it would pile up, and time out.
    pub(crate) fn free_line(&self) {
        self.line.send_modify(|writes| writes.values_mut().for_each(|write| write.is_free = true));
    }

    pub(crate) fn set_sent(&self) {
        self.line.send_modify(|writes| {
            writes.entry(self.number).and_modify(|write| write.sent = Some(Instant::now()));
        });
    }

    /// Returns true if an earlier write has waited, and has not ended.
    pub(crate) fn is_behind_a_wait(&self) -> bool {
        self.ahead(&self.line.borrow()).any(|write| write.wait != Wait::None)
    }

    /// Returns the writes that go before this one. A free write has only free ones before it.
    fn ahead<'w>(
        &self,
        writes: &'w BTreeMap<u64, Write>,
    ) -> impl DoubleEndedIterator<Item = &'w Write> + use<'w> {
        writes.range(..self.number).map(|(_, write)| write).filter(|write| !write.is_free)
    }

    /// Waits until the write may go to a hub. Returns false after `limit`.
    pub(crate) async fn turn(&self, limit: Duration) -> bool {
        let mut changes = self.line.subscribe();
        let turn = async {
            loop {
                match self.turn_at().map(|at| at.saturating_duration_since(Instant::now())) {
                    Some(Duration::ZERO) => return,
                    wait => drop(tokio::time::timeout(wait.unwrap_or(limit), changes.changed()).await),
                }
            }
        };
        let has_turn = tokio::time::timeout(limit, turn).await.is_ok();
        self.has_missed_turn.store(!has_turn, Ordering::Relaxed);
        has_turn
    }

    /// Returns true once after [`Self::turn`] has returned false.
    pub(crate) fn take_missed_turn(&self) -> bool {
        self.has_missed_turn.swap(false, Ordering::Relaxed)
    }

    /// Returns `None` until an earlier write has been sent, or has ended.
    fn turn_at(&self) -> Option<Instant> {
        if self.is_behind_a_wait() {
            return None;
        }
        let writes = self.line.borrow();
        let arrived = writes.get(&self.number)?.arrived;
        match self.ahead(&writes).next_back() {
            None => Some(arrived),
            Some(earlier) => Some(earlier.sent? + arrived.saturating_duration_since(earlier.arrived) / 2),
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut lines = self.order.0.lock();
        self.line.send_modify(|writes| _ = writes.remove(&self.number));
        if self.line.borrow().is_empty() {
            lines.remove(&self.device);
        }
    }
}

pub(crate) fn out_of_turn_error(hub: &str) -> GatewayError {
    let message = "an earlier write to the device's twin is still waiting; the call did not run";
    GatewayError::new(HubErrorCode::ServiceUnavailable, message)
        .with_retry_after(DIRECTORY_RETRY_AFTER)
        .at_hub(hub)
        .with_kind(FailureKind::Moving)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_first(place: &Place<'_>) -> bool {
        place.turn_at().is_some()
    }

    #[test]
    fn write_does_not_wait_for_the_answer_to_an_earlier_one() {
        let order = WriteOrder::default();
        let [first, second, other] = ["d", "d", "other"].map(|device| order.join(device));
        assert!(is_first(&other) && !is_first(&second));
        first.set_sent();
        assert!(is_first(&second));
    }

    #[test]
    fn writes_behind_a_waiting_one_go_one_at_a_time() {
        let order = WriteOrder::default();
        let [first, second] = ["d"; 2].map(|device| order.join(device));
        first.set_waiting();
        let third = order.join("d");
        first.set_sent();
        assert!(!is_first(&second));
        drop(first);
        assert!(is_first(&second));
        second.set_sent();
        assert!(!is_first(&third));
        drop(second);
        assert!(is_first(&third));
        drop(third);
        assert!(order.0.lock().is_empty());
    }

    #[test]
    fn writes_are_concurrent_again_after_the_wait() {
        let order = WriteOrder::default();
        let [waiting, in_line] = ["d"; 2].map(|device| order.join(device));
        waiting.set_waiting();
        drop(waiting);
        let [later, last] = ["d"; 2].map(|device| order.join(device));
        assert!(!is_first(&later));
        drop(in_line);
        later.set_sent();
        assert!(is_first(&last));
    }
}
