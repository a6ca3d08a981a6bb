//! Runs the state machine in memory, beside a model that keeps a full table for each revision.

use std::collections::BTreeMap;

use berth_core::migration::{MigrationSpec, Population, Selector, Target};
use berth_core::model::Model;
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, Epoch, Labels, MigrationAction, MigrationNo, MigrationStep, Outcome,
    Precondition, Proposal, Rejection, Remove, Revision, StageChunk, Timestamp, View, WaveNo,
};
use berth_proto::convert::{mapping_message, time_message};
use berth_proto::disk::encode_proposal;
use berth_proto::v1::DeviceState;
use berth_store::machine::{
    Delivery, HistoryError, Image, NodeRecord, RestoreOptions, Selection, Snapshot, Start, Watcher,
};
use berth_store::payload::{Genesis, Payload, RaiseLevel};
use berth_store::raft::{Entry, EntryPayload, log_id};
use berth_tests::migration_steps::initial_devices;
use berth_tests::strategies::{HUBS, START_TIME, anonymous, small_world};
use proptest::sample::Index;

use crate::rules::moves::run::cut_over;

/// Each device's epoch and state.
pub type Table = BTreeMap<String, (u64, DeviceState)>;

pub struct Past {
    pub table: Table,
    pub time: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    pub revision: u64,
    pub time: prost_types::Timestamp,
    pub device: String,
    pub epoch: u64,
    pub before: Option<DeviceState>,
    pub after: Option<DeviceState>,
}

pub struct ChangeLogBed {
    image: Option<Image>,
    pub model: Model,
    pub revisions: BTreeMap<u64, Past>,
    now: Timestamp,
    restores: u64,
}

impl ChangeLogBed {
    pub fn new(feature_level: u32) -> Self {
        let (model, revisions) = (Model::default(), BTreeMap::new());
        let mut bed = Self { image: None, model, revisions, now: START_TIME, restores: 0 };
        let cluster_id = uuid::Uuid::from_u128(1);
        bed.apply(Payload::genesis(&Genesis { stamp_ms: START_TIME.0, cluster_id, hash_key: [7; 16] }));
        bed.raise_level(feature_level);
        bed.remember();
        bed.write(Command::Topology(small_world())).unwrap();
        bed.write(initial_devices()).unwrap();
        bed
    }

    pub fn snapshot(&self) -> Snapshot {
        self.image.as_ref().unwrap().snapshot()
    }

    pub fn table(&self) -> &Table {
        &self.revisions.last_key_value().unwrap().1.table
    }

    fn apply(&mut self, payload: Payload) {
        let entry = Entry { log_id: log_id(1, 1), payload: EntryPayload::Normal(payload) };
        self.image = Some(Image::replay(self.image.take(), &[entry]).unwrap());
    }

    fn remember(&mut self) {
        let model = &self.model;
        let rows = model.devices.keys().map(|id| {
            let mapping = model.device(id).unwrap();
            let labels = model.label_set(mapping.labels);
            let m = mapping_message(&model.topology, &model.migrations, labels, id.as_str(), &mapping);
            let state = DeviceState {
                registration_id: (!m.scope.is_empty() && model.feature_level() >= 6)
                    .then_some(m.registration_id),
                hub: m.hub,
                stamp: m.stamp,
                status: m.status,
                scope: m.scope,
                labels: m.labels,
            };
            (m.device_id, (m.epoch, state))
        });
        self.revisions.insert(model.revision.0, Past { table: rows.collect(), time: self.now });
        assert_eq!(self.snapshot().revision(), model.revision);
    }

    pub fn write(&mut self, command: Command) -> Result<Outcome, Rejection> {
        self.propose(&anonymous(command))
    }

    pub fn propose(&mut self, proposal: &Proposal) -> Result<Outcome, Rejection> {
        // Some revisions share their time.
        let now = Timestamp(self.now.0 + self.model.revision.0 % 3 * 700);
        let outcome = self.model.propose(proposal, now)?;
        self.now = now;
        self.apply(Payload::commands(now.0, &[encode_proposal(proposal).unwrap()]).unwrap());
        self.remember();
        Ok(outcome)
    }

    pub fn step(&mut self, no: u32, action: MigrationAction) -> Result<Outcome, Rejection> {
        self.write(Command::Migration(MigrationStep { migration: MigrationNo(no), expected: None, action }))
    }

    /// Assigns devices with long IDs to a hub. Every hundredth has the largest possible labels.
    pub fn import(&mut self, count: usize, hub: usize) {
        let Command::BatchAssign(template) = initial_devices() else { unreachable!() };
        let mut world = small_world();
        for (_, patch) in &mut world.patches {
            match patch {
                berth_core::ObjectPatch::Stamp(stamp) => {
                    (stamp.capacity_soft, stamp.capacity_hard) = (Some(None), Some(None))
                }
                berth_core::ObjectPatch::Hub(hub) => {
                    (hub.capacity_soft, hub.capacity_hard) = (Some(None), Some(None))
                }
                _ => {}
            }
        }
        let assigns = (0..count).map(|no| {
            let labels = (0..8).map(|key| (format!("{key:063}"), format!("{:063}", no + count)));
            let (device, hub) =
                (format!("{no:0width$}", width = 128 - no % 100).parse().unwrap(), HUBS[hub].parse().ok());
            Assign {
                device,
                hub,
                labels: (no % 100 == 0).then(|| Labels::parse(labels).unwrap()),
                ..template[0].clone()
            }
        });
        self.write(Command::Topology(world)).unwrap();
        self.write(Command::BatchAssign(assigns.collect())).unwrap();
    }

    pub fn remove(&mut self, id: &str) {
        self.write(Command::Remove(Remove { device: id.parse().unwrap(), precondition: Precondition::None }))
            .unwrap();
    }

    /// Creates a migration of the available devices of a hub, and seals it. Returns its number.
    pub fn stage(&mut self, mut create: Proposal, source: usize, target: usize) -> Option<u32> {
        let (source, target) = (HUBS[source].parse().unwrap(), HUBS[target].parse().unwrap());
        let Command::CreateMigration(spec) = &mut create.command else { unreachable!() };
        if spec.cordons_source {
            spec.population =
                Population::Selected(Selector { hub: Some(Clone::clone(&source)), ..Selector::default() });
        }
        let (is_evacuation, hub) = (spec.cordons_source, self.model.topology.hub_named(&source)?.no);
        let is_available = |id: &&DeviceId| {
            self.model.device(id).is_some_and(|m| m.hub == Some(hub) && (is_evacuation || m.member.is_none()))
        };
        let members: Vec<_> =
            self.model.devices.keys().filter(is_available).map(|id| (id.clone(), WaveNo(0))).collect();
        let Ok(Outcome::MigrationStepped { migration: MigrationNo(no), .. }) = self.propose(&create) else {
            return None;
        };
        for (chunk, members) in (0..).zip(members.chunks(members.len() / 2 + 1)) {
            let (source, target) = (source.clone(), Clone::clone(&target));
            let chunk = StageChunk { chunk: ChunkNo(chunk), source, target, members: members.to_vec() };
            self.step(no, MigrationAction::Stage(chunk)).ok()?;
        }
        self.step(no, MigrationAction::Seal).ok().map(|_| no)
    }

    pub fn cut_over(&mut self, source: usize, target: usize, is_evacuation: bool) {
        let spec = cut_over(Target::Hub(HUBS[target].parse().unwrap()));
        let spec = MigrationSpec { cordons_source: is_evacuation, is_automatic: is_evacuation, ..spec };
        if let Some(no) = self.stage(anonymous(Command::CreateMigration(Box::new(spec))), source, target) {
            let _ = self.step(no, MigrationAction::Start { accepts_no_lever: true });
        }
    }

    fn pick(&self, index: &Index) -> u32 {
        let numbers: Vec<_> = self.model.migrations.iter().map(|migration| migration.head.no.0).collect();
        if numbers.is_empty() { 1 } else { *index.get(&numbers) }
    }

    pub fn roll_back(&mut self, index: &Index) {
        let _ = self.step(self.pick(index), MigrationAction::RollBack { at_once: false });
    }

    pub fn end(&mut self, index: &Index) {
        let no = self.pick(index);
        let _ = self.step(no, MigrationAction::Complete { stragglers_max: u64::MAX });
        for chunk in 0..3 {
            let _ =
                self.step(no, MigrationAction::Finalize { chunk: ChunkNo(chunk), leaves_stragglers: true });
        }
        let _ = self.step(no, MigrationAction::Finish);
        while self.step(no, MigrationAction::Forget).is_ok() {}
    }

    pub fn raise_level(&mut self, feature_level: u32) {
        self.apply(Payload::raise_level(&RaiseLevel { stamp_ms: self.now.0, feature_level }));
        self.model.feature_level = feature_level;
    }

    pub fn trim(&mut self, bytes_max: u64) {
        self.apply(Payload::trim_history(self.now.0, bytes_max));
        assert!(self.snapshot().history_bytes() <= bytes_max);
    }

    pub fn reset_clock(&mut self) {
        self.now.0 -= 1_000;
        self.apply(Payload::reset_clock(self.now.0));
        self.revisions.values_mut().for_each(|past| past.time = past.time.min(self.now));
        self.adopt_metadata();
    }

    pub fn restore(&mut self) {
        self.restores += 1;
        self.now = Timestamp(START_TIME.0 + self.restores * 86_400_000);
        let (name, address) = ("n1".to_owned(), "127.0.0.1:1".to_owned());
        let node = NodeRecord {
            incarnation: uuid::Uuid::nil(),
            name,
            peer_addr: address.clone(),
            client_addr: address,
        };
        let options = RestoreOptions { node, new_cluster: None, known_epoch: 0, now_ms: self.now.0 };
        self.image.as_mut().unwrap().detach(&options).unwrap();
        // A restored cluster has the feature level of this build.
        self.model.feature_level = self.snapshot().cluster().unwrap().feature_level;
        let revision = self.snapshot().revision();
        for id in self.model.devices.clone().into_keys() {
            let mapping =
                berth_core::Mapping { epoch: Epoch(revision.0), revision, ..self.model.device(&id).unwrap() };
            self.model.devices.insert(id, mapping);
        }
        self.adopt_metadata();
    }

    /// The model has no rules for a restore or a clock reset, which also change migrations.
    fn adopt_metadata(&mut self) {
        let snapshot = self.snapshot();
        (self.model.revision, self.model.migrations) = (snapshot.revision(), snapshot.migrations().clone());
        self.remember();
    }

    /// Derives the events after a revision from the model's tables.
    pub fn expected(&self, selection: &Selection, after: u64) -> Vec<Event> {
        let mut events = Vec::new();
        let revisions: Vec<_> = self.revisions.range(after..).collect();
        for pair in revisions.windows(2) {
            let ((_, old), (revision, new)) = (pair[0], pair[1]);
            let ids: std::collections::BTreeSet<_> = old.table.keys().chain(new.table.keys()).collect();
            for id in ids {
                let (old_row, new_row) = (old.table.get(id), new.table.get(id));
                let (before, after) = (old_row.map(|row| &row.1), new_row.map(|row| &row.1));
                if before != after
                    && before.iter().chain(&after).any(|state| is_selected(selection, id, state))
                {
                    events.push(Event {
                        revision: *revision,
                        time: time_message(new.time),
                        device: id.clone(),
                        epoch: new_row.or(old_row).unwrap().0,
                        before: before.cloned(),
                        after: after.cloned(),
                    });
                }
            }
        }
        events
    }

    pub fn read(&self, selection: &Selection, start: Start) -> Result<Vec<Delivery>, HistoryError> {
        let (snapshot, mut deliveries) = (self.snapshot(), Vec::new());
        let mut watcher = Watcher::new(&snapshot, selection.clone(), start, false)?;
        while !watcher.has_passed(snapshot.revision()) {
            deliveries.extend(watcher.step(&snapshot)?);
        }
        assert!(deliveries.is_sorted_by_key(|delivery| delivery.revision));
        Ok(deliveries)
    }

    pub fn events(&self, selection: &Selection, start: Start) -> Result<Vec<Event>, HistoryError> {
        let mut events: Vec<_> = self.read(selection, start)?.iter().flat_map(events_of).collect();
        events.sort_by(|a, b| (a.revision, &a.device).cmp(&(b.revision, &b.device)));
        Ok(events)
    }
}

fn is_selected(selection: &Selection, id: &str, state: &DeviceState) -> bool {
    let filter = &selection.filter;
    (selection.devices.is_empty() || selection.devices.contains(id.as_bytes()))
        && ["", &state.hub].contains(&&*filter.hub)
        && ["", &state.stamp].contains(&&*filter.stamp)
        && filter.statuses.iter().all(|status| *status == state.status)
}

fn events_of(delivery: &Delivery) -> impl Iterator<Item = Event> {
    let time = delivery.message.change.as_ref().and_then(|change| change.time).unwrap_or_default();
    delivery.message.devices.iter().cloned().map(move |event| Event {
        revision: delivery.revision.0,
        time,
        device: event.device_id,
        epoch: event.epoch,
        before: event.before,
        after: event.after,
    })
}

/// Builds a table from an `initial` stream, while the directory changes. It resumes as the client does.
pub struct Consumer {
    selection: Selection,
    pub table: BTreeMap<String, DeviceState>,
    /// Where the next stream starts, and whether it sends initial devices.
    resume: Option<(Revision, bool)>,
    stream: Option<(Watcher, Option<Snapshot>)>,
}

impl Consumer {
    pub fn new(selection: Selection) -> Self {
        Self { selection, table: BTreeMap::new(), resume: None, stream: None }
    }

    pub fn start_again(&mut self) {
        *self = Self::new(self.selection.clone());
    }

    pub fn disconnect_if(&mut self, breaks: bool) {
        self.stream.take_if(|_| breaks);
    }

    pub fn consume(&mut self, bed: &ChangeLogBed, steps: usize) {
        for _ in 0..steps {
            match self.step(bed) {
                Err(HistoryError::Trimmed(oldest)) => {
                    assert!(self.resume.is_none_or(|(revision, _)| revision.0 <= oldest.revision));
                    self.start_again();
                }
                other => other.unwrap(),
            }
        }
    }

    fn step(&mut self, bed: &ChangeLogBed) -> Result<(), HistoryError> {
        let newest = bed.snapshot();
        if self.stream.is_none() {
            let (revision, initial) = self.resume.unwrap_or((newest.revision(), true));
            self.stream = Some((
                Watcher::new(&newest, self.selection.clone(), Start::Revision(revision), initial)?,
                None,
            ));
        }
        let (watcher, pinned) = self.stream.as_mut().unwrap();
        *pinned = watcher.fixed_snapshot().map(|_| pinned.take().unwrap_or(newest.clone()));
        for delivery in watcher.step(pinned.as_ref().unwrap_or(&newest))? {
            for event in events_of(&delivery) {
                match event.after.filter(|state| is_selected(&self.selection, &event.device, state)) {
                    Some(state) => self.table.insert(event.device, state),
                    None => self.table.remove(&event.device),
                };
            }
            if delivery.is_resumable || delivery.is_initial {
                self.resume = Some((delivery.revision, delivery.is_initial));
            }
            if delivery.is_resumable {
                self.check_table(&bed.revisions[&delivery.revision.0].table);
            }
        }
        Ok(())
    }

    fn check_table(&self, expected: &Table) {
        let rows = expected.iter().map(|(id, (_, state))| (id, state));
        let is_equal = rows.filter(|(id, state)| is_selected(&self.selection, id, state)).eq(&self.table);
        assert!(is_equal, "events differ from the table {expected:?}: {:?}", self.table);
    }

    pub fn check_final(&mut self, bed: &ChangeLogBed) {
        while !self.stream.as_ref().is_some_and(|(watcher, _)| watcher.has_passed(bed.model.revision)) {
            self.consume(bed, 1);
        }
        self.check_table(bed.table());
    }
}
