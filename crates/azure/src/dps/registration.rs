//! Registration states and results. Field names follow the DPS REST API.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::check_id;
use crate::id::{DeviceId, EnrollmentGroupId, Etag, HostName, OperationId, RegistrationId};
use crate::json::{Unknown, none_if_empty, string_enum};
use crate::secret::Secret;
use crate::timestamp::Timestamp;

string_enum! {
    RegistrationStatus {
        /// Enrolled, never registered.
        Unassigned = "unassigned",
        /// The registration is in progress.
        Assigning = "assigning",
        Assigned = "assigned",
        Failed = "failed",
        /// The enrollment is disabled.
        Disabled = "disabled",
    }
}

string_enum! {
    /// Describes how an assigned device reached its hub.
    Substatus {
        Initial = "initialAssignment",
        /// The device moved with its twin.
        Migrated = "deviceDataMigrated",
        /// The device moved, and its twin was reset.
        Reset = "deviceDataReset",
        /// The device was reprovisioned to a hub that it had been assigned to before.
        ReprovisionedToInitial = "reprovisionedToInitialAssignment",
    }
}

/// DPS's `DeviceRegistrationState`. It names the old hub until the device registers again, even if the
/// enrollment changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RegistrationState {
    /// The device API sometimes omits this field.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<RegistrationId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_date_time_utc: Option<Timestamp>,
    /// May be the hub's device host name instead of its classic name.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub assigned_hub: Option<HostName>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub device_id: Option<DeviceId>,
    pub status: RegistrationStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub substatus: Option<Substatus>,
    /// Error code of a failed registration, such as 400207.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_code: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_message: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_updated_date_time_utc: Option<Timestamp>,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub etag: Option<Etag>,
    /// Data from the allocation hook for the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload: Option<Value>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl RegistrationState {
    /// Checks the registration ID, if present, and that an assigned registration has a hub and a device ID.
    pub(crate) fn check(&self, requested: &RegistrationId) -> Result<(), String> {
        self.check_with_status(&self.status, requested)
    }

    /// Like [`Self::check`], but uses the status of the enclosing operation.
    pub(crate) fn check_with_status(
        &self,
        status: &RegistrationStatus,
        requested: &RegistrationId,
    ) -> Result<(), String> {
        if let Some(returned) = &self.registration_id {
            check_id(requested, returned)?;
        }
        match status {
            RegistrationStatus::Assigned if self.assigned_hub.is_none() => {
                Err(format!("registration `{requested}` is assigned to no hub"))
            }
            RegistrationStatus::Assigned if self.device_id.is_none() => {
                Err(format!("registration `{requested}` is assigned without a device ID"))
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::check`], but requires the registration ID, which the service API always returns.
    pub(crate) fn check_record(&self, requested: &RegistrationId) -> Result<(), String> {
        match self.registration_id {
            Some(_) => self.check(requested),
            None => Err(format!("the response for `{requested}` has no registration ID")),
        }
    }
}

/// DPS's `DeviceRegistrationResult`: the state plus attestation details that only the device receives.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RegistrationResult {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub symmetric_key: Option<SymmetricKeyResult>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<TpmResult>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub x509: Option<Value>,
    #[serde(flatten)]
    pub state: RegistrationState,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SymmetricKeyResult {
    /// `None` for an individual enrollment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enrollment_group_id: Option<EnrollmentGroupId>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TpmResult {
    /// The device's hub key, encrypted for its TPM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication_key: Option<Secret>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// DPS's `RegistrationOperationStatus`: a pending or finished registration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RegistrationOperation {
    /// The ID to poll. `None` if there is nothing to poll, as with a disabled enrollment.
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub operation_id: Option<OperationId>,
    pub status: RegistrationStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_state: Option<RegistrationResult>,
    #[serde(flatten)]
    pub unknown: Unknown,
}
