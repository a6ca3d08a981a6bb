//! Limits each destination to half of a link's credit. A message holds its credit until it is settled, so one
//! unresponsive hub would otherwise block the link for all hubs.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum wait for a slot. It lets a burst to a healthy hub pass without rejections.
pub(super) const SLOT_TIMEOUT: Duration = Duration::from_secs(1);

/// The cause of a message's wait.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Destination {
    Hub(Arc<str>),
    /// Any device whose hub is uncertain.
    Moving,
}

/// A link ID and a destination.
type ShareKey = (u64, Destination);

#[derive(Debug)]
pub(super) struct CreditShares {
    slots: usize,
    /// Has an entry only while a message holds or awaits one of its slots.
    shares: Mutex<HashMap<ShareKey, ShareEntry>>,
}

#[derive(Debug)]
struct ShareEntry {
    share: Arc<Share>,
    messages: usize,
}

#[derive(Debug)]
struct Share {
    slots: Arc<Semaphore>,
    /// Set when a wait times out, until half of the slots are free. Excess messages then fail without waiting.
    is_stalled: AtomicBool,
}

/// One message's part of a share. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    owner: &'a CreditShares,
    key: ShareKey,
    permit: Option<OwnedSemaphorePermit>,
}

impl CreditShares {
    pub(super) fn new(link_credit: usize) -> Self {
        Self { slots: link_credit.div_ceil(2), shares: Mutex::default() }
    }

    /// Returns `None` if no slot becomes free in time.
    pub(super) async fn acquire(&self, link: u64, destination: Destination) -> Option<Slot<'_>> {
        let (mut slot, share) = self.register((link, destination));
        if share.slots.available_permits() * 2 >= self.slots {
            share.is_stalled.store(false, Ordering::Relaxed);
        }
        slot.permit = Arc::clone(&share.slots).try_acquire_owned().ok();
        if slot.permit.is_none() && !share.is_stalled.load(Ordering::Relaxed) {
            match tokio::time::timeout(SLOT_TIMEOUT, Arc::clone(&share.slots).acquire_owned()).await {
                Ok(permit) => slot.permit = permit.ok(),
                Err(_) => share.is_stalled.store(true, Ordering::Relaxed),
            }
        }
        slot.permit.is_some().then_some(slot)
    }

    pub(super) fn is_stalled(&self, link: u64, destination: Destination) -> bool {
        let shares = self.shares.lock();
        shares.get(&(link, destination)).is_some_and(|entry| entry.share.is_stalled.load(Ordering::Relaxed))
    }

    fn register(&self, key: ShareKey) -> (Slot<'_>, Arc<Share>) {
        let mut shares = self.shares.lock();
        let entry = shares.entry(key.clone()).or_insert_with(|| {
            let slots = Arc::new(Semaphore::new(self.slots));
            ShareEntry { share: Arc::new(Share { slots, is_stalled: AtomicBool::new(false) }), messages: 0 }
        });
        entry.messages += 1;
        (Slot { owner: self, key, permit: None }, Arc::clone(&entry.share))
    }
}

impl Slot<'_> {
    pub(super) fn destination(&self) -> &Destination {
        &self.key.1
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut shares = self.owner.shares.lock();
        let Some(entry) = shares.get_mut(&self.key) else { return };
        entry.messages -= 1;
        if entry.messages == 0 {
            shares.remove(&self.key);
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Hub(hub) => hub,
            Self::Moving => "moving devices",
        })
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
        assert!(shares.shares.lock().is_empty());
    }
}
