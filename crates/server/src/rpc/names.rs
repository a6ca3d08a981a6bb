//! Resolves the device and topology names in requests.

use std::time::Duration;

use berth_consensus::directory::data_loss;
use berth_core::secret::redact;
use berth_core::{
    DeviceId, HubName, HubNo, Mapping, ObjectKind, RegistrationId, Rejection, ScopeName, ScopeNo, StampName,
    StampNo, Status,
};
use berth_proto::error::ApiError;
use berth_proto::v1::{ErrorReason, NegativeKind, RegistrationRef};
use berth_store::machine::Snapshot;
use tonic::Code;

/// Short, because the next import can add or assign the device.
const ABSENT_TTL: Duration = Duration::from_secs(5);
/// Enrollment completes within seconds.
const ENROLLING_TTL: Duration = Duration::from_secs(1);
/// Disabled and failed devices change only when an operator acts.
const DISABLED_TTL: Duration = Duration::from_secs(30);

/// Identifies a device by its device ID or its registration ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DeviceKey {
    Device(DeviceId),
    Registration { id: RegistrationId, scope: Option<ScopeName> },
}

/// The result of resolving a [`DeviceKey`].
#[derive(Debug, Clone)]
pub(super) struct DeviceEntry {
    /// The device ID, or the registration ID if no device matches it.
    pub(super) name: String,
    pub(super) mapping: Option<Mapping>,
}

impl DeviceKey {
    pub(super) fn device(text: &str) -> Result<Self, ApiError> {
        DeviceId::parse(text).map(Self::Device).map_err(|error| ApiError::invalid("device_id", error))
    }

    pub(super) fn registration(message: &RegistrationRef) -> Result<Self, ApiError> {
        let id = RegistrationId::parse(&message.registration_id)
            .map_err(|error| ApiError::invalid("registration.registration_id", error))?;
        let scope = match message.scope.as_str() {
            "" => None,
            text => {
                Some(ScopeName::parse(text).map_err(|error| ApiError::invalid("registration.scope", error))?)
            }
        };
        Ok(Self::Registration { id, scope })
    }

    pub(super) fn find(&self, snapshot: &Snapshot) -> Result<DeviceEntry, ApiError> {
        match self {
            Self::Device(id) => {
                let mapping = find_mapping(snapshot, id)?;
                Ok(DeviceEntry { name: id.to_string(), mapping })
            }
            Self::Registration { id, scope } => {
                let scope = scope.as_ref().map(|name| scope_no(snapshot, name)).transpose()?;
                let mut matches = snapshot.registered(id, scope).map_err(|damage| data_loss(&damage))?;
                match (matches.pop(), matches.is_empty()) {
                    (None, _) => Ok(DeviceEntry { name: id.to_string(), mapping: None }),
                    (Some((_, device, mapping)), true) => {
                        Ok(DeviceEntry { name: device.to_string(), mapping: Some(mapping) })
                    }
                    (Some(last), false) => {
                        Err(ambiguous(snapshot, id, matches.iter().chain([&last]).map(|f| f.0)))
                    }
                }
            }
        }
    }

    /// Returns the "not found" error for this key.
    pub(super) fn unknown(&self) -> ApiError {
        match self {
            Self::Device(id) => Rejection::DeviceUnknown { device: id.to_string() }.into(),
            Self::Registration { id, scope } => ApiError::RegistrationUnknown {
                registration: id.to_string(),
                scope: scope.as_ref().map(ToString::to_string),
            },
        }
    }
}

pub(crate) fn find_mapping(snapshot: &Snapshot, device: &DeviceId) -> Result<Option<Mapping>, ApiError> {
    snapshot.device(device).map_err(|damage| data_loss(&damage))
}

fn ambiguous(snapshot: &Snapshot, id: &RegistrationId, scopes: impl Iterator<Item = ScopeNo>) -> ApiError {
    let name = |no| snapshot.topology().scope(no).map(|scope| scope.name.to_string());
    let mut scopes: Vec<String> = scopes.filter_map(name).collect();
    scopes.sort();
    ApiError::RegistrationAmbiguous { registration: id.to_string(), scopes }
}

/// Fails instead of an answer that a device is unknown, which apps would take as final after the loss of all volumes.
pub(super) fn check_has_had_hub(snapshot: &Snapshot) -> Result<(), ApiError> {
    if snapshot.topology().has_had_hub() {
        return Ok(());
    }
    let problem = "this cluster has never had a hub, so it knows no device; if it is new, run `berth apply`, and if its \
                   nodes have lost their data, restore a backup";
    Err(ApiError::with_reason(Code::Unavailable, ErrorReason::NoHubs, problem))
}

/// If the device has no usable hub, returns the reason and how long a client may cache it.
pub(super) fn negative(mapping: Option<&Mapping>) -> Option<(NegativeKind, Duration)> {
    match mapping.map(|mapping| mapping.status) {
        Some(Status::Assigned) => None,
        None => Some((NegativeKind::Unknown, ABSENT_TTL)),
        Some(Status::Unassigned) => Some((NegativeKind::Unassigned, ABSENT_TTL)),
        Some(Status::Enrolling) => Some((NegativeKind::Enrolling, ENROLLING_TTL)),
        Some(Status::Disabled) => Some((NegativeKind::Disabled, DISABLED_TTL)),
        Some(Status::Failed) => Some((NegativeKind::Failed, DISABLED_TTL)),
    }
}

pub(crate) fn hub_no(snapshot: &Snapshot, name: &HubName) -> Result<HubNo, ApiError> {
    let hub = snapshot.topology().resolve_hub(name);
    hub.map(|hub| hub.no).ok_or_else(|| unknown(ObjectKind::Hub, name))
}

pub(crate) fn stamp_no(snapshot: &Snapshot, name: &StampName) -> Result<StampNo, ApiError> {
    let stamp = snapshot.topology().stamp_named(name);
    stamp.map(|stamp| stamp.no).ok_or_else(|| unknown(ObjectKind::Stamp, name))
}

pub(super) fn scope_no(snapshot: &Snapshot, name: &ScopeName) -> Result<ScopeNo, ApiError> {
    let scope = snapshot.topology().scope_named(name);
    scope.map(|scope| scope.no).ok_or_else(|| unknown(ObjectKind::Scope, name))
}

/// Returns the "not found" error for a topology object.
pub(crate) fn unknown(kind: ObjectKind, name: impl ToString) -> ApiError {
    Rejection::Unknown { kind, name: redact(&name.to_string()).to_owned() }.into()
}

/// Like [`unknown`], for a name that is stored in lower case. A secret is easier to recognize as it was typed.
pub(super) fn unknown_caseless(kind: ObjectKind, typed: &str) -> ApiError {
    unknown(kind, redact(typed).to_ascii_lowercase())
}
