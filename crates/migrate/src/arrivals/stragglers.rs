//! Checks the devices that no open migration looks after, and that Azure has not confirmed.
//!
//! A former member gets one check for each epoch, which lists any drift of its enrollment. Stragglers, and devices that
//! the drift list has on another hub, also get turns until they arrive. `uninstructed` finds most arrivals sooner.

mod list;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::fence::WRITE_TIMEOUT;
use berth_core::reconcile::{DPS_LAG_MS, VerifyTrigger, judge_removed_member};
use berth_core::{Backoff, DeviceId, Epoch, EvidenceSource, HubNo, Mapping, MemberEvent, ScopeNo};
use berth_reconcile::{
    DPS_OPERATIONS, DriftAspect, FailureCause, Leader, Priority, Proof, QueryResult, Term, Verifier,
    dps_address,
};

pub use self::list::devices_elsewhere;
use self::list::{Need, Straggler, StragglerList};
use crate::arrivals::uninstructed::UninstructedArrivals;
use crate::polls::{grant_polls, poll_interval};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// A write that began before a device left its migration has ended after this time, and DPS shows it. An earlier read
/// could show the old enrollment, which agrees with the mapping, and no later check would list the drift.
const FIRST_CHECK_DELAY: Duration = WRITE_TIMEOUT.saturating_add(Duration::from_millis(DPS_LAG_MS));
/// Delays between the turns of one device. Some devices never register again.
const TURN_DELAYS: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_hours(1));
/// If `uninstructed` would find its arrival, a straggler rests for this fraction of the time since its migration has ended.
const REST_DIVISOR: u32 = 8;
const REST_MAX: Duration = Duration::from_hours(24);
/// Checks per round. The next round also has the devices that have left a migration meanwhile.
const ROUND_CHECKS_MAX: usize = 200;

#[derive(Clone, Copy)]
struct Schedule {
    /// The monotonic time of the next check.
    due: Duration,
    delays: Backoff,
    /// `None` for a removed device. A new epoch starts a new schedule.
    epoch: Option<Epoch>,
    is_first: bool,
    /// False for the check of a device that has just left its migration.
    needs_turn: bool,
    is_enrollment_checked: bool,
    /// The last check has listed drift. If that entry ends, the device has probably arrived.
    is_listed: bool,
}

pub struct StragglerChecks {
    term: Arc<Term>,
    verifier: Verifier,
    uninstructed: Arc<UninstructedArrivals>,
    list: StragglerList,
    schedules: HashMap<Straggler, Schedule>,
    /// The Unix time in milliseconds at which this leader began its checks.
    started_ms: u64,
    /// For each scope, the monotonic time of the last turn that an inherited straggler has got.
    inherited_until: BTreeMap<ScopeNo, Duration>,
}

impl StragglerChecks {
    pub fn new(leader: &Leader, uninstructed: Arc<UninstructedArrivals>) -> Self {
        Self {
            term: Arc::clone(&leader.term),
            verifier: leader.verifier.clone(),
            uninstructed,
            list: StragglerList::default(),
            schedules: HashMap::new(),
            started_ms: leader.term.clock.now_ms(),
            inherited_until: BTreeMap::new(),
        }
    }

    pub async fn run(mut self) -> ! {
        loop {
            self.term.clock.idle(ROUND_INTERVAL).await;
            let mut checks = 0;
            let mut failed_scopes = Vec::<Option<ScopeNo>>::new();
            for (straggler, mapping, need, mut schedule) in self.due_checks().await {
                let scope = mapping.as_ref().and_then(|mapping| mapping.scope);
                if checks == ROUND_CHECKS_MAX || failed_scopes.contains(&scope) {
                    continue;
                }
                if schedule.needs_turn && scope.is_some_and(|scope| grant_polls(&self.term, scope, 1).0 == 0)
                {
                    continue;
                }
                checks += 1;
                // A write that DPS has not acknowledged can land after this read, so the next turn repeats the read.
                let hub = mapping.as_ref().and_then(|mapping| mapping.hub);
                let may_change =
                    hub.is_some_and(|hub| self.term.cache.has_unconfirmed_write(&straggler.device, hub));
                match self.check(&straggler, mapping.as_ref(), need, &schedule).await {
                    Err(error)
                        if !matches!(
                            error.cause,
                            FailureCause::Permanent | FailureCause::InvalidResponse
                        ) =>
                    {
                        failed_scopes.push(scope)
                    }
                    _ => schedule.is_enrollment_checked |= !may_change,
                }
                schedule.is_first = false;
                schedule.needs_turn = true;
                schedule.is_listed = self.is_listed(&straggler.device);
                let mut delay = schedule.delays.next_delay();
                // A switched straggler without drift may be arriving, after the look that has found its sign.
                if !failed_scopes.contains(&scope) && (need != Need::Confirmation || schedule.is_listed) {
                    delay = delay.max(self.rest(&straggler).unwrap_or_default());
                }
                schedule.due = self.term.clock.monotonic() + delay;
                self.schedules.insert(straggler, schedule);
            }
        }
    }

    /// Returns `None` if only a turn can find the device.
    fn rest(&self, straggler: &Straggler) -> Option<Duration> {
        let (no, _) = straggler.left.filter(|(no, _)| self.uninstructed.sees_arrivals(*no))?;
        let ended = self.term.directory.newest().migrations().get(no)?.ended_at()?;
        let age = Duration::from_millis(self.term.clock.now_ms().saturating_sub(ended.0));
        Some((age / REST_DIVISOR).min(REST_MAX))
    }

    /// Gives the next free turn to a device whose migration ended under an earlier leader.
    ///
    /// An old cluster has thousands. If all were due at once, they would delay the open migrations and newer stragglers.
    fn inherit(
        &mut self,
        straggler: &Straggler,
        mapping: Option<&Mapping>,
        new: Schedule,
    ) -> Option<Schedule> {
        let snapshot = self.term.directory.newest();
        snapshot.migrations().get(straggler.left?.0)?.ended_at().filter(|at| at.0 < self.started_ms)?;
        let scope = snapshot.topology().scope(mapping?.scope?)?;
        let until = self.inherited_until.entry(scope.no).or_default();
        *until = new.due.max(*until + poll_interval(&self.term, scope));
        Some(Schedule { due: *until, needs_turn: true, ..new })
    }

    /// Updates the schedules, and returns those that are due. The longest wait comes first.
    async fn due_checks(&mut self) -> Vec<(Straggler, Option<Mapping>, Need, Schedule)> {
        let now = self.term.clock.monotonic();
        let mut previous = std::mem::take(&mut self.schedules);
        let arrived = std::mem::take(&mut *self.uninstructed.arrived.lock());
        let mut due = Vec::new();
        for (straggler, mapping, need) in self.list.current(&self.term).await {
            // Another migration is responsible for the device now.
            if need == Need::OneCheck && mapping.as_ref().is_some_and(|mapping| mapping.member.is_some()) {
                continue;
            }
            let epoch = mapping.as_ref().map(|mapping| mapping.epoch);
            let is_first = straggler.left.is_some();
            let delay = if is_first { FIRST_CHECK_DELAY } else { TURN_DELAYS.delay(0) };
            let new = Schedule {
                due: now + delay,
                delays: TURN_DELAYS,
                epoch,
                is_first,
                needs_turn: !is_first,
                is_enrollment_checked: !is_first,
                is_listed: false,
            };
            let mut schedule = match previous.remove(&straggler) {
                Some(schedule) if schedule.epoch == epoch => schedule,
                Some(_) => new,
                None => self.inherit(&straggler, mapping.as_ref(), new).unwrap_or(new),
            };
            // Under a new leader, the device may have no drift yet that its arrival could end.
            if need == Need::Confirmation && arrived.contains(&straggler.device) {
                (schedule.due, schedule.needs_turn) = (now, false);
            }
            let is_done = need == Need::OneCheck && schedule.is_enrollment_checked;
            let has_sign = schedule.is_listed && !self.is_listed(&straggler.device);
            if !is_done && (schedule.due <= now || has_sign) {
                due.push((straggler.clone(), mapping, need, schedule));
            }
            self.schedules.insert(straggler, schedule);
        }
        due.sort_by_key(|(.., schedule)| schedule.due);
        due
    }

    async fn check(
        &self,
        straggler: &Straggler,
        mapping: Option<&Mapping>,
        need: Need,
        schedule: &Schedule,
    ) -> QueryResult<()> {
        let device = &straggler.device;
        let is_found = match (mapping, straggler.left) {
            (Some(mapping), _) => self.check_mapped(device, mapping, need, schedule).await?,
            (None, Some((_, target))) => self.check_removed(device, target).await.map(|()| true)?,
            (None, None) => false,
        };
        if let Some((no, _)) = straggler.left
            && is_found
            && need == Need::Confirmation
        {
            let epoch = schedule.epoch.unwrap_or(Epoch(0));
            self.verifier.record_move(no, (device, epoch), MemberEvent::Settled, EvidenceSource::Dps).await?;
        }
        Ok(())
    }

    /// Returns true if Azure shows the device at its mapped hub, or can never do so.
    async fn check_mapped(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        need: Need,
        schedule: &Schedule,
    ) -> QueryResult<bool> {
        let scope =
            dps_address(&self.term.directory.newest(), device, mapping).map(|(scope, _)| scope.clone());
        let Ok(scope) = scope else {
            if need == Need::Arrival {
                self.verifier.verify_without_dps(VerifyTrigger::Background, device, mapping).await?;
            }
            return Ok(true);
        };
        if !schedule.is_enrollment_checked {
            let verification =
                self.verifier.check_enrolled_hub(device, mapping.epoch, Priority::SparePair).await?;
            if verification.is_some() && need != Need::Confirmation {
                return Ok(false);
            }
        }
        self.term.azure.dps_gate(&scope).wait_for_spare(DPS_OPERATIONS).await?;
        // DPS alone shows an arrival, and a registry has a tenth of its budget.
        let trigger = if need == Need::Arrival && schedule.is_first {
            VerifyTrigger::Poll
        } else {
            VerifyTrigger::Background
        };
        let proof = match self.verifier.verify_now(trigger, device, mapping.epoch).await.into_result() {
            // The hub is read only if DPS agrees with the mapping.
            Err(error) if error.cause.is_closed_hub() => return Ok(true),
            verification => verification?.proof,
        };
        // If a migration chose the hub, the identity may be a copy that the device has never used.
        let is_in_use = proof == Proof::Registry && mapping.evidence.source != EvidenceSource::Operator;
        Ok(proof == Proof::Full || is_in_use || mapping.is_retired())
    }

    /// The directory no longer has the scope and the registration ID, so this tries the device ID in each linked scope.
    async fn check_removed(&self, device: &DeviceId, target: HubNo) -> QueryResult<()> {
        let topology = std::sync::Arc::clone(&self.term.directory.newest().meta().topology);
        let (Some(id), Some(hub)) = (device.as_registration(), topology.hub(target)) else { return Ok(()) };
        self.term.drifts.clear(device, DriftAspect::EnrolledHub);
        for scope in topology.scopes().filter(|scope| scope.has_dps() && scope.linked_hubs.contains(&target))
        {
            let record = self.term.azure.enrollment(scope, &id, Priority::Spare).await?;
            let record = record.filter(|record| record.belongs_to(device));
            if let Some(drift) =
                record.and_then(|record| judge_removed_member(&hub.name, &record.policy, &record.state))
            {
                self.term.drifts.record(device, DriftAspect::EnrolledHub, &drift, Some(scope.no));
            }
        }
        Ok(())
    }

    fn is_listed(&self, device: &DeviceId) -> bool {
        self.term.drifts.recorded(device, DriftAspect::Main).is_some()
    }
}
