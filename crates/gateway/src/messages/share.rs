//! Divides a link's credit among its destinations. A message holds its credit until it is settled, so unresponsive
//! hubs would otherwise block the link for all hubs.

use std::collections::HashMap;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

use crate::fair_share::{FairShare, SharePermit};

/// One destination can hold half of a link's credit.
const FACTOR: usize = 1;
/// A message waits for a slot this many times. That lets a broadcast outlast a short pause of its hubs.
const WAITS_MAX: u32 = 5;
/// The length of one wait. No other follows if the destination blocks the link by then. Its waiting messages have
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
    /// The number of messages that have given their slot back.
    settled: u64,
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
    /// The messages that the hub has accepted. A timeout also frees a slot, but is no progress.
    accepted: AtomicU64,
}

/// One message's part of a share. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    owner: &'a CreditShares,
    link: u64,
    destination: Destination,
    share: Arc<Share>,
    permit: Option<SharePermit>,
}

impl CreditShares {
    pub(super) fn new(link_credit: usize) -> Self {
        Self { link_credit, links: Mutex::default() }
    }

    /// Returns `None` if no slot becomes free in time.
    ///
    /// A hub above its quota answers slowly, and some SDKs do not retry a rejected message. So until `patience` ends, a wait
    /// in which the hub has accepted a message does not count.
    pub(super) async fn acquire(
        &self,
        link: u64,
        destination: Destination,
        patience: Instant,
    ) -> Option<Slot<'_>> {
        let mut slot = self.register(link, destination);
        let share = Arc::clone(&slot.share);
        if share.slots.has_ample_room() {
            share.is_stalled.store(false, Ordering::Relaxed);
        }
        if share.is_stalled.load(Ordering::Relaxed) {
            slot.permit = share.slots.try_acquire();
            return slot.permit.is_some().then_some(slot);
        }
        let mut wait = pin!(share.wait_for_slot());
        let mut waits = 0;
        while waits < WAITS_MAX {
            let settled = self.links.lock().get(&link).map_or(0, |link| link.settled);
            let accepted = share.accepted.load(Ordering::Relaxed);
            slot.permit = timeout(SHORT_TIMEOUT, &mut wait).await.ok();
            if slot.permit.is_some() {
                return Some(slot);
            }
            if share.accepted.load(Ordering::Relaxed) > accepted && Instant::now() < patience {
                continue;
            }
            if share.is_stalled.load(Ordering::Relaxed) || self.blocks_link(link, &slot.destination, settled)
            {
                break;
            }
            waits += 1;
        }
        share.is_stalled.store(true, Ordering::Relaxed);
        None
    }

    pub(super) fn is_stalled(&self, link: u64, destination: Destination) -> bool {
        let links = self.links.lock();
        let entry = links.get(&link).and_then(|link| link.shares.get(&destination));
        entry.is_some_and(|entry| entry.share.is_stalled.load(Ordering::Relaxed))
    }

    /// Returns true if the destination has half of the link's slots. All messages for moving devices count together.
    ///
    /// Beside slow sends, a hub that hangs needs seconds to get that many, and its waiting messages take the link's credit
    /// meanwhile. So three quarters of the credit also count, unless nothing was settled: then all hubs have paused.
    fn blocks_link(&self, link: u64, destination: &Destination, settled_before: u64) -> bool {
        let links = self.links.lock();
        let Some(link) = links.get(&link) else { return false };
        let own = || link.shares.iter().filter(|(other, _)| other.hub() == destination.hub());
        let slots: usize = own().map(|(_, entry)| entry.share.slots.held()).sum();
        let credit: usize = own().map(|(_, entry)| entry.messages).sum();
        2 * slots >= self.link_credit || (4 * credit >= 3 * self.link_credit && link.settled > settled_before)
    }

    fn register(&self, link: u64, destination: Destination) -> Slot<'_> {
        let mut links = self.links.lock();
        let Link { free, released, shares, .. } = links.entry(link).or_insert_with(|| Link {
            free: Arc::new(Semaphore::new(self.link_credit)),
            released: Arc::default(),
            shares: HashMap::new(),
            settled: 0,
        });
        let entry = shares.entry(destination.clone()).or_insert_with(|| {
            let share = Share {
                slots: FairShare::new(free, FACTOR),
                queue: Default::default(),
                released: Arc::clone(released),
                is_stalled: AtomicBool::new(false),
                accepted: AtomicU64::new(0),
            };
            ShareEntry { share: Arc::new(share), messages: 0 }
        });
        entry.messages += 1;
        Slot { owner: self, link, destination, share: Arc::clone(&entry.share), permit: None }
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

    /// Moving devices have no common hub, so one arrival says nothing about the others.
    pub(super) fn note_accepted(&self) {
        self.share.accepted.fetch_add(u64::from(self.destination.hub().is_some()), Ordering::Relaxed);
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let had_slot = self.permit.take().is_some();
        let mut links = self.owner.links.lock();
        let Some(link) = links.get_mut(&self.link) else { return };
        link.settled += u64::from(had_slot);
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
    use futures_util::stream::FuturesUnordered;
    use futures_util::{FutureExt as _, StreamExt as _};

    use super::*;

    #[tokio::test]
    async fn stalled_share_rejects_at_once_and_spares_others() {
        let shares = CreditShares::new(2);
        let try_now =
            |link, to| shares.acquire(link, to, Instant::now()).now_or_never().map(|slot| slot.is_some());
        let held = shares.acquire(1, Destination::Moving, Instant::now()).await.unwrap();
        assert_eq!(try_now(1, Destination::Moving), None);
        assert!(shares.acquire(1, Destination::Moving, Instant::now()).await.is_none());
        assert_eq!(try_now(1, Destination::Moving), Some(false));
        assert_eq!(try_now(2, Destination::Moving), Some(true));
        assert_eq!(try_now(1, Destination::Hub("hub".into())), Some(true));
        drop(held);
        assert!(shares.links.lock().is_empty());
    }

    /// Fills a link of 16 with 13 messages for one hub. Returns how many of them the first wait has rejected.
    async fn rejected_after_one_wait(is_other_hub_answering: bool) -> usize {
        let shares = CreditShares::new(16);
        let acquire = |hub: &str| shares.acquire(1, Destination::Hub(hub.into()), Instant::now());
        let mut others = vec![acquire("b").await, acquire("b").await, acquire("b").await];
        let mut messages = FuturesUnordered::from_iter((0..13).map(|_| acquire("a")));
        let mut results = Vec::new();
        for time in [SHORT_TIMEOUT / 10, SHORT_TIMEOUT * 14 / 10] {
            while let Ok(Some(result)) = timeout(time, messages.next()).await {
                results.push(result);
            }
            if is_other_hub_answering {
                others.truncate(2);
            }
        }
        results.iter().filter(|result| result.is_none()).count()
    }

    #[tokio::test]
    async fn hub_that_fills_the_link_beside_a_working_one_gets_one_wait() {
        assert_eq!(rejected_after_one_wait(true).await, 6);
    }

    /// Returns true if the last of five messages gets a slot, while the hub accepts two messages a second.
    async fn outlasts_a_busy_hub(patience: Duration) -> bool {
        let shares = CreditShares::new(2);
        let patience = Instant::now() + patience;
        let send = async || {
            let slot = shares.acquire(1, Destination::Hub("hub".into()), patience).await?;
            tokio::time::sleep(SHORT_TIMEOUT * 4 / 10).await;
            slot.note_accepted();
            Some(())
        };
        futures_util::future::join_all((0..5).map(|_| send())).await.iter().all(Option::is_some)
    }

    #[tokio::test]
    async fn message_waits_for_a_hub_that_makes_progress() {
        assert!(outlasts_a_busy_hub(60 * SHORT_TIMEOUT).await);
    }

    #[tokio::test]
    async fn progress_of_a_hub_does_not_outlast_a_message() {
        assert!(!outlasts_a_busy_hub(Duration::ZERO).await);
    }

    #[tokio::test]
    async fn uneven_broadcast_outlasts_a_pause_of_all_hubs() {
        assert_eq!(rejected_after_one_wait(false).await, 0);
    }
}
