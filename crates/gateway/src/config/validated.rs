//! The configuration after validation, with defaults applied.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use berth_auth::token::entra::EntraSelector as Caller;
use berth_azure::id::HostName;
use berth_azure::{Cloud, HubCredentials, KeySource};
use serde::Deserialize;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsConfig {
    /// PEM file with the certificate and its intermediates.
    pub certificate_file: PathBuf,
    /// PEM file with its private key.
    pub key_file: PathBuf,
}

/// The listen address for cloud-to-device messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AmqpListen {
    pub address: SocketAddr,
    /// The gateway starts even if the default address is busy, so that several gateways can share a host.
    pub is_default: bool,
}

/// The validated gateway configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The file from which the gateway reloads its hub credentials.
    pub file: Option<PathBuf>,
    /// Listen address for API calls. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// `None` serves AMQP only over WebSockets.
    pub amqp_listen: Option<AmqpListen>,
    /// Listen address for metrics and probes.
    pub http_listen: SocketAddr,
    /// Client addresses of directory nodes.
    pub endpoints: Vec<String>,
    /// Use discovered nodes only while no endpoint is healthy.
    pub prefer_endpoints: bool,
    /// Consistency of the first lookup of a read, a method, a twin write or a message. `None` means linearizable.
    pub first_step: Option<berth_client::v1::Consistency>,
    /// Sends twin writes and messages even to a hub that could lose them.
    pub accept_loss: bool,
    pub directory: super::DirectorySettings,
    pub fallback: super::FallbackConfig,
    /// Host names of the gateway. A caller's signature must be for one of them.
    pub hosts: Vec<HostName>,
    /// `None` serves plain HTTP.
    pub tls: Option<TlsConfig>,
    pub policies: Vec<PolicyConfig>,
    /// `None` refuses to create a device that has no hub.
    pub placement: Option<super::PlacementConfig>,
    /// `None` disables access tokens.
    pub entra: Option<EntraConfig>,
    /// Default call timeout. It includes waiting for a moving device.
    pub timeout: Duration,
    pub limits: GatewayLimits,
    pub azure: AzureConfig,
}

/// Concurrency limits. A call over a limit gets an immediate 429.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GatewayLimits {
    /// Bulk changes, and single-device calls other than direct methods. The limit applies to reads and writes separately.
    pub calls: usize,
    /// Direct methods, each of which may take minutes.
    pub methods: usize,
    /// Queries, lists and statistics, which fan out to several hubs.
    pub fleet_reads: usize,
    /// Unsettled cloud-to-device messages on one AMQP link.
    pub messages: usize,
    /// Memory for the unsettled messages of all links.
    pub message_buffer_mib: usize,
    /// Inbound HTTP and AMQP connections together.
    pub connections: usize,
    /// Size of each hub's two connection pools: one for direct methods and one for other calls.
    pub connections_per_hub: usize,
}

/// Hub addresses and credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AzureConfig {
    pub cloud: Cloud,
    /// A PEM file of certificate authorities to trust in addition to the public ones.
    pub authority_file: Option<PathBuf>,
    /// Address to dial for every host that is not in `addresses`.
    pub all_at: Option<HostName>,
    /// Address overrides by host.
    pub addresses: BTreeMap<HostName, HostName>,
    /// Use plain HTTP for the hosts in `addresses`.
    pub plain_http: bool,
    pub hub_credentials: HubCredentials,
}

/// A shared access policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyConfig {
    /// Appears as `skn` in signatures.
    pub name: String,
    pub permissions: Vec<Permission>,
    /// The primary key, then an optional secondary key for rotation without downtime.
    pub keys: Vec<KeySource>,
    /// Callers that get these permissions with a Microsoft Entra ID access token.
    pub callers: Vec<Caller>,
}

/// A permission of a policy. No permission implies another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum Permission {
    /// Read identities and device statistics.
    RegistryRead,
    /// Change identities.
    RegistryWrite,
    /// Twins, queries and direct methods.
    ServiceConnect,
}

/// Defines which access tokens the gateway accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntraConfig {
    /// Accepted `iss` values.
    pub issuers: Vec<String>,
    /// Accepted `aud` values.
    pub audiences: Vec<String>,
    pub keys: JwksLocation,
}

/// Location of the JSON Web Key Set with the token signing keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JwksLocation {
    /// A file that the operator keeps up to date.
    File(PathBuf),
    Url {
        host: HostName,
        /// Path and query.
        path: String,
        /// Use plain HTTP. Allowed only for loopback.
        is_plain: bool,
    },
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("setting `{setting}` is `{value}`: {problem}")]
pub struct ConfigError {
    /// The key in the configuration file.
    pub setting: &'static str,
    /// The value, or a placeholder if it may be a misplaced secret.
    pub value: String,
    pub problem: String,
}

impl ConfigError {
    pub(super) fn new(setting: &'static str, value: impl ToString, problem: impl Into<String>) -> Self {
        Self { setting, value: value.to_string(), problem: problem.into() }
    }
}
