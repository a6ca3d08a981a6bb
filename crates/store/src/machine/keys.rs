//! Row keys of the directory's tables, and their page hashes. Numbers in keys are big-endian.

use berth_core::{
    ChunkNo, DeviceId, HubNo, LabelSetNo, MigrationNo, RegistrationId, RequestId, RouteKey, ScopeNo, WaveNo,
};

use crate::pages::{HashKey, TableId, page_hash};

/// Low bits of a reply sequence number that are not hashed. Consecutive replies then update one page instead
/// of many.
const REPLY_GROUP_BITS: u32 = 5;

/// The first key byte in [`TableId::Objects`]. The object's number, route key or node ID follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ObjectRow {
    Stamp = 1,
    Hub = 2,
    Scope = 3,
    Route = 4,
    Node = 5,
}

impl ObjectRow {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Stamp, Self::Hub, Self::Scope, Self::Route, Self::Node]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// Returns the hash that selects a row's page.
///
/// Device IDs are hashed in lower case, so a registration ID can find a device ID that differs only in case.
/// Registration keys are hashed without their scope, so one lookup finds an ID in all scopes.
pub(crate) fn row_hash(key: &HashKey, table: TableId, row_key: &[u8]) -> u64 {
    match table {
        TableId::Devices => lowercase_hash(key, row_key),
        TableId::Registrations => {
            page_hash(key, row_key.get(..row_key.len().saturating_sub(2)).unwrap_or(row_key))
        }
        TableId::ReplyOrder => match <[u8; 8]>::try_from(row_key) {
            Ok(seq) => page_hash(key, &(u64::from_be_bytes(seq) >> REPLY_GROUP_BITS).to_be_bytes()),
            Err(_) => page_hash(key, row_key),
        },
        TableId::Changes => super::changes::row_hash(key, row_key),
        TableId::Replies | TableId::Objects | TableId::LabelSets | TableId::Migrations => {
            page_hash(key, row_key)
        }
    }
}

/// The hash of `bytes` in ASCII lower case.
pub(crate) fn lowercase_hash(key: &HashKey, bytes: &[u8]) -> u64 {
    match bytes.len() {
        // Without an early exit, the compiler vectorizes this loop.
        _ if !bytes.iter().fold(false, |found, byte| found | byte.is_ascii_uppercase()) => {
            page_hash(key, bytes)
        }
        // Most IDs are short. Zeroing the large buffer would cost more than filling it.
        0..=32 => lowercase_hash_on_stack::<32>(key, bytes),
        _ => lowercase_hash_on_stack::<255>(key, bytes),
    }
}

fn lowercase_hash_on_stack<const BUFFER_BYTES: usize>(key: &HashKey, bytes: &[u8]) -> u64 {
    let mut lowercase = [0u8; BUFFER_BYTES];
    match lowercase.get_mut(..bytes.len()) {
        Some(lowercase) => {
            lowercase.copy_from_slice(bytes);
            lowercase.make_ascii_lowercase();
            page_hash(key, lowercase)
        }
        None => page_hash(key, &bytes.to_ascii_lowercase()),
    }
}

pub(crate) fn device(id: &DeviceId) -> &[u8] {
    id.as_str().as_bytes()
}

/// `lower-case registration ID | scope u16`
pub(crate) fn registration(scope: ScopeNo, id: &RegistrationId) -> Vec<u8> {
    let mut key = id.to_lowercase().into_bytes();
    key.extend_from_slice(&scope.0.to_be_bytes());
    key
}

/// Splits a registration key into the lower-case ID and the scope.
pub(crate) fn parse_registration(key: &[u8]) -> Option<(&[u8], ScopeNo)> {
    let (id, scope) = key.split_last_chunk::<2>()?;
    Some((id, ScopeNo(u16::from_be_bytes(*scope))))
}

/// A row of [`TableId::Migrations`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MigrationRow<'a> {
    Spec,
    /// The frequently updated state.
    Head,
    /// The flips of a wave.
    Wave(WaveNo),
    /// Member counts for one wave, source and target.
    Pair(WaveNo, HubNo, HubNo),
    /// A history entry, by sequence number.
    History(u32),
    Memo(u16),
    /// One piece of a chunk of members.
    Chunk(ChunkNo, u16),
    /// How a member left the migration, by device ID.
    Outcome(&'a [u8]),
    /// The fate of a member's twin at its lost source, by device ID.
    Twin(&'a [u8]),
}

/// `row kind u8 | migration u32 | fields of the row kind`
pub(crate) fn migration(no: MigrationNo, row: MigrationRow<'_>) -> Vec<u8> {
    let kind = match row {
        MigrationRow::Spec => 1u8,
        MigrationRow::Head => 2,
        MigrationRow::Wave(_) => 3,
        MigrationRow::Pair(..) => 4,
        MigrationRow::History(_) => 5,
        MigrationRow::Chunk(..) => 6,
        MigrationRow::Outcome(_) => 7,
        MigrationRow::Memo(_) => 8,
        MigrationRow::Twin(_) => 9,
    };
    let mut key = vec![kind];
    key.extend_from_slice(&no.0.to_be_bytes());
    match row {
        MigrationRow::Spec | MigrationRow::Head => {}
        MigrationRow::Wave(wave) => key.extend_from_slice(&wave.0.to_be_bytes()),
        MigrationRow::Pair(wave, source, target) => {
            key.extend_from_slice(&wave.0.to_be_bytes());
            key.extend_from_slice(&source.0.to_be_bytes());
            key.extend_from_slice(&target.0.to_be_bytes());
        }
        MigrationRow::Memo(index) => key.extend_from_slice(&index.to_be_bytes()),
        MigrationRow::History(index) => key.extend_from_slice(&index.to_be_bytes()),
        MigrationRow::Chunk(chunk, piece) => {
            key.extend_from_slice(&chunk.0.to_be_bytes());
            key.extend_from_slice(&piece.to_be_bytes());
        }
        MigrationRow::Outcome(device) | MigrationRow::Twin(device) => key.extend_from_slice(device),
    }
    key
}

pub(crate) fn parse_migration(key: &[u8]) -> Option<(MigrationNo, MigrationRow<'_>)> {
    let (kind, rest) = key.split_first()?;
    let (no, rest) = take_u32(rest)?;
    let (row, rest) = match kind {
        1 => (MigrationRow::Spec, rest),
        2 => (MigrationRow::Head, rest),
        3 => take_u16(rest).map(|(wave, rest)| (MigrationRow::Wave(WaveNo(wave)), rest))?,
        4 => {
            let (wave, rest) = take_u16(rest)?;
            let (source, rest) = take_u32(rest)?;
            let (target, rest) = take_u32(rest)?;
            (MigrationRow::Pair(WaveNo(wave), HubNo(source), HubNo(target)), rest)
        }
        8 => take_u16(rest).map(|(index, rest)| (MigrationRow::Memo(index), rest))?,
        5 => take_u32(rest).map(|(index, rest)| (MigrationRow::History(index), rest))?,
        6 => {
            let (chunk, rest) = take_u32(rest)?;
            let (piece, rest) = take_u16(rest)?;
            (MigrationRow::Chunk(ChunkNo(chunk), piece), rest)
        }
        7 => (MigrationRow::Outcome(rest), &rest[..0]),
        9 => (MigrationRow::Twin(rest), &rest[..0]),
        _ => return None,
    };
    rest.is_empty().then_some((MigrationNo(no), row))
}

fn take_u16(bytes: &[u8]) -> Option<(u16, &[u8])> {
    bytes.split_first_chunk().map(|(taken, rest)| (u16::from_be_bytes(*taken), rest))
}

fn take_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    bytes.split_first_chunk().map(|(taken, rest)| (u32::from_be_bytes(*taken), rest))
}

pub(crate) fn reply(id: &RequestId) -> &[u8] {
    id.as_bytes()
}

pub(crate) fn reply_order(seq: u64) -> [u8; 8] {
    seq.to_be_bytes()
}

pub(crate) fn label_set(no: LabelSetNo) -> [u8; 2] {
    no.0.to_be_bytes()
}

pub(crate) fn numbered(kind: ObjectRow, no: u64) -> [u8; 9] {
    let mut key = [kind as u8; 9];
    key[1..].copy_from_slice(&no.to_be_bytes());
    key
}

pub(crate) fn route(key: &RouteKey) -> Vec<u8> {
    let mut bytes = vec![ObjectRow::Route as u8];
    bytes.extend_from_slice(key.as_str().as_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later releases must find rows in the same pages.
    #[test]
    fn row_hashes_are_stable() {
        let key = HashKey([9; 16]);
        let hashes = TableId::ALL.map(|table| row_hash(&key, table, b"Meter-17"));
        let plain = 10_067_422_116_802_573_071;
        let [device, registration, order] =
            [14_731_887_778_408_455_392, 2_712_606_852_635_746_281, 11_377_018_941_990_474_083];
        assert_eq!(
            hashes,
            [device, registration, plain, order, plain, plain, plain, 1_686_946_861_227_044_673]
        );
    }
}
