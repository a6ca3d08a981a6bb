//! The manifest: the record that commits a checkpoint.
//!
//! ```text
//! format u8 | tables u8 | generation u64 | live bytes u64 | digest u128 | hash key (16 bytes)
//! (pages u32 | rows u64) x tables | meta length u32 | meta | crc32c u32 over all preceding bytes
//! ```
//!
//! Numbers are little-endian. The format is the same on disk and between peers.

use crate::pages::{HashKey, PAGES_MAX, Root, TableId};

const FORMAT: u8 = 1;
/// Maximum size of the state machine's metadata. Log positions and membership need far less.
pub const META_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The checkpoint's number within its data directory.
    pub generation: u64,
    /// Indexed like [`TableId::ALL`], as is `row_counts`.
    pub page_counts: [u32; TableId::COUNT],
    pub row_counts: [u64; TableId::COUNT],
    /// Total size of all pages.
    pub live_bytes: u64,
    /// The digest of all rows.
    pub digest: u128,
    pub hash_key: HashKey,
    /// The state machine's metadata, opaque to this module.
    pub meta: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("manifest of {bytes} bytes does not match its declared length")]
    WrongLength { bytes: usize },
    #[error("manifest format {format} is unknown; this release reads format 1")]
    UnknownFormat { format: u8 },
    #[error("manifest has {tables} tables; this release supports {}", TableId::COUNT)]
    UnknownTables { tables: u8 },
    #[error("table {table} has {pages} pages; expected 1 to {PAGES_MAX}")]
    PageCount { table: usize, pages: u32 },
    #[error("the checksum of a manifest of {bytes} bytes does not match")]
    Checksum { bytes: usize },
}

impl Manifest {
    pub(crate) fn from_root<M>(generation: u64, root: &Root<M>, meta: &[u8]) -> Self {
        Self {
            generation,
            page_counts: TableId::ALL.map(|table| root.page_count(table)),
            row_counts: TableId::ALL.map(|table| root.row_count(table)),
            live_bytes: root.live_bytes(),
            digest: root.digest(),
            hash_key: root.hash_key(),
            meta: meta.to_vec(),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64 + 12 * TableId::COUNT + self.meta.len());
        // Releases before feature level 5 reject the change log's table, so it is omitted while it is empty.
        let changes = TableId::Changes.index();
        let is_empty = (self.page_counts[changes], self.row_counts[changes]) == (1, 0);
        let tables = if is_empty { changes } else { TableId::COUNT };
        bytes.extend_from_slice(&[FORMAT, tables as u8]);
        bytes.extend_from_slice(&self.generation.to_le_bytes());
        bytes.extend_from_slice(&self.live_bytes.to_le_bytes());
        bytes.extend_from_slice(&self.digest.to_le_bytes());
        bytes.extend_from_slice(&self.hash_key.0);
        for (pages, rows) in self.page_counts.iter().zip(&self.row_counts).take(tables) {
            bytes.extend_from_slice(&pages.to_le_bytes());
            bytes.extend_from_slice(&rows.to_le_bytes());
        }
        bytes.extend_from_slice(&(self.meta.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&self.meta);
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a manifest. Tables that were added after it was written are treated as empty.
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        let wrong_length = ManifestError::WrongLength { bytes: bytes.len() };
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or(wrong_length.clone())?;
        let is_intact = crc32c::crc32c(body) == u32::from_le_bytes(*crc);
        if !is_intact {
            return Err(ManifestError::Checksum { bytes: bytes.len() });
        }
        let mut rest = body;
        let [format, tables] = take(&mut rest).ok_or(wrong_length.clone())?;
        if format != FORMAT {
            return Err(ManifestError::UnknownFormat { format });
        }
        if usize::from(tables) > TableId::COUNT {
            return Err(ManifestError::UnknownTables { tables });
        }
        let manifest = Self::decode_rest(rest, usize::from(tables)).ok_or(wrong_length)?;
        for (table, &pages) in manifest.page_counts.iter().enumerate() {
            if pages == 0 || pages > PAGES_MAX {
                return Err(ManifestError::PageCount { table, pages });
            }
        }
        Ok(manifest)
    }

    fn decode_rest(mut rest: &[u8], tables: usize) -> Option<Self> {
        let generation = u64::from_le_bytes(take(&mut rest)?);
        let live_bytes = u64::from_le_bytes(take(&mut rest)?);
        let digest = u128::from_le_bytes(take(&mut rest)?);
        let hash_key = HashKey(take(&mut rest)?);
        let (mut page_counts, mut row_counts) = ([1; TableId::COUNT], [0; TableId::COUNT]);
        for table in 0..tables {
            page_counts[table] = u32::from_le_bytes(take(&mut rest)?);
            row_counts[table] = u64::from_le_bytes(take(&mut rest)?);
        }
        let meta_bytes = u32::from_le_bytes(take(&mut rest)?) as usize;
        (rest.len() == meta_bytes).then(|| Self {
            generation,
            page_counts,
            row_counts,
            live_bytes,
            digest,
            hash_key,
            meta: rest.to_vec(),
        })
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, tail) = rest.split_first_chunk::<N>()?;
    *rest = tail;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample(meta: Vec<u8>) -> Manifest {
        Manifest {
            generation: 7,
            page_counts: [1, 2, 3, 4, 5, 6, 7, 1],
            row_counts: [10, 20, 30, 40, 50, 60, 70, 0],
            live_bytes: 1_234,
            digest: 0x0102_0304_0506_0708_090A_0B0C_0D0E_0F10,
            hash_key: HashKey([9; 16]),
            meta,
        }
    }

    proptest! {
        #[test]
        fn manifest_round_trips(meta: Vec<u8>, pages in 1..3u32, rows in 0..2u64) {
            let mut manifest = sample(meta);
            (manifest.page_counts[7], manifest.row_counts[7]) = (pages, rows);
            prop_assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            prop_assert!(Manifest::decode(&bytes).is_err());
        }

        #[test]
        fn garbage_with_valid_checksum_never_panics(mut bytes: Vec<u8>) {
            let crc = crc32c::crc32c(&bytes);
            bytes.extend_from_slice(&crc.to_le_bytes());
            let _ = Manifest::decode(&bytes);
        }
    }

    #[test]
    fn manifest_encoding_is_stable() {
        let bytes = sample(b"m".to_vec()).encode();
        assert_eq!(bytes.len(), 2 + 8 + 8 + 16 + 16 + 7 * 12 + 4 + 1 + 4);
        assert_eq!(bytes[..10], [1, 7, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(crc32c::crc32c(&bytes), 0x48674BC7, "data followed by its CRC has a constant CRC");
    }
}
