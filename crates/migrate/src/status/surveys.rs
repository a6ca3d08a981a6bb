//! Keeps the findings of a migration's own surveys, and schedules the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_core::risk::RiskKinds;
use berth_core::{Backoff, DeviceId, HubNo, MigrationNo};

/// The time limit of a survey. It covers the pages of a small hub.
pub const SURVEY_TIME_MAX: Duration = Duration::from_mins(10);
/// The delays while a survey fails or has a finding. DPS bills each repeat, and a small hub allows few queries.
const REPEAT_DELAYS: Backoff = Backoff::new(Duration::from_secs(10), REPEAT_DELAY_MAX);
const REPEAT_DELAY_MAX: Duration = Duration::from_mins(2);
/// One lasting finding withholds a command, so reading more members again would not show it sooner.
const RECHECKED_MAX: usize = 10;

/// A risk of one device.
pub struct Finding {
    /// The hub whose rows have shown it. `None` for a sampled member.
    pub hub: Option<HubNo>,
    pub kinds: RiskKinds,
    pub modules: BTreeSet<String>,
}

pub struct SurveyOrder {
    pub no: MigrationNo,
    pub is_rollback: bool,
    pub guarded: RiskKinds,
    /// The members to read again. `None` asks for a new sample.
    pub rechecked: Option<BTreeSet<DeviceId>>,
}

pub struct SurveyResult {
    pub findings: Vec<(DeviceId, Finding)>,
    /// Earlier findings stay for these members and hubs. An outage would otherwise release a command.
    pub unread_members: BTreeSet<DeviceId>,
    pub unread_hubs: BTreeSet<HubNo>,
    /// The hubs have answered for each sampled member.
    pub has_sample: bool,
    /// Says what a later survey may be able to read.
    pub failure: Option<String>,
    pub took: Duration,
}

#[derive(Clone, Default, PartialEq, Eq)]
pub enum Progress {
    #[default]
    Pending,
    Failed(String),
    /// One survey has read everything. A later failure does not take the command away again.
    Complete,
}

/// The surveys of one migration in one direction.
pub struct Surveys {
    pub is_rollback: bool,
    guarded: RiskKinds,
    pub progress: Progress,
    pub findings: BTreeMap<DeviceId, Finding>,
    has_sample: bool,
    /// Monotonic time.
    due: Duration,
    delays: Backoff,
}

impl Surveys {
    pub fn new(is_rollback: bool, guarded: RiskKinds) -> Self {
        Self {
            is_rollback,
            guarded,
            progress: Progress::Pending,
            findings: BTreeMap::new(),
            has_sample: false,
            due: Duration::ZERO,
            delays: REPEAT_DELAYS,
        }
    }

    /// Starts over after an operator has accepted a kind. A survey stops reading a hub's rows at the first loss.
    pub fn set_guarded(&mut self, guarded: RiskKinds) {
        if guarded != self.guarded {
            let findings = std::mem::take(&mut self.findings);
            *self = Self { findings, has_sample: self.has_sample, ..Self::new(self.is_rollback, guarded) };
        }
    }

    /// Returns the next survey, if it is due.
    pub fn order(&mut self, no: MigrationNo, now: Duration) -> Option<SurveyOrder> {
        if now < self.due {
            return None;
        }
        self.due = now + SURVEY_TIME_MAX + REPEAT_DELAY_MAX;
        let sampled = self.withholding().filter(|(_, finding)| finding.hub.is_none());
        let rechecked = sampled.take(RECHECKED_MAX).map(|(device, _)| device.clone()).collect();
        let needs_sample = !self.has_sample && self.progress != Progress::Complete;
        let Self { is_rollback, guarded, .. } = *self;
        Some(SurveyOrder { no, is_rollback, guarded, rechecked: (!needs_sample).then_some(rechecked) })
    }

    /// Ignores the result of an order from before a rollback or a consent.
    pub fn add(&mut self, order: &SurveyOrder, result: Option<SurveyResult>, now: Duration) {
        if (order.is_rollback, order.guarded) != (self.is_rollback, self.guarded) {
            return;
        }
        self.due = now + self.delays.next_delay();
        let Some(result) = result else { return };
        self.findings.retain(|device, finding| match finding.hub {
            Some(hub) => result.unread_hubs.contains(&hub),
            None if result.unread_members.contains(device) => true,
            None => order.rechecked.as_ref().is_some_and(|rechecked| !rechecked.contains(device)),
        });
        for (device, finding) in result.findings.into_iter().filter(|(_, finding)| !finding.kinds.is_empty())
        {
            let known =
                self.findings.entry(device).or_insert(Finding { modules: BTreeSet::new(), ..finding });
            known.kinds |= finding.kinds;
            known.modules.extend(finding.modules);
        }
        self.has_sample |= order.rechecked.is_none() && result.has_sample;
        if self.progress != Progress::Complete {
            self.progress = result.failure.map_or(Progress::Complete, Progress::Failed);
        }
        if self.progress == Progress::Complete && self.withholding().next().is_none() {
            self.due = now + REPEAT_DELAY_MAX;
        }
        // The pages of a large hub must leave most of its queries to other work.
        self.due = self.due.max(now + 2 * result.took);
    }

    /// Drops the sample's finding for a member that the worker has checked since.
    pub fn forget_sampled(&mut self, device: &DeviceId) {
        if self.findings.get(device).is_some_and(|finding| finding.hub.is_none()) {
            self.findings.remove(device);
        }
    }

    fn withholding(&self) -> impl Iterator<Item = (&DeviceId, &Finding)> {
        self.findings.iter().filter(|(_, finding)| !(finding.kinds & self.guarded).is_empty())
    }
}
