//! The schedule of faults, operator commands and registrations.

use std::collections::BTreeSet;

use berth_core::migration::{MemberOutcome, NextStep, Nudge, Phase, Rollback, next_step};
use berth_core::model::Model;
use berth_core::reconcile::ObservedIdentity;
use berth_core::{
    Assign, Command, EvidenceSource, Labels, MemberEvent, MemberUpdate, MigrationAction, Precondition,
    Remove, Status, WaveNo,
};

use super::device::{Device, EnrollmentKind, Firmware};
use super::directory::{
    DEVICES, HUBS, MigrationKind, ModelDirectory, SOURCE, TARGET, assignment, device_id, import,
};
use super::disconnect::Identities;
use super::leader::LeaderMemory;

/// SplitMix64.
pub struct Random(u64);

impl Random {
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

pub struct MemberModel {
    pub random: Random,
    pub kind: MigrationKind,
    pub cluster: ModelDirectory,
    pub devices: [Device; DEVICES],
    pub leader: [LeaderMemory; DEVICES],
    backup: Option<Model>,
    /// True from a restore until its sweep.
    pub is_on_hold: bool,
    pub is_restored: bool,
    pub hubs_down: BTreeSet<&'static str>,
    /// Counts outages, registrations and changes of status, which a check in progress cannot know.
    pub outside_events: u32,
    has_faults: bool,
    pub trace: Vec<String>,
}

impl MemberModel {
    pub fn new(seed: u64) -> Self {
        use EnrollmentKind::*;
        use MigrationKind::{CutOver, Evacuation, Handover};
        let mut random = Random(seed);
        let kind =
            [CutOver, CutOver, Evacuation, Evacuation].get(random.below(8)).copied().unwrap_or(Handover);
        let waves = [1, 2][random.below(2)];
        let devices = std::array::from_fn(|index| {
            let special = [GroupWithHook, GroupWithHook, GroupWithoutHook, KeepsHub, ThirdHub, RefusesWrites];
            let kind = special.get(random.below(15)).copied().unwrap_or(Individual);
            let firmware = [Firmware::Stays, Firmware::IgnoresNudges].get(random.below(5)).copied();
            let identities = Identities::new(random.below(2) == 0, random.below(2) == 0);
            Device::new(index, kind, firmware.unwrap_or(Firmware::HandlesNudges), identities)
        });
        Self {
            trace: vec![format!("{kind:?} in {waves} waves of {devices:?}")],
            random,
            kind,
            cluster: ModelDirectory::new(kind, waves),
            devices,
            leader: Default::default(),
            backup: None,
            is_on_hold: false,
            is_restored: false,
            hubs_down: BTreeSet::from_iter((kind == Evacuation).then_some(SOURCE)),
            outside_events: 0,
            has_faults: true,
        }
    }

    pub fn phase(&self) -> Phase {
        self.cluster.migration().head.phase
    }

    pub fn run(&mut self) {
        let (start_step, rollback_step) = (self.random.below(8), self.random.below(160));
        let restore_step = self.random.below(500);
        let backup_step = self.random.below(restore_step / 2 + 1);
        // Half of the runs have no outside writes, so that most members reach the end of their migration.
        let has_writes = self.random.below(2) == 0;
        for step in 0..30 + self.random.below(220) {
            if step == backup_step {
                self.trace.push("backup".to_owned());
                self.backup = Some(self.cluster.model.clone());
            }
            if step == start_step {
                self.command(MigrationAction::Start { accepts_no_lever: true });
            }
            if step == rollback_step {
                self.undo();
            }
            if step == restore_step {
                self.restore();
            }
            self.random_step(has_writes);
            self.assert_safety();
        }
        self.settle_down();
        self.assert_progress();
        self.end_migration();
        self.assert_one_rule();
        self.assert_nothing_is_left();
    }

    fn random_step(&mut self, has_writes: bool) {
        let index = self.random.below(DEVICES);
        self.cluster.now.0 += 500;
        match self.random.below(290) {
            0..2 => self.command(MigrationAction::Pause),
            2..10 => self.command(MigrationAction::Resume),
            10..16 => self.command(MigrationAction::Release(WaveNo(1))),
            16 if has_writes => self.command(MigrationAction::Complete { stragglers_max: 2 }),
            17..22 => self.change_leader(),
            22..24 => self.cluster.now.0 += 400_000,
            24..30 if index == 0 => {
                self.outside_events += 1;
                let device = &mut self.devices[index];
                (device.is_disabled, device.was_ever_disabled) = (!device.is_disabled, true);
            }
            30..38 => self.run_driver(index),
            38..46 => self.start_report(index),
            46..56 => self.finish_report(index),
            56..74 if self.devices[index].firmware != Firmware::Stays || self.random.below(4) == 0 => {
                self.register(index)
            }
            74..84 => self.deliver_nudge(index),
            84..88 if has_writes => self.write_outside(index),
            88..94 if self.is_on_hold => self.sweep(),
            94..96 if self.is_restored => self.undo(),
            96..99 => self.check_former_member(index),
            99 | 150 => self.toggle_outage([SOURCE, TARGET][index]),
            100..106 => {
                let nudge = (self.random.below(8) > 0).then_some(Nudge::Disconnect(10));
                self.command(MigrationAction::SetNudge(nudge));
            }
            106..108 => self.toggle_revocation(index),
            108..110 if self.phase() == Phase::RollingBack => self.undo(),
            110..113 => self.find_straggler(index),
            113..150 => self.run_disconnect(index),
            _ => self.run_leader(index),
        }
    }

    /// Stops the faults, and lets the migration do all that it can.
    fn settle_down(&mut self) {
        self.trace.push("faults stop".to_owned());
        self.has_faults = false;
        self.devices.iter_mut().for_each(|device| device.is_disabled = false);
        while self.is_on_hold {
            self.devices.iter_mut().for_each(|device| device.finish_registration(&self.hubs_down));
            self.sweep();
        }
        // Only an evacuation can finish without its source.
        let is_fleeing = self.kind == MigrationKind::Evacuation
            && !matches!(self.phase(), Phase::RollingBack | Phase::RolledBack);
        self.hubs_down.retain(|hub| *hub == SOURCE && is_fleeing);
        self.outside_events += 1;
        if self.cluster.migration().nudge().is_none() {
            self.command(MigrationAction::SetNudge(Some(Nudge::Method("reprovision".to_owned()))));
        }
        self.command(MigrationAction::Resume);
        self.command(MigrationAction::Start { accepts_no_lever: true });
        self.command(MigrationAction::Release(WaveNo(1)));
        for (round, index) in (0..80).flat_map(|round| (0..DEVICES).map(move |index| (round, index))) {
            self.cluster.now.0 += 1_000;
            self.finish_report(index);
            self.run_driver(index);
            self.run_leader(index);
            self.deliver_nudge(index);
            self.run_disconnect(index);
            // A device now registers only if it was nudged or disconnected, or from time to time while it is offline.
            let device = &self.devices[index];
            let is_offline = device.has_failed || self.hubs_down.contains(device.hub);
            let is_prompted =
                device.is_nudged || device.identities.at(device.hub) == ObservedIdentity::Marked;
            if device.assigning.is_none()
                && device.firmware != Firmware::Stays
                && (is_prompted || is_offline && round % 16 == 0)
            {
                self.register(index);
            }
            self.outside_events += u32::from(self.devices[index].assigning.is_some());
            self.devices[index].finish_registration(&self.hubs_down);
            self.assert_safety();
        }
    }

    /// Ends the migration despite any stragglers. A new leader then checks the former members.
    fn end_migration(&mut self) {
        self.command(MigrationAction::Complete { stragglers_max: 2 });
        (0..5).for_each(|round| self.run_driver(round % DEVICES));
        assert!(self.phase().is_terminal(), "the migration is still {}", self.phase());
        self.change_leader();
        // A repair changes the epoch, which causes a second check.
        (0..2 * DEVICES).for_each(|index| self.check_former_member(index % DEVICES));
        (0..DEVICES).for_each(|index| self.find_straggler(index));
        self.assert_safety();
        self.hubs_down.clear();
        (0..8 * DEVICES).for_each(|index| self.run_disconnect(index % DEVICES));
    }

    pub fn inject_fault(&mut self) -> bool {
        self.has_faults && self.random.below(16) == 0
    }

    fn command(&mut self, action: MigrationAction) {
        if self.cluster.step(action.clone()).is_ok() {
            self.trace.push(format!("step: {action:?}"));
        }
    }

    fn undo(&mut self) {
        let (at_once, follows) = [(true, false), (false, false), (false, true)][self.random.below(3)];
        let nudge = (self.random.below(4) == 0).then_some(Nudge::Disconnect(10));
        self.command(MigrationAction::Return(Rollback { at_once, follows, nudge }));
        self.command(MigrationAction::RollBack { at_once });
        self.command(MigrationAction::Cancel);
    }

    fn toggle_outage(&mut self, hub: &'static str) {
        self.outside_events += 1;
        if !self.hubs_down.remove(hub) {
            self.hubs_down.insert(hub);
        }
        self.trace.push(format!("hubs down: {:?}", self.hubs_down));
    }

    fn change_leader(&mut self) {
        self.trace.push("leader changes".to_owned());
        self.leader = Default::default();
    }

    fn restore(&mut self) {
        self.trace.push("restore".to_owned());
        self.cluster.restore(self.backup.take().unwrap());
        (self.is_on_hold, self.is_restored) = (true, true);
        for device in &mut self.devices {
            // A registration in progress can fail, which leaves the device at its hub.
            let may_be_on_target = device.hub == TARGET || device.assigning == Some(TARGET);
            device.has_untraced_move = may_be_on_target && device.enrolled_hub != TARGET;
        }
        self.change_leader();
    }

    /// Changes a device's labels, status or hub, imports it again, or removes it.
    fn write_outside(&mut self, index: usize) {
        // The rule does not cover later writes to a device that ended in agreement with Azure.
        let is_member = self.cluster.mapping(index).is_some_and(|mapping| mapping.member.is_some());
        if !is_member && !self.cluster.outcome(index).is_some_and(MemberOutcome::is_unconfirmed) {
            return;
        }
        let labels = Labels::parse([("ring", self.random.below(1_000).to_string())]).ok();
        let command = match self.random.below(7) {
            0 | 1 => Command::Assign(Assign { labels, ..assignment(index) }),
            2 => Command::Assign(Assign { status: Some(Status::Disabled), ..assignment(index) }),
            3 | 4 => Command::Assign(Assign { labels, ..import(index) }),
            5 => {
                Command::Assign(Assign { hub: HUBS[self.random.below(3)].parse().ok(), ..assignment(index) })
            }
            _ => Command::Remove(Remove { device: device_id(index), precondition: Precondition::None }),
        };
        self.trace.push(format!("d{index}: {command:?}"));
        let before = self.cluster.mapping(index);
        let _ = self.cluster.propose(command);
        self.devices[index].was_reassigned |=
            before.as_ref().map(|before| before.hub) != self.cluster.mapping(index).map(|after| after.hub);
        if let Some((before, after)) = before.zip(self.cluster.mapping(index)) {
            let must_stay = before.hub == after.hub;
            assert!(
                !must_stay || before.member.is_some() == after.member.is_some(),
                "d{index}: left its migration, but not its hub"
            );
        }
    }

    /// Takes the migration driver's next step.
    fn run_driver(&mut self, index: usize) {
        match (next_step(self.cluster.migration(), self.cluster.now, 0), self.cluster.epoch(index)) {
            (NextStep::ReturnAtOnce, Some(epoch)) => {
                let member = self.cluster.mapping(index).and_then(|mapping| mapping.member);
                if member.is_some_and(|member| self.cluster.migration().returns_without_evidence(&member)) {
                    let (event, evidence) = (MemberEvent::Returned, EvidenceSource::Operator);
                    let members = vec![(device_id(index), epoch)];
                    self.command(MigrationAction::UpdateMembers(MemberUpdate { event, evidence, members }));
                }
            }
            (NextStep::Propose(action @ (MigrationAction::Finalize { .. } | MigrationAction::Finish)), _)
                if !self.is_on_hold =>
            {
                self.command(action);
            }
            (NextStep::Propose(MigrationAction::Settle), _) => self.command(MigrationAction::Settle),
            _ => {}
        }
    }

    /// Starts a registration, or completes the one in progress.
    fn register(&mut self, index: usize) {
        self.outside_events += 1;
        let device = &mut self.devices[index];
        if device.assigning.is_some() {
            device.finish_registration(&self.hubs_down);
        } else if !device.is_disabled {
            device.assigning = match device.kind {
                EnrollmentKind::Individual => Some(device.enrolled_hub),
                // The hook refuses during a hold.
                EnrollmentKind::GroupWithHook if self.is_on_hold => None,
                EnrollmentKind::GroupWithHook => {
                    let hub =
                        self.cluster.destination(index).map_or(device.hub, |hub| self.cluster.hub_name(hub));
                    if let Some(epoch) = self.cluster.epoch(index).filter(|_| hub == TARGET) {
                        self.cluster.record(index, epoch, MemberEvent::Instructed);
                    }
                    self.leader[index].has_hook = true;
                    Some(hub)
                }
                _ => Some(device.hub),
            };
            device.is_nudged &= device.assigning.is_none();
        }
        self.trace.push(format!("d{index}: {:?}, assigning {:?}", device.registration(), device.assigning));
    }
}
