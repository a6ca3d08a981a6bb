//! Validates the `[entra]` table and the `callers` of policies.

use std::path::PathBuf;

use berth_auth::token::{IssuerUrl, entra};
use serde::Deserialize;

use super::validated::{Caller, ConfigError, EntraConfig, JwksLocation};

/// The token audience of the IoT Hub service API.
const AUDIENCE: &str = "https://iothubs.azure.net";
/// Maximum number of issuers, and of audiences.
const NAMES_MAX: usize = 16;
/// Maximum callers per policy.
const CALLERS_MAX: usize = 256;

/// Table `[entra]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntraSettings {
    pub tenant: Option<String>,
    pub audiences: Option<Vec<String>>,
    pub issuers: Option<Vec<String>>,
    pub keys_url: Option<String>,
    pub keys_file: Option<PathBuf>,
}

impl EntraSettings {
    /// Returns `None` if no tenant is set, which disables access tokens.
    pub(crate) fn resolve(self) -> Result<Option<EntraConfig>, ConfigError> {
        let Some(tenant) = self.tenant else { return Ok(None) };
        let tenant = entra::normalize_uuid(&tenant).ok_or_else(|| {
            let problem = "expected the tenant's ID, such as 00000000-0000-0000-0000-000000000000";
            ConfigError::new("entra.tenant", &tenant, problem)
        })?;
        let issuers = self.issuers.unwrap_or_else(|| entra::issuers(&tenant));
        let keys = match (self.keys_url, self.keys_file) {
            (Some(url), Some(_)) => {
                return Err(ConfigError::new(
                    "entra.keys_url",
                    redact_url(&url),
                    "cannot be combined with entra.keys_file",
                ));
            }
            (None, Some(file)) => JwksLocation::File(file),
            (Some(url), None) => parse_keys_url(&url)?,
            (None, None) => parse_keys_url(&entra::keys_url(&tenant))?,
        };
        let audiences = self.audiences.unwrap_or_else(|| vec![AUDIENCE.to_owned()]);
        let issuers = validate_names("entra.issuers", issuers)?;
        Ok(Some(EntraConfig { issuers, audiences: validate_names("entra.audiences", audiences)?, keys }))
    }
}

fn validate_names(setting: &'static str, names: Vec<String>) -> Result<Vec<String>, ConfigError> {
    if (1..=NAMES_MAX).contains(&names.len()) && names.iter().all(|name| !name.is_empty()) {
        return Ok(names);
    }
    Err(ConfigError::new(setting, names.len(), format!("expected 1 to {NAMES_MAX} non-empty names")))
}

/// Hides a URL that may contain a password or signature.
fn redact_url(url: &str) -> &str {
    if url.contains(['@', '?']) { "(not shown)" } else { url }
}

fn parse_keys_url(url: &str) -> Result<JwksLocation, ConfigError> {
    let IssuerUrl { host, path, is_plain } = IssuerUrl::parse(url)
        .map_err(|problem| ConfigError::new("entra.keys_url", redact_url(url), problem))?;
    Ok(JwksLocation::Url { host, path, is_plain })
}

pub(super) fn parse_callers(policy: &str, entries: &[String]) -> Result<Vec<Caller>, ConfigError> {
    let invalid = |problem: String| ConfigError::new("policies", policy, problem);
    if entries.len() > CALLERS_MAX {
        return Err(invalid(format!("has more than {CALLERS_MAX} callers; use a group")));
    }
    // Omit the value, which may be a misplaced secret.
    let parsed = (1..).zip(entries).map(|(number, text)| {
        Caller::parse(text).ok_or_else(|| {
            invalid(format!("caller {number} must be app:ID, object:ID, group:ID or role:NAME"))
        })
    });
    parsed.collect()
}
