//! Encodes the state machine's metadata for a checkpoint, and rebuilds [`MachineMeta`] from a loaded
//! checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_core::migration::{MigrationChange, Migrations};
use berth_core::{LabelSetNo, MigrationNo, Revision, RouteKey, Timestamp, Topology, TopologyChange};
use berth_proto::{disk, internal};
use prost::Message;
use uuid::Uuid;

use super::hold::AzureHold;
use super::keys::{self, MigrationRow, ObjectRow};
use super::labels::LabelSets;
use super::level::FIRST_LEVEL;
use super::meta::{ClusterIdentity, MachineMeta, NodeRecord};
use super::recount::recount;
use super::view::RowDamage;
use crate::pages::{Root, TableId};
use crate::parallel;
use crate::raft::{codec, log_id};

/// Sanity limit for the sequence numbers of replies and changes. At a million per second, it lasts about 290,000 years.
const SEQUENCE_MAX: u64 = u64::MAX / 2;

/// A checkpoint is intact but does not contain a valid directory.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("invalid checkpoint metadata: {0}")]
    Meta(String),
    #[error(transparent)]
    Row(#[from] RowDamage),
}

/// Encodes the metadata that is stored in the manifest. The rest is derived from the rows.
pub(crate) fn encode_meta(meta: &MachineMeta) -> Vec<u8> {
    let (next_stamp, next_hub, next_scope) = meta.topology.next_numbers();
    internal::CheckpointMeta {
        applied_term: meta.applied.map_or(0, |id| id.committed_leader_id().term),
        applied_index: meta.applied.map_or(0, |id| id.index),
        has_applied: meta.applied.is_some(),
        membership: codec::encode_stored_membership(&meta.membership).into(),
        revision: meta.revision.0,
        cluster_id: meta.cluster.map_or_else(Vec::new, |cluster| cluster.id.as_bytes().to_vec()).into(),
        restore_epoch: meta.cluster.map_or(0, |cluster| cluster.restore_epoch),
        azure_hold: AzureHold::encode(meta.azure_hold),
        stamped_ms: meta.log_time.0,
        next_stamp,
        next_hub,
        next_scope: next_scope.into(),
        forgotten_until_ms: meta.forgotten_until.map(|until| until.0),
        replies_first: meta.replies.start,
        replies_next: meta.replies.end,
        next_migration: meta.migrations.next_no().0,
        feature_level: meta.cluster.map_or(0, |cluster| cluster.feature_level),
        changes: meta.changes,
        lineage: meta.lineage.to_vec(),
    }
    .encode_to_vec()
}

/// Reads only the feature level, or returns 0 if decoding fails. The level can determine the format of
/// everything else.
pub(crate) fn feature_level_of(meta: &[u8]) -> u32 {
    internal::CheckpointMeta::decode(meta).map_or(0, |stored| stored.feature_level)
}

/// Decodes the manifest's metadata. Rebuilds the topology, nodes, label sets, migrations and counters from
/// the rows.
pub(crate) fn decode_meta<M: Sync>(
    bytes: &[u8],
    rows: &Root<M>,
    replies_max: u64,
) -> Result<MachineMeta, CheckpointError> {
    let invalid = |problem: String| CheckpointError::Meta(problem);
    let stored = internal::CheckpointMeta::decode(bytes).map_err(|e| invalid(e.to_string()))?;
    let membership = codec::decode_stored_membership(&stored.membership)
        .map_err(|e| invalid(format!("membership: {e}")))?;
    let cluster = match stored.cluster_id.len() {
        0 => None,
        _ => {
            let id = Uuid::from_slice(&stored.cluster_id).map_err(|e| invalid(format!("cluster ID: {e}")))?;
            // Checkpoints that predate feature levels decode as level 0.
            let feature_level = stored.feature_level.max(FIRST_LEVEL);
            Some(ClusterIdentity { id, restore_epoch: stored.restore_epoch, feature_level })
        }
    };
    let next_scope =
        u16::try_from(stored.next_scope).map_err(|e| invalid(format!("next scope number: {e}")))?;
    let reply_count = stored.replies_next.checked_sub(stored.replies_first);
    let reply_rows = rows.row_count(TableId::Replies);
    if reply_count != Some(reply_rows) || stored.replies_next > SEQUENCE_MAX {
        let (first, next) = (stored.replies_first, stored.replies_next);
        return Err(invalid(format!("reply range {first} to {next} does not match {reply_rows} reply rows")));
    }
    let (log, change_rows) = (stored.changes.unwrap_or_default(), rows.row_count(TableId::Changes));
    if log.first_row.checked_add(change_rows) != Some(log.next_row) || log.next_row > SEQUENCE_MAX {
        let (first, next) = (log.first_row, log.next_row);
        return Err(invalid(format!(
            "change range {first} to {next} does not match {change_rows} change rows"
        )));
    }
    let mut topology = Topology::default();
    let mut nodes = BTreeMap::new();
    read_objects(rows, &mut topology, &mut nodes)?;
    topology.raise_next_numbers((stored.next_stamp, stored.next_hub, next_scope));
    let label_sets = read_label_sets(rows)?;
    let mut migrations = read_migrations(rows)?;
    migrations.raise_next_no(MigrationNo(stored.next_migration));
    let (counters, members) = recount(rows, &topology, &migrations, parallel::threads())?;
    if let Some(no) = members.find_mismatch(&migrations) {
        return Err(invalid(format!("the member counts of migration {no} do not match the device rows")));
    }
    Ok(MachineMeta {
        applied: stored.has_applied.then(|| log_id(stored.applied_term, stored.applied_index)),
        membership,
        revision: Revision(stored.revision),
        cluster,
        azure_hold: AzureHold::decode(stored.azure_hold).map_err(invalid)?,
        log_time: Timestamp(stored.stamped_ms),
        topology: Arc::new(topology),
        migrations: Arc::new(migrations),
        nodes: Arc::new(nodes),
        forgotten_until: stored.forgotten_until_ms.map(Timestamp),
        changes: stored.changes,
        lineage: Arc::new(stored.lineage),
        label_sets: Arc::new(label_sets),
        counters,
        replies: stored.replies_first..stored.replies_next,
        replies_max,
    })
}

pub(crate) fn encode_node(record: &NodeRecord) -> Vec<u8> {
    internal::NodeRecord {
        incarnation: record.incarnation.as_bytes().to_vec().into(),
        name: record.name.clone(),
        peer_addr: record.peer_addr.clone(),
        client_addr: record.client_addr.clone(),
    }
    .encode_to_vec()
}

fn decode_node(bytes: &[u8]) -> Result<NodeRecord, RowDamage> {
    let node = internal::NodeRecord::decode(bytes).map_err(|e| RowDamage::new(TableId::Objects, e))?;
    let incarnation = Uuid::from_slice(&node.incarnation).map_err(|e| RowDamage::new(TableId::Objects, e))?;
    Ok(NodeRecord { incarnation, name: node.name, peer_addr: node.peer_addr, client_addr: node.client_addr })
}

pub(crate) fn for_each_row<M>(
    rows: &Root<M>,
    table: TableId,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), RowDamage>,
) -> Result<(), RowDamage> {
    for page in 0..rows.page_count(table) {
        if let Some(page) = rows.rows_in_page(table, page) {
            for (key, value) in page.rows() {
                visit(key, value)?;
            }
        }
    }
    Ok(())
}

fn read_objects<M>(
    rows: &Root<M>,
    topology: &mut Topology,
    nodes: &mut BTreeMap<u64, NodeRecord>,
) -> Result<(), RowDamage> {
    let invalid = |problem: String| RowDamage::new(TableId::Objects, problem);
    for_each_row(rows, TableId::Objects, |key, value| {
        let Some((kind, name)) = key.split_first() else { return Err(invalid("empty key".to_owned())) };
        let codec_error = |e: disk::CodecError| invalid(e.to_string());
        match ObjectRow::from_byte(*kind) {
            Some(ObjectRow::Stamp) => {
                topology.apply(&TopologyChange::PutStamp(disk::decode_stamp(value).map_err(codec_error)?));
            }
            Some(ObjectRow::Hub) => {
                topology.apply(&TopologyChange::PutHub(disk::decode_hub(value).map_err(codec_error)?))
            }
            Some(ObjectRow::Scope) => {
                topology.apply(&TopologyChange::PutScope(disk::decode_scope(value).map_err(codec_error)?));
            }
            Some(ObjectRow::Route) => {
                let route = disk::decode_route(value).map_err(codec_error)?;
                let key = std::str::from_utf8(name).ok().and_then(|key| RouteKey::parse(key).ok());
                if key.as_ref() != Some(&route.key) {
                    return Err(invalid(format!("route `{}` is stored under the wrong key", route.key)));
                }
                topology.apply(&TopologyChange::PutRoute(route));
            }
            Some(ObjectRow::Node) => {
                let id = <[u8; 8]>::try_from(name).map_err(|e| invalid(format!("node: {e}")))?;
                nodes.insert(u64::from_be_bytes(id), decode_node(value)?);
            }
            None => return Err(invalid(format!("unknown kind {kind}"))),
        }
        Ok(())
    })
}

fn read_label_sets<M>(rows: &Root<M>) -> Result<LabelSets, RowDamage> {
    let mut sets = LabelSets::default();
    for_each_row(rows, TableId::LabelSets, |key, value| {
        let no = <[u8; 2]>::try_from(key).map_err(|e| RowDamage::new(TableId::LabelSets, e))?;
        let labels = disk::decode_label_set(value).map_err(|e| RowDamage::new(TableId::LabelSets, e))?;
        sets.put(LabelSetNo(u16::from_be_bytes(no)), labels);
        Ok(())
    })?;
    Ok(sets)
}

fn read_migrations<M>(rows: &Root<M>) -> Result<Migrations, RowDamage> {
    let invalid = |problem: String| RowDamage::new(TableId::Migrations, problem);
    let mut migrations = Migrations::default();
    // Rows are unordered, but a migration's spec must be applied before its other rows.
    let mut deferred = Vec::new();
    for_each_row(rows, TableId::Migrations, |key, value| {
        let Some((no, row)) = keys::parse_migration(key) else {
            return Err(invalid("unknown key".to_owned()));
        };
        let codec_error = |e: disk::CodecError| invalid(e.to_string());
        match row {
            MigrationRow::Spec => {
                let spec = Arc::new(disk::decode_migration_spec(value).map_err(codec_error)?);
                migrations.apply(&MigrationChange::Spec(no, spec));
            }
            MigrationRow::Head => {
                let head = disk::decode_migration_head(value).map_err(codec_error)?;
                if head.no != no {
                    return Err(invalid(format!(
                        "the head of migration {} is stored under migration {no}",
                        head.no
                    )));
                }
                deferred.push(MigrationChange::Head(head));
            }
            MigrationRow::Wave(wave) => {
                let state = disk::decode_wave_state(value).map_err(codec_error)?;
                deferred.push(MigrationChange::Wave(no, wave, state));
            }
            MigrationRow::Pair(wave, source, target) => {
                let counts = disk::decode_pair_counts(value).map_err(codec_error)?;
                deferred.push(MigrationChange::Pair(no, wave, source, target, counts));
            }
            MigrationRow::History(index) => {
                let change = disk::decode_phase_change(value).map_err(codec_error)?;
                deferred.push(MigrationChange::History(no, index, Some(change)));
            }
            MigrationRow::Memo(index) => {
                deferred.push(MigrationChange::Memo(
                    no,
                    index,
                    disk::decode_memo(value).map_err(codec_error)?,
                ));
            }
            MigrationRow::Chunk(..) | MigrationRow::Outcome(_) | MigrationRow::Twin(_) => {}
        }
        Ok(())
    })?;
    deferred.iter().for_each(|change| migrations.apply(change));
    Ok(migrations)
}

/// The digest of all rows and metadata. Replicas at the same applied index have the same digest.
pub(crate) fn digest(root: &Root<MachineMeta>) -> u128 {
    root.digest() ^ xxhash_rust::xxh3::xxh3_128(&encode_meta(root.meta()))
}
