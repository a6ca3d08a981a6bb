//! A reference implementation of [`View`]. Tests compare other implementations with it.

use std::collections::BTreeMap;

use crate::migration::{Chunk, MemberOutcome, MigrationChange, Migrations, TwinMark};
use crate::{
    ChunkNo, Decision, Delta, DeviceId, HubNo, LabelSetNo, Labels, Mapping, MigrationNo, Outcome, Proposal,
    REPLIES_MAX, Registration, RegistrationId, Rejection, Reply, RequestId, Revision, ScopeNo, Seats,
    StampNo, Timestamp, Topology, View, decide,
};

/// A simple, slow in-memory directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Model {
    /// Revision of the last accepted command.
    pub revision: Revision,
    /// Stored mappings. [`View::device`] returns the effective ones.
    pub devices: BTreeMap<DeviceId, Mapping>,
    /// Explicit registrations by scope and lower-cased ID.
    pub registrations: BTreeMap<(ScopeNo, String), DeviceId>,
    pub topology: Topology,
    pub hub_devices: BTreeMap<HubNo, u64>,
    pub hub_reserved: BTreeMap<HubNo, u64>,
    pub stamp_reserved: BTreeMap<StampNo, u64>,
    pub migrations: Migrations,
    pub chunks: BTreeMap<(MigrationNo, ChunkNo), Chunk>,
    /// Only outcomes that are exceptions to the migration's default.
    pub member_outcomes: BTreeMap<(MigrationNo, DeviceId), MemberOutcome>,
    pub twin_marks: BTreeMap<(MigrationNo, DeviceId), TwinMark>,
    pub scope_devices: BTreeMap<ScopeNo, u64>,
    pub label_sets: BTreeMap<LabelSetNo, Labels>,
    pub label_set_devices: BTreeMap<LabelSetNo, u64>,
    pub replies: BTreeMap<RequestId, Reply>,
    /// The newest timestamp among evicted request IDs.
    pub evicted_until: Option<Timestamp>,
    pub replies_max: u64,
    pub feature_level: u32,
    empty: Labels,
}

impl Default for Model {
    fn default() -> Self {
        Self::with_replies_max(REPLIES_MAX)
    }
}

impl Model {
    pub fn with_replies_max(replies_max: u64) -> Self {
        Self {
            feature_level: crate::FEATURE_LEVEL,
            revision: Revision(0),
            devices: BTreeMap::new(),
            registrations: BTreeMap::new(),
            topology: Topology::default(),
            hub_devices: BTreeMap::new(),
            hub_reserved: BTreeMap::new(),
            stamp_reserved: BTreeMap::new(),
            migrations: Migrations::default(),
            chunks: BTreeMap::new(),
            member_outcomes: BTreeMap::new(),
            twin_marks: BTreeMap::new(),
            scope_devices: BTreeMap::new(),
            label_sets: BTreeMap::new(),
            label_set_devices: BTreeMap::new(),
            replies: BTreeMap::new(),
            evicted_until: None,
            replies_max,
            empty: Labels::default(),
        }
    }

    /// Decides and applies one proposal. A rejection changes nothing.
    pub fn propose(&mut self, proposal: &Proposal, now: Timestamp) -> Result<Outcome, Rejection> {
        let revision = self.revision.next();
        match decide(self, proposal, revision, now) {
            Decision::Accepted { outcome, delta } => {
                self.revision = revision;
                self.apply(&delta);
                Ok(outcome)
            }
            Decision::Repeated(outcome) => Ok(outcome),
            Decision::Rejected(rejection) => Err(rejection),
        }
    }

    fn apply(&mut self, delta: &Delta) {
        for (id, mapping) in &delta.devices {
            put(&mut self.devices, id.clone(), mapping.clone());
        }
        for (scope, id, device) in &delta.registrations {
            put(&mut self.registrations, (*scope, id.to_lowercase()), device.clone());
        }
        delta.hub_devices.iter().for_each(|&(no, change)| add(&mut self.hub_devices, no, change));
        delta.hub_reserved.iter().for_each(|&(no, change)| add(&mut self.hub_reserved, no, change));
        delta.stamp_reserved.iter().for_each(|&(no, change)| add(&mut self.stamp_reserved, no, change));
        delta.scope_devices.iter().for_each(|&(no, change)| add(&mut self.scope_devices, no, change));
        delta.label_set_devices.iter().for_each(|&(no, change)| add(&mut self.label_set_devices, no, change));
        for (no, labels) in &delta.label_sets {
            put(&mut self.label_sets, *no, labels.clone());
        }
        delta.topology.iter().for_each(|change| self.topology.apply(change));
        for change in &delta.migrations {
            match change {
                MigrationChange::Chunk(no, chunk, members) => {
                    put(&mut self.chunks, (*no, *chunk), members.clone());
                }
                MigrationChange::Outcome(no, device, outcome) => {
                    put(&mut self.member_outcomes, (*no, device.clone()), *outcome);
                }
                MigrationChange::Twin(no, device, mark) => {
                    put(&mut self.twin_marks, (*no, device.clone()), *mark)
                }
                _ => self.migrations.apply(change),
            }
        }
        if let Some(id) = delta.evicted_reply {
            self.replies.remove(&id);
            self.evicted_until = self.evicted_until.max(Some(id.time()));
        }
        if let Some((id, reply)) = &delta.reply {
            self.replies.insert(*id, reply.clone());
        }
    }
}

fn put<K: Ord, T>(map: &mut BTreeMap<K, T>, key: K, value: Option<T>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

fn add<K: Ord + Copy>(counts: &mut BTreeMap<K, u64>, key: K, change: i64) {
    let count = counts.entry(key).or_default();
    *count = count.saturating_add_signed(change);
    if *count == 0 {
        counts.remove(&key);
    }
}

impl View for Model {
    fn feature_level(&self) -> u32 {
        self.feature_level
    }

    fn device(&self, id: &DeviceId) -> Option<Mapping> {
        let row = self.devices.get(id)?.clone();
        let wave = row.member.and_then(|m| self.migrations.get(m.migration)?.wave(m.wave));
        Some(match wave {
            Some(wave) => row.effective(&wave.state),
            None => row,
        })
    }

    fn case_variant_count(&self, id: &DeviceId) -> usize {
        self.devices.keys().filter(|device| device.as_str().eq_ignore_ascii_case(id.as_str())).count()
    }

    fn registration(&self, scope: ScopeNo, id: &RegistrationId) -> Option<DeviceId> {
        if let Some(device) = self.registrations.get(&(scope, id.to_lowercase())) {
            return Some(device.clone());
        }
        let implied = |m: &Mapping| m.scope == Some(scope) && m.registration == Registration::SameAsDevice;
        let entry = self.devices.iter().find(|(device, m)| implied(m) && id.same_as(device.as_str()));
        entry.map(|(device, _)| device.clone())
    }

    fn topology(&self) -> &Topology {
        &self.topology
    }

    fn hub_seats(&self, hub: HubNo) -> Seats {
        let count = |counts: &BTreeMap<HubNo, u64>| counts.get(&hub).copied().unwrap_or(0);
        Seats { devices: count(&self.hub_devices), reserved: count(&self.hub_reserved) }
    }

    fn stamp_seats(&self, stamp: StampNo) -> Seats {
        let hubs = self.topology.hubs().filter(|hub| hub.stamp == stamp);
        let reserved = self.stamp_reserved.get(&stamp).copied().unwrap_or(0);
        Seats { devices: hubs.map(|hub| self.hub_seats(hub.no).devices).sum(), reserved }
    }

    fn scope_devices(&self, scope: ScopeNo) -> u64 {
        self.scope_devices.get(&scope).copied().unwrap_or(0)
    }

    fn label_set_no(&self, labels: &Labels) -> Option<LabelSetNo> {
        if labels.is_empty() {
            return Some(LabelSetNo::EMPTY);
        }
        self.label_sets.iter().find(|(_, set)| *set == labels).map(|(no, _)| *no)
    }

    fn label_set(&self, no: LabelSetNo) -> Option<&Labels> {
        if no == LabelSetNo::EMPTY { Some(&self.empty) } else { self.label_sets.get(&no) }
    }

    fn label_set_devices(&self, no: LabelSetNo) -> u64 {
        self.label_set_devices.get(&no).copied().unwrap_or(0)
    }

    fn free_label_sets(&self, count: usize) -> Vec<LabelSetNo> {
        (1..=u16::MAX).map(LabelSetNo).filter(|no| !self.label_sets.contains_key(no)).take(count).collect()
    }

    fn migrations(&self) -> &Migrations {
        &self.migrations
    }

    fn chunk(&self, migration: MigrationNo, chunk: ChunkNo) -> Option<Chunk> {
        self.chunks.get(&(migration, chunk)).cloned()
    }

    fn member_outcome(&self, migration: MigrationNo, device: &DeviceId) -> Option<MemberOutcome> {
        self.member_outcomes.get(&(migration, device.clone())).copied()
    }

    fn twin_mark(&self, migration: MigrationNo, device: &DeviceId) -> Option<TwinMark> {
        self.twin_marks.get(&(migration, device.clone())).copied()
    }

    fn reply(&self, id: &RequestId) -> Option<Reply> {
        self.replies.get(id).cloned()
    }

    fn reply_count(&self) -> u64 {
        self.replies.len() as u64
    }

    fn oldest_reply(&self) -> Option<RequestId> {
        self.replies.iter().min_by_key(|(_, reply)| reply.outcome.revision()).map(|(id, _)| *id)
    }

    fn replies_evicted_until(&self) -> Option<Timestamp> {
        self.evicted_until
    }

    fn replies_max(&self) -> u64 {
        self.replies_max
    }
}
