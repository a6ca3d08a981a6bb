//! An IoT hub as Resource Manager describes it. An absent or `null` field has its default value.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct HubResource {
    /// `/subscriptions/S/resourceGroups/G/providers/Microsoft.Devices/IotHubs/NAME`
    pub id: String,
    pub location: String,
    pub tags: BTreeMap<String, String>,
    pub sku: Sku,
    pub properties: HubProperties,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Sku {
    pub name: String,
    pub capacity: u32,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HubProperties {
    /// Empty while Azure creates the hub.
    pub host_name: String,
    /// For example `Active`, `Suspended` or `Deleting`.
    pub state: String,
    pub routing: Routing,
    /// The built-in endpoint has the key `events`.
    pub event_hub_endpoints: BTreeMap<String, Endpoint>,
    /// A hub without file upload storage can have an entry with an empty `container_name`.
    pub storage_endpoints: BTreeMap<String, Endpoint>,
    #[serde(rename = "disableDeviceSAS")]
    pub disable_device_sas: bool,
    #[serde(rename = "disableModuleSAS")]
    pub disable_module_sas: bool,
    /// The hub refuses the keys of its shared access policies.
    pub disable_local_auth: bool,
    pub min_tls_version: String,
    pub public_network_access: String,
    pub network_rule_sets: Option<NetworkRuleSet>,
    /// The classic filter, which accepts an address that matches no rule.
    pub ip_filter_rules: Vec<IpRule>,
    pub private_endpoint_connections: Vec<Value>,
    pub cloud_to_device: Value,
    pub enable_file_upload_notifications: bool,
    pub messaging_endpoints: Value,
    pub device_registry: Value,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkRuleSet {
    /// `Allow` or `Deny`. An empty action means `Deny`.
    pub default_action: String,
    pub ip_rules: Vec<IpRule>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct IpRule {
    /// `Allow` in a rule set, and `Accept` or `Reject` in the classic filter.
    pub action: String,
    pub ip_mask: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Routing {
    /// Custom endpoints by kind, such as `eventHubs` or `storageContainers`.
    pub endpoints: BTreeMap<String, Vec<Endpoint>>,
    pub routes: Vec<Route>,
    pub fallback_route: Option<Route>,
    pub enrichments: Vec<Enrichment>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Route {
    pub name: String,
    pub source: String,
    /// An empty condition means `true`.
    pub condition: String,
    pub endpoint_names: Vec<String>,
    pub is_enabled: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Enrichment {
    pub key: String,
    pub endpoint_names: Vec<String>,
}

/// An endpoint of any kind. Of its connection string, only `Endpoint` and `EntityPath` are kept.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Value")]
pub struct Endpoint {
    pub id: String,
    /// Empty for the built-in endpoint and for file upload storage.
    pub name: String,
    pub container_name: String,
    /// For example `sb://NAMESPACE/ENTITY`, without a port. Unknown for storage that uses an account key.
    pub url: Option<String>,
    /// An object with the endpoint's `retentionTimeInDays` or `sasTtlAsIso8601`, if it has one.
    pub limits: Value,
}

impl From<Value> for Endpoint {
    fn from(json: Value) -> Self {
        let field = |name: &str| json.get(name)?.as_str().filter(|text| !text.is_empty());
        let part = |name: &str| {
            let mut parts = field("connectionString")?.split(';').filter_map(|part| part.split_once('='));
            Some(parts.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?.1)
        };
        let address = field("endpointUri").or(field("endpoint")).or(part("Endpoint"));
        let url = address.and_then(|address| address.parse::<http::Uri>().ok()).and_then(|address| {
            let entity = field("entityPath").or(field("path")).or(part("EntityPath"));
            let parts = [address.host(), entity, field("databaseName"), field("containerName")];
            Some(format!("{}://{}", address.scheme()?, Vec::from_iter(parts.into_iter().flatten()).join("/")))
        });
        let text = |name| field(name).unwrap_or_default().to_owned();
        let limits = ["retentionTimeInDays", "sasTtlAsIso8601"].into_iter();
        let limits = limits.filter_map(|name| Some((name, json.get(name)?.clone()))).collect();
        Self { id: text("id"), name: text("name"), container_name: text("containerName"), url, limits }
    }
}

impl HubProperties {
    /// Returns false if the state rules out devices. A hub is `Transitioning` while its settings change.
    pub fn is_active(&self) -> bool {
        ["", "Active", "Transitioning"].iter().any(|state| self.state.eq_ignore_ascii_case(state))
    }

    /// Returns the resource ID of the Device Registry namespace that has linked the hub. Earlier APIs show no state.
    pub fn namespace(&self) -> Option<&str> {
        let state = self.device_registry["linkingProperties"]["state"].as_str();
        let is_linked = state.is_none_or(|state| state.eq_ignore_ascii_case("Success"));
        self.device_registry["namespaceResourceId"].as_str().filter(|id| is_linked && !id.is_empty())
    }

    pub fn upload_storage(&self) -> Option<&Endpoint> {
        self.storage_endpoints.values().find(|storage| !storage.container_name.is_empty())
    }

    /// Returns the built-in endpoint and the custom ones, with the names that routes use.
    pub fn endpoints(&self) -> impl Iterator<Item = (&str, &Endpoint)> {
        let custom = self.routing.endpoints.values().flatten().map(|endpoint| (&*endpoint.name, endpoint));
        self.event_hub_endpoints.get("events").map(|endpoint| ("events", endpoint)).into_iter().chain(custom)
    }
}

#[derive(Debug, Clone, Deserialize)]
pub struct ConsumerGroup {
    pub name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EndpointHealth {
    pub endpoint_id: String,
    /// `unknown`, `healthy`, `degraded`, `unhealthy` or `dead`.
    pub health_status: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct QuotaMetric {
    pub name: String,
    pub current_value: u64,
    pub max_value: u64,
}
