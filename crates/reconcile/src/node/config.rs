//! The options of a node's Azure clients.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{Cloud, CredentialRef, EndpointError, Endpoints, HubCredentials, KeySource};
use berth_core::limits::QuotaConfig;
use parking_lot::RwLock;

use crate::node::scope_access::AllowedCredentials;

/// How a node reaches Azure, and how much it may ask of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AzureConfig {
    pub cloud: Cloud,
    /// A PEM file with certificate authorities that are trusted besides the public ones.
    pub authority_file: Option<PathBuf>,
    /// The address to dial for every host that has no entry in `addresses`.
    pub all_at: Option<HostName>,
    /// Per-host address overrides.
    pub addresses: BTreeMap<HostName, HostName>,
    /// Use plain HTTP for the hosts in `addresses`.
    pub plain_http: bool,
    /// The table at startup.
    pub hub_credentials: HubCredentials,
    /// The credentials that scopes may use.
    pub allowed_credentials: AllowedCredentials,
    /// Interval between the starts of automatic sweeps. `None` disables them.
    pub sweep_every: Option<Duration>,
    /// Extra wait after a Traffic Manager profile's TTL, for a change to reach Azure's name servers.
    pub traffic_margin: Duration,
    /// Quotas that differ from Azure's documented values.
    pub quotas: QuotaConfig,
    /// Source of the allocation hook's secrets. `None` disables the hook.
    pub hook_secret: Option<KeySource>,
    /// The Resource Manager credential. Traffic Manager steps require it.
    pub arm_credential: Option<CredentialRef>,
}

/// The hub credentials in use. Clones share the state, which follows the configuration file.
#[derive(Debug, Clone)]
pub struct LiveHubCredentials(pub(crate) Arc<RwLock<HubCredentialState>>);

#[derive(Debug)]
pub(crate) struct HubCredentialState {
    pub(crate) table: HubCredentials,
    /// Set while the table in the file is unusable.
    pub(crate) reload_error: Option<String>,
}

impl LiveHubCredentials {
    pub fn new(table: HubCredentials) -> Self {
        Self(Arc::new(RwLock::new(HubCredentialState { table, reload_error: None })))
    }

    /// Records the result of a reload. An error keeps the table.
    pub fn update(&self, result: Result<HubCredentials, String>) {
        let mut state = self.0.write();
        state.reload_error = result.map(|table| state.table = table).err();
    }
}

impl AzureConfig {
    /// Builds the endpoint table. Fails if `authority_file` is unreadable or invalid.
    pub fn endpoints(&self) -> Result<Endpoints, EndpointError> {
        let (authority, all_at) = (self.authority_file.as_deref(), self.all_at.as_ref());
        Endpoints::configured(authority, all_at, &self.addresses, self.plain_http)
    }
}
