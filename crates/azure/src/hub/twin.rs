//! Device twins. Field names follow the IoT Hub REST API.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::identity::{AuthenticationKind, ConnectionState, DeviceCapabilities, DeviceStatus};
use crate::client::{check_id, id_mismatch};
use crate::id::{DeviceId, Etag, ModuleId};
use crate::json::{Unknown, none_if_empty};
use crate::timestamp::Timestamp;

/// Twin properties, including `$metadata` and `$version`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TwinProperties {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub desired: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported: Option<Value>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Twin {
    pub device_id: DeviceId,
    /// Set only for a module twin.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub module_id: Option<ModuleId>,
    /// Etag of the tags and properties.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub etag: Option<Etag>,
    /// Etag of the identity.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub device_etag: Option<Etag>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<DeviceStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status_reason: Option<String>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub status_update_time: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_state: Option<ConnectionState>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub last_activity_time: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_to_device_message_count: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication_type: Option<AuthenticationKind>,
    /// Opaque JSON, because the hub varies the case of its keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub x509_thumbprint: Option<Value>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub model_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capabilities: Option<DeviceCapabilities>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub properties: Option<TwinProperties>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_scope: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent_scopes: Option<Vec<String>>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Twin {
    /// Checks that this is the requested device's twin and not a module twin.
    pub(crate) fn check(&self, requested: &DeviceId) -> Result<(), String> {
        check_id(requested, &self.device_id)?;
        match &self.module_id {
            None => Ok(()),
            Some(module) => Err(id_mismatch(requested, &format_args!("{requested}/{module}"))),
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.status.as_ref().is_none_or(|status| *status == DeviceStatus::Enabled)
    }

    /// Returns true for an IoT Edge device or its child. A hub can show only the gateway's modules as connected.
    pub fn may_work_disconnected(&self) -> bool {
        let is_edge = self.capabilities.as_ref().is_some_and(|capabilities| capabilities.iot_edge);
        is_edge
            || self
                .device_scope
                .iter()
                .chain(self.parent_scopes.iter().flatten())
                .any(|scope| !scope.is_empty())
    }
}

/// A merge patch. Both fields must be JSON objects. Omitted keys are unchanged, and `null` removes a key.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TwinChange {
    pub tags: Option<Value>,
    pub desired: Option<Value>,
}

#[derive(Serialize)]
pub(super) struct TwinBody<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    tags: Option<&'a Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    properties: Option<DesiredProperties<'a>>,
}

#[derive(Serialize)]
struct DesiredProperties<'a> {
    desired: &'a Value,
}

impl TwinChange {
    pub(super) fn body(&self) -> TwinBody<'_> {
        TwinBody {
            tags: self.tags.as_ref(),
            properties: self.desired.as_ref().map(|desired| DesiredProperties { desired }),
        }
    }

    pub(super) fn validation_error(&self) -> Option<&'static str> {
        let is_object = |value: &Option<Value>| value.as_ref().is_none_or(Value::is_object);
        if self.tags.is_none() && self.desired.is_none() {
            return Some("the patch has neither tags nor desired properties");
        }
        if !is_object(&self.tags) || !is_object(&self.desired) {
            return Some("tags and desired properties must be JSON objects");
        }
        None
    }
}
