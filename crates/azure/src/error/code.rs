//! Maps HTTP statuses and Azure error codes to [`AzureError`] variants.

use std::fmt;

use super::{AzureError, ErrorDetails};

/// The kind of resource that a request addresses. It classifies a 404 or 409 that has no numeric code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResourceKind {
    Device,
    Enrollment,
    EnrollmentGroup,
    Registration,
    Operation,
    Profile,
    Endpoint,
    Other,
}

/// The resource that was not found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Missing {
    /// The hub identity is absent or disabled.
    Device,
    Module,
    Job,
    Hub,
    Enrollment,
    /// For a registering device, this means that no enrollment matches.
    EnrollmentGroup,
    Registration,
    /// A pending registration operation.
    Operation,
    LinkedHub,
    Profile,
    Endpoint,
    /// A resource group or subscription.
    ResourceGroup,
    Other,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Device => "device",
            Self::Module => "module",
            Self::Job => "job",
            Self::Hub => "hub",
            Self::Enrollment => "enrollment",
            Self::EnrollmentGroup => "enrollment group",
            Self::Registration => "registration",
            Self::Operation => "operation",
            Self::LinkedHub => "linked hub",
            Self::Profile => "Traffic Manager profile",
            Self::Endpoint => "Traffic Manager endpoint",
            Self::ResourceGroup => "resource group",
            Self::Other => "resource",
        })
    }
}

/// The resource that already exists or is being changed concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Conflicting {
    Device,
    Module,
    Enrollment,
    EnrollmentGroup,
    /// The device has two concurrent registrations.
    Registration,
    Other,
}

impl fmt::Display for Conflicting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Device => "device",
            Self::Module => "module",
            Self::Enrollment => "enrollment",
            Self::EnrollmentGroup => "enrollment group",
            Self::Registration => "registration",
            Self::Other => "request",
        })
    }
}

/// Error names and codes from the IoT Hub REST API.
const HUB_CODES: [(&str, u32); 36] = [
    ("InvalidProtocolVersion", 400_001),
    ("InvalidOperation", 400_003),
    ("ArgumentInvalid", 400_004),
    ("ArgumentNull", 400_005),
    ("IotHubFormatError", 400_006),
    ("DeviceDefinedMultipleTimes", 400_011),
    ("BulkRegistryOperationFailure", 400_013),
    ("ConnectionForcefullyClosedOnNewConnection", 400_027),
    ("IotHubNotFound", 401_001),
    ("IotHubUnauthorizedAccess", 401_002),
    ("IotHubUnauthorized", 401_003),
    ("IotHubQuotaExceeded", 403_002),
    ("DeviceMaximumQueueDepthExceeded", 403_004),
    ("OperationNotAvailableInCurrentTier", 403_010),
    ("DeviceNotFound", 404_001),
    ("JobNotFound", 404_002),
    ("ModuleNotFound", 404_010),
    ("DeviceNotOnline", 404_103),
    ("DeviceConnectionClosedRemotely", 404_104),
    ("DeviceAlreadyExists", 409_001),
    ("LinkCreationConflict", 409_002),
    ("ModuleAlreadyExistsOnDevice", 409_301),
    ("PreconditionFailed", 412_001),
    ("DeviceMessageLockLost", 412_002),
    ("MessageTooLarge", 413_001),
    ("TooManyDevices", 413_002),
    ("GenericTooManyRequests", 429_000),
    ("ThrottlingException", 429_001),
    ("ThrottleBacklogLimitExceeded", 429_002),
    ("ThrottlingBacklogTimeout", 429_003),
    ("ThrottlingMaxActiveJobCountExceeded", 429_004),
    ("DeviceThrottlingLimitExceeded", 429_005),
    ("ServerError", 500_001),
    ("ServiceUnavailable", 503_001),
    ("PartitionNotFound", 503_003),
    ("GatewayTimeout", 504_101),
];

/// The errors of a server that no longer has the hub, or cannot serve it (IoT Hub, error codes).
const HUB_AWAY: [(&str, u32); 3] =
    [("IotHubNotFound", 401_001), ("IotHubSuspended", 403_001), ("IotHubFailingOver", 404_012)];

pub(super) fn is_hub_away(code: Option<u32>, name: Option<&str>) -> bool {
    HUB_AWAY.iter().any(|(known, number)| {
        code == Some(*number) || name.is_some_and(|name| known.eq_ignore_ascii_case(name))
    })
}

pub(super) fn code_for_name(name: &str) -> Option<u32> {
    HUB_CODES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, number)| *number)
}

/// Classifies an error by its code, or by its HTTP status alone if the two disagree.
/// `told` holds the parsed error response.
pub(super) fn classify(resource_kind: ResourceKind, told: Box<ErrorDetails>) -> AzureError {
    // A code that contradicts the status may come from a proxy or an upstream call.
    let code = told.code.filter(|code| code / 1_000 == u32::from(told.status));
    match (told.status, code) {
        (401, Some(401_001)) => AzureError::NotFound { missing: Missing::Hub, told },
        (404, Some(404_103)) => AzureError::NotOnline { told },
        // The device disconnected during the method call, which may have executed.
        (404, Some(404_104)) => AzureError::Unavailable { told },
        (404, code) => AzureError::NotFound { missing: missing_resource(resource_kind, code, &told), told },
        (401, _) => AzureError::Unauthorized { told },
        (403, _) => AzureError::Forbidden { told },
        (409, code) => AzureError::Conflict { conflicting: conflicting_resource(resource_kind, code), told },
        (412, _) => AzureError::PreconditionFailed { told },
        (429, _) => AzureError::Throttled { told },
        (408 | 500..=599, _) => AzureError::Unavailable { told },
        _ => AzureError::Refused { told },
    }
}

fn missing_resource(resource_kind: ResourceKind, code: Option<u32>, told: &ErrorDetails) -> Missing {
    let Some(code) = code else {
        return match (told.name.as_deref(), resource_kind) {
            (Some("ResourceGroupNotFound" | "SubscriptionNotFound"), _) => Missing::ResourceGroup,
            (Some("ParentResourceNotFound"), ResourceKind::Endpoint) => Missing::Profile,
            (_, ResourceKind::Device) => Missing::Device,
            (_, ResourceKind::Enrollment) => Missing::Enrollment,
            (_, ResourceKind::EnrollmentGroup) => Missing::EnrollmentGroup,
            (_, ResourceKind::Registration) => Missing::Registration,
            (_, ResourceKind::Operation) => Missing::Operation,
            (_, ResourceKind::Profile) => Missing::Profile,
            (_, ResourceKind::Endpoint) => Missing::Endpoint,
            (_, ResourceKind::Other) => Missing::Other,
        };
    };
    match code {
        404_001 => Missing::Device,
        404_002 => Missing::Job,
        404_010 => Missing::Module,
        404_201 => Missing::Enrollment,
        404_202 => Missing::Registration,
        404_203 => Missing::Operation,
        404_204 => Missing::EnrollmentGroup,
        404_210 => Missing::LinkedHub,
        // These codes refer to DPS's internal records, settings and certificate authorities.
        404_205..=404_209 | 404_211 => Missing::Other,
        _ => Missing::Other,
    }
}

fn conflicting_resource(resource_kind: ResourceKind, code: Option<u32>) -> Conflicting {
    match code {
        Some(409_001) => Conflicting::Device,
        Some(409_301) => Conflicting::Module,
        Some(409_201) => Conflicting::Enrollment,
        Some(409_202) => Conflicting::EnrollmentGroup,
        Some(409_203) => Conflicting::Registration,
        Some(_) => Conflicting::Other,
        None => match resource_kind {
            ResourceKind::Device => Conflicting::Device,
            ResourceKind::Enrollment => Conflicting::Enrollment,
            ResourceKind::EnrollmentGroup => Conflicting::EnrollmentGroup,
            ResourceKind::Registration | ResourceKind::Operation => Conflicting::Registration,
            ResourceKind::Profile | ResourceKind::Endpoint | ResourceKind::Other => Conflicting::Other,
        },
    }
}
