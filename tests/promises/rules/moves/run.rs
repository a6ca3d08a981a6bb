//! Runs migration commands and checks each step against the shadow model.

use std::assert_matches;

use berth_core::migration::{MigrationSpec, Mode, Population, Ramp, Selector, Target, WaveSize};
use berth_core::{
    ChunkNo, Command, DeviceId, EvidenceSource, HubName, MemberEvent, MemberUpdate, MigrationAction,
    MigrationNo, MigrationStep, StageChunk, Timestamp, View, WaveNo,
};
use berth_tests::migration_steps::{Intention, initial_devices, resolve_intention};
use berth_tests::strategies::{HUBS, START_TIME, anonymous, small_world};

use super::ShadowModel;
use crate::rules::support::{CheckedModel, StepResult};

pub(super) struct MigrationRun {
    pub(super) checked: CheckedModel,
    pub(super) shadow: ShadowModel,
    now: Timestamp,
}

impl MigrationRun {
    pub(super) fn new() -> Self {
        let (mut checked, shadow, now) = (CheckedModel::new(1_000), ShadowModel::default(), START_TIME);
        for command in [Command::Topology(small_world()), initial_devices()] {
            let step = checked.step(&anonymous(command), now);
            assert_matches!(step, StepResult::Accepted(_), "setup failed: {step:?}");
        }
        Self { checked, shadow, now }
    }

    fn propose(&mut self, command: Command) -> StepResult {
        self.now.0 += 1_000;
        let before = self.checked.model.clone();
        let step = self.checked.step(&anonymous(command.clone()), self.now);
        if let StepResult::Accepted(outcome) = &step {
            self.shadow.check_command(&before, &self.checked.model, &command, outcome);
        }
        self.shadow.check(&self.checked.model);
        step
    }

    pub(super) fn execute(mut self, intentions: &[Intention]) -> Self {
        for intention in intentions {
            self.propose(resolve_intention(&self.checked.model, intention));
        }
        self
    }

    /// Starts a handover, instructs two of its three members, and lets an evacuation take all three.
    pub(super) fn after_takeover() -> Self {
        let mut run = Self::new();
        let hub = |index: usize| HUBS[index].parse::<HubName>().unwrap();
        let devices = ["d0", "d3", "d#7"].map(|name| name.parse::<DeviceId>().unwrap());
        let handover = MigrationSpec {
            mode: Mode::Handover,
            target: Target::Hub(hub(3)),
            ..cut_over(Target::Hub(hub(3)))
        };
        let selector = Selector { hub: Some(hub(0)), ..Selector::default() };
        let evacuation = MigrationSpec {
            population: Population::Selected(selector),
            cordons_source: true,
            is_automatic: true,
            ..cut_over(Target::Hub(hub(3)))
        };
        let members = devices.iter().map(|device| (device.clone(), WaveNo(0))).collect();
        let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(3), members };
        let epoch = |device| run.checked.model.device(device).unwrap().epoch;
        let instructed = devices[..2].iter().map(|device| (device.clone(), epoch(device))).collect();
        let instructed = MemberUpdate {
            event: MemberEvent::Instructed,
            evidence: EvidenceSource::Dps,
            members: instructed,
        };
        let step_command = |no, action| {
            Command::Migration(MigrationStep { migration: MigrationNo(no), expected: None, action })
        };
        for command in [
            Command::CreateMigration(Box::new(handover)),
            step_command(1, MigrationAction::Stage(chunk.clone())),
            step_command(1, MigrationAction::Seal),
            step_command(1, MigrationAction::Start { accepts_no_lever: true }),
            step_command(1, MigrationAction::UpdateMembers(instructed)),
            Command::CreateMigration(Box::new(evacuation)),
            step_command(2, MigrationAction::Stage(chunk)),
        ] {
            let step = run.propose(command);
            assert_matches!(step, StepResult::Accepted(_), "setup failed: {step:?}");
        }
        run
    }
}

/// A single-wave cut-over of listed devices.
pub(crate) fn cut_over(target: Target) -> MigrationSpec {
    MigrationSpec {
        name: String::new(),
        mode: Mode::CutOver,
        population: Population::Listed,
        target,
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: true,
        is_automatic: false,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    }
}
