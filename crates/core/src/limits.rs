//! Azure's quotas, and the share of them that Berth may use.

use std::collections::BTreeMap;

use crate::{Hub, HubEndpoint, HubName, Scope, ScopeName, Tier};

/// Service API calls per minute of one DPS instance (DPS, quotas and limits).
pub const DPS_OPERATIONS_PER_MINUTE: u64 = 1_000;
/// Device registrations per minute of one DPS instance (DPS, quotas and limits).
pub const DPS_REGISTRATIONS_PER_MINUTE: u64 = 1_000;
/// Maximum number of devices and modules in one hub (IoT Hub, quotas and throttling).
pub const HUB_DEVICES_MAX: u64 = 1_000_000;
/// Maximum enrollments per bulk call. Berth assumes that the call counts as one operation; Azure does not document it.
pub const DPS_BULK_ENROLLMENTS_MAX: u64 = 10;
/// Berth's share of each hub quota, in percent. Devices that move need the rest.
pub const HUB_PERCENT: u64 = 60;
/// The most registrations that migrations may cause, in percent of DPS's operation quota. Azure may count a
/// registration as an operation, and each one also needs a read.
pub const REGISTRATIONS_PERCENT_MAX: u64 = 45;
/// The share of a scope's budget for checks of devices that show no sign of a move, in percent.
pub const POLLS_PERCENT: u64 = 5;
/// Per hub unit, in tiers F1 to S2 (IoT Hub, quotas and throttling).
const QUERIES_PER_MINUTE: u64 = 20;
const QUERIES_PER_MINUTE_TIER_3: u64 = 1_000;
/// Per hub unit, in all tiers except B3 and S3 (IoT Hub, quotas and throttling).
const REGISTRY_OPERATIONS_PER_MINUTE: u64 = 100;
/// Per hub unit, in tiers B3 and S3.
const REGISTRY_OPERATIONS_PER_MINUTE_TIER_3: u64 = 5_000;
/// Per hub, in tiers F1, B1 and S1 (IoT Hub, quotas and throttling).
const CONNECTIONS_PER_SECOND_MIN: u64 = 100;
/// Per hub unit, in tiers F1, B1 and S1.
const CONNECTIONS_PER_SECOND: u64 = 12;
/// Per hub unit, in tiers B2 and S2.
const CONNECTIONS_PER_SECOND_TIER_2: u64 = 120;
/// Per hub unit, in tiers B3 and S3.
const CONNECTIONS_PER_SECOND_TIER_3: u64 = 6_000;

/// Quotas that differ from Azure's documented values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuotaConfig {
    /// Multiplier for every quota that has no entry below. 0 means 1.
    pub factor: u32,
    /// DPS operations per minute, by scope.
    pub operations: BTreeMap<ScopeName, u32>,
    /// Device registrations per minute, by scope.
    pub registrations: BTreeMap<ScopeName, u32>,
    /// Multiplier for the throttles of a hub.
    pub hub_factors: BTreeMap<HubName, u32>,
}

impl QuotaConfig {
    /// Returns the operation limit of a DPS instance, per minute.
    pub fn dps_operations(&self, scope: &Scope) -> u64 {
        self.dps_limit(&self.operations, scope, DPS_OPERATIONS_PER_MINUTE)
    }

    /// Returns the registration limit of a DPS instance, per minute.
    pub fn dps_registrations(&self, scope: &Scope) -> u64 {
        self.dps_limit(&self.registrations, scope, DPS_REGISTRATIONS_PER_MINUTE)
    }

    /// Returns the messages that a hub allows each day (IoT Hub, quotas and throttling). Each twin read uses one.
    pub fn daily_messages(&self, hub: &Hub) -> u64 {
        let per_unit = match hub.tier {
            Tier::F1 => 8_000,
            Tier::B1 | Tier::S1 | Tier::Unknown => 400_000,
            Tier::B2 | Tier::S2 => 6_000_000,
            Tier::B3 | Tier::S3 => 300_000_000,
        };
        self.hub_factor(hub) * hub_units(hub) * per_unit
    }

    /// Returns the operations per minute that Berth may use.
    pub fn operation_budget(&self, scope: &Scope) -> u64 {
        self.dps_operations(scope) * u64::from(scope.budget_percent) / 100
    }

    /// Returns the registrations per minute that migrations may cause.
    pub fn registration_budget(&self, scope: &Scope) -> u64 {
        self.registration_share(scope).min(self.dps_operations(scope) * REGISTRATIONS_PERCENT_MAX / 100)
    }

    /// Returns the scope's share of the registration quota, before [`REGISTRATIONS_PERCENT_MAX`] applies.
    pub(crate) fn registration_share(&self, scope: &Scope) -> u64 {
        self.dps_registrations(scope) * u64::from(scope.budget_percent) / 100
    }

    /// Returns the multiplier for the throttles of a hub.
    pub fn hub_factor(&self, hub: &Hub) -> u64 {
        let endpoints = HubEndpoint::ALL.into_iter().filter(|_| !self.hub_factors.is_empty());
        let entries = endpoints
            .filter_map(|endpoint| self.hub_factors.get_key_value(&hub.name.with_endpoint(endpoint)));
        entries.min().map_or(self.factor, |(_, factor)| *factor).max(1).into()
    }

    /// Returns the registry operation limit of a hub, per minute.
    pub fn hub_registry(&self, hub: &Hub) -> u64 {
        hub_registry_limit(hub).saturating_mul(self.hub_factor(hub))
    }

    /// Returns the registry operations per minute that Berth may use at a hub.
    pub fn registry_budget(&self, hub: &Hub) -> u64 {
        self.hub_registry(hub) * HUB_PERCENT / 100
    }

    /// Returns the queries per minute that Berth may use at a hub.
    pub fn query_budget(&self, hub: &Hub) -> u64 {
        let per_unit = match hub.tier {
            Tier::B3 | Tier::S3 => QUERIES_PER_MINUTE_TIER_3,
            _ => QUERIES_PER_MINUTE,
        };
        self.hub_factor(hub) * per_unit * hub_units(hub) * HUB_PERCENT / 100
    }

    fn dps_limit(&self, limits: &BTreeMap<ScopeName, u32>, scope: &Scope, documented: u64) -> u64 {
        let entry = limits.iter().find(|(name, _)| name.as_str().eq_ignore_ascii_case(scope.name.as_str()));
        entry.map_or(documented * u64::from(self.factor.max(1)), |(_, limit)| (*limit).into())
    }
}

/// Returns the registry operations per minute of one hub unit. An unknown tier counts as the lowest.
pub fn unit_registry_limit(hub: &Hub) -> u64 {
    match hub.tier {
        Tier::B3 | Tier::S3 => REGISTRY_OPERATIONS_PER_MINUTE_TIER_3,
        _ => REGISTRY_OPERATIONS_PER_MINUTE,
    }
}

/// Returns a hub's registry operations per minute.
pub fn hub_registry_limit(hub: &Hub) -> u64 {
    unit_registry_limit(hub) * hub_units(hub)
}

/// Returns a hub's new connections per second. An unknown tier counts as the lowest.
pub fn hub_connection_limit(hub: &Hub) -> u64 {
    let units = hub_units(hub);
    match hub.tier {
        Tier::B3 | Tier::S3 => CONNECTIONS_PER_SECOND_TIER_3 * units,
        Tier::B2 | Tier::S2 => CONNECTIONS_PER_SECOND_TIER_2 * units,
        Tier::Unknown | Tier::F1 | Tier::B1 | Tier::S1 => {
            (CONNECTIONS_PER_SECOND * units).max(CONNECTIONS_PER_SECOND_MIN)
        }
    }
}

/// Returns a hub's units, or 1 if they are not configured.
pub fn hub_units(hub: &Hub) -> u64 {
    u64::from(hub.units.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Capacity, HubNo, PlaceState, Revision, StampNo};

    #[test]
    fn limits_follow_tier_and_units() {
        let hub = |tier, units| Hub {
            no: HubNo(1),
            name: HubName::parse("h.example").unwrap(),
            stamp: StampNo(1),
            state: PlaceState::Active,
            capacity: Capacity::default(),
            tier,
            units,
            routing: crate::Routing::new(),
            revision: Revision(1),
        };
        for (tier, units, registry, connections) in [
            (Tier::Unknown, 0, 100, 100),
            (Tier::S1, 1, 100, 100),
            (Tier::S1, 8, 800, 100),
            (Tier::B1, 9, 900, 108),
            (Tier::S2, 2, 200, 240),
            (Tier::S3, 3, 15_000, 18_000),
            (Tier::B3, 1, 5_000, 6_000),
        ] {
            let hub = hub(tier, units);
            assert_eq!(
                (hub_registry_limit(&hub), hub_connection_limit(&hub)),
                (registry, connections),
                "{tier}"
            );
        }
    }
}
