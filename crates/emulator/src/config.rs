//! The emulator's TOML configuration. It is read and validated once, at startup.

mod check;
mod switches;

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Deserialize;

use crate::auth::EntraConfig;
pub use crate::auth::{AccessRight, Secret};
pub use check::ConfigError;
pub(crate) use check::host_name;
pub use switches::{
    BulkOverLimit, ErrorBody, FailedRegistration, IdCase, InvalidReprovisionPolicy, MethodMissing,
    MoveCopiesStatus, RegisterWhileAssigning, Switches, WriteToMissing, WriteWithoutKeys,
};

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// HTTPS address. Port 0 selects a free port. Default 127.0.0.1:0.
    #[serde(default = "any_port")]
    pub listen: SocketAddr,
    /// Optional plain HTTP address.
    #[serde(default)]
    pub listen_http: Option<SocketAddr>,
    /// Optional second TLS address, for SDKs that use AMQP only on port 5671. `listen` also serves AMQP.
    #[serde(default)]
    pub listen_amqp: Option<SocketAddr>,
    /// If set, the emulator writes its generated CA certificate to this PEM file at startup.
    #[serde(default)]
    pub ca_file: Option<PathBuf>,
    /// Extra certificate names. All configured hosts, `localhost` and 127.0.0.1 are already included.
    #[serde(default)]
    pub names: Vec<String>,
    /// If set, the emulator loads its state from this file at startup and saves it at shutdown.
    #[serde(default)]
    pub state_file: Option<PathBuf>,
    #[serde(default)]
    pub control: ControlConfig,
    #[serde(default)]
    pub throttle: ThrottleConfig,
    #[serde(default)]
    pub switches: Switches,
    #[serde(default)]
    pub webhook: WebhookConfig,
    #[serde(default)]
    pub bearers: Vec<BearerConfig>,
    /// Token endpoints for managed and workload identities.
    #[serde(default)]
    pub entra: EntraConfig,
    /// The first hub also serves requests for `localhost`.
    #[serde(default)]
    pub hubs: Vec<HubConfig>,
    /// The first instance also serves requests for `localhost`.
    #[serde(default)]
    pub dps: Vec<DpsConfig>,
    /// Traffic Manager profiles.
    #[serde(default)]
    pub profiles: Vec<ProfileConfig>,
    /// Simulated devices.
    #[serde(default)]
    pub fleets: Vec<FleetConfig>,
    /// A call takes effect even if its caller has closed the connection. Only Rust code can set this.
    #[serde(skip)]
    pub finishes_abandoned_calls: bool,
}

/// The control API under `/_emulator/`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlConfig {
    /// Default false.
    pub enabled: bool,
    /// Bearer token that callers must send. Leave it unset only on a loopback listener.
    pub token: Option<Secret>,
}

/// Throttles and quotas (IoT Hub and DPS, quotas and throttling).
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ThrottleConfig {
    /// Default true.
    pub enabled: bool,
    /// Multiplier for Azure's documented limits. Default 1.
    pub factor: f64,
    /// Adds `Retry-After` to a 429 from the DPS service API. Azure's behaviour is unknown. Default false.
    pub service_retry_after: bool,
    /// Adds `Retry-After` to a 429 from the device API, as SDKs expect. Default true.
    pub device_retry_after: bool,
}

impl Default for ThrottleConfig {
    fn default() -> Self {
        Self { enabled: true, factor: 1.0, service_retry_after: false, device_retry_after: true }
    }
}

/// Client settings for custom allocation webhooks.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WebhookConfig {
    /// Timeout of each attempt. The timeout of the real DPS is unknown. Default 5,000.
    pub timeout_ms: u64,
    /// A PEM file of CAs to trust in addition to the emulator's own.
    pub ca_file: Option<PathBuf>,
}

impl Default for WebhookConfig {
    fn default() -> Self {
        Self { timeout_ms: 5_000, ca_file: None }
    }
}

/// A token that hubs, the DPS service API and ARM accept as a Microsoft Entra token.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BearerConfig {
    pub token: Secret,
    /// Grants only read access. Default false.
    #[serde(default)]
    pub read_only: bool,
    /// The only audience that accepts it, such as `https://iothubs.azure.net`. Default: any.
    #[serde(default)]
    pub audience: Option<String>,
    /// Expiry in Unix seconds. Default: never.
    #[serde(default)]
    pub expires_at: Option<u64>,
}

/// A shared access policy.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyConfig {
    /// The value of `skn` in a token.
    pub name: String,
    /// Base64 of 16 to 64 bytes.
    pub primary_key: Secret,
    /// Same format as `primary_key`.
    #[serde(default)]
    pub secondary_key: Option<Secret>,
    /// Default: all rights.
    #[serde(default)]
    pub rights: Option<Vec<AccessRight>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HubConfig {
    /// Case-insensitive host name, for example `hub-a.azure-devices.net`.
    pub host: String,
    /// Determines the rate limits, together with `units`. Default S1.
    #[serde(default)]
    pub tier: Tier,
    /// Default 1.
    #[serde(default = "one")]
    pub units: u32,
    /// Delay before queries see a change. Default 0. Real hubs showed about 1,400.
    #[serde(default)]
    pub query_lag_ms: u64,
    /// Rejects shared access signatures on the service API. Default false.
    #[serde(default)]
    pub disable_local_auth: bool,
    /// If empty, the hub accepts only bearer tokens.
    #[serde(default)]
    pub policies: Vec<PolicyConfig>,
    /// Configurations and IoT Edge deployments in Azure's JSON format. The hub lists them unchanged.
    #[serde(default)]
    pub configurations: Vec<serde_json::Value>,
    /// Fields that replace those of the default description in Resource Manager.
    #[serde(default)]
    pub resource: serde_json::Map<String, serde_json::Value>,
}

/// Tier of an IoT hub (IoT Hub, quotas and throttling).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
pub enum Tier {
    F1,
    B1,
    B2,
    B3,
    #[default]
    S1,
    S2,
    S3,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DpsConfig {
    /// For example `0ne00000001`.
    pub id_scope: String,
    /// Case-insensitive host of the service API, for example `dps-a.azure-devices-provisioning.net`.
    pub host: String,
    /// Policy for enrollments that do not set one. Default `hashed`.
    #[serde(default)]
    pub allocation: Allocation,
    #[serde(default)]
    pub hubs: Vec<LinkedHub>,
    /// Rejects shared access signatures on the service API. Default false.
    #[serde(default)]
    pub disable_local_auth: bool,
    /// If empty, the service API accepts only bearer tokens.
    #[serde(default)]
    pub policies: Vec<PolicyConfig>,
    /// Duration of an assignment. Default 1,000.
    #[serde(default = "default_assigning_ms")]
    pub assigning_ms: u64,
    /// `Retry-After` for a pending operation. Default 3, as recorded from Azure.
    #[serde(default = "default_retry_after_s")]
    pub retry_after_s: u64,
    /// Default `neither`.
    #[serde(default)]
    pub moving: MoveMode,
    /// Time for which the old hub keeps a moved device, if `moving` is `both`. Default 0.
    #[serde(default)]
    pub overlap_ms: u64,
    /// Fields that replace those of the default description in Resource Manager.
    #[serde(default)]
    pub resource: serde_json::Map<String, serde_json::Value>,
}

/// A hub that a DPS instance is linked to.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkedHub {
    /// The hub's classic or device host name. A hub can be linked once by each.
    pub host: String,
    /// Weight for hashed allocation, 1 to 1,000. Default 1.
    #[serde(default = "one")]
    pub weight: u32,
    /// Geo-latency allocation chooses the hub with the lowest value. Default 0.
    #[serde(default)]
    pub latency_ms: u32,
}

/// The `allocationPolicy` of a DPS instance. Only enrollments can use custom allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Allocation {
    /// By a hash of the registration ID, in proportion to the weights.
    #[default]
    Hashed,
    /// The nearest by `latency_ms`.
    GeoLatency,
    /// The enrollment's first hub, or the first linked one.
    Static,
}

/// Determines which hub holds a device's identity during reprovisioning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveMode {
    /// DPS deletes the old identity when the move starts and creates the new one when it ends.
    #[default]
    Neither,
    /// DPS deletes the old identity and creates the new one at the same instant.
    Atomic,
    /// DPS deletes the old identity `overlap_ms` after it creates the new one.
    Both,
}

/// One Traffic Manager profile.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProfileConfig {
    pub subscription: String,
    pub resource_group: String,
    /// The profile's name, and the first label of its DNS name.
    pub name: String,
    /// Default `Weighted`.
    #[serde(default = "default_routing_method")]
    pub routing_method: String,
    /// DNS TTL in seconds. Default 60.
    #[serde(default = "default_ttl")]
    pub ttl: u32,
    #[serde(default)]
    pub endpoints: Vec<EndpointConfig>,
}

/// One external endpoint of a profile.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointConfig {
    pub name: String,
    /// Host name that receives the traffic.
    pub target: String,
    /// 1 to 1,000. Default 1.
    #[serde(default = "one")]
    pub weight: u32,
    /// Default true.
    #[serde(default = "default_enabled")]
    pub enabled: bool,
}

/// A group of simulated devices.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FleetConfig {
    pub id_scope: String,
    /// At most 1,000,000.
    pub devices: u32,
    /// Each device ID is this prefix and a six-digit number. Default `sim-`.
    #[serde(default = "default_prefix")]
    pub prefix: String,
    /// Prefix of the registration IDs. Defaults to `prefix`. Not allowed with `enrollment_group`.
    #[serde(default)]
    pub registration_prefix: Option<String>,
    /// Symmetric-key enrollment group. If unset, each device has an individual enrollment. The emulator
    /// creates missing enrollments at startup.
    #[serde(default)]
    pub enrollment_group: Option<String>,
    /// Gives the enrollments custom allocation, with this webhook.
    #[serde(default)]
    pub webhook_url: Option<String>,
    /// The DPS API version that the devices register with. Use `2018-04-01` to simulate old SDKs.
    #[serde(default)]
    pub api_version: Option<String>,
    /// Response to direct methods. Default `echo`.
    #[serde(default)]
    pub behaviour: crate::devices::Behaviour,
    /// The devices register again only when they cannot connect to their hub. Default false.
    #[serde(default)]
    pub ignores_nudges: bool,
    /// Enrolls the devices as IoT Edge devices, which also ignore nudges. Default false.
    #[serde(default)]
    pub iot_edge: bool,
    #[serde(default)]
    pub back_off: BackOffConfig,
}

/// Retry delays after a lost connection or failed registration: exponential with full jitter, as in the
/// device SDKs.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BackOffConfig {
    /// Devices start at random times within this interval. Default 60,000.
    pub start_spread_ms: u64,
    /// Upper bound of the first delay. Default 1,000.
    pub first_ms: u64,
    /// Upper bound of any delay. Default 120,000.
    pub max_ms: u64,
    /// Connection retries before a device registers with DPS again. Default 3.
    pub hub_attempts: u8,
}

impl Default for BackOffConfig {
    fn default() -> Self {
        Self { start_spread_ms: 60_000, first_ms: 1_000, max_ms: 120_000, hub_attempts: 3 }
    }
}

impl Config {
    /// Parses and validates a configuration. Unknown fields are errors.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let config: Self = toml::from_str(text).map_err(|error| ConfigError::Syntax {
            line: error
                .span()
                .map_or(0, |span| text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1),
            problem: syntax_problem(text, &error),
        })?;
        config.check()?;
        Ok(config)
    }
}

/// Describes a parse error without quoting values, which may be secrets.
fn syntax_problem(text: &str, error: &toml::de::Error) -> String {
    let message = error.message();
    // These messages contain only field names.
    if ["unknown field", "missing field"].iter().any(|start| message.starts_with(start)) {
        return message.split_whitespace().collect::<Vec<_>>().join(" ");
    }
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let line = text[before.rfind('\n').map_or(0, |end| end + 1)..].lines().next().unwrap_or_default();
    // Accept only snake case, so that a line of a multi-line value is not mistaken for a field name.
    let is_field_name =
        |name: &&str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    match line.split_once('=').map(|(name, _)| name.trim()).filter(is_field_name) {
        Some(name) => format!("invalid value for `{name}`: check the field's type and allowed values"),
        None => "invalid TOML, or a value of the wrong type".to_owned(),
    }
}

fn any_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn one() -> u32 {
    1
}

fn default_retry_after_s() -> u64 {
    3
}

fn default_ttl() -> u32 {
    60
}

fn default_assigning_ms() -> u64 {
    1_000
}

fn default_enabled() -> bool {
    true
}

fn default_routing_method() -> String {
    "Weighted".to_owned()
}

fn default_prefix() -> String {
    "sim-".to_owned()
}
