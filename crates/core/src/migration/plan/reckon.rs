//! The arithmetic of a plan: how often Azure is asked, how often it may be, and how long that takes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::told::{duration, figure, singular};
use super::{CostChange, Limit, LimitKind, LimitPlace, PLAN_LIMITS_MAX, PlannedWave};
use crate::limits::{
    DPS_BULK_ENROLLMENTS_MAX, QuotaConfig, connections_of_hub, registry_of_unit, units_of_hub,
};
use crate::{Hub, HubNo, Scope, ScopeNo, Tier, Topology, WaveNo};

/// Reads of DPS for each device: of its enrollment, of its keys, and of its arrival.
const READS: u64 = 3;

/// Members that go from a hub to a hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Moving {
    /// All of them.
    pub(super) devices: u64,
    /// Of these, those that DPS is told of.
    pub(super) told: u64,
}

/// Members by wave, source and target.
pub(super) type Moves = BTreeMap<(WaveNo, HubNo, HubNo), Moving>;
/// Members that DPS is told of, by wave and scope.
pub(super) type Scopes = BTreeMap<(WaveNo, ScopeNo), u64>;

/// What the arithmetic comes to.
pub(super) struct Reckoned {
    pub(super) limits: Vec<Limit>,
    pub(super) waves: Vec<PlannedWave>,
}

/// What the times depend on beside the topology.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rates<'a> {
    pub(super) quotas: &'a QuotaConfig,
    /// Devices a minute whose move may be begun, where the migration says.
    pub(super) per_minute: Option<u32>,
}

/// A limit, by what it limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Limited {
    Share(ScopeNo),
    Quota(ScopeNo),
    Registrations(ScopeNo),
    Arrivals(HubNo),
    Departures(HubNo),
    Connections(HubNo),
    Rate,
}

/// What each limit has to do, and how long each wave takes.
pub(super) fn reckon(
    topology: &Topology,
    rates: Rates<'_>,
    by_wave: &[u64],
    moves: &Moves,
    scopes: &Scopes,
) -> Reckoned {
    // Devices by limit and wave.
    let mut work: BTreeMap<Limited, BTreeMap<WaveNo, u64>> = BTreeMap::new();
    let mut add = |limited, wave, devices| {
        if devices > 0 {
            *work.entry(limited).or_default().entry(wave).or_default() += devices;
        }
    };
    for (&(wave, scope), devices) in scopes {
        add(Limited::Share(scope), wave, *devices);
        add(Limited::Quota(scope), wave, *devices);
        add(Limited::Registrations(scope), wave, *devices);
        if rates.per_minute.is_some() {
            add(Limited::Rate, wave, *devices);
        }
    }
    for (&(wave, source, target), moving) in moves {
        add(Limited::Departures(source), wave, moving.told);
        add(Limited::Arrivals(target), wave, moving.told);
        add(Limited::Connections(target), wave, moving.devices);
    }
    let mut waves: Vec<PlannedWave> =
        by_wave.iter().map(|devices| PlannedWave { devices: *devices, takes_ms: 0 }).collect();
    let mut limits: Vec<Limit> = Vec::new();
    for (limited, of_waves) in &work {
        let Some(mut limit) = limited.limit(topology, rates) else { continue };
        for (wave, devices) in of_waves {
            let units = limited.units(*devices);
            let takes_ms = time_ms(units, limit.per_minute);
            limit.units = limit.units.saturating_add(units);
            limit.takes_ms = limit.takes_ms.saturating_add(takes_ms);
            if let Some(wave) = waves.get_mut(usize::from(wave.0)) {
                wave.takes_ms = wave.takes_ms.max(takes_ms);
            }
        }
        let devices = of_waves.values().fold(0, |sum: u64, devices| sum.saturating_add(*devices));
        limit.arithmetic = limited.arithmetic(topology, rates, devices, &limit);
        limits.push(limit);
    }
    // Stable: of equals the one that stands first above.
    limits.sort_by_key(|limit| Reverse(limit.takes_ms));
    limits.truncate(PLAN_LIMITS_MAX);
    Reckoned { limits, waves }
}

/// How long so many units take, rounded up.
fn time_ms(units: u64, per_minute: u64) -> u64 {
    let ms = (u128::from(units) * 60_000).div_ceil(u128::from(per_minute.max(1)));
    u64::try_from(ms).unwrap_or(u64::MAX)
}

/// Operations by which Berth has DPS follow over so many devices, and sees that they came.
fn own_operations(devices: u64) -> u64 {
    devices.saturating_mul(READS).saturating_add(devices.div_ceil(DPS_BULK_ENROLLMENTS_MAX))
}

impl Limited {
    fn limit(self, topology: &Topology, rates: Rates<'_>) -> Option<Limit> {
        let at_scope = |no, kind, per_minute: fn(&QuotaConfig, &Scope) -> u64| {
            let scope = topology.scope(no)?;
            Some((kind, LimitPlace::Scope(scope.name.clone()), per_minute(rates.quotas, scope)))
        };
        let at_hub = |no, kind, per_minute: fn(&QuotaConfig, &Hub) -> u64| {
            let hub = topology.hub(no)?;
            Some((kind, LimitPlace::Hub(hub.name.clone()), per_minute(rates.quotas, hub)))
        };
        let (kind, place, per_minute) = match self {
            Self::Rate => {
                let kind = LimitKind::Rate;
                let (place, per_minute) = (LimitPlace::Migration, rates.per_minute?.into());
                return Some(Limit {
                    kind,
                    place,
                    per_minute,
                    units: 0,
                    takes_ms: 0,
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
            Self::Connections(no) => at_hub(no, LimitKind::HubConnections, |quotas, hub| {
                connections_of_hub(hub).saturating_mul(60 * quotas.hub_factor(hub))
            }),
        }?;
        Some(Limit { kind, place, per_minute, units: 0, takes_ms: 0, arithmetic: Vec::new() })
    }

    fn units(self, devices: u64) -> u64 {
        match self {
            Self::Share(_) | Self::Quota(_) => own_operations(devices),
            Self::Registrations(_)
            | Self::Arrivals(_)
            | Self::Departures(_)
            | Self::Connections(_)
            | Self::Rate => devices,
        }
    }

    /// How a limit's figures come about.
    fn arithmetic(self, topology: &Topology, rates: Rates<'_>, devices: u64, limit: &Limit) -> Vec<String> {
        let (count, units, per_minute) = (figure(devices), figure(limit.units), figure(limit.per_minute));
        let takes = duration(limit.takes_ms);
        let own = format!(
            "{count} devices × {READS} (enrollment read, keys read, arrival read) + 1 write for every \
             {DPS_BULK_ENROLLMENTS_MAX} of them"
        );
        let raised = |hub: &Hub| match rates.quotas.hub_factor(hub) {
            1 => String::new(),
            factor => format!(" × {} as raised", figure(factor)),
        };
        let share = |no, quota: fn(&QuotaConfig, &Scope) -> u64| {
            let (percent, quota) =
                topology.scope(no).map_or((0, 0), |scope| (scope.budget_percent, quota(rates.quotas, scope)));
            format!(
                "{percent} % of {} a minute, Berth's share, = {per_minute} a minute: {takes}",
                figure(quota)
            )
        };
        let hub = |no| topology.hub(no);
        match self {
            Self::Share(no) => {
                vec![format!("{own} = {units} operations"), share(no, QuotaConfig::dps_operations)]
            }
            Self::Quota(_) => vec![
                format!("{own} = {units} operations"),
                format!("{per_minute} a minute for all callers: {takes}"),
            ],
            Self::Registrations(no) => vec![
                format!("{count} devices register again = {units} registrations"),
                share(no, QuotaConfig::dps_registrations),
            ],
            Self::Rate => {
                vec![format!("{count} devices, of which {per_minute} are begun with a minute: {takes}")]
            }
            Self::Arrivals(no) | Self::Departures(no) => {
                let done = match self {
                    Self::Arrivals(_) => "creates the identity of each here",
                    _ => "deletes the identity of each here",
                };
                let rate = hub(no).map(|hub| {
                    let (units, raised) = (units_of_hub(hub), raised(hub));
                    let of_unit = figure(registry_of_unit(hub));
                    format!("{}{units} {} × {of_unit}{raised} = ", tier(hub), singular("unit", units))
                });
                vec![
                    format!("{count} devices, of which DPS {done} = {units} registry operations"),
                    format!("{}{per_minute} a minute: {takes}", rate.unwrap_or_default()),
                ]
            }
            Self::Connections(no) => {
                let rate = hub(no).map(|hub| {
                    let (units, raised) = (units_of_hub(hub), raised(hub));
                    let unit = singular("unit", units);
                    format!(
                        "{}{units} {unit}: {}{raised} a second = ",
                        tier(hub),
                        figure(connections_of_hub(hub))
                    )
                });
                vec![
                    format!("{count} devices connect here anew = {units} connections"),
                    format!("{}{per_minute} a minute: {takes}", rate.unwrap_or_default()),
                ]
            }
        }
    }
}

/// The tier that a hub is reckoned by.
fn tier(hub: &Hub) -> String {
    match hub.tier {
        Tier::Unknown => "tier not told, the smallest is assumed, ".to_owned(),
        tier => format!("tier {tier}, "),
    }
}

/// What moves between stamps change of their monthly cost, by currency.
pub(super) fn costs(topology: &Topology, pairs: &BTreeMap<(HubNo, HubNo), u64>) -> Vec<CostChange> {
    let cost = |hub| topology.hub(hub).and_then(|hub| topology.stamp(hub.stamp)).map(|stamp| &stamp.cost);
    let mut changes: BTreeMap<&str, i128> = BTreeMap::new();
    for (&(source, target), devices) in pairs {
        for (cost, sign) in [(cost(source), -1), (cost(target), 1)] {
            let Some(cost) = cost.filter(|cost| cost.per_device_micros > 0) else { continue };
            let micros = i128::from(cost.per_device_micros) * i128::from(*devices);
            *changes.entry(&cost.currency).or_default() += sign * micros;
        }
    }
    let most = |micros: i128| i64::try_from(micros).unwrap_or(if micros < 0 { i64::MIN } else { i64::MAX });
    let change =
        |(currency, micros): (&str, i128)| CostChange { currency: currency.to_owned(), micros: most(micros) };
    changes.into_iter().map(change).collect()
}
