//! Writing a migration down.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::super::Decided;
use super::super::assign::check_open;
use super::note_change;
use crate::migration::{
    LATE_SECONDS_MAX, MIGRATION_NAME_BYTES_MAX, MIGRATIONS_MAX, MigrationChange, MigrationHead,
    MigrationSpec, Mode, NUDGE_BYTES_MAX, Nudge, OPEN_MAX, Phase, Population, ROUTES_BYTES_MAX, ROUTES_MAX,
    Ramp, SHARE_PARTS, Selector, Target, TrafficState, WAVES_MAX, WaveSize, problem_of,
};
use crate::{
    Delta, Hub, ObjectKind, Outcome, PlaceState, Proposal, Rejection, Revision, RouteKey, Timestamp,
    TopologyChange, View,
};

/// Writes a migration down.
pub(in crate::decide) fn create(
    view: &impl View,
    spec: &MigrationSpec,
    proposal: &Proposal,
    revision: Revision,
    now: Timestamp,
) -> Decided {
    check_room(view)?;
    check_shape(spec)?;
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
    delta.migrations.push(MigrationChange::Spec(migration, Arc::new(spec.clone())));
    let actor = &proposal.actor;
    let mut history = vec![note_change(&mut head, (actor, &proposal.reason), revision, now)];
    if let Some(place) = deserted(view, spec) {
        // What was asked for is done: it takes no newcomers.
        head.phase = Phase::Completed;
        let reason = format!("there is no device on `{place}` to move; it takes no newcomers now");
        history.push(note_change(&mut head, (actor, &reason), revision, now));
    }
    let phase = head.phase;
    delta.migrations.push(MigrationChange::Head(head));
    delta.migrations.extend(history);
    let over_soft = Vec::new();
    let outcome =
        Outcome::MigrationStepped { revision, migration, phase, members: 0, passed_over: 0, over_soft };
    Ok((outcome, delta))
}

fn bad(spec: &MigrationSpec, problem: impl Into<String>) -> Rejection {
    Rejection::BadMigration { name: spec.name.clone(), problem: problem.into() }
}

fn check_room(view: &impl View) -> Result<(), Rejection> {
    let full = |count: usize, kind: &str, max: usize, advice: &str| Rejection::TooManyMigrations {
        count: count as u64,
        kind: kind.to_owned(),
        max: max as u64,
        advice: advice.to_owned(),
    };
    let open = view.migrations().open().count();
    if open >= OPEN_MAX {
        return Err(full(open, "open", OPEN_MAX, "end some first"));
    }
    let kept = view.migrations().len();
    if kept >= MIGRATIONS_MAX {
        return Err(full(kept, "kept", MIGRATIONS_MAX, "forget some that have ended"));
    }
    if view.migrations().next_no().0 == u32::MAX {
        return Err(Rejection::NumbersExhausted { kind: ObjectKind::Migration });
    }
    Ok(())
}

fn check_shape(spec: &MigrationSpec) -> Result<(), Rejection> {
    let name = &spec.name;
    if name.len() > MIGRATION_NAME_BYTES_MAX || name.chars().any(char::is_control) {
        let problem = format!(
            "its name has {} bytes or control characters; at most {MIGRATION_NAME_BYTES_MAX} bytes of plain text are allowed",
            name.len()
        );
        return Err(bad(spec, problem));
    }
    let waves = &spec.waves;
    if waves.is_empty() || waves.len() > WAVES_MAX {
        return Err(bad(spec, format!("{} waves; 1 to {WAVES_MAX} are allowed", waves.len())));
    }
    if waves.iter().position(|wave| *wave == WaveSize::Rest) != Some(waves.len() - 1) {
        return Err(bad(spec, "the last wave, and only that one, takes the rest"));
    }
    let parts = waves.iter().filter_map(|wave| match wave {
        WaveSize::Parts(parts) => Some(u64::from(*parts)),
        WaveSize::Devices(_) | WaveSize::Rest => None,
    });
    let parts: u64 = parts.sum();
    let is_void = |wave: &WaveSize| matches!(wave, WaveSize::Devices(0) | WaveSize::Parts(0));
    if parts > u64::from(SHARE_PARTS) || waves.iter().any(is_void) {
        return Err(bad(spec, "a wave takes at least one device, and the shares of all waves at most 100 %"));
    }
    let routes: BTreeSet<_> = spec.routes.iter().collect();
    if routes.len() != spec.routes.len() || routes.len() > ROUTES_MAX {
        let problem = format!("{} routes; at most {ROUTES_MAX} different ones", spec.routes.len());
        return Err(bad(spec, problem));
    }
    check_ramp(spec)?;
    let bytes: usize = routes.iter().map(|key| key.as_str().len()).sum();
    if bytes > ROUTES_BYTES_MAX {
        let problem = format!("routes of {bytes} bytes together; at most {ROUTES_BYTES_MAX} are allowed");
        return Err(bad(spec, problem));
    }
    Ok(())
}

/// Rejects options that the cluster's feature level does not support yet.
fn check_feature_level(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    let option = match spec.mode {
        _ if view.feature_level() >= 2 => return Ok(()),
        Mode::CutOver if (Ramp { nudge: None, ..spec.ramp.clone() }) != Ramp::default() => {
            "is a cut-over with a ramp or an abort rule"
        }
        Mode::Handover if !spec.traffic.is_empty() => "is a handover with Traffic Manager steps",
        _ => return Ok(()),
    };
    Err(bad(spec, format!("{option}, which needs feature level 2; upgrade all nodes and wait ten minutes")))
}

fn check_ramp(spec: &MigrationSpec) -> Result<(), Rejection> {
    let ramp = &spec.ramp;
    if spec.mode == Mode::CutOver && ramp.per_minute.is_some() {
        return Err(bad(
            spec,
            "is a cut-over, which has no rate: all of a wave are at their targets at once",
        ));
    }
    if ramp.per_minute == Some(0) {
        return Err(bad(spec, "would begin with no device a minute; allow one at least, or do not say"));
    }
    if spec.is_evacuation() && ramp.abort.is_some() {
        return Err(bad(
            spec,
            "empties a place that may be lost: it has no abort rule, which could bring devices back there",
        ));
    }
    let holds_nothing = spec.mode == Mode::CutOver && spec.waves.len() == 1 && spec.traffic.is_empty();
    if holds_nothing && ramp.abort.is_some_and(|rule| !rule.rolls_back) {
        let problem = "is a cut-over of one wave, in which a pause holds nothing; have its abort rule roll it back, or divide it";
        return Err(bad(spec, problem));
    }
    let late = ramp.abort.and_then(|rule| rule.late);
    let shares =
        [Some(ramp.ready_parts), late.map(|(parts, _)| parts), ramp.abort.and_then(|r| r.failed_parts)];
    if shares.into_iter().flatten().any(|parts| parts > SHARE_PARTS) {
        return Err(bad(spec, format!("a share in its ramp is above {SHARE_PARTS} hundredths of a percent")));
    }
    if late.is_some_and(|(_, seconds)| !(1..=LATE_SECONDS_MAX).contains(&seconds)) {
        return Err(bad(spec, format!("members are late after 1 to {LATE_SECONDS_MAX} s")));
    }
    if ramp.abort.is_some_and(|rule| rule.failed_parts.is_none() && rule.late.is_none()) {
        return Err(bad(spec, "has an abort rule that nothing breaks; say after which share"));
    }
    let is_name = |name: &str| {
        (1..=NUDGE_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
    };
    let problem = match &ramp.nudge {
        Some(Nudge::Method(name)) if !is_name(name) => "method whose name is not",
        // What a twin's keys may not have (IoT Hub, device twins).
        Some(Nudge::Property(name)) if !is_name(name) || name.contains(['.', '$', '#']) => {
            "desired property whose name is not, without `.`, `$` and `#`,"
        }
        _ => return Ok(()),
    };
    Err(bad(spec, format!("nudges by a {problem} 1 to {NUDGE_BYTES_MAX} plain characters")))
}

/// Refuses a target that is not there, or takes no newcomers.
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
        return Err(bad(spec, "a share of the devices is above 0 % and at most 100 %"));
    }
    if selector.is_unbounded() && !selector.is_everything {
        let problem = "selects every device there is; narrow it down, or say that all are meant";
        return Err(bad(spec, problem));
    }
    Ok(())
}

fn check_routes(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    if let Some(key) = spec.routes.iter().find(|key| view.topology().route(key).is_none()) {
        return Err(Rejection::Unknown { kind: ObjectKind::Route, name: key.to_string() });
    }
    // Each would turn it back to what it has found, whatever the other has made of it.
    let turns = |key: &&RouteKey| {
        let other = view.migrations().open().find(|other| other.spec.routes.contains(key))?;
        Some((key.to_string(), other.head.no))
    };
    match spec.routes.iter().find_map(|key| turns(&key)) {
        Some((key, no)) => Err(bad(
            spec,
            format!(
                "route `{key}` goes with migration {no}, which has not ended; wait for its end, or leave the route out"
            ),
        )),
        None => Ok(()),
    }
}

fn check_traffic(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    if spec.traffic.is_empty() {
        return Ok(());
    }
    if let Some(problem) = problem_of(&spec.traffic) {
        return Err(bad(spec, problem));
    }
    let taken = spec.traffic.iter().find_map(|step| Some((step, view.migrations().turning(step)?.head.no)));
    match taken {
        Some((step, no)) => Err(bad(
            spec,
            format!("{step} is turned by migration {no}, which has not ended; wait for its end"),
        )),
        None => Ok(()),
    }
}

/// The place that is to be emptied by this without a further word, where nobody is on it and nothing else is to turn.
fn deserted(view: &impl View, spec: &MigrationSpec) -> Option<String> {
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

/// Closes the source to newcomers, where that is asked for.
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
        let closed = crate::Hub { state: PlaceState::Cordoned, revision, ..hub.clone() };
        return Ok(if is_open { vec![TopologyChange::PutHub(closed)] } else { Vec::new() });
    }
    if let Some(stamp) = stamp.as_ref().and_then(|name| topology.stamp_named(name)) {
        let goes_within = match &spec.target {
            Target::Hub(name) => topology.hub_named(name).is_some_and(|hub| hub.stamp == stamp.no),
            Target::Stamp(name) => stamp.name == *name,
        };
        if goes_within {
            return Err(Rejection::TargetIsSource { place: stamp.name.to_string() });
        }
        let is_open = stamp.state == PlaceState::Active;
        let closed = crate::Stamp { state: PlaceState::Cordoned, revision, ..stamp.clone() };
        return Ok(if is_open { vec![TopologyChange::PutStamp(closed)] } else { Vec::new() });
    }
    Err(bad(spec, "cordons its source, but its population names neither a hub nor a stamp"))
}
