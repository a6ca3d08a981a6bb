//! Converts Azure's resources to the entries of a topology file. It omits every field that an operator decides.

use std::collections::{BTreeMap, BTreeSet};

use berth_azure::resources::{DpsResource, HubProperties, HubResource};
use berth_core::secret::looks_secret;
use berth_core::{HubName, StampName, check_routing, redact_routing};
use serde_json::{Value, json};

use super::DiscoverArgs;
use crate::topology::export::{TopologyExport, without_nulls};

type Warnings = BTreeSet<String>;

pub(super) fn topology(
    args: &DiscoverArgs,
    resources: &[HubResource],
    instances: &[DpsResource],
    warnings: &mut Warnings,
) -> TopologyExport {
    let (mut regions, mut hubs) = (BTreeMap::<_, BTreeSet<_>>::new(), BTreeMap::new());
    for hub in resources {
        let Some(name) = hub_name(&hub.properties.host_name) else {
            warnings.insert(format!("omitted {}, which has no host name yet", hub.id));
            continue;
        };
        if !hub.properties.is_active() {
            let state = &hub.properties.state;
            warnings.insert(format!(
                "{name} is in the state {state} and cannot serve devices; remove it from the file, or run \
                 `berth hub cordon {name}` after applying it"
            ));
        }
        let stamp = stamp(hub, resources, args.stamp_tag.as_deref(), warnings);
        regions.entry(stamp.clone()).or_default().insert(hub.location.to_lowercase().replace(' ', ""));
        let tier = crate::parse::tier(&hub.sku.name).is_ok().then_some(&hub.sku.name);
        if tier.is_none() {
            warnings.insert(format!("omitted the unknown tier `{}` of {name}", hub.sku.name));
        }
        let (units, routing) = (tier.map(|_| hub.sku.capacity), routing(&hub.properties, warnings));
        let entry = json!({ "name": name, "stamp": stamp, "tier": tier, "units": units, "routing": routing });
        hubs.insert(name, without_nulls(entry));
    }
    let mut scopes = BTreeMap::new();
    for DpsResource { id, properties: dps } in instances {
        let (Some(name), Some(host)) = (&dps.id_scope, &dps.service_operations_host_name) else {
            warnings.insert(format!("omitted {id}, which has no ID scope yet"));
            continue;
        };
        let links = dps.iot_hubs.iter().flatten().filter_map(|link| hub_name(link.name.as_str()));
        let (found, others): (BTreeSet<_>, _) = links.partition(|hub| hubs.contains_key(hub));
        warnings.extend(others.iter().map(|hub| format!("scope {name} links {hub}; add its --subscription")));
        let knows_links = !found.is_empty() || !others.is_empty();
        if !knows_links {
            warnings.insert(format!(
                "omitted the links of scope {name}: its DPS instance lists no hubs, and may belong to a Device Registry \
                 namespace; set them with `berth scope update {name} --linked-hub HUB`"
            ));
        } else if dps.is_in_namespace() {
            warnings.insert(format!(
                "scope {name} keeps its links, because DPS does not list the hubs of its Device Registry namespace; \
                 add any new one to `linked_hubs`"
            ));
        }
        let entry = json!({
            "name": name, "service_host": host.as_str(), "credential_ref": args.dps_credential,
            "initial_credential_ref": args.dps_credential.is_none().then_some("managed-identity"),
            "read_through": args.read_through.then_some(true),
            "linked_hubs": knows_links.then_some(found), "linked_if_present": (!others.is_empty()).then_some(others),
            "keep_links": (knows_links && dps.is_in_namespace()).then_some(true),
        });
        scopes.insert(name, without_nulls(entry));
    }
    let stamps = regions.iter().map(|(name, regions)| match regions.len() {
        1 => json!({ "name": name, "initial_labels": { "region": regions.first() } }),
        _ => json!({ "name": name }),
    });
    let (hubs, scopes) = (hubs.into_values().collect(), scopes.into_values().collect());
    TopologyExport { stamps: stamps.collect(), hubs, scopes, routes: Vec::new() }
}

fn hub_name(host: &str) -> Option<String> {
    Some(HubName::parse(host).ok()?.for_apps().to_string())
}

/// Names a hub's stamp. Azure ignores the case of resource groups and tag names, and does not always preserve it.
fn stamp(hub: &HubResource, all: &[HubResource], tag: Option<&str>, warnings: &mut Warnings) -> String {
    let segment = |hub: &HubResource, index| hub.id.split('/').nth(index).unwrap_or_default().to_lowercase();
    let (subscription, group) = (segment(hub, 2), segment(hub, 4));
    let value = tag.and_then(|tag| {
        let value = hub.tags.iter().find(|(name, _)| name.to_lowercase() == tag.to_lowercase());
        let value =
            value.map(|(_, value)| value.trim()).filter(|value| !value.is_empty() && !looks_secret(value));
        if value.is_none() {
            let host = &hub.properties.host_name;
            warnings
                .insert(format!("{host} has no usable tag `{tag}`, so its resource group names its stamp"));
        }
        value.map(str::to_lowercase)
    });
    let repeats = value.is_none()
        && all.iter().any(|other| segment(other, 4) == group && segment(other, 2) != subscription);
    let name = value.unwrap_or(group);
    let (key, cause) = match StampName::parse(&name) {
        _ if repeats => (format!("{subscription}/{name}"), "is in several subscriptions"),
        Ok(_) => return name,
        Err(_) => (name.clone(), "is not a valid stamp name"),
    };
    // FNV-1a. A different hash would rename the stamps of existing topologies.
    let hash =
        key.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let words =
        Vec::from_iter(name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()));
    let stamp = format!("{:.54}-{hash:08x}", words.join("-")).trim_start_matches('-').to_owned();
    warnings.insert(format!("`{name}` {cause}; its stamp in {subscription} is `{stamp}`"));
    stamp
}

/// Returns the endpoints that the topology accepts. Those of enabled routes take precedence.
fn routing(hub: &HubProperties, warnings: &mut Warnings) -> Value {
    let routes =
        hub.routing.routes.iter().chain(&hub.routing.fallback_route).filter(|route| route.is_enabled);
    let used = BTreeSet::from_iter(routes.flat_map(|route| &route.endpoint_names).map(String::as_str));
    let mut endpoints = Vec::from_iter(hub.endpoints());
    endpoints.sort_by_key(|(name, _)| (!used.contains(name), *name));
    let mut routing = BTreeMap::new();
    for (name, endpoint) in endpoints {
        routing.insert(name.to_owned(), endpoint.url.clone().unwrap_or_default());
        let cause = match check_routing(&routing) {
            _ if endpoint.url.is_none() => "Azure shows no URL for it".to_owned(),
            Err(error) => error.to_string(),
            Ok(()) if redact_routing(&routing) != routing => "it looks like a secret".to_owned(),
            Ok(()) => continue,
        };
        routing.remove(name);
        warnings.insert(format!("omitted the endpoint `{name}` of {}: {cause}", hub.host_name));
    }
    json!(routing)
}
