//! Applies log entries. Each command is decided against the working set, and a group of entries is published
//! as one root.

use std::sync::Arc;

use berth_core::migration::MigrationChange;
use berth_core::{ChunkNo, Decision, Delta, MigrationNo, Revision, Timestamp, TopologyChange, decide};
use berth_proto::disk;

use super::effects::{self, Effects};
use super::hold::AzureHold;
use super::keys::{self, MigrationRow, ObjectRow};
use super::level::{FIRST_LEVEL, FeatureLevels, UnsupportedLevel};
use super::lineage::LINEAGE_LEVEL;
use super::meta::{ClusterIdentity, MachineMeta, NodeRecord};
use super::samples::{StateSample, StateSamples};
use super::view::{RowDamage, RowSource, RowView, piece_count};
use super::{changes, clock};
use crate::pages::{HashKey, PageError, Pages, TableId, WorkingSet};
use crate::payload::{Admit, Frame, Genesis, PayloadError, RaiseLevel};
use crate::raft::{CommandResult, Entry, EntryPayload, EntryResults, StoredMembership};

/// A fatal error: this node can no longer follow the cluster's state.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("entry {index} cannot be applied: {source}")]
    Frame { index: u64, source: PayloadError },
    #[error("command {command} of entry {index} cannot be applied: {source}")]
    Command {
        index: u64,
        /// The command's position within the entry.
        command: usize,
        source: disk::CodecError,
    },
    #[error("entry {index} cannot be applied: {source}")]
    UnsupportedLevel { index: u64, source: UnsupportedLevel },
    #[error(transparent)]
    Damage(#[from] RowDamage),
    /// A row exceeds the page limits. The core's own limits should prevent this.
    #[error("a row does not fit its page: {0}")]
    Page(#[from] PageError),
    /// A counter would overflow or underflow.
    #[error(
        "the counter of {counter} {no} does not match its rows; this node must be rebuilt from its peers"
    )]
    Counter { counter: &'static str, no: u32 },
}

/// The only writer of the pages.
pub(crate) struct EntryApplier {
    pub(crate) pages: Pages<MachineMeta>,
    pub(crate) supported_level: u32,
    pub(crate) samples: StateSamples,
}

impl EntryApplier {
    pub(crate) fn new(pages: Pages<MachineMeta>, supported_level: u32) -> Self {
        let applier = Self { pages, supported_level, samples: StateSamples::default() };
        applier.sample_root();
        applier
    }

    /// Records the sample of the published root.
    pub(crate) fn sample_root(&self) {
        let root = self.pages.root();
        record_sample(&self.samples, root.meta(), root.digest());
    }

    /// Applies `entries` in order, publishes them as one root, and returns one response per entry.
    ///
    /// The genesis entry is published separately. An error discards all unpublished changes.
    pub(crate) fn apply(&mut self, entries: &[Entry]) -> Result<Vec<EntryResults>, ApplyError> {
        let mut responses = Vec::with_capacity(entries.len());
        let mut meta = self.pages.root().meta().clone();
        let mut rest = entries;
        while !rest.is_empty() {
            // Genesis sets the hash key. That requires empty tables and no open working set.
            if let Some(genesis) = first_genesis(&rest[0], &meta)? {
                meta.applied = Some(rest[0].log_id);
                init_cluster(&mut meta, &genesis);
                self.pages.set_hash_key(HashKey(genesis.hash_key), meta.clone())?;
                self.sample_root();
                responses.push(EntryResults::default());
                rest = &rest[1..];
                continue;
            }
            let mut working = self.pages.working();
            while let Some((entry, later)) = rest.split_first() {
                if first_genesis(entry, &meta)?.is_some() {
                    break;
                }
                responses.push(apply_entry(&mut working, &mut meta, entry, self.supported_level)?);
                record_sample(&self.samples, &meta, working.digest());
                rest = later;
                // A clock reset scans the published rows.
                if rest.first().is_some_and(is_clock_reset) {
                    break;
                }
            }
            working.publish(meta.clone());
        }
        Ok(responses)
    }
}

fn record_sample(samples: &StateSamples, meta: &MachineMeta, digest: u128) {
    if let Some(position) = meta.applied {
        samples.record(StateSample { position, stamp_ms: meta.log_time.0, digest });
    }
}

/// Returns the entry's genesis frame, unless the cluster is already initialized. Later ones have no effect.
fn first_genesis(entry: &Entry, meta: &MachineMeta) -> Result<Option<Genesis>, ApplyError> {
    if meta.cluster.is_some() {
        return Ok(None);
    }
    match &entry.payload {
        EntryPayload::Normal(payload) => match payload.frame() {
            Ok(Frame::Genesis(genesis)) => Ok(Some(genesis)),
            Ok(_) => Ok(None),
            Err(source) => Err(ApplyError::Frame { index: entry.log_id.index, source }),
        },
        _ => Ok(None),
    }
}

fn is_clock_reset(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(payload) if payload.is_clock_reset())
}

fn init_cluster(meta: &mut MachineMeta, genesis: &Genesis) {
    let feature_level = FIRST_LEVEL;
    meta.cluster = Some(ClusterIdentity { id: genesis.cluster_id, restore_epoch: 0, feature_level });
    meta.log_time = meta.log_time.max(Timestamp(genesis.stamp_ms));
}

fn apply_entry(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    entry: &Entry,
    supported_level: u32,
) -> Result<EntryResults, ApplyError> {
    let index = entry.log_id.index;
    let mut applied = EntryResults::default();
    let mut has_lineage = !meta.lineage.is_empty();
    match &entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(membership) => {
            meta.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
        }
        EntryPayload::Normal(payload) => {
            match payload.frame().map_err(|source| ApplyError::Frame { index, source })? {
                Frame::Commands { stamp_ms, commands } => {
                    meta.log_time = meta.log_time.max(Timestamp(stamp_ms));
                    applied.results.reserve(commands.len());
                    for (command, bytes) in commands.into_iter().enumerate() {
                        let proposal = disk::decode_proposal(bytes)
                            .map_err(|source| ApplyError::Command { index, command, source })?;
                        let revision = meta.revision;
                        let (result, effects) = apply_proposal(working, meta, &proposal)?;
                        applied.effects.extend((effects != Effects::default()).then_some((command, effects)));
                        applied
                            .repeats
                            .extend((result.is_ok() && meta.revision == revision).then_some(command));
                        applied.results.push(result);
                    }
                }
                Frame::Genesis(_) => {}
                Frame::ReleaseHold { .. } => {
                    meta.azure_hold.take_if(|hold| *hold == AzureHold::UntilSweep);
                }
                Frame::ResetClock { stamp_ms } => clock::reset(working, meta, Timestamp(stamp_ms))?,
                Frame::TrimHistory { bytes_max, .. } => changes::trim(working, meta, bytes_max)?,
                Frame::Admit(admit) => admit_node(working, meta, index, &admit)?,
                Frame::RaiseLevel(raise) => {
                    raise_level(meta, &raise, supported_level)
                        .map_err(|source| ApplyError::UnsupportedLevel { index, source })?;
                    has_lineage |= raise.feature_level >= LINEAGE_LEVEL;
                }
            }
        }
    }
    if has_lineage {
        let payload =
            if let EntryPayload::Normal(payload) = &entry.payload { payload.as_slice() } else { &[] };
        meta.extend_lineage(entry.log_id, payload);
    }
    changes::start_if_due(meta);
    meta.applied = Some(entry.log_id);
    tracing::debug!(index, commands = applied.results.len(), revision = meta.revision.0, "applied");
    Ok(applied)
}

/// Raises the feature level for all later entries. Fails if this build does not support it.
fn raise_level(
    meta: &mut MachineMeta,
    raise: &RaiseLevel,
    supported_level: u32,
) -> Result<(), UnsupportedLevel> {
    FeatureLevels { active: raise.feature_level, supported: supported_level }.check()?;
    meta.log_time = meta.log_time.max(Timestamp(raise.stamp_ms));
    if let Some(cluster) = &mut meta.cluster {
        cluster.feature_level = cluster.feature_level.max(raise.feature_level);
    }
    Ok(())
}

fn apply_proposal(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    proposal: &berth_core::Proposal,
) -> Result<(CommandResult, Effects), ApplyError> {
    clock::requeue_future_replies(working, meta)?;
    let revision = meta.revision.next();
    let row_view = RowView::new(working, meta);
    let decision = decide(&row_view, proposal, revision, meta.log_time);
    let effects = match &decision {
        Decision::Accepted { outcome, delta } => effects::find(&row_view, &proposal.command, outcome, delta),
        Decision::Repeated(_) | Decision::Rejected(_) => Effects::default(),
    };
    if let Some(damage) = row_view.damage() {
        return Err(damage.into());
    }
    let result = match decision {
        Decision::Accepted { outcome, delta } => {
            changes::record_command(working, meta, proposal, &outcome, &delta)?;
            write_delta(working, meta, &delta, revision)?;
            Ok(outcome)
        }
        Decision::Repeated(outcome) => Ok(outcome),
        Decision::Rejected(rejection) => Err(rejection),
    };
    Ok((result, effects))
}

/// Records a new node or updates a known one. A different incarnation with a known ID is ignored, so the
/// original record can be used to detect it.
fn admit_node(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    index: u64,
    admit: &Admit,
) -> Result<(), ApplyError> {
    meta.log_time = meta.log_time.max(Timestamp(admit.stamp_ms));
    let id = admit.node_id.unwrap_or(index);
    if meta.nodes.get(&id).is_some_and(|known| known.incarnation != admit.incarnation) {
        return Ok(());
    }
    let record = NodeRecord {
        incarnation: admit.incarnation,
        name: admit.name.clone(),
        peer_addr: admit.peer_addr.clone(),
        client_addr: admit.client_addr.clone(),
    };
    let value = super::checkpoint::encode_node(&record);
    put(working, TableId::Objects, &keys::numbered(ObjectRow::Node, id), &value)?;
    Arc::make_mut(&mut meta.nodes).insert(id, record);
    Ok(())
}

pub(super) fn put(
    working: &mut WorkingSet<'_, MachineMeta>,
    table: TableId,
    key: &[u8],
    value: &[u8],
) -> Result<(), PageError> {
    let hash = working.hash_of(table, key);
    working.put(table, hash, key, value).map(|_| ())
}

pub(super) fn remove(working: &mut WorkingSet<'_, MachineMeta>, table: TableId, key: &[u8]) -> bool {
    let hash = working.hash_of(table, key);
    working.remove(table, hash, key)
}

/// Writes the changes of an accepted command.
fn write_delta(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    delta: &Delta,
    revision: Revision,
) -> Result<(), ApplyError> {
    let mut value = Vec::with_capacity(disk::MAPPING_BYTES_MAX);
    for (id, mapping) in &delta.devices {
        let Some(mapping) = mapping else {
            remove(working, TableId::Devices, keys::device(id));
            continue;
        };
        value.clear();
        disk::encode_mapping(mapping, &mut value).map_err(|e| RowDamage::new(TableId::Devices, e))?;
        put(working, TableId::Devices, keys::device(id), &value)?;
    }
    for (scope, id, device) in &delta.registrations {
        let key = keys::registration(*scope, id);
        match device {
            Some(device) => put(working, TableId::Registrations, &key, keys::device(device))?,
            None => {
                remove(working, TableId::Registrations, &key);
            }
        }
    }
    update_counters(meta, delta)?;
    for (no, labels) in &delta.label_sets {
        let sets = Arc::make_mut(&mut meta.label_sets);
        match labels {
            Some(labels) => {
                put(working, TableId::LabelSets, &keys::label_set(*no), &disk::encode_label_set(labels))?;
                sets.put(*no, labels.clone());
            }
            None => {
                remove(working, TableId::LabelSets, &keys::label_set(*no));
                sets.remove(*no);
            }
        }
    }
    for change in &delta.topology {
        write_object(working, change)?;
        Arc::make_mut(&mut meta.topology).apply(change);
    }
    for change in &delta.migrations {
        write_migration(working, meta, change)?;
    }
    if let Some(id) = &delta.evicted_reply {
        remove(working, TableId::Replies, keys::reply(id));
        remove(working, TableId::ReplyOrder, &keys::reply_order(meta.replies.start));
        meta.replies.start += 1;
        meta.forgotten_until = meta.forgotten_until.max(Some(id.time()));
    }
    if let Some((id, reply)) = &delta.reply {
        put(working, TableId::Replies, keys::reply(id), &disk::encode_reply(reply))?;
        put(working, TableId::ReplyOrder, &keys::reply_order(meta.replies.end), id.as_bytes())?;
        meta.replies.end += 1;
    }
    meta.revision = revision;
    Ok(())
}

fn update_counters(meta: &mut MachineMeta, delta: &Delta) -> Result<(), ApplyError> {
    let mismatch = |counter, no| Err(ApplyError::Counter { counter, no });
    for &(no, change) in &delta.hub_devices {
        if !meta.counters.hubs.add(no.0 as usize, change) {
            return mismatch("hub", no.0);
        }
        let stamp = meta.topology.hub(no).map(|hub| hub.stamp);
        if let Some(stamp) = stamp.filter(|stamp| !meta.counters.stamps.add(stamp.0 as usize, change)) {
            return mismatch("stamp", stamp.0);
        }
    }
    for &(no, change) in &delta.hub_reserved {
        if !meta.counters.hubs_reserved.add(no.0 as usize, change) {
            return mismatch("reservations of hub", no.0);
        }
    }
    for &(no, change) in &delta.stamp_reserved {
        if !meta.counters.stamps_reserved.add(no.0 as usize, change) {
            return mismatch("reservations of stamp", no.0);
        }
    }
    for &(no, change) in &delta.scope_devices {
        if !meta.counters.scopes.add(usize::from(no.0), change) {
            return mismatch("scope", no.0.into());
        }
    }
    for &(no, change) in &delta.label_set_devices {
        if !meta.counters.label_sets.add(usize::from(no.0), change) {
            return mismatch("label set", no.0.into());
        }
    }
    Ok(())
}

pub(super) fn write_migration(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    change: &MigrationChange,
) -> Result<(), ApplyError> {
    let table = TableId::Migrations;
    match change {
        MigrationChange::Spec(no, spec) => {
            let value = disk::encode_migration_spec(spec);
            put(working, table, &keys::migration(*no, MigrationRow::Spec), &value)?;
        }
        MigrationChange::Head(head) => {
            let value = disk::encode_migration_head(head);
            put(working, table, &keys::migration(head.no, MigrationRow::Head), &value)?;
        }
        MigrationChange::Wave(no, wave, state) => {
            let key = keys::migration(*no, MigrationRow::Wave(*wave));
            put(working, table, &key, &disk::encode_wave_state(state))?;
        }
        MigrationChange::Pair(no, wave, source, target, counts) => {
            let key = keys::migration(*no, MigrationRow::Pair(*wave, *source, *target));
            put(working, table, &key, &disk::encode_pair_counts(counts))?;
        }
        MigrationChange::History(no, index, entry) => {
            let key = keys::migration(*no, MigrationRow::History(*index));
            put_or_remove(working, &key, entry.as_ref().map(disk::encode_phase_change))?;
        }
        MigrationChange::Memo(no, index, memo) => {
            put(working, table, &keys::migration(*no, MigrationRow::Memo(*index)), &disk::encode_memo(memo))?;
        }
        MigrationChange::Chunk(no, chunk, Some(members)) => {
            for (index, piece) in (0u16..).zip(disk::encode_chunk(members)) {
                put(working, table, &keys::migration(*no, MigrationRow::Chunk(*chunk, index)), &piece)?;
            }
            return Ok(());
        }
        MigrationChange::Chunk(no, chunk, None) => return drop_chunk(working, *no, *chunk),
        MigrationChange::Outcome(no, device, outcome) => {
            let key = keys::migration(*no, MigrationRow::Outcome(keys::device(device)));
            return put_or_remove(working, &key, outcome.map(disk::encode_member_outcome));
        }
        MigrationChange::Twin(no, device, mark) => {
            let key = keys::migration(*no, MigrationRow::Twin(keys::device(device)));
            return put_or_remove(working, &key, mark.map(disk::encode_twin_mark));
        }
        MigrationChange::Drop(no) => drop_migration(working, meta, *no),
    }
    Arc::make_mut(&mut meta.migrations).apply(change);
    Ok(())
}

fn put_or_remove(
    working: &mut WorkingSet<'_, MachineMeta>,
    key: &[u8],
    value: Option<Vec<u8>>,
) -> Result<(), ApplyError> {
    match value {
        Some(value) => put(working, TableId::Migrations, key, &value)?,
        None => {
            remove(working, TableId::Migrations, key);
        }
    }
    Ok(())
}

fn drop_chunk(
    working: &mut WorkingSet<'_, MachineMeta>,
    no: MigrationNo,
    chunk: ChunkNo,
) -> Result<(), ApplyError> {
    let table = TableId::Migrations;
    let first = keys::migration(no, MigrationRow::Chunk(chunk, 0));
    let hash = keys::row_hash(&working.key(), table, &first);
    let Some(count) = RowSource::get(working, table, hash, &first).map(|row| disk::chunk_pieces(&row)) else {
        return Ok(());
    };
    let count = piece_count(count)?;
    for index in 0..count {
        remove(working, table, &keys::migration(no, MigrationRow::Chunk(chunk, index)));
    }
    Ok(())
}

/// Removes a migration's remaining rows. Its chunks and the rows of its members were removed earlier.
fn drop_migration(working: &mut WorkingSet<'_, MachineMeta>, meta: &MachineMeta, no: MigrationNo) {
    let Some(migration) = meta.migrations.get(no) else { return };
    let waves = (0u16..).zip(&migration.waves).map(|(index, wave)| (berth_core::WaveNo(index), wave));
    let wave_rows = waves.flat_map(|(index, wave)| {
        let pairs =
            wave.pairs.keys().map(move |(source, target)| MigrationRow::Pair(index, *source, *target));
        pairs.chain([MigrationRow::Wave(index)])
    });
    let history = migration.history.keys().map(|index| MigrationRow::History(*index));
    let memos = migration.memos.keys().map(|index| MigrationRow::Memo(*index));
    for row in wave_rows.chain(history).chain(memos).chain([MigrationRow::Spec, MigrationRow::Head]) {
        remove(working, TableId::Migrations, &keys::migration(no, row));
    }
}

fn write_object(
    working: &mut WorkingSet<'_, MachineMeta>,
    change: &TopologyChange,
) -> Result<(), ApplyError> {
    let objects = TableId::Objects;
    match change {
        TopologyChange::PutStamp(stamp) => {
            put(
                working,
                objects,
                &keys::numbered(ObjectRow::Stamp, stamp.no.0.into()),
                &disk::encode_stamp(stamp),
            )?;
        }
        TopologyChange::PutHub(hub) => {
            put(working, objects, &keys::numbered(ObjectRow::Hub, hub.no.0.into()), &disk::encode_hub(hub))?;
        }
        TopologyChange::PutScope(scope) => {
            put(
                working,
                objects,
                &keys::numbered(ObjectRow::Scope, scope.no.0.into()),
                &disk::encode_scope(scope),
            )?;
        }
        TopologyChange::PutRoute(route) => {
            put(working, objects, &keys::route(&route.key), &disk::encode_route(route))?
        }
        TopologyChange::DropStamp(no) => {
            remove(working, objects, &keys::numbered(ObjectRow::Stamp, no.0.into()));
        }
        TopologyChange::DropHub(no) => {
            remove(working, objects, &keys::numbered(ObjectRow::Hub, no.0.into()));
        }
        TopologyChange::DropScope(no) => {
            remove(working, objects, &keys::numbered(ObjectRow::Scope, no.0.into()));
        }
        TopologyChange::DropRoute(key) => {
            remove(working, objects, &keys::route(key));
        }
    }
    Ok(())
}
