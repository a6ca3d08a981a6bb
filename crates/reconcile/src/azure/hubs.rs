//! The calls to hubs, and their budgets.

use std::time::Duration;

use berth_azure::hub::{Configuration, ConnectionState, Identity, Service, Twin};
use berth_azure::{AzureError, IfMatch, id};
use berth_core::limits::HUB_PERCENT;
use berth_core::reconcile::{HubFact, HubIdentity, IdentityStatus, ObservedIdentity};
use berth_core::{DeviceId, Hub, Timestamp};
use serde_json::Value;

use super::Azure;
use super::api::{AzureApiFuture, observe_status, registry_identity};
use super::client::{first_page, page_query};
use super::errors::{AzureApiError, classify_hub_error, hub_refusal, unless_missing};
use super::gate::{BudgetStatus, Gate, Priority};
use super::listing::IdentityRow;
use super::pages::Pages;
use crate::node::budget::{BudgetKey, Rate, ReportRank, Reporter, millis};
use crate::outcome::{FailureCause, HubRefusal, QueryError, QueryResult};

const GET_IDENTITY: &str = "get identity";
const LIST_MODULES: &str = "list modules";
const GET_TWIN: &str = "get twin";
const QUERY: &str = "query devices";
const NUDGE: &str = "nudge device";
/// The twin that a probe reads. It need not exist.
const PROBE_DEVICE: &str = "berth-probe";

/// The result of a hub's probe.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HubProbe {
    /// `None` if Berth cannot call the hub.
    pub(crate) responds: Option<bool>,
    pub(crate) is_out_of_messages: bool,
    pub(crate) refuses_twins: bool,
    /// The hub has failed the probe with an answer that Berth does not know. DPS may still be able to use it.
    pub(crate) is_erratic: bool,
    /// The hub shows its twins or its registry to Berth.
    pub(crate) is_readable: bool,
    /// The configured credential cannot be read, or opens neither twins nor the registry. `None` if the probe cannot tell.
    pub(crate) refuses_credential: Option<bool>,
}

impl HubProbe {
    pub(crate) const SILENT: Self = Self {
        responds: Some(false),
        is_out_of_messages: false,
        refuses_twins: false,
        is_erratic: false,
        is_readable: false,
        refuses_credential: None,
    };
}

/// The result of a conditional write of an identity.
pub enum IdentityWrite {
    Written(Box<Identity>),
    Missing,
    /// The identity has changed since its read.
    Conflict,
}

impl Azure {
    /// Unlike [`Self::check_credential`], this counts a credential that cannot be loaded.
    pub fn has_credential(&self, hub: &Hub) -> bool {
        self.access.api.has_hub_credential(&hub.name)
    }

    /// Fails if the node has no credential for the hub. Hub credentials are optional, so this does not count as a failed call.
    pub async fn check_credential(&self, hub: &Hub) -> QueryResult<()> {
        let service = self.access.api.hub_service(&hub.name).await;
        service.map(drop).map_err(|error| QueryError::new(FailureCause::NoHubAccess, error, Duration::ZERO))
    }

    /// Reads an identity in the registry. The fact is an answer, never a failure.
    pub async fn registry_fact(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<HubFact> {
        let Some(found) = self.registry_entry(hub, device, priority).await? else {
            return Ok(HubFact::Lacks);
        };
        Ok(HubFact::Has(HubIdentity {
            is_connected: found.connection_state == Some(ConnectionState::Connected),
            last_active: timestamp(found.last_activity_time),
            status: identity_status(found.is_enabled(), found.status_reason.as_deref()),
        }))
    }

    pub(crate) async fn registry_entry(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<Option<Identity>> {
        let id = azure_id(device)?;
        let gate = self.registry_gate(hub).with_report_share(GET_IDENTITY, 1, priority)?;
        let found =
            gate.call(GET_IDENTITY, priority, || self.access.api.read_identity(&hub.name, &id)).await?;
        // After a restore, no migration may know that this hub has markers.
        if found.as_ref().map(registry_identity) == Some(ObservedIdentity::Marked) {
            self.markers.add(hub.no, device);
        }
        Ok(found)
    }

    pub(crate) async fn has_modules_in_registry(&self, hub: &Hub, device: &DeviceId) -> QueryResult<bool> {
        let id = azure_id(device)?;
        let gate = self.registry_gate(hub).with_report_share(LIST_MODULES, 1, Priority::Spare)?;
        let count = gate
            .call(LIST_MODULES, Priority::Spare, || self.access.api.count_modules(&hub.name, &id))
            .await?;
        Ok(count.is_some_and(|count| count > 0))
    }

    /// Reads the status of an identity in the registry.
    pub async fn identity(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<ObservedIdentity> {
        self.registry_fact(hub, device, priority).await.map(HubFact::identity)
    }

    /// Reads a twin, which does not spend the registry's small budget. A hub may hide the twin of a disabled device.
    pub(crate) async fn twin_fact(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<HubFact> {
        let Some(twin) = self.twin(hub, device, priority).await? else { return Ok(HubFact::Lacks) };
        Ok(HubFact::Has(HubIdentity {
            is_connected: twin.connection_state == Some(ConnectionState::Connected),
            last_active: timestamp(twin.last_activity_time),
            status: identity_status(twin.is_enabled(), twin.status_reason.as_deref()),
        }))
    }

    /// Reads an identity with its keys, for a later write. Returns `None` if the hub does not find the device.
    pub async fn identity_with_keys(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<Option<Identity>> {
        let id = azure_id(device)?;
        let read = || self.access.api.read_identity(&hub.name, &id);
        self.registry_gate(hub).call(GET_IDENTITY, priority, read).await
    }

    /// Returns `None` if the hub does not find the device.
    pub async fn twin(&self, hub: &Hub, device: &DeviceId, priority: Priority) -> QueryResult<Option<Twin>> {
        self.check_credential(hub).await?;
        let id = azure_id(device)?;
        self.twin_gate(hub).call(GET_TWIN, priority, || self.access.api.twin(&hub.name, &id)).await
    }

    /// Fails if a held write's check cannot read a twin now. Like a report, it goes first for half of the budget.
    pub(crate) fn write_check_gate<'a>(&'a self, hub: &'a Hub) -> QueryResult<Gate<'a>> {
        let priority = Priority::Report(ReportRank::First(Reporter::Fleet));
        self.twin_gate(hub).with_report_share(GET_TWIN, 1, priority)
    }

    /// Pays for such a read, which then has [`Priority::Charged`].
    pub(crate) async fn charge_write_check(&self, hub: &Hub) -> QueryResult<()> {
        self.write_check_gate(hub)?.acquire(GET_TWIN, 1, Priority::Immediate).await
    }

    /// Returns true if the hub answers that it has no such twin. It uses only budget that is spare now.
    pub(crate) async fn lacks_twin_now(&self, hub: &Hub, device: &DeviceId) -> bool {
        let is_spare = matches!(self.twin_gate(hub).time_until_spare(1), Ok(None));
        is_spare && matches!(self.twin(hub, device, Priority::Immediate).await, Ok(None))
    }

    /// Returns false also if the twin cannot be read.
    pub async fn is_connected(&self, hub: &Hub, device: &DeviceId) -> bool {
        self.twin_fact(hub, device, Priority::Urgent).await.is_ok_and(HubFact::is_connected)
    }

    pub async fn edge_agent_twin(
        &self,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<Value> {
        let operation = "get module twin";
        let path = ["twins", device.as_str(), "modules", "$edgeAgent"];
        let read = |service: Service| async move {
            service.read(operation, &path, "a module twin").await.map_err(classify_hub_error)
        };
        self.twin_gate(hub).call(operation, priority, || self.at_hub(hub, read)).await
    }

    pub async fn configurations(&self, hub: &Hub, priority: Priority) -> QueryResult<Vec<Configuration>> {
        let read =
            |service: Service| async move { service.configurations().await.map_err(classify_hub_error) };
        self.query_gate(hub).call("list configurations", priority, || self.at_hub(hub, read)).await
    }

    pub(crate) fn list_identities<'a>(&'a self, hub: &'a Hub, priority: Priority) -> Pages<'a, IdentityRow> {
        Pages::new(self.query_gate(hub), "query identities", priority, |cursor| {
            self.access.api.identities(&hub.name, cursor)
        })
    }

    /// Runs a query. A row counts as malformed if `parse` returns `None`.
    pub fn query<'a, T: Send + 'a>(
        &'a self,
        hub: &'a Hub,
        text: &str,
        priority: Priority,
        parse: fn(&Value) -> Option<T>,
    ) -> Pages<'a, T> {
        let text = text.to_owned();
        Pages::new(self.query_gate(hub), QUERY, priority, move |cursor| {
            let query = page_query(&text, cursor);
            self.at_hub(hub, move |service| async move {
                first_page(service.rows(query?), classify_hub_error, |row| {
                    parse(row).ok_or("a selected column")
                })
                .await
            })
        })
    }

    /// Counts a hub's identities with one query.
    pub(crate) async fn count_identities(&self, hub: &Hub, priority: Priority) -> Option<i64> {
        let pages =
            self.query(hub, "SELECT COUNT() AS total FROM devices", priority, |row| row["total"].as_i64());
        pages.page_at(None).await.ok()?.rows.pop()
    }

    /// Returns true if a query can be charged now.
    pub fn may_query(&self, hub: &Hub) -> bool {
        self.query_gate(hub).check(QUERY, 1).is_ok()
    }

    /// Reads a twin, or the registry if that is refused. A probe ignores the budget, because the calls of an outage can spend it.
    pub(crate) async fn probe(&self, hub: &Hub) -> HubProbe {
        let unusable = HubProbe { refuses_credential: Some(self.has_credential(hub)), ..HubProbe::default() };
        let Ok(service) = self.access.api.hub_service(&hub.name).await else { return unusable };
        let Ok(id) = id::DeviceId::new(PROBE_DEVICE) else { return HubProbe::default() };
        let mut is_erratic = false;
        // One failed call is no outage.
        for _ in 0..2 {
            match service.twin(&id).await {
                Err(AzureError::Credential { .. }) => return unusable,
                Err(error) if !is_sign_of_life(&error) => {
                    self.node.metrics.record_azure_call(GET_TWIN, "away");
                    is_erratic = matches!(classify_hub_error(error), AzureApiError::InvalidResponse(_));
                }
                twin => {
                    self.node.metrics.record_azure_call(GET_TWIN, "ok");
                    let refuses_twins = is_refused(&twin);
                    let mut is_readable = true;
                    let mut refuses_credential = Some(false);
                    if refuses_twins {
                        let identity = service.identity(&id).await;
                        is_readable = !is_refused(&identity);
                        refuses_credential = identity.map_or_else(is_credential_refused, |_| Some(false));
                        self.node
                            .metrics
                            .record_azure_call(GET_IDENTITY, if is_readable { "ok" } else { "no_access" });
                    }
                    let is_out_of_messages =
                        twin.is_err_and(|error| hub_refusal(&error) == Some(HubRefusal::OutOfMessages));
                    return HubProbe {
                        responds: Some(true),
                        is_out_of_messages,
                        refuses_twins,
                        is_readable,
                        is_erratic: false,
                        refuses_credential,
                    };
                }
            }
        }
        HubProbe { is_erratic, ..HubProbe::SILENT }
    }

    /// Replaces an identity if its etag is unchanged.
    pub async fn put_identity(&self, hub: &Hub, identity: &Identity) -> QueryResult<IdentityWrite> {
        let etag = identity.etag.clone().ok_or_else(|| QueryError::permanent("the identity has no etag"))?;
        let write = |service: Service| async move {
            match service
                .within(self.write_permit()?.timeout)
                .put_identity(identity, &IfMatch::Etag(etag))
                .await
            {
                Err(AzureError::PreconditionFailed { .. }) => Ok(IdentityWrite::Conflict),
                result => Ok(unless_missing(result)?
                    .map(Box::new)
                    .map_or(IdentityWrite::Missing, IdentityWrite::Written)),
            }
        };
        self.registry_gate(hub).call("put identity", Priority::Urgent, || self.at_hub(hub, write)).await
    }

    /// Sends a nudge if `is_wanted` still holds after the wait for its budget. It also charges `registrations`.
    pub async fn nudge(
        &self,
        hub: &Hub,
        device: &DeviceId,
        call: NudgeCall<'_>,
        registrations: Option<Rate>,
        is_wanted: impl FnOnce() -> bool,
    ) -> QueryResult<()> {
        let rate = match call {
            NudgeCall::Method(_) => (BudgetKey::HubMethods(hub.no), self.node.quotas.method_rate(hub)),
            NudgeCall::Property(..) => (BudgetKey::HubTwins(hub.no), self.node.quotas.twin_rate(hub)),
        };
        let gate = Gate::new(self, hub.name.as_str(), rate).with_rate(registrations);
        gate.acquire(NUDGE, 1, Priority::Urgent).await?;
        if !is_wanted() {
            return Err(QueryError::superseded());
        }
        let api = &self.access.api;
        let request = match call {
            NudgeCall::Method(method) => api.invoke_method(&hub.name, device, method),
            NudgeCall::Property(name, value) => {
                // A property persists, so a deposed leader must not write it.
                let permit = self
                    .write_permit()
                    .inspect_err(|_| self.node.metrics.record_azure_call(NUDGE, "fenced"))?;
                api.set_desired_property(&hub.name, device, (name, value), permit.timeout)
            }
        };
        gate.send(NUDGE, request).await
    }

    pub fn hub_budget(&self, hub: &Hub) -> BudgetStatus {
        self.registry_gate(hub).status(u8::try_from(HUB_PERCENT).unwrap_or(u8::MAX))
    }

    pub fn registry_gate<'a>(&'a self, hub: &'a Hub) -> Gate<'a> {
        Gate::new(self, hub.name.as_str(), (BudgetKey::Hub(hub.no), self.node.quotas.registry_rate(hub)))
    }

    pub fn query_gate<'a>(&'a self, hub: &'a Hub) -> Gate<'a> {
        Gate::new(self, hub.name.as_str(), (BudgetKey::HubQueries(hub.no), self.node.quotas.query_rate(hub)))
    }

    pub(crate) fn twin_gate<'a>(&'a self, hub: &'a Hub) -> Gate<'a> {
        Gate::new(self, hub.name.as_str(), (BudgetKey::HubTwins(hub.no), self.node.quotas.twin_rate(hub)))
    }

    pub(super) fn at_hub<'a, T, F: Future<Output = Result<T, AzureApiError>> + Send>(
        &'a self,
        hub: &'a Hub,
        call: impl FnOnce(Service) -> F + Send + 'a,
    ) -> AzureApiFuture<'a, T> {
        Box::pin(async { call(self.access.api.hub_service(&hub.name).await?).await })
    }
}

#[derive(Clone, Copy)]
pub enum NudgeCall<'a> {
    Method(&'a str),
    /// The name and value of a desired property.
    Property(&'a str, &'a str),
}

fn identity_status(is_enabled: bool, reason: Option<&str>) -> IdentityStatus {
    match observe_status(is_enabled, reason) {
        ObservedIdentity::Marked => IdentityStatus::Marked,
        _ if is_enabled => IdentityStatus::Enabled,
        _ if reason.is_none_or(str::is_empty) => IdentityStatus::Disabled,
        _ => IdentityStatus::Revoked,
    }
}

/// Converts a time that Azure reports. Its placeholder for "never" becomes `None`.
pub fn timestamp(time: Option<berth_azure::Timestamp>) -> Option<Timestamp> {
    Some(Timestamp(millis(time?.since_unix()?)))
}

pub(super) fn azure_id(device: &DeviceId) -> QueryResult<id::DeviceId> {
    id::DeviceId::new(device.as_str()).map_err(QueryError::permanent)
}

fn is_refused<T>(result: &Result<T, AzureError>) -> bool {
    let Err(error) = result else { return false };
    matches!(classify_hub_error(error.clone()), AzureApiError::NoAccess(_) | AzureApiError::HubRefused(..))
}

/// Returns `None` if the error says nothing about the credential.
fn is_credential_refused(error: AzureError) -> Option<bool> {
    if error.is_device_not_found() {
        return Some(false);
    }
    let error = classify_hub_error(error);
    matches!(error, AzureApiError::NoAccess(_) | AzureApiError::HubRefused(HubRefusal::Denied, _))
        .then_some(true)
}

/// Returns true for the errors that a working hub gives. A wrong key or a Basic tier is no outage.
fn is_sign_of_life(error: &AzureError) -> bool {
    match error {
        AzureError::Throttled { .. } => true,
        AzureError::Unauthorized { .. } | AzureError::Forbidden { .. } => !error.is_hub_away(),
        _ => error.is_device_not_found(),
    }
}
