//! Reads hubs and DPS instances through Resource Manager. Their service APIs expose no tiers, routes, ID scopes or links.

mod hub;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

pub use hub::*;

use crate::client::{Client, HostClient, Request, path};
use crate::credential::Credential;
use crate::error::{AzureError, ResourceKind, redact};
use crate::id::HostName;
use crate::transport::BODY_BYTES_MAX;

const SUBSCRIPTIONS_API_VERSION: &str = "2022-12-01";
const DPS_API_VERSION: &str = "2026-11-01";
/// For clouds that lack [`DPS_API_VERSION`]. It shows no namespaces.
const OLDER_DPS_API_VERSION: &str = "2022-12-12";
/// The codes with which Resource Manager rejects an API version.
const VERSION_ERRORS: [&str; 4] = [
    "InvalidApiVersionParameter",
    "InvalidResourceType",
    "NoRegisteredProviderFound",
    "UnsupportedApiVersion",
];
const HUB_API_VERSION: &str = "2026-11-01";
/// For clouds that lack [`HUB_API_VERSION`]. It shows no Fabric endpoints.
const OLDER_HUB_API_VERSION: &str = "2023-06-30";
const PAGES_MAX: usize = 1_000;
const ITEMS_MAX: usize = 10_000;

/// A read-only Resource Manager client. Listings contain only the resources that the credential may read.
#[derive(Debug, Clone)]
pub struct Service(HostClient);

/// One page of a listing.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ResourcePage<T> {
    pub value: Vec<T>,
    next_link: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Subscription {
    pub subscription_id: String,
}

#[derive(Debug, Deserialize)]
pub struct DpsResource {
    #[serde(default)]
    pub id: String,
    pub properties: DpsProperties,
}

/// The fields are absent while Azure creates the instance.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DpsProperties {
    pub id_scope: Option<String>,
    pub service_operations_host_name: Option<HostName>,
    pub iot_hubs: Option<Vec<LinkedHub>>,
    pub allocation_policy: Option<String>,
    device_registry_namespaces: Option<Vec<IgnoredAny>>,
}

impl DpsProperties {
    /// Returns true if a Device Registry namespace can link further hubs, which [`Self::iot_hubs`] omits.
    pub fn is_in_namespace(&self) -> bool {
        self.device_registry_namespaces.as_ref().is_some_and(|namespaces| !namespaces.is_empty())
    }
}

/// A hub link. Its connection string is deliberately not stored.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkedHub {
    /// A host name. `az` compares it with its case.
    pub name: String,
    /// DPS assigns no device to the hub if this is `Some(false)`.
    pub apply_allocation_policy: Option<bool>,
    /// Only newer API versions have this field.
    authentication_type: Option<String>,
    #[serde(default, rename = "connectionString", deserialize_with = "is_filled")]
    has_connection_string: bool,
}

fn is_filled<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.is_some_and(|text| !text.is_empty()))
}

impl LinkedHub {
    /// Returns true if DPS calls the hub with a shared access policy, and not with a managed identity.
    pub fn uses_key(&self) -> bool {
        self.authentication_type
            .as_ref()
            .map_or(self.has_connection_string, |kind| kind.eq_ignore_ascii_case("KeyBased"))
    }
}

impl Service {
    pub fn new(client: Client, host: HostName, credential: Arc<Credential>) -> Self {
        Self(HostClient { client, host, credential })
    }

    pub async fn subscriptions(&self) -> Result<ResourcePage<Subscription>, AzureError> {
        self.list(path(&["subscriptions"], SUBSCRIPTIONS_API_VERSION)).await
    }

    pub async fn dps_instances(&self, subscription: &str) -> Result<ResourcePage<DpsResource>, AzureError> {
        let segments =
            ["subscriptions", subscription, "providers", "Microsoft.Devices", "provisioningServices"];
        self.get_newest("list resources", &segments, [DPS_API_VERSION, OLDER_DPS_API_VERSION]).await
    }

    pub async fn hubs(&self, subscription: &str) -> Result<ResourcePage<HubResource>, AzureError> {
        let segments = ["subscriptions", subscription, "providers", "Microsoft.Devices", "IotHubs"];
        self.get_newest("list resources", &segments, [HUB_API_VERSION, OLDER_HUB_API_VERSION]).await
    }

    /// Reads the hub with this [`HubResource::id`].
    pub async fn hub(&self, id: &str) -> Result<HubResource, AzureError> {
        let segments = Vec::from_iter(id.split('/').skip(1));
        self.get_newest("get hub resource", &segments, [HUB_API_VERSION, OLDER_HUB_API_VERSION]).await
    }

    /// Lists the consumer groups of a hub's built-in endpoint.
    pub async fn consumer_groups(&self, id: &str) -> Result<Vec<ConsumerGroup>, AzureError> {
        self.all(self.list(hub_path(id, &["eventHubEndpoints", "events", "ConsumerGroups"])).await?).await
    }

    pub async fn endpoint_health(&self, id: &str) -> Result<Vec<EndpointHealth>, AzureError> {
        self.all(self.list(hub_path(id, &["routingEndpointsHealth"])).await?).await
    }

    pub async fn quota_metrics(&self, id: &str) -> Result<Vec<QuotaMetric>, AzureError> {
        self.all(self.list(hub_path(id, &["quotaMetrics"])).await?).await
    }

    /// Returns the items of `page` and of all later pages. It never returns part of a listing.
    pub async fn all<T: DeserializeOwned>(&self, mut page: ResourcePage<T>) -> Result<Vec<T>, AzureError> {
        let invalid = |problem: String| AzureError::invalid("list resources", problem);
        let mut items = Vec::new();
        let mut followed = BTreeSet::new();
        for _ in 0..PAGES_MAX {
            items.append(&mut page.value);
            if items.len() > ITEMS_MAX {
                return Err(invalid(format!("the listing has more than {ITEMS_MAX} items")));
            }
            if page.next_link.as_ref().is_none_or(String::is_empty) {
                return Ok(items);
            }
            let Some(path) = page.next_path() else { break };
            if !followed.insert(path.clone()) {
                return Err(invalid("`nextLink` repeats an earlier link".to_owned()));
            }
            page = self.list(path).await?;
        }
        Err(invalid(format!("`nextLink` is not an HTTPS URL, or leads to more than {PAGES_MAX} pages")))
    }

    /// Reads the page at a path from [`ResourcePage::next_path`].
    pub async fn list<T: DeserializeOwned>(&self, path: String) -> Result<ResourcePage<T>, AzureError> {
        self.get("list resources", path).await
    }

    async fn get_newest<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        segments: &[&str],
        [newest, older]: [&str; 2],
    ) -> Result<T, AzureError> {
        let result = self.get(operation, path(segments, newest)).await;
        let code = result.as_ref().err().and_then(|error| error.details()?.name.as_deref());
        if code.is_some_and(|code| VERSION_ERRORS.contains(&code)) {
            return self.get(operation, path(segments, older)).await;
        }
        result
    }

    async fn get<T: DeserializeOwned>(&self, operation: &'static str, path: String) -> Result<T, AzureError> {
        let request = Request::get(operation, ResourceKind::Other, path).response_bytes_max(BODY_BYTES_MAX);
        let reply = self.0.send(request).await?;
        let mut json = reply.json("resources")?;
        remove_nulls(&mut json);
        T::deserialize(json)
            .map_err(|error| reply.invalid_response("resources", redact(&error.to_string(), 160)))
    }
}

fn hub_path(id: &str, rest: &[&str]) -> String {
    path(&Vec::from_iter(id.split('/').skip(1).chain(rest.iter().copied())), OLDER_HUB_API_VERSION)
}

/// Azure omits an unset field in some responses, and sends `null` in others.
fn remove_nulls(json: &mut Value) {
    if let Value::Object(fields) = json {
        fields.retain(|_, value| !value.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
    json.as_array_mut().into_iter().flatten().for_each(remove_nulls);
}

impl<T> ResourcePage<T> {
    /// Returns the path of the next page. The link's host is ignored, so the token goes only to Resource Manager.
    pub fn next_path(&self) -> Option<String> {
        let (_, path) = self.next_link.as_ref()?.strip_prefix("https://")?.split_once('/')?;
        Some(format!("/{path}"))
    }
}
