//! The fields of Traffic Manager profiles and endpoints that Berth uses.

use serde::{Deserialize, Serialize};

use crate::json::{Unknown, string_enum};

/// Weights start at 1. To send no traffic to an endpoint, disable it.
pub const WEIGHT_MAX: u32 = 1_000;
/// Priorities start at 1, which is preferred.
pub const PRIORITY_MAX: u32 = 1_000;

string_enum! {
    EndpointKind {
        /// An Azure resource.
        Azure = "AzureEndpoints",
        /// An arbitrary host.
        External = "ExternalEndpoints",
        /// Another profile.
        Nested = "NestedEndpoints",
    }
}

string_enum! {
    EndpointStatus {
        Enabled = "Enabled",
        Disabled = "Disabled",
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Endpoint {
    #[serde(default)]
    pub properties: EndpointProperties,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointProperties {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint_status: Option<EndpointStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Unique within the profile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    #[serde(default)]
    pub properties: ProfileProperties,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProfileProperties {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_config: Option<DnsConfig>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DnsConfig {
    /// DNS time to live, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u64>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// An endpoint patch. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointChange {
    #[serde(rename = "endpointStatus", skip_serializing_if = "Option::is_none")]
    pub status: Option<EndpointStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
}

impl EndpointChange {
    pub(super) fn validation_error(&self) -> Option<String> {
        if *self == Self::default() {
            return Some("the patch is empty".to_owned());
        }
        if let Some(weight) = self.weight.filter(|weight| !(1..=WEIGHT_MAX).contains(weight)) {
            return Some(format!("invalid weight {weight}; use 1 to {WEIGHT_MAX}, or disable the endpoint"));
        }
        let priority = self.priority.filter(|priority| !(1..=PRIORITY_MAX).contains(priority))?;
        Some(format!("invalid priority {priority}; expected 1 to {PRIORITY_MAX}"))
    }
}
