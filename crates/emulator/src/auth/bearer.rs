//! Microsoft Entra access tokens: configured ones and those that the token endpoints issue.

use std::collections::VecDeque;

use parking_lot::Mutex;
use serde::Deserialize;

use super::Secret;
use crate::clock::Time;
use crate::config::{BearerConfig, Config};

/// Token audience of IoT Hub.
pub(crate) const HUB_AUDIENCE: &str = "https://iothubs.azure.net";
/// Maximum number of issued tokens. The oldest is revoked first.
const ISSUED_MAX: usize = 1_024;

/// Returns the token audience of the DPS service API at `host`. Only Azure Government has its own.
pub(crate) fn dps_audience(host: &str) -> &'static str {
    match host.ends_with(".azure-devices-provisioning.us") {
        true => "https://azure-devices-provisioning.us",
        false => "https://azure-devices-provisioning.net",
    }
}

/// Settings of the managed identity and workload identity token endpoints.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EntraConfig {
    /// Expected value of `IDENTITY_HEADER`. Without it, managed identity requests are rejected.
    pub identity_header: Option<Secret>,
    /// The `IDENTITY_HEADER` of an identity that has only reader roles.
    pub reader_header: Option<Secret>,
    /// Expected content of `AZURE_FEDERATED_TOKEN_FILE`. Without it, workload identity requests are rejected.
    pub federated_token: Option<Secret>,
    /// Client IDs of the user-assigned and workload identities.
    pub client_ids: Vec<String>,
    /// Token lifetime in seconds. Default 3,600.
    pub token_lifetime_s: u32,
}

impl Default for EntraConfig {
    fn default() -> Self {
        Self {
            identity_header: None,
            reader_header: None,
            federated_token: None,
            client_ids: Vec::new(),
            token_lifetime_s: 3_600,
        }
    }
}

/// The tokens that the services accept.
pub(crate) struct Bearers {
    pub(crate) entra: EntraConfig,
    configured: Vec<BearerConfig>,
    issued: Mutex<VecDeque<BearerConfig>>,
}

impl Bearers {
    pub(crate) fn new(config: &Config) -> Self {
        Self { entra: config.entra.clone(), configured: config.bearers.clone(), issued: Mutex::default() }
    }

    pub(crate) fn add(&self, bearer: BearerConfig) {
        let mut issued = self.issued.lock();
        issued.push_front(bearer);
        issued.truncate(ISSUED_MAX);
    }

    /// Returns the token's `read_only` flag, or `None` if it is unknown, expired or for another audience.
    pub(crate) fn read_only(&self, header: &str, audience: &str, now: Time) -> Option<bool> {
        let token = header.strip_prefix("Bearer ")?.trim();
        let issued = self.issued.lock();
        let bearer = self.configured.iter().chain(issued.iter()).find(|bearer| bearer.token.is(token))?;
        let is_valid = bearer.audience.as_ref().is_none_or(|own| own.trim_end_matches('/') == audience)
            && bearer.expires_at.is_none_or(|expiry| now.unix_seconds() < expiry);
        is_valid.then_some(bearer.read_only)
    }
}
