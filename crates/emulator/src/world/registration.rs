//! Registration records (DPS REST API, DeviceRegistrationState).

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::enrollment::ReprovisionPolicy;
use super::etag::Etag;
use super::fields::Object;
use super::hub::Identity;
use crate::auth::DeviceKey;
use crate::clock::{Time, guid, mix};
use crate::throttle::Bucket;

/// The kind of the last assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Substatus {
    InitialAssignment,
    DeviceDataMigrated,
    DeviceDataReset,
    ReprovisionedToInitialAssignment,
}

impl Substatus {
    fn name(self) -> &'static str {
        match self {
            Substatus::InitialAssignment => "initialAssignment",
            Substatus::DeviceDataMigrated => "deviceDataMigrated",
            Substatus::DeviceDataReset => "deviceDataReset",
            Substatus::ReprovisionedToInitialAssignment => "reprovisionedToInitialAssignment",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RegistrationFailure {
    pub(crate) code: u32,
    pub(crate) message: String,
}

/// An assignment in progress. It copies the enrollment's settings, which may change before it completes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PendingAssignment {
    /// `None` until the webhook has responded.
    pub(crate) target: Option<Arc<str>>,
    pub(crate) device_id: Box<str>,
    pub(crate) reprovision: ReprovisionPolicy,
    pub(crate) initial_twin: Option<Box<Object>>,
    pub(crate) iot_edge: Option<bool>,
    /// Primary and secondary key of the new identity.
    pub(crate) keys: (DeviceKey, DeviceKey),
    pub(crate) group: Option<Box<str>>,
    /// The webhook's payload for the device.
    pub(crate) payload: Option<Box<Value>>,
    /// The device's API version supports `reprovisionedToInitialAssignment`.
    #[serde(rename = "modern")]
    pub(crate) supports_reprovisioned: bool,
    /// The old hub and the identity that was already removed from it.
    #[serde(rename = "taken")]
    pub(crate) removed_identity: Option<(Arc<str>, Box<Identity>)>,
    /// The assignment has been charged to the target's registry quota.
    pub(crate) admitted: bool,
    /// The hubs that the webhook may choose. Empty without custom allocation.
    #[serde(rename = "choice")]
    pub(crate) allowed_hubs: Vec<Arc<str>>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Registration {
    pub(crate) id: Box<str>,
    pub(crate) device_id: Box<str>,
    pub(crate) hub: Option<Arc<str>>,
    pub(crate) substatus: Option<Substatus>,
    pub(crate) created: Time,
    pub(crate) updated: Time,
    pub(crate) etag: Etag,
    /// `None` for an individual enrollment.
    pub(crate) group: Option<Box<str>>,
    pub(crate) payload: Option<Box<Value>>,
    pub(crate) failure: Option<Box<RegistrationFailure>>,
    pub(crate) pending: Option<Box<PendingAssignment>>,
    /// Number of the last operation. See [`operation_id`].
    pub(crate) operation: u64,
    /// Not saved, because the clock may be earlier after a restart.
    #[serde(skip)]
    pub(crate) polls: Bucket,
    /// Reports the status as `unassigned`. See `Switches::state_follows_enrollment`.
    pub(crate) hidden: bool,
    /// The hub that the service API shows instead of `hub`. See `Switches::state_follows_move`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shown_hub: Option<Arc<str>>,
}

/// Formats an operation ID as Azure does: `5.<16 hex digits>.<GUID>`.
pub(crate) fn operation_id(operation: u64) -> String {
    let halves = (u128::from(mix(operation ^ 1)) << 64) | u128::from(mix(operation ^ 2));
    format!("5.{:016x}.{}", mix(operation), guid(halves.to_be_bytes()))
}

impl Registration {
    pub(crate) fn status(&self) -> &'static str {
        match self {
            _ if self.pending.is_some() => "assigning",
            _ if self.failure.is_some() => "failed",
            _ if self.hub.is_none() || self.hidden => "unassigned",
            _ => "assigned",
        }
    }

    /// Returns a DeviceRegistrationState. Absent fields are omitted, never null.
    pub(crate) fn to_json(&self) -> Object {
        let mut output = Object::new();
        let mut put = |name: &str, value: Value| output.insert(name.to_owned(), value);
        let status = self.status();
        put("registrationId", json!(self.id));
        put("status", json!(status));
        if status == "unassigned" {
            return output;
        }
        put("createdDateTimeUtc", json!(self.created.to_string()));
        if let Some(hub) = &self.hub {
            put("assignedHub", json!(hub));
            put("deviceId", json!(self.device_id));
        }
        if let (Some(substatus), "assigned") = (self.substatus, status) {
            put("substatus", json!(substatus.name()));
        }
        if let (Some(failure), "failed") = (&self.failure, status) {
            put("errorCode", json!(failure.code));
            put("errorMessage", json!(failure.message));
        }
        put("lastUpdatedDateTimeUtc", json!(self.updated.to_string()));
        put("etag", json!(self.etag.dps()));
        if let (Some(payload), "assigned") = (&self.payload, status) {
            put("payload", (**payload).clone());
        }
        output
    }

    /// Returns the registration as the service API shows it.
    pub(crate) fn record(&self) -> Object {
        let mut output = self.to_json();
        if let (Some(assigned), Some(shown)) = (output.get_mut("assignedHub"), &self.shown_hub) {
            *assigned = json!(shown);
        }
        output
    }

    /// Returns a RegistrationOperationStatus, the device API's response to a poll.
    pub(crate) fn operation_status(&self) -> Object {
        let mut output = Object::new();
        output.insert("operationId".to_owned(), json!(operation_id(self.operation)));
        output.insert("status".to_owned(), json!(self.status()));
        output.insert("registrationState".to_owned(), Value::Object(self.result()));
        output
    }

    /// Returns a DeviceRegistrationResult, the device API's response to a lookup.
    pub(crate) fn result(&self) -> Object {
        let mut state = match self.status() {
            "assigning" => {
                let mut state = Object::new();
                state.insert("registrationId".to_owned(), json!(self.id));
                state.insert("status".to_owned(), json!("assigning"));
                state
            }
            _ => self.to_json(),
        };
        if self.status() == "assigned" {
            let attested = match &self.group {
                Some(group) => json!({ "enrollmentGroupId": group }),
                None => json!({}),
            };
            state.insert("symmetricKey".to_owned(), attested);
        }
        state
    }
}
