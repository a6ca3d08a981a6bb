//! The only module that calls DPS and hubs.
//!
//! [`Azure`] has one function for each fact and each write, in `dps` and `hubs`. Each takes a [`Priority`], and passes a
//! `gate` that checks the term, waits for the budget and charges it. `pages` follows and retries listings, and `errors`
//! classifies the failures of each service. `rights` has the doctor's test calls.
//!
//! The clients are private to this module.

pub mod api;
mod back_off;
pub mod belongings;
pub mod client;
pub(crate) mod device_rows;
mod dps;
mod dps_failures;
mod enrollment_writer;
pub mod errors;
pub mod gate;
pub mod hubs;
pub mod id_list;
pub mod listing;
pub mod markers;
pub mod pages;
pub mod revocation;
pub mod rights;
pub mod twins;

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::fence::{Fence, FenceError, WritePermit};
use berth_edge::failure_log::LineLimit;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::api::AzureApi;
use self::dps_failures::DpsFailures;
use self::markers::Markers;
use crate::node::NodeContext;
use crate::node::budget::Budgets;
use crate::outcome::{QueryError, QueryResult};

/// Interval at which a long sleep checks the term.
const SLEEP_STEP: Duration = Duration::from_secs(5);

/// A node's access to Azure. Its back-offs outlive a term.
pub(crate) struct AzureAccess {
    node: Arc<NodeContext>,
    api: Arc<dyn AzureApi>,
    fence: Arc<Fence>,
    budgets: Mutex<Budgets>,
    /// Signals that Azure has throttled this node.
    throttled: Notify,
}

impl AzureAccess {
    pub(crate) fn new(node: Arc<NodeContext>, api: Arc<dyn AzureApi>, fence: Arc<Fence>) -> Self {
        Self { node, api, fence, budgets: Mutex::default(), throttled: Notify::new() }
    }

    /// Starts the fence's timer as soon as a term begins, and calls `on_elected`. Never returns.
    pub(crate) async fn watch_terms(&self, on_elected: impl Fn(u64)) {
        self.fence.watch(on_elected).await;
    }

    /// Gives a new term its own budgets.
    pub(crate) fn reset_budgets(&self, term_number: u64) {
        self.with_budgets(|budgets, now_ms| {
            *budgets = std::mem::take(budgets).into_term(term_number, now_ms)
        });
    }

    fn with_budgets<T>(&self, access: impl FnOnce(&mut Budgets, u64) -> T) -> T {
        access(&mut self.budgets.lock(), self.node.clock.now_ms())
    }
}

/// The calls of one term. They all fail once that term has ended.
pub struct Azure {
    pub markers: Markers,
    pub dps_failures: DpsFailures,
    warnings: LineLimit,
    node: Arc<NodeContext>,
    access: Arc<AzureAccess>,
    term_number: u64,
}

impl Azure {
    pub(crate) fn new(access: &Arc<AzureAccess>, term_number: u64) -> Self {
        Self {
            markers: Markers::default(),
            dps_failures: DpsFailures::default(),
            warnings: LineLimit::default(),
            node: Arc::clone(&access.node),
            access: Arc::clone(access),
            term_number,
        }
    }

    pub(crate) fn term_number(&self) -> u64 {
        self.term_number
    }

    pub(crate) fn is_current(&self) -> bool {
        self.node.raft.leading_term() == Some(self.term_number)
    }

    /// Sleeps, and fails early if the term ends.
    pub(crate) async fn sleep(&self, mut remaining: Duration) -> QueryResult<()> {
        while self.is_current() {
            if remaining.is_zero() {
                return Ok(());
            }
            let step = remaining.min(SLEEP_STEP);
            self.node.clock.sleep(step).await;
            remaining -= step;
        }
        Err(QueryError::superseded())
    }

    /// Fails unless this leader may start a write now. Azure cannot recognize a deposed leader.
    pub fn write_permit(&self) -> Result<WritePermit, FenceError> {
        self.access.fence.permit(self.term_number)
    }

    /// Returns the time for which a new leader must still wait before it writes.
    pub fn write_delay(&self) -> Option<Duration> {
        self.access.fence.remaining_delay(self.term_number)
    }
}
