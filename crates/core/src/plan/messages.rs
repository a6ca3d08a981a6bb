//! Builds the obstacles of a plan, and its advice on options and capacity.

use std::collections::{BTreeMap, BTreeSet};

use super::estimate::time_ms;
use super::{LimitKind, LimitOwner, PlannedLimit, PlannedSeats, PlannedTraffic, Planner};
use crate::limits::{HUB_DEVICES_MAX, QuotaConfig};
use crate::migration::{Conflict, HUB_PAIRS_MAX, Mode, Population, capacity_error};
use crate::risk::{Risk, RiskKind, Severity};
use crate::{HubNo, ObjectKind, Rejection, StampNo, Topology, View};

const ACCEPT_NO_LEVER: &str = "you must accept members with no lever";

/// Maximum sources or routes listed in a warning.
const NAMES_MAX: usize = 5;

impl Planner {
    /// Returns the reasons why staging would fail.
    pub(super) fn obstacles(&self, seats: &[PlannedSeats]) -> Vec<Rejection> {
        let invalid = |problem: String| Rejection::BadMigration { name: self.spec.name.clone(), problem };
        let mut obstacles = Vec::new();
        if self.members == 0 {
            obstacles.push(invalid(match self.candidates {
                0 => "no devices are listed or selected".to_owned(),
                1 => "its only device cannot be a member".to_owned(),
                candidates => format!("none of its {} devices can be a member", format_count(candidates)),
            }));
        }
        if !self.unplaced.is_empty() {
            obstacles.extend(capacity_obstacle(seats, self.members));
        }
        if self.has_too_many_pairs {
            obstacles.push(invalid(format!(
                "would have more than {HUB_PAIRS_MAX} source-target pairs across its waves; split the \
                 migration"
            )));
        }
        obstacles
    }

    pub(super) fn advice(
        &self,
        view: &impl View,
        seats: &[PlannedSeats],
        traffic: &[PlannedTraffic],
    ) -> Vec<Risk> {
        let mut advice = Vec::new();
        if self.retired > 0 {
            let text = format!(
                "the members include {}; the move redirects such devices last and does not wait for them to \
                 register, but they need seats at the target; a selection with --status assigned leaves them at the source",
                counted(self.retired, "retired device")
            );
            advice.push(Risk { devices: self.retired, ..Risk::new(RiskKind::Retired, text) });
        }
        let members = self.members - self.retired;
        // A nudge moves no device without DPS.
        if members > 0
            && !self.scopes.is_empty()
            && self.spec.ramp.nudge.is_none()
            && !self.spec.is_evacuation()
        {
            let text = "connected devices stay on their old hub until they register again, and the estimate \
                 covers only the updates of their enrollments; to prompt them, add a nudge, such as \
                 `--nudge METHOD` or `--disconnect 60s`";
            advice.push(Risk::new(RiskKind::NoNudge, text));
        }
        advice.extend(self.lever_advice(view.topology()));
        if !self.scopes.is_empty() {
            let texts = [
                "the plan detects re-provisioning policies, group enrollments and custom allocation only \
                 in the enrollments that it sampled; the estimate assumes that the other members are enrolled \
                 like those, or individually with symmetric keys if it sampled none",
                "the estimate counts a bulk enrollment update as one DPS operation, which Azure does not document; if \
                 each enrollment counts, each update costs 0.9 operations more",
            ];
            advice.extend(texts.map(|text| Risk::new(RiskKind::Assumption, text)));
        }
        advice.extend(
            self.uncordoned_warning(view.topology()).map(|text| Risk::new(RiskKind::SourceOpen, text)),
        );
        advice.extend(self.routes_warning(view).map(|text| Risk::new(RiskKind::RoutesLeft, text)));
        if traffic.iter().any(|planned| planned.ttl_seconds.is_none()) {
            let text = "the DNS TTL of a Traffic Manager profile is not known before its first migration; the \
                 migration waits for the TTL, but the estimate does not include it";
            advice.push(Risk::new(RiskKind::Assumption, text));
        }
        advice.extend(seats.iter().flat_map(|place| self.capacity_advice(place)));
        advice
    }

    fn lever_advice(&self, topology: &Topology) -> Vec<Risk> {
        let count = |conflict: Conflict| self.conflicts.get(&conflict).map_or(0, |group| group.devices);
        let no_lever: u64 = Conflict::ALL.iter().filter(|c| c.is_without_lever()).map(|c| count(*c)).sum();
        if no_lever == 0 {
            return Vec::new();
        }
        let text = format!(
            "{} of {} {verb} no enrollment that Berth can write; you must move them to the \
             target yourself",
            format_count(no_lever),
            counted(self.members, "member"),
            verb = if no_lever == 1 { "has" } else { "have" }
        );
        let sent_elsewhere = no_lever - count(Conflict::NoScope);
        // The operator of a fleet without DPS always moves the devices.
        let uses_dps = count(Conflict::NoScope) < self.members;
        let severity = if uses_dps { Severity::Warning } else { Severity::Advice };
        let mut advice = vec![Risk { devices: no_lever, severity, ..Risk::new(RiskKind::NoLever, text) }];
        // Lookups would switch to a hub that a device without a scope may never use, and a copy there would take its writes.
        let is_guarded = topology.has_dps() && !self.spec.is_automatic;
        let (devices, text) = match self.spec.mode {
            Mode::Handover => (no_lever, format!("to start this handover, {ACCEPT_NO_LEVER}")),
            Mode::CutOver if is_guarded && no_lever > sent_elsewhere => (
                no_lever,
                format!(
                    "lookups would switch for {} that may never follow; if they use DPS, first run `berth reconcile \
                     sweep --watch`; to start this cut-over, {ACCEPT_NO_LEVER}",
                    counted(no_lever, "device")
                ),
            ),
            Mode::CutOver => (
                sent_elsewhere,
                format!(
                    "DPS would keep assigning {} of them to another hub; to start this cut-over, {ACCEPT_NO_LEVER}",
                    format_count(sent_elsewhere)
                ),
            ),
        };
        advice.extend((devices > 0).then(|| Risk { devices, ..Risk::new(RiskKind::StartBlocked, text) }));
        advice
    }

    fn capacity_advice(&self, place: &PlannedSeats) -> Vec<Risk> {
        let PlannedSeats { kind, name, needed, seats, capacity } = place;
        let mut advice = Vec::new();
        if *kind == ObjectKind::Hub {
            let warning = hub_limit_warning(name, seats.taken(), *needed);
            advice.extend(warning.map(|text| Risk::new(RiskKind::HubLimit, text)));
        }
        if place.over_soft() {
            let text = format!(
                "{kind} `{name}` would exceed its soft capacity: {} of {}",
                format_count(seats.taken().saturating_add(*needed)),
                counted(capacity.soft.unwrap_or_default(), "seat")
            );
            advice.push(Risk::new(RiskKind::Capacity, text));
        }
        if self.spec.overcommits
            && let Some(free) = place.free().filter(|free| free < needed)
        {
            let text =
                format!("{kind} `{name}` would be overcommitted by {}", counted(needed - free, "seat"));
            advice.push(Risk::new(RiskKind::Capacity, text));
        }
        advice
    }

    /// Warns about sources that still accept new devices, which the migration would leave behind.
    fn uncordoned_warning(&self, topology: &Topology) -> Option<String> {
        let Population::Selected(selector) = &self.spec.population else { return None };
        if self.spec.cordons_source || (selector.hub.is_none() && selector.stamp.is_none()) {
            return None;
        }
        let sources: BTreeSet<HubNo> = self.moves.keys().map(|(_, source, _)| *source).collect();
        let open =
            sources.iter().filter_map(|no| topology.hub(*no)).filter(|hub| topology.accepts_new_devices(hub));
        let names: Vec<String> = open.map(|hub| format!("`{}`", hub.name)).collect();
        (!names.is_empty()).then(|| {
            format!(
                "{} still accepts new devices, and those added after staging will not move; cordon the \
                 source first, or with the migration",
                abridge(names)
            )
        })
    }

    /// Warns about routes to a stamp that loses all its devices, unless a migration is going to switch them.
    fn routes_warning(&self, view: &impl View) -> Option<String> {
        let topology = view.topology();
        let first_target = self.moves.keys().next()?.2;
        let target = topology.stamp(topology.hub(first_target)?.stamp)?;
        let mut leaving = BTreeMap::<StampNo, u64>::new();
        for ((_, source, _), counts) in &self.moves {
            *leaving.entry(topology.hub(*source)?.stamp).or_default() += counts.devices;
        }
        leaving.retain(|stamp, devices| *stamp != target.no && *devices == view.stamp_seats(*stamp).devices);
        let mut switched = BTreeSet::from_iter(&self.spec.routes);
        for other in view.migrations().open() {
            let is_pending = !other.head.phase.is_undone() && other.head.switched_routes.is_empty();
            // An evacuation takes the other migration's members, and its users cannot wait.
            if is_pending && !self.spec.is_evacuation() {
                switched.extend(&other.spec.routes);
            }
        }
        let mut names = Vec::new();
        for route in topology.routes() {
            if leaving.contains_key(&route.stamp) && !switched.contains(&route.key) {
                names.push(format!("`{}` on `{}`", route.key, topology.stamp(route.stamp)?.name));
            }
        }
        (!names.is_empty()).then(|| {
            format!(
                "the move leaves {} on a stamp without devices: {}; add `--route KEY` to the move, or run \
                 `berth route update KEY --stamp {}` after it",
                counted(names.len() as u64, "route"),
                abridge(names),
                target.name
            )
        })
    }
}

/// Lists the first names, and counts the others.
fn abridge(mut names: Vec<String>) -> String {
    let more = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    if more > 0 {
        names.push(format!("{more} more"));
    }
    names.join(", ")
}

/// Explains the option `--source-lost`, and its alternative.
pub(super) fn source_lost_advice(
    topology: &Topology,
    quotas: &QuotaConfig,
    limits: &[PlannedLimit],
    duration_ms: u64,
) -> Vec<Risk> {
    let text = "each device gets its enrollment's initial twin, or keeps a twin that the target already has; its old identity, twin \
         and queued messages stay on the lost hub; when that hub answers, Berth restores the tags and desired properties, unless it \
         lacks hub credentials or you accept TWIN_NOT_CARRIED; the alternative is Azure's own hub failover \
         (`az iot hub manual-failover`), which takes 10 minutes to 2 hours and keeps the host names, identities and twins";
    let mut risks = vec![Risk::new(RiskKind::SourceLost, text)];
    let at_quota = limits.iter().filter_map(|limit| match (limit.kind, &limit.owner) {
        (LimitKind::ScopeRegistrations, LimitOwner::Scope(name)) => {
            let quota = quotas.dps_registrations(topology.scope_named(name)?);
            Some((time_ms(limit.units, quota), quota))
        }
        _ => None,
    });
    if let Some((fastest_ms, quota)) = at_quota.max() {
        let text = format!(
            "the devices need {} at DPS's quota of {} registrations a minute, and {} within Berth's budget and \
             the hubs' limits",
            format_duration(fastest_ms),
            format_count(quota),
            format_duration(duration_ms)
        );
        risks.push(Risk::new(RiskKind::SourceLost, text).with_severity(Severity::Note));
    }
    risks
}

/// Suggests a larger share for each scope whose DPS operations set the pace.
pub(super) fn share_advice(topology: &Topology, limits: &[PlannedLimit]) -> Vec<Risk> {
    /// This fits the quota even if DPS counts registrations as operations.
    const PERCENT: u8 = 80;
    /// A shorter evacuation would end before the operator has acted.
    const DURATION_MIN_MS: u64 = 60_000;
    let others = limits.iter().filter(|limit| limit.kind != LimitKind::ScopeShare);
    let others_ms = others.map(|limit| limit.duration_ms).max().unwrap_or(0);
    let advise = |limit: &PlannedLimit| {
        let (LimitKind::ScopeShare, LimitOwner::Scope(name)) = (limit.kind, &limit.owner) else {
            return None;
        };
        let percent = topology.scope_named(name)?.budget_percent;
        let raised_ms = limit.duration_ms.saturating_mul(percent.into()) / u64::from(PERCENT);
        let text = format!(
            "DPS operations limit this evacuation; `berth scope update {name} --budget-percent {PERCENT}` shortens it to \
             about {}; afterwards, restore the share with `berth scope update {name} --budget-percent {percent}`",
            format_duration(raised_ms.max(others_ms))
        );
        let pays = percent < PERCENT && limit.duration_ms > others_ms.max(DURATION_MIN_MS);
        pays.then(|| Risk::new(RiskKind::DpsShare, text))
    };
    limits.iter().filter_map(advise).collect()
}

/// Returns a warning if adding devices leaves a hub above Azure's device limit.
fn hub_limit_warning(hub: &str, used: u64, added: u64) -> Option<String> {
    let total = used.saturating_add(added);
    (added > 0 && total > HUB_DEVICES_MAX).then(|| {
        format!(
            "hub `{hub}` would hold {} devices, above Azure's limit of {} devices and modules per hub; use more \
             hubs or ask Azure support to raise the limit",
            format_count(total),
            format_count(HUB_DEVICES_MAX)
        )
    })
}

/// Returns a rejection that names the hub or stamp with too little capacity.
fn capacity_obstacle(seats: &[PlannedSeats], members: u64) -> Option<Rejection> {
    let mut limited = seats.iter().filter(|place| place.capacity.hard.is_some());
    let place = limited.find(|place| place.free().is_some_and(|free| free < place.needed));
    if let Some(PlannedSeats { kind, name, needed, seats, capacity }) = place {
        return Some(capacity_error(*kind, name, *needed, *seats, capacity.hard));
    }
    // No single limit is exceeded, so the combined capacity of the stamp's hubs is too low.
    let stamp = seats.iter().find(|place| place.kind == ObjectKind::Stamp)?;
    let hubs = seats.iter().filter(|place| place.kind == ObjectKind::Hub);
    let free = hubs.fold(0u64, |sum, hub| sum.saturating_add(hub.free().unwrap_or(u64::MAX)));
    let hard = stamp.seats.taken().saturating_add(free);
    // Report all members: a move within the stamp needs no stamp capacity, but still needs hub capacity.
    Some(capacity_error(stamp.kind, &stamp.name, members, stamp.seats, Some(hard)))
}

/// Formats a number with thousands separators.
pub(crate) fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

pub fn pluralize(word: &str, count: u64) -> String {
    if count == 1 { word.to_owned() } else { format!("{word}s") }
}

/// Formats a count with a noun that has a regular plural.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{} {}", format_count(count), pluralize(noun, count))
}

/// Rounds up to seconds and formats the two largest nonzero units.
pub fn format_duration(ms: u64) -> String {
    let seconds = ms.div_ceil(1_000);
    let parts = [(86_400, "d"), (3_600, "h"), (60, "min"), (1, "s")];
    let mut remaining = seconds;
    let mut terms = Vec::new();
    for (length, unit) in parts {
        let count = remaining / length;
        remaining %= length;
        if count > 0 {
            terms.push(format!("{} {unit}", format_count(count)));
        }
    }
    terms.truncate(2);
    if terms.is_empty() { "0 s".to_owned() } else { terms.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_durations_are_formatted() {
        for (number, expected) in [(0, "0"), (999, "999"), (1_000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(format_count(number), expected);
        }
        for (ms, expected) in [
            (0, "0 s"),
            (1, "1 s"),
            (60_000, "1 min"),
            (90_500, "1 min 31 s"),
            (3_601_000, "1 h 1 s"),
            (100_000_000, "1 d 3 h"),
        ] {
            assert_eq!(format_duration(ms), expected);
        }
    }
}
