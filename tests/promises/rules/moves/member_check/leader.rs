//! The model of the leader: member checks, nudges, reports, sweeps and the drift list.
//!
//! Executing a request and delivering its reply are separate steps, so any other event can come between them.

use std::sync::Arc;
use std::time::Duration;

use berth_core::hop::Health;
use berth_core::member_check::{
    CachedEnrollment, CheckAction, CheckFailure, CheckObservation, CheckRequest, GroupLever, Hindrance,
    HubReadings, KnownHub, LeaderKnowledge, MemberCheck, MoveDirection, MoveState, ObservedEnrollment,
    PollResult, WRITE_REFUSED,
};
use berth_core::migration::{MemberOutcome, Nudge};
use berth_core::reconcile::{
    EnrollmentVerdict, ObservedIdentity, ObservedRegistration, Verdict, VerifyTrigger, event_after_restore,
    judge_enrollment, judge_removed_member,
};
use berth_core::risk::RiskKind;
use berth_core::{Command, Epoch, HubNo, MemberEvent, Timestamp};

use super::device::{EnrollmentKind, Firmware};
use super::directory::{DEVICES, SOURCE, TARGET};
use super::disconnect::RunningDisconnect;
use super::schedule::MemberModel;

/// The leader's memory of one device. A leader change clears it.
#[derive(Default)]
pub struct LeaderMemory {
    check: Option<RunningCheck>,
    cached: Option<((Epoch, HubNo), CachedEnrollment, Timestamp)>,
    /// An event that waits for its batch.
    queued: Option<(Epoch, MemberEvent)>,
    /// The undelivered result of a verification that a report started. A poll shares it.
    report: Option<(Epoch, Verdict)>,
    /// A nudge that waits for its next attempt.
    nudge: Option<(Epoch, HubNo)>,
    pub disconnect: Option<RunningDisconnect>,
    pub reason: Option<Hindrance>,
    pub has_hook: bool,
    is_restored: bool,
    pub is_drift: bool,
}

struct RunningCheck {
    machine: MemberCheck,
    state: MoveState,
    epoch: Epoch,
    /// The etag of the last enrollment or registration record that the check read.
    etag: u32,
    reply: Option<Reply>,
    /// The number of outside events when the check started.
    events_seen: u32,
}

enum Reply {
    Observation(CheckObservation),
    Poll { verdict: Verdict, is_shared: bool },
}

fn failed(failure: CheckFailure) -> CheckObservation {
    CheckObservation::Failed { failure, problem: String::new(), retry_after: Duration::from_secs(1) }
}

impl MemberModel {
    pub fn judge(&self, index: usize, trigger: VerifyTrigger) -> Verdict {
        self.cluster.judge(index, &self.devices[index].registration(), trigger)
    }

    pub fn start_report(&mut self, index: usize) {
        if let Some(epoch) = self.cluster.epoch(index).filter(|_| self.leader[index].report.is_none()) {
            let verdict = self.judge(index, VerifyTrigger::Report);
            self.trace.push(format!("d{index}: a report reads {verdict:?}"));
            self.leader[index].report = Some((epoch, verdict));
        }
    }

    pub fn finish_report(&mut self, index: usize) {
        if let Some((epoch, verdict)) = self.leader[index].report.take() {
            self.follow_verdict(index, epoch, verdict);
        }
    }

    fn follow_verdict(&mut self, index: usize, epoch: Epoch, verdict: Verdict) {
        match verdict {
            Verdict::Moved(event) => {
                self.cluster.record(index, epoch, event);
            }
            Verdict::Write(assign) => {
                // The directory refuses a cordoned hub.
                self.leader[index].is_drift |= self.cluster.propose(Command::Assign(*assign)).is_err();
            }
            Verdict::Drift(_) | Verdict::Negative { drift: Some(_), .. } => {
                self.leader[index].is_drift = true
            }
            Verdict::Confirmed
            | Verdict::QueryIdentity(_)
            | Verdict::QueryTwin(_)
            | Verdict::Absent(_)
            | Verdict::Negative { .. } => {}
        }
    }

    /// Runs the sweep that ends the hold after a restore.
    pub fn sweep(&mut self) {
        if self.devices.iter().any(|device| device.assigning.is_some()) {
            return;
        }
        self.trace.push("sweep".to_owned());
        for index in 0..DEVICES {
            // A sweep outlasts the queries in flight at its start.
            self.finish_report(index);
            self.leader[index].check = None;
            let Some(epoch) = self.cluster.epoch(index) else { continue };
            self.follow_verdict(index, epoch, self.judge(index, VerifyTrigger::Background));
            if let Some(mapping) = self.cluster.mapping(index)
                && let Some((policy, _)) = self.devices[index].enrollment()
                && let Some(event) = event_after_restore(&self.cluster.model.topology, &mapping, &policy)
            {
                self.cluster.record(index, mapping.epoch, event);
            }
        }
        self.is_on_hold = false;
    }

    pub fn check_former_member(&mut self, index: usize) {
        if !self.cluster.outcome(index).is_some_and(MemberOutcome::is_unconfirmed) {
            return;
        }
        let enrollment = self.devices[index].enrollment();
        let enrollment = enrollment.as_ref().map(|(policy, registration)| (policy, registration));
        let Some(mapping) = self.cluster.mapping(index) else {
            let drift = enrollment
                .and_then(|(policy, state)| judge_removed_member(&TARGET.parse().unwrap(), policy, state));
            self.leader[index].is_drift = drift.is_some();
            return;
        };
        let has_record = self.devices[index].has_record;
        let verdict = judge_enrollment(&self.cluster.model.topology, &mapping, enrollment, has_record);
        self.trace.push(format!("d{index}: the former member's enrollment: {verdict:?}"));
        self.leader[index].is_drift = matches!(verdict, EnrollmentVerdict::Drift(_));
        if verdict == EnrollmentVerdict::VerifyRegistration {
            self.follow_verdict(index, mapping.epoch, self.judge(index, VerifyTrigger::Background));
        }
    }

    /// Stops counting a straggler that Azure shows at its mapped hub.
    pub fn find_straggler(&mut self, index: usize) {
        if self.phase().is_terminal() && self.judge(index, VerifyTrigger::Background) == Verdict::Confirmed {
            self.cluster.record(index, Epoch(0), MemberEvent::Settled);
        }
    }

    /// Makes the next attempt of a waiting nudge. Its attempts outlast a registration in progress.
    pub fn deliver_nudge(&mut self, index: usize) {
        if self.devices[index].assigning.is_some() {
            return;
        }
        let Some((epoch, hub)) = self.leader[index].nudge.filter(|_| !self.inject_fault()) else { return };
        self.leader[index].nudge = None;
        if self.cluster.epoch(index) == Some(epoch) && self.cluster.destination(index) != Some(hub) {
            self.trace.push(format!("d{index}: nudged at {}", self.cluster.hub_name(hub)));
            let device = &mut self.devices[index];
            let is_connected = !self.hubs_down.contains(device.hub);
            device.is_nudged |= device.firmware == Firmware::HandlesNudges
                && is_connected
                && device.hub == self.cluster.hub_name(hub);
        }
    }

    /// Takes the leader's next step for one member.
    pub fn run_leader(&mut self, index: usize) {
        let Some(mut check) = self.leader[index].check.take() else { return self.start_check(index) };
        let Some(request) = check.machine.request() else { return };
        if let Some(reply) = check.reply.take() {
            let observation = self.deliver(index, &check, reply);
            self.trace.push(format!("d{index}: {request:?} -> {observation:?}"));
            let actions = check.machine.observe(&self.cluster.model.topology, observation);
            self.apply(index, &check, actions);
        } else if self.inject_fault() {
            let failures = [CheckFailure::Unavailable, CheckFailure::Unauthorized, CheckFailure::Refused];
            check.reply = Some(Reply::Observation(failed(failures[self.random.below(3)].clone())));
        } else {
            if self.inject_fault() {
                self.trace.push(format!("d{index}: {request:?} is executed twice"));
                self.execute(index, &mut check, request);
            }
            check.reply = Some(self.execute(index, &mut check, request));
        }
        self.leader[index].check = check.machine.request().map(|_| check);
    }

    fn start_check(&mut self, index: usize) {
        if let Some((epoch, event)) = self.leader[index].queued.take() {
            if !self.inject_fault() {
                self.cluster.record(index, epoch, event);
            }
            return;
        }
        let Some((state, epoch)) = self.cluster.pending(index).zip(self.cluster.epoch(index)) else { return };
        let memory = &self.leader[index];
        let cached = memory.cached.clone().filter(|(key, ..)| *key == (epoch, state.destination));
        let known_hub = |no| {
            let name = self.cluster.hub_name(no);
            let health = if self.hubs_down.contains(name) { Health::Unresponsive } else { Health::Up };
            (no, KnownHub { name: name.parse().unwrap(), health, is_lost: false, has_returned: false })
        };
        let known = LeaderKnowledge {
            lag_left: Duration::ZERO,
            hubs: Arc::new([state.source, state.target].map(known_hub).into()),
            enrollment: cached
                .map(|(_, cached, at)| (cached, Duration::from_millis(self.cluster.now.0 - at.0))),
            has_hook: memory.has_hook,
            is_restored: memory.is_restored,
            has_unconfirmed_write: false,
            guarded: RiskKind::QueuedMessages.into(),
            held_for: Duration::ZERO,
        };
        let (machine, actions) = MemberCheck::start(state, known);
        let check =
            RunningCheck { machine, state, epoch, etag: 0, reply: None, events_seen: self.outside_events };
        self.apply(index, &check, actions);
        self.leader[index].check = Some(check);
    }

    fn execute(&mut self, index: usize, check: &mut RunningCheck, request: CheckRequest) -> Reply {
        let device = &self.devices[index];
        Reply::Observation(match request {
            _ if self.cluster.epoch(index) != Some(check.epoch) => CheckObservation::Changed,
            CheckRequest::ReadEnrollment if self.is_on_hold => failed(CheckFailure::Permanent),
            CheckRequest::ReadEnrollment => {
                check.etag = device.enrollment_etag;
                device.enrollment().map_or(CheckObservation::NoEnrollment, |(policy, registration)| {
                    let verdict = self.cluster.judge(index, &registration, VerifyTrigger::Poll);
                    let recorded_hub = device.has_record.then(|| device.hub.parse().unwrap());
                    CheckObservation::Enrollment(Box::new(ObservedEnrollment {
                        policy,
                        registration,
                        recorded_hub,
                        verdict,
                    }))
                })
            }
            CheckRequest::ReadGroup => {
                let has_hook = self.leader[index].has_hook;
                let lever = if has_hook { GroupLever::Directed } else { GroupLever::NeedsHook };
                CheckObservation::Group { lever, resets_twin: false }
            }
            // These devices have nothing to lose, but each further read can fail or come late.
            CheckRequest::ReadLosses(hub) => {
                let mut readings = HubReadings::default();
                readings.origin.identity = device.identities.at(self.cluster.hub_name(hub));
                CheckObservation::Hubs(Box::new(readings))
            }
            CheckRequest::ConfirmEmptyQueue(_) => CheckObservation::Done,
            CheckRequest::ReadIdentity(hub) => CheckObservation::Identity(match self.cluster.hub_name(hub) {
                hub if self.hubs_down.contains(hub) => ObservedIdentity::Unknown,
                hub => device.identities.at(hub),
            }),
            CheckRequest::PrepareWrite { .. } | CheckRequest::ReserveRegistration => CheckObservation::Done,
            CheckRequest::Record(event) if self.cluster.record(index, check.epoch, event) => {
                CheckObservation::Done
            }
            CheckRequest::Record(_) => CheckObservation::Changed,
            CheckRequest::WriteEnrollment => self.write_enrollment(index, check),
            CheckRequest::ReadRegistration => {
                check.etag = device.record_etag;
                let hub = device.has_record.then(|| device.hub.parse().unwrap());
                let state = device.registration();
                let is_confirmed = matches!(state, ObservedRegistration::Assigned { .. })
                    && self.judge(index, VerifyTrigger::Poll) == Verdict::Confirmed;
                CheckObservation::Registration { state, hub, is_confirmed }
            }
            CheckRequest::DeleteRegistration => self.delete_registration(index, check),
            // The report stays in flight, so its reply is delivered late and more than once.
            CheckRequest::Poll => {
                return match self.leader[index].report.clone() {
                    Some((epoch, verdict)) if epoch == check.epoch => {
                        Reply::Poll { verdict, is_shared: true }
                    }
                    _ => Reply::Poll { verdict: self.judge(index, VerifyTrigger::Poll), is_shared: false },
                };
            }
        })
    }

    fn write_enrollment(&mut self, index: usize, check: &RunningCheck) -> CheckObservation {
        self.leader[index].cached = None;
        self.assert_harmless_redirect(index, check);
        let device = &mut self.devices[index];
        if self.cluster.destination(index) != Some(check.state.destination)
            || device.enrollment_etag != check.etag
        {
            return CheckObservation::Changed;
        }
        if device.kind == EnrollmentKind::RefusesWrites {
            if device.enrolled_hub != self.cluster.hub_name(check.state.destination) {
                self.cache(index, check, CachedEnrollment::NoLever(WRITE_REFUSED));
            }
            return failed(CheckFailure::Refused);
        }
        let is_allowed = device.kind == EnrollmentKind::Individual
            || check.state.is_evacuation && device.kind == EnrollmentKind::ThirdHub;
        assert!(is_allowed, "overwrote an operator's choice");
        device.kind = EnrollmentKind::Individual;
        device.enrolled_hub = self.cluster.hub_name(check.state.destination);
        device.enrollment_etag += 1;
        CheckObservation::Done
    }

    /// A cause that arose during the check is excused. A write that keeps the enrolled hub redirects nothing.
    fn assert_harmless_redirect(&self, index: usize, check: &RunningCheck) {
        let device = &self.devices[index];
        let destination = self.cluster.hub_name(check.state.destination);
        let redirects = device.hub != destination && device.enrolled_hub != destination;
        if check.events_seen != self.outside_events || !redirects {
            return;
        }
        let is_readable = !self.hubs_down.contains(device.hub) && !check.state.is_source_lost;
        let is_revoked = check.state.is_disabled
            || is_readable && device.identities.at(device.hub) == ObservedIdentity::Disabled;
        assert!(!is_revoked || device.is_disabled, "d{index}: redirected a revoked device");
        let has_switched = check.state.hub == check.state.destination
            || check.state.direction == MoveDirection::ImmediateRollback;
        assert!(
            has_switched || !self.hubs_down.contains(destination),
            "d{index}: sent to a hub that is down"
        );
    }

    fn delete_registration(&mut self, index: usize, check: &RunningCheck) -> CheckObservation {
        let device = &mut self.devices[index];
        let is_current = self.cluster.destination(index) == Some(check.state.destination);
        if !is_current || device.record_etag != check.etag || device.assigning.is_some() {
            return CheckObservation::Changed;
        }
        assert!(!device.has_record || device.hub != TARGET, "deleted a record that names the target");
        let is_directed = device.kind == EnrollmentKind::GroupWithHook || device.enrolled_hub == TARGET;
        assert!(is_directed, "deleted the record before DPS would assign the target");
        (device.has_record, device.has_failed) = (false, false);
        device.record_etag += 1;
        CheckObservation::Done
    }

    fn deliver(&mut self, index: usize, check: &RunningCheck, reply: Reply) -> CheckObservation {
        if self.inject_fault() {
            // The reply is lost after the request took effect.
            return failed(CheckFailure::Unavailable);
        }
        match reply {
            Reply::Observation(observation) => {
                if observation == CheckObservation::Done
                    && check.machine.request() == Some(CheckRequest::WriteEnrollment)
                    && !self.devices[index].is_disabled
                {
                    self.cache(index, check, CachedEnrollment::UpToDate);
                }
                observation
            }
            Reply::Poll { verdict, is_shared } => {
                let result = match verdict {
                    Verdict::Confirmed => PollResult::Confirmed,
                    Verdict::Drift(drift) => PollResult::Drift(drift),
                    Verdict::Negative { kind, .. } => PollResult::NoHub(kind),
                    change => {
                        self.follow_verdict(index, check.epoch, change);
                        return CheckObservation::Changed;
                    }
                };
                CheckObservation::Polled { result, may_be_stale: is_shared }
            }
        }
    }

    fn cache(&mut self, index: usize, check: &RunningCheck, enrollment: CachedEnrollment) {
        self.leader[index].cached =
            Some(((check.epoch, check.state.destination), enrollment, self.cluster.now));
    }

    fn apply(&mut self, index: usize, check: &RunningCheck, actions: Vec<CheckAction>) {
        for action in actions {
            self.trace.push(format!("d{index}:   {action:?}"));
            match action {
                CheckAction::Cache(enrollment) => self.cache(index, check, enrollment),
                CheckAction::MarkRestored => self.leader[index].is_restored = true,
                CheckAction::Record(event) => self.leader[index].queued = Some((check.epoch, event)),
                CheckAction::ShowReason(reason) => self.leader[index].reason = reason,
                CheckAction::Nudge { is_directed, .. } => {
                    let hub = check.state.hub_to_leave().unwrap();
                    assert_ne!(check.state.direction, MoveDirection::Paused, "nudged during a pause");
                    let is_down = self.hubs_down.contains(self.cluster.hub_name(check.state.destination));
                    assert!(
                        !is_down || check.events_seen != self.outside_events,
                        "nudged toward a hub that is down"
                    );
                    match self.cluster.migration().nudge() {
                        Some(Nudge::Disconnect(_)) if is_directed => {
                            // Some enrollments that Berth cannot write already name the source.
                            let device = &self.devices[index];
                            let is_sent_home =
                                check.state.direction.is_rollback() && device.enrolled_hub == SOURCE;
                            assert!(
                                device.is_movable() || is_sent_home,
                                "disconnected a device that DPS will not move"
                            );
                            self.start_disconnect(index, hub);
                        }
                        Some(Nudge::Disconnect(_)) | None => {}
                        Some(_) => self.leader[index].nudge = Some((check.epoch, hub)),
                    }
                }
                // The other actions affect only scheduling and the history.
                _ => {}
            }
        }
    }
}
