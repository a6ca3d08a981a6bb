//! Attestation: how a device authenticates to DPS.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::json::{Unknown, string_enum};
use crate::secret::{KeyError, Secret, SharedKey};

string_enum! {
    AttestationKind {
        None = "none",
        Tpm = "tpm",
        X509 = "x509",
        SymmetricKey = "symmetricKey",
    }
}

/// DPS's `AttestationMechanism`.
///
/// Enrollment reads and queries omit symmetric keys. Fetch them with [`super::Service::attestation`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attestation {
    #[serde(rename = "type")]
    pub kind: AttestationKind,
    #[serde(rename = "symmetricKey", default, skip_serializing_if = "Option::is_none")]
    pub symmetric_key: Option<SymmetricKey>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<Tpm>,
    /// Certificates, preserved as opaque JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub x509: Option<Value>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Attestation {
    /// Symmetric key attestation for which DPS generates the keys.
    pub fn symmetric_made_by_dps() -> Self {
        Self {
            kind: AttestationKind::SymmetricKey,
            symmetric_key: None,
            tpm: None,
            x509: None,
            unknown: Unknown::default(),
        }
    }

    /// Adds the symmetric keys from [`super::Service::attestation`]. Keeps the unknown fields of both responses.
    pub fn merge_keys(&mut self, with_keys: Self) {
        self.unknown.extend(with_keys.unknown);
        match (&mut self.symmetric_key, with_keys.symmetric_key) {
            (Some(current), Some(keys)) => {
                (current.primary, current.secondary) = (keys.primary, keys.secondary);
                current.unknown.extend(keys.unknown);
            }
            (current, keys) => *current = keys.or(current.take()),
        }
    }

    pub fn symmetric(primary: Secret, secondary: Secret) -> Self {
        let keys =
            SymmetricKey { primary: Some(primary), secondary: Some(secondary), unknown: Unknown::default() };
        Self { symmetric_key: Some(keys), ..Self::symmetric_made_by_dps() }
    }
}

/// A pair of base64 keys of 16 to 64 bytes each. The secondary key allows rotation without downtime.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SymmetricKey {
    #[serde(rename = "primaryKey", default, skip_serializing_if = "Option::is_none")]
    pub primary: Option<Secret>,
    #[serde(rename = "secondaryKey", default, skip_serializing_if = "Option::is_none")]
    pub secondary: Option<Secret>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl SymmetricKey {
    /// Decodes the primary key. Returns `None` if Azure omitted it.
    pub fn primary_key(&self) -> Option<Result<SharedKey, KeyError>> {
        self.primary.as_ref().map(SharedKey::decode)
    }
}

/// The base64 public keys of a trusted platform module.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Tpm {
    #[serde(rename = "endorsementKey")]
    pub endorsement_key: String,
    #[serde(rename = "storageRootKey", default, skip_serializing_if = "Option::is_none")]
    pub storage_root_key: Option<String>,
    #[serde(flatten)]
    pub unknown: Unknown,
}
