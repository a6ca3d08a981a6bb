//! Device identities in a hub's registry. Field names follow the IoT Hub REST API.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::id::{DeviceId, Etag};
use crate::json::{Unknown, none_if_empty, string_enum};
use crate::secret::Secret;
use crate::timestamp::Timestamp;

string_enum! {
    DeviceStatus {
        Enabled = "enabled",
        /// The device cannot connect. Direct methods and twin reads report it as not found (404001).
        Disabled = "disabled",
    }
}

string_enum! {
    /// The last connection state that the hub observed.
    ConnectionState {
        Connected = "Connected",
        Disconnected = "Disconnected",
    }
}

string_enum! {
    AuthenticationKind {
        /// A shared access key.
        Sas = "sas",
        /// A certificate thumbprint.
        SelfSigned = "selfSigned",
        CertificateAuthority = "certificateAuthority",
        None = "none",
    }
}

/// A pair of symmetric keys. The hub generates a key for an empty string.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SymmetricKeys {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_key: Option<Secret>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secondary_key: Option<Secret>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// IoT Hub's `AuthenticationMechanism`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Authentication {
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<AuthenticationKind>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub symmetric_key: Option<SymmetricKeys>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub x509_thumbprint: Option<Value>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Authentication {
    fn keys(&self) -> impl Iterator<Item = &Secret> {
        let keys = self.symmetric_key.iter().flat_map(|keys| [&keys.primary_key, &keys.secondary_key]);
        keys.flatten().filter(|key| !key.expose().is_empty())
    }

    /// Symmetric key authentication for which the hub generates the keys.
    pub fn with_generated_keys() -> Self {
        let empty = || Some(Secret::new(String::new()));
        let keys =
            SymmetricKeys { primary_key: empty(), secondary_key: empty(), unknown: Unknown::default() };
        Self {
            kind: Some(AuthenticationKind::Sas),
            symmetric_key: Some(keys),
            x509_thumbprint: None,
            unknown: Unknown::default(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceCapabilities {
    #[serde(default)]
    pub iot_edge: bool,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// IoT Hub's `Device`.
///
/// A write replaces the whole object, so read it first and write it with its etag. A write without
/// `authentication` generates new keys, which locks the device out.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    pub device_id: DeviceId,
    /// Distinguishes this identity from a deleted one with the same ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation_id: Option<String>,
    /// Does not change when the device connects.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub etag: Option<Etag>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_state: Option<ConnectionState>,
    /// Defaults to enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<DeviceStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status_reason: Option<String>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub connection_state_updated_time: Option<Timestamp>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub status_updated_time: Option<Timestamp>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub last_activity_time: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_to_device_message_count: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication: Option<Authentication>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capabilities: Option<DeviceCapabilities>,
    /// Position in an IoT Edge hierarchy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_scope: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent_scopes: Option<Vec<String>>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Identity {
    /// Creates an identity for which the hub generates keys.
    pub fn new(device_id: DeviceId) -> Self {
        Self {
            device_id,
            generation_id: None,
            etag: None,
            connection_state: None,
            status: None,
            status_reason: None,
            connection_state_updated_time: None,
            status_updated_time: None,
            last_activity_time: None,
            cloud_to_device_message_count: None,
            authentication: Some(Authentication::with_generated_keys()),
            capabilities: None,
            device_scope: None,
            parent_scopes: None,
            unknown: Unknown::default(),
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.status.as_ref().is_none_or(|status| *status == DeviceStatus::Enabled)
    }

    /// Returns true if writing the identity back is conditional and keeps its keys.
    pub fn is_complete(&self) -> bool {
        let keeps_keys = self.authentication.as_ref().is_some_and(|authentication| {
            authentication.kind.as_ref().is_some_and(|kind| *kind != AuthenticationKind::Sas)
                || authentication.keys().count() == 2
        });
        keeps_keys && self.etag.is_some()
    }

    /// Returns its symmetric keys and certificate thumbprints.
    pub fn credentials(&self) -> Vec<Secret> {
        let Some(authentication) = &self.authentication else { return Vec::new() };
        let thumbprints =
            authentication.x509_thumbprint.iter().filter_map(Value::as_object).flat_map(Map::values);
        let thumbprints = thumbprints.filter_map(Value::as_str).filter(|text| !text.is_empty());
        authentication
            .keys()
            .cloned()
            .chain(thumbprints.map(|text| Secret::new(text.to_uppercase())))
            .collect()
    }
}
