//! Raw settings, and their validation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{Cloud, HubCredentials, KeySource, OVERRIDES_MAX};
use berth_client::v1;
use serde::de::{Error as _, Unexpected};
use serde::{Deserialize, Deserializer};

use super::directory::DirectorySettings;
use super::entra::{EntraSettings, parse_callers};
use super::fallback::FallbackSettings;
use super::placement::PlacementSettings;
use super::validated::{
    AmqpListen, AzureConfig, Config, ConfigError, GatewayLimits, Permission, PolicyConfig, TlsConfig,
};

/// Matches the limit of an IoT hub.
const POLICIES_MAX: usize = 10;
const POLICY_CHARS_MAX: usize = 64;
const HOSTS_MAX: usize = 16;
/// The port that Azure's SDKs connect to.
const AMQP_PORT: u16 = 5_671;
const DEFAULT_HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

/// The settings of a file. The command line overrides some of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    pub listen: Option<String>,
    pub amqp_listen: Option<String>,
    pub http_listen: Option<String>,
    pub endpoints: Option<Vec<String>>,
    pub prefer_endpoints: Option<bool>,
    #[serde(default, deserialize_with = "first_step")]
    pub first_step: Option<v1::Consistency>,
    pub accept_loss: Option<bool>,
    #[serde(default)]
    pub directory: DirectorySettings,
    #[serde(default)]
    pub fallback: FallbackSettings,
    pub hosts: Option<Vec<String>>,
    pub insecure: Option<bool>,
    pub timeout_seconds: Option<u64>,
    #[serde(default)]
    pub tls: TlsSettings,
    pub policies: Option<BTreeMap<String, PolicySettings>>,
    pub placement: Option<PlacementSettings>,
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
pub struct TlsSettings {
    pub certificate_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

/// Table `[policies.NAME]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicySettings {
    pub permissions: Option<Vec<Permission>>,
    pub primary_key: Option<String>,
    pub secondary_key: Option<String>,
    pub callers: Option<Vec<String>>,
}

/// Table `[limits]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitSettings {
    pub calls: Option<usize>,
    pub methods: Option<usize>,
    pub fleet_reads: Option<usize>,
    pub messages: Option<usize>,
    pub message_buffer_mib: Option<usize>,
    pub connections: Option<usize>,
    pub connections_per_hub: Option<usize>,
}

/// Table `[azure]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AzureSettings {
    pub cloud: Option<Cloud>,
    pub authority_file: Option<PathBuf>,
    pub all_at: Option<String>,
    pub addresses: Option<BTreeMap<String, String>>,
    pub plain_http: Option<bool>,
    pub hub_credentials: Option<BTreeMap<String, String>>,
}

impl Settings {
    pub(super) fn resolve(self) -> Result<Config, ConfigError> {
        let insecure = self.insecure.unwrap_or(false);
        let tls = self.tls.resolve()?;
        let listen = parse_address("listen", self.listen, 7_443)?;
        let http_listen = parse_address("http_listen", self.http_listen, 7_444)?;
        let amqp_listen = resolve_amqp_listen(self.amqp_listen, listen)?;
        if tls.is_none() && !insecure {
            require_loopback("listen", listen)?;
            amqp_listen.map(|amqp| require_loopback("amqp_listen", amqp.address)).transpose()?;
        }
        if !http_listen.ip().is_loopback() && !insecure {
            let problem = "metrics and probes are unauthenticated, so only loopback is allowed; set `insecure = true` \
             (--insecure) on a trusted network";
            return Err(ConfigError::new("http_listen", http_listen, problem));
        }
        let endpoints = self.endpoints.unwrap_or_else(|| vec!["127.0.0.1:7400".to_owned()]);
        let hosts = self.hosts.unwrap_or_else(|| DEFAULT_HOSTS.map(str::to_owned).to_vec());
        if hosts.is_empty() || hosts.len() > HOSTS_MAX {
            return Err(ConfigError::new(
                "hosts",
                hosts.len(),
                format!("1 to {HOSTS_MAX} names are allowed"),
            ));
        }
        let hosts = hosts.iter().map(|name| parse_host("hosts", name)).collect::<Result<_, _>>()?;
        let timeout = check_range("timeout_seconds", self.timeout_seconds, 30, 1..=600)?;
        let (entra, policies) = (self.entra.resolve()?, resolve_policies(self.policies.unwrap_or_default())?);
        if let Some(policy) = policies.iter().find(|policy| entra.is_none() && !policy.callers.is_empty()) {
            let problem = "`callers` requires Microsoft Entra ID; set entra.tenant";
            return Err(ConfigError::new("policies", &policy.name, problem));
        }
        Ok(Config {
            file: None,
            listen,
            amqp_listen,
            http_listen,
            endpoints,
            prefer_endpoints: self.prefer_endpoints.unwrap_or(false),
            first_step: self.first_step,
            accept_loss: self.accept_loss.unwrap_or(false),
            directory: self.directory,
            fallback: self.fallback.resolve()?,
            hosts,
            tls,
            policies,
            placement: self.placement.unwrap_or_default().resolve()?,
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
                Err(ConfigError::new("tls.certificate_file", file.display(), "requires tls.key_file"))
            }
            (None, Some(file)) => {
                Err(ConfigError::new("tls.key_file", file.display(), "requires tls.certificate_file"))
            }
        }
    }
}

impl LimitSettings {
    fn resolve(self) -> Result<GatewayLimits, ConfigError> {
        let limit = |setting, value: Option<usize>, default: u64| {
            let limit = check_range(setting, value.map(|value| value as u64), default, 1..=100_000)?;
            Ok(usize::try_from(limit).unwrap_or(1))
        };
        Ok(GatewayLimits {
            calls: limit("limits.calls", self.calls, 1_024)?,
            methods: limit("limits.methods", self.methods, 1_024)?,
            fleet_reads: limit("limits.fleet_reads", self.fleet_reads, 32)?,
            messages: limit("limits.messages", self.messages, 256)?,
            message_buffer_mib: limit("limits.message_buffer_mib", self.message_buffer_mib, 64)?,
            connections: limit("limits.connections", self.connections, 4_096)?,
            connections_per_hub: limit("limits.connections_per_hub", self.connections_per_hub, 256)?,
        })
    }
}

impl AzureSettings {
    fn resolve(self) -> Result<AzureConfig, ConfigError> {
        let addresses = self.addresses.unwrap_or_default();
        if addresses.len() > OVERRIDES_MAX {
            let problem = format!("at most {OVERRIDES_MAX} address overrides are allowed");
            return Err(ConfigError::new("azure.addresses", addresses.len(), problem));
        }
        let overrides = addresses.iter().map(|(host, address)| {
            Ok((parse_host("azure.addresses", host)?, parse_host("azure.addresses", address)?))
        });
        Ok(AzureConfig {
            cloud: self.cloud.unwrap_or_default(),
            authority_file: self.authority_file,
            all_at: self.all_at.map(|address| parse_host("azure.all_at", &address)).transpose()?,
            addresses: overrides.collect::<Result<_, ConfigError>>()?,
            plain_http: self.plain_http.unwrap_or(false),
            hub_credentials: parse_hub_credentials(self.hub_credentials)?,
        })
    }
}

fn first_step<'de, D: Deserializer<'de>>(input: D) -> Result<Option<v1::Consistency>, D::Error> {
    let text = String::deserialize(input)?;
    let expected = "`linearizable`, `local` or `bounded:AGE` with at most 10m, such as `bounded:5s`";
    let level = berth_json::parse::first_step(&text)
        .map_err(|_| D::Error::invalid_value(Unexpected::Str(&text), &expected))?;
    Ok(Some(level))
}

fn parse_hub_credentials(entries: Option<BTreeMap<String, String>>) -> Result<HubCredentials, ConfigError> {
    HubCredentials::parse(&entries.unwrap_or_default())
        .map_err(|(key, problem)| ConfigError::new("azure.hub_credentials", key, problem))
}

/// Extracts the hub credentials from the text of a configuration file.
pub(crate) fn hub_credentials_in(text: &str) -> Result<HubCredentials, String> {
    let settings: Settings = berth_edge::config_file::from_toml(text)?;
    parse_hub_credentials(settings.azure.hub_credentials).map_err(|error| error.to_string())
}

fn resolve_policies(settings: BTreeMap<String, PolicySettings>) -> Result<Vec<PolicyConfig>, ConfigError> {
    if settings.is_empty() || settings.len() > POLICIES_MAX {
        let problem = format!("1 to {POLICIES_MAX} policies are required; define each as [policies.NAME]");
        return Err(ConfigError::new("policies", settings.len(), problem));
    }
    let policy = |(name, policy): (String, PolicySettings)| {
        if name.is_empty() || name.chars().count() > POLICY_CHARS_MAX {
            return Err(ConfigError::new(
                "policies",
                &name,
                format!("a policy name must have 1 to {POLICY_CHARS_MAX} characters"),
            ));
        }
        let callers = parse_callers(&name, &policy.callers.unwrap_or_default())?;
        if policy.primary_key.is_none() && (callers.is_empty() || policy.secondary_key.is_some()) {
            let problem = "needs a primary_key (file:PATH or env:NAME), unless it has only callers";
            return Err(ConfigError::new("policies", &name, problem));
        }
        let keys = policy.primary_key.into_iter().chain(policy.secondary_key);
        let keys = keys.map(|reference| {
            KeySource::named(&reference).map_err(|problem| ConfigError::new("policies", &name, problem))
        });
        let keys = keys.collect::<Result<_, _>>()?;
        Ok(PolicyConfig { permissions: policy.permissions.unwrap_or_default(), keys, callers, name })
    };
    settings.into_iter().map(policy).collect()
}

fn resolve_amqp_listen(value: Option<String>, listen: SocketAddr) -> Result<Option<AmqpListen>, ConfigError> {
    let address = match value.as_deref() {
        Some("off") => return Ok(None),
        Some(text) => text.parse().map_err(|_| {
            ConfigError::new("amqp_listen", text, "expected `off` or IP:port, such as 127.0.0.1:5671")
        })?,
        None if listen.port() == 0 => listen,
        None => SocketAddr::new(listen.ip(), AMQP_PORT),
    };
    Ok(Some(AmqpListen { address, is_default: value.is_none() }))
}

fn require_loopback(setting: &'static str, address: SocketAddr) -> Result<(), ConfigError> {
    if address.ip().is_loopback() {
        return Ok(());
    }
    let problem = "a non-loopback address requires TLS; set [tls], or set `insecure = true` (--insecure) behind \
                   a proxy that terminates TLS";
    Err(ConfigError::new(setting, address, problem))
}

fn parse_address(setting: &'static str, value: Option<String>, port: u16) -> Result<SocketAddr, ConfigError> {
    let Some(value) = value else { return Ok(SocketAddr::from(([127, 0, 0, 1], port))) };
    value.parse().map_err(|_| ConfigError::new(setting, &value, "expected IP:port, such as 127.0.0.1:7443"))
}

fn parse_host(setting: &'static str, name: &str) -> Result<HostName, ConfigError> {
    HostName::new(name).map_err(|error| ConfigError::new(setting, name, error.to_string()))
}

fn check_range(
    setting: &'static str,
    value: Option<u64>,
    default: u64,
    allowed: RangeInclusive<u64>,
) -> Result<u64, ConfigError> {
    let value = value.unwrap_or(default);
    if allowed.contains(&value) {
        return Ok(value);
    }
    Err(ConfigError::new(setting, value, format!("expected {} to {}", allowed.start(), allowed.end())))
}
