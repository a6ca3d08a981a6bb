//! Implements the core's [`View`] on published roots and on working sets.

use std::cell::Cell;

use berth_core::migration::{Chunk, MemberOutcome, Migrations, TwinMark};
use berth_core::{
    ChunkNo, DeviceId, HubNo, LabelSetNo, Labels, Mapping, MigrationNo, Registration, RegistrationId, Reply,
    RequestId, ScopeNo, Seats, StampNo, Timestamp, Topology, View,
};
use berth_proto::disk;

use super::keys::{self, MigrationRow};
use super::meta::MachineMeta;
use crate::pages::{Candidates, HashKey, Root, Row, TableId, WorkingSet};

/// Row access that roots and working sets have in common.
pub(crate) trait RowSource {
    fn key(&self) -> HashKey;
    fn get(&self, table: TableId, hash: u64, key: &[u8]) -> Option<Row<'_>>;
    fn candidates(&self, table: TableId, hash: u64) -> Candidates<'_>;
}

impl RowSource for Root<MachineMeta> {
    fn key(&self) -> HashKey {
        self.hash_key()
    }

    fn get(&self, table: TableId, hash: u64, key: &[u8]) -> Option<Row<'_>> {
        Root::get(self, table, hash, key)
    }

    fn candidates(&self, table: TableId, hash: u64) -> Candidates<'_> {
        Root::candidates(self, table, hash)
    }
}

impl RowSource for WorkingSet<'_, MachineMeta> {
    fn key(&self) -> HashKey {
        self.base().hash_key()
    }

    fn get(&self, table: TableId, hash: u64, key: &[u8]) -> Option<Row<'_>> {
        WorkingSet::get(self, table, hash, key)
    }

    fn candidates(&self, table: TableId, hash: u64) -> Candidates<'_> {
        WorkingSet::candidates(self, table, hash)
    }
}

/// A row failed to decode. Checksums and digests were verified earlier, so the cause is bad memory or a bug.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a row of table {table:?} does not decode ({problem}); this node must be rebuilt from its peers")]
pub struct RowDamage {
    pub table: TableId,
    pub problem: String,
}

impl RowDamage {
    pub(crate) fn new(table: TableId, problem: impl ToString) -> Self {
        Self { table, problem: problem.to_string() }
    }
}

/// A view of one revision's rows and metadata.
///
/// [`View`] methods cannot fail, so this type records decoding errors. Callers must check [`RowView::damage`]
/// before they use a result.
pub(crate) struct RowView<'a, R> {
    rows: &'a R,
    meta: &'a MachineMeta,
    damage: Cell<Option<RowDamage>>,
}

impl<'a, R: RowSource> RowView<'a, R> {
    pub(crate) fn new(rows: &'a R, meta: &'a MachineMeta) -> Self {
        Self { rows, meta, damage: Cell::new(None) }
    }

    /// The most recent decoding error, if any.
    pub(crate) fn damage(self) -> Option<RowDamage> {
        self.damage.take()
    }

    fn record_damage<T>(&self, result: Result<Option<T>, RowDamage>) -> Option<T> {
        result.unwrap_or_else(|damage| {
            self.damage.set(Some(damage));
            None
        })
    }
}

pub(crate) fn device(
    rows: &impl RowSource,
    migrations: &Migrations,
    id: &[u8],
) -> Result<Option<Mapping>, RowDamage> {
    let hash = keys::lowercase_hash(&rows.key(), id);
    match rows.get(TableId::Devices, hash, id) {
        None => Ok(None),
        Some(row) => decode_device(migrations, &row).map(Some),
    }
}

/// Returns a device's mapping as its row stores it, without pending flips.
pub(crate) fn stored_device(rows: &impl RowSource, id: &[u8]) -> Result<Option<Mapping>, RowDamage> {
    let row = rows.get(TableId::Devices, keys::lowercase_hash(&rows.key(), id), id);
    row.map(|row| disk::decode_mapping(&row)).transpose().map_err(|e| RowDamage::new(TableId::Devices, e))
}

/// Decodes a device row. For a migration member, also applies the wave's flips that the row does not yet
/// reflect.
#[inline(always)]
pub(crate) fn decode_device(migrations: &Migrations, value: &[u8]) -> Result<Mapping, RowDamage> {
    let row = disk::decode_mapping(value).map_err(|e| RowDamage::new(TableId::Devices, e))?;
    let Some(member) = row.member else { return Ok(row) };
    match migrations.get(member.migration).and_then(|migration| migration.wave(member.wave)) {
        Some(wave) => Ok(row.effective(&wave.state)),
        None => {
            let (no, wave) = (member.migration, member.wave);
            Err(RowDamage::new(TableId::Devices, format!("there is no wave {wave} of migration {no}")))
        }
    }
}

/// Reads a chunk of a migration's members.
pub(crate) fn chunk(
    rows: &impl RowSource,
    no: MigrationNo,
    number: ChunkNo,
) -> Result<Option<Chunk>, RowDamage> {
    chunk_if(rows, no, number, |_| true)
}

/// Decodes a chunk only if one of its pieces `is_wanted`. A chunk is stored in pieces, one per row.
pub(crate) fn chunk_if(
    rows: &impl RowSource,
    no: MigrationNo,
    chunk: ChunkNo,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<Option<Chunk>, RowDamage> {
    let damage = |problem: String| RowDamage::new(TableId::Migrations, problem);
    let piece = |index: u16| {
        let key = keys::migration(no, MigrationRow::Chunk(chunk, index));
        rows.get(TableId::Migrations, keys::row_hash(&rows.key(), TableId::Migrations, &key), &key)
    };
    let Some(first) = piece(0) else { return Ok(None) };
    let count = piece_count(disk::chunk_pieces(&first))?;
    let mut pieces = vec![first];
    for index in 1..count {
        match piece(index) {
            Some(piece) => pieces.push(piece),
            None => {
                return Err(damage(format!("piece {index} of chunk {chunk} of migration {no} is missing")));
            }
        }
    }
    if !pieces.iter().any(|piece| is_wanted(piece)) {
        return Ok(None);
    }
    disk::decode_chunk(pieces.iter().map(|piece| &**piece)).map(Some).map_err(|e| damage(e.to_string()))
}

/// Validates the piece count that was decoded from a chunk's first piece.
pub(crate) fn piece_count(decoded: Result<usize, disk::CodecError>) -> Result<u16, RowDamage> {
    let damage = |problem: String| RowDamage::new(TableId::Migrations, problem);
    u16::try_from(decoded.map_err(|e| damage(e.to_string()))?).map_err(|e| damage(e.to_string()))
}

/// Returns how a member left the migration, if that was recorded.
pub(crate) fn member_outcome(
    rows: &impl RowSource,
    no: MigrationNo,
    device: &[u8],
) -> Result<Option<MemberOutcome>, RowDamage> {
    member_row(rows, &keys::migration(no, MigrationRow::Outcome(device)), disk::decode_member_outcome)
}

pub(crate) fn twin_mark(
    rows: &impl RowSource,
    no: MigrationNo,
    device: &DeviceId,
) -> Result<Option<TwinMark>, RowDamage> {
    member_row(rows, &keys::migration(no, MigrationRow::Twin(keys::device(device))), disk::decode_twin_mark)
}

fn member_row<T>(
    rows: &impl RowSource,
    key: &[u8],
    decode: fn(&[u8]) -> Result<T, disk::CodecError>,
) -> Result<Option<T>, RowDamage> {
    let row = rows.get(TableId::Migrations, keys::row_hash(&rows.key(), TableId::Migrations, key), key);
    row.map(|row| decode(&row)).transpose().map_err(|e| RowDamage::new(TableId::Migrations, e))
}

/// Devices registered as `id`, each with its scope and mapping.
pub(crate) fn registered(
    rows: &impl RowSource,
    migrations: &Migrations,
    id: &RegistrationId,
    scope: Option<ScopeNo>,
) -> Result<Vec<(ScopeNo, DeviceId, Mapping)>, RowDamage> {
    let lowercase = id.to_lowercase();
    let mut devices = Vec::new();
    let in_scope = |candidate: ScopeNo| scope.is_none_or(|scope| scope == candidate);
    let hash = keys::lowercase_hash(&rows.key(), lowercase.as_bytes());
    let mut explicit = rows.candidates(TableId::Registrations, hash);
    while let Some((key, value)) = explicit.next_row() {
        let Some((registered, scope)) = keys::parse_registration(key) else {
            return Err(RowDamage::new(TableId::Registrations, "short key"));
        };
        if registered == lowercase.as_bytes() && in_scope(scope) {
            let device_id = parse_device_id(TableId::Registrations, value)?;
            match device(rows, migrations, value)? {
                Some(mapping) => devices.push((scope, device_id, mapping)),
                None => {
                    return Err(RowDamage::new(
                        TableId::Registrations,
                        format!("device `{device_id}` is missing"),
                    ));
                }
            }
        }
    }
    let mut implied = rows.candidates(TableId::Devices, hash);
    while let Some((key, value)) = implied.next_row() {
        if !key.eq_ignore_ascii_case(lowercase.as_bytes()) {
            continue;
        }
        let mapping = decode_device(migrations, value)?;
        match mapping.scope {
            Some(scope) if mapping.registration == Registration::SameAsDevice && in_scope(scope) => {
                devices.push((scope, parse_device_id(TableId::Devices, key)?, mapping));
            }
            _ => {}
        }
    }
    // Sort for determinism: the row order within a page can differ between replicas.
    devices.sort_by_key(|(scope, ..)| *scope);
    Ok(devices)
}

pub(crate) fn parse_device_id(table: TableId, bytes: &[u8]) -> Result<DeviceId, RowDamage> {
    let text = std::str::from_utf8(bytes).map_err(|e| RowDamage::new(table, e))?;
    DeviceId::parse(text).map_err(|e| RowDamage::new(table, e))
}

impl<R: RowSource> View for RowView<'_, R> {
    fn feature_level(&self) -> u32 {
        self.meta.cluster.map_or(super::FIRST_LEVEL, |cluster| cluster.feature_level)
    }

    fn device(&self, id: &DeviceId) -> Option<Mapping> {
        self.record_damage(device(self.rows, &self.meta.migrations, keys::device(id)))
    }

    fn case_variant_count(&self, id: &DeviceId) -> usize {
        let hash = keys::lowercase_hash(&self.rows.key(), keys::device(id));
        let mut candidates = self.rows.candidates(TableId::Devices, hash);
        let mut case_variants = 0;
        while let Some((key, _)) = candidates.next_row() {
            case_variants += usize::from(key.eq_ignore_ascii_case(keys::device(id)));
        }
        case_variants
    }

    fn registration(&self, scope: ScopeNo, id: &RegistrationId) -> Option<DeviceId> {
        let devices =
            self.record_damage(registered(self.rows, &self.meta.migrations, id, Some(scope)).map(Some))?;
        devices.into_iter().next().map(|(_, device, _)| device)
    }

    fn topology(&self) -> &Topology {
        &self.meta.topology
    }

    fn hub_seats(&self, hub: HubNo) -> Seats {
        self.meta.hub_seats(hub)
    }

    fn stamp_seats(&self, stamp: StampNo) -> Seats {
        self.meta.stamp_seats(stamp)
    }

    fn scope_devices(&self, scope: ScopeNo) -> u64 {
        self.meta.scope_devices(scope)
    }

    fn label_set_no(&self, labels: &Labels) -> Option<LabelSetNo> {
        self.meta.label_sets.number_of(labels)
    }

    fn label_set(&self, no: LabelSetNo) -> Option<&Labels> {
        self.meta.label_sets.get(no)
    }

    fn label_set_devices(&self, no: LabelSetNo) -> u64 {
        self.meta.label_set_devices(no)
    }

    fn free_label_sets(&self, count: usize) -> Vec<LabelSetNo> {
        self.meta.label_sets.free_numbers(count)
    }

    fn migrations(&self) -> &Migrations {
        &self.meta.migrations
    }

    fn chunk(&self, migration: MigrationNo, no: ChunkNo) -> Option<Chunk> {
        self.record_damage(chunk(self.rows, migration, no))
    }

    fn member_outcome(&self, migration: MigrationNo, device: &DeviceId) -> Option<MemberOutcome> {
        self.record_damage(member_outcome(self.rows, migration, keys::device(device)))
    }

    fn twin_mark(&self, migration: MigrationNo, device: &DeviceId) -> Option<TwinMark> {
        self.record_damage(twin_mark(self.rows, migration, device))
    }

    fn reply(&self, id: &RequestId) -> Option<Reply> {
        let key = keys::reply(id);
        let row =
            self.rows.get(TableId::Replies, keys::row_hash(&self.rows.key(), TableId::Replies, key), key)?;
        self.record_damage(
            disk::decode_reply(&row).map(Some).map_err(|e| RowDamage::new(TableId::Replies, e)),
        )
    }

    fn reply_count(&self) -> u64 {
        self.meta.reply_count()
    }

    fn oldest_reply(&self) -> Option<RequestId> {
        if self.meta.replies.is_empty() {
            return None;
        }
        let key = keys::reply_order(self.meta.replies.start);
        let hash = keys::row_hash(&self.rows.key(), TableId::ReplyOrder, &key);
        let result = match self.rows.get(TableId::ReplyOrder, hash, &key) {
            None => Err(RowDamage::new(
                TableId::ReplyOrder,
                format!("entry {} is missing", self.meta.replies.start),
            )),
            Some(row) => match <[u8; 16]>::try_from(&*row) {
                Ok(bytes) => {
                    RequestId::from_bytes(bytes).map(Some).map_err(|e| RowDamage::new(TableId::ReplyOrder, e))
                }
                Err(e) => Err(RowDamage::new(TableId::ReplyOrder, e)),
            },
        };
        self.record_damage(result)
    }

    fn replies_evicted_until(&self) -> Option<Timestamp> {
        self.meta.forgotten_until
    }

    fn replies_max(&self) -> u64 {
        self.meta.replies_max
    }
}
