//! Models of DPS, the devices and the leader, with the fault schedule and the properties.
//!
//! Executing a request and delivering its reply are separate steps, so any other event can come between them.

use std::time::Duration;

use berth_core::member_check::{
    CachedEnrollment, CheckAction, CheckFailure, CheckObservation, CheckRequest, EnrollmentPolicy,
    MemberCheck, MoveDirection, MoveState, PollResult,
};
use berth_core::migration::{Mode, NextStep, next_step};
use berth_core::reconcile::{ObservedRegistration, Verdict};
use berth_core::{ChunkNo, Epoch, HubNo, MemberEvent, MigrationAction, Timestamp};

use super::cluster::{Cluster, DEVICES, SOURCE, TARGET, device_id};

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EnrollmentKind {
    Individual,
    GroupWithHook,
    // Berth cannot move devices of the remaining kinds.
    GroupWithoutHook,
    KeepsHub,
    ThirdHub,
    RefusesWrites,
}

/// A device and its records in DPS.
#[derive(Debug)]
struct Device {
    kind: EnrollmentKind,
    enrolled_hub: &'static str,
    etag: u32,
    is_disabled: bool,
    hub: &'static str,
    /// The hub chosen for a registration in progress.
    assigning: Option<&'static str>,
    is_nudged: bool,
    has_reached_target: bool,
}

/// The leader's memory of one member. A leader change clears it.
#[derive(Default)]
struct LeaderMemory {
    check: Option<RunningCheck>,
    cached: Option<((Epoch, HubNo), CachedEnrollment, Timestamp)>,
    /// An event that waits for its batch.
    queued: Option<(Epoch, MemberEvent)>,
    /// The undelivered result of a verification that a report started. A poll shares it.
    report: Option<(Epoch, Verdict)>,
    reason: Option<String>,
    has_hook: bool,
}

struct RunningCheck {
    machine: MemberCheck,
    state: MoveState,
    epoch: Epoch,
    etag: u32,
    reply: Option<Reply>,
}

enum Reply {
    Observation(CheckObservation),
    Poll { verdict: Verdict, is_shared: bool },
}

pub struct Simulation {
    random: Random,
    cluster: Cluster,
    devices: [Device; DEVICES],
    leader: [LeaderMemory; DEVICES],
    has_faults: bool,
    pub trace: Vec<String>,
}

fn failed(failure: CheckFailure) -> CheckObservation {
    CheckObservation::Failed { failure, retry_after: Duration::from_secs(1) }
}

impl Simulation {
    pub fn new(seed: u64) -> Self {
        use EnrollmentKind::*;
        let mut random = Random(seed);
        let mode = if random.below(4) == 0 { Mode::CutOver } else { Mode::Handover };
        let cluster = Cluster::new(mode, [1, 2][random.below(2)]);
        let devices = std::array::from_fn(|_| {
            let special = [GroupWithHook, GroupWithoutHook, KeepsHub, ThirdHub, RefusesWrites];
            let kind = special.get(random.below(14)).copied().unwrap_or(Individual);
            let enrolled_hub = if kind == ThirdHub { "third.example" } else { SOURCE };
            Device {
                kind,
                enrolled_hub,
                etag: 0,
                is_disabled: false,
                hub: SOURCE,
                assigning: None,
                is_nudged: false,
                has_reached_target: false,
            }
        });
        let trace = vec![format!("{mode:?} of {devices:?}")];
        Self { random, cluster, devices, leader: Default::default(), has_faults: true, trace }
    }

    /// Returns whether the migration is a handover, and its last direction.
    pub fn ending(&self) -> (bool, MoveDirection) {
        (self.cluster.migration().spec.mode == Mode::Handover, self.cluster.direction())
    }

    pub fn run(&mut self) {
        let rollback_step = self.random.below(120);
        for step in 0..30 + self.random.below(220) {
            if step == rollback_step {
                let at_once = self.random.below(4) == 0;
                self.command(MigrationAction::RollBack { at_once });
            }
            self.random_step(step > rollback_step);
            self.assert_safety();
        }
        self.trace.push("faults stop".to_owned());
        self.has_faults = false;
        self.command(MigrationAction::Resume);
        for index in (0..DEVICES).cycle().take(40 * DEVICES) {
            self.cluster.now.0 += 1_000;
            self.devices[index].is_disabled = false;
            self.finish_report(index);
            self.run_driver(index);
            self.run_leader(index);
            // Devices now register only when nudged, so progress depends on nudges to the right hub.
            if self.devices[index].is_nudged || self.devices[index].assigning.is_some() {
                self.register(index);
                if self.devices[index].assigning.is_some() {
                    self.register(index);
                }
            }
            self.assert_safety();
        }
        self.assert_progress();
    }

    fn random_step(&mut self, is_rolling_back: bool) {
        let index = self.random.below(DEVICES);
        self.cluster.now.0 += 500;
        match self.random.below(200) {
            0..2 => self.command(MigrationAction::Pause),
            2..10 => self.command(MigrationAction::Resume),
            10 if is_rolling_back => self.command(MigrationAction::RollBack { at_once: true }),
            11..15 => {
                self.trace.push("leader changes".to_owned());
                self.leader = Default::default();
            }
            15..17 => self.cluster.now.0 += 400_000,
            17..23 => self.devices[index].is_disabled ^= true,
            23..29 => self.run_driver(index),
            29..37 => self.start_report(index),
            37..47 => self.finish_report(index),
            47..63 => self.register(index),
            _ => self.run_leader(index),
        }
    }

    fn inject_fault(&mut self) -> bool {
        self.has_faults && self.random.below(16) == 0
    }

    fn command(&mut self, action: MigrationAction) {
        if self.cluster.step(action.clone()).is_ok() {
            self.trace.push(format!("operator: {action:?}"));
        }
    }

    /// Resets a mapping during an immediate rollback, as the migration driver does.
    fn run_driver(&mut self, index: usize) {
        if next_step(self.cluster.migration(), self.cluster.now) == NextStep::ReturnAtOnce {
            self.cluster.record(index, self.cluster.mapping(index).epoch, MemberEvent::Returned);
        }
    }

    /// Starts a registration, or completes the one in progress.
    fn register(&mut self, index: usize) {
        let device = &mut self.devices[index];
        if let Some(hub) = device.assigning.take() {
            (device.hub, device.is_nudged) = (hub, false);
            device.has_reached_target |= hub == TARGET;
        } else if !device.is_disabled {
            device.assigning = Some(match device.kind {
                EnrollmentKind::Individual => device.enrolled_hub,
                EnrollmentKind::GroupWithHook => {
                    let hub = self.cluster.hub_name(self.cluster.destination(index));
                    if hub == TARGET {
                        self.cluster.record(
                            index,
                            self.cluster.mapping(index).epoch,
                            MemberEvent::Instructed,
                        );
                    }
                    self.leader[index].has_hook = true;
                    hub
                }
                _ => device.hub,
            });
        }
        self.trace.push(format!("d{index}: on {}, assigning {:?}", device.hub, device.assigning));
    }

    fn registration(&self, index: usize) -> ObservedRegistration {
        match self.devices[index] {
            Device { assigning: Some(_), .. } => ObservedRegistration::Assigning,
            Device { hub, .. } => ObservedRegistration::Assigned {
                hub: hub.parse().unwrap(),
                device: device_id(index),
                updated: None,
            },
        }
    }

    fn start_report(&mut self, index: usize) {
        if self.leader[index].report.is_none() {
            let verdict = self.cluster.judge(index, &self.registration(index));
            self.trace.push(format!("d{index}: a report reads {verdict:?}"));
            self.leader[index].report = Some((self.cluster.mapping(index).epoch, verdict));
        }
    }

    fn finish_report(&mut self, index: usize) {
        if let Some((epoch, Verdict::Moved(event))) = self.leader[index].report.take() {
            self.cluster.record(index, epoch, event);
        }
    }

    /// Takes the leader's next step for one member.
    fn run_leader(&mut self, index: usize) {
        let Some(mut check) = self.leader[index].check.take() else { return self.start_check(index) };
        let Some(request) = check.machine.request() else { return };
        if let Some(reply) = check.reply.take() {
            let observation = self.deliver(index, &check, reply);
            self.trace.push(format!("d{index}: {request:?} -> {observation:?}"));
            let actions = check.machine.observe(&self.cluster.model.topology, observation);
            self.apply(index, &check, actions);
        } else if self.inject_fault() {
            let failures =
                [CheckFailure::Unavailable, CheckFailure::Unauthorized, CheckFailure::InvalidResponse];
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
        let Some(state) = self.cluster.pending(index) else { return };
        let (epoch, memory) = (self.cluster.mapping(index).epoch, &self.leader[index]);
        let cached = memory.cached.filter(|(key, ..)| *key == (epoch, state.destination));
        let cached = cached.map(|(_, cached, at)| (cached, Duration::from_millis(self.cluster.now.0 - at.0)));
        let (machine, actions) = MemberCheck::start(state, cached, memory.has_hook);
        let check = RunningCheck { machine, state, epoch, etag: 0, reply: None };
        self.apply(index, &check, actions);
        self.leader[index].check = Some(check);
    }

    fn execute(&mut self, index: usize, check: &mut RunningCheck, request: CheckRequest) -> Reply {
        Reply::Observation(match request {
            _ if self.cluster.mapping(index).epoch != check.epoch => CheckObservation::Changed,
            CheckRequest::ReadEnrollment => self.read_enrollment(index, check),
            CheckRequest::PrepareWrite { .. } => CheckObservation::Done,
            CheckRequest::Record(event) if self.cluster.record(index, check.epoch, event) => {
                CheckObservation::Done
            }
            CheckRequest::Record(_) => CheckObservation::Changed,
            CheckRequest::WriteEnrollment => self.write_enrollment(index, check),
            // The report stays in flight, so its reply is delivered late and more than once.
            CheckRequest::Poll => match self.leader[index].report.clone() {
                Some((epoch, verdict)) if epoch == check.epoch => {
                    return Reply::Poll { verdict, is_shared: true };
                }
                _ => {
                    return Reply::Poll {
                        verdict: self.cluster.judge(index, &self.registration(index)),
                        is_shared: false,
                    };
                }
            },
        })
    }

    fn read_enrollment(&self, index: usize, check: &mut RunningCheck) -> CheckObservation {
        let device = &self.devices[index];
        if matches!(device.kind, EnrollmentKind::GroupWithHook | EnrollmentKind::GroupWithoutHook) {
            return CheckObservation::NoEnrollment;
        }
        check.etag = device.etag;
        let policy = EnrollmentPolicy {
            hubs: vec![device.enrolled_hub.parse().unwrap()],
            is_static: true,
            keeps_hub: device.kind == EnrollmentKind::KeepsHub,
            ..EnrollmentPolicy::default()
        };
        let registration =
            if device.is_disabled { ObservedRegistration::Disabled } else { self.registration(index) };
        CheckObservation::Enrollment {
            policy,
            verdict: self.cluster.judge(index, &registration),
            registration,
        }
    }

    fn write_enrollment(&mut self, index: usize, check: &RunningCheck) -> CheckObservation {
        self.leader[index].cached = None;
        let device = &mut self.devices[index];
        if self.cluster.destination(index) != check.state.destination || device.etag != check.etag {
            return CheckObservation::Changed;
        }
        if device.kind == EnrollmentKind::RefusesWrites {
            self.cache(index, check, CachedEnrollment::NoLever("refused"));
            return failed(CheckFailure::Permanent("refused".to_owned()));
        }
        assert_eq!(device.kind, EnrollmentKind::Individual, "overwrote an operator's choice");
        device.enrolled_hub = self.cluster.hub_name(check.state.destination);
        device.etag += 1;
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
                    Verdict::Moved(event) => {
                        self.cluster.record(index, check.epoch, event);
                        return CheckObservation::Changed;
                    }
                    other => panic!("unexpected verdict on a member: {other:?}"),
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
                CheckAction::Record(event) => self.leader[index].queued = Some((check.epoch, event)),
                CheckAction::ShowReason(reason) => self.leader[index].reason = reason,
                CheckAction::Nudge { hub, .. } => {
                    assert_ne!(check.state.direction, MoveDirection::Paused, "nudged during a pause");
                    let is_delivered =
                        !self.inject_fault() && self.devices[index].hub == self.cluster.hub_name(hub);
                    self.devices[index].is_nudged |= is_delivered;
                }
                // The other actions affect only scheduling and the history.
                _ => {}
            }
        }
    }

    fn assert_safety(&self) {
        let (is_handover, direction) = self.ending();
        for (index, device) in self.devices.iter().enumerate() {
            let mapping = self.cluster.mapping(index);
            let member = mapping.member.unwrap();
            // This also covers the end of a rollback, which finalizes only uninstructed members.
            assert!(
                member.is_instructed || device.enrolled_hub != TARGET,
                "d{index}: uninstructed, but enrolled at the target"
            );
            if mapping.hub == Some(member.target) && (is_handover || member.is_settled) {
                assert!(device.has_reached_target, "d{index}: arrived or settled before it registered");
            }
            if direction == MoveDirection::Rollback && self.cluster.pending(index).is_none() {
                let is_on_target = device.assigning.unwrap_or(device.hub) == TARGET;
                assert!(!is_on_target, "d{index}: rolled back while the device is on the target");
            }
        }
    }

    fn assert_progress(&mut self) {
        let is_rollback = self.cluster.direction().is_rollback();
        for (index, device) in self.devices.iter().enumerate() {
            if is_rollback
                || matches!(device.kind, EnrollmentKind::Individual | EnrollmentKind::GroupWithHook)
            {
                assert_eq!(self.cluster.pending(index), None, "d{index}: did not settle");
            } else {
                assert!(self.leader[index].reason.is_some(), "d{index}: blocked without a reason");
            }
        }
        if is_rollback {
            self.cluster
                .step(MigrationAction::Finalize { chunk: ChunkNo(0), leaves_stragglers: false })
                .unwrap();
            assert!(self.devices.iter().all(|device| device.enrolled_hub != TARGET));
        }
    }
}
