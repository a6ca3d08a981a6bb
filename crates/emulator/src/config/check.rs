//! Configuration validation.

use std::collections::BTreeSet;

use thiserror::Error;

use super::{Config, PolicyConfig};
use crate::auth::decode_key;
use crate::hosts::{classic, same_hub};
use crate::version::is_version_since;

/// Enough for several DPS instances, each with its limit of 50 linked hubs.
const HUBS_MAX: usize = 1_000;

/// The registration limit of a DPS instance (DPS, limits).
const FLEET_DEVICES_MAX: u32 = 1_000_000;

/// Maximum configurable delay: one day.
const WAIT_MS_MAX: u64 = 86_400_000;

/// An invalid configuration. Messages never contain a key.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// Invalid TOML, an unknown field, or a value of the wrong type.
    #[error("line {line}: {problem}")]
    Syntax {
        /// Starts at 1. It is 0 if the parser reports no position.
        line: usize,
        problem: String,
    },
    #[error("invalid host name `{host}`: use letters, digits, `-` and `.`, without a scheme or a port")]
    Host { host: String },
    #[error("duplicate name `{name}`: give each service its own host and ID scope")]
    Duplicate { name: String },
    #[error("invalid ID scope `{id_scope}`: use letters and digits, for example 0ne00000001")]
    IdScope { id_scope: String },
    #[error("DPS `{id_scope}` is linked to unknown hub `{host}`: add it under [[hubs]]")]
    UnknownHub { id_scope: String, host: String },
    #[error("policy `{policy}` of `{host}` has a key that is not base64 of 16 to 64 bytes")]
    Key { host: String, policy: String },
    #[error("`{version}` is not an API version: write a date such as 2021-10-01")]
    ApiVersion { version: String },
    #[error("`{field}` is {value}: use {min} to {max}")]
    OutOfBounds { field: &'static str, value: String, min: String, max: String },
    #[error("a fleet uses unknown ID scope `{id_scope}`: add it under [[dps]]")]
    UnknownScope { id_scope: String },
    #[error("invalid registration ID prefix `{prefix}`: use at most 100 letters, digits, - . _ :")]
    Prefix { prefix: String },
    #[error("invalid device ID prefix `{0}`: use at most 122 characters that IoT Hub allows")]
    DevicePrefix(String),
    #[error(
        "devices of enrollment group `{0}` register under their device IDs: remove `registration_prefix`"
    )]
    GroupRegistrationPrefix(String),
}

/// Returns the host name in lower case, or `None` if it is invalid.
pub(crate) fn host_name(text: &str) -> Option<String> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'.';
    let is_valid = !text.is_empty() && text.len() <= 253 && text.bytes().all(legal);
    (is_valid && !text.starts_with(['.', '-']) && !text.ends_with(['.', '-']))
        .then(|| text.to_ascii_lowercase())
}

fn check_range<T: PartialOrd + ToString>(
    field: &'static str,
    value: T,
    min: T,
    max: T,
) -> Result<(), ConfigError> {
    // NaN fails both comparisons, so it is rejected.
    if value >= min && value <= max {
        return Ok(());
    }
    let (value, min, max) = (value.to_string(), min.to_string(), max.to_string());
    Err(ConfigError::OutOfBounds { field, value, min, max })
}

impl Config {
    /// Validates ranges, names, keys and references between sections.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_range("throttle.factor", self.throttle.factor, 0.000_001, 1_000_000.0)?;
        check_range("webhook.timeout_ms", self.webhook.timeout_ms, 1, WAIT_MS_MAX)?;
        check_range("switches.query_page_default", self.switches.query_page_default, 1, 10_000)?;
        check_range("switches.query_page_max", self.switches.query_page_max, 1, 10_000)?;
        check_range("switches.hub_outage_code", self.switches.hub_outage_code, 400_000, 599_999)?;
        check_range("switches.unlinked_hub_status", self.switches.unlinked_hub_status, 400, 599)?;
        check_range(
            "switches.unsupported_version_status",
            self.switches.unsupported_version_status,
            400,
            599,
        )?;
        check_range("hubs", self.hubs.len(), 0, HUBS_MAX)?;
        let fleet_versions = self.fleets.iter().filter_map(|fleet| fleet.api_version.as_ref());
        if let Some(version) = fleet_versions
            .chain(&self.switches.dps_api_version_max)
            .find(|version| !is_version_since(version, ""))
        {
            return Err(ConfigError::ApiVersion { version: version.clone() });
        }
        let mut names = BTreeSet::new();
        let mut check_unique = |name: String| match names.insert(name.clone()) {
            true => Ok(()),
            false => Err(ConfigError::Duplicate { name }),
        };
        let host = |text: &str| host_name(text).ok_or_else(|| ConfigError::Host { host: text.to_owned() });
        for name in &self.names {
            host(name)?;
        }
        for hub in &self.hubs {
            check_unique(classic(&host(&hub.host)?))?;
            check_range("hubs.units", hub.units, 1, 200)?;
            check_range("hubs.query_lag_ms", hub.query_lag_ms, 0, WAIT_MS_MAX)?;
            check_policies(&hub.host, &hub.policies)?;
        }
        for dps in &self.dps {
            check_unique(host(&dps.host)?)?;
            check_unique(dps.id_scope.to_ascii_lowercase())?;
            let legal = |byte: u8| byte.is_ascii_alphanumeric();
            if dps.id_scope.is_empty() || dps.id_scope.len() > 64 || !dps.id_scope.bytes().all(legal) {
                return Err(ConfigError::IdScope { id_scope: dps.id_scope.clone() });
            }
            check_range("dps.hubs", dps.hubs.len(), 0, 50)?;
            check_range("dps.assigning_ms", dps.assigning_ms, 0, WAIT_MS_MAX)?;
            check_range("dps.overlap_ms", dps.overlap_ms, 0, WAIT_MS_MAX)?;
            check_range("dps.retry_after_s", dps.retry_after_s, 0, WAIT_MS_MAX / 1_000)?;
            for linked in &dps.hubs {
                check_range("dps.hubs.weight", linked.weight, 1, 1_000)?;
                let link = linked.host.to_ascii_lowercase();
                if !self.hubs.iter().any(|hub| same_hub(&hub.host.to_ascii_lowercase(), &link)) {
                    let (id_scope, host) = (dps.id_scope.clone(), linked.host.clone());
                    return Err(ConfigError::UnknownHub { id_scope, host });
                }
            }
            check_policies(&dps.host, &dps.policies)?;
        }
        for profile in &self.profiles {
            check_range("profiles.ttl", profile.ttl, 0, i32::MAX as u32)?;
            for endpoint in &profile.endpoints {
                check_range("profiles.endpoints.weight", endpoint.weight, 1, 1_000)?;
            }
        }
        for fleet in &self.fleets {
            check_range("fleets.devices", fleet.devices, 0, FLEET_DEVICES_MAX)?;
            check_range("fleets.back_off.first_ms", fleet.back_off.first_ms, 1, WAIT_MS_MAX)?;
            check_range("fleets.back_off.max_ms", fleet.back_off.max_ms, 1, WAIT_MS_MAX)?;
            check_range("fleets.back_off.start_spread_ms", fleet.back_off.start_spread_ms, 0, WAIT_MS_MAX)?;
            if !self.dps.iter().any(|dps| dps.id_scope.eq_ignore_ascii_case(&fleet.id_scope)) {
                return Err(ConfigError::UnknownScope { id_scope: fleet.id_scope.clone() });
            }
            let prefix = fleet.registration_prefix.as_ref().unwrap_or(&fleet.prefix);
            if !crate::world::is_registration_id(&format!("{prefix}000000")) || prefix.len() > 100 {
                return Err(ConfigError::Prefix { prefix: prefix.clone() });
            }
            if !crate::world::is_device_id(&format!("{}000000", fleet.prefix)) {
                return Err(ConfigError::DevicePrefix(fleet.prefix.clone()));
            }
            if let (Some(group), Some(_)) = (&fleet.enrollment_group, &fleet.registration_prefix) {
                return Err(ConfigError::GroupRegistrationPrefix(group.clone()));
            }
        }
        Ok(())
    }
}

fn check_policies(host: &str, policies: &[PolicyConfig]) -> Result<(), ConfigError> {
    for policy in policies {
        let keys = std::iter::once(&policy.primary_key).chain(&policy.secondary_key);
        if keys.into_iter().any(|key| decode_key(key.expose()).is_none()) {
            return Err(ConfigError::Key { host: host.to_owned(), policy: policy.name.clone() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const VALID: &str = r#"
        [[hubs]]
        host = "Hub-A.azure-devices.net"
        [[dps]]
        id_scope = "0ne00000001"
        host = "dps-a.azure-devices-provisioning.net"
        hubs = [{ host = "hub-a.azure-devices.net", weight = 2 }]
        [[dps.policies]]
        name = "provisioningserviceowner"
        primary_key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
    "#;

    fn config_error(text: &str) -> ConfigError {
        Config::from_toml(text).unwrap_err()
    }

    #[test]
    fn valid_config_parses_and_debug_hides_keys() {
        let config = Config::from_toml(VALID).unwrap();
        assert!(!format!("{config:?}").contains("AAECAw"));
    }

    #[test]
    fn sample_config_is_valid() {
        Config::from_toml(include_str!("../../../../deploy/emulator.toml")).unwrap();
    }

    #[test]
    fn errors_identify_problem_without_leaking_secrets() {
        assert_matches!(config_error("listen = 1"), ConfigError::Syntax { line: 1, .. });
        for input in [
            "listen_http = 'topsecret'",
            "[throttle]\nfactor = 'topsecret'",
            "hubs = ['topsecret']",
            "[[hubs]]\nhost = 'hub'\nunits = 'topsecret'",
            "[switches]\nmethod_missing = 'topsecret'",
            "[[bearers]]\nread_only = 'topsecret'",
            "[control]\nenabled = 'topsecret'",
            "listen = 'topsecret",
        ] {
            let message = config_error(input).to_string();
            assert!(message.starts_with("line ") && !message.contains("topsecret"), "{message}");
        }
        assert!(config_error("[throttle]\nfactor = 'x'").to_string().contains("`factor`"));
        assert!(config_error("nonesuch = 1").to_string().contains("`nonesuch`"));
        assert_matches!(config_error("[throttle]\nfactor = 0.0"), ConfigError::OutOfBounds { .. });
        assert_matches!(config_error("[throttle]\nfactor = nan"), ConfigError::OutOfBounds { .. });
        let twice = VALID.replace("dps-a.azure-devices-provisioning.net", "hub-a.azure-devices.net");
        assert_matches!(config_error(&twice), ConfigError::Duplicate { .. });
        let unlinked = VALID.replace("host = \"hub-a", "host = \"hub-b");
        assert_matches!(config_error(&unlinked), ConfigError::UnknownHub { .. });
        let port = VALID.replace("Hub-A.azure-devices.net", "hub-a:8443");
        assert_matches!(config_error(&port), ConfigError::Host { .. });
    }

    #[test]
    fn invalid_key_error_omits_key() {
        let message = config_error(&VALID.replace("AAECAwQF", "!!hidden")).to_string();
        assert!(message.contains("provisioningserviceowner") && !message.contains("hidden"), "{message}");
    }
}
