//! Profiles and endpoints (Traffic Manager REST API).

use serde::{Deserialize, Serialize};

use crate::json::{Unknown, words};

/// Largest weight of an endpoint; the smallest is 1. There is no 0: disable the endpoint instead.
pub const WEIGHT_MAX: u32 = 1_000;
/// Last priority of an endpoint; the first is 1.
pub const PRIORITY_MAX: u32 = 1_000;

words! {
    /// The kinds of endpoint.
    EndpointKind {
        /// A resource of Azure.
        Azure = "AzureEndpoints",
        /// Any host by its name.
        External = "ExternalEndpoints",
        /// Another profile.
        Nested = "NestedEndpoints",
    }
}

words! {
    /// Whether an endpoint, or a profile, takes part.
    EndpointStatus {
        /// It does.
        Enabled = "Enabled",
        /// It does not.
        Disabled = "Disabled",
    }
}

/// An endpoint of a profile. A write replaces the whole object, and unknown fields go back as they came.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Endpoint {
    /// What it is.
    #[serde(default)]
    pub properties: EndpointProperties,
    /// What else there is, its full ID among it.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// What an endpoint is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointProperties {
    /// Whether it takes part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint_status: Option<EndpointStatus>,
    /// Its weight, 1 to 1,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Its turn, 1 to 1,000, unlike all others of the profile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    /// What else there is.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A profile. Several weights that change together go in one write of the profile with all its endpoints.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    /// What it is.
    #[serde(default)]
    pub properties: ProfileProperties,
    /// What else there is.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// What a profile is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProfileProperties {
    /// Its name and how long answers are remembered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_config: Option<DnsConfig>,
    /// What else there is.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A profile's name, and how long its answers are remembered.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DnsConfig {
    /// How long an answer is remembered, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u64>,
    /// What else there is.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A change of an endpoint; what is not named stays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointChange {
    /// Whether it takes part.
    #[serde(rename = "endpointStatus", skip_serializing_if = "Option::is_none")]
    pub status: Option<EndpointStatus>,
    /// Its weight, 1 to 1,000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Its turn, 1 to 1,000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
}

impl EndpointChange {
    pub(super) fn problem(&self) -> Option<String> {
        if *self == Self::default() {
            return Some("it changes nothing".to_owned());
        }
        if let Some(weight) = weight.filter(|weight| !(1..=WEIGHT_MAX).contains(weight)) {
            return Some(format!(
                "a weight of {weight}; it is 1 to {WEIGHT_MAX}, and none is said by disabling the endpoint"
            ));
        }
        let priority = priority.filter(|priority| !(1..=PRIORITY_MAX).contains(priority))?;
        Some(format!("a priority of {priority}; it is 1 to {PRIORITY_MAX}"))
    }
}
