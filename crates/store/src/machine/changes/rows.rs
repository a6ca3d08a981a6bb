//! The rows of [`TableId::Changes`]. The key is a consecutive number, and each row decodes by itself.
//!
//! ```text
//! flags u8 | revision u64 | time u64 | internal::ChangeRow
//! ```
//!
//! Numbers are little-endian. A search reads only the fixed fields.

use berth_core::{Revision, Timestamp};
use berth_proto::internal::{ChangeLog, ChangeRow};
use memchr::memmem::Finder;
use prost::Message;

use super::prefixes;
use crate::machine::meta::MachineMeta;
use crate::machine::view::{RowDamage, RowSource};
use crate::machine::writer::{ApplyError, put, remove};
use crate::pages::{HashKey, Row, TableId, VALUE_BYTES_MAX, WorkingSet, page_hash};

const TABLE: TableId = TableId::Changes;
const HEAD_BYTES: usize = 17;
pub(super) const BODY_BYTES_MAX: usize = VALUE_BYTES_MAX - HEAD_BYTES;
/// The key, and the page's fingerprint and lengths.
const ROW_OVERHEAD_BYTES: u64 = 12;
/// Bounds the time to apply one trim.
const TRIM_BYTES_MAX: u64 = 4 << 20;
/// Eight consecutive rows share a page, so a checkpoint writes fewer pages.
const GROUP_BITS: u32 = 3;

/// The row has the record's cause.
const HAS_CAUSE: u8 = 1;
/// The row has a flip or a restore, which concern devices that it does not name.
const IS_IMPLICIT: u8 = 1 << 1;
const HAS_DEFERRED: u8 = 1 << 2;
/// The devices of all groups are front-coded.
const IS_FRONT_CODED: u8 = 1 << 3;
pub(super) const FRONT_CODING_LEVEL: u32 = 6;
/// A row with fewer bytes of devices stays plain, so that a search need not decode it.
const FRONT_CODING_BYTES_MIN: usize = 256;

pub(in crate::machine) fn row_hash(key: &HashKey, row_key: &[u8]) -> u64 {
    let number = row_key.try_into().map_or(0, u64::from_be_bytes);
    page_hash(key, &(number >> GROUP_BITS).to_be_bytes())
}

pub(super) struct StoredRow<'a> {
    pub(super) revision: Revision,
    pub(super) time: Timestamp,
    flags: u8,
    bytes: Row<'a>,
}

impl<'a> StoredRow<'a> {
    pub(super) fn read(rows: &'a impl RowSource, number: u64) -> Result<Self, RowDamage> {
        let key = number.to_be_bytes();
        let parse = |bytes: Row<'a>| {
            let (&flags, rest) = bytes.split_first()?;
            let (revision, rest) = rest.split_first_chunk()?;
            let (revision, time) = (u64::from_le_bytes(*revision), u64::from_le_bytes(*rest.first_chunk()?));
            Some(Self { revision: Revision(revision), time: Timestamp(time), flags, bytes })
        };
        let row = rows.get(TABLE, row_hash(&rows.key(), &key), &key);
        row.and_then(parse).ok_or_else(|| RowDamage::new(TABLE, format!("row {number} is missing or short")))
    }

    pub(super) fn has_cause(&self) -> bool {
        self.flags & HAS_CAUSE != 0
    }

    pub(super) fn is_implicit(&self) -> bool {
        self.flags & IS_IMPLICIT != 0
    }

    pub(super) fn has_deferred(&self) -> bool {
        self.flags & HAS_DEFERRED != 0
    }

    /// Returns false only if the row does not name the device.
    pub(super) fn may_name(&self, id: &Finder<'_>) -> bool {
        if self.flags & IS_FRONT_CODED == 0 {
            return id.find(&self.bytes[HEAD_BYTES..]).is_some();
        }
        self.decode().map_or(true, |row| row.groups.iter().any(|group| id.find(&group.devices).is_some()))
    }

    pub(super) fn decode(&self) -> Result<ChangeRow, RowDamage> {
        let mut row =
            ChangeRow::decode(&self.bytes[HEAD_BYTES..]).map_err(|error| RowDamage::new(TABLE, error))?;
        for group in row.groups.iter_mut().filter(|_| self.flags & IS_FRONT_CODED != 0) {
            let packed = prefixes::decode(&group.devices);
            group.devices =
                packed.ok_or_else(|| RowDamage::new(TABLE, "a coded device is incomplete"))?.into();
        }
        Ok(row)
    }
}

pub(super) fn append(
    working: &mut WorkingSet<'_, MachineMeta>,
    log: &mut ChangeLog,
    (revision, time): (Revision, Timestamp),
    mut row: ChangeRow,
    may_front_code: bool,
) -> Result<(), ApplyError> {
    let is_front_coded = may_front_code && front_code(&mut row)?;
    let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
    let is_restore = row.change.as_ref().is_some_and(|change| change.restored_from.is_some());
    let mut value = Vec::with_capacity(HEAD_BYTES + row.encoded_len());
    value.push(
        flag(row.change.is_some(), HAS_CAUSE)
            | flag(is_restore || !row.waves.is_empty(), IS_IMPLICIT)
            | flag(row.groups.iter().any(|group| group.flip > 0), HAS_DEFERRED)
            | flag(is_front_coded, IS_FRONT_CODED),
    );
    value.extend(revision.0.to_le_bytes());
    value.extend(time.0.to_le_bytes());
    row.encode(&mut value).map_err(|error| RowDamage::new(TABLE, error))?;
    put(working, TABLE, &log.next_row.to_be_bytes(), &value)?;
    log.next_row += 1;
    log.bytes += value.len() as u64 + ROW_OVERHEAD_BYTES;
    Ok(())
}

/// Front-codes the row's devices and returns true if that makes them smaller.
fn front_code(row: &mut ChangeRow) -> Result<bool, RowDamage> {
    if row.groups.iter().map(|group| group.devices.len()).sum::<usize>() < FRONT_CODING_BYTES_MIN {
        return Ok(false);
    }
    let mut coded = row.clone();
    for group in &mut coded.groups {
        group.devices = prefixes::encode(&group.devices)?.into();
    }
    let is_smaller = coded.encoded_len() < row.encoded_len();
    if is_smaller {
        *row = coded;
    }
    Ok(is_smaller)
}

/// Deletes the oldest rows while the log exceeds `bytes_max`. Readers ignore the rest of a partly deleted record.
pub(in crate::machine) fn trim(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    bytes_max: u64,
) -> Result<(), ApplyError> {
    let Some(log) = &mut meta.changes else { return Ok(()) };
    let goal = bytes_max.max(log.bytes.saturating_sub(TRIM_BYTES_MAX));
    while log.bytes > goal && log.first_row < log.next_row {
        let row = StoredRow::read(working, log.first_row)?;
        (log.start_revision, log.start_ms) = (row.revision.0, row.time.0);
        log.bytes = log.bytes.saturating_sub(row.bytes.len() as u64 + ROW_OVERHEAD_BYTES);
        drop(row);
        remove(working, TABLE, &log.first_row.to_be_bytes());
        log.first_row += 1;
    }
    Ok(())
}

/// Replaces every time after `now` with it, which keeps the times in order.
pub(in crate::machine) fn cap_times(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    now: Timestamp,
) -> Result<(), ApplyError> {
    let Some(log) = &mut meta.changes else { return Ok(()) };
    log.start_ms = log.start_ms.min(now.0);
    for number in (log.first_row..log.next_row).rev() {
        let mut value = match StoredRow::read(working, number)? {
            row if row.time > now => row.bytes.to_vec(),
            _ => break,
        };
        value[HEAD_BYTES - 8..HEAD_BYTES].copy_from_slice(&now.0.to_le_bytes());
        put(working, TABLE, &number.to_be_bytes(), &value)?;
    }
    Ok(())
}
