//! Loads the files that a node's settings name. Startup and `--check` share this step.

use std::sync::Arc;

use berth_azure::{CredentialLoader, LoadedHubCredentials, System};
use berth_edge::access::Authenticator;
use berth_edge::audit::AuditLog;
use berth_edge::reload;
use berth_edge::tasks::{Task, Tasks};
use berth_migrate::ArmClient;
use berth_reconcile::{AzureApi, HttpAzureApi, LiveHubCredentials};

use super::tls::NodeTls;
use super::{Dependencies, StartError};
use crate::config::{Config, hub_credentials_in};
use crate::metrics::Metrics;

pub(super) struct Loaded {
    pub(super) tls: NodeTls,
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) azure_api: Arc<dyn AzureApi>,
    pub(super) hub_credentials: LiveHubCredentials,
    pub(super) arm: Option<ArmClient>,
}

impl Loaded {
    /// Writes nothing, binds no port and sends no request. Blocking.
    pub(super) fn new(
        config: &Config,
        deps: &Dependencies,
        metrics: &Metrics,
        audit: &AuditLog,
        tasks: &mut Tasks,
    ) -> Result<Self, StartError> {
        let tls = NodeTls::start(config, audit, tasks)?;
        let authenticator = Authenticator::new(config.security.access.as_deref())?;
        let hub_credentials = LiveHubCredentials::new(config.azure.hub_credentials.clone());
        let azure_api: Arc<dyn AzureApi> = match &deps.azure_api {
            Some(azure_api) => Arc::clone(azure_api),
            None => Arc::new(HttpAzureApi::new(&config.azure)?.with_hub_credentials(hub_credentials.clone())),
        };
        let arm = ArmClient::new(&config.azure, Arc::clone(&deps.clock), Arc::clone(&metrics.reconcile))?;
        Ok(Self { tls, authenticator, azure_api, hub_credentials, arm })
    }
}

pub(super) fn credential_loader(config: &Config) -> Result<CredentialLoader, StartError> {
    Ok(CredentialLoader::new(config.azure.cloud, config.azure.endpoints()?, Arc::new(System::new())))
}

/// Returns the task that keeps `live` equal to the table in the configuration file.
pub(super) fn follow_hub_credentials(config: &Config, live: LiveHubCredentials) -> Result<Task, StartError> {
    let loader = Arc::new(credential_loader(config)?);
    let shared = (config.file.clone(), config.azure.hub_credentials.clone(), loader, live);
    Ok(Task::restartable(shared, async |(file, table, loader, live)| {
        let Some(file) = file else { return };
        let apply =
            |result: Result<LoadedHubCredentials, String>| live.update(result.map(|loaded| loaded.table));
        reload::follow_hub_credentials(&file, hub_credentials_in, table, &loader, &apply).await;
    }))
}
