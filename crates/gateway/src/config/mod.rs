//! One validated struct, read once: flag, then `BERTH_GATEWAY_*` environment, then file, then default.

mod entra;
mod settings;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{Cloud, CredentialRef};

pub use crate::entra::{Caller, EntraConfig, KeysAt};
pub use crate::policy::{Permission, PolicyConfig};
pub use crate::tls::{TlsConfig, TlsError};
pub use entra::EntraSettings;
pub use settings::{AzureSettings, LimitSettings, PolicySettings, Settings, TlsSettings};

/// How a gateway runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Where apps are served; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Where metrics and probes are served.
    pub http_listen: SocketAddr,
    /// Client addresses of some nodes of the directory.
    pub endpoints: Vec<String>,
    /// Names under which apps know the gateway: their signatures are good for one of them.
    pub hosts: Vec<HostName>,
    /// The certificate; without one, plain http.
    pub tls: Option<TlsConfig>,
    /// Who may do what.
    pub policies: Vec<PolicyConfig>,
    /// Whose access tokens are taken; without it, nobody's.
    pub entra: Option<EntraConfig>,
    /// Time of a call whose caller names none, waits for a device on its way included.
    pub timeout: Duration,
    /// How much is let in at once.
    pub limits: Limits,
    /// Where hubs are, and by which credentials they are called.
    pub azure: AzureConfig,
}

/// How much is let in at once. Past a limit a call is refused with 429 at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Calls about one device, but for methods.
    pub calls: usize,
    /// Direct methods, each of which may take minutes.
    pub methods: usize,
    /// Queries, lists and statistics, each of which asks several hubs.
    pub fleet_reads: usize,
    /// Connections of callers.
    pub connections: usize,
    /// Connections to each hub, for methods and for all else.
    pub connections_per_hub: usize,
}

/// Where hubs are, and by which credentials they are called.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AzureConfig {
    /// The Azure cloud.
    pub cloud: Cloud,
    /// A PEM file with certificate authorities that are trusted besides the public ones.
    pub authority_file: Option<PathBuf>,
    /// Where every host is dialled that has no address of its own.
    pub all_at: Option<HostName>,
    /// Where single hosts are dialled.
    pub addresses: BTreeMap<HostName, HostName>,
    /// Speak plain http to the hosts in `addresses`.
    pub plain_http: bool,
    /// The credential of each hub.
    pub hub_credentials: BTreeMap<HostName, CredentialRef>,
}

/// A setting that is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("setting `{setting}` is `{value}`: {problem}")]
pub struct ConfigError {
    /// The setting, as in the file.
    pub setting: &'static str,
    /// Its value, unless that may be a secret in the wrong place.
    pub value: String,
    /// What is allowed.
    pub problem: String,
}

impl ConfigError {
    fn new(setting: &'static str, value: impl ToString, problem: impl Into<String>) -> Self {
        Self { setting, value: value.to_string(), problem: problem.into() }
    }
}

impl Config {
    /// Joins settings, earlier ones first, over the defaults, and checks the whole.
    ///
    /// # Errors
    /// [`ConfigError`] names the first setting that is not allowed.
    pub fn from_settings(sources: impl IntoIterator<Item = Settings>) -> Result<Self, ConfigError> {
        sources.into_iter().fold(Settings::default(), Settings::or).resolve()
    }
}

#[cfg(test)]
mod tests;
