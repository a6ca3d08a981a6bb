//! Divides a link's credit among its destinations. A message holds its credit until it is settled, so unresponsive
//! hubs would otherwise block the link for all hubs.

use std::collections::HashMap;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use crate::fair_share::{FairShare, SharePermit};

/// One destination can hold half of a link's credit.
const FACTOR: usize = 1;
/// A message waits for a slot this many times. That lets a broadcast outlast a short pause of its hubs.
const WAITS_MAX: u32 = 5;
/// The length of one wait. No other follows if the destination holds half of the link by then. Its waiting messages have
/// taken the rest of the credit, so a hub that hangs would otherwise block the link through all waits.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The cause of a message's wait.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Destination {
    Hub(Arc<str>),
    /// The first message of any device whose hub is uncertain.
    Moving,
    /// The later messages of those devices. A few deleted devices with full queues would otherwise take every slot from
    /// the devices that have only moved.
    BehindMoving,
}

#[derive(Debug)]
pub(super) struct CreditShares {
    link_credit: usize,
    /// A link or a destination has an entry only while a message holds or awaits one of its slots.
    links: Mutex<HashMap<u64, Link>>,
}

#[derive(Debug)]
struct Link {
    free: Arc<Semaphore>,
    released: Arc<Notify>,
    shares: HashMap<Destination, ShareEntry>,
}

#[derive(Debug)]
struct ShareEntry {
    share: Arc<Share>,
    messages: usize,
}

#[derive(Debug)]
struct Share {
    slots: Arc<FairShare>,
    /// Waiting messages take turns, so that newer ones cannot starve them.
    queue: tokio::sync::Mutex<()>,
    /// Signals a free slot of any destination of the link.
    released: Arc<Notify>,
    /// Set when a wait times out, until half of the slots are free. Excess messages then fail without waiting.
    is_stalled: AtomicBool,
}

/// One message's part of a share. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    owner: &'a CreditShares,
    link: u64,
    destination: Destination,
    permit: Option<SharePermit>,
}

impl CreditShares {
    pub(super) fn new(link_credit: usize) -> Self {
        Self { link_credit, links: Mutex::default() }
    }

    /// Returns `None` if no slot becomes free in time.
    pub(super) async fn acquire(&self, link: u64, destination: Destination) -> Option<Slot<'_>> {
        let (mut slot, share) = self.register(link, destination);
        if share.slots.has_ample_room() {
            share.is_stalled.store(false, Ordering::Relaxed);
        }
        if share.is_stalled.load(Ordering::Relaxed) {
            slot.permit = share.slots.try_acquire();
        } else {
            let mut wait = pin!(share.wait_for_slot());
            // Beside slow sends, a hub that hangs reaches half of the link only after the first second.
            for _ in 0..WAITS_MAX {
                slot.permit = timeout(SHORT_TIMEOUT, &mut wait).await.ok();
                if slot.permit.is_some() || self.holds_half(link, &slot.destination) {
                    break;
                }
            }
            share.is_stalled.fetch_or(slot.permit.is_none(), Ordering::Relaxed);
        }
        slot.permit.is_some().then_some(slot)
    }

    pub(super) fn is_stalled(&self, link: u64, destination: Destination) -> bool {
        let links = self.links.lock();
        let entry = links.get(&link).and_then(|link| link.shares.get(&destination));
        entry.is_some_and(|entry| entry.share.is_stalled.load(Ordering::Relaxed))
    }

    /// All messages for moving devices count together.
    fn holds_half(&self, link: u64, destination: &Destination) -> bool {
        let links = self.links.lock();
        let shares = links.get(&link).into_iter().flat_map(|link| &link.shares);
        let own = shares.filter(|(other, _)| other.hub() == destination.hub());
        2 * own.map(|(_, entry)| entry.share.slots.held()).sum::<usize>() >= self.link_credit
    }

    fn register(&self, link: u64, destination: Destination) -> (Slot<'_>, Arc<Share>) {
        let mut links = self.links.lock();
        let Link { free, released, shares } = links.entry(link).or_insert_with(|| Link {
            free: Arc::new(Semaphore::new(self.link_credit)),
            released: Arc::default(),
            shares: HashMap::new(),
        });
        let entry = shares.entry(destination.clone()).or_insert_with(|| {
            let share = Share {
                slots: FairShare::new(free, FACTOR),
                queue: Default::default(),
                released: Arc::clone(released),
                is_stalled: AtomicBool::new(false),
            };
            ShareEntry { share: Arc::new(share), messages: 0 }
        });
        entry.messages += 1;
        (Slot { owner: self, link, destination, permit: None }, Arc::clone(&entry.share))
    }
}

impl Share {
    async fn wait_for_slot(&self) -> SharePermit {
        let _turn = self.queue.lock().await;
        loop {
            let released = self.released.notified();
            if let Some(permit) = self.slots.try_acquire() {
                return permit;
            }
            released.await;
        }
    }
}

impl Slot<'_> {
    pub(super) fn destination(&self) -> &Destination {
        &self.destination
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.permit = None;
        let mut links = self.owner.links.lock();
        let Some(link) = links.get_mut(&self.link) else { return };
        link.released.notify_waiters();
        let Some(entry) = link.shares.get_mut(&self.destination) else { return };
        entry.messages -= 1;
        if entry.messages == 0 {
            link.shares.remove(&self.destination);
        }
        if link.shares.is_empty() {
            links.remove(&self.link);
        }
    }
}

impl Destination {
    fn hub(&self) -> Option<&str> {
        match self {
            Self::Hub(hub) => Some(hub),
            Self::Moving | Self::BehindMoving => None,
        }
    }

    /// Returns the destination of the messages that queue behind one with this destination.
    pub(super) fn behind(self) -> Self {
        if self == Self::Moving { Self::BehindMoving } else { self }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.hub().unwrap_or("moving devices"))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn stalled_share_rejects_at_once_and_spares_others() {
        let shares = CreditShares::new(2);
        let try_now = |link, to| shares.acquire(link, to).now_or_never().map(|slot| slot.is_some());
        let held = shares.acquire(1, Destination::Moving).await.unwrap();
        assert_eq!(try_now(1, Destination::Moving), None);
        assert!(shares.acquire(1, Destination::Moving).await.is_none());
        assert_eq!(try_now(1, Destination::Moving), Some(false));
        assert_eq!(try_now(2, Destination::Moving), Some(true));
        assert_eq!(try_now(1, Destination::Hub("hub".into())), Some(true));
        drop(held);
        assert!(shares.links.lock().is_empty());
    }

    #[tokio::test]
    async fn wait_ends_once_its_hub_holds_half_of_the_link() {
        let shares = CreditShares::new(4);
        let acquire = |hub: &str| shares.acquire(1, Destination::Hub(hub.into()));
        let healthy = [acquire("b").await, acquire("c").await];
        let _stuck = acquire("a").await;
        let (mut first, mut second) = (pin!(acquire("a")), pin!(acquire("a")));
        let both = async { tokio::join!(&mut first, &mut second) };
        assert!(timeout(SHORT_TIMEOUT * 3 / 2, both).await.is_err());
        drop(healthy);
        let _half = first.await.unwrap();
        tokio::time::sleep(SHORT_TIMEOUT).await;
        assert!(matches!(second.now_or_never(), Some(None)));
    }
}
