//! ID validation and the lookup key for DPS records.

use crate::clock::mix;

/// Applies to registration IDs and device IDs.
const ID_BYTES_MAX: usize = 128;

/// Validates a registration or group ID. It may contain letters, digits and `-._:`, and must end with a
/// letter, digit or `-` (DPS, service concepts).
pub(crate) fn is_registration_id(text: &str) -> bool {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte);
    (1..=ID_BYTES_MAX).contains(&text.len())
        && text.bytes().all(legal)
        && text.ends_with(|last: char| last.is_ascii_alphanumeric() || last == '-')
}

/// Validates a device ID (IoT Hub, identity registry).
pub(crate) fn is_device_id(text: &str) -> bool {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-.+%_#*?!(),:;=@$'".contains(&byte);
    (1..=ID_BYTES_MAX).contains(&text.len()) && text.bytes().all(legal)
}

/// A case-insensitive DPS ID. Keys sort by hash, because real DPS queries use neither ID order nor creation
/// order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DpsKey {
    hash: u64,
    id: Box<str>,
}

impl DpsKey {
    pub(crate) fn new(id: &str) -> Self {
        let id: Box<str> = id.to_ascii_lowercase().into();
        Self { hash: hash(&id), id }
    }

    /// The ID, lower-cased.
    pub(crate) fn text(&self) -> &str {
        &self.id
    }
}

/// A hash that is stable across runs: FNV-1a followed by `mix`.
pub(crate) fn hash(text: &str) -> u64 {
    mix(text
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_id_rules_are_enforced() {
        for legal in ["a", "A-b.c_d:e", "x-", &"a".repeat(128)] {
            assert!(is_registration_id(legal), "{legal}");
        }
        for illegal in ["", "a.", "a_", "a:", "a b", "ü", "a/b", "a#", &"a".repeat(129)] {
            assert!(!is_registration_id(illegal), "{illegal}");
        }
    }

    #[test]
    fn device_ids_have_a_larger_alphabet() {
        assert!(is_device_id("dev#1?x%y"));
        assert!(!is_device_id("dev/1"));
    }

    #[test]
    fn keys_are_case_insensitive() {
        assert_eq!(DpsKey::new("Dev-1"), DpsKey::new("dev-1"));
    }
}
