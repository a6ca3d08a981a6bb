//! Works out who can connect to a hub.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_azure::resources::{HubProperties, IpRule};
use ipnet::Ipv4Net;

use super::{names, same};

/// Returns true if the hub admits no device at all.
pub fn is_closed(hub: &HubProperties) -> bool {
    private_endpoints(hub) == 0
        && ranges(&[hub], |address| admits(hub, address)).is_some_and(|open| open.is_empty())
}

/// Returns true if both hubs admit devices, but no device can connect to both.
pub fn are_disjoint(source: &HubProperties, target: &HubProperties) -> bool {
    let hubs = [source, target];
    let shared = ranges(&hubs, |address| admits(source, address) && admits(target, address));
    hubs.iter().all(|hub| private_endpoints(hub) == 0 && !is_closed(hub))
        && shared.is_some_and(|shared| shared.is_empty())
}

/// Describes the callers that only `source` admits.
pub fn lost(source: &HubProperties, target: &HubProperties) -> Vec<String> {
    let accepted = credentials(target);
    let mut lost = Vec::from_iter(credentials(source).difference(&accepted).map(ToString::to_string));
    // These cases have findings of their own.
    if is_closed(target) || are_disjoint(source, target) {
        return lost;
    }
    let refused = ranges(&[source, target], |address| admits(source, address) && !admits(target, address));
    if let Some(refused) = names(refused.iter().flatten().map(String::as_str)) {
        lost.push(format!("the addresses {refused} (publicNetworkAccess, networkRuleSets or ipFilterRules)"));
    }
    let needed = private_endpoints(source);
    let present = private_endpoints(target);
    if present < needed {
        lost.push(format!("private networks (approved private endpoints: {present}, not {needed})"));
    }
    lost
}

/// Returns an `ipMask` that is neither an IPv4 address nor a CIDR range. It leaves the hub's addresses unknown.
pub fn unreadable_mask(hub: &HubProperties) -> Option<&str> {
    Some(&rules(hub).find(|rule| network(rule).is_none())?.ip_mask)
}

fn credentials(hub: &HubProperties) -> BTreeSet<&'static str> {
    let all = [
        ("device keys (disableDeviceSAS)", !hub.disable_device_sas),
        ("module keys (disableModuleSAS)", !hub.disable_module_sas),
        ("shared access policies (disableLocalAuth)", !hub.disable_local_auth),
        ("TLS before 1.2 (minTlsVersion)", hub.min_tls_version.as_str() < "1.2"),
        ("TLS 1.2 (minTlsVersion)", hub.min_tls_version.as_str() < "1.3"),
    ];
    all.into_iter().filter(|(_, is_accepted)| *is_accepted).map(|(name, _)| name).collect()
}

fn private_endpoints(hub: &HubProperties) -> usize {
    let states = hub
        .private_endpoint_connections
        .iter()
        .map(|one| &one["properties"]["privateLinkServiceConnectionState"]);
    states.filter_map(|state| state["status"].as_str()).filter(|status| same(status, "Approved")).count()
}

fn admits(hub: &HubProperties, address: Ipv4Addr) -> bool {
    if same(&hub.public_network_access, "Disabled") || !allows(&hub.ip_filter_rules, address, true) {
        return false;
    }
    let Some(set) = &hub.network_rule_sets else { return true };
    allows(&set.ip_rules, address, same(&set.default_action, "Allow"))
}

/// Returns the decision of the first rule that matches, or else `default`.
fn allows(rules: &[IpRule], address: Ipv4Addr, default: bool) -> bool {
    for rule in rules {
        if network(rule).is_some_and(|network| network.contains(&address)) {
            return !same(&rule.action, "Reject");
        }
    }
    default
}

/// Lists the ranges of selected addresses. `selects` must change only where a rule of `hubs` starts or ends.
fn ranges(hubs: &[&HubProperties], selects: impl Fn(Ipv4Addr) -> bool) -> Option<Vec<String>> {
    let mut starts = BTreeSet::from([0]);
    for rule in hubs.iter().flat_map(|hub| rules(hub)) {
        let network = network(rule)?;
        starts.insert(network.network().to_bits());
        starts.extend(network.broadcast().to_bits().checked_add(1));
    }
    let mut starts = starts.into_iter().map(Ipv4Addr::from_bits);
    let mut ranges = Vec::new();
    while let Some(first) = starts.find(|start| selects(*start)) {
        let last = starts.find(|start| !selects(*start)).map_or(u32::MAX, |next| next.to_bits() - 1);
        ranges.push(format!("{first}-{}", Ipv4Addr::from_bits(last)));
    }
    Some(ranges)
}

fn rules(hub: &HubProperties) -> impl Iterator<Item = &IpRule> {
    hub.network_rule_sets.iter().flat_map(|set| &set.ip_rules).chain(&hub.ip_filter_rules)
}

fn network(rule: &IpRule) -> Option<Ipv4Net> {
    let mask = rule.ip_mask.trim();
    mask.parse().ok().or_else(|| mask.parse::<Ipv4Addr>().ok().map(Ipv4Net::from))
}
