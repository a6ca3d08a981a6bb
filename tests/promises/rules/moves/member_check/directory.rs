//! The replicated side of the simulation: a directory with one staged migration.

use berth_core::member_check::{MoveDirection, MoveState};
use berth_core::migration::{
    MemberOutcome, Migration, MigrationSpec, Mode, Nudge, Population, Ramp, Selector, Target, WaveSize,
    pause_after_restore,
};
use berth_core::model::Model;
use berth_core::reconcile::{
    HubFact, JudgeInput, ObservedIdentity, ObservedRegistration, Twins, Verdict, VerifyTrigger, judge,
};
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, Epoch, EvidenceSource, HubName, HubNo, HubPatch, Mapping,
    MemberEvent, MemberUpdate, MigrationAction, MigrationNo, MigrationStep, ObjectPatch, ObjectPrecondition,
    Origin, Outcome, Precondition, Proposal, Rejection, Revision, ScopePatch, StageChunk, StampPatch, Status,
    Timestamp, TopologyEdit, View, WaveNo,
};

pub const DEVICES: usize = 2;
pub const SOURCE: &str = "source.example";
pub const TARGET: &str = "target.example";
pub const THIRD: &str = "third.example";
pub const HUBS: [&str; 3] = [SOURCE, TARGET, THIRD];
const SCOPE: &str = "0ne1";
const MIGRATION: MigrationNo = MigrationNo(1);

pub fn device_id(index: usize) -> DeviceId {
    format!("d{index}").parse().unwrap()
}

/// An operator's assignment that changes nothing.
pub fn assignment(index: usize) -> Assign {
    Assign {
        device: device_id(index),
        hub: None,
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: SCOPE.parse().ok(),
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Placed,
        evidence: EvidenceSource::Operator,
    }
}

/// A row of the source hub's export.
pub fn import(index: usize) -> Assign {
    let (hub, status) = (SOURCE.parse().ok(), Some(Status::Assigned));
    Assign { hub, status, origin: Origin::Imported, evidence: EvidenceSource::Import, ..assignment(index) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationKind {
    Handover,
    CutOver,
    /// An evacuation from a lost source.
    Evacuation,
}

pub struct ModelDirectory {
    pub model: Model,
    pub now: Timestamp,
}

impl ModelDirectory {
    /// With two waves, each device has its own.
    pub fn new(kind: MigrationKind, waves: u16) -> Self {
        let mut cluster = Self { model: Model::default(), now: Timestamp(1_700_000_000_000) };
        let hubs: [HubName; 3] = HUBS.map(|name| name.parse().unwrap());
        let mut patches = vec![ObjectPatch::Stamp(StampPatch::new("s".parse().unwrap()))];
        patches.extend(
            hubs.clone()
                .map(|hub| ObjectPatch::Hub(HubPatch { stamp: "s".parse().ok(), ..HubPatch::new(hub) })),
        );
        patches.push(ObjectPatch::Scope(ScopePatch {
            linked_hubs: Some(hubs.to_vec()),
            service_host: Some("dps.example".to_owned()),
            ..ScopePatch::new(SCOPE.parse().unwrap())
        }));
        let patches = patches.into_iter().map(|patch| (ObjectPrecondition::Any, patch)).collect();
        cluster
            .propose(Command::Topology(TopologyEdit { patches, deletes: Vec::new(), prune: false }))
            .unwrap();
        cluster.propose(Command::BatchAssign((0..DEVICES).map(import).collect())).unwrap();

        let [source, target, _] = hubs;
        let is_evacuation = kind == MigrationKind::Evacuation;
        let waves = if is_evacuation { 1 } else { waves };
        let selector = Selector { hub: Some(source.clone()), ..Selector::default() };
        let spec = MigrationSpec {
            name: String::new(),
            mode: if kind == MigrationKind::Handover { Mode::Handover } else { Mode::CutOver },
            population: Population::Selected(selector),
            target: Target::Hub(target.clone()),
            waves: (1..waves).map(|_| WaveSize::Devices(1)).chain([WaveSize::Rest]).collect(),
            routes: Vec::new(),
            traffic: Vec::new(),
            cordons_source: is_evacuation,
            overcommits: true,
            is_automatic: is_evacuation,
            ramp: Ramp { nudge: Some(Nudge::Method("reprovision".to_owned())), ..Ramp::default() },
            planned: None,
            is_source_lost: is_evacuation,
            accepted: Default::default(),
        };
        cluster.propose(Command::CreateMigration(Box::new(spec))).unwrap();
        let members =
            (0..DEVICES).zip(0u16..).map(|(index, wave)| (device_id(index), WaveNo(wave % waves))).collect();
        cluster
            .step(MigrationAction::Stage(StageChunk { chunk: ChunkNo(0), source, target, members }))
            .unwrap();
        cluster.step(MigrationAction::Seal).unwrap();
        cluster
    }

    pub fn propose(&mut self, command: Command) -> Result<Outcome, Rejection> {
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

    /// Replaces the directory with a backup, as the store's restore does.
    pub fn restore(&mut self, backup: Model) {
        let revision = Revision(self.model.revision.0 + 1_000);
        self.model = backup;
        self.model.revision = revision;
        for index in 0..DEVICES {
            let restored = self.mapping(index).map(|mapping| Mapping { epoch: Epoch(revision.0), ..mapping });
            self.model.devices.extend(restored.map(|mapping| (device_id(index), mapping)));
        }
        for change in pause_after_restore(self.migration(), revision, self.now) {
            self.model.migrations.apply(&change);
        }
    }

    pub fn migration(&self) -> &Migration {
        self.model.migrations.get(MIGRATION).unwrap()
    }

    pub fn direction(&self) -> Option<MoveDirection> {
        MoveDirection::from_migration(self.migration())
    }

    pub fn mapping(&self, index: usize) -> Option<Mapping> {
        self.model.device(&device_id(index))
    }

    pub fn epoch(&self, index: usize) -> Option<Epoch> {
        self.mapping(index).map(|mapping| mapping.epoch)
    }

    /// Returns the hub that lookups return.
    pub fn hub(&self, index: usize) -> Option<&'static str> {
        self.mapping(index)?.hub.map(|hub| self.hub_name(hub))
    }

    /// Returns a former member's outcome, unless it is the usual one.
    pub fn outcome(&self, index: usize) -> Option<MemberOutcome> {
        self.model.member_outcome(MIGRATION, &device_id(index))
    }

    pub fn pending(&self, index: usize) -> Option<MoveState> {
        MoveState::pending(&self.model.migrations, &self.mapping(index)?)
    }

    pub fn destination(&self, index: usize) -> Option<HubNo> {
        self.model.migrations.hub_to_register_at(&self.mapping(index)?)
    }

    pub fn hub_name(&self, hub: HubNo) -> &'static str {
        let name = &self.model.topology.hub(hub).unwrap().name;
        HUBS.into_iter().find(|hub| *hub == name.as_str()).unwrap()
    }

    pub fn judge(
        &self,
        index: usize,
        registration: &ObservedRegistration,
        trigger: VerifyTrigger,
    ) -> Verdict {
        let mapping = self.mapping(index);
        let move_kind = |mapping| self.model.migrations.move_kind(mapping);
        // The fleet model covers the registries. Here, only the hub that DPS names can be read.
        let assigned = registration.assigned_hub(&self.model.topology, &device_id(index));
        let identity = |no| match assigned == Some(no) && trigger != VerifyTrigger::Poll {
            true => ObservedIdentity::Enabled,
            false => ObservedIdentity::Unknown,
        };
        let identities = self.model.topology.hubs().map(|hub| (hub.no, identity(hub.no))).collect();
        let twins: Twins = self.model.topology.hubs().map(|hub| (hub.no, HubFact::Exempt)).collect();
        let case = JudgeInput {
            absent_ms: 0,
            scope: self.model.topology.scopes().next().unwrap(),
            device: &device_id(index),
            mapping: mapping.as_ref(),
            move_kind: mapping.as_ref().and_then(move_kind),
            registration,
            identities: &identities,
            twins: &twins,
            trigger,
            now: self.now,
        };
        judge(&self.model.topology, &case)
    }
}
