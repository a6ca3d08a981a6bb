//! Validates and creates a migration.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::super::DecideResult;
use super::super::assign::check_open;
use super::history_entry;
use crate::disconnect::Trial;
use crate::migration::{
    LATE_SECONDS_MAX, MIGRATION_NAME_BYTES_MAX, MIGRATIONS_MAX, MigrationChange, MigrationHead,
    MigrationSpec, Mode, Nudge, OPEN_MIGRATIONS_MAX, Phase, Population, ROUTES_BYTES_MAX, ROUTES_MAX, Ramp,
    SHARE_PARTS, Selector, Target, TrafficState, WAVES_MAX, WaveSize, validate_steps,
};
use crate::{
    Delta, Hub, ObjectKind, Outcome, PlaceState, Proposal, Rejection, Revision, RouteKey, Timestamp,
    TopologyChange, View, levels,
};

pub(in crate::decide) fn create(
    view: &impl View,
    spec: &MigrationSpec,
    proposal: &Proposal,
    revision: Revision,
    now: Timestamp,
) -> DecideResult {
    // An outage must not wait for housekeeping.
    let is_exempt = spec.is_evacuation() && view.feature_level() >= levels::UNLIMITED_EVACUATIONS;
    if !is_exempt {
        check_migration_count(view)?;
    }
    if view.migrations().next_no().0 == u32::MAX {
        return Err(Rejection::NumbersExhausted { kind: ObjectKind::Migration });
    }
    check_spec(spec)?;
    check_feature_level(view, spec)?;
    check_target(view, &spec.target)?;
    if let Population::Selected(selector) = &spec.population {
        check_selector(view, spec, selector)?;
    }
    check_routes(view, spec)?;
    check_traffic(view, spec)?;
    let mut delta = Delta { topology: cordon(view, spec, revision)?, ..Delta::default() };
    let migration = view.migrations().next_no();
    let mut head = MigrationHead::planned(migration, revision);
    head.traffic = vec![TrafficState::default(); spec.traffic.len()];
    if view.feature_level() >= levels::CONSENT {
        head.accepted = Some(spec.accepted);
    }
    if let Some(Nudge::Disconnect(_)) = spec.ramp.nudge {
        head.trial = Some(Trial::Pending);
    }
    delta.migrations.push(MigrationChange::Spec(migration, Arc::new(spec.clone())));
    let actor = &proposal.actor;
    let mut history = vec![history_entry(&mut head, (actor, &proposal.reason), revision, now)];
    if let Some(place) = empty_source(view, spec) {
        // The cordon is all there is to do. The reason is replicated state, so rewording needs a feature level.
        head.phase = Phase::Completed;
        let effect = if view.feature_level() >= levels::MIGRATION_OPTIONS {
            "it no longer accepts new devices"
        } else {
            "it takes no newcomers now"
        };
        let reason = format!("there is no device on `{place}` to move; {effect}");
        history.push(history_entry(&mut head, (actor, &reason), revision, now));
    }
    let phase = head.phase;
    delta.migrations.push(MigrationChange::Head(head));
    delta.migrations.extend(history);
    let over_soft = Vec::new();
    let outcome = Outcome::MigrationStepped { revision, migration, phase, members: 0, skipped: 0, over_soft };
    Ok((outcome, delta))
}

fn invalid_spec(spec: &MigrationSpec, problem: impl Into<String>) -> Rejection {
    Rejection::BadMigration { name: spec.name.clone(), problem: problem.into() }
}

fn check_migration_count(view: &impl View) -> Result<(), Rejection> {
    let full = |count: usize, kind: &str, max: usize, advice: &str| Rejection::TooManyMigrations {
        count: count as u64,
        kind: kind.to_owned(),
        max: max as u64,
        advice: advice.to_owned(),
    };
    let open = view.migrations().open().count();
    if open >= OPEN_MIGRATIONS_MAX {
        return Err(full(open, "open", OPEN_MIGRATIONS_MAX, "complete or cancel some first"));
    }
    let stored = view.migrations().len();
    if stored >= MIGRATIONS_MAX {
        return Err(full(
            stored,
            "kept",
            MIGRATIONS_MAX,
            "forget some that have ended and await no stragglers",
        ));
    }
    Ok(())
}

fn check_spec(spec: &MigrationSpec) -> Result<(), Rejection> {
    let name = &spec.name;
    if name.len() > MIGRATION_NAME_BYTES_MAX || name.chars().any(char::is_control) {
        let problem = format!(
            "invalid name of {} bytes; use at most {MIGRATION_NAME_BYTES_MAX} bytes without control \
             characters",
            name.len()
        );
        return Err(invalid_spec(spec, problem));
    }
    let waves = &spec.waves;
    if waves.is_empty() || waves.len() > WAVES_MAX {
        return Err(invalid_spec(spec, format!("{} waves; 1 to {WAVES_MAX} are allowed", waves.len())));
    }
    if waves.iter().position(|wave| *wave == WaveSize::Rest) != Some(waves.len() - 1) {
        return Err(invalid_spec(spec, "the last wave, and no other, must take the rest"));
    }
    let parts = waves.iter().filter_map(|wave| match wave {
        WaveSize::Parts(parts) => Some(u64::from(*parts)),
        WaveSize::Devices(_) | WaveSize::Rest => None,
    });
    let parts: u64 = parts.sum();
    let is_empty = |wave: &WaveSize| matches!(wave, WaveSize::Devices(0) | WaveSize::Parts(0));
    if parts > u64::from(SHARE_PARTS) || waves.iter().any(is_empty) {
        return Err(invalid_spec(
            spec,
            "each wave needs at least one device, and the wave shares must total at most 100 %",
        ));
    }
    let routes: BTreeSet<_> = spec.routes.iter().collect();
    if routes.len() != spec.routes.len() || routes.len() > ROUTES_MAX {
        let problem =
            format!("{} routes; at most {ROUTES_MAX} are allowed, without duplicates", spec.routes.len());
        return Err(invalid_spec(spec, problem));
    }
    check_ramp(spec)?;
    if spec.is_source_lost && !spec.is_evacuation() {
        return Err(invalid_spec(
            spec,
            "only an evacuation can declare its source lost; use `berth evacuate`",
        ));
    }
    let bytes: usize = routes.iter().map(|key| key.as_str().len()).sum();
    if bytes > ROUTES_BYTES_MAX {
        let problem = format!("route keys total {bytes} bytes; at most {ROUTES_BYTES_MAX} are allowed");
        return Err(invalid_spec(spec, problem));
    }
    Ok(())
}

/// Rejects options that the cluster's feature level does not support yet.
fn check_feature_level(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    if spec.is_source_lost && view.feature_level() < levels::LOST_SOURCE {
        return Err(invalid_spec(
            spec,
            "a lost source needs feature level 5; upgrade all nodes and wait ten minutes",
        ));
    }
    let option = match spec.mode {
        _ if view.feature_level() >= levels::MIGRATION_OPTIONS => return Ok(()),
        Mode::CutOver if (Ramp { nudge: None, ..spec.ramp.clone() }) != Ramp::default() => {
            "is a cut-over with a ramp or an abort rule"
        }
        Mode::Handover if !spec.traffic.is_empty() => "is a handover with Traffic Manager steps",
        _ => return Ok(()),
    };
    Err(invalid_spec(
        spec,
        format!("{option}, which needs feature level 2; upgrade all nodes and wait ten minutes"),
    ))
}

fn check_ramp(spec: &MigrationSpec) -> Result<(), Rejection> {
    let ramp = &spec.ramp;
    if spec.mode == Mode::CutOver && ramp.per_minute.is_some() {
        return Err(invalid_spec(
            spec,
            "a cut-over has no rate, because each wave moves at once; remove the rate",
        ));
    }
    if ramp.per_minute == Some(0) {
        return Err(invalid_spec(spec, "the rate is 0 devices per minute; use at least 1, or omit the rate"));
    }
    if spec.is_evacuation() && ramp.abort.is_some() {
        return Err(invalid_spec(
            spec,
            "an evacuation cannot have an abort rule, because it could return devices to a hub that may \
             be lost",
        ));
    }
    let pause_has_no_effect = spec.mode == Mode::CutOver && spec.waves.len() == 1 && spec.traffic.is_empty();
    if pause_has_no_effect && ramp.abort.is_some_and(|rule| !rule.rolls_back) {
        let problem =
            "pausing a cut-over of one wave has no effect; make the abort rule roll back, or use more waves";
        return Err(invalid_spec(spec, problem));
    }
    let late = ramp.abort.and_then(|rule| rule.late);
    let shares =
        [Some(ramp.ready_parts), late.map(|(parts, _)| parts), ramp.abort.and_then(|r| r.failed_parts)];
    if shares.into_iter().flatten().any(|parts| parts > SHARE_PARTS) {
        return Err(invalid_spec(
            spec,
            format!("a ramp share exceeds 100 % ({SHARE_PARTS} hundredths of a percent)"),
        ));
    }
    if late.is_some_and(|(_, seconds)| !(1..=LATE_SECONDS_MAX).contains(&seconds)) {
        return Err(invalid_spec(
            spec,
            format!("the abort rule's time limit must be 1 to {LATE_SECONDS_MAX} s"),
        ));
    }
    if ramp.abort.is_some_and(|rule| rule.failed_parts.is_none() && rule.late.is_none()) {
        return Err(invalid_spec(
            spec,
            "the abort rule has no threshold; set a share of failed or late devices",
        ));
    }
    if spec.is_source_lost && matches!(ramp.nudge, Some(Nudge::Disconnect(_))) {
        return Err(invalid_spec(spec, "a lost source cannot disconnect its devices; remove the disconnect"));
    }
    ramp.nudge.as_ref().and_then(Nudge::problem).map_or(Ok(()), |problem| Err(invalid_spec(spec, problem)))
}

/// Checks that the target exists and accepts new devices.
pub(crate) fn check_target(view: &impl View, target: &Target) -> Result<(), Rejection> {
    let topology = view.topology();
    match target {
        Target::Hub(name) => match topology.hub_named(name) {
            Some(hub) => check_open(view, hub.no),
            None => Err(Rejection::Unknown { kind: ObjectKind::Hub, name: name.to_string() }),
        },
        Target::Stamp(name) => {
            let Some(stamp) = topology.stamp_named(name) else {
                return Err(Rejection::Unknown { kind: ObjectKind::Stamp, name: name.to_string() });
            };
            let hubs: Vec<&Hub> = topology.hubs().filter(|hub| hub.stamp == stamp.no).collect();
            let Some(first) = hubs.first() else {
                let problem = "has no hub; add one to it first".to_owned();
                return Err(Rejection::Invalid { kind: ObjectKind::Stamp, name: name.to_string(), problem });
            };
            match hubs.iter().any(|hub| check_open(view, hub.no).is_ok()) {
                true => Ok(()),
                false => check_open(view, first.no),
            }
        }
    }
}

fn check_selector(view: &impl View, spec: &MigrationSpec, selector: &Selector) -> Result<(), Rejection> {
    let topology = view.topology();
    let unknown = |kind, name: String| Err(Rejection::Unknown { kind, name });
    if let Some(name) = selector.hub.as_ref().filter(|name| topology.hub_named(name).is_none()) {
        return unknown(ObjectKind::Hub, name.to_string());
    }
    if let Some(name) = selector.stamp.as_ref().filter(|name| topology.stamp_named(name).is_none()) {
        return unknown(ObjectKind::Stamp, name.to_string());
    }
    if let Some(name) = selector.scope.as_ref().filter(|name| topology.scope_named(name).is_none()) {
        return unknown(ObjectKind::Scope, name.to_string());
    }
    let same = match (&spec.target, &selector.hub, &selector.stamp) {
        (Target::Hub(target), Some(source), _) => (target == source).then(|| target.to_string()),
        (Target::Stamp(target), _, Some(source)) => (target == source).then(|| target.to_string()),
        _ => None,
    };
    if let Some(place) = same {
        return Err(Rejection::TargetIsSource { place });
    }
    if selector.parts.is_some_and(|parts| parts == 0 || parts > SHARE_PARTS) {
        return Err(invalid_spec(spec, "the share of devices must be above 0 % and at most 100 %"));
    }
    if selector.is_unbounded() && !selector.is_everything {
        let problem = "selects every device; narrow it down, or select all devices explicitly";
        return Err(invalid_spec(spec, problem));
    }
    Ok(())
}

fn check_routes(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    if let Some(key) = spec.routes.iter().find(|key| view.topology().route(key).is_none()) {
        return Err(Rejection::Unknown { kind: ObjectKind::Route, name: key.to_string() });
    }
    // Two open migrations cannot share a route, because a rollback of one could undo the other's change.
    let find_owner = |key: &&RouteKey| {
        let other = view.migrations().open().find(|other| other.spec.routes.contains(key))?;
        Some((key.to_string(), other.head.no))
    };
    match spec.routes.iter().find_map(|key| find_owner(&key)) {
        Some((key, no)) => Err(invalid_spec(
            spec,
            format!(
                "route `{key}` is used by migration {no}, which has not ended; wait for it to end, or \
                 omit the route"
            ),
        )),
        None => Ok(()),
    }
}

fn check_traffic(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    if spec.traffic.is_empty() {
        return Ok(());
    }
    if let Some(problem) = validate_steps(&spec.traffic) {
        return Err(invalid_spec(spec, problem));
    }
    let conflict =
        spec.traffic.iter().find_map(|step| Some((step, view.migrations().endpoint_owner(step)?.head.no)));
    match conflict {
        Some((step, no)) => Err(invalid_spec(
            spec,
            format!("{step} is used by migration {no}, which has not ended; wait for it to end"),
        )),
        None => Ok(()),
    }
}

/// Returns the source's name if an automatic migration only needs to cordon it: there are no devices, routes
/// or Traffic Manager steps.
fn empty_source(view: &impl View, spec: &MigrationSpec) -> Option<String> {
    let Population::Selected(selector) = &spec.population else { return None };
    if !spec.cordons_source || !spec.is_automatic || !spec.routes.is_empty() || !spec.traffic.is_empty() {
        return None;
    }
    let topology = view.topology();
    let (name, seats) = match (&selector.hub, &selector.stamp) {
        (Some(name), _) => (name.to_string(), view.hub_seats(topology.hub_named(name)?.no)),
        (None, Some(name)) => (name.to_string(), view.stamp_seats(topology.stamp_named(name)?.no)),
        (None, None) => return None,
    };
    (seats.devices == 0).then_some(name)
}

/// Returns the changes that cordon the source, if the spec requests that.
fn cordon(
    view: &impl View,
    spec: &MigrationSpec,
    revision: Revision,
) -> Result<Vec<TopologyChange>, Rejection> {
    if !spec.cordons_source {
        return Ok(Vec::new());
    }
    let topology = view.topology();
    let (hub, stamp) = match &spec.population {
        Population::Selected(selector) => (&selector.hub, &selector.stamp),
        Population::Listed => (&None, &None),
    };
    if let Some(hub) = hub.as_ref().and_then(|name| topology.hub_named(name)) {
        let is_open = hub.state == PlaceState::Active;
        let cordoned = crate::Hub { state: PlaceState::Cordoned, revision, ..hub.clone() };
        return Ok(if is_open { vec![TopologyChange::PutHub(cordoned)] } else { Vec::new() });
    }
    if let Some(stamp) = stamp.as_ref().and_then(|name| topology.stamp_named(name)) {
        let target_is_in_stamp = match &spec.target {
            Target::Hub(name) => topology.hub_named(name).is_some_and(|hub| hub.stamp == stamp.no),
            Target::Stamp(name) => stamp.name == *name,
        };
        if target_is_in_stamp {
            return Err(Rejection::TargetIsSource { place: stamp.name.to_string() });
        }
        let is_open = stamp.state == PlaceState::Active;
        let cordoned = crate::Stamp { state: PlaceState::Cordoned, revision, ..stamp.clone() };
        return Ok(if is_open { vec![TopologyChange::PutStamp(cordoned)] } else { Vec::new() });
    }
    Err(invalid_spec(spec, "cordons its source, but its population names neither a hub nor a stamp"))
}
