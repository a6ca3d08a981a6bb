//! A first-in, first-out queue for each device. Only the first message is sent, so that later ones cannot
//! overtake it while it waits for a retry.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::share::Destination;

/// Maximum number of messages behind the first. It equals the length of a device's queue at a hub.
pub(super) const WAITING_MAX: usize = 50;

/// Has an entry only for devices with unsettled messages.
#[derive(Debug, Default)]
pub(super) struct DeviceQueues(Mutex<HashMap<String, DeviceQueue>>);

#[derive(Debug, Default)]
struct DeviceQueue {
    tickets: VecDeque<Arc<Notify>>,
    /// The destination of the latest attempt. All queued messages wait for it.
    destination: Option<Destination>,
}

/// A position in a device's queue. Dropping it leaves the queue.
#[derive(Debug)]
pub(super) struct Ticket {
    queues: Arc<DeviceQueues>,
    device: String,
    turn: Arc<Notify>,
}

impl DeviceQueues {
    /// Returns `None` if the device's queue is full.
    pub(super) fn enqueue(self: &Arc<Self>, device: &str) -> Option<Ticket> {
        let turn = Arc::new(Notify::new());
        let mut queues = self.0.lock();
        let tickets = &mut queues.entry(device.to_owned()).or_default().tickets;
        if tickets.len() > WAITING_MAX {
            return None;
        }
        if tickets.is_empty() {
            turn.notify_one();
        }
        tickets.push_back(Arc::clone(&turn));
        Some(Ticket { queues: Arc::clone(self), device: device.to_owned(), turn })
    }
}

impl Ticket {
    /// Waits until this ticket is first. Completes only once.
    pub(super) async fn turn(&self) {
        self.turn.notified().await;
    }

    pub(super) fn destination(&self) -> Option<Destination> {
        self.queues.0.lock().get(&self.device)?.destination.clone()
    }

    pub(super) fn set_destination(&self, destination: Destination) {
        if let Some(queue) = self.queues.0.lock().get_mut(&self.device) {
            queue.destination = Some(destination);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        let Some(queue) = queues.get_mut(&self.device) else { return };
        queue.tickets.retain(|turn| !Arc::ptr_eq(turn, &self.turn));
        match queue.tickets.front() {
            // A repeated notification has no effect.
            Some(first) => first.notify_one(),
            None => drop(queues.remove(&self.device)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn cancelled_ticket_does_not_start_its_successor() {
        let queues = Arc::new(DeviceQueues::default());
        let [first, second, third, other] = ["d", "d", "d", "other"].map(|id| queues.enqueue(id).unwrap());
        let is_first = |ticket: &Ticket| ticket.turn().now_or_never().is_some();
        assert!(is_first(&first) && is_first(&other));
        drop(second);
        assert!(!is_first(&third));
        drop(first);
        assert!(is_first(&third));
        drop((third, other));
        assert!(queues.0.lock().is_empty());
    }
}
