//! Clients for the configured hubs, and the mapping of hub errors to responses.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{
    AzureError, Client, Credential, CredentialLoader, Endpoints, HOSTS_MAX, HubCredentials, HubEntry,
    LoadedHubCredentials, Relay, RelayError, RelayedBody, System, Transport, hub,
};
use berth_client::{HubFailure, HubFailureKind};
use berth_edge::reload::follow_hub_credentials;
use http::header::RETRY_AFTER;
use http::{Response, StatusCode};
use parking_lot::RwLock;

use crate::body::Payload;
use crate::config::{AzureConfig, GatewayLimits, hub_credentials_in};
use crate::diagnosis::FailureKind;
use crate::error::{GatewayError, HubErrorCode, SHED_RETRY_AFTER};
use crate::fault::Fault;
use crate::headers;
use crate::hub_connection::HubConnection;
use crate::permits::{HubPermit, HubShares, PermitPools};
use crate::route::Operation;
use crate::start_error::StartError;

/// `Retry-After` when a hub could not be checked for an existing identity.
const CHECK_RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct HubClients {
    loader: CredentialLoader,
    for_methods: Client,
    for_others: Client,
    pub(crate) pools: PermitPools,
    table: RwLock<HubTable>,
}

#[derive(Debug, Default)]
struct HubTable {
    credentials: HubCredentials,
    /// Every listed hub, and the hubs that have used the default credential, by the host of their entry.
    clients: BTreeMap<HostName, Arc<HubClient>>,
}

impl HubTable {
    fn has_several_hubs(&self) -> bool {
        self.credentials.listed.len() > 1 || self.credentials.default.is_some()
    }
}

/// Two connection pools for one hub. Direct methods can hold connections for minutes and must not block other
/// calls.
#[derive(Debug)]
struct HubClient {
    entry: HubEntry,
    credential: Arc<Credential>,
    methods: hub::Service,
    others: hub::Service,
    amqp: Arc<HubConnection>,
    permits: HubShares,
}

/// A failed call to a hub.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HubError {
    /// The hub returned an error, or the request could not be completed.
    #[error("{}", .0.error)]
    Hub(Box<RelayError>),
    /// A 401 for a module, which means that the hub does not have the module's device.
    #[error("{}", .0.error)]
    ModuleDeviceNotFound(Box<RelayError>),
    /// The identity to create already exists.
    #[error("a device with ID `{device}` is already registered at {hub}")]
    AlreadyExists { device: String, hub: String },
    /// The gateway refused the call, or undid a create.
    #[error(transparent)]
    Refused(#[from] GatewayError),
    /// A hub could not be checked for an existing identity.
    #[error("cannot check whether {hub} has the device, so the call did not run: {failure}")]
    CheckFailed { hub: String, failure: Box<HubError> },
    #[error("too many calls in progress for {0}; retry later")]
    Overloaded(String),
    #[error(
        "the gateway has no credential for {0}, where the device is or may be; add it to azure.hub_credentials"
    )]
    NoCredential(String),
}

impl HubClients {
    /// Loads every credential, so that an invalid reference fails at startup.
    pub(crate) async fn new(config: &AzureConfig, limits: &GatewayLimits) -> Result<Self, StartError> {
        let (authority, all_at) = (config.authority_file.as_deref(), config.all_at.as_ref());
        let endpoints = Endpoints::configured(authority, all_at, &config.addresses, config.plain_http)?;
        let client = |endpoints| {
            let transport = Transport::with_connections(endpoints, limits.connections_per_hub)?;
            Ok::<_, StartError>(Client::new(transport, Arc::new(System::new())))
        };
        let loader = CredentialLoader::new(config.cloud, endpoints.clone(), Arc::new(System::new()));
        let (for_methods, for_others) = (client(endpoints.clone())?, client(endpoints)?);
        let loaded = loader.load_hubs(config.hub_credentials.clone(), &HubCredentials::default()).await?;
        let pools = PermitPools::new(limits);
        let hubs = Self { loader, for_methods, for_others, pools, table: RwLock::default() };
        hubs.replace(loaded);
        Ok(hubs)
    }

    /// Applies changes to the hub credentials in the configuration file.
    pub(crate) async fn follow(&self, file: &Path) -> ! {
        let current = self.table.read().credentials.clone();
        let apply = |result: Result<_, String>| result.map_or((), |loaded| self.replace(loaded));
        follow_hub_credentials(file, hub_credentials_in, current, &self.loader, &apply).await
    }

    /// Hubs whose entry is unchanged keep their permits and their AMQP connection.
    fn replace(&self, loaded: LoadedHubCredentials) {
        let mut table = self.table.write();
        let had_several_hubs = table.has_several_hubs();
        let HubTable { credentials, clients } = &mut *table;
        *credentials = loaded.table;
        clients.retain(|host, client| self.loader.hub_entry(credentials, host).as_ref() == Ok(&client.entry));
        let mut changed = loaded.changed;
        if table.has_several_hubs() != had_several_hubs {
            let resized = table.clients.values();
            changed.extend(resized.map(|client| (client.entry.clone(), Arc::clone(&client.credential))));
        }
        for (entry, credential) in changed {
            self.insert(&mut table, entry, credential);
        }
    }

    fn insert(&self, table: &mut HubTable, entry: HubEntry, credential: Arc<Credential>) -> Arc<HubClient> {
        let service =
            |client: &Client| hub::Service::new(client.clone(), entry.host.clone(), Arc::clone(&credential));
        let (methods, others) = (service(&self.for_methods), service(&self.for_others));
        let permits = self.pools.for_hub(table.has_several_hubs());
        let amqp = HubConnection::new(others.clone());
        let client = Arc::new(HubClient { entry, credential, methods, others, amqp, permits });
        table.clients.insert(client.entry.host.clone(), Arc::clone(&client));
        client
    }

    /// Sends a call to a hub without retries.
    pub(crate) async fn send(
        &self,
        operation: Operation,
        hub: &str,
        call: &Relay,
        timeout: Duration,
    ) -> Result<Response<RelayedBody>, HubError> {
        let client = self.client(hub)?;
        let service = if operation == Operation::InvokeMethod { &client.methods } else { &client.others };
        service.relay(call, timeout).await.map_err(HubError::Hub)
    }

    pub(crate) fn connection(&self, hub: &str) -> Result<Arc<HubConnection>, HubError> {
        Ok(Arc::clone(&self.client(hub)?.amqp))
    }

    /// Returns true if a credential is configured for `hub`.
    pub(crate) fn has_credential(&self, hub: &str) -> bool {
        self.client(hub).is_ok()
    }

    pub(crate) fn acquire_permit(&self, operation: Operation, hub: &str) -> Result<HubPermit, HubError> {
        let permit = self.client(hub)?.permits.try_acquire(operation, hub);
        permit.ok_or_else(|| HubError::Overloaded(hub.to_owned()))
    }

    pub(crate) fn has_several_hubs(&self) -> bool {
        self.table.read().has_several_hubs()
    }

    pub(crate) fn has_default(&self) -> bool {
        self.table.read().credentials.default.is_some()
    }

    /// Returns true if the settings list `hub`, or if the gateway has already called it.
    pub(crate) fn is_known(&self, hub: &str) -> bool {
        HostName::new(hub)
            .is_ok_and(|hub| self.table.read().clients.keys().any(|key| key.same_resource(&hub)))
    }

    /// `hub` must come from the directory or the settings, because the default credential serves any hub in Azure.
    fn client(&self, hub: &str) -> Result<Arc<HubClient>, HubError> {
        let no_credential = || HubError::NoCredential(hub.to_owned());
        let host = HostName::new(hub).map_err(|_| no_credential())?;
        if let Some(client) = self.table.read().clients.get(&host) {
            return Ok(Arc::clone(client));
        }
        let mut table = self.table.write();
        let entry = self.loader.hub_entry(&table.credentials, &host).map_err(|_| no_credential())?;
        if let Some(client) = table.clients.get(&entry.host) {
            return Ok(Arc::clone(client));
        }
        if table.clients.len() >= table.credentials.listed.len() + HOSTS_MAX {
            table.clients.retain(|_, client| !client.entry.is_default);
        }
        let credential = self.loader.default_hub(&entry);
        Ok(self.insert(&mut table, entry, credential))
    }
}

impl HubError {
    pub(crate) fn is_unauthorized(&self) -> bool {
        matches!(self, Self::Hub(failure) if matches!(failure.error, AzureError::Unauthorized { .. }))
    }

    /// Returns the kind of the failure in the log.
    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            Self::CheckFailed { failure, .. } => failure.kind(),
            _ => Fault::of_hub(self, None).map_or(FailureKind::Other, FailureKind::Fault),
        }
    }

    /// Reinterprets a 401 for a module. IoT Hub returns it when the module's device does not exist.
    pub(crate) fn into_device_not_found(self) -> Self {
        match self {
            Self::Hub(failure) => Self::ModuleDeviceNotFound(failure),
            other => other,
        }
    }

    /// Returns the value of the `outcome` metric label.
    pub(crate) fn outcome(&self) -> &'static str {
        outcome_label(self.seen())
    }

    /// Passes on the hub's error response if it concerns the caller's request. Otherwise returns a gateway
    /// error.
    pub(crate) fn into_response(self, hub: &str) -> Result<Response<Payload>, GatewayError> {
        match self {
            Self::Refused(error) => Err(error.at_hub(hub)),
            Self::CheckFailed { hub, failure } if failure.seen() == HubFailureKind::Final => {
                failure.into_response(&hub)
            }
            other => {
                let kind = other.kind();
                let cause = other.to_string();
                other.relay_or_describe(hub).map_err(|error| error.at_hub(hub).caused_by(kind, &cause))
            }
        }
    }

    fn relay_or_describe(self, hub: &str) -> Result<Response<Payload>, GatewayError> {
        let (failure, is_module_identity) = match self {
            Self::Hub(failure) => (failure, false),
            Self::ModuleDeviceNotFound(failure) => (failure, true),
            Self::Refused(error) => return Err(error),
            other @ Self::AlreadyExists { .. } => {
                return Err(GatewayError::new(HubErrorCode::DeviceAlreadyExists, other.to_string()));
            }
            other @ Self::CheckFailed { .. } => {
                return Err(GatewayError::new(HubErrorCode::ServiceUnavailable, other.to_string())
                    .with_retry_after(CHECK_RETRY_AFTER));
            }
            other @ Self::Overloaded(_) => {
                return Err(GatewayError::new(HubErrorCode::ThrottlingException, other.to_string())
                    .with_retry_after(SHED_RETRY_AFTER));
            }
            other @ Self::NoCredential(_) => {
                return Err(GatewayError::new(HubErrorCode::ServerError, other.to_string()));
            }
        };
        let RelayError { error, response, .. } = *failure;
        match response {
            // The hub's status would make the caller suspect its credential, or forget the device.
            Some(_) if error.is_hub_away() => {
                let message = format!(
                    "{hub} is failing over, is suspended or was deleted; retry, and check the hub in Azure"
                );
                Err(GatewayError::new(HubErrorCode::ServiceUnavailable, message)
                    .with_retry_after(CHECK_RETRY_AFTER))
            }
            // The hub rejected the gateway's credential. A 401 would make the caller suspect its own.
            Some(response) if response.status() == StatusCode::UNAUTHORIZED && !is_module_identity => {
                let message = format!("{hub} refuses the gateway's credential; see the gateway's log");
                Err(GatewayError::new(HubErrorCode::ServerError, message))
            }
            // An intermediary responded. Its 404 must not be mistaken for a missing device.
            Some(_) if error.is_invalid_response() => {
                let message = format!("the response did not come from {hub}; the call may have run");
                Err(GatewayError::new(HubErrorCode::GatewayTimeout, message))
            }
            Some(response) => {
                let (mut head, body) = response.into_parts();
                head.headers = headers::for_caller(&head.headers);
                // A hub may give the delay only in the body, but SDKs read the header.
                if let (429, Some(wait)) = (head.status.as_u16(), error.retry_after()) {
                    head.headers.entry(RETRY_AFTER).or_insert_with(|| wait.as_secs().max(1).into());
                }
                Ok(Response::from_parts(head, Payload::buffered(body)))
            }
            None => Err(match error {
                AzureError::Connect { .. } | AzureError::Deadline { in_flight: false, .. } => {
                    unreached_error(hub)
                }
                AzureError::Invalid { problem, .. } => {
                    GatewayError::new(HubErrorCode::ArgumentInvalid, problem)
                }
                AzureError::Credential { .. } => {
                    let message =
                        format!("the gateway's credential for {hub} cannot be used; see the gateway's log");
                    GatewayError::new(HubErrorCode::ServerError, message)
                }
                AzureError::TooLong { .. } => GatewayError::new(
                    HubErrorCode::ServerError,
                    format!("the response from {hub} is too large; request less data"),
                ),
                _ => GatewayError::new(
                    HubErrorCode::GatewayTimeout,
                    format!("{hub} did not respond; the call may have run"),
                ),
            }),
        }
    }
}

pub(crate) fn unreached_error(hub: &str) -> GatewayError {
    let message = format!("{hub} cannot be reached now; the call did not run");
    GatewayError::new(HubErrorCode::ServiceUnavailable, message)
}

pub(crate) fn outcome_label(kind: HubFailureKind) -> &'static str {
    match kind {
        HubFailureKind::NotFound => "not_found",
        HubFailureKind::Offline => "offline",
        HubFailureKind::Throttled { .. } => "throttled",
        HubFailureKind::Unreached => "unreached",
        HubFailureKind::Unknown => "unknown",
        HubFailureKind::Final => "refused",
    }
}

impl HubFailure for HubError {
    fn seen(&self) -> HubFailureKind {
        let failure = match self {
            Self::Hub(failure) => failure,
            Self::ModuleDeviceNotFound(_) => return HubFailureKind::NotFound,
            // Do not retry these. Repeating an identity search would spend every other hub's quota.
            Self::AlreadyExists { .. }
            | Self::Refused(_)
            | Self::NoCredential(_)
            | Self::CheckFailed { .. }
            | Self::Overloaded(_) => {
                return HubFailureKind::Final;
            }
        };
        match &failure.error {
            AzureError::Deadline { in_flight: false, .. } => HubFailureKind::Unreached,
            error if error.is_invalid_response() => HubFailureKind::Unknown,
            error => error.seen(),
        }
    }
}
