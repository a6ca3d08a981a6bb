//! Runs the member state machine for a batch of members of one scope.
//!
//! This module makes no decisions about a member. It performs the state machine's requests and actions, and combines
//! enrollment writes and directory updates to save calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::{
    CachedEnrollment, CheckAction, CheckFailure, CheckObservation, CheckRequest, GROUP_ELSEWHERE, KnownHubs,
    LeaderKnowledge, MemberCheck,
};
use berth_core::reconcile::{DPS_LAG_MS, ObservedRegistration};
use berth_core::risk::RiskKinds;
use berth_core::{
    DeviceId, Epoch, EvidenceSource, HubNo, MemberEvent, MemberUpdate, MigrationAction, Outcome,
};
use berth_reconcile::{BULK_WRITE_MAX, EnrollmentUpdate, MemberReading, QueryError, QueryResult};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered};

use super::Context;
use super::blocked::BlockedMembers;
use crate::members::{ACTOR, ActiveMigration, PendingMember, propose};
use crate::nudge::NudgeNeed;
use crate::nudge::schedule::NudgeRequest;

const CONCURRENT_CHECKS_MAX: usize = 16;
const CONCURRENT_WRITES_MAX: usize = 4;
/// Interval at which queued events are committed. On a small budget, a batch can take half a minute.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(500);

type QueuedEvents = BTreeMap<MemberEvent, Vec<(DeviceId, Epoch)>>;

/// The actions of a batch that affect scheduling.
#[derive(Default)]
pub struct BatchSummary {
    pub has_progress: bool,
    pub started: usize,
    pub deferred: usize,
    /// The shortest retry delay of a deferred member.
    pub retry_after: Option<Duration>,
    pub suspends_scope: bool,
    pub checked: Vec<CheckedMember>,
}

/// The end of one check.
pub struct CheckedMember {
    /// The member counts as instructed if the check has started its move.
    pub member: PendingMember,
    pub waits: bool,
    /// The check has redirected the device, or sent its first nudge.
    pub may_move_soon: bool,
    /// `None` if the device must not be nudged. Otherwise true if DPS would send it to its destination.
    pub nudge_is_directed: Option<bool>,
    /// The risks for which the member is held, with the time since its first hold.
    pub held: Option<(RiskKinds, Duration)>,
}

/// A check in progress.
struct MemberJob {
    member: PendingMember,
    check: MemberCheck,
    /// Set once the enrollment has been read.
    update: Option<EnrollmentUpdate>,
    /// Actions that have not been performed yet.
    actions: Vec<CheckAction>,
}

pub struct BatchRunner<'a> {
    pub context: &'a Context,
    pub migration: ActiveMigration,
    pub hubs: KnownHubs,
    /// The time of the last change of the direction, a hub or a group. See [`Context::now_ms`].
    pub changed_ms: u64,
}

impl BatchRunner<'_> {
    /// Checks all `members`. Reads, writes and commits overlap, so that the budget stays in use.
    pub async fn run(&self, members: Vec<PendingMember>, blocked: &mut BlockedMembers) -> BatchSummary {
        let mut checks = stream::iter(members)
            .map(|member| self.run_check(member))
            .buffer_unordered(CONCURRENT_CHECKS_MAX);
        let (mut writes, mut commits) = (FuturesUnordered::new(), FuturesUnordered::new());
        let (mut summary, mut events) = (BatchSummary::default(), QueuedEvents::new());
        let mut unwritten = Vec::new();
        let mut is_read = false;
        let mut committed_at = self.context.term.clock.monotonic();
        while !is_read || !writes.is_empty() || !commits.is_empty() {
            let mut jobs = Vec::new();
            tokio::select! {
                next = checks.next(), if !is_read && writes.len() < CONCURRENT_WRITES_MAX => {
                    is_read = next.is_none();
                    jobs.extend(next.flatten());
                }
                Some(written) = writes.next() => jobs = written,
                Some(has_changed) = commits.next() => summary.has_progress |= has_changed,
            }
            for job in jobs {
                if job.check.request().is_some() {
                    unwritten.push(job);
                } else {
                    self.perform_actions(job, &mut summary, &mut events, blocked);
                }
            }
            if commits.is_empty()
                && !events.is_empty()
                && self.context.term.clock.monotonic() >= committed_at + COMMIT_INTERVAL
            {
                commits.push(self.commit_all(std::mem::take(&mut events)));
                committed_at = self.context.term.clock.monotonic();
            }
            if unwritten.len() >= BULK_WRITE_MAX || (is_read && !unwritten.is_empty()) {
                writes.push(self.write(std::mem::take(&mut unwritten)));
            }
        }
        summary.has_progress |= self.commit_all(events).await;
        summary
    }

    /// Runs a check until it ends or needs [`Self::write`]. Returns `None` if the migration has changed.
    async fn run_check(&self, member: PendingMember) -> Option<MemberJob> {
        if !self.is_current() {
            return None;
        }
        let Context { term, moves, scope, .. } = self.context;

        let epoch = member.epoch;
        let destination = member.state.destination;
        let guarded = self.migration.guarded.unwrap_or_default();
        let enrollment = term.cache.enrollment(&member.device, epoch, destination);
        let redirected_for = match enrollment {
            Some((CachedEnrollment::UpToDate, age)) => age,
            _ => Duration::from_millis(self.context.now_ms().saturating_sub(self.changed_ms)),
        };
        let known = LeaderKnowledge {
            enrollment,
            lag_left: Duration::from_millis(DPS_LAG_MS).saturating_sub(redirected_for),
            is_restored: term.cache.is_restored(&member.device, self.migration.no),
            has_unconfirmed_write: term.cache.has_unconfirmed_write(&member.device, destination),
            has_hook: scope.is_some_and(|scope| term.has_hook(scope)),
            hubs: Arc::clone(&self.hubs),
            guarded,
            held_for: moves.holds.age(&member),
        };
        let (check, actions) = MemberCheck::start(member.state, known);
        let mut job = MemberJob { member, check, update: None, actions };
        let mut registration = None;
        let mut reading = MemberReading::default();
        while let Some(request) = job.check.request() {
            let device = &job.member.device;
            let result = match request {
                CheckRequest::Record(MemberEvent::Instructed)
                | CheckRequest::ConfirmEmptyQueue(_)
                | CheckRequest::WriteEnrollment => break,
                CheckRequest::ReadEnrollment => {
                    let began_at = term.clock.monotonic();
                    let result = moves
                        .steps
                        .read_member_enrollment(
                            device,
                            epoch,
                            destination,
                            moves.reasons.is_blocked(device, epoch),
                        )
                        .await;
                    result.map(|(observation, update)| {
                        job.update = update;
                        if job.member.state.is_disabled
                            && let CheckObservation::Enrollment(observed) = &observation
                        {
                            let is_disabled = observed.registration == ObservedRegistration::Disabled;
                            moves.revoked.record(
                                self.migration.no,
                                device,
                                epoch,
                                Some(is_disabled),
                                began_at,
                            );
                        }
                        observation
                    })
                }
                CheckRequest::ReadGroup => {
                    moves.groups.read_member_group(device, epoch, destination, guarded).await
                }
                CheckRequest::ReadIdentity(hub) => {
                    let needs_consent = self.migration.guarded.is_some();
                    moves.steps.read_member_identity(device, hub, needs_consent, &mut reading).await
                }
                CheckRequest::ReadLosses(hub) => {
                    self.read_losses(&job.member, hub, std::mem::take(&mut reading)).await
                }
                CheckRequest::PrepareWrite { reserves_registration } => {
                    let result =
                        moves.steps.prepare_update(job.update.as_mut()?, reserves_registration).await;
                    result.map(|()| CheckObservation::Done)
                }
                CheckRequest::ReserveRegistration => {
                    let result = moves.steps.reserve_registration((*scope)?).await;
                    result.map(|()| CheckObservation::Done)
                }
                CheckRequest::Record(event) => {
                    let result = moves
                        .leader
                        .verifier
                        .record_move(self.migration.no, (device, epoch), event, EvidenceSource::Dps)
                        .await;
                    result.map(|_| CheckObservation::Done)
                }
                CheckRequest::Poll => moves.steps.poll_member(device, epoch).await,
                CheckRequest::ReadRegistration => {
                    let result = moves.steps.read_member_registration(device, epoch, destination).await;
                    result.map(|(observation, record)| {
                        registration = record;
                        observation
                    })
                }
                CheckRequest::DeleteRegistration => {
                    let record = registration.as_ref()?;
                    moves.steps.delete_member_registration((device, epoch), destination, record).await
                }
            };
            self.observe(&mut job, result.unwrap_or_else(Into::into));
        }
        let awaits_group = |action: &CheckAction| matches!(action, CheckAction::ShowReason(Some(reason)) if reason.kind == GROUP_ELSEWHERE.kind);
        if job.actions.iter().any(awaits_group) {
            moves
                .groups
                .remember_blocked(&job.member.device, epoch, self.migration.direction.is_rollback())
                .await;
        }
        Some(job)
    }

    async fn read_losses(
        &self,
        member: &PendingMember,
        origin: HubNo,
        reading: MemberReading,
    ) -> QueryResult<CheckObservation> {
        let moves = &self.context.moves;
        let guarded = self.migration.guarded.unwrap_or_default();
        let mut readings = moves.steps.read_member_losses(member, origin, reading, guarded).await?;
        let (old_twin, problem) =
            moves.twins.restorer.before_return(&member.device, member.state.arrival_hub()).await?;
        readings.old_twin = old_twin;
        readings.unread = readings.unread.or(problem);
        Ok(CheckObservation::Hubs(Box::new(readings)))
    }

    /// Finishes the checks of one bulk write, including the records that they request before and after it.
    async fn write(&self, mut jobs: Vec<MemberJob>) -> Vec<MemberJob> {
        if !self.is_current() {
            return Vec::new();
        }
        self.record_requested(&mut jobs, MemberEvent::Instructed).await;
        join_all(jobs.iter_mut().map(|job| self.confirm_empty_queue(job))).await;
        let mut writers = jobs_requesting(&mut jobs, CheckRequest::WriteEnrollment);
        let updates = writers.iter_mut().filter_map(|job| job.update.take()).collect();
        let mut results = self.context.moves.leader.enrollments.write(updates).await;
        for job in writers {
            let result = results.remove(&job.member.device).unwrap_or_else(|| Err(QueryError::superseded()));
            self.observe(job, result.map_or_else(Into::into, |()| CheckObservation::Done));
        }
        self.record_requested(&mut jobs, MemberEvent::Uninstructed).await;
        jobs
    }

    async fn confirm_empty_queue(&self, job: &mut MemberJob) {
        if let Some(CheckRequest::ConfirmEmptyQueue(hub)) = job.check.request() {
            let result = self.context.moves.steps.confirm_empty_queue(&job.member.device, hub).await;
            self.observe(job, result.unwrap_or_else(Into::into));
        }
    }

    /// Commits `event` for the jobs that request it.
    ///
    /// The directory skips a member only if its epoch has changed or it already has the event. The writer checks the
    /// epoch again, so one result can serve all jobs.
    async fn record_requested(&self, jobs: &mut [MemberJob], event: MemberEvent) {
        let jobs = jobs_requesting(jobs, CheckRequest::Record(event));
        if jobs.is_empty() {
            return;
        }
        let members = jobs.iter().map(|job| (job.member.device.clone(), job.member.epoch)).collect();
        let observation = match self.commit(event, members).await {
            true => CheckObservation::Done,
            false => CheckObservation::Failed {
                failure: CheckFailure::Unavailable,
                problem: "the directory did not record the instruction".to_owned(),
                retry_after: COMMIT_RETRY_DELAY,
            },
        };
        jobs.into_iter().for_each(|job| self.observe(job, observation.clone()));
    }

    fn observe(&self, job: &mut MemberJob, observation: CheckObservation) {
        job.actions.extend(job.check.observe(self.context.term.directory.newest().topology(), observation));
    }

    fn perform_actions(
        &self,
        job: MemberJob,
        summary: &mut BatchSummary,
        events: &mut QueuedEvents,
        blocked: &mut BlockedMembers,
    ) {
        let Context { term, moves, .. } = self.context;
        let MemberJob { mut member, check, actions, .. } = job;
        let PendingMember { device, epoch, state, .. } = &member;
        let mut is_started = false;
        let mut is_deferred = false;
        let mut may_move_soon = false;
        let mut nudge_is_directed = None;
        for action in actions {
            match action {
                CheckAction::Cache(enrollment) => {
                    term.cache.put_enrollment(device, *epoch, state.destination, enrollment);
                }
                CheckAction::MarkRestored => term.cache.put_restored(device, self.migration.no),
                CheckAction::Record(event) => events.entry(event).or_default().push((device.clone(), *epoch)),
                CheckAction::Nudge { is_charged, is_directed } => {
                    nudge_is_directed = Some(is_directed);
                    if let Some(request) = self.context.nudge_request(&member, is_directed) {
                        may_move_soon |=
                            matches!(moves.nudges.need(&request), NudgeNeed::Unknown | NudgeNeed::Unsent);
                        self.context.start_nudge(NudgeRequest { is_charged, ..request });
                    }
                }
                CheckAction::Watch => may_move_soon = true,
                CheckAction::ShowReason(reason) => moves.reasons.set(device, *epoch, reason),
                CheckAction::ReportBlocked(reason) => blocked.add(reason, device),
                CheckAction::Remark(remark) => blocked.add(remark, device),
                CheckAction::CountStart => is_started = true,
                CheckAction::CountProgress => summary.has_progress = true,
                CheckAction::RetryAfter(delay) => {
                    is_deferred = true;
                    summary.deferred += 1;
                    summary.retry_after = Some(summary.retry_after.unwrap_or(delay).min(delay));
                }
                CheckAction::SuspendScope => summary.suspends_scope = true,
            }
        }
        // A check that has ended early, such as for lack of budget, says nothing about an earlier hold.
        let hold = check.hold();
        if hold.is_some() || !is_deferred {
            moves.holds.set(&member, hold);
        }
        let held = hold.map(|hold| (hold.kinds, moves.holds.age(&member)));
        if is_started {
            summary.started += 1;
            member.state.is_instructed = true;
        }
        summary.checked.push(CheckedMember {
            member,
            waits: check.waits(),
            may_move_soon,
            nudge_is_directed,
            held,
        });
    }

    /// Returns true if any member changed.
    async fn commit_all(&self, events: QueuedEvents) -> bool {
        let mut has_changed = false;
        for (event, members) in events {
            // Observations stay valid after a pause or rollback, but no further member may be instructed.
            if event != MemberEvent::Instructed || self.is_current() {
                has_changed |= self.commit(event, members).await;
            }
        }
        has_changed
    }

    /// Returns true if any member changed. After a failure, a later pass checks the members again.
    async fn commit(&self, event: MemberEvent, members: Vec<(DeviceId, Epoch)>) -> bool {
        let (no, update) =
            (self.migration.no, MemberUpdate { event, evidence: EvidenceSource::Dps, members });
        match propose(
            &self.context.term.directory,
            (ACTOR, "observed in DPS"),
            no,
            None,
            MigrationAction::UpdateMembers(update),
        )
        .await
        {
            Ok(Ok(outcome)) => return matches!(outcome, Outcome::MigrationStepped { members: 1.., .. }),
            Ok(Err(rejection)) => {
                tracing::debug!(migration = no.0, %rejection, "cannot record member events")
            }
            Err(error) => tracing::debug!(migration = no.0, %error, "cannot record member events"),
        }
        false
    }

    fn is_current(&self) -> bool {
        self.migration.is_current(&self.context.term.directory)
    }
}

fn jobs_requesting(jobs: &mut [MemberJob], request: CheckRequest) -> Vec<&mut MemberJob> {
    jobs.iter_mut().filter(|job| job.check.request() == Some(request)).collect()
}
