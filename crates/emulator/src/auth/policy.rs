//! Shared access policies and what they permit.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use super::keys::decode_key;

/// A text that never shows itself: a key or a token in a config file.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Hides `text`.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Compares in constant time for texts of equal length.
    pub(crate) fn is(&self, text: &str) -> bool {
        self.0.len() == text.len()
            && self.0.bytes().zip(text.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// What a policy permits (DPS and IoT Hub, control access). Each stands for itself: none includes another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum Right {
    /// DPS: the service's own settings. Opens nothing that the emulator has.
    ServiceConfig,
    /// DPS: read enrollments and groups.
    EnrollmentRead,
    /// DPS: write them, and read their keys.
    EnrollmentWrite,
    /// DPS: read registration records.
    RegistrationStatusRead,
    /// DPS: delete registration records.
    RegistrationStatusWrite,
    /// IoT Hub: read the identity registry.
    RegistryRead,
    /// IoT Hub: write it.
    RegistryWrite,
    /// IoT Hub: twins, queries, methods.
    ServiceConnect,
    /// IoT Hub: connect as a device. Opens nothing that the emulator serves over HTTP.
    DeviceConnect,
}

/// One policy: keys that were decoded, and rights.
#[derive(Clone)]
pub(crate) struct Policy {
    keys: Vec<Vec<u8>>,
    rights: Vec<Right>,
}

impl Policy {
    /// A policy of these keys; the text of the first that is none, otherwise.
    pub(crate) fn new<'a>(
        keys: impl IntoIterator<Item = &'a Secret>,
        rights: Vec<Right>,
    ) -> Result<Self, ()> {
        let keys: Option<Vec<_>> = keys.into_iter().map(|key| decode_key(key.expose())).collect();
        Ok(Self { keys: keys.ok_or(())?, rights })
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(Vec::as_slice)
    }

    pub(crate) fn permits(&self, right: Right) -> bool {
        self.rights.contains(&right)
    }
}

/// The policies of one service, by name. Names compare as they are written.
#[derive(Clone, Default)]
pub(crate) struct Policies(BTreeMap<String, Policy>);

impl Policies {
    pub(crate) fn new(policies: BTreeMap<String, Policy>) -> Self {
        Self(policies)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Policy> {
        self.0.get(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_does_not_show_itself() {
        assert!(!format!("{:?}", Secret::new("hidden text")).contains("hidden"));
    }
}
