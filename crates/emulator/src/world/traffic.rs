//! Traffic Manager profiles and their endpoints (Azure Resource Manager, `Microsoft.Network/trafficManagerProfiles`).

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::fields::Object;

/// Maximum endpoints per profile (Traffic Manager, limits).
const ENDPOINTS_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ArmApiError {
    pub(crate) status: u16,
    pub(crate) code: &'static str,
    pub(crate) message: String,
}

impl ArmApiError {
    pub(crate) fn new(status: u16, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into() }
    }

    pub(crate) fn not_found(resource: &str) -> Self {
        Self::new(404, "ResourceNotFound", format!("The resource '{resource}' was not found."))
    }

    fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    name: String,
    /// `azureEndpoints`, `externalEndpoints` or `nestedEndpoints`.
    kind: String,
    properties: Object,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) subscription: String,
    pub(crate) resource_group: String,
    pub(crate) name: String,
    properties: Object,
    endpoints: Vec<Endpoint>,
}

const KINDS: [&str; 3] = ["azureEndpoints", "externalEndpoints", "nestedEndpoints"];

/// Returns the canonical spelling of an endpoint kind, or `None` if it is unknown.
fn canonical_kind(text: &str) -> Option<&'static str> {
    KINDS.into_iter().find(|kind| kind.eq_ignore_ascii_case(text))
}

impl Profile {
    pub(crate) fn new(subscription: &str, resource_group: &str, name: &str, method: &str, ttl: u32) -> Self {
        let properties = json!({
            "profileStatus": "Enabled",
            "trafficRoutingMethod": method,
            "dnsConfig": {
                "relativeName": name,
                "fqdn": format!("{}.trafficmanager.net", name.to_ascii_lowercase()),
                "ttl": ttl,
            },
            "monitorConfig": {
                "profileMonitorStatus": "Online",
                "protocol": "HTTPS",
                "port": 443,
                "path": "/",
                "intervalInSeconds": 30,
                "timeoutInSeconds": 10,
                "toleratedNumberOfFailures": 3,
            },
        });
        let properties = properties.as_object().cloned().unwrap_or_default();
        let (subscription, resource_group) = (subscription.to_owned(), resource_group.to_owned());
        Self { subscription, resource_group, name: name.to_owned(), properties, endpoints: Vec::new() }
    }

    /// Compares resource names case-insensitively, as ARM does.
    pub(crate) fn is(&self, subscription: &str, resource_group: &str, name: &str) -> bool {
        self.subscription.eq_ignore_ascii_case(subscription)
            && self.resource_group.eq_ignore_ascii_case(resource_group)
            && self.name.eq_ignore_ascii_case(name)
    }

    fn id(&self) -> String {
        let (subscription, group, name) = (&self.subscription, &self.resource_group, &self.name);
        format!(
            "/subscriptions/{subscription}/resourceGroups/{group}/providers/Microsoft.Network/trafficManagerProfiles/{name}"
        )
    }

    pub(crate) fn to_json(&self) -> Value {
        let mut properties = self.properties.clone();
        let endpoints: Vec<Value> =
            self.endpoints.iter().map(|endpoint| self.endpoint_json(endpoint)).collect();
        properties.insert("endpoints".to_owned(), json!(endpoints));
        json!({
            "id": self.id(),
            "name": self.name,
            "type": "Microsoft.Network/trafficManagerProfiles",
            "location": "global",
            "properties": properties,
        })
    }

    fn endpoint_json(&self, endpoint: &Endpoint) -> Value {
        let mut properties = endpoint.properties.clone();
        let enabled = properties.get("endpointStatus") == Some(&json!("Enabled"));
        let profile_enabled = self.properties.get("profileStatus") == Some(&json!("Enabled"));
        let monitor_status = match (profile_enabled, enabled) {
            (false, _) => "Inactive",
            (true, false) => "Disabled",
            (true, true) => "Online",
        };
        properties.insert("endpointMonitorStatus".to_owned(), json!(monitor_status));
        json!({
            "id": format!("{}/{}/{}", self.id(), endpoint.kind, endpoint.name),
            "name": endpoint.name,
            "type": format!("Microsoft.Network/trafficManagerProfiles/{}", endpoint.kind),
            "properties": properties,
        })
    }

    fn position(&self, kind: &str, name: &str) -> Option<usize> {
        self.endpoints.iter().position(|endpoint| {
            endpoint.kind.eq_ignore_ascii_case(kind) && endpoint.name.eq_ignore_ascii_case(name)
        })
    }

    pub(crate) fn endpoint(&self, kind: &str, name: &str) -> Result<Value, ArmApiError> {
        let index = self.position(kind, name).ok_or_else(|| ArmApiError::not_found(name))?;
        Ok(self.endpoint_json(&self.endpoints[index]))
    }

    /// Replaces (PUT) or patches an endpoint. Returns whether it was created, and its JSON.
    pub(crate) fn write_endpoint(
        &mut self,
        kind: &str,
        name: &str,
        body: &Object,
        replaces: bool,
    ) -> Result<(bool, Value), ArmApiError> {
        let kind = canonical_kind(kind).ok_or_else(|| ArmApiError::not_found(kind))?;
        let index = self.position(kind, name);
        if index.is_none() && !replaces {
            return Err(ArmApiError::not_found(name));
        }
        let previous = index.map(|index| &self.endpoints[index]).filter(|_| !replaces);
        let endpoint = parse_endpoint(kind, name, body, previous)?;
        let mut next = self.endpoints.clone();
        match index {
            Some(index) => next[index] = endpoint.clone(),
            None => next.push(endpoint.clone()),
        }
        check_endpoints(&next)?;
        self.endpoints = next;
        Ok((index.is_none(), self.endpoint_json(&endpoint)))
    }

    /// Returns `true` if the endpoint existed.
    pub(crate) fn delete_endpoint(&mut self, kind: &str, name: &str) -> bool {
        let index = self.position(kind, name);
        index.map(|index| self.endpoints.remove(index)).is_some()
    }

    /// Applies a PUT or PATCH. An endpoint list in the body replaces the current list atomically.
    pub(crate) fn write(&mut self, body: &Object, replaces: bool) -> Result<Value, ArmApiError> {
        let Some(Value::Object(patch)) = body.get("properties") else {
            return Err(ArmApiError::bad_request("`properties` must be an object."));
        };
        let endpoints = match patch.get("endpoints") {
            None | Some(Value::Null) if !replaces => self.endpoints.clone(),
            None | Some(Value::Null) => Vec::new(),
            Some(Value::Array(endpoints)) => endpoints
                .iter()
                .map(|endpoint| self.parse_listed_endpoint(endpoint, replaces))
                .collect::<Result<_, _>>()?,
            Some(_) => return Err(ArmApiError::bad_request("`properties.endpoints` must be an array.")),
        };
        check_endpoints(&endpoints)?;
        let mut properties = self.properties.clone();
        for (name, value) in patch.iter().filter(|(name, _)| *name != "endpoints") {
            match (properties.get_mut(name), value) {
                (Some(Value::Object(inner)), Value::Object(patch)) => inner.extend(patch.clone()),
                _ => {
                    properties.insert(name.clone(), value.clone());
                }
            }
        }
        let status = properties.get("profileStatus").and_then(Value::as_str).unwrap_or_default();
        if !matches!(status, "Enabled" | "Disabled") {
            return Err(ArmApiError::bad_request("`profileStatus` must be Enabled or Disabled."));
        }
        const METHODS: [&str; 6] =
            ["Performance", "Priority", "Weighted", "Geographic", "MultiValue", "Subnet"];
        let method = properties.get("trafficRoutingMethod").and_then(Value::as_str).unwrap_or_default();
        if !METHODS.contains(&method) {
            return Err(ArmApiError::bad_request(format!("`trafficRoutingMethod` is `{method}`.")));
        }
        self.properties = properties;
        self.endpoints = endpoints;
        Ok(self.to_json())
    }

    fn parse_listed_endpoint(&self, endpoint: &Value, replaces: bool) -> Result<Endpoint, ArmApiError> {
        let body =
            endpoint.as_object().ok_or_else(|| ArmApiError::bad_request("An endpoint must be an object."))?;
        let text = |name: &str| body.get(name).and_then(Value::as_str).unwrap_or_default();
        let kind = text("type").rsplit('/').next().and_then(canonical_kind);
        let kind = kind.ok_or_else(|| ArmApiError::bad_request("An endpoint needs its `type`."))?;
        let name = text("name");
        if name.is_empty() {
            return Err(ArmApiError::bad_request("An endpoint needs its `name`."));
        }
        let previous = self.position(kind, name).map(|index| &self.endpoints[index]).filter(|_| !replaces);
        parse_endpoint(kind, name, body, previous)
    }
}

fn parse_endpoint(
    kind: &str,
    name: &str,
    body: &Object,
    previous: Option<&Endpoint>,
) -> Result<Endpoint, ArmApiError> {
    let Some(Value::Object(patch)) = body.get("properties") else {
        return Err(ArmApiError::bad_request("`properties` must be an object."));
    };
    let mut properties = previous.map(|previous| previous.properties.clone()).unwrap_or_default();
    properties.extend(patch.clone());
    properties.remove("endpointMonitorStatus");
    let to_text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let status = properties.entry("endpointStatus").or_insert(json!("Enabled"));
    if !matches!(status.as_str(), Some("Enabled" | "Disabled")) {
        return Err(ArmApiError::bad_request("`endpointStatus` must be Enabled or Disabled."));
    }
    properties.entry("weight").or_insert(json!(1));
    for field in ["weight", "priority"] {
        let Some(value) = properties.get(field).filter(|value| !value.is_null()) else { continue };
        if !value.as_u64().is_some_and(|value| (1..=1_000).contains(&value)) {
            return Err(ArmApiError::bad_request(format!(
                "`{field}` must be 1 to 1000. To take no traffic, disable it."
            )));
        }
    }
    if kind == "externalEndpoints" && to_text(properties.get("target")).is_empty() {
        return Err(ArmApiError::bad_request("An external endpoint needs its `target`."));
    }
    let name = previous.map_or_else(|| name.to_owned(), |previous| previous.name.clone());
    Ok(Endpoint { name, kind: kind.to_owned(), properties })
}

/// Checks the endpoint limit. Priorities must be unique, and set on all endpoints or on none.
fn check_endpoints(endpoints: &[Endpoint]) -> Result<(), ArmApiError> {
    if endpoints.len() > ENDPOINTS_MAX {
        return Err(ArmApiError::bad_request(format!("A profile has at most {ENDPOINTS_MAX} endpoints.")));
    }
    let priority = |endpoint: &Endpoint| endpoint.properties.get("priority").and_then(Value::as_u64);
    let mut priorities: Vec<u64> = endpoints.iter().filter_map(priority).collect();
    let priority_count = priorities.len();
    priorities.sort_unstable();
    priorities.dedup();
    if priority_count != priorities.len() || (priority_count != 0 && priority_count != endpoints.len()) {
        return Err(ArmApiError::bad_request(
            "Priorities must be unique, and set on all endpoints or on none.",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(value: Value) -> Object {
        value.as_object().cloned().unwrap()
    }

    fn profile() -> Profile {
        let mut profile = Profile::new("s", "g", "fleet", "Weighted", 60);
        for name in ["a", "b"] {
            let body =
                object(json!({ "properties": { "target": format!("{name}.example.com"), "weight": 5 } }));
            assert!(profile.write_endpoint("ExternalEndpoints", name, &body, true).unwrap().0);
        }
        profile
    }

    #[test]
    fn endpoint_patch_merges_and_validates() {
        let mut profile = profile();
        let mut patch = |body| profile.write_endpoint("externalEndpoints", "A", &object(body), false);
        let (created, output) = patch(json!({ "properties": { "endpointStatus": "Disabled" } })).unwrap();
        assert!(!created);
        assert_eq!(output["properties"]["endpointMonitorStatus"], "Disabled");
        assert_eq!(output["properties"]["weight"], 5);
        assert_eq!(patch(json!({ "properties": { "weight": 0 } })).unwrap_err().status, 400);
        assert_eq!(patch(json!({ "properties": { "priority": 1 } })).unwrap_err().status, 400);
    }

    #[test]
    fn profile_patch_changes_weights_atomically() {
        let mut profile = profile();
        let listed = |name: &str, weight: u32| {
            json!({
                "name": name,
                "type": "Microsoft.Network/trafficManagerProfiles/externalEndpoints",
                "properties": { "weight": weight },
            })
        };
        let body = object(json!({ "properties": { "endpoints": [listed("a", 1), listed("b", 1_000)] } }));
        let output = profile.write(&body, false).unwrap();
        assert_eq!(output["properties"]["endpoints"][1]["properties"]["weight"], 1_000);
        assert_eq!(output["properties"]["endpoints"][1]["properties"]["target"], "b.example.com");
        let body = object(json!({ "properties": { "endpoints": [listed("a", 7), listed("b", 1_001)] } }));
        assert!(profile.write(&body, false).is_err());
        assert_eq!(profile.to_json()["properties"]["endpoints"][0]["properties"]["weight"], 1);
    }
}
