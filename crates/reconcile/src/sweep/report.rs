//! The options, plan and progress of a sweep.

use std::collections::BTreeMap;

use berth_core::reconcile::DriftClass;
use berth_core::{HubName, HubNo, RequestId, ScopeName, ScopeNo};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::term::sweep_results::SweepTarget;

/// Maximum number of problems in a report.
const PROBLEMS_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SweepState {
    #[default]
    Running,
    Completed,
    /// Some targets could not be compared. The report's problems give the reasons.
    Incomplete,
    /// The node lost leadership. The next leader starts a new sweep.
    Interrupted,
    Cancelled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SweepPhase {
    /// Listing DPS instances and hubs, and verifying suspicious rows.
    #[default]
    Listing,
    /// Scanning the directory for devices that the listings lack.
    Walking,
    /// Verifying older drift entries.
    Rechecking,
    Ended,
}

/// The estimated cost of listing one target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SweepPlan {
    pub(crate) target: SweepTarget,
    /// Name of the scope or hub.
    pub name: String,
    /// Devices that the directory has at the target.
    pub devices: u64,
    /// Expected pages, if Azure has the same number of devices.
    pub pages: u64,
    /// Budget in pages per minute.
    pub per_minute: u64,
}

impl SweepPlan {
    /// True for a hub, false for the DPS instance of a scope.
    pub fn is_hub(&self) -> bool {
        matches!(self.target, SweepTarget::Hub(_))
    }

    /// Estimates the number of listed names. DPS lists both enrollments and registrations, and some devices
    /// are new.
    pub(crate) fn expected_names(&self) -> u64 {
        self.devices * 2 + 1_000
    }

    pub fn duration_ms(&self) -> u64 {
        self.pages.saturating_mul(60_000) / self.per_minute.max(1)
    }

    /// Estimates a whole sweep, which lists its scopes concurrently and then its hubs.
    pub fn total_ms<'a>(plans: impl Iterator<Item = &'a Self> + Clone) -> u64 {
        let longest =
            |is_hub| plans.clone().filter(|plan| plan.is_hub() == is_hub).map(Self::duration_ms).max();
        longest(false).unwrap_or(0) + longest(true).unwrap_or(0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SweepReport {
    /// Sequence number since this node started.
    pub number: u64,
    pub state: SweepState,
    pub phase: SweepPhase,
    /// Unix time.
    pub started_ms: u64,
    pub ended_ms: Option<u64>,
    /// Only this scope's DPS instance and its linked hubs.
    pub scope: Option<ScopeName>,
    /// Only this hub.
    pub hub: Option<HubName>,
    /// Pages read.
    pub pages: u64,
    /// The estimate at the start.
    pub pages_expected: u64,
    /// Rows read.
    pub rows: u64,
    /// Rows that could not be parsed.
    pub malformed_rows: u64,
    /// Directory entries compared with the listings.
    pub walked: u64,
    /// Suspects that wait for verification.
    pub waiting: u64,
    /// Suspects verified.
    pub verified: u64,
    /// Unrepaired drift by class.
    pub found: BTreeMap<DriftClass, u64>,
    /// Mappings changed to match Azure.
    pub repaired: u64,
    /// Repaired mappings that got another hub.
    pub hubs_changed: u64,
    /// Devices added to the directory.
    pub adopted: u64,
    /// Placements released because the device never registered.
    pub released: u64,
    /// Enrollments changed to match the directory.
    pub enforced: u64,
    /// Devices that could not be verified.
    pub unverified: u64,
    /// Listings ignored because a sample contradicted them.
    pub distrusted: u64,
    pub problems: Vec<String>,
    /// Estimated time for the remaining pages. `None` if their number is unknown.
    pub(crate) listing_ms: Option<u64>,
    /// Estimated time for the waiting suspects.
    pub(crate) verifying_ms: u64,
    /// The last time at which no suspect waited, and the number finished since.
    pub(crate) pace: (u64, u64),
}

impl SweepReport {
    /// Returns the estimated remaining time of a running sweep, if it can be known.
    pub fn remaining_ms(&self) -> Option<u64> {
        if self.state != SweepState::Running {
            return None;
        }
        Some(self.listing_ms? + self.verifying_ms)
    }

    pub fn drift_total(&self) -> u64 {
        self.found.values().sum()
    }

    pub(crate) fn metric_label(&self) -> &str {
        match (&self.scope, &self.hub) {
            (Some(scope), _) => scope.as_str(),
            (None, Some(hub)) => hub.as_str(),
            (None, None) => "all",
        }
    }

    pub(crate) fn add_problem(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    pub(crate) fn end(&mut self, state: SweepState, now_ms: u64) {
        (self.state, self.phase, self.ended_ms) = (state, SweepPhase::Ended, Some(now_ms));
        self.waiting = 0;
    }

    pub(crate) fn add_suspects(&mut self, count: u64, now_ms: u64) {
        if self.waiting == 0 {
            self.pace = (now_ms, 0);
        }
        self.waiting += count;
    }

    /// Estimates from the measured pace, because each kind of suspect uses different quotas.
    pub(crate) fn finish_suspect(&mut self, now_ms: u64) {
        (self.waiting, self.pace.1) = (self.waiting.saturating_sub(1), self.pace.1 + 1);
        self.verifying_ms = now_ms.saturating_sub(self.pace.0).saturating_mul(self.waiting) / self.pace.1;
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SweepOptions {
    /// Only this scope's DPS instance and the hubs linked to it.
    pub scope: Option<ScopeNo>,
    /// Only this hub.
    pub hub: Option<HubNo>,
    /// The listings may give imported devices their scope. An unused enrollment misleads them, so only an operator sets this.
    pub infers_scopes: bool,
    /// Lets a retry find the sweep that the first attempt started.
    pub request_id: Option<RequestId>,
}

/// Connects the API with the task that runs sweeps. A node runs at most one sweep at a time.
#[derive(Debug, Default)]
pub struct SweepControl {
    pub slot: Mutex<SweepSlot>,
    pub requested: Notify,
    pub cancelled: watch::Sender<bool>,
}

/// The node's latest sweep.
#[derive(Debug, Default)]
pub struct SweepSlot {
    /// Set until the sweep task picks up the request.
    pub options: Option<SweepOptions>,
    pub last: Option<SweepReport>,
    pub request_id: Option<RequestId>,
    pub number: u64,
    pub term: u64,
}

impl SweepControl {
    pub fn is_cancelled(&self) -> bool {
        *self.cancelled.borrow()
    }

    pub async fn cancelled(&self) {
        let _ = self.cancelled.subscribe().wait_for(|cancelled| *cancelled).await;
    }

    pub fn update_report(&self, change: impl FnOnce(&mut SweepReport)) {
        if let Some(report) = &mut self.slot.lock().last {
            change(report);
        }
    }
}

#[cfg(test)]
mod tests;
