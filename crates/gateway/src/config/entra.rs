//! Validates the `[entra]` table and the `callers` of policies.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use berth_azure::id::HostName;
use http::Uri;
use serde::Deserialize;
use uuid::Uuid;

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
    /// Fills unset values from `fallback`.
    pub(super) fn or(self, fallback: Self) -> Self {
        Self {
            tenant: self.tenant.or(fallback.tenant),
            audiences: self.audiences.or(fallback.audiences),
            issuers: self.issuers.or(fallback.issuers),
            keys_url: self.keys_url.or(fallback.keys_url),
            keys_file: self.keys_file.or(fallback.keys_file),
        }
    }

    /// Returns `None` if no tenant is set, which disables access tokens.
    pub(crate) fn resolve(self) -> Result<Option<EntraConfig>, ConfigError> {
        let Some(tenant) = self.tenant else { return Ok(None) };
        let tenant = normalize_uuid(&tenant).ok_or_else(|| {
            let problem = "expected the tenant's ID, such as 00000000-0000-0000-0000-000000000000";
            ConfigError::new("entra.tenant", &tenant, problem)
        })?;
        // The tenant's issuer names in v1 and v2 tokens.
        let issuers = self.issuers.unwrap_or_else(|| {
            let v1 = format!("https://sts.windows.net/{tenant}/");
            vec![v1, format!("https://login.microsoftonline.com/{tenant}/v2.0")]
        });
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
            (None, None) => {
                parse_keys_url(&format!("https://login.microsoftonline.com/{tenant}/discovery/v2.0/keys"))?
            }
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

/// Requires TLS except on loopback. An attacker who could alter the keys could impersonate any caller.
fn parse_keys_url(url: &str) -> Result<JwksLocation, ConfigError> {
    let invalid = |problem: &str| ConfigError::new("entra.keys_url", redact_url(url), problem);
    let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    let host = uri.as_ref().and_then(|uri| HostName::new(uri.authority()?.as_str()).ok());
    let (Some(uri), Some(host)) = (uri, host) else {
        return Err(invalid("expected https://HOST/PATH"));
    };
    let is_plain = uri.scheme_str() == Some("http");
    let is_loopback =
        host.name() == "localhost" || host.name().parse::<Ipv4Addr>().is_ok_and(|ip| ip.is_loopback());
    if is_plain && !is_loopback {
        return Err(invalid("http is allowed only for loopback addresses; use https"));
    }
    let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    Ok(JwksLocation::Url { host, path, is_plain })
}

/// Converts a UUID to the form used in tokens.
fn normalize_uuid(text: &str) -> Option<String> {
    Uuid::try_parse(text).ok().map(|id| id.hyphenated().to_string())
}

pub(super) fn parse_callers(policy: &str, entries: &[String]) -> Result<Vec<Caller>, ConfigError> {
    let invalid = |problem: String| ConfigError::new("policies", policy, problem);
    if entries.len() > CALLERS_MAX {
        return Err(invalid(format!("has more than {CALLERS_MAX} callers; use a group")));
    }
    let caller = |text: &String| {
        let caller = match text.split_once(':')? {
            ("app", id) => Caller::Application(normalize_uuid(id)?),
            ("object", id) => Caller::Object(normalize_uuid(id)?),
            ("group", id) => Caller::Group(normalize_uuid(id)?),
            ("role", name) if !name.is_empty() => Caller::Role(name.to_owned()),
            _ => return None,
        };
        Some(caller)
    };
    // Omit the value, which may be a misplaced secret.
    let parsed = (1..).zip(entries).map(|(number, text)| {
        caller(text).ok_or_else(|| {
            invalid(format!("caller {number} must be app:ID, object:ID, group:ID or role:NAME"))
        })
    });
    parsed.collect()
}
