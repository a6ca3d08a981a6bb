//! Individual enrollments and enrollment groups. Field names follow the DPS REST API.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::attestation::Attestation;
use super::registration::RegistrationState;
use crate::client::check_id;
use crate::id::{DeviceId, EnrollmentGroupId, Etag, HostName, RegistrationId};
use crate::json::{Unknown, none_if_empty, string_enum};
use crate::secret::Secret;
use crate::timestamp::Timestamp;

string_enum! {
    /// The rule by which DPS chooses a hub.
    AllocationPolicy {
        /// Distributes devices evenly by hash.
        Hashed = "hashed",
        /// Chooses the hub with the lowest latency.
        GeoLatency = "geoLatency",
        /// Uses the hub in the enrollment.
        Static = "static",
        /// Calls a webhook.
        Custom = "custom",
    }
}

string_enum! {
    ProvisioningStatus {
        Enabled = "enabled",
        /// Devices cannot register. Registered devices stay in their hubs.
        Disabled = "disabled",
    }
}

/// The webhook for [`AllocationPolicy::Custom`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CustomAllocation {
    /// Secret, because the query string often contains a key.
    #[serde(rename = "webhookUrl")]
    pub webhook_url: Secret,
    /// Version of the webhook request: 2018-09-01-preview or later.
    #[serde(rename = "apiVersion")]
    pub api_version: String,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// Controls a device that registers again after its allocation has changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReprovisionPolicy {
    /// Moves the device to the new hub.
    #[serde(rename = "updateHubAssignment", default = "default_true")]
    pub update_hub_assignment: bool,
    /// Copies the twin to the new hub. Otherwise the device starts with the initial twin.
    #[serde(rename = "migrateDeviceData", default = "default_true")]
    pub migrate_device_data: bool,
    #[serde(flatten)]
    pub unknown: Unknown,
}

fn default_true() -> bool {
    true
}

impl ReprovisionPolicy {
    /// Moves the device and its twin. This is DPS's default.
    pub fn migrate() -> Self {
        Self { update_hub_assignment: true, migrate_device_data: true, unknown: Unknown::default() }
    }

    /// Moves the device and resets its twin.
    pub fn reset() -> Self {
        Self { migrate_device_data: false, ..Self::migrate() }
    }

    /// Keeps the device on its current hub.
    pub fn never() -> Self {
        Self { update_hub_assignment: false, ..Self::reset() }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Capabilities {
    #[serde(rename = "iotEdge", default)]
    pub iot_edge: bool,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// The twin that DPS creates for a new device.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct InitialTwin {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub properties: Option<InitialProperties>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct InitialProperties {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub desired: Option<Value>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// The enrollment of one device.
///
/// A write replaces the whole object, so read it first and write it with its etag. Reads omit symmetric keys,
/// and Azure does not document whether a write without keys preserves them. Add the keys from
/// [`super::Service::attestation`] before writing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IndividualEnrollment {
    pub registration_id: RegistrationId,
    /// Defaults to the registration ID.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub device_id: Option<DeviceId>,
    /// Present only when a single enrollment is read.
    #[serde(default, skip_serializing)]
    pub registration_state: Option<RegistrationState>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub optional_device_information: Option<Value>,
    pub attestation: Attestation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capabilities: Option<Capabilities>,
    /// Legacy alternative to [`Self::iot_hubs`].
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub iot_hub_host_name: Option<HostName>,
    /// Candidate hubs. Defaults to all linked hubs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iot_hubs: Option<Vec<HostName>>,
    /// Defaults to the policy of the DPS instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocation_policy: Option<AllocationPolicy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub custom_allocation_definition: Option<CustomAllocation>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_twin: Option<InitialTwin>,
    /// Defaults to enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisioning_status: Option<ProvisioningStatus>,
    /// Defaults to [`ReprovisionPolicy::migrate`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reprovision_policy: Option<ReprovisionPolicy>,
    /// A single write uses the `If-Match` header instead of this field.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub etag: Option<Etag>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_date_time_utc: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_updated_date_time_utc: Option<Timestamp>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl IndividualEnrollment {
    /// Checks the registration ID and the embedded registration state.
    pub(crate) fn check(&self, requested: &RegistrationId) -> Result<(), String> {
        check_id(requested, &self.registration_id)?;
        self.registration_state.as_ref().map_or(Ok(()), |state| state.check(requested))
    }

    pub fn new(registration_id: RegistrationId, attestation: Attestation) -> Self {
        Self {
            registration_id,
            device_id: None,
            registration_state: None,
            optional_device_information: None,
            attestation,
            capabilities: None,
            iot_hub_host_name: None,
            iot_hubs: None,
            allocation_policy: None,
            custom_allocation_definition: None,
            initial_twin: None,
            provisioning_status: None,
            reprovision_policy: None,
            etag: None,
            created_date_time_utc: None,
            last_updated_date_time_utc: None,
            unknown: Unknown::default(),
        }
    }
}

/// The enrollment of devices that share a certificate or key. Their device IDs equal their registration IDs.
///
/// The write rules and field defaults of [`IndividualEnrollment`] apply.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnrollmentGroup {
    pub enrollment_group_id: EnrollmentGroupId,
    pub attestation: Attestation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capabilities: Option<Capabilities>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub iot_hub_host_name: Option<HostName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iot_hubs: Option<Vec<HostName>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocation_policy: Option<AllocationPolicy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub custom_allocation_definition: Option<CustomAllocation>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_twin: Option<InitialTwin>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisioning_status: Option<ProvisioningStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reprovision_policy: Option<ReprovisionPolicy>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub etag: Option<Etag>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_date_time_utc: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_updated_date_time_utc: Option<Timestamp>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl EnrollmentGroup {
    pub fn new(enrollment_group_id: EnrollmentGroupId, attestation: Attestation) -> Self {
        Self {
            enrollment_group_id,
            attestation,
            capabilities: None,
            iot_hub_host_name: None,
            iot_hubs: None,
            allocation_policy: None,
            custom_allocation_definition: None,
            initial_twin: None,
            provisioning_status: None,
            reprovision_policy: None,
            etag: None,
            created_date_time_utc: None,
            last_updated_date_time_utc: None,
            unknown: Unknown::default(),
        }
    }
}
