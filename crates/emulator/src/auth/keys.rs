//! Symmetric keys: 16 to 64 bytes, encoded as base64.

use std::fmt;
use std::ops::Deref;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::clock::Randomness;

/// Key length limits (IoT Hub, identity registry).
const KEY_BYTES_MIN: usize = 16;
const KEY_BYTES_MAX: usize = 64;

const GENERATED_KEY_BYTES: usize = 64;

/// A base64 device key. It appears in responses and the state file, but never in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct DeviceKey(Box<str>);

impl fmt::Debug for DeviceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeviceKey(…)")
    }
}

impl Deref for DeviceKey {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl From<String> for DeviceKey {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

/// Returns `None` if `text` is not base64 or the key has an invalid length.
pub(crate) fn decode_key(text: &str) -> Option<Vec<u8>> {
    let bytes = STANDARD.decode(text).ok()?;
    (KEY_BYTES_MIN..=KEY_BYTES_MAX).contains(&bytes.len()).then_some(bytes)
}

pub(crate) fn generate_key(random: &dyn Randomness) -> DeviceKey {
    let mut bytes = [0; GENERATED_KEY_BYTES];
    random.fill(&mut bytes);
    STANDARD.encode(bytes).into()
}

/// Derives a device's key from the key of its enrollment group (DPS, symmetric key attestation).
pub(crate) fn derive_key(group_key: &[u8], registration_id: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, group_key);
    hmac::sign(&key, registration_id.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_key_matches_test_vector() {
        let key: Vec<u8> = (0..32).collect();
        assert_eq!(
            STANDARD.encode(derive_key(&key, "dev-1")),
            "uPrGCZtSCJ9Nt+iY0r7te47dbsu7OCYEU9tz7kQloUs="
        );
    }

    #[test]
    fn invalid_keys_are_rejected() {
        assert!(decode_key(&STANDARD.encode([1; 15])).is_none());
        assert!(decode_key(&STANDARD.encode([1; 65])).is_none());
        assert!(decode_key("no base64").is_none());
        assert_eq!(decode_key(&STANDARD.encode([1; 16])).map(|key| key.len()), Some(16));
    }
}
