//! Stamps, hubs, scopes, routes and their usage.

use std::collections::BTreeMap;

use berth_proto::v1;

use crate::common::{Capacity, Header};
use crate::format::{amount, each, nonzero, text};
use crate::names::Name;

/// URLs of a hub's routing endpoints, by name.
pub type Endpoints = BTreeMap<String, String>;

pub fn endpoints(hub: &str, routing: &BTreeMap<String, v1::Routing>) -> Endpoints {
    routing.get(hub).map(|routing| routing.endpoints.clone()).unwrap_or_default()
}

documents! {
    /// A deployment stamp.
    Stamp(stamp: &v1::Stamp) {
        name: String = stamp.name.clone(),
        state: Name<v1::AcceptState> = Name::new(stamp.state),
        labels: BTreeMap<String, String> = stamp.labels.clone(),
        capacity: Capacity = Capacity::new(stamp.capacity),
        app_endpoint: Option<String> = text(&stamp.app_endpoint),
        cost: Option<Price> = stamp.cost.as_ref().map(Price::new),
        revision: u64 = stamp.revision,
    }

    /// A stamp's configured cost. Amounts are decimal strings.
    Price(cost: &v1::Cost) {
        currency: Option<String> = text(&cost.currency),
        fixed_per_month: String = amount(cost.fixed_micros_per_month),
        per_device_month: String = amount(cost.device_micros_per_month),
    }

    /// An IoT hub.
    Hub(hub: &v1::Hub, routing: &BTreeMap<String, v1::Routing>)
    let v1::Hub { name, stamp, state, capacity, tier, units, revision } = hub {
        name: String = name.clone(),
        stamp: String = stamp.clone(),
        state: Name<v1::AcceptState> = Name::new(*state),
        capacity: Capacity = Capacity::new(*capacity),
        tier: Option<Name<v1::HubTier>> = Name::optional(*tier),
        units: Option<u32> = nonzero(*units),
        routing: Endpoints = endpoints(name, routing),
        /// True if the hub has the condition `HUB_DOWN` or `EVACUATED_HUB_DOWN`. Only the command line sets it.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        #[schemars(skip)]
        down: bool = false,
        revision: u64 = *revision,
    }

    /// A DPS instance, named by its ID scope.
    Scope(scope: &v1::Scope) {
        name: String = scope.name.clone(),
        service_host: Option<String> = text(&scope.service_host),
        credential_ref: Option<String> = text(&scope.credential_ref),
        linked_hubs: Vec<String> = scope.linked_hubs.clone(),
        budget_percent: u32 = scope.budget_percent,
        repair: Name<v1::RepairRule> = Name::new(scope.repair),
        read_through: bool = scope.read_through,
        revision: u64 = scope.revision,
    }

    /// Maps a host or tenant to a stamp.
    Route(route: &v1::Route) {
        key: String = route.key.clone(),
        stamp: String = route.stamp.clone(),
        revision: u64 = route.revision,
    }

    /// The stamp that serves a host or tenant.
    RouteLookup(response: &v1::LookupRouteResponse) {
        key: String = response.key.clone(),
        stamp: String = response.stamp.clone(),
        app_endpoint: String = response.app_endpoint.clone(),
        state: Name<v1::AcceptState> = Name::new(response.state),
        revision: u64 = response.revision,
    }

    /// The result of changing the state of a hub or stamp.
    StateChange(name: &str, dry_run: bool, response: &v1::SetStateResponse) {
        name: String = name.to_owned(),
        state: Name<v1::AcceptState> = Name::new(response.state),
        changed: bool = response.changed,
        dry_run: bool = dry_run,
        header: Option<Header> = Header::of(&response.header),
    }

    /// Device counts of stamps and hubs.
    CapacityReport(response: &v1::GetCapacityResponse, observed: &v1::GetObservationsResponse) {
        stamps: Vec<StampUsage> = each(&response.stamps, |usage| StampUsage::new(usage, observed)),
        hubs: Vec<HubUsage> = each(&response.hubs, |usage| HubUsage::new(usage, observed)),
        header: Option<Header> = Header::of(&response.header),
    }

    Usage(usage: &v1::Usage) {
        name: String = usage.name.clone(),
        state: Name<v1::AcceptState> = Name::new(usage.state),
        devices: u64 = usage.devices,
        /// Capacity that migrations have reserved.
        reserved: u64 = usage.reserved,
        capacity: Capacity = Capacity::new(usage.capacity),
        headroom: Option<u64> = usage.headroom,
    }

    StampUsage(usage: &v1::Usage, observed: &v1::GetObservationsResponse) {
        #[serde(flatten)]
        usage: Usage = Usage::new(usage),
        /// The retired ones among the devices, at most a minute ago. Null unless the leader has counted them.
        retired: Option<u64> = count_retired(observed, usage, |hub| &hub.stamp),
        cost: Option<Price> = usage.cost.as_ref().map(Price::new),
        total_per_month: String = amount(usage.total_micros_per_month),
        per_device_month: Option<String> = usage.micros_per_device_month.map(amount),
    }

    HubUsage(usage: &v1::Usage, observed: &v1::GetObservationsResponse) {
        #[serde(flatten)]
        usage: Usage = Usage::new(usage),
        /// The retired ones among the devices, at most a minute ago. Null unless the leader has counted them.
        retired: Option<u64> = count_retired(observed, usage, |hub| &hub.hub),
        stamp: String = usage.stamp.clone(),
    }
}

fn count_retired(
    observed: &v1::GetObservationsResponse,
    usage: &v1::Usage,
    place: fn(&v1::RetiredDevices) -> &String,
) -> Option<u64> {
    let hubs = observed.retired_devices.iter().filter(|hub| *place(hub) == usage.name);
    observed.retired_devices_counted.then(|| hubs.map(|hub| hub.devices).sum())
}
