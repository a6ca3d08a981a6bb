//! Runs one sweep: lists the targets, then scans the directory for devices that the listings lack.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use berth_core::reconcile::Drift;
use berth_core::{DeviceId, HubName, Revision, ScopeNo};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;

use super::awaited::Awaited;
use super::compare::{Suspect, compare_unlisted};
use super::forecast::Forecast;
use super::names::{HASHES_MAX, ListedNames, hash};
use super::plan::plan_sweep;
use super::report::{SweepControl, SweepOptions, SweepPhase, SweepPlan, SweepReport, SweepState};
use super::stragglers::Stragglers;
use super::unknown::UnknownEnrollments;
use crate::enrollments::Enrollments;
use crate::ids::RegistrationIds;
use crate::leader::Leader;
use crate::node::directory::STEP_DEVICES;
use crate::term::Term;
use crate::term::sweep_results::{Gaps, SweepTarget};
use crate::verify::Verifier;

/// Maximum concurrent listings. Each target has its own budget.
const TARGETS_MAX: usize = 16;
/// Maximum size of the set of verified devices. Beyond it, some devices are verified twice.
const VERIFIED_MAX: usize = 1_000_000;

/// The reason for a sweep.
pub(crate) enum Occasion {
    /// An operator or the daily schedule has asked for it. The API shows only such a sweep.
    Requested(SweepOptions),
    /// A hub's count of devices has changed.
    Count,
    /// An earlier sweep has given up these targets.
    Retry,
    /// Moves are emptying these hubs.
    Emptying { hubs: Vec<HubName>, is_evacuation: bool },
}

pub(super) struct SweepRun {
    pub(super) term: Arc<Term>,
    pub(super) ids: RegistrationIds,
    pub(super) verifier: Verifier,
    pub(super) enrollments: Enrollments,
    pub(super) control: Arc<SweepControl>,
    pub(super) seed: u64,
    pub(super) started_ms: u64,
    pub(super) start_revision: Revision,
    pub(super) occasion: Occasion,
    pub(super) stragglers: Mutex<Stragglers>,
    /// The length of each listing.
    pub(super) listed_rows: Mutex<BTreeMap<SweepTarget, usize>>,
    /// The names in the listings that are being compared with the directory.
    pub(super) listed: Mutex<Option<Arc<ListedNames>>>,
    pub(super) gaps: Mutex<Gaps>,
    /// Hashes in memory, over all current listings.
    hash_count: AtomicUsize,
    verified: Mutex<HashSet<u64>>,
    /// The absent devices whose second reading is still to come.
    pub(super) awaited: Mutex<Awaited>,
    forecast: Mutex<Forecast>,
    pub(super) unknown: Mutex<UnknownEnrollments>,
    /// The enrollments of imported devices that wait for their scope.
    pub(super) unscoped: Mutex<UnknownEnrollments>,
    /// The targets whose listings have ended, and have no known gap.
    pub(super) complete: Mutex<BTreeSet<SweepTarget>>,
    /// The targets that have answered a page of any listing.
    pub(super) answered: Mutex<BTreeSet<SweepTarget>>,
    /// The names of the targets whose listings were given up because of an outage.
    pub(super) silent: Mutex<BTreeSet<String>>,
}

/// Runs a sweep and finishes its report.
pub(crate) async fn run_sweep(
    leader: &Leader,
    control: &Arc<SweepControl>,
    plan: Vec<SweepPlan>,
    occasion: Occasion,
) {
    let snapshot = leader.term.directory.newest();
    let started_ms = leader.term.clock.now_ms();

    let is_requested = matches!(occasion, Occasion::Requested(_));
    let is_whole = matches!(occasion, Occasion::Requested(SweepOptions { scope: None, hub: None, .. }));
    let run = SweepRun {
        term: Arc::clone(&leader.term),
        ids: leader.ids.clone(),
        verifier: leader.verifier.clone(),
        enrollments: leader.enrollments.clone(),
        control: Arc::clone(control),
        seed: hash(started_ms, SweepTarget::Scope(ScopeNo(0)), "seed"),
        started_ms,
        start_revision: snapshot.revision(),
        occasion,
        stragglers: Mutex::default(),
        listed_rows: Mutex::default(),
        listed: Mutex::default(),
        gaps: Mutex::default(),
        hash_count: AtomicUsize::new(0),
        verified: Mutex::default(),
        awaited: Mutex::default(),
        forecast: Mutex::new(Forecast::new(&plan)),
        unknown: Mutex::default(),
        unscoped: Mutex::default(),
        complete: Mutex::default(),
        answered: Mutex::default(),
        silent: Mutex::default(),
    };
    // Put the first estimate into the report.
    run.update_forecast(|_| ());
    let has_restored_members =
        is_requested && snapshot.meta().azure_hold.is_some() && snapshot.migrations().open().next().is_some();
    let restored = if has_restored_members { plan.clone() } else { Vec::new() };
    let targets = Vec::from_iter(plan.iter().map(|plan| plan.target));
    let lists_all = plan == plan_sweep(&leader.term.quotas, &snapshot, &SweepOptions::default());
    drop(snapshot);
    tracing::info!(places = plan.len(), early = !is_requested, "sweep started");
    let result = match run.sweep_targets(plan).await {
        Ok(()) => run.update_restored_members(&restored).await,
        result => result,
    };
    let result = match result {
        Ok(()) if is_whole => run.recheck().await,
        result => result,
    };
    let result = match result {
        Ok(()) => run.finish_awaited().await,
        result => result,
    };
    if result.is_ok() {
        run.store_baselines().await;
        leader.term.sweep_results.lock().gaps.update(run.gaps.into_inner(), &targets, is_whole || lists_all);
    }
    // A sweep that ends early can have millions of enrollments to free.
    let enrollments = [run.unknown, run.unscoped];
    berth_host::spawn_blocking(move || drop(enrollments));
    let now_ms = leader.term.clock.now_ms();
    control.update_report(|report| {
        let state = match result {
            Err(_) if control.is_cancelled() => SweepState::Cancelled,
            Err(_) => SweepState::Interrupted,
            Ok(()) if report.problems.is_empty() => SweepState::Completed,
            Ok(()) => SweepState::Incomplete,
        };
        report.end(state, now_ms);
        if state == SweepState::Completed && is_requested {
            leader.term.metrics.record_sweep(report.metric_label(), now_ms);
        }
        tracing::info!(
            ?state,
            pages = report.pages,
            verified = report.verified,
            found = report.drift_total(),
            repaired = report.repaired,
            hubs_changed = report.hubs_changed,
            adopted = report.adopted,
            "sweep ended"
        );
    });
}

/// Runs a sweep beside the one that the API shows, and returns its report.
pub(super) async fn run_early_sweep(
    leader: &Leader,
    targets: &BTreeSet<SweepTarget>,
    occasion: Occasion,
) -> SweepReport {
    let mut plan = plan_sweep(&leader.term.quotas, &leader.term.directory.newest(), &SweepOptions::default());
    plan.retain(|plan| targets.contains(&plan.target));
    let control = Arc::<SweepControl>::default();
    control.slot.lock().last = Some(SweepReport::default());
    Box::pin(run_sweep(leader, &control, plan, occasion)).await;
    control.slot.lock().last.take().unwrap_or_default()
}

impl SweepRun {
    pub(super) fn update_report(&self, change: impl FnOnce(&mut SweepReport)) {
        self.control.update_report(change);
    }

    /// Sweeps all scopes and then all hubs, in groups that fit in memory.
    async fn sweep_targets(&self, plan: Vec<SweepPlan>) -> Result<(), SweepError> {
        let (hubs, scopes): (Vec<_>, Vec<_>) = plan.into_iter().partition(SweepPlan::is_hub);
        for mut waiting in [scopes, hubs] {
            waiting.reverse();
            while !waiting.is_empty() {
                let mut group = Vec::new();
                let mut capacity = HASHES_MAX as u64;
                while group.len() < TARGETS_MAX
                    && let Some(next) =
                        waiting.pop_if(|next| group.is_empty() || next.expected_names() <= capacity)
                {
                    capacity = capacity.saturating_sub(next.expected_names());
                    group.push(next);
                }
                self.sweep_group(group).await?;
            }
        }
        let stragglers = std::mem::take(&mut *self.stragglers.lock());
        self.verify_suspects(stragglers.into_suspects()).await?;
        self.add_unknown().await?;
        self.add_scopes().await
    }

    /// Lists a group concurrently. A target that exceeds the memory limit is listed again on its own.
    async fn sweep_group(&self, plans: Vec<SweepPlan>) -> Result<(), SweepError> {
        self.update_report(|report| report.phase = SweepPhase::Listing);
        self.hash_count.store(0, Ordering::Relaxed);
        // Rows that change after this revision are newer than the listings.
        let start_revision = self.term.directory.newest().revision();
        let mut listing = FuturesUnordered::new();
        for plan in &plans {
            listing.push(async move { (plan, self.list(plan.target).await) });
        }
        let (mut listings, mut oversized) = (Vec::new(), Vec::new());
        while let Some((plan, result)) = listing.next().await {
            match result {
                Ok(hashes) => listings.push((plan.target, hashes)),
                Err(SweepError::MemoryLimit) if plans.len() > 1 => oversized.push(plan),
                Err(SweepError::MemoryLimit) => {
                    self.skip_target(plan, "its listing exceeds Azure's device limit")
                }
                Err(SweepError::Skipped(problem)) => self.skip_target(plan, &problem),
                Err(SweepError::Aborted) => return Err(SweepError::Aborted),
            }
        }
        drop(listing);
        self.verify_unlisted(&plans, ListedNames::new(self.seed, listings), start_revision).await?;
        for plan in oversized {
            self.hash_count.store(0, Ordering::Relaxed);
            match self.list(plan.target).await {
                Ok(hashes) => {
                    self.verify_unlisted(
                        &plans,
                        ListedNames::new(self.seed, [(plan.target, hashes)]),
                        start_revision,
                    )
                    .await?
                }
                Err(SweepError::MemoryLimit) => {
                    self.skip_target(plan, "its listing exceeds Azure's device limit")
                }
                Err(SweepError::Skipped(problem)) => self.skip_target(plan, &problem),
                Err(SweepError::Aborted) => return Err(SweepError::Aborted),
            }
        }
        Ok(())
    }

    /// Scans the directory and verifies devices that the listings lack.
    ///
    /// Each step uses the newest snapshot. No row is skipped, because a page split moves rows only to later
    /// pages.
    async fn verify_unlisted(
        &self,
        plans: &[SweepPlan],
        listed: ListedNames,
        start_revision: Revision,
    ) -> Result<(), SweepError> {
        if listed.is_empty() {
            return Ok(());
        }
        self.update_report(|report| (report.phase, report.walked) = (SweepPhase::Walking, 0));
        let mut listed = Arc::new(self.drop_untrusted(plans, listed, start_revision).await?);
        *self.listed.lock() = Some(Arc::clone(&listed));
        self.settle_stragglers(&listed);
        let mut page = 0;
        loop {
            let snapshot = self.term.directory.newest();
            let mut suspects = Vec::new();
            let mut scanned = 0;
            let now_ms = self.term.clock.now_ms();
            let (end, mut problems) = (snapshot.device_pages(), Vec::new());
            let step = berth_edge::scan_pool::run(move || {
                while page < end && scanned < STEP_DEVICES {
                    let visited = snapshot.devices_in_page(page, |device, mapping| {
                        scanned += 1;
                        if mapping.revision <= start_revision
                            && let Ok(device) = DeviceId::parse(device)
                        {
                            suspects.extend(compare_unlisted(&listed, &device, &mapping, now_ms));
                        }
                    });
                    if let Err(SweepError::Skipped(problem)) = visited.map_err(damaged) {
                        problems.push(problem);
                    }
                    page += 1;
                }
                (listed, page, suspects, scanned, problems)
            });
            (listed, page, suspects, scanned, problems) = step.await.map_err(damaged)?;
            self.update_report(|report| problems.into_iter().for_each(|problem| report.add_problem(problem)));
            self.update_report(|report| report.walked += scanned as u64);
            self.verify_suspects(suspects).await?;
            if page >= end {
                *self.listed.lock() = None;
                return Ok(());
            }
            self.ensure_running()?;
        }
    }

    pub(super) fn skip_target(&self, plan: &SweepPlan, problem: &str) {
        self.gaps.lock().skipped.insert(plan.target, problem.to_owned());
        let kind = if plan.is_hub() { "hub" } else { "scope" };
        let problem = format!("{kind} `{}` could not be compared: {problem}", plan.name);
        tracing::warn!(%problem, "sweep skipped a target");
        self.update_report(|report| report.add_problem(problem));
        self.complete.lock().remove(&plan.target);
        self.listed_rows.lock().remove(&plan.target);
    }

    pub(super) fn is_complete(&self, target: SweepTarget) -> bool {
        self.complete.lock().contains(&target)
    }

    /// Counts `more` hashes against the memory limit.
    pub(super) fn reserve_hashes(&self, more: usize) -> Result<(), SweepError> {
        let hash_count = self.hash_count.fetch_add(more, Ordering::Relaxed) + more;
        if hash_count > HASHES_MAX { Err(SweepError::MemoryLimit) } else { Ok(()) }
    }

    /// Changes the forecast, and the time left in the report.
    pub(super) fn update_forecast(&self, change: impl FnOnce(&mut Forecast)) {
        let unknown = self.unknown.lock().count();
        let mut forecast = self.forecast.lock();
        change(&mut forecast);
        self.update_report(|report| report.listing_ms = forecast.remaining_ms(report.adopted + unknown));
    }

    /// Returns true the first time that this sweep encounters the device.
    pub(super) fn is_first_visit(&self, suspect: &Suspect) -> bool {
        self.is_new(suspect.device().as_str())
    }

    /// Returns true the first time that this sweep finds this drift. Several listings can lead to the same entry.
    pub(super) fn is_first_finding(&self, device: &DeviceId, drift: &Drift) -> bool {
        // No device ID has a space.
        self.is_new(&format!("{device} {drift:?}"))
    }

    fn is_new(&self, key: &str) -> bool {
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(hash(self.seed, SweepTarget::Scope(ScopeNo(0)), key))
    }
}

/// The reason why part of a sweep ended early.
#[derive(Debug)]
pub(super) enum SweepError {
    /// The term ended or the sweep was cancelled.
    Aborted,
    /// This part cannot be compared, for the given reason.
    Skipped(String),
    /// The concurrent listings exceed the memory limit. This one may fit on its own.
    MemoryLimit,
}

pub(super) fn damaged(damage: impl std::fmt::Display) -> SweepError {
    SweepError::Skipped(format!("a row of the directory cannot be read: {damage}"))
}
