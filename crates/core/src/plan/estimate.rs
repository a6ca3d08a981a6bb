//! Estimates a migration's duration from Azure's rate limits, and its effect on cost.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::messages::{counted, format_count, format_duration, pluralize};
use super::workload::{Prompt, Workload};
use super::{CostChange, LimitKind, LimitOwner, PLAN_LIMITS_MAX, PlannedLimit, PlannedWave};
use crate::disconnect::CALLS_PER_DISCONNECT;
use crate::limits::{
    HUB_PERCENT, POLLS_PERCENT, QuotaConfig, REGISTRATIONS_PERCENT_MAX, hub_connection_limit, hub_units,
    unit_registry_limit,
};
use crate::{Hub, HubNo, Scope, ScopeNo, Tier, Topology, WaveNo};

pub(crate) struct Estimate {
    pub(crate) limits: Vec<PlannedLimit>,
    pub(crate) waves: Vec<PlannedWave>,
}

impl Estimate {
    pub(crate) fn duration_ms(&self) -> u64 {
        self.waves.iter().fold(0, |sum, wave| sum.saturating_add(wave.duration_ms))
    }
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
pub(crate) fn estimate(topology: &Topology, quotas: &QuotaConfig, load: &Workload) -> Estimate {
    // Device counts by limit and wave.
    let mut work: BTreeMap<LimitKey, BTreeMap<WaveNo, u64>> = BTreeMap::new();
    let mut add = |key, wave, devices| {
        if devices > 0 {
            *work.entry(key).or_default().entry(wave).or_default() += devices;
        }
    };
    for (&(wave, scope), devices) in &load.scopes {
        add(LimitKey::Share(scope), wave, *devices);
        add(LimitKey::Quota(scope), wave, *devices);
        add(LimitKey::Registrations(scope), wave, *devices);
        if load.per_minute.is_some() {
            add(LimitKey::Rate, wave, *devices);
        }
    }
    for (&(wave, source, target), counts) in &load.moves {
        add(LimitKey::Connections(target), wave, counts.devices);
        if load.prompt == (Prompt::Missing { is_handover: false }) {
            continue;
        }
        if !load.is_source_lost {
            add(LimitKey::Departures(source), wave, counts.enrollment_updates);
        }
        if load.disconnects {
            add(LimitKey::Disconnects(source), wave, counts.enrollment_updates);
        }
        add(LimitKey::Arrivals(target), wave, counts.enrollment_updates);
    }
    let mut waves: Vec<PlannedWave> =
        load.by_wave.iter().map(|devices| PlannedWave { devices: *devices, duration_ms: 0 }).collect();
    let mut limits: Vec<PlannedLimit> = Vec::new();
    for (key, devices_by_wave) in &work {
        let Some(mut limit) = key.limit(topology, quotas, load) else { continue };
        for (wave, devices) in devices_by_wave {
            let units = key.units(load, *devices);
            let duration_ms = time_ms(units, limit.per_minute);
            limit.units = limit.units.saturating_add(units);
            limit.duration_ms = limit.duration_ms.saturating_add(duration_ms);
            if let Some(wave) = waves.get_mut(usize::from(wave.0)) {
                wave.duration_ms = wave.duration_ms.max(duration_ms);
            }
        }
        limit.arithmetic = key.arithmetic(topology, quotas, load, devices_by_wave, &limit);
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

/// Formats the DPS operations of all waves as a sum.
fn describe_operations(load: &Workload, devices_by_wave: &BTreeMap<WaveNo, u64>) -> String {
    let mut totals = load.dps_operations(0);
    for devices in devices_by_wave.values() {
        for ((_, total), (_, count)) in totals.iter_mut().zip(load.dps_operations(*devices)) {
            *total = total.saturating_add(count);
        }
    }
    let mut terms = Vec::new();
    for (kind, count) in totals {
        if count > 0 {
            terms.push(format!("{} {}", format_count(count), pluralize(kind, count)));
        }
    }
    if terms.is_empty() { "no enrollment updates".to_owned() } else { terms.join(" + ") }
}

impl LimitKey {
    fn limit(self, topology: &Topology, quotas: &QuotaConfig, load: &Workload) -> Option<PlannedLimit> {
        let at_scope = |no, kind, per_minute: fn(&QuotaConfig, &Scope) -> u64| {
            let scope = topology.scope(no)?;
            Some((kind, LimitOwner::Scope(scope.name.clone()), per_minute(quotas, scope)))
        };
        let at_hub = |no, kind, per_minute: fn(&QuotaConfig, &Hub) -> u64| {
            let hub = topology.hub(no)?;
            Some((kind, LimitOwner::Hub(hub.name.clone()), per_minute(quotas, hub)))
        };
        let (kind, place, per_minute) = match self {
            Self::Rate => Some((LimitKind::Rate, LimitOwner::Migration, load.per_minute?.into())),
            Self::Share(no) if load.prompt != Prompt::Given => {
                at_scope(no, LimitKind::ScopeShare, |quotas, scope| {
                    quotas.operation_budget(scope) * (100 - POLLS_PERCENT) / 100
                })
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

    fn units(self, load: &Workload, devices: u64) -> u64 {
        match self {
            Self::Share(_) | Self::Quota(_) => load.dps_total(devices),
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
        quotas: &QuotaConfig,
        load: &Workload,
        devices_by_wave: &BTreeMap<WaveNo, u64>,
        limit: &PlannedLimit,
    ) -> Vec<String> {
        let devices = devices_by_wave.values().fold(0, |sum: u64, devices| sum.saturating_add(*devices));
        let count = counted(devices, "device");
        let total = |noun| counted(limit.units, noun);
        let per_minute = format_count(limit.per_minute);
        let verb_ending = if devices == 1 { "s" } else { "" };
        let duration = format_duration(limit.duration_ms);
        let operations = || {
            format!(
                "{count} need{verb_ending} {} = {}",
                describe_operations(load, devices_by_wave),
                total("operation")
            )
        };
        let raised = |hub: &Hub| match quotas.hub_factor(hub) {
            1 => String::new(),
            factor => format!(" × {} as raised", format_count(factor)),
        };
        let share = |no, quota: fn(&QuotaConfig, &Scope) -> u64| {
            let (percent, quota) =
                topology.scope(no).map_or((0, 0), |scope| (scope.budget_percent, quota(quotas, scope)));
            format!("{percent} % of {} a minute, Berth's share", format_count(quota))
        };
        let hub = |no| topology.hub(no);
        match self {
            Self::Share(no) => {
                let mut rate = share(no, QuotaConfig::dps_operations);
                if load.prompt != Prompt::Given {
                    rate += &format!(", less {POLLS_PERCENT} % of it for devices that have not moved");
                }
                vec![operations(), format!("{rate}, = {per_minute} a minute: {duration}")]
            }
            Self::Quota(_) => {
                vec![operations(), format!("{per_minute} a minute for all callers: {duration}")]
            }
            Self::Registrations(no) => {
                let rate = match topology.scope(no) {
                    Some(scope) if limit.per_minute < quotas.registration_share(scope) => format!(
                        "{REGISTRATIONS_PERCENT_MAX} % of {} operations a minute, Berth's limit for registrations",
                        format_count(quotas.dps_operations(scope))
                    ),
                    _ => share(no, QuotaConfig::dps_registrations),
                };
                vec![
                    format!("{count} register{verb_ending} again = {}", total("registration")),
                    format!("{rate}, = {per_minute} a minute: {duration}"),
                ]
            }
            Self::Rate => {
                vec![format!("{count} at {per_minute} a minute: {duration}")]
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
                    format!(
                        "DPS {action} an identity on this hub for {count} = {}",
                        total("registry operation")
                    ),
                    format!("{}{per_minute} a minute: {duration}", rate.unwrap_or_default()),
                ]
            }
            Self::Disconnects(no) => vec![
                format!(
                    "{count} to disconnect × {CALLS_PER_DISCONNECT} (read, disable, enable) = {}",
                    total("registry operation")
                ),
                format!(
                    "{HUB_PERCENT} % of the hub's quota, Berth's share, = {per_minute} a minute: {duration}"
                ),
                format!(
                    "an IoT Edge device also needs a query, which limits those to {} a minute",
                    format_count(hub(no).map_or(0, |hub| quotas.query_budget(hub)))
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
                    format!("{count} connect{verb_ending} to this hub = {}", total("connection")),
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
