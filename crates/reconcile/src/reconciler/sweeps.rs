//! Starts, schedules and cancels sweeps.

use std::sync::Arc;
use std::time::Duration;

use berth_core::HubNo;
use futures_util::future::OptionFuture;
use tokio::time::timeout;

use super::Reconciler;
use crate::leader::Leader;
use crate::node::budget::millis;
use crate::sweep::counts::watch_counts;
use crate::sweep::names::hash;
use crate::sweep::plan::plan_sweep;
use crate::sweep::report::{SweepOptions, SweepReport, SweepSlot, SweepState};
use crate::sweep::run::{Occasion, run_sweep};
use crate::sweep::silent::watch_silent_targets;
use crate::sweep::stranded::watch_emptied_hubs;
use crate::term::sweep_results::SweepTarget;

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
            pages_expected: plan_sweep(&self.quotas, &snapshot, &options).iter().map(|plan| plan.pages).sum(),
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

    /// Runs the sweeps of operators and evacuations, and the periodic and early ones if `interval` is set.
    pub(crate) async fn run_sweeps(self, interval: Option<Duration>) -> ! {
        let run = async |leader: Arc<Leader>| {
            let early = OptionFuture::from(interval.map(|_| watch_counts(&leader)));
            let retries = OptionFuture::from(interval.map(|_| watch_silent_targets(&leader)));
            tokio::join!(
                self.run_term_sweeps(Arc::clone(&leader), interval),
                early,
                retries,
                watch_emptied_hubs(&leader)
            );
        };
        self.while_leading(run).await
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
                    let control = Arc::clone(&self.sweeps);
                    let leader = Arc::clone(&leader);
                    let (sender, finished) = tokio::sync::oneshot::channel::<()>();
                    let sweep = async move {
                        let plan = plan_sweep(&leader.term.quotas, &leader.term.directory.newest(), &options);
                        run_sweep(&leader, &control, plan, Occasion::Requested(options)).await;
                        drop(sender);
                    };
                    let reconciler = self.clone();
                    self.spawn_with_cleanup("sweep", sweep, move || reconciler.end_panicked_sweep());
                    let _ = finished.await;
                }
                None => timeout(POLL_INTERVAL, self.sweeps.requested.notified()).await.unwrap_or_default(),
            }
        }
    }

    /// A report that stayed running would block all later sweeps.
    fn end_panicked_sweep(&self) {
        self.sweeps.update_report(|report| {
            report.problems.push("the sweep panicked; report this bug with the leader's log".to_owned());
            report.end(SweepState::Incomplete, self.clock.now_ms());
        });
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
}

/// Returns the delay before a term's first sweep. The jitter keeps clusters that start together from sweeping
/// together.
fn first_sweep_delay_ms(term: u64, node: u64) -> u64 {
    let first_ms = millis(FIRST_SWEEP_DELAY);
    first_ms + hash(term, SweepTarget::Hub(HubNo(0)), &node.to_string()) % first_ms
}
