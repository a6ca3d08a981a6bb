//! Helpers for the generated messages.

use std::time::Duration;

/// Packs device IDs into one field, each with a one-byte length prefix. Returns `None` if an ID is empty or
/// longer than 255 bytes. No valid device ID is.
pub fn pack_ids<I: AsRef<str>>(ids: impl IntoIterator<Item = I>) -> Option<Vec<u8>> {
    let mut packed = Vec::new();
    for id in ids {
        let id = id.as_ref();
        let length = u8::try_from(id.len()).ok().filter(|length| *length > 0)?;
        packed.push(length);
        packed.extend_from_slice(id.as_bytes());
    }
    Some(packed)
}

pub(crate) fn duration(value: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(value.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(value.subsec_nanos()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_ids_carry_their_lengths() {
        assert_eq!(pack_ids(["a", "bcd"]).unwrap(), b"\x01a\x03bcd");
        assert_eq!(pack_ids([""]), None);
        assert_eq!(pack_ids(["x".repeat(256)]), None);
    }
}
