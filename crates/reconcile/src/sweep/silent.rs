//! Lists the targets again that a sweep has given up, so that a short outage does not skip them for a whole interval.

use std::time::Duration;

use super::plan::plan_sweep;
use super::report::SweepOptions;
use super::run::{Occasion, run_early_sweep};
use crate::leader::Leader;
use crate::term::sweep_results::SweepTarget;

const RETRY_INTERVAL: Duration = Duration::from_mins(10);

pub(crate) async fn watch_silent_targets(leader: &Leader) -> ! {
    loop {
        leader.term.clock.idle(RETRY_INTERVAL).await;
        let targets = std::mem::take(&mut leader.term.sweep_results.lock().gaps.silent);
        if targets.is_empty() {
            continue;
        }
        run_early_sweep(leader, &targets, Occasion::Retry).await;

        // The suspects of any hub can have needed a scope that is now back.
        let still_silent = leader.term.sweep_results.lock().gaps.silent.clone();
        if targets.difference(&still_silent).any(|target| matches!(target, SweepTarget::Scope(_))) {
            let plan =
                plan_sweep(&leader.term.quotas, &leader.term.directory.newest(), &SweepOptions::default());
            run_early_sweep(leader, &plan.iter().map(|plan| plan.target).collect(), Occasion::Retry).await;
        }
    }
}
