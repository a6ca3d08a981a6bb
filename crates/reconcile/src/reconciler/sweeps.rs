//! Starts, schedules and cancels sweeps.

use std::sync::Arc;
use std::time::Duration;

use berth_core::{Hub, HubNo};
use berth_store::machine::Snapshot;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::Reconciler;
use crate::azure::listing::EXPECTED_PAGE_ROWS;
use crate::budget::millis;
use crate::leader::Leader;
use crate::sweep::names::hash;
use crate::sweep::report::{SweepOptions, SweepPlan, SweepReport, SweepSlot, SweepState, SweepTarget};
use crate::sweep::run::run_sweep;

/// Minimum delay before a new leader's first sweep. The previous leader may have just run one.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartSweepError {
    NotLeader,
    Running,
}

impl Reconciler {
    /// Starts a sweep and returns its report. A retry returns the report of the original sweep.
    pub fn start_sweep(&self, options: SweepOptions) -> Result<SweepReport, StartSweepError> {
        let term = self.raft.leading_term().ok_or(StartSweepError::NotLeader)?;
        let mut slot = self.sweep_slot();
        if let Some(last) = &slot.last {
            if options.request_id.is_some() && slot.request_id == options.request_id {
                return Ok(last.clone());
            }
            if last.state == SweepState::Running {
                return Err(StartSweepError::Running);
            }
        }
        (slot.number, slot.term) = (slot.number + 1, term);
        let snapshot = self.directory.newest();
        let report = SweepReport {
            number: slot.number,
            started_ms: self.clock.now_ms(),
            scope: options.scope.and_then(|no| snapshot.topology().scope(no)).map(|scope| scope.name.clone()),
            hub: options.hub.and_then(|no| snapshot.topology().hub(no)).map(|hub| hub.name.clone()),
            pages_expected: self.sweep_plan(&snapshot, &options).iter().map(|plan| plan.pages).sum(),
            ..SweepReport::default()
        };
        self.sweeps.cancelled.send_replace(false);
        slot.request_id = options.request_id;
        slot.last = Some(report.clone());
        slot.options = Some(options);
        drop(slot);
        self.sweeps.requested.notify_one();
        Ok(report)
    }

    /// Cancels the running sweep, unless `number` names another one. It stops before its next Azure call.
    ///
    /// Returns the report of this node's latest sweep.
    pub fn cancel_sweep(&self, number: Option<u64>) -> Result<Option<SweepReport>, StartSweepError> {
        self.raft.leading_term().ok_or(StartSweepError::NotLeader)?;
        let slot = self.sweep_slot();
        let Some(last) = &slot.last else { return Ok(None) };
        if last.state == SweepState::Running && number.is_none_or(|number| number == last.number) {
            self.sweeps.cancelled.send_replace(true);
        }
        Ok(Some(last.clone()))
    }

    /// Returns the report of this node's latest sweep.
    pub fn latest_sweep(&self) -> Option<SweepReport> {
        self.sweep_slot().last.clone()
    }

    /// Runs requested sweeps, and a periodic one if `interval` is set. Never returns.
    pub(crate) fn run_sweeps(self, interval: Option<Duration>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.while_leading(|leader| self.run_term_sweeps(leader, interval)).await;
        })
    }

    async fn run_term_sweeps(&self, leader: Arc<Leader>, interval: Option<Duration>) {
        let first_ms = first_sweep_delay_ms(leader.term.number(), self.directory.node().id);
        let mut due_ms = millis(self.clock.monotonic()) + first_ms;
        loop {
            leader.ids.scan_for_migrations();
            if let Some(interval_ms) = interval.map(millis) {
                let now_ms = millis(self.clock.monotonic());
                if now_ms >= due_ms {
                    due_ms = now_ms.saturating_add(interval_ms);
                    // This fails if an operator has just requested a sweep, which then replaces this one.
                    let _ = self.start_sweep(SweepOptions::default());
                }
            }
            let options = self.sweep_slot().options.take();
            match options {
                Some(options) => {
                    // The sweep has its own task, so that it can finish its report after the term has ended.
                    let plan = self.sweep_plan(&self.directory.newest(), &options);
                    let control = Arc::clone(&self.sweeps);
                    let leader = Arc::clone(&leader);
                    let (sender, finished) = tokio::sync::oneshot::channel::<()>();
                    self.spawn(async move {
                        run_sweep(&leader, &control, plan, options).await;
                        drop(sender);
                    });
                    let _ = finished.await;
                }
                None => timeout(POLL_INTERVAL, self.sweeps.requested.notified()).await.unwrap_or_default(),
            }
        }
    }

    /// Locks the slot, and abandons a request that did not start within its term.
    fn sweep_slot(&self) -> parking_lot::MutexGuard<'_, SweepSlot> {
        let mut slot = self.sweeps.slot.lock();
        if self.raft.leading_term() != Some(slot.term)
            && slot.options.take().is_some()
            && let Some(report) = &mut slot.last
        {
            report.end(SweepState::Interrupted, self.clock.now_ms());
        }
        slot
    }

    /// Returns a sweep's targets, with costs estimated from the directory's device counts.
    ///
    /// Scopes come first, so that registration IDs are known before the hubs are listed.
    pub fn sweep_plan(&self, snapshot: &Snapshot, options: &SweepOptions) -> Vec<SweepPlan> {
        let topology = snapshot.topology();
        let selected_scope = options.scope.and_then(|no| topology.scope(no));
        let pages = |devices: u64| devices / EXPECTED_PAGE_ROWS + 1;
        let scopes = topology.scopes().filter(|scope| {
            let is_selected = options.hub.is_none() && options.scope.is_none_or(|no| no == scope.no);
            is_selected && scope.has_dps()
        });
        let scopes = scopes.map(|scope| {
            let devices = snapshot.scope_devices(scope.no);
            // One more page lists the groups.
            let pages = pages(devices) + 1;
            SweepPlan {
                target: SweepTarget::Scope(scope.no),
                name: scope.name.to_string(),
                devices,
                pages,
                per_minute: self.quotas.scope_rate(scope),
            }
        });
        // An offline hub is down, or is a standby whose copies would all be suspects.
        let is_online = |hub: &Hub| !topology.is_offline(hub);
        let hubs = topology.hubs().filter(|hub| match (options.hub, selected_scope) {
            (Some(no), _) => no == hub.no,
            (None, Some(scope)) => scope.linked_hubs.contains(&hub.no) && is_online(hub),
            (None, None) => options.scope.is_none() && is_online(hub),
        });
        let hubs = hubs.map(|hub| {
            let devices = snapshot.hub_seats(hub.no).devices;
            SweepPlan {
                target: SweepTarget::Hub(hub.no),
                name: hub.name.to_string(),
                devices,
                pages: pages(devices),
                per_minute: self.quotas.query_rate(hub),
            }
        });
        scopes.chain(hubs).collect()
    }
}

/// Returns the delay before a term's first sweep. The jitter keeps clusters that start together from sweeping
/// together.
fn first_sweep_delay_ms(term: u64, node: u64) -> u64 {
    let first_ms = millis(FIRST_SWEEP_DELAY);
    first_ms + hash(term, SweepTarget::Hub(HubNo(0)), &node.to_string()) % first_ms
}
