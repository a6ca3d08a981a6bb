//! Tracks the open connections of a listener and chooses which to close when a limit is reached.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::task::{AbortHandle, Id};

use super::budget::{Account, Budget};
use super::limit::{ConcurrencyLimit, ConcurrencyPermit};
use crate::idle;

/// The limits of one listener.
#[derive(Debug)]
pub struct ListenerLimits {
    /// Limits the total number of connections.
    pub connections: Arc<ConcurrencyLimit>,
    /// Maximum number of connections from one IP address.
    pub per_address: usize,
    /// Limits buffered bytes.
    pub budget: Arc<Budget>,
}

/// The open connections of a listener.
pub(super) struct ConnectionRegistry {
    limits: ListenerLimits,
    open: HashMap<Id, OpenConnection>,
    per_address: HashMap<IpAddr, usize>,
}

struct OpenConnection {
    account: Arc<Account>,
    task: AbortHandle,
    _permit: ConcurrencyPermit,
}

impl ConnectionRegistry {
    pub(super) fn new(limits: ListenerLimits) -> Self {
        Self { limits, open: HashMap::new(), per_address: HashMap::new() }
    }

    pub(super) fn limits(&self) -> &ListenerLimits {
        &self.limits
    }

    /// Reserves a slot for a connection from `ip`. At a limit, the new connection replaces an idle one.
    pub(super) fn admit(&mut self, ip: IpAddr) -> Option<ConcurrencyPermit> {
        let limiter = Arc::clone(&self.limits.connections);
        if self.per_address.get(&ip).is_some_and(|count| *count >= self.limits.per_address) {
            if !self.evict_idle(Some(ip)) {
                limiter.count_rejection();
                return None;
            }
        } else if limiter.used() >= limiter.limit() {
            self.evict_idle(None);
        }
        limiter.try_acquire(1)
    }

    pub(super) fn insert(&mut self, account: Arc<Account>, task: AbortHandle, permit: ConcurrencyPermit) {
        *self.per_address.entry(account.remote().ip()).or_default() += 1;
        self.open.insert(task.id(), OpenConnection { account, task, _permit: permit });
    }

    /// Closes a connection if it is still open, and frees its slot.
    pub(super) fn close(&mut self, id: Id) {
        let Some(entry) = self.open.remove(&id) else { return };
        entry.task.abort();
        let ip = entry.account.remote().ip();
        if let Some(count @ 2..) = self.per_address.remove(&ip) {
            self.per_address.insert(ip, count - 1);
        }
    }

    /// Closes stalled connections, largest first, until the rest hold at most a third of the budget, which is less
    /// than one caller's share.
    ///
    /// Bytes are stalled if they have waited for the client since before the previous call.
    pub(super) fn close_stalled(&mut self) {
        let all = self.open.iter().map(|(id, entry)| (entry.account.tick(), entry.account.remote(), *id));
        let mut stalled: Vec<_> = all.filter(|(bytes, ..)| *bytes > 0).collect();
        stalled.sort_unstable_by_key(|(bytes, ..)| Reverse(*bytes));
        let mut total: usize = stalled.iter().map(|(bytes, ..)| bytes).sum();
        for (index, (bytes, peer, id)) in stalled.into_iter().enumerate() {
            if total <= self.limits.budget.limit() / 3 {
                break;
            }
            if index == 0 {
                tracing::warn!(%peer, bytes, "closing connections with unread responses or incomplete requests");
            }
            self.close(id);
            total -= bytes;
        }
    }

    /// Closes the least recently used idle connection of `ip`, or of any address. Returns whether there was one.
    fn evict_idle(&mut self, ip: Option<IpAddr>) -> bool {
        let own = self.open.iter().filter(|(_, entry)| ip.is_none_or(|ip| ip == entry.account.remote().ip()));
        let chosen = idle::choose(own.filter_map(|(id, entry)| Some((*id, entry.account.idle()?))));
        chosen.inspect(|id| self.close(*id)).is_some()
    }
}
