//! Splits an object into checksummed (*sealed*) sled values and joins them again.
//!
//! ```text
//! format u8 | parts u16 | payload | crc32c u32 over key, format, parts and payload
//! ```
//!
//! Numbers are little-endian. The checksum covers the key, so a value cannot be mistaken for that of another
//! page or generation. A mismatch is reported as damage, never as a missing value.

use super::keys::PartKey;

/// Maximum size of a sled value. sled moves much larger values into blob files, which it never syncs.
pub(crate) const STORED_BYTES_MAX: usize = 4_096;
/// Maximum payload of one part.
pub(crate) const PART_BYTES_MAX: usize = STORED_BYTES_MAX - HEADER_BYTES - CRC_BYTES;
/// Maximum parts per object. Keeps part numbers within 16 bits and objects below 4 MiB.
pub(crate) const PARTS_MAX: usize = 1_024;

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 3;
const CRC_BYTES: usize = 4;

pub(crate) fn part_count(bytes: usize) -> usize {
    bytes.div_ceil(PART_BYTES_MAX).max(1)
}

/// Splits `object` into sealed values and passes each to `put`. Ignores `key.part`.
pub(crate) fn seal(key: PartKey, object: &[u8], mut put: impl FnMut(PartKey, Vec<u8>)) {
    let parts = part_count(object.len());
    for part in 0..parts {
        let from = part * PART_BYTES_MAX;
        let payload = &object[from..object.len().min(from + PART_BYTES_MAX)];
        let key = PartKey { part: part as u16, ..key };
        let mut value = Vec::with_capacity(HEADER_BYTES + payload.len() + CRC_BYTES);
        value.push(FORMAT);
        value.extend_from_slice(&(parts as u16).to_le_bytes());
        value.extend_from_slice(payload);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&key.encode()), &value);
        value.extend_from_slice(&crc.to_le_bytes());
        put(key, value);
    }
}

/// Verifies one part. Returns the object's part count and this part's payload.
pub(crate) fn open(key: PartKey, value: &[u8]) -> Result<(usize, &[u8]), SealError> {
    let (sealed, crc) =
        value.split_last_chunk::<CRC_BYTES>().ok_or(SealError::Short { bytes: value.len() })?;
    let is_intact = crc32c::crc32c_append(crc32c::crc32c(&key.encode()), sealed) == u32::from_le_bytes(*crc);
    if !is_intact {
        return Err(SealError::Checksum { bytes: value.len() });
    }
    let [format, low, high, payload @ ..] = sealed else {
        return Err(SealError::Short { bytes: value.len() });
    };
    if *format != FORMAT {
        return Err(SealError::UnknownFormat { format: *format });
    }
    Ok((usize::from(u16::from_le_bytes([*low, *high])), payload))
}

/// Verifies and concatenates an object's parts, which must be in order.
pub(crate) fn join<V: AsRef<[u8]>>(key: PartKey, values: &[V]) -> Result<Vec<u8>, SealError> {
    let mut object = Vec::new();
    for (part, value) in values.iter().enumerate() {
        let (parts, payload) = open(PartKey { part: part as u16, ..key }, value.as_ref())?;
        if parts != values.len() {
            return Err(SealError::MissingParts { found: values.len(), parts });
        }
        object.extend_from_slice(payload);
    }
    if values.is_empty() {
        return Err(SealError::MissingParts { found: 0, parts: 1 });
    }
    Ok(object)
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SealError {
    #[error("a value of {bytes} bytes is too short for its header and checksum")]
    Short { bytes: usize },
    #[error("the checksum of a value of {bytes} bytes does not match")]
    Checksum { bytes: usize },
    #[error("value format {format} is unknown; this release reads format 1")]
    UnknownFormat { format: u8 },
    #[error("found {found} of {parts} parts")]
    MissingParts { found: usize, parts: usize },
}

#[cfg(test)]
mod tests {
    use super::super::keys::ObjectKind;
    use super::*;
    use crate::pages::TableId;
    use proptest::prelude::*;

    fn key() -> PartKey {
        PartKey { kind: ObjectKind::Page(TableId::Devices, 7), generation: 3, part: 0 }
    }

    fn sealed(object: &[u8]) -> Vec<Vec<u8>> {
        let mut values = Vec::new();
        seal(key(), object, |_, value| values.push(value));
        values
    }

    proptest! {
        #[test]
        fn objects_round_trip_in_bounded_values(
            object in prop::collection::vec(any::<u8>(), 0..20_000)
        ) {
            let values = sealed(&object);
            prop_assert!(values.iter().all(|value| value.len() <= STORED_BYTES_MAX));
            prop_assert_eq!(join(key(), &values), Ok(object));
        }

        #[test]
        fn flipped_bit_fails_checksum(object in prop::collection::vec(any::<u8>(), 0..600), offset: usize, bit in 0..8) {
            let mut values = sealed(&object);
            let offset = offset % values[0].len();
            values[0][offset] ^= 1_u8 << bit;
            prop_assert!(join(key(), &values).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            prop_assert!(open(key(), &bytes).is_err());
        }
    }

    #[test]
    fn wrong_key_or_missing_part_is_damage() {
        let values = sealed(&[5; 9_000]);
        assert_eq!(values.len(), 3);
        let other = PartKey { generation: 4, ..key() };
        assert_eq!(join(other, &values), Err(SealError::Checksum { bytes: 4_096 }));
        assert_eq!(join(key(), &values[..2]), Err(SealError::MissingParts { found: 2, parts: 3 }));
        assert_eq!(join::<Vec<u8>>(key(), &[]), Err(SealError::MissingParts { found: 0, parts: 1 }));
    }

    #[test]
    fn sealed_value_encoding_is_stable() {
        let key = PartKey { kind: ObjectKind::Page(TableId::Devices, 3), generation: 2, part: 0 };
        let mut values = Vec::new();
        seal(key, b"page", |_, value| values.push(value));
        assert_eq!(values, [[1, 1, 0, b'p', b'a', b'g', b'e', 237, 206, 249, 143]]);
    }
}
