//! Resource Manager's descriptions of hubs and DPS instances. They do not affect the emulated services.

use serde_json::{Value, json};

use super::fields::Object;
use crate::config::Config;

pub(crate) const SUBSCRIPTION: &str = "00000000-0000-0000-0000-000000000000";

pub(crate) struct Resource {
    pub(crate) host: String,
    /// A hub's lists, such as `quotaMetrics`, are additional top-level fields.
    pub(crate) json: Value,
}

impl Resource {
    pub(super) fn all(config: &Config) -> Vec<Self> {
        let hubs = config.hubs.iter().map(|hub| {
            let (tier, name) = (format!("{:?}", hub.tier), hub.host.split('.').next());
            let quotas = [("F1", 8_000), ("2", 6_000_000), ("3", 300_000_000)];
            let quota = quotas.iter().find(|(end, _)| tier.ends_with(end)).map_or(400_000, |quota| quota.1);
            let class = match tier.chars().next() {
                Some('F') => "Free",
                Some('B') => "Basic",
                _ => "Standard",
            };
            let events = json!({ "endpoint": "sb://emulated.servicebus.windows.net/", "path": name });
            let fallback = json!({
                "name": "$fallback", "source": "DeviceMessages", "condition": "true", "endpointNames": ["events"], "isEnabled": true,
            });
            let json = json!({
                "sku": { "name": tier, "tier": class, "capacity": hub.units },
                "properties": {
                    "hostName": hub.host, "state": "Active",
                    "eventHubEndpoints": { "events": events }, "routing": { "fallbackRoute": fallback },
                },
                "ConsumerGroups": [{ "name": "$Default" }],
                "quotaMetrics": [{ "name": "TotalMessages", "currentValue": 0, "maxValue": quota * u64::from(hub.units) }],
            });
            Self::new("IotHubs", &hub.host, json, &hub.resource)
        });
        let instances = config.dps.iter().map(|dps| {
            // Azure masks the key of a link.
            let masked = |host| format!("HostName={host};SharedAccessKeyName=iothubowner;SharedAccessKey=****");
            let hubs: Value = dps.hubs.iter().map(|link| json!({ "name": link.host, "connectionString": masked(&link.host) })).collect();
            let policy = format!("{:?}", dps.allocation);
let properties = json!({ "idScope": dps.id_scope, "allocationPolicy": policy, "serviceOperationsHostName": dps.host, "iotHubs": hubs });
            Self::new("provisioningServices", &dps.host, json!({ "properties": properties }), &dps.resource)
        });
        hubs.chain(instances).collect()
    }

    pub(crate) fn is_out_of_messages(&self) -> bool {
        let mut metrics = self.json["quotaMetrics"].as_array().into_iter().flatten();
        let Some(messages) = metrics.find(|metric| metric["name"] == "TotalMessages") else { return false };
        messages["maxValue"].as_u64().is_some_and(|quota| messages["currentValue"].as_u64() >= Some(quota))
    }

    fn new(kind: &str, host: &str, mut json: Value, given: &Object) -> Self {
        let name = host.split('.').next().unwrap_or_default();
        let group = format!("/subscriptions/{SUBSCRIPTION}/resourceGroups/{name}");
        json["id"] = json!(format!("{group}/providers/Microsoft.Devices/{kind}/{name}"));
        json["location"] = json!("westeurope");
        json["name"] = json!(name);
        let mut resource = Self { host: host.to_ascii_lowercase(), json };
        resource.update(given.clone());
        resource
    }

    /// Replaces each given top-level field, and each given field of `properties`.
    pub(crate) fn update(&mut self, given: Object) {
        for (name, value) in given {
            match (&mut self.json[&name], value) {
                (Value::Object(old), Value::Object(new)) if name == "properties" => old.extend(new),
                (old, new) => *old = new,
            }
        }
    }

    pub(crate) fn id(&self) -> Vec<&str> {
        self.json["id"].as_str().unwrap_or_default().split('/').skip(1).collect()
    }
}
