//! Shared access policies and their rights.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use super::keys::decode_key;

/// A configured key or token, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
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

/// A permission of a shared access policy. No right implies another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum AccessRight {
    /// DPS: change service settings. No emulated operation needs it.
    ServiceConfig,
    /// DPS: read enrollments and groups.
    EnrollmentRead,
    /// DPS: write enrollments and groups, and read their keys.
    EnrollmentWrite,
    /// DPS: read registration records.
    RegistrationStatusRead,
    /// DPS: delete registration records.
    RegistrationStatusWrite,
    /// IoT Hub: read the identity registry.
    RegistryRead,
    /// IoT Hub: write the identity registry.
    RegistryWrite,
    /// IoT Hub: twins, queries, methods.
    ServiceConnect,
    /// IoT Hub: connect as a device. No emulated operation needs it.
    DeviceConnect,
}

#[derive(Clone)]
pub(crate) struct AccessPolicy {
    keys: Vec<Vec<u8>>,
    rights: Vec<AccessRight>,
}

impl AccessPolicy {
    /// Fails if any key is invalid.
    pub(crate) fn new<'a>(
        keys: impl IntoIterator<Item = &'a Secret>,
        rights: Vec<AccessRight>,
    ) -> Result<Self, ()> {
        let keys: Option<Vec<_>> = keys.into_iter().map(|key| decode_key(key.expose())).collect();
        Ok(Self { keys: keys.ok_or(())?, rights })
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(Vec::as_slice)
    }

    pub(crate) fn permits(&self, right: AccessRight) -> bool {
        self.rights.contains(&right)
    }
}

/// The policies of one service, by case-sensitive name.
#[derive(Clone, Default)]
pub(crate) struct Policies(BTreeMap<String, AccessPolicy>);

impl Policies {
    pub(crate) fn new(policies: BTreeMap<String, AccessPolicy>) -> Self {
        Self(policies)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&AccessPolicy> {
        self.0.get(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_redacts_secret() {
        assert!(!format!("{:?}", Secret::new("hidden text")).contains("hidden"));
    }
}
