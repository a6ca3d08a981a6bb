//! Estimates a migration's duration from Azure's rate limits, and its effect on cost.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::messages::{format_count, format_duration, pluralize};
use super::{CostChange, LimitKind, LimitOwner, PLAN_LIMITS_MAX, PlannedLimit, PlannedWave};
use crate::disconnect::CALLS_PER_DISCONNECT;
use crate::limits::{
    DPS_BULK_ENROLLMENTS_MAX, HUB_PERCENT, QuotaConfig, hub_connection_limit, hub_units, unit_registry_limit,
};
use crate::{Hub, HubNo, Scope, ScopeNo, Tier, Topology, WaveNo};

/// Berth reads each device's enrollment, keys and registration from DPS.
const READS_PER_DEVICE: u64 = 3;
/// If the source is lost, Berth also reads and deletes each registration record.
const RECORD_OPERATIONS: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct MoveCounts {
    pub(crate) devices: u64,
    pub(crate) enrollment_updates: u64,
}

/// Keyed by wave, source and target.
pub(crate) type MovesByPair = BTreeMap<(WaveNo, HubNo, HubNo), MoveCounts>;
/// Enrollment updates by wave and scope.
pub(crate) type UpdatesByScope = BTreeMap<(WaveNo, ScopeNo), u64>;

pub(crate) struct Estimate {
    pub(crate) limits: Vec<PlannedLimit>,
    pub(crate) waves: Vec<PlannedWave>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rates<'a> {
    pub(crate) quotas: &'a QuotaConfig,
    /// The migration's own limit, in devices.
    pub(crate) per_minute: Option<u32>,
    pub(crate) is_source_lost: bool,
    pub(crate) disconnects: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LimitKey {
    Share(ScopeNo),
    Quota(ScopeNo),
    Registrations(ScopeNo),
    Arrivals(HubNo),
    Departures(HubNo),
    Disconnects(HubNo),
    Connections(HubNo),
    Rate,
}

/// Computes the load on each limit and the duration of each wave.
pub(crate) fn estimate(
    topology: &Topology,
    rates: Rates<'_>,
    by_wave: &[u64],
    moves: &MovesByPair,
    scopes: &UpdatesByScope,
) -> Estimate {
    // Device counts by limit and wave.
    let mut work: BTreeMap<LimitKey, BTreeMap<WaveNo, u64>> = BTreeMap::new();
    let mut add = |key, wave, devices| {
        if devices > 0 {
            *work.entry(key).or_default().entry(wave).or_default() += devices;
        }
    };
    for (&(wave, scope), devices) in scopes {
        add(LimitKey::Share(scope), wave, *devices);
        add(LimitKey::Quota(scope), wave, *devices);
        add(LimitKey::Registrations(scope), wave, *devices);
        if rates.per_minute.is_some() {
            add(LimitKey::Rate, wave, *devices);
        }
    }
    for (&(wave, source, target), counts) in moves {
        if !rates.is_source_lost {
            add(LimitKey::Departures(source), wave, counts.enrollment_updates);
        }
        if rates.disconnects {
            add(LimitKey::Disconnects(source), wave, counts.enrollment_updates);
        }
        add(LimitKey::Arrivals(target), wave, counts.enrollment_updates);
        add(LimitKey::Connections(target), wave, counts.devices);
    }
    let mut waves: Vec<PlannedWave> =
        by_wave.iter().map(|devices| PlannedWave { devices: *devices, duration_ms: 0 }).collect();
    let mut limits: Vec<PlannedLimit> = Vec::new();
    for (key, devices_by_wave) in &work {
        let Some(mut limit) = key.limit(topology, rates) else { continue };
        for (wave, devices) in devices_by_wave {
            let units = key.units(rates, *devices);
            let duration_ms = time_ms(units, limit.per_minute);
            limit.units = limit.units.saturating_add(units);
            limit.duration_ms = limit.duration_ms.saturating_add(duration_ms);
            if let Some(wave) = waves.get_mut(usize::from(wave.0)) {
                wave.duration_ms = wave.duration_ms.max(duration_ms);
            }
        }
        let devices = devices_by_wave.values().fold(0, |sum: u64, devices| sum.saturating_add(*devices));
        limit.arithmetic = key.arithmetic(topology, rates, devices, &limit);
        limits.push(limit);
    }
    // The sort is stable, so ties keep the order of `LimitKey`.
    limits.sort_by_key(|limit| Reverse(limit.duration_ms));
    limits.truncate(PLAN_LIMITS_MAX);
    Estimate { limits, waves }
}

pub(super) fn time_ms(units: u64, per_minute: u64) -> u64 {
    let ms = (u128::from(units) * 60_000).div_ceil(u128::from(per_minute.max(1)));
    u64::try_from(ms).unwrap_or(u64::MAX)
}

/// Returns the DPS operations needed to update the enrollments and confirm the arrivals.
fn dps_operations_for(devices: u64) -> u64 {
    devices.saturating_mul(READS_PER_DEVICE).saturating_add(devices.div_ceil(DPS_BULK_ENROLLMENTS_MAX))
}

/// Returns the most devices that `operations` DPS operations can move.
pub(crate) fn devices_within_dps_operations(operations: u64) -> u64 {
    operations.saturating_mul(DPS_BULK_ENROLLMENTS_MAX) / dps_operations_for(DPS_BULK_ENROLLMENTS_MAX)
}

impl LimitKey {
    fn limit(self, topology: &Topology, rates: Rates<'_>) -> Option<PlannedLimit> {
        let at_scope = |no, kind, per_minute: fn(&QuotaConfig, &Scope) -> u64| {
            let scope = topology.scope(no)?;
            Some((kind, LimitOwner::Scope(scope.name.clone()), per_minute(rates.quotas, scope)))
        };
        let at_hub = |no, kind, per_minute: fn(&QuotaConfig, &Hub) -> u64| {
            let hub = topology.hub(no)?;
            Some((kind, LimitOwner::Hub(hub.name.clone()), per_minute(rates.quotas, hub)))
        };
        let (kind, place, per_minute) = match self {
            Self::Rate => {
                let kind = LimitKind::Rate;
                let (place, per_minute) = (LimitOwner::Migration, rates.per_minute?.into());
                return Some(PlannedLimit {
                    kind,
                    owner: place,
                    per_minute,
                    units: 0,
                    duration_ms: 0,
                    arithmetic: Vec::new(),
                });
            }
            Self::Share(no) => at_scope(no, LimitKind::ScopeShare, QuotaConfig::operation_budget),
            Self::Quota(no) => at_scope(no, LimitKind::ScopeQuota, QuotaConfig::dps_operations),
            Self::Registrations(no) => {
                at_scope(no, LimitKind::ScopeRegistrations, QuotaConfig::registration_budget)
            }
            Self::Arrivals(no) | Self::Departures(no) => {
                at_hub(no, LimitKind::HubRegistry, QuotaConfig::hub_registry)
            }
            Self::Disconnects(no) => at_hub(no, LimitKind::HubRegistry, QuotaConfig::registry_budget),
            Self::Connections(no) => at_hub(no, LimitKind::HubConnections, |quotas, hub| {
                hub_connection_limit(hub).saturating_mul(60 * quotas.hub_factor(hub))
            }),
        }?;
        Some(PlannedLimit {
            kind,
            owner: place,
            per_minute,
            units: 0,
            duration_ms: 0,
            arithmetic: Vec::new(),
        })
    }

    fn units(self, rates: Rates<'_>, devices: u64) -> u64 {
        match self {
            Self::Share(_) | Self::Quota(_) if rates.is_source_lost => {
                dps_operations_for(devices).saturating_add(devices.saturating_mul(RECORD_OPERATIONS))
            }
            Self::Share(_) | Self::Quota(_) => dps_operations_for(devices),
            Self::Disconnects(_) => devices.saturating_mul(CALLS_PER_DISCONNECT),
            Self::Registrations(_)
            | Self::Arrivals(_)
            | Self::Departures(_)
            | Self::Connections(_)
            | Self::Rate => devices,
        }
    }

    /// Formats the calculation for display.
    fn arithmetic(
        self,
        topology: &Topology,
        rates: Rates<'_>,
        devices: u64,
        limit: &PlannedLimit,
    ) -> Vec<String> {
        let (count, units, per_minute) =
            (format_count(devices), format_count(limit.units), format_count(limit.per_minute));
        let duration = format_duration(limit.duration_ms);
        let (each, record) = match rates.is_source_lost {
            true => (READS_PER_DEVICE + RECORD_OPERATIONS, "record read, record deletion, "),
            false => (READS_PER_DEVICE, ""),
        };
        let formula = format!(
            "{count} devices × {each} (enrollment read, keys read, {record}arrival read) + 1 write for every \
             {DPS_BULK_ENROLLMENTS_MAX} of them"
        );
        let raised = |hub: &Hub| match rates.quotas.hub_factor(hub) {
            1 => String::new(),
            factor => format!(" × {} as raised", format_count(factor)),
        };
        let share = |no, quota: fn(&QuotaConfig, &Scope) -> u64| {
            let (percent, quota) =
                topology.scope(no).map_or((0, 0), |scope| (scope.budget_percent, quota(rates.quotas, scope)));
            format!(
                "{percent} % of {} a minute, Berth's share, = {per_minute} a minute: {duration}",
                format_count(quota)
            )
        };
        let hub = |no| topology.hub(no);
        match self {
            Self::Share(no) => {
                vec![format!("{formula} = {units} operations"), share(no, QuotaConfig::dps_operations)]
            }
            Self::Quota(_) => vec![
                format!("{formula} = {units} operations"),
                format!("{per_minute} a minute for all callers: {duration}"),
            ],
            Self::Registrations(no) => vec![
                format!("{count} devices register again = {units} registrations"),
                share(no, QuotaConfig::dps_registrations),
            ],
            Self::Rate => {
                vec![format!("{count} devices at {per_minute} a minute: {duration}")]
            }
            Self::Arrivals(no) | Self::Departures(no) => {
                let action = match self {
                    Self::Arrivals(_) => "creates",
                    _ => "deletes",
                };
                let rate = hub(no).map(|hub| {
                    let (units, raised) = (hub_units(hub), raised(hub));
                    let per_unit = format_count(unit_registry_limit(hub));
                    format!(
                        "{}{units} {} × {per_unit}{raised} = ",
                        describe_tier(hub),
                        pluralize("unit", units)
                    )
                });
                vec![
                    format!("DPS {action} {count} identities on this hub = {units} registry operations"),
                    format!("{}{per_minute} a minute: {duration}", rate.unwrap_or_default()),
                ]
            }
            Self::Disconnects(no) => vec![
                format!(
                    "{count} disconnects × {CALLS_PER_DISCONNECT} (read, disable, enable) = {units} registry operations"
                ),
                format!(
                    "{HUB_PERCENT} % of the hub's quota, Berth's share, = {per_minute} a minute: {duration}"
                ),
                format!(
                    "an IoT Edge device also needs a query, which limits those to {} a minute",
                    format_count(hub(no).map_or(0, |hub| rates.quotas.query_budget(hub)))
                ),
            ],
            Self::Connections(no) => {
                let rate = hub(no).map(|hub| {
                    let (units, raised) = (hub_units(hub), raised(hub));
                    let unit = pluralize("unit", units);
                    format!(
                        "{}{units} {unit}: {}{raised} a second = ",
                        describe_tier(hub),
                        format_count(hub_connection_limit(hub))
                    )
                });
                vec![
                    format!("{count} devices connect to this hub = {units} connections"),
                    format!("{}{per_minute} a minute: {duration}", rate.unwrap_or_default()),
                ]
            }
        }
    }
}

fn describe_tier(hub: &Hub) -> String {
    match hub.tier {
        Tier::Unknown => "tier not set, the smallest is assumed, ".to_owned(),
        tier => format!("tier {tier}, "),
    }
}

/// Returns the change in monthly cost, by currency.
pub(crate) fn costs(topology: &Topology, pairs: &BTreeMap<(HubNo, HubNo), u64>) -> Vec<CostChange> {
    let cost = |hub| topology.hub(hub).and_then(|hub| topology.stamp(hub.stamp)).map(|stamp| &stamp.cost);
    let mut changes: BTreeMap<&str, i128> = BTreeMap::new();
    for (&(source, target), devices) in pairs {
        for (cost, sign) in [(cost(source), -1), (cost(target), 1)] {
            let Some(cost) = cost.filter(|cost| cost.per_device_micros > 0) else { continue };
            let micros = i128::from(cost.per_device_micros) * i128::from(*devices);
            *changes.entry(&cost.currency).or_default() += sign * micros;
        }
    }
    let saturate =
        |micros: i128| i64::try_from(micros).unwrap_or(if micros < 0 { i64::MIN } else { i64::MAX });
    let change = |(currency, micros): (&str, i128)| CostChange {
        currency: currency.to_owned(),
        micros: saturate(micros),
    };
    changes.into_iter().map(change).collect()
}
