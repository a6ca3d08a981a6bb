//! Settings as a source gives them: each may be absent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{Cloud, CredentialRef, KeySource, OVERRIDES_MAX};
use serde::Deserialize;

use super::entra::{EntraSettings, callers};
use super::{AzureConfig, Config, ConfigError, Limits, Permission, PolicyConfig, TlsConfig};

/// Most policies, as a hub has no more.
const POLICIES_MAX: usize = 10;
/// Longest name of a policy, in characters.
const POLICY_CHARS_MAX: usize = 64;
/// Most names of one gateway.
const HOSTS_MAX: usize = 16;
/// Where nothing is said, callers are on this machine.
const HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

/// Settings of one source: flags and environment, or a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct Settings {
    pub listen: Option<String>,
    pub http_listen: Option<String>,
    pub endpoints: Option<Vec<String>>,
    pub hosts: Option<Vec<String>>,
    pub insecure: Option<bool>,
    pub timeout_seconds: Option<u64>,
    #[serde(default)]
    pub tls: TlsSettings,
    pub policies: Option<BTreeMap<String, PolicySettings>>,
    #[serde(default)]
    pub entra: EntraSettings,
    #[serde(default)]
    pub limits: LimitSettings,
    #[serde(default)]
    pub azure: AzureSettings,
}

/// Table `[tls]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct TlsSettings {
    pub certificate_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

/// Table `[policies.NAME]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct PolicySettings {
    pub permissions: Option<Vec<Permission>>,
    pub primary_key: Option<String>,
    pub secondary_key: Option<String>,
    pub callers: Option<Vec<String>>,
}

/// Table `[limits]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct LimitSettings {
    pub calls: Option<usize>,
    pub methods: Option<usize>,
    pub fleet_reads: Option<usize>,
    pub connections: Option<usize>,
    pub connections_per_hub: Option<usize>,
}

/// Table `[azure]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct AzureSettings {
    pub cloud: Option<Cloud>,
    pub authority_file: Option<PathBuf>,
    pub all_at: Option<String>,
    pub addresses: Option<BTreeMap<String, String>>,
    pub plain_http: Option<bool>,
    pub hub_credentials: Option<BTreeMap<String, String>>,
}

impl Settings {
    /// These settings, and `later` where they are absent.
    #[must_use]
    pub fn or(self, later: Self) -> Self {
        let (limits, azure) = (self.limits, self.azure);
        Self {
            listen: self.listen.or(later.listen),
            http_listen: self.http_listen.or(later.http_listen),
            endpoints: self.endpoints.or(later.endpoints),
            hosts: self.hosts.or(later.hosts),
            insecure: self.insecure.or(later.insecure),
            timeout_seconds: self.timeout_seconds.or(later.timeout_seconds),
            tls: TlsSettings {
                certificate_file: self.tls.certificate_file.or(later.tls.certificate_file),
                key_file: self.tls.key_file.or(later.tls.key_file),
            },
            policies: self.policies.or(later.policies),
            entra: self.entra.or(later.entra),
            limits: LimitSettings {
                calls: limits.calls.or(later.limits.calls),
                methods: limits.methods.or(later.limits.methods),
                fleet_reads: limits.fleet_reads.or(later.limits.fleet_reads),
                connections: limits.connections.or(later.limits.connections),
                connections_per_hub: limits.connections_per_hub.or(later.limits.connections_per_hub),
            },
            azure: AzureSettings {
                cloud: azure.cloud.or(later.azure.cloud),
                authority_file: azure.authority_file.or(later.azure.authority_file),
                all_at: azure.all_at.or(later.azure.all_at),
                addresses: azure.addresses.or(later.azure.addresses),
                plain_http: azure.plain_http.or(later.azure.plain_http),
                hub_credentials: azure.hub_credentials.or(later.azure.hub_credentials),
            },
        }
    }

    pub(super) fn resolve(self) -> Result<Config, ConfigError> {
        let insecure = self.insecure.unwrap_or(false);
        let tls = self.tls.resolve()?;
        let listen = address("listen", self.listen, 7_443)?;
        let http_listen = address("http_listen", self.http_listen, 7_444)?;
        if !listen.ip().is_loopback() && tls.is_none() && !insecure {
            let problem = "without a certificate calls and answers are readable on their way, so that only loopback is \
                           listened on; set [tls], or `insecure = true` (--insecure) behind something that ends TLS";
            return Err(ConfigError::new("listen", listen, problem));
        }
        if !http_listen.ip().is_loopback() && !insecure {
            let problem = "metrics and probes ask nobody who they are, so that only loopback is listened on; add \
                           `insecure = true` (--insecure) where the network itself keeps strangers out";
            return Err(ConfigError::new("http_listen", http_listen, problem));
        }
        let endpoints = self.endpoints.unwrap_or_else(|| vec!["127.0.0.1:7400".to_owned()]);
        let hosts = self.hosts.unwrap_or_else(|| HOSTS.map(str::to_owned).to_vec());
        if hosts.is_empty() || hosts.len() > HOSTS_MAX {
            return Err(ConfigError::new(
                "hosts",
                hosts.len(),
                format!("1 to {HOSTS_MAX} names are allowed"),
            ));
        }
        let hosts = hosts.iter().map(|name| host("hosts", name)).collect::<Result<_, _>>()?;
        let timeout = bounded("timeout_seconds", self.timeout_seconds, 30, 1..=600)?;
        let (entra, policies) = (self.entra.resolve()?, policies(self.policies.unwrap_or_default())?);
        if let Some(policy) = policies.iter().find(|policy| entra.is_none() && !policy.callers.is_empty()) {
            let problem =
                "its callers present tokens of Microsoft Entra ID; say of which tenant (entra.tenant)";
            return Err(ConfigError::new("policies", &policy.name, problem));
        }
        Ok(Config {
            listen,
            http_listen,
            endpoints,
            hosts,
            tls,
            policies,
            entra,
            timeout: Duration::from_secs(timeout),
            limits: self.limits.resolve()?,
            azure: self.azure.resolve()?,
        })
    }
}

impl TlsSettings {
    fn resolve(self) -> Result<Option<TlsConfig>, ConfigError> {
        match (self.certificate_file, self.key_file) {
            (Some(certificate_file), Some(key_file)) => Ok(Some(TlsConfig { certificate_file, key_file })),
            (None, None) => Ok(None),
            (Some(file), None) => {
                Err(ConfigError::new("tls.certificate_file", file.display(), "needs tls.key_file beside it"))
            }
            (None, Some(file)) => {
                Err(ConfigError::new("tls.key_file", file.display(), "needs tls.certificate_file beside it"))
            }
        }
    }
}

impl LimitSettings {
    fn resolve(self) -> Result<Limits, ConfigError> {
        let limit = |setting, given: Option<usize>, default: u64| {
            let limit = bounded(setting, given.map(|given| given as u64), default, 1..=100_000)?;
            Ok(usize::try_from(limit).unwrap_or(1))
        };
        Ok(Limits {
            calls: limit("limits.calls", self.calls, 1_024)?,
            methods: limit("limits.methods", self.methods, 1_024)?,
            fleet_reads: limit("limits.fleet_reads", self.fleet_reads, 32)?,
            connections: limit("limits.connections", self.connections, 4_096)?,
            connections_per_hub: limit("limits.connections_per_hub", self.connections_per_hub, 256)?,
        })
    }
}

impl AzureSettings {
    fn resolve(self) -> Result<AzureConfig, ConfigError> {
        let addresses = self.addresses.unwrap_or_default();
        if addresses.len() > OVERRIDES_MAX {
            let problem = format!("at most {OVERRIDES_MAX} hosts may have addresses of their own");
            return Err(ConfigError::new("azure.addresses", addresses.len(), problem));
        }
        let placed =
            addresses.iter().map(|(of, at)| Ok((host("azure.addresses", of)?, host("azure.addresses", at)?)));
        let credentials = self.hub_credentials.unwrap_or_default();
        let credentials = credentials.iter().map(|(hub, reference)| {
            const SETTING: &str = "azure.hub_credentials";
            // What is no host name may be the connection string itself.
            let hub = HostName::new(hub).map_err(|_| {
                ConfigError::new(SETTING, "(not shown)", "each is written as \"HOST\" = \"file:PATH\"")
            })?;
            let source = CredentialRef::parse(reference)
                .map_err(|problem| ConfigError::new(SETTING, &hub, problem))?;
            Ok((hub, source))
        });
        Ok(AzureConfig {
            cloud: self.cloud.unwrap_or_default(),
            authority_file: self.authority_file,
            all_at: self.all_at.map(|at| host("azure.all_at", &at)).transpose()?,
            addresses: placed.collect::<Result<_, ConfigError>>()?,
            plain_http: self.plain_http.unwrap_or(false),
            hub_credentials: credentials.collect::<Result<_, ConfigError>>()?,
        })
    }
}

fn policies(told: BTreeMap<String, PolicySettings>) -> Result<Vec<PolicyConfig>, ConfigError> {
    if told.is_empty() || told.len() > POLICIES_MAX {
        let problem = format!("1 to {POLICIES_MAX} are needed, else nobody may call: write [policies.NAME]");
        return Err(ConfigError::new("policies", told.len(), problem));
    }
    let policy = |(name, policy): (String, PolicySettings)| {
        if name.is_empty() || name.chars().count() > POLICY_CHARS_MAX {
            return Err(ConfigError::new(
                "policies",
                &name,
                format!("a name has 1 to {POLICY_CHARS_MAX} characters"),
            ));
        }
        let callers = callers(&name, &policy.callers.unwrap_or_default())?;
        if policy.primary_key.is_none() && (callers.is_empty() || policy.secondary_key.is_some()) {
            let problem = "needs a primary_key, as file:PATH or env:NAME, or callers alone";
            return Err(ConfigError::new("policies", &name, problem));
        }
        let keys = policy.primary_key.into_iter().chain(policy.secondary_key);
        let keys = keys.map(|reference| {
            KeySource::named(&reference).map_err(|problem| ConfigError::new("policies", &name, problem))
        });
        let keys = keys.collect::<Result<_, _>>()?;
        Ok(PolicyConfig { permissions: policy.permissions.unwrap_or_default(), keys, callers, name })
    };
    told.into_iter().map(policy).collect()
}

fn address(setting: &'static str, given: Option<String>, port: u16) -> Result<SocketAddr, ConfigError> {
    let Some(given) = given else { return Ok(SocketAddr::from(([127, 0, 0, 1], port))) };
    given
        .parse()
        .map_err(|_| ConfigError::new(setting, &given, "an address is IP:port, as in 127.0.0.1:7443"))
}

fn host(setting: &'static str, name: &str) -> Result<HostName, ConfigError> {
    HostName::new(name).map_err(|error| ConfigError::new(setting, name, error.to_string()))
}

fn bounded(
    setting: &'static str,
    given: Option<u64>,
    default: u64,
    allowed: RangeInclusive<u64>,
) -> Result<u64, ConfigError> {
    let given = given.unwrap_or(default);
    if allowed.contains(&given) {
        return Ok(given);
    }
    Err(ConfigError::new(setting, given, format!("{} to {} are allowed", allowed.start(), allowed.end())))
}
