//! Builds the record of a command or a restore.

use berth_core::history::{Cause, OWN_ACTOR};
use berth_core::migration::{MigrationChange, Wave};
use berth_core::{
    Delta, HubNo, LabelSetNo, Labels, Mapping, Outcome, Proposal, Revision, Timestamp, Topology,
    TopologyChange, WaveNo, levels,
};
use berth_proto::convert::{evidence_message, migration_name, time_message};
use berth_proto::internal::{ChangeGroup, ChangeLog, ChangeRow};
use berth_proto::v1::{Change, HistoryPoint, ObjectEvent, TopologyKind, WaveEvent};
use prost::Message;

use super::groups::{FlipRef, Groups, device_bytes_max, take_device};
use super::rows::{self, BODY_BYTES_MAX};
use crate::machine::keys;
use crate::machine::meta::MachineMeta;
use crate::machine::view::stored_device;
use crate::machine::writer::ApplyError;
use crate::pages::WorkingSet;

/// Upper bound for the tags and lengths that one item adds to a row.
const FRAMING_BYTES: usize = 12;

/// Starts the log once the feature level allows it.
pub(in crate::machine) fn start_if_due(meta: &mut MachineMeta) {
    if meta.changes.is_none() && meta.cluster.is_some_and(|cluster| cluster.feature_level >= levels::HISTORY)
    {
        let (start_revision, start_ms) = (meta.revision.0, meta.log_time.0);
        meta.changes = Some(ChangeLog { start_revision, start_ms, ..ChangeLog::default() });
    }
}

/// Appends the record of an accepted command. Call it before `delta` is written.
pub(in crate::machine) fn record_command(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    proposal: &Proposal,
    outcome: &Outcome,
    delta: &Delta,
) -> Result<(), ApplyError> {
    if meta.changes.is_none() {
        return Ok(());
    }
    let mut record = Record::default();
    // An import of new devices needs no second lookup.
    let only_creates =
        matches!(outcome, Outcome::BatchAssigned { created, .. } if *created as usize == delta.devices.len());
    for (id, after) in &delta.devices {
        let id = keys::device(id);
        let stored = if only_creates { None } else { stored_device(working, id)? };
        let before = stored.map(|stored| record.defer_flips(meta, id, stored));
        record.groups.add(meta, FlipRef::default(), id, before.as_ref(), after.as_ref());
    }
    for change in &delta.migrations {
        if let MigrationChange::Wave(no, wave_no, state) = change
            && let Some(wave) = meta.migrations.get(*no).and_then(|migration| migration.wave(*wave_no))
            && state.flips > wave.state.flips
        {
            record.waves.extend(flip_event(&meta.topology, *wave_no, wave).map(|event| (no.0, event)));
        }
    }
    record.objects.extend(delta.topology.iter().filter_map(|change| object_event(&meta.topology, change)));
    if record.groups.has_own() || !record.waves.is_empty() || !record.objects.is_empty() {
        let cause = Cause::of(proposal, &meta.migrations);
        record.change = Some(Change {
            actor: cause.actor.to_owned(),
            reason: cause.reason.to_owned(),
            migration: cause.migration.map(migration_name).unwrap_or_default(),
            rollback: cause.is_rollback,
            source: cause.source.map_or(0, |source| evidence_message(source).into()),
            detail: cause.detail.to_owned(),
            ..Change::default()
        });
    }
    let at = (outcome.revision(), meta.log_time);
    record.append(working, meta, at, &delta.label_sets)
}

/// A record, or a part of one.
#[derive(Default)]
pub(in crate::machine) struct Record {
    change: Option<Change>,
    groups: Groups,
    /// Each with the number of its migration.
    waves: Vec<(u32, WaveEvent)>,
    objects: Vec<ObjectEvent>,
}

impl Record {
    /// Starts the record of a restore from an image at this revision and time.
    pub(in crate::machine) fn restore(revision: Revision, time: Timestamp) -> Self {
        let change = Change {
            actor: OWN_ACTOR.to_owned(),
            reason: "restored from a backup".to_owned(),
            restored_from: Some(HistoryPoint { revision: revision.0, time: Some(time_message(time)) }),
            ..Change::default()
        };
        Self { change: Some(change), ..Self::default() }
    }

    /// Records the pending flips of a row that is about to be replaced, and returns its effective mapping.
    pub(in crate::machine) fn defer_flips(
        &mut self,
        meta: &MachineMeta,
        id: &[u8],
        stored: Mapping,
    ) -> Mapping {
        self.groups.add_pending(meta, id, stored)
    }

    /// Appends as many rows as the record needs. An empty record needs none.
    pub(in crate::machine) fn append(
        self,
        working: &mut WorkingSet<'_, MachineMeta>,
        meta: &mut MachineMeta,
        at: (Revision, Timestamp),
        new_labels: &[(LabelSetNo, Option<Labels>)],
    ) -> Result<(), ApplyError> {
        let mut packer = Packer { rows: Vec::with_capacity(1), room: 0 };
        if let Some(change) = self.change {
            let row = packer.row_with_room(change.encoded_len());
            row.change = Some(change);
        }
        for (migration, wave) in self.waves {
            let row = packer.row_with_room(wave.encoded_len());
            row.migration = migration;
            row.waves.push(wave);
        }
        for object in self.objects {
            packer.row_with_room(object.encoded_len()).objects.push(object);
        }
        for group in self.groups.resolve(meta, new_labels) {
            packer.add_group(group)?;
        }
        let Some(log) = &mut meta.changes else { return Ok(()) };
        let may_code = meta.cluster.is_some_and(|cluster| cluster.feature_level >= rows::FRONT_CODING_LEVEL);
        packer.rows.into_iter().try_for_each(|row| rows::append(working, log, at, row, may_code))
    }
}

/// Distributes items over rows.
struct Packer {
    rows: Vec<ChangeRow>,
    /// Free bytes in the last row.
    room: usize,
}

impl Packer {
    /// Reserves `bytes` in the last row, or in a new one.
    fn row_with_room(&mut self, bytes: usize) -> &mut ChangeRow {
        self.make_room(bytes);
        self.room = self.room.saturating_sub(bytes + FRAMING_BYTES);
        let last = self.rows.len() - 1;
        &mut self.rows[last]
    }

    fn make_room(&mut self, bytes: usize) {
        if self.room < bytes + FRAMING_BYTES {
            // Most records have one row with one group.
            self.rows.push(ChangeRow { groups: Vec::with_capacity(1), ..ChangeRow::default() });
            self.room = BODY_BYTES_MAX;
        }
    }

    /// Splits the group between devices. Each part repeats the states.
    fn add_group(&mut self, mut group: ChangeGroup) -> Result<(), ApplyError> {
        let mut packed = std::mem::take(&mut group.devices);
        let states = group.encoded_len();
        while states + packed.len() + FRAMING_BYTES > self.room {
            self.make_room(states + device_bytes_max(&group));
            let room = self.room.saturating_sub(states + FRAMING_BYTES + device_bytes_max(&group));
            let mut rest = &packed[..];
            while !rest.is_empty() && packed.len() - rest.len() <= room {
                take_device(&mut rest, 0)?;
            }
            if rest.is_empty() {
                break;
            }
            let devices = packed.split_to(packed.len() - rest.len());
            self.row_with_room(states + devices.len()).groups.push(ChangeGroup { devices, ..group.clone() });
        }
        self.row_with_room(states + packed.len()).groups.push(ChangeGroup { devices: packed, ..group });
        Ok(())
    }
}

/// Describes the next flip of `wave`, unless it moves no device.
fn flip_event(topology: &Topology, no: WaveNo, wave: &Wave) -> Option<WaveEvent> {
    let is_forward = wave.state.flips.is_multiple_of(2);
    let moves = wave.pairs.iter().map(|(&(source, target), counts)| match is_forward {
        true => (Some(source), Some(target), counts.all().at_source()),
        false => (Some(target), Some(source), counts.all().at_target()),
    });
    let same = |a: Option<HubNo>, b| a.filter(|_| a == b);
    let (from, to, devices) = moves
        .filter(|(.., devices)| *devices > 0)
        .reduce(|a, b| (same(a.0, b.0), same(a.1, b.1), a.2 + b.2))?;
    let name = |hub: Option<HubNo>| Some(topology.hub(hub?)?.name.to_string());
    let (from, to) = (name(from).unwrap_or_default(), name(to).unwrap_or_default());
    Some(WaveEvent { wave: no.0.into(), flip: u32::from(wave.state.flips) + 1, devices, from, to })
}

/// `topology` is the state before `change`.
fn object_event(topology: &Topology, change: &TopologyChange) -> Option<ObjectEvent> {
    let (kind, name, deleted) = match change {
        TopologyChange::PutStamp(stamp) => (TopologyKind::Stamp, stamp.name.as_str(), false),
        TopologyChange::PutHub(hub) => (TopologyKind::Hub, hub.name.as_str(), false),
        TopologyChange::PutScope(scope) => (TopologyKind::Scope, scope.name.as_str(), false),
        TopologyChange::PutRoute(route) => (TopologyKind::Route, route.key.as_str(), false),
        TopologyChange::DropStamp(no) => (TopologyKind::Stamp, topology.stamp(*no)?.name.as_str(), true),
        TopologyChange::DropHub(no) => (TopologyKind::Hub, topology.hub(*no)?.name.as_str(), true),
        TopologyChange::DropScope(no) => (TopologyKind::Scope, topology.scope(*no)?.name.as_str(), true),
        TopologyChange::DropRoute(key) => (TopologyKind::Route, key.as_str(), true),
    };
    Some(ObjectEvent { kind: kind.into(), name: name.to_owned(), deleted })
}
