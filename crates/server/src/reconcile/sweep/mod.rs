//! Sweeps compare all devices with Azure by listing every DPS instance and hub. They use only spare budget.
//!
//! A listing is only a hint, because hub queries lag and devices move. The sweep verifies each suspect
//! individually before it records drift or repairs a mapping.

mod compare;
mod left;
mod list;
mod pace;
mod report;
mod run;
mod seen;
mod settle;
mod trust;

use std::time::Duration;

use berth_core::{HubNo, RequestId, ScopeNo};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub(super) use pace::Looked;
pub use report::{SweepPhase, SweepPlan, SweepReport, SweepState};
use seen::SweepTarget;

use super::listing::PAGE_ROWS;
use super::{Inner, Reconciler, millis};
use berth_store::machine::Snapshot;

/// Minimum delay before a new leader's first sweep. The previous leader may have just run one.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
// RENAME SweepOrder=SweepOptions
pub struct SweepOrder {
    /// Only this scope's DPS instance and the hubs linked to it.
    pub scope: Option<ScopeNo>,
    /// Only this hub.
    pub hub: Option<HubNo>,
    /// Lets a retry find the sweep that the first attempt started.
    pub request_id: Option<RequestId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
// RENAME NoSweep=StartSweepError
pub enum NoSweep {
    NotLeader,
    Running,
}

/// The sweep of a node: at most one.
#[derive(Debug, Default)]
pub(super) struct Sweeps {
    slot: Mutex<Slot>,
    ordered: Notify,
    /// Whether the sweep under way was called off.
    cancelled: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Slot {
    /// Taken up by whoever runs sweeps.
    options: Option<SweepOrder>,
    last: Option<SweepReport>,
    request_id: Option<RequestId>,
    number: u64,
}

impl Sweeps {
    fn is_cancelled(&self) -> bool {
        *self.cancelled.borrow()
    }

    async fn cancelled(&self) {
        let _ = self.cancelled.subscribe().wait_for(|cancelled| *cancelled).await;
    }

    fn update_report(&self, change: impl FnOnce(&mut SweepReport)) {
        if let Some(report) = &mut self.slot.lock().last {
            change(report);
        }
    }
}

impl Reconciler {
    /// Starts a sweep and returns its report. A retry returns the report of the original sweep.
    pub fn start_sweep(&self, options: SweepOrder) -> Result<SweepReport, NoSweep> {
        let inner = &self.inner;
        if inner.leading_term().is_none() {
            return Err(NoSweep::NotLeader);
        }
        let mut slot = inner.sweeps.slot.lock();
        if let Some(last) = &slot.last {
            if options.request_id.is_some() && slot.request_id == options.request_id {
                return Ok(last.clone());
            }
            if last.state == SweepState::Running {
                return Err(NoSweep::Running);
            }
        }
        slot.number += 1;
        let snapshot = inner.directory.newest();
        let report = SweepReport {
            number: slot.number,
            began_ms: inner.clock.now_ms(),
            scope: options.scope.and_then(|no| snapshot.topology().scope(no)).map(|scope| scope.name.clone()),
            hub: options.hub.and_then(|no| snapshot.topology().hub(no)).map(|hub| hub.name.clone()),
            pages_expected: inner.plan(&snapshot, &options).iter().map(|plan| plan.pages).sum(),
            ..SweepReport::default()
        };
        inner.sweeps.cancelled.send_replace(false);
        slot.request_id = options.request_id;
        slot.last = Some(report.clone());
        slot.options = Some(options);
        drop(slot);
        inner.sweeps.ordered.notify_one();
        Ok(report)
    }

    /// Cancels the running sweep, unless `number` names another one. It stops before its next Azure call.
    ///
    /// Returns the report of this node's latest sweep.
    pub fn cancel_sweep(&self, number: Option<u64>) -> Result<Option<SweepReport>, NoSweep> {
        let inner = &self.inner;
        if inner.leading_term().is_none() {
            return Err(NoSweep::NotLeader);
        }
        let slot = inner.sweeps.slot.lock();
        let Some(last) = &slot.last else { return Ok(None) };
        if last.state == SweepState::Running && number.is_none_or(|number| number == last.number) {
            inner.sweeps.cancelled.send_replace(true);
        }
        Ok(Some(last.clone()))
    }

    /// Returns the report of this node's latest sweep.
    // RENAME sweep=latest_sweep
    pub fn sweep(&self) -> Option<SweepReport> {
        self.inner.sweeps.slot.lock().last.clone()
    }

    /// Estimates the cost of a sweep from the directory's device counts.
    pub fn sweep_plan(&self, snapshot: &Snapshot, options: &SweepOrder) -> Vec<SweepPlan> {
        self.inner.plan(snapshot, options)
    }

    /// Runs the sweeps that are ordered, and one every so often; never by itself where `every` is none. Does not end.
    pub async fn run_sweeps(self, every: Option<Duration>) {
        let inner = self.inner;
        let mut due: Option<(u64, u64)> = None;
        loop {
            let now_ms = inner.clock.now_ms();
            let Some(term) = inner.leading_term() else {
                due = None;
                inner.sweeps.abandon(now_ms);
                let _ = tokio::time::timeout(POLL_INTERVAL, inner.sweeps.ordered.notified()).await;
                continue;
            };
            inner.scan_for_migrations(term);
            if let Some(every) = every {
                let first_ms = first_sweep_delay_ms(term, inner.directory.node().id);
                let (_, at_ms) = *due.filter(|(of, _)| *of == term).get_or_insert((term, now_ms + first_ms));
                // The clock may have been set back since.
                let at_ms = at_ms.min(now_ms.saturating_add(first_ms.max(millis(every))));
                due = Some((term, at_ms));
                if now_ms >= at_ms {
                    due = Some((term, now_ms.saturating_add(millis(every))));
                    // One that an operator has begun will do.
                    let _ = Self { inner: inner.clone() }.start_sweep(SweepOrder::default());
                }
            }
            let options = inner.sweeps.slot.lock().options.take();
            match options {
                Some(options) => inner.run_sweep(term, options).await,
                None => {
                    let _ = tokio::time::timeout(POLL_INTERVAL, inner.sweeps.ordered.notified()).await;
                }
            }
        }
    }
}

impl Sweeps {
    /// Gives up what was ordered of a node that no longer leads.
    fn abandon(&self, now_ms: u64) {
        let mut slot = self.slot.lock();
        if slot.options.take().is_some()
            && let Some(report) = &mut slot.last
        {
            report.end(SweepState::Interrupted, now_ms);
        }
    }
}

impl Inner {
    /// The places of a sweep, scopes first: what DPS calls a device is known before its hub shows it.
    fn plan(&self, snapshot: &Snapshot, options: &SweepOrder) -> Vec<SweepPlan> {
        let topology = snapshot.topology();
        let selected_scope = options.scope.and_then(|no| topology.scope(no));
        let pages = |devices: u64| devices / u64::from(PAGE_ROWS) + 1;
        let scopes = topology.scopes().filter(|scope| {
            let is_selected = options.hub.is_none() && options.scope.is_none_or(|no| no == scope.no);
            is_selected && !scope.service_host.is_empty()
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
        let hubs = topology.hubs().filter(|hub| match (options.hub, selected_scope) {
            (Some(no), _) => no == hub.no,
            (None, Some(scope)) => scope.linked_hubs.contains(&hub.no),
            (None, None) => options.scope.is_none(),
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
    first_ms + seen::hash(term, SweepTarget::Hub(HubNo(0)), &node.to_string()) % first_ms
}
