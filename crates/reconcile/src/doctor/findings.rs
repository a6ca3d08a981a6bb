//! Decides from a hub's settings whether it can serve devices. These functions are pure.
//!
//! Hubs are compared by outcome: where messages end up, who can connect, and the limits that apps get. Only what a
//! source has and the target lacks is a finding.

mod admission;
mod condition;
mod delivery;
mod service;

use std::collections::{BTreeMap, BTreeSet};

use berth_azure::hub::Configuration;
use berth_azure::resources::{ConsumerGroup, EndpointHealth, HubResource, QuotaMetric};
use berth_core::{Hub, Tier};
use berth_io::az;
use berth_proto::kinds::CheckKind;
use berth_proto::v1::Check;
use delivery::Delivery;

use super::check::{Subject, names, resource_name};

const OPEN_NETWORK: &str = "allow the devices' addresses in publicNetworkAccess, networkRuleSets and ipFilterRules, \
                            or approve a private endpoint";
const DAY_MS: u64 = 86_400_000;
/// Quotas reset at 00:00 UTC. Before 02:00, the count says too little about the day.
const FORECAST_FROM_MS: u64 = 7_200_000;

/// Maps the form in which a setting is compared to its name in messages.
type Settings = BTreeMap<String, String>;

/// A hub's settings in Azure. A part is `None` if it was not read.
#[derive(Default)]
pub struct HubFacts {
    pub name: String,
    pub resource: HubResource,
    pub groups: Option<Vec<ConsumerGroup>>,
    pub health: Option<Vec<EndpointHealth>>,
    pub messages: Option<QuotaMetric>,
    pub configurations: Option<Vec<Configuration>>,
}

impl HubFacts {
    /// Returns the findings that need no other hub.
    pub fn check_alone(&self) -> Vec<Check> {
        let subject = Subject::new("hub", &self.name);
        let hub = resource_name(&self.name);
        let properties = &self.resource.properties;
        let delivery = Delivery::new(&properties.routing);
        let mut checks = Vec::new();
        if !properties.is_active() {
            let message =
                format!("it cannot serve devices, because its state in Azure is {}", properties.state);
            let fix = "use another hub, or look for the cause in the hub's activity log";
            checks.push(subject.problem("HUB_NOT_ACTIVE", &message, fix));
        }
        if admission::is_closed(properties) {
            let message =
                "no device can connect: it admits no public address and has no approved private endpoint";
            checks.push(subject.problem("DEVICE_ACCESS", message, OPEN_NETWORK));
        }
        if !delivery.delivers_telemetry() {
            let message = "it drops telemetry, because no route for device messages is enabled";
            let fix = format!("`{}`", az::enable_fallback_route(hub));
            checks.push(subject.problem(CheckKind::TelemetryDropped, message, &fix));
        }
        let is_bad = |id| {
            let mut entries = self.health.iter().flatten().filter(|entry| same(&entry.endpoint_id, id));
            entries.any(|entry| same(&entry.health_status, "unhealthy") || same(&entry.health_status, "dead"))
        };
        let used = delivery.used_endpoints();
        let bad = properties.endpoints().filter(|(_, endpoint)| is_bad(&endpoint.id));
        let bad = bad.map(|(name, _)| name).filter(|name| used.contains(&name.to_lowercase()));
        let unhealthy = names(bad).map(|names| {
            let fix = "check that they exist, and that the hub may write to them";
            subject.warning("ENDPOINT_UNHEALTHY", &format!("it has unhealthy endpoints: {names}"), fix)
        });
        checks.extend(unhealthy);
        checks
    }

    /// Returns a result if the addresses that the hub admits are unknown.
    pub fn address_gap(&self) -> Option<Check> {
        let mask = admission::unreadable_mask(&self.resource.properties)?;
        let message = format!("addresses not checked: `{mask}` is not an IPv4 address or CIDR range");
        Some(Subject::new("hub", &self.name).incomplete(&message, "compare the IP filters yourself"))
    }

    pub fn compare_topology(&self, hub: &Hub) -> Vec<Check> {
        let (subject, Hub { name, tier, units, .. }) = (Subject::new("hub", &hub.name), hub);
        let (sku, capacity) = (self.resource.sku.name.to_ascii_lowercase(), self.resource.sku.capacity);
        let agrees = *tier == Tier::Unknown || same(&sku, &tier.to_string()) && capacity == *units;
        let size = (!agrees).then(|| {
            let message = format!("Azure has {capacity} x {}, not {units} x {tier}", self.resource.sku.name);
            let fix = format!("`berth hub update {name} --tier {sku} --units {capacity}`");
            subject.warning("TIER_DIFFERS", &message, &fix)
        });
        let exists = |name: &str, url: &str| {
            self.resource.properties.endpoints().any(|(actual, endpoint)| match &endpoint.url {
                Some(actual) => same(actual, url.trim_end_matches('/')),
                None => same(actual, name),
            })
        };
        let stale = hub.routing.iter().filter(|(name, url)| !exists(name, url));
        let routing = names(stale.map(|(name, _)| name.as_str())).map(|names| {
            let message = format!("no endpoint has the URL that the topology gives for {names}");
            subject.warning(
                "ROUTING_DIFFERS",
                &message,
                "correct `routing` in the topology file, and apply it",
            )
        });
        size.into_iter().chain(routing).collect()
    }

    /// Returns a problem if this target admits none of the addresses that one of its sources admits.
    fn check_excluded(&self, sources: &[(&Self, f64)]) -> Option<Check> {
        let target = &self.resource.properties;
        let excluded =
            sources.iter().filter(|(source, _)| admission::are_disjoint(&source.resource.properties, target));
        let hubs = names(excluded.map(|(source, _)| source.name.as_str()))?;
        let message = format!("no device of {hubs} can connect: it admits none of their addresses");
        Some(Subject::new("hub", &self.name).problem("DEVICE_ACCESS", &message, OPEN_NETWORK))
    }

    /// Returns what this target lacks. Each source comes with the share of its devices that moves here.
    pub fn compare_sources(&self, sources: &[(&Self, f64)], now_ms: u64) -> Vec<Check> {
        let subject = Subject::new("hub", &self.name);
        let hub = resource_name(&self.name);
        let compare = |kind: &str, verb, lost: &dyn Fn(&Self) -> Vec<String>, fix: &str| {
            let mut missing = Vec::new();
            let mut hubs = BTreeSet::new();
            for (source, _) in sources {
                for name in lost(source) {
                    missing.push(name);
                    hubs.insert(source.name.as_str());
                }
            }
            let fix = fix.replace("SOURCE", resource_name(hubs.first()?)).replace("TARGET", hub);
            let missing = names(missing.iter().map(String::as_str))?;
            Some(subject.warning(kind, &format!("unlike {}, it {verb} {missing}", names(hubs)?), &fix))
        };
        let target = &self.resource.properties;
        let delivery = Delivery::new(&target.routing);
        let deliveries =
            |source: &Self| Delivery::new(&source.resource.properties.routing).lost_at(&delivery);
        let callers = |source: &Self| admission::lost(&source.resource.properties, target);
        let limits = |source: &Self| service::lost(&source.resource.properties, target);
        let groups = |source: &Self| missing(source.groups(), self.groups());
        let deployed = |source: &Self| missing(source.deployed(), self.deployed());
        let features = |source: &Self| missing(Some(source.features()), Some(self.features()));
        let add_routes = &format!("compare its routes with `{}`", az::show_routes("SOURCE"));
        let add_group = &format!("`{}`", az::create_consumer_group("TARGET"));
        let copy = &format!(
            "delete any differing one at TARGET, then copy with `{}`; {}",
            az::copy_configurations("SOURCE", "TARGET"),
            az::COPY_CAUTION
        );
        let review = "check that devices and apps do not need this, or change the hub's settings";

        let checks = [
            self.check_excluded(sources),
            compare("ROUTE_MISSING", "does not deliver", &deliveries, add_routes),
            compare("CONSUMER_GROUP_MISSING", "lacks the consumer groups", &groups, add_group),
            compare("CONFIGURATION_DIFFERS", "has no configuration equal to", &deployed, copy),
            compare("DEVICE_ACCESS", "refuses", &callers, review),
            compare("FEATURE_MISSING", "lacks", &features, review),
            compare("LIMIT_LOWER", "has", &limits, review),
            self.check_messages(&subject, sources, now_ms),
        ];
        checks.into_iter().flatten().collect()
    }

    fn check_messages(&self, subject: &Subject, sources: &[(&Self, f64)], now_ms: u64) -> Option<Check> {
        let today = self.messages.as_ref()?;
        if today.max_value > 0 && today.current_value >= today.max_value {
            return Some(subject.out_of_messages());
        }
        let fix = format!("`{}`", az::set_units(&self.name));
        Some(subject.warning("MESSAGE_QUOTA", &self.forecast(sources, now_ms)?, &fix))
    }

    fn forecast(&self, sources: &[(&Self, f64)], now_ms: u64) -> Option<String> {
        let (quota, elapsed_ms) = (self.messages.as_ref()?.max_value, now_ms % DAY_MS);
        let today = |facts: &Self| facts.messages.as_ref().map_or(0.0, |metric| metric.current_value as f64);
        let added: f64 = sources.iter().map(|(source, share)| today(source) * share).sum();
        let daily = (today(self) + added) * DAY_MS as f64 / elapsed_ms as f64;
        (elapsed_ms >= FORECAST_FROM_MS && daily > quota as f64)
            .then(|| format!("it would get about {daily:.0} messages a day, but its quota is {quota}"))
    }

    pub fn is_basic(&self) -> bool {
        self.resource.sku.name.starts_with('B')
    }

    fn groups(&self) -> Option<Settings> {
        Some(
            self.groups
                .as_ref()?
                .iter()
                .map(|group| (group.name.to_lowercase(), group.name.clone()))
                .collect(),
        )
    }

    fn deployed(&self) -> Option<Settings> {
        let entry = |Configuration { id, target_condition, priority, content_hash }: &Configuration| {
            let condition = condition::cases(target_condition.as_deref().unwrap_or_default());
            (format!("{id} {condition:?} {} {content_hash:?}", priority.unwrap_or_default()), id.clone())
        };
        Some(self.configurations.as_ref()?.iter().map(entry).collect())
    }

    fn features(&self) -> Settings {
        let hub = &self.resource.properties;
        let all = [
            ("twins and other features that a Basic tier omits", !self.is_basic()),
            ("file upload storage", hub.upload_storage().is_some()),
            ("file upload notifications", hub.enable_file_upload_notifications),
        ];
        // A namespace gives its issuing CA only to its own hubs. Elsewhere, a device with a managed certificate cannot connect.
        let namespace = hub.namespace().map(|id| {
            let name = id.rsplit('/').next().unwrap_or(id);
            (id.to_ascii_lowercase(), format!("a link to the Device Registry namespace `{name}`"))
        });
        let set = all.iter().filter(|(_, is_set)| *is_set);
        set.map(|&(name, _)| (name.to_owned(), name.to_owned())).chain(namespace).collect()
    }
}

/// Names the settings that only the source has, if both hubs were read.
fn missing(source: Option<Settings>, target: Option<Settings>) -> Vec<String> {
    let Some(target) = target else { return Vec::new() };
    source.into_iter().flatten().filter(|(key, _)| !target.contains_key(key)).map(|(_, name)| name).collect()
}

fn same(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b)
}

#[cfg(test)]
mod tests;
