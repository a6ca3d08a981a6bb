//! Unvalidated settings. Every setting is optional.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_auth::tls::DEFAULT_NODE_NAME;
use berth_edge::config_file::{from_toml, read_text};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::azure::AzureSettings;
use super::backup::BackupSettings;
use super::security::SecurityConfig;
use super::{CheckpointConfig, Config, ConfigError, Limits, RaftTimers, StartMode, invalid_value};

/// The settings of a file. The command line overrides some of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    pub data_dir: Option<PathBuf>,
    pub node_name: Option<String>,
    pub listen: Option<String>,
    pub peer_listen: Option<String>,
    pub http_listen: Option<String>,
    pub advertise: Option<String>,
    pub peer_advertise: Option<String>,
    /// `N1=A1,N2=A2,…`: names and peer addresses.
    pub bootstrap: Option<String>,
    /// Peer addresses, separated by commas.
    pub join: Option<String>,
    pub forward_to_leader: Option<bool>,
    pub insecure: Option<bool>,
    pub tls: Option<PathBuf>,
    pub tls_name: Option<String>,
    pub http_tls: Option<PathBuf>,
    /// Host names, separated by commas.
    pub http_hosts: Option<String>,
    pub hook_listen: Option<String>,
    pub access: Option<PathBuf>,
    pub audit_file: Option<PathBuf>,
    #[serde(default)]
    pub raft: RaftSettings,
    #[serde(default)]
    pub checkpoint: CheckpointSettings,
    #[serde(default)]
    pub limits: LimitSettings,
    #[serde(default)]
    pub store: StoreSettings,
    #[serde(default)]
    pub azure: AzureSettings,
    pub backup: Option<BackupSettings>,
}

/// Table `[raft]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaftSettings {
    pub heartbeat_ms: Option<u64>,
    pub election_min_ms: Option<u64>,
    pub election_max_ms: Option<u64>,
}

/// Table `[checkpoint]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckpointSettings {
    pub log_mib: Option<u64>,
    pub seconds: Option<u64>,
    pub mib_per_second: Option<u64>,
}

/// Table `[limits]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitSettings {
    pub lookups: Option<usize>,
    pub streams: Option<usize>,
    pub writes: Option<usize>,
    pub bulk: Option<usize>,
    pub admin: Option<usize>,
    pub connections: Option<usize>,
    pub connections_per_address: Option<usize>,
    pub buffer_mib: Option<u64>,
}

/// Table `[store]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreSettings {
    pub ballast_mib: Option<u64>,
    pub scrub_hours: Option<u64>,
    pub history_mib: Option<u64>,
    pub history_warn_hours: Option<u64>,
}

/// Reads the TOML file of a node or a gateway. Unknown settings are errors, so that a typo cannot silently select a default.
pub fn from_file<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let text = read_text(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    from_toml(&text).map_err(|problem| ConfigError::Parse { path: path.to_owned(), problem })
}

impl Settings {
    pub fn from_toml(text: &str) -> Result<Self, String> {
        from_toml(text)
    }

    pub(super) fn resolve(self) -> Result<Config, ConfigError> {
        // The Helm chart sets this after a restore. Unlike a flag, a variable also suits an older image.
        let join_only =
            std::env::var_os("BERTH_JOIN_ONLY").is_some_and(|value| !value.is_empty() && value != "false");
        let start = match (&self.bootstrap, &self.join) {
            (Some(_), Some(join)) => {
                return Err(invalid_value("join", join, "cannot be combined with `bootstrap`; choose one"));
            }
            (Some(list), None) if join_only => StartMode::Rejoin(parse_bootstrap(list)?),
            (Some(list), None) => StartMode::Bootstrap(parse_bootstrap(list)?),
            (None, Some(list)) => {
                StartMode::Join(list.split(',').map(|addr| addr.trim().to_owned()).collect())
            }
            (None, None) => StartMode::Single,
        };
        let timers = RaftTimers::default();
        let ms = |value: Option<u64>, default: Duration| value.map_or(default, Duration::from_millis);
        let config = Config {
            file: None,
            data_dir: self.data_dir.unwrap_or_else(|| PathBuf::from("berth-data")),
            node_name: self.node_name.unwrap_or_else(|| "n1".to_owned()),
            listen: parse_listen("listen", self.listen.as_deref(), 7400)?,
            peer_listen: parse_listen("peer_listen", self.peer_listen.as_deref(), 7401)?,
            http_listen: parse_listen("http_listen", self.http_listen.as_deref(), 7402)?,
            hook_listen: self
                .hook_listen
                .map(|addr| parse_listen("hook_listen", Some(&addr), 0))
                .transpose()?,
            advertise: self.advertise,
            peer_advertise: self.peer_advertise,
            start,
            forward_to_leader: self.forward_to_leader.unwrap_or(true),
            insecure: self.insecure.unwrap_or(false),
            security: SecurityConfig {
                tls: self.tls,
                tls_name: self.tls_name.unwrap_or_else(|| DEFAULT_NODE_NAME.to_owned()),
                http_tls: self.http_tls,
                http_hosts: self
                    .http_hosts
                    .iter()
                    .flat_map(|names| names.split(','))
                    .map(str::trim)
                    .filter(|name| !name.is_empty())
                    .map(str::to_owned)
                    .collect(),
                access: self.access,
                audit_file: self.audit_file,
            },
            raft: RaftTimers {
                heartbeat: ms(self.raft.heartbeat_ms, timers.heartbeat),
                election_min: ms(self.raft.election_min_ms, timers.election_min),
                election_max: ms(self.raft.election_max_ms, timers.election_max),
                adaptive: self.raft.election_min_ms.or(self.raft.election_max_ms).is_none(),
            },
            checkpoint: CheckpointConfig {
                log_bytes: (self.checkpoint.log_mib)
                    .map(|value| mib("checkpoint.log_mib", Some(value), 0, 4..=16_384))
                    .transpose()?,
                interval: Duration::from_secs(bounded(
                    "checkpoint.seconds",
                    self.checkpoint.seconds,
                    300,
                    1..=86_400,
                )?),
                bytes_per_second: match self.checkpoint.mib_per_second {
                    None | Some(0) => None,
                    value => Some(mib("checkpoint.mib_per_second", value, 0, 1..=100_000)?),
                },
            },
            limits: Limits {
                lookups: limit("limits.lookups", self.limits.lookups, 8_192)?,
                streams: limit("limits.streams", self.limits.streams, 4_096)?,
                writes: limit("limits.writes", self.limits.writes, 4_096)?,
                bulk: limit("limits.bulk", self.limits.bulk, 32)?,
                admin: limit("limits.admin", self.limits.admin, 32)?,
                connections: limit("limits.connections", self.limits.connections, 4_096)?,
                connections_per_address: limit(
                    "limits.connections_per_address",
                    self.limits.connections_per_address,
                    (self.limits.connections.unwrap_or(0) / 4).max(1_024),
                )?,
                buffer_bytes: usize::try_from(mib(
                    "limits.buffer_mib",
                    self.limits.buffer_mib,
                    96,
                    16..=65_536,
                )?)
                .unwrap_or(usize::MAX / 2),
            },
            ballast_bytes: mib("store.ballast_mib", self.store.ballast_mib, 0, 0..=65_536)?,
            history_bytes: mib("store.history_mib", self.store.history_mib, 128, 1..=65_536)?,
            history_warn_hours: bounded(
                "store.history_warn_hours",
                self.store.history_warn_hours,
                24,
                0..=8_760,
            )?,
            scrub_interval: match bounded("store.scrub_hours", self.store.scrub_hours, 24, 0..=8_760)? {
                0 => None,
                hours => Some(Duration::from_secs(hours * 3_600)),
            },
            azure: self.azure.resolve()?,
            backup: self.backup.unwrap_or_default().resolve()?,
        };
        config.validate()
    }
}

fn parse_listen(setting: &'static str, value: Option<&str>, port: u16) -> Result<SocketAddr, ConfigError> {
    match value {
        None => Ok(SocketAddr::from(([127, 0, 0, 1], port))),
        Some(text) => text.parse().map_err(|_| {
            invalid_value(setting, text, "expected IP:port, such as 127.0.0.1:7400 or [::1]:7400")
        }),
    }
}

fn parse_bootstrap(list: &str) -> Result<Vec<(String, String)>, ConfigError> {
    let node = |part: &str| match part.trim().split_once('=') {
        Some((name, addr)) => Ok((name.trim().to_owned(), addr.trim().to_owned())),
        None => Err(invalid_value("bootstrap", part, "expected NAME=PEER_ADDRESS, such as n1=10.0.0.4:7401")),
    };
    list.split(',').map(node).collect()
}

fn bounded(
    setting: &'static str,
    value: Option<u64>,
    default: u64,
    allowed: std::ops::RangeInclusive<u64>,
) -> Result<u64, ConfigError> {
    match value {
        None => Ok(default),
        Some(value) if allowed.contains(&value) => Ok(value),
        Some(value) => Err(invalid_value(
            setting,
            value,
            format!("{} to {} are allowed", allowed.start(), allowed.end()),
        )),
    }
}

fn mib(
    setting: &'static str,
    value: Option<u64>,
    default: u64,
    allowed: std::ops::RangeInclusive<u64>,
) -> Result<u64, ConfigError> {
    bounded(setting, value, default, allowed).map(|mib| mib * 1024 * 1024)
}

fn limit(setting: &'static str, value: Option<usize>, default: usize) -> Result<usize, ConfigError> {
    let value = value.map(|value| value as u64);
    let limit = bounded(setting, value, default as u64, 1..=1_000_000)?;
    Ok(usize::try_from(limit).unwrap_or(default))
}
