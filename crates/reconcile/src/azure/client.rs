//! Implements [`AzureApi`] with Azure's REST APIs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_azure::dps::{
    self, AllocationPolicy, EnrollmentGroup, IndividualEnrollment, ProvisioningStatus, RegistrationState,
    RegistrationStatus, ReprovisionPolicy,
};
use berth_azure::hub::{self, DeviceStatus, MethodCall, TwinChange};
use berth_azure::{
    AzureError, Client, ClientClock, Continuation, CredentialLoader, CredentialRef, EndpointError, HubEntry,
    IfMatch, Missing, Page, Query, System, Transport, id,
};
use berth_core::member_check::EnrollmentPolicy;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::secret::looks_secret;
use berth_core::{DeviceId, HubName, RegistrationId, Scope, ScopeNo};
use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use serde_json::Value;

use super::api::{
    AzureApi, AzureApiFuture, EnrollmentRecord, MayWrite, RegistrationRecord, SkippedWrites, WriteMethod,
    recorded_hub,
};
use super::enrollment_writer::{EnrollmentWriter, listed_hubs, parse_hubs};
use super::errors::{AzureApiError, classify_error, classify_hub_error};
use super::listing::{Cursor, EnrollmentRow, GroupRow, IdentityRow, Listing, PAGE_ROWS, RegistrationRow};
use super::twins::TwinValues;
use crate::node::config::{AzureConfig, LiveHubCredentials};
use crate::node::scope_access::AllowedCredentials;

/// Selects few columns, to keep pages small.
const IDENTITIES_QUERY: &str = "SELECT deviceId, status, statusReason FROM devices";
/// A hub delays reads for several seconds before it rejects them (IoT Hub, quotas and throttling).
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The shortest response timeout that a hub allows (IoT Hub REST API, direct methods).
const NUDGE_TIMEOUT_SECONDS: u32 = 5;
/// A hub's codes for a method that it has delivered, and whose answer has not come (IoT Hub, error codes).
const DEVICE_TIMED_OUT: u32 = 504_101;
const DEVICE_DISCONNECTED: u32 = 404_104;
/// Maximum length of an unknown status in an error message. Known statuses have up to ten characters.
const STATUS_CHARS_MAX: usize = 20;

/// A client for the DPS instances and hubs of the topology.
pub struct HttpAzureApi {
    client: Client,
    hub_credentials: LiveHubCredentials,
    allowed_credentials: AllowedCredentials,
    credentials: CredentialLoader,
    /// Created on first use.
    services: Mutex<ServiceCache>,
    writer: EnrollmentWriter,
}

#[derive(Default)]
struct ServiceCache {
    scopes: BTreeMap<ScopeNo, (Scope, dps::Service)>,
    hubs: BTreeMap<HubName, (HubEntry, hub::Service)>,
}

impl HttpAzureApi {
    /// Creates a client without calling Azure or reading credentials. Fails on an invalid address or
    /// certificate file.
    pub fn new(config: &AzureConfig) -> Result<Self, EndpointError> {
        Self::with_runtime(config, Arc::new(System::new()))
    }

    /// Like [`HttpAzureApi::new`], with an injected clock and random source.
    pub fn with_runtime(config: &AzureConfig, runtime: Arc<dyn ClientClock>) -> Result<Self, EndpointError> {
        let endpoints = config.endpoints()?;
        let transport = Transport::new(endpoints.clone())?;
        let credentials = CredentialLoader::new(config.cloud, endpoints, Arc::clone(&runtime));
        let writer = EnrollmentWriter::new(Arc::clone(&runtime));
        // No retries: the caller has charged the budget for one request.
        let client = Client::new(transport, runtime).within(CALL_TIMEOUT).attempts(1);
        Ok(Self {
            client,
            hub_credentials: LiveHubCredentials::new(config.hub_credentials.clone()),
            allowed_credentials: config.allowed_credentials.clone(),
            credentials,
            services: Mutex::default(),
            writer,
        })
    }

    /// Uses `live` instead of the table of the configuration.
    #[must_use]
    pub fn with_hub_credentials(self, live: LiveHubCredentials) -> Self {
        Self { hub_credentials: live, ..self }
    }

    async fn dps(&self, scope: &Scope) -> Result<dps::Service, AzureApiError> {
        let no_access = |problem: &str| AzureApiError::NoAccess(format!("scope `{}`: {problem}", scope.name));
        let reference = CredentialRef::parse(&scope.credential_ref).map_err(|problem| no_access(&problem))?;
        // A cached credential reads its file again, so it needs the check too.
        self.allowed_credentials.check_file(&reference).await.map_err(no_access)?;
        if let Some((cached, service)) = self.services.lock().scopes.get(&scope.no)
            && (&cached.service_host, &cached.credential_ref) == (&scope.service_host, &scope.credential_ref)
        {
            return Ok(service.clone());
        }
        if looks_secret(&scope.service_host) {
            return Err(no_access("its service host looks like a secret; run `berth doctor`"));
        }
        let host = id::HostName::new(&scope.service_host).map_err(|error| no_access(&error.to_string()))?;
        let credential = self.credentials.dps(&reference, &host).await.map_err(|error| {
            let error = berth_azure::CredentialError::from(error);
            no_access(&if looks_secret(&scope.credential_ref) { error.problem } else { error.to_string() })
        })?;
        let service = dps::Service::new(self.client.clone(), host, credential);
        self.services.lock().scopes.insert(scope.no, (scope.clone(), service.clone()));
        Ok(service)
    }

    async fn hub(&self, name: &HubName) -> Result<hub::Service, AzureApiError> {
        let no_access = |problem: String| AzureApiError::NoAccess(format!("hub `{name}`: {problem}"));
        let host = id::HostName::new(name.as_str()).map_err(|error| no_access(error.to_string()))?;
        let entry = self.credentials.hub_entry(&self.hub_credentials.0.read().table, &host);
        let entry = entry.map_err(|error| no_access(error.problem))?;
        if let Some((_, service)) = self.services.lock().hubs.get(name).filter(|(cached, _)| *cached == entry)
        {
            return Ok(service.clone());
        }
        let credential =
            self.credentials.load_hub(&entry).await.map_err(|error| no_access(error.to_string()))?;
        let service = hub::Service::new(self.client.clone(), entry.host.clone(), credential);
        self.services.lock().hubs.insert(name.clone(), (entry, service.clone()));
        Ok(service)
    }
}

impl AzureApi for HttpAzureApi {
    fn has_hub_credential(&self, hub: &HubName) -> bool {
        let Ok(host) = id::HostName::new(hub.as_str()) else { return false };
        self.credentials.hub_entry(&self.hub_credentials.0.read().table, &host).is_ok()
    }

    fn hub_service<'a>(&'a self, hub: &'a HubName) -> AzureApiFuture<'a, hub::Service> {
        Box::pin(self.hub(hub))
    }

    fn read_enrollment<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<EnrollmentRecord>> {
        Box::pin(async move {
            let azure_id = registration_id(id)?;
            let enrollment = match self.dps(scope).await?.enrollment(&azure_id).await {
                Ok(enrollment) => enrollment,
                Err(error) if error.is_missing(Missing::Enrollment) => return Ok(None),
                Err(error) => return Err(classify_error(error)),
            };
            if enrollment.etag.is_none() {
                return Err(AzureApiError::InvalidResponse(format!("enrollment `{azure_id}` has no etag")));
            }
            let (state, policy) =
                (embedded_registration(&azure_id, &enrollment)?, enrollment_policy(&enrollment));
            Ok(Some(EnrollmentRecord {
                registration: id.clone(),
                state,
                policy,
                body: Some(Box::new(enrollment)),
            }))
        })
    }

    fn read_keys<'a>(&'a self, scope: &'a Scope, record: &'a mut EnrollmentRecord) -> AzureApiFuture<'a, ()> {
        Box::pin(async move {
            let azure_id = registration_id(&record.registration)?;
            let attestation = self.dps(scope).await?.attestation(&azure_id).await.map_err(classify_error)?;
            let primary = attestation.symmetric_key.as_ref().and_then(|keys| keys.primary.as_ref());
            if primary.is_none_or(|key| key.expose().is_empty()) {
                let problem = "DPS returned the enrollment without its primary key, so a write could replace the keys; change its hub in the Azure portal";
                return Err(AzureApiError::InvalidResponse(problem.to_owned()));
            }
            if let Some(body) = &mut record.body {
                body.attestation.merge_keys(attestation);
            }
            Ok(())
        })
    }

    fn write_enrollments<'a>(
        &'a self,
        scope: &'a Scope,
        changes: Vec<(EnrollmentRecord, HubName)>,
        method: WriteMethod,
        permit: &'a MayWrite<'a>,
    ) -> AzureApiFuture<'a, SkippedWrites> {
        let mut changes: Vec<_> =
            changes.into_iter().filter_map(|(record, hub)| Some((*record.body?, hub))).collect();
        Box::pin(async move {
            let service = self.dps(scope).await?;
            match changes.pop_if(|_| method == WriteMethod::Put) {
                Some((enrollment, hub)) => {
                    self.writer.put(&service, scope.no, enrollment, &hub, permit).await
                }
                None => self.writer.bulk(&service, scope.no, changes, permit).await,
            }
        })
    }

    fn put_enrollment<'a>(
        &'a self,
        scope: &'a Scope,
        enrollment: &'a IndividualEnrollment,
        permit: &'a MayWrite<'a>,
    ) -> AzureApiFuture<'a, bool> {
        Box::pin(async move {
            let service = self.dps(scope).await?;
            let if_match = enrollment.etag.clone().map_or(IfMatch::Absent, IfMatch::Etag);
            match service.within(permit()?.timeout).put_enrollment(enrollment, &if_match).await {
                Ok(_) => Ok(true),
                Err(error) if is_outdated(&error) => Ok(false),
                Err(error) => Err(classify_error(error)),
            }
        })
    }

    fn read_registration<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<RegistrationRecord>> {
        Box::pin(async move {
            let azure_id = registration_id(id)?;
            let body = match self.dps(scope).await?.registration(&azure_id).await {
                Ok(body) => Box::new(body),
                Err(error) if error.is_missing(Missing::Registration) => return Ok(None),
                Err(error) => return Err(classify_error(error)),
            };
            Ok(Some(RegistrationRecord {
                state: parse_registration(&azure_id, &body)?,
                id: id.clone(),
                body,
            }))
        })
    }

    fn delete_registration<'a>(
        &'a self,
        scope: &'a Scope,
        record: &'a RegistrationRecord,
        permit: &'a MayWrite<'a>,
    ) -> AzureApiFuture<'a, bool> {
        Box::pin(async move {
            let (azure_id, service) = (registration_id(&record.id)?, self.dps(scope).await?);
            let no_etag = || AzureApiError::InvalidResponse(format!("registration `{azure_id}` has no etag"));
            let if_match = IfMatch::Etag(record.body.etag.clone().ok_or_else(no_etag)?);
            match service.within(permit()?.timeout).delete_registration(&azure_id, &if_match).await {
                Ok(()) => Ok(true),
                // DPS responds with 409 while the device registers.
                Err(error) if is_outdated(&error) => Ok(false),
                Err(error) => Err(classify_error(error)),
            }
        })
    }

    fn invoke_method<'a>(
        &'a self,
        hub: &'a HubName,
        device: &'a DeviceId,
        method: &'a str,
    ) -> AzureApiFuture<'a, ()> {
        Box::pin(async move {
            let azure_id = id::DeviceId::new(device.as_str())
                .map_err(|e| AzureApiError::InvalidResponse(e.to_string()))?;
            let call =
                MethodCall { response_timeout_s: Some(NUDGE_TIMEOUT_SECONDS), ..MethodCall::new(method) };
            match self.hub(hub).await?.invoke(&azure_id, &call).await {
                Ok(response) if response.status < 400 => Ok(()),
                Ok(response) => Err(AzureApiError::MethodRejected(format!(
                    "the device answered the method `{method}` with status {}",
                    response.status
                ))),
                Err(AzureError::NotOnline { .. }) => Err(AzureApiError::DeviceOffline),
                Err(error) if matches!(error.code(), Some(DEVICE_TIMED_OUT | DEVICE_DISCONNECTED)) => {
                    Err(AzureApiError::DeviceSilent)
                }
                Err(error) if error.is_device_not_found() => {
                    Err(AzureApiError::Undelivered(error.to_string()))
                }
                Err(error) => Err(classify_hub_error(error)),
            }
        })
    }

    fn set_desired_property<'a>(
        &'a self,
        hub: &'a HubName,
        device: &'a DeviceId,
        (property, value): (&'a str, &'a str),
        within: Duration,
    ) -> AzureApiFuture<'a, ()> {
        Box::pin(async move {
            let azure_id = id::DeviceId::new(device.as_str())
                .map_err(|e| AzureApiError::InvalidResponse(e.to_string()))?;
            let desired = serde_json::json!({ property: value });
            let change = TwinChange { desired: Some(desired), tags: None };
            // A patch leaves the rest of the twin unchanged, so it needs no etag.
            let written =
                self.hub(hub).await?.within(within).patch_twin(&azure_id, &change, &IfMatch::Any).await;
            written.map(drop).map_err(classify_hub_error)
        })
    }

    fn enrollments<'a>(
        &'a self,
        scope: &'a Scope,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<EnrollmentRow>> {
        let query = page_query("SELECT * FROM enrollments", cursor);
        Box::pin(async move {
            let pages = self.dps(scope).await?.enrollments(query?);
            first_page(pages, classify_error, |enrollment| {
                let registration = &enrollment.registration_id;
                let device =
                    enrollment.device_id.as_ref().map_or(registration.as_str(), id::DeviceId::as_str);
                let state = enrollment.registration_state.as_ref();
                Ok(EnrollmentRow {
                    registration: RegistrationId::parse(registration.as_str()).or(Err("registrationId"))?,
                    device: DeviceId::parse(device).or(Err("deviceId"))?,
                    policy: enrollment_policy(enrollment),
                    is_disabled: enrollment.provisioning_status == Some(ProvisioningStatus::Disabled),
                    state: state.map(|state| listed_registration(registration, state)).transpose()?,
                })
            })
            .await
        })
    }

    fn groups<'a>(
        &'a self,
        scope: &'a Scope,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<GroupRow>> {
        let query = page_query("SELECT * FROM enrollmentGroups", cursor);
        Box::pin(async move {
            let pages = self.dps(scope).await?.groups(query?);
            first_page(pages, classify_error, |group| {
                Ok(GroupRow {
                    name: group.enrollment_group_id.to_string(),
                    is_disabled: group.provisioning_status == Some(ProvisioningStatus::Disabled),
                    updated: crate::timestamp(group.last_updated_date_time_utc),
                    initial_twin: Arc::new(TwinValues::initial(group.initial_twin.as_ref())),
                    policy: group_policy(group),
                    newer_fields: group
                        .unknown
                        .names()
                        .filter(|name| group.unknown.get(name) != Some(&Value::Null))
                        .map(str::to_owned)
                        .collect(),
                    allocation_policy: group
                        .allocation_policy
                        .as_ref()
                        .map(|policy| policy.as_str().to_owned()),
                })
            })
            .await
        })
    }

    fn registrations<'a>(
        &'a self,
        scope: &'a Scope,
        group: &str,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<RegistrationRow>> {
        let query = page_query("SELECT *", cursor);
        let group = id::EnrollmentGroupId::new(group)
            .map_err(|error| AzureApiError::InvalidResponse(error.to_string()));
        Box::pin(async move {
            let pages = self.dps(scope).await?.registrations(&group?, query?);
            first_page(pages, classify_error, |state| {
                let registration = state.registration_id.as_ref().ok_or("registrationId")?;
                let device = state.device_id.as_ref().map_or(registration.as_str(), id::DeviceId::as_str);
                Ok(RegistrationRow {
                    registration: RegistrationId::parse(registration.as_str()).or(Err("registrationId"))?,
                    device: DeviceId::parse(device).or(Err("deviceId"))?,
                    state: listed_registration(registration, state)?,
                    recorded_hub: recorded_hub(state),
                })
            })
            .await
        })
    }

    fn identities<'a>(
        &'a self,
        hub: &'a HubName,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<IdentityRow>> {
        let query = page_query(IDENTITIES_QUERY, cursor);
        Box::pin(async move {
            let pages = self.hub(hub).await?.rows(query?);
            first_page(pages, classify_hub_error, |row: &Value| {
                let reason = row.get("statusReason").and_then(Value::as_str);
                let identity = match DeviceStatus::from(row["status"].as_str().ok_or("status")?) {
                    _ if reason == Some(hub::MOVE_MARKER) => ObservedIdentity::Marked,
                    DeviceStatus::Enabled => ObservedIdentity::Enabled,
                    DeviceStatus::Disabled => ObservedIdentity::Disabled,
                    DeviceStatus::Other(_) => return Err("status"),
                };
                let device = row["deviceId"].as_str().and_then(|id| DeviceId::parse(id).ok());
                Ok(IdentityRow { device: device.ok_or("deviceId")?, identity })
            })
            .await
        })
    }
}

fn is_outdated(error: &AzureError) -> bool {
    error.details().is_some_and(|response| matches!(response.status, 404 | 409 | 412))
}

/// Returns the registration state that an enrollment contains.
fn embedded_registration(
    azure_id: &id::RegistrationId,
    enrollment: &IndividualEnrollment,
) -> Result<ObservedRegistration, AzureApiError> {
    if enrollment.provisioning_status == Some(ProvisioningStatus::Disabled) {
        return Ok(ObservedRegistration::Disabled);
    }
    match &enrollment.registration_state {
        Some(state) => parse_registration(azure_id, state),
        None => Ok(ObservedRegistration::Unassigned),
    }
}

fn enrollment_policy(enrollment: &IndividualEnrollment) -> EnrollmentPolicy {
    EnrollmentPolicy {
        hubs: listed_hubs(enrollment),
        is_static: enrollment.allocation_policy == Some(AllocationPolicy::Static)
            && enrollment.iot_hub_host_name.is_none(),
        uses_webhook: enrollment.allocation_policy == Some(AllocationPolicy::Custom),
        ..reprovisioning(enrollment.reprovision_policy.as_ref())
    }
}

fn group_policy(group: &EnrollmentGroup) -> EnrollmentPolicy {
    EnrollmentPolicy {
        hubs: parse_hubs(group.iot_hubs.as_deref(), group.iot_hub_host_name.as_ref()),
        uses_webhook: group.allocation_policy == Some(AllocationPolicy::Custom),
        ..reprovisioning(group.reprovision_policy.as_ref())
    }
}

fn reprovisioning(policy: Option<&ReprovisionPolicy>) -> EnrollmentPolicy {
    EnrollmentPolicy {
        keeps_hub: policy.is_some_and(|policy| !policy.update_hub_assignment),
        resets_twin: policy.is_some_and(|policy| policy.update_hub_assignment && !policy.migrate_device_data),
        lacks_policy: policy.is_none(),
        ..EnrollmentPolicy::default()
    }
}

/// Builds the query for the page at `cursor`.
pub(super) fn page_query(text: &str, cursor: Option<&Cursor>) -> Result<Query, AzureApiError> {
    let query = Query::new(text).page_items(PAGE_ROWS).pages_max(1);
    let Some(Cursor(token)) = cursor else { return Ok(query) };
    let next = Continuation::new(token)
        .ok_or_else(|| AzureApiError::InvalidResponse("invalid continuation token".to_owned()))?;
    Ok(query.from(next))
}

/// Reads only the first page, because each page costs a request. If `read` rejects a row, it names the field.
pub(super) async fn first_page<T, R>(
    pages: impl Stream<Item = Result<Page<T>, AzureError>>,
    classify: fn(AzureError) -> AzureApiError,
    read: impl Fn(&T) -> Result<R, &'static str>,
) -> Result<Listing<R>, AzureApiError> {
    let first = std::pin::pin!(pages).next().await;
    let page = match first {
        Some(Ok(page)) => page,
        Some(Err(error)) => return Err(classify(error)),
        None => return Err(AzureApiError::InvalidResponse("the listing returned no page".to_owned())),
    };
    let mut rows = Vec::new();
    let mut invalid_fields = BTreeSet::new();
    for item in &page.items {
        match read(item) {
            Ok(row) => rows.push(row),
            Err(field) => _ = invalid_fields.insert(field),
        }
    }
    for field in invalid_fields {
        tracing::warn!(field, "a listed row has a missing or unexpected value");
    }
    let malformed = page.odd.len() + page.items.len() - rows.len();
    Ok(Listing { rows, malformed, next: page.next.map(|next| Cursor(next.as_str().to_owned())) })
}

fn registration_id(id: &RegistrationId) -> Result<id::RegistrationId, AzureApiError> {
    id::RegistrationId::new(id.as_str()).map_err(|error| AzureApiError::InvalidResponse(error.to_string()))
}

/// Like [`parse_registration`], but the error is the name of the field.
fn listed_registration(
    azure_id: &id::RegistrationId,
    state: &RegistrationState,
) -> Result<ObservedRegistration, &'static str> {
    parse_registration(azure_id, state).map_err(|_| match state {
        RegistrationState { status: RegistrationStatus::Other(_), .. } => "registrationState.status",
        RegistrationState { registration_id: Some(id), .. } if id != azure_id => {
            "registrationState.registrationId"
        }
        RegistrationState { device_id: None, .. } => "registrationState.deviceId",
        _ => "registrationState.assignedHub",
    })
}

/// Converts a registration state, and rejects an incomplete one.
fn parse_registration(
    azure_id: &id::RegistrationId,
    state: &RegistrationState,
) -> Result<ObservedRegistration, AzureApiError> {
    // The client checks this for single reads, but not for listings.
    if state.registration_id.as_ref().is_some_and(|actual| actual != azure_id) {
        return Err(AzureApiError::InvalidResponse(format!(
            "the state of registration `{azure_id}` has another registration ID"
        )));
    }
    let lacks = |field: &str| {
        AzureApiError::InvalidResponse(format!("registration `{azure_id}` is assigned, without {field}"))
    };
    let illegal = |error: berth_core::IdError| AzureApiError::InvalidResponse(error.to_string());
    let updated = crate::timestamp(state.last_updated_date_time_utc);
    Ok(match &state.status {
        RegistrationStatus::Assigned => {
            let hub = state.assigned_hub.as_ref().ok_or_else(|| lacks("a hub"))?;
            let device = state.device_id.as_ref().ok_or_else(|| lacks("a device ID"))?;
            ObservedRegistration::Assigned {
                hub: HubName::parse(hub.as_str()).map_err(illegal)?,
                device: DeviceId::parse(device.as_str()).map_err(illegal)?,
                updated,
            }
        }
        RegistrationStatus::Assigning => ObservedRegistration::Assigning,
        RegistrationStatus::Unassigned => ObservedRegistration::Unassigned,
        RegistrationStatus::Disabled => ObservedRegistration::Disabled,
        RegistrationStatus::Failed => ObservedRegistration::Failed { updated, code: state.error_code },
        RegistrationStatus::Other(word) => {
            // Show only a plain word. Other text could echo a secret from the request.
            let is_plain =
                word.len() <= STATUS_CHARS_MAX && word.bytes().all(|byte| byte.is_ascii_lowercase());
            let shown = if is_plain { format!(" `{word}`") } else { String::new() };
            return Err(AzureApiError::InvalidResponse(format!(
                "registration `{azure_id}` has an unknown status{shown}"
            )));
        }
    })
}
