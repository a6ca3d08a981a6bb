//! The checks that each node runs with its own settings and credentials. No call here changes anything.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{
    AzureError, Client, CredentialLoader, CredentialRef, EndpointError, Endpoints, System, Transport,
    resources,
};
use berth_core::{HubName, Scope, Topology};
use berth_proto::convert::duration_message;
use berth_proto::internal::ProbeResult;
use berth_proto::kinds::CheckKind;
use berth_proto::v1::Check;

use super::check::Subject;
use super::explain::{Access, ServiceKind};
use crate::azure::rights::{DpsRights, HubRights, Probes, test_dps_rights, test_hub_rights};
use crate::node::config::{AzureConfig, LiveHubCredentials};

/// Longer than the timeouts for connecting and for tokens, so that the error names the cause.
const CALL_TIMEOUT: Duration = Duration::from_secs(11);

/// A probe could not be prepared. Azure's errors are results, and do not use this type.
pub type SetupError = Box<dyn std::error::Error + Send + Sync>;

pub struct Prober {
    pub config: AzureConfig,
    hubs: LiveHubCredentials,
    endpoints: Endpoints,
    /// Separate from the reconciler's loader, whose cache could hide a broken credential.
    credentials: CredentialLoader,
}

impl Prober {
    pub fn new(config: &AzureConfig, hubs: LiveHubCredentials) -> Result<Self, EndpointError> {
        let endpoints = config.endpoints()?;
        let credentials = CredentialLoader::new(config.cloud, endpoints.clone(), Arc::new(System::new()));
        Ok(Self { config: config.clone(), hubs, endpoints, credentials })
    }

    pub async fn probe_scope(&self, scope: &Scope) -> Result<ProbeResult, SetupError> {
        let subject = Subject::new("scope", &scope.name);
        let update = |flag| format!("`berth scope update {} {flag}`", scope.name);
        let Ok(host) = HostName::new(&scope.service_host) else {
            let fix = update("--service-host HOST");
            return Ok(single(subject.problem("WRONG_HOST", "the service host is not a host name", &fix)));
        };
        let Ok(reference) = CredentialRef::parse(&scope.credential_ref) else {
            let fix = update("--credential-ref file:PATH");
            return Ok(single(subject.problem(
                CheckKind::MissingCredential,
                "no valid credential reference is set",
                &fix,
            )));
        };
        if let Err(problem) = self.config.allowed_credentials.check_file(&reference).await {
            let fix =
                format!("change the file or the setting, or run {}", update("--credential-ref REFERENCE"));
            return Ok(single(subject.problem("CREDENTIAL_NOT_ALLOWED", problem, &fix)));
        }
        let service = ServiceKind::Dps { scope: scope.name.as_str() };
        let access = Access { subject, service, host: host.name(), credential: &reference };
        let credential = match self.credentials.dps(&reference, &host).await {
            Ok(credential) => credential,
            Err(error) => return Ok(single(access.unusable_credential(&error))),
        };
        let (client, transport) = new_client(self.endpoints.clone().requiring_dns())?;
        let DpsRights { probes, named_hubs, lacks_delete } =
            test_dps_rights(client, host.clone(), credential).await?;
        let mut result = finish(&access, probes, &transport);
        if lacks_delete {
            result.checks.push(access.cannot_delete_records());
        }
        for (hub, is_enabled) in named_hubs {
            result.enabled_hubs.extend(is_enabled.then(|| hub.clone()));
            result.enrollment_hubs.push(hub);
        }
        Ok(result)
    }

    pub async fn probe_hub(&self, name: &HubName) -> Result<ProbeResult, SetupError> {
        let subject = Subject::new("hub", name);
        let add_entry = format!("add `\"{name}\" = \"file:PATH\"` to [azure.hub_credentials]");
        let (entry, has_default) = {
            let table = &self.hubs.0.read().table;
            (self.credentials.hub_entry(table, &HostName::new(name.as_str())?), table.default.is_some())
        };
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) if has_default => {
                let message = "the default credential does not serve this host";
                return Ok(single(subject.problem("WRONG_HOST", message, &error.problem)));
            }
            Err(_) => {
                let fix = format!("{add_entry}, or a default credential as \"*\"");
                return Ok(single(subject.problem(
                    CheckKind::MissingCredential,
                    "no credential is configured",
                    &fix,
                )));
            }
        };
        let reference = &entry.reference;
        let access =
            Access { subject, service: ServiceKind::Hub, host: entry.host.as_str(), credential: reference };
        let credential = match self.credentials.load_hub(&entry).await {
            Ok(credential) => credential,
            Err(error) => return Ok(single(access.unusable_credential(&error))),
        };
        let (client, transport) = new_client(self.endpoints.clone().requiring_dns())?;
        let HubRights { probes, host, lacks_write } =
            test_hub_rights(client, entry.host.clone(), credential).await?;
        let access = Access { host: host.name(), ..access };
        let mut result = finish(&access, probes, &transport);
        if lacks_write {
            result.checks.push(access.cannot_revoke());
        }
        if entry.is_default && matches!(reference, CredentialRef::Stored(_)) {
            // The usual fix replaces the file, which the other hubs need.
            for check in result.checks.iter_mut().filter(|check| check.kind == CheckKind::WrongKey) {
                check.fix =
                    format!("give the hub the policy and key of the default credential, or {add_entry}");
            }
        }
        Ok(result)
    }

    /// Checks the Resource Manager credential and the hook secret, and finds settings that have no effect.
    pub async fn probe_settings(&self, topology: &Topology) -> Result<ProbeResult, SetupError> {
        let subject = Subject::new("setting", "azure.arm_credential");
        let mut result = match &self.config.arm_credential {
            None => single(not_set(&subject)),
            Some(credential) => {
                let ((service, transport), mut probes) =
                    (self.resource_manager(credential)?, Probes::default());
                probes.run("access to Resource Manager", service.subscriptions()).await;
                let host = self.config.cloud.arm_host();
                let access = Access { subject, service: ServiceKind::ResourceManager, host, credential };
                finish(&access, probes, &transport)
            }
        };
        result.checks.push(self.check_hook_secret().await);
        if !self.config.allowed_credentials.is_restricted() {
            result.checks.push(Subject::new("setting", "azure.allowed_credentials").warning(
                "UNRESTRICTED_CREDENTIALS",
                "a caller with the role `topology` can make the node use any of its connection strings or identities at a DPS host",
                "list the references or folders that scopes may use in azure.allowed_credentials, and restart the node",
            ));
        }
        if let Some(detail) = self.hubs.0.read().reload_error.clone() {
            let check = Subject::new("setting", "azure.hub_credentials").problem(
                "RELOAD_FAILED",
                "the configuration file has an unusable change, so the node keeps its last valid table",
                "correct the file, and test it with `berth server --check`",
            );
            result.checks.push(Check { detail, ..check });
        }
        result.checks.extend(self.unused_settings(topology));
        Ok(result)
    }

    pub fn resource_manager(
        &self,
        reference: &CredentialRef,
    ) -> Result<(resources::Service, Arc<Transport>), SetupError> {
        let (client, transport) = new_client(self.endpoints.clone())?;
        let host = HostName::new(self.config.cloud.arm_host())?;
        Ok((resources::Service::new(client, host, self.credentials.resource_manager(reference)), transport))
    }

    async fn check_hook_secret(&self) -> Check {
        let subject = Subject::new("setting", "azure.hook_secret");
        let Some(source) = &self.config.hook_secret else { return not_set(&subject) };
        match crate::node::hook_secrets::load_secrets(source).await {
            Ok(_) => subject.unverified(
                "HOOK",
                "the secret is readable, but only a registration shows that DPS reaches the hook",
                "register a test device whose enrollment uses the hook",
            ),
            Err(error) => {
                let fix = format!("put the `code` of the webhook URL in {source}");
                let check = subject.problem("UNUSABLE_CREDENTIAL", "cannot load the secret", &fix);
                Check { detail: error.to_string(), ..check }
            }
        }
    }

    fn unused_settings(&self, topology: &Topology) -> Vec<Check> {
        let is_unknown = |name: &&HubName| topology.resolve_hub(name).is_none();
        let listed: Vec<_> = self
            .hubs
            .0
            .read()
            .table
            .listed
            .keys()
            .filter_map(|host| HubName::parse(host.name()).ok())
            .collect();
        let credentials = listed.iter().filter(is_unknown).map(|name| {
            Subject::new("hub", name).warning(
                "UNUSED_CREDENTIAL",
                "azure.hub_credentials names a hub that is not in the topology",
                &format!("correct or remove the entry, or run `berth hub create {name} --stamp STAMP`"),
            )
        });
        let quotas = &self.config.quotas;
        let hubs = quotas.hub_factors.keys().filter(is_unknown).map(|name| Subject::new("hub", name));
        let scopes = quotas.operations.keys().chain(quotas.registrations.keys());
        let scopes = scopes.filter(|name| topology.scope_named(name).is_none());
        let quotas = hubs.chain(scopes.map(|name| Subject::new("scope", name))).map(|subject| {
            let message = "[azure] sets a quota for a name that is not in the topology";
            subject.warning("UNUSED_QUOTA", message, "correct or remove the entry")
        });
        credentials.chain(quotas).collect()
    }
}

/// Each probe gets its own connection pool, so it always tests a new connection and leaves none open.
fn new_client(endpoints: Endpoints) -> Result<(Client, Arc<Transport>), EndpointError> {
    let transport = Transport::new(endpoints)?;
    let client = Client::new(Arc::clone(&transport), Arc::new(System::new()));
    Ok((client.within(CALL_TIMEOUT).attempts(1), transport))
}

fn finish(access: &Access<'_>, probes: Probes, transport: &Transport) -> ProbeResult {
    ProbeResult {
        throttled: matches!(probes.failure, Some(AzureError::Throttled { .. })),
        retry_after: probes.failure.as_ref().and_then(AzureError::retry_after).map(duration_message),
        checks: access.explain(probes, transport.clock_offset_seconds()),
        ..ProbeResult::default()
    }
}

pub fn single(check: Check) -> ProbeResult {
    ProbeResult { checks: vec![check], ..ProbeResult::default() }
}

/// The leader drops this result if no node has the setting.
fn not_set(subject: &Subject) -> Check {
    let fix = "give every node the same [azure] settings and restart the changed nodes";
    subject.problem(CheckKind::MissingCredential, "only other nodes have this setting", fix)
}
