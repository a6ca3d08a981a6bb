//! Divides the limits on calls among the hubs. An unresponsive hub holds permits until its calls time out, and must not
//! starve the others.
//!
//! `handler` admits a call before its hub is known. The permits here then bound the calls that wait for each hub.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::GatewayLimits;
use crate::fair_share::{FairShare, SharePermit};
use crate::route::Operation;

/// One of several hubs can hold three quarters of a pool.
const FACTOR: usize = 3;
/// The first waiting search tries again this often. A search that cannot wait can take a permit in between.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The pools of methods, reads and writes, which match the limits of `handler`.
#[derive(Debug)]
pub(crate) struct PermitPools {
    pools: [Pool; 3],
    /// The searches that wait take turns. The limit on calls bounds their number.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Pool {
    size: usize,
    free: Arc<Semaphore>,
    /// A search waits for every hub, so all searches together count as one more hub.
    searches: Arc<FairShare>,
}

/// One hub's part of each pool.
#[derive(Debug)]
pub(crate) struct HubShares([HubShare; 3]);

#[derive(Debug)]
struct HubShare {
    calls: Arc<FairShare>,
    /// Half of the calls may wait for their devices. Sleeping devices would otherwise lock out the others.
    waits: Arc<Semaphore>,
}

#[derive(Debug)]
pub(crate) struct HubPermit {
    pub(crate) hub: String,
    _permit: SharePermit,
    waits: Arc<Semaphore>,
    wait: Option<OwnedSemaphorePermit>,
}

fn pool_index(operation: Operation) -> usize {
    match operation {
        Operation::InvokeMethod => 0,
        operation if operation.is_read() => 1,
        _ => 2,
    }
}

impl PermitPools {
    pub(crate) fn new(limits: &GatewayLimits) -> Self {
        let pools = [limits.methods, limits.calls, limits.calls].map(|size| {
            let free = Arc::new(Semaphore::new(size));
            Pool { size, searches: FairShare::new(&free, FACTOR), free }
        });
        Self { pools, queue: Default::default() }
    }

    /// The only hub of a gateway can use all permits.
    pub(crate) fn for_hub(&self, has_several_hubs: bool) -> HubShares {
        let factor = if has_several_hubs { FACTOR } else { usize::MAX };
        HubShares(self.pools.each_ref().map(|pool| {
            let calls_max = pool.size - pool.size / factor.saturating_add(1);
            let waits = Arc::new(Semaphore::new(calls_max.div_ceil(2)));
            HubShare { calls: FairShare::new(&pool.free, factor), waits }
        }))
    }

    pub(crate) fn try_acquire_for_search(&self, operation: Operation) -> Option<SharePermit> {
        self.pools[pool_index(operation)].searches.try_acquire()
    }

    /// The caller sets the timeout.
    pub(crate) async fn acquire_for_search(&self, operation: Operation) -> SharePermit {
        let _turn = self.queue.lock().await;
        loop {
            if let Some(permit) = self.try_acquire_for_search(operation) {
                return permit;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl HubShares {
    pub(crate) fn try_acquire(&self, operation: Operation, hub: &str) -> Option<HubPermit> {
        let share = &self.0[pool_index(operation)];
        let permit = share.calls.try_acquire()?;
        Some(HubPermit { hub: hub.to_owned(), _permit: permit, waits: Arc::clone(&share.waits), wait: None })
    }
}

impl HubPermit {
    /// Returns false if too many calls already wait for devices at this hub.
    pub(crate) fn start_waiting(&mut self) -> bool {
        if self.wait.is_none() {
            self.wait = Arc::clone(&self.waits).try_acquire_owned().ok();
        }
        self.wait.is_some()
    }
}
