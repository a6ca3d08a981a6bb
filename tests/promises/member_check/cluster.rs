//! The replicated side of the simulation: a directory with one started migration.

use berth_core::member_check::{MoveDirection, MoveState};
use berth_core::migration::{Migration, MigrationSpec, Mode, Population, Ramp, Target, WaveSize};
use berth_core::model::Model;
use berth_core::reconcile::{JudgeInput, ObservedRegistration, Verdict, VerifyTrigger, judge};
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, Epoch, EvidenceSource, HubName, HubNo, HubPatch, Mapping,
    MemberEvent, MemberUpdate, MigrationAction, MigrationNo, MigrationStep, ObjectPatch, ObjectPrecondition,
    Origin, Outcome, Precondition, Proposal, Rejection, ScopePatch, StageChunk, StampPatch, Status,
    Timestamp, TopologyEdit, View, WaveNo,
};

pub const DEVICES: usize = 2;
pub const SOURCE: &str = "source.example";
pub const TARGET: &str = "target.example";
const SCOPE: &str = "0ne1";
const MIGRATION: MigrationNo = MigrationNo(1);

pub fn device_id(index: usize) -> DeviceId {
    format!("d{index}").parse().unwrap()
}

pub struct Cluster {
    pub model: Model,
    pub now: Timestamp,
}

impl Cluster {
    pub fn new(mode: Mode, feature_level: u32) -> Self {
        let mut cluster = Self { model: Model::default(), now: Timestamp(1_700_000_000_000) };
        cluster.model.feature_level = feature_level;
        let hubs: [HubName; 2] = [SOURCE, TARGET].map(|name| name.parse().unwrap());
        let mut patches = vec![ObjectPatch::Stamp(StampPatch::new("s".parse().unwrap()))];
        patches.extend(
            hubs.clone()
                .map(|hub| ObjectPatch::Hub(HubPatch { stamp: "s".parse().ok(), ..HubPatch::new(hub) })),
        );
        patches.push(ObjectPatch::Scope(ScopePatch {
            linked_hubs: Some(hubs.to_vec()),
            ..ScopePatch::new(SCOPE.parse().unwrap())
        }));
        let patches = patches.into_iter().map(|patch| (ObjectPrecondition::Any, patch)).collect();
        cluster
            .propose(Command::Topology(TopologyEdit { patches, deletes: Vec::new(), prune: false }))
            .unwrap();

        let [source, target] = hubs;
        let assign = |index| Assign {
            device: device_id(index),
            hub: Some(source.clone()),
            status: Some(Status::Assigned),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: SCOPE.parse().ok(),
            registration: None,
            precondition: Precondition::Absent,
            origin: Origin::Imported,
            evidence: EvidenceSource::Import,
        };
        cluster.propose(Command::BatchAssign((0..DEVICES).map(assign).collect())).unwrap();
        let spec = MigrationSpec {
            name: String::new(),
            mode,
            population: Population::Listed,
            target: Target::Hub(target.clone()),
            waves: vec![WaveSize::Rest],
            routes: Vec::new(),
            traffic: Vec::new(),
            cordons_source: false,
            overcommits: true,
            is_automatic: false,
            ramp: Ramp::default(),
            planned: None,
        };
        cluster.propose(Command::CreateMigration(Box::new(spec))).unwrap();
        let members = (0..DEVICES).map(|index| (device_id(index), WaveNo(0))).collect();
        let chunk = StageChunk { chunk: ChunkNo(0), source, target, members };
        for action in [
            MigrationAction::Stage(chunk),
            MigrationAction::Seal,
            MigrationAction::Start { accepts_no_lever: true },
        ] {
            cluster.step(action).unwrap();
        }
        cluster
    }

    fn propose(&mut self, command: Command) -> Result<Outcome, Rejection> {
        let proposal = Proposal {
            request_id: None,
            payload_hash: 0,
            actor: String::new(),
            reason: String::new(),
            command,
        };
        self.model.propose(&proposal, self.now)
    }

    pub fn step(&mut self, action: MigrationAction) -> Result<Outcome, Rejection> {
        self.propose(Command::Migration(MigrationStep { migration: MIGRATION, expected: None, action }))
    }

    /// Returns true if the event changed the member.
    pub fn record(&mut self, index: usize, epoch: Epoch, event: MemberEvent) -> bool {
        let update =
            MemberUpdate { event, evidence: EvidenceSource::Dps, members: vec![(device_id(index), epoch)] };
        matches!(
            self.step(MigrationAction::UpdateMembers(update)),
            Ok(Outcome::MigrationStepped { members: 1.., .. })
        )
    }

    pub fn migration(&self) -> &Migration {
        self.model.migrations.get(MIGRATION).unwrap()
    }

    pub fn direction(&self) -> MoveDirection {
        MoveDirection::from_migration(self.migration()).unwrap()
    }

    pub fn mapping(&self, index: usize) -> Mapping {
        self.model.device(&device_id(index)).unwrap()
    }

    pub fn pending(&self, index: usize) -> Option<MoveState> {
        MoveState::pending(&self.model.migrations, &self.mapping(index))
    }

    pub fn destination(&self, index: usize) -> HubNo {
        self.model.migrations.hub_to_register_at(&self.mapping(index)).unwrap()
    }

    pub fn hub_name(&self, hub: HubNo) -> &'static str {
        if self.model.topology.hub(hub).unwrap().name.as_str() == SOURCE { SOURCE } else { TARGET }
    }

    pub fn judge(&self, index: usize, registration: &ObservedRegistration) -> Verdict {
        let mapping = self.mapping(index);
        let case = JudgeInput {
            scope: self.model.topology.scopes().next().unwrap(),
            device: &device_id(index),
            mapping: Some(&mapping),
            move_kind: self.model.migrations.move_kind(&mapping),
            registration,
            identity: None,
            trigger: VerifyTrigger::Move,
            now: self.now,
        };
        judge(&self.model.topology, &case)
    }
}
