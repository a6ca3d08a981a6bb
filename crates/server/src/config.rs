//! Node configuration, read and validated at startup. Only the hub credentials are reloaded.
//!
//! Precedence, highest first: flags, `BERTH_*` environment variables, the file, defaults.

mod azure;
mod backup;
mod security;
mod settings;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use berth_consensus::raft::StartMode;
pub use berth_edge::listener::Limits;
pub use berth_reconcile::AzureConfig;

pub use azure::AzureSettings;
pub(crate) use azure::hub_credentials_in;
pub use backup::{BackupConfig, BackupSettings};
pub use security::SecurityConfig;
pub use settings::{CheckpointSettings, LimitSettings, RaftSettings, Settings, StoreSettings, from_file};

const NODE_NAME_BYTES_MAX: usize = 63;
const BOOTSTRAP_NODES_MAX: usize = 9;
const JOIN_ADDRS_MAX: usize = berth_consensus::raft::membership::NODES_MAX;

/// Validated node configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The file from which the node reloads its hub credentials.
    pub file: Option<PathBuf>,
    pub data_dir: PathBuf,
    /// Name of the node, unique in its cluster.
    pub node_name: String,
    /// Listen address for clients. Port 0 selects a free port.
    pub listen: SocketAddr,
    pub peer_listen: SocketAddr,
    /// Listen address for metrics, probes and the allocation hook.
    pub http_listen: SocketAddr,
    /// Moves the allocation hook to its own listener.
    pub hook_listen: Option<SocketAddr>,
    /// Address advertised to clients. Defaults to the listen address.
    pub advertise: Option<String>,
    /// Address advertised to peers. Defaults to the peer listen address.
    pub peer_advertise: Option<String>,
    /// Used only if the data directory does not belong to a cluster yet.
    pub start: StartMode,
    /// Whether a follower forwards leader-only calls instead of refusing them.
    pub forward_to_leader: bool,
    /// Allows plain connections on any address, and gives callers without credentials full access.
    pub insecure: bool,
    pub security: SecurityConfig,
    pub raft: RaftTimers,
    pub checkpoint: CheckpointConfig,
    pub limits: Limits,
    /// Size of a reserve file that the node deletes when the disk is nearly full. 0 disables it.
    pub ballast_bytes: u64,
    /// Interval between integrity checks of memory and disk. `None` disables them.
    pub scrub_interval: Option<Duration>,
    /// Size above which the leader deletes the oldest changes.
    pub history_bytes: u64,
    /// A full history that covers less than this is a condition.
    pub history_warn_hours: u64,
    pub azure: AzureConfig,
    /// `None` disables scheduled backups.
    pub backup: Option<BackupConfig>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTimers {
    pub heartbeat: Duration,
    /// Shortest election timeout.
    pub election_min: Duration,
    /// Longest election timeout, and the leader lease that followers honour.
    pub election_max: Duration,
    /// True if no election timer is set. Election timeouts then adapt to the measured round trip.
    pub adaptive: bool,
}

/// A checkpoint is due when either `log_bytes` or `interval` is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointConfig {
    /// Log growth since the last checkpoint. `None` scales with the data.
    pub log_bytes: Option<u64>,
    /// Time since the last checkpoint. Applies only if the state has changed.
    pub interval: Duration,
    /// Write rate limit. `None` is unlimited.
    pub bytes_per_second: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration file `{path}`: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    /// The file has invalid TOML, an unknown setting or a value of the wrong type.
    #[error("invalid configuration file `{path}`: {problem}")]
    Parse { path: PathBuf, problem: String },
    #[error("setting `{setting}` is `{value}`: {problem}")]
    Value {
        /// The setting's key in the file.
        setting: &'static str,
        value: String,
        problem: String,
    },
}

impl Default for RaftTimers {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(40),
            election_min: Duration::from_millis(100),
            election_max: Duration::from_millis(200),
            adaptive: true,
        }
    }
}

impl Config {
    /// Applies the defaults and validates the result.
    pub fn from_settings(settings: Settings) -> Result<Self, ConfigError> {
        settings.resolve()
    }

    /// Returns the address to advertise to clients.
    pub fn client_addr(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }

    /// Returns the address to advertise to peers.
    pub fn peer_addr(&self, bound: SocketAddr) -> String {
        self.peer_advertise.clone().unwrap_or_else(|| bound.to_string())
    }

    fn validate(self) -> Result<Self, ConfigError> {
        check_name("node_name", &self.node_name)?;
        self.check_security()?;
        for (setting, addr, advertised) in [
            ("listen", self.listen, &self.advertise),
            ("peer_listen", self.peer_listen, &self.peer_advertise),
        ] {
            if addr.ip().is_unspecified() && advertised.is_none() {
                let problem = "a wildcard address cannot be advertised; set `advertise` and `peer_advertise`";
                return Err(invalid_value(setting, addr, problem));
            }
        }
        for (setting, addr) in [("advertise", &self.advertise), ("peer_advertise", &self.peer_advertise)] {
            if let Some(addr) = addr {
                check_addr(setting, addr)?;
            }
        }
        self.check_start()?;
        let timers = self.raft;
        if timers.heartbeat.is_zero() || timers.heartbeat * 2 > timers.election_min {
            let problem = "must be above 0 and at most half of raft.election_min_ms";
            return Err(invalid_value("raft.heartbeat_ms", timers.heartbeat.as_millis(), problem));
        }
        if timers.election_min >= timers.election_max || timers.election_max > Duration::from_secs(60) {
            let problem = "must be above raft.election_min_ms and at most 60000";
            return Err(invalid_value("raft.election_max_ms", timers.election_max.as_millis(), problem));
        }
        Ok(self)
    }

    fn check_start(&self) -> Result<(), ConfigError> {
        match &self.start {
            StartMode::Single => Ok(()),
            StartMode::Join(addrs) => {
                if addrs.len() > JOIN_ADDRS_MAX {
                    return Err(invalid_value(
                        "join",
                        addrs.len(),
                        format!("at most {JOIN_ADDRS_MAX} addresses are allowed"),
                    ));
                }
                addrs.iter().try_for_each(|addr| check_addr("join", addr))
            }
            StartMode::Bootstrap(nodes) | StartMode::Rejoin(nodes) => {
                if nodes.is_empty() || nodes.len() > BOOTSTRAP_NODES_MAX {
                    let problem = format!("1 to {BOOTSTRAP_NODES_MAX} nodes are allowed");
                    return Err(invalid_value("bootstrap", nodes.len(), problem));
                }
                for (index, (name, addr)) in nodes.iter().enumerate() {
                    check_name("bootstrap", name)?;
                    check_addr("bootstrap", addr)?;
                    if nodes.iter().take(index).any(|(other, _)| other == name) {
                        return Err(invalid_value("bootstrap", name, "the node is listed twice"));
                    }
                }
                if !nodes.iter().any(|(name, _)| *name == self.node_name) {
                    let names = nodes.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
                    let problem =
                        format!("not in the bootstrap list ({names}); set --node-name to one of these names");
                    return Err(invalid_value("node_name", &self.node_name, problem));
                }
                Ok(())
            }
        }
    }
}

pub(crate) fn invalid_value(
    setting: &'static str,
    value: impl ToString,
    problem: impl Into<String>,
) -> ConfigError {
    ConfigError::Value { setting, value: value.to_string(), problem: problem.into() }
}

fn check_name(setting: &'static str, name: &str) -> Result<(), ConfigError> {
    let is_valid = |b: u8| b.is_ascii_alphanumeric() || b"-._".contains(&b);
    if name.is_empty() || name.len() > NODE_NAME_BYTES_MAX || !name.bytes().all(is_valid) {
        return Err(invalid_value(setting, name, "expected a node name of 1 to 63 letters, digits or - . _"));
    }
    Ok(())
}

fn check_addr(setting: &'static str, addr: &str) -> Result<(), ConfigError> {
    let port = addr
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty())
        .and_then(|(_, port)| port.parse::<u16>().ok());
    match port {
        Some(port) if port > 0 => Ok(()),
        _ => Err(invalid_value(setting, addr, "expected host:port, such as 10.0.0.4:7401")),
    }
}

#[cfg(test)]
mod tests;
