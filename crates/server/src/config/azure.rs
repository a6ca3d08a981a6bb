//! The `[azure]` table: endpoints, credentials, quotas and the allocation hook's secret.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{Cloud, CredentialRef, HubCredentials, KeySource, OVERRIDES_MAX};
use berth_core::limits::QuotaConfig;
use berth_core::{HubName, IdError, ScopeName};
use berth_reconcile::AllowedCredentials;
use serde::Deserialize;

use super::{AzureConfig, ConfigError, Settings, invalid_value};

const TRAFFIC_MARGIN_SECONDS_DEFAULT: u16 = 60;
const SWEEP_INTERVAL_DEFAULT: Duration = Duration::from_secs(24 * 3_600);
const SWEEP_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(600)..=Duration::from_secs(720 * 3_600);

/// Maximum multiplier for Azure's documented quotas.
const QUOTA_FACTOR_MAX: u32 = 10_000;
/// Allowed DPS limits, per minute.
const DPS_QUOTA_RANGE: RangeInclusive<u32> = 100..=10_000_000;

/// The `[azure]` table before validation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AzureSettings {
    pub cloud: Option<Cloud>,
    pub authority_file: Option<PathBuf>,
    pub all_at: Option<String>,
    pub addresses: Option<BTreeMap<String, String>>,
    pub plain_http: Option<bool>,
    pub hub_credentials: Option<BTreeMap<String, String>>,
    pub allowed_credentials: Option<Vec<String>>,
    pub sweep_every: Option<String>,
    pub traffic_margin_seconds: Option<u16>,
    pub quota_factor: Option<u32>,
    pub dps_operations_per_minute: Option<BTreeMap<String, u32>>,
    pub dps_registrations_per_minute: Option<BTreeMap<String, u32>>,
    pub hub_quota_factors: Option<BTreeMap<String, u32>>,
    pub hook_secret: Option<String>,
    pub arm_credential: Option<String>,
}

impl AzureSettings {
    pub(super) fn resolve(self) -> Result<AzureConfig, ConfigError> {
        let host = |setting: &'static str, text: &str| {
            HostName::new(text).map_err(|error| invalid_value(setting, text, error.to_string()))
        };
        let all_at = self.all_at.map(|text| host("azure.all_at", &text)).transpose()?;
        let addresses = self.addresses.unwrap_or_default();
        if addresses.len() > OVERRIDES_MAX {
            let problem = format!("at most {OVERRIDES_MAX} address overrides are allowed");
            return Err(invalid_value("azure.addresses", addresses.len(), problem));
        }
        let pair = |(name, addr): (&String, &String)| {
            Ok((host("azure.addresses", name)?, host("azure.addresses", addr)?))
        };
        let addresses = addresses.iter().map(pair).collect::<Result<_, ConfigError>>()?;
        let hub_credentials = parse_hub_credentials(self.hub_credentials)?;
        let allowed_credentials =
            self.allowed_credentials.as_deref().map(AllowedCredentials::parse).transpose();
        let hook_secret = self.hook_secret.as_deref().map(KeySource::named).transpose();
        let arm_credential = self.arm_credential.as_deref().map(CredentialRef::parse).transpose();
        let by_scope = |setting, table| quota_table(setting, table, ScopeName::parse, DPS_QUOTA_RANGE);
        let quotas = QuotaConfig {
            factor: quota_factor(self.quota_factor)?,
            operations: by_scope("azure.dps_operations_per_minute", self.dps_operations_per_minute)?,
            registrations: by_scope("azure.dps_registrations_per_minute", self.dps_registrations_per_minute)?,
            hub_factors: quota_table(
                "azure.hub_quota_factors",
                self.hub_quota_factors,
                HubName::parse,
                1..=QUOTA_FACTOR_MAX,
            )?,
        };
        Ok(AzureConfig {
            cloud: self.cloud.unwrap_or_default(),
            authority_file: self.authority_file,
            all_at,
            addresses,
            plain_http: self.plain_http.unwrap_or(false),
            hub_credentials,
            allowed_credentials: allowed_credentials
                .map_err(|problem| invalid_value("azure.allowed_credentials", "(not shown)", problem))?
                .unwrap_or_default(),
            sweep_every: parse_sweep_interval(self.sweep_every.as_deref())?,
            traffic_margin: Duration::from_secs(
                self.traffic_margin_seconds.unwrap_or(TRAFFIC_MARGIN_SECONDS_DEFAULT).into(),
            ),
            quotas,
            hook_secret: hook_secret
                .map_err(|problem| invalid_value("azure.hook_secret", "(not shown)", problem))?,
            arm_credential: arm_credential
                .map_err(|problem| invalid_value("azure.arm_credential", "(not shown)", problem))?,
        })
    }
}

fn parse_hub_credentials(entries: Option<BTreeMap<String, String>>) -> Result<HubCredentials, ConfigError> {
    HubCredentials::parse(&entries.unwrap_or_default())
        .map_err(|(key, problem)| invalid_value("azure.hub_credentials", key, problem))
}

/// Extracts the hub credentials from the text of a configuration file.
pub(crate) fn hub_credentials_in(text: &str) -> Result<HubCredentials, String> {
    parse_hub_credentials(Settings::from_toml(text)?.azure.hub_credentials).map_err(|error| error.to_string())
}

/// Validates a table of quotas by scope or hub name.
fn quota_table<K: Ord>(
    setting: &'static str,
    table: Option<BTreeMap<String, u32>>,
    parse: fn(&str) -> Result<K, IdError>,
    allowed: RangeInclusive<u32>,
) -> Result<BTreeMap<K, u32>, ConfigError> {
    let entry = |(name, quota): (String, u32)| {
        let key = parse(&name).map_err(|error| invalid_value(setting, &name, error.to_string()))?;
        if !allowed.contains(&quota) {
            let problem = format!("expected {} to {} for `{name}`", allowed.start(), allowed.end());
            return Err(invalid_value(setting, quota, problem));
        }
        Ok((key, quota))
    };
    table.into_iter().flatten().map(entry).collect()
}

fn quota_factor(factor: Option<u32>) -> Result<u32, ConfigError> {
    match factor.unwrap_or(1) {
        factor @ 1..=QUOTA_FACTOR_MAX => Ok(factor),
        factor => {
            let problem = format!("expected 1 (Azure's documented quotas) to {QUOTA_FACTOR_MAX}");
            Err(invalid_value("azure.quota_factor", factor, problem))
        }
    }
}

/// Parses an interval such as `90m` or `24h`. `0` disables automatic sweeps.
fn parse_sweep_interval(text: Option<&str>) -> Result<Option<Duration>, ConfigError> {
    let Some(text) = text else { return Ok(Some(SWEEP_INTERVAL_DEFAULT)) };
    if text == "0" {
        return Ok(None);
    }
    match berth_json::parse::duration(text).ok().filter(|interval| SWEEP_INTERVAL_RANGE.contains(interval)) {
        Some(interval) => Ok(Some(interval)),
        None => Err(invalid_value(
            "azure.sweep_every",
            text,
            "expected 10m to 720h, such as 90m or 24h, or 0 to disable sweeps",
        )),
    }
}
