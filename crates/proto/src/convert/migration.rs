//! Conversions for migration specs, status and members.

mod plan;
mod traffic;

use std::fmt::Display;
use std::time::Duration;

use berth_core::migration::{
    AbortRule, Chunk, MIGRATION_NAME_BYTES_MAX, MemberOutcome, MemberPhase, MemberTally, Migration,
    MigrationSpec, Migrations, Mode, Nudge, OutcomeCounts, PairCounts, Phase, PhaseChange, Population,
    READY_PARTS, ROUTES_BYTES_MAX, ROUTES_MAX, Ramp, SHARE_PARTS, Selector, Target, WAVES_MAX, Wave,
    WaveSize, is_without_lever,
};
use berth_core::risk::RiskKinds;
use berth_core::{
    HubName, HubNo, Labels, Mapping, MigrationAction, MigrationNo, MigrationStep, PlaceState, Revision,
    RouteKey, ScopeName, StampName, StampNo, Timestamp, Topology,
};

pub use plan::{pair_message, plan_message};
use traffic::{step_message, traffic_from, traffic_messages};

use super::enums::{
    member_phase_message, mode_from, mode_message, outcome_message, phase_message, status_from,
    status_message,
};
use super::{Violations, duration_message, labels_from, labels_message};
use crate::error::ApiError;
use crate::nudge::{nudge_from_parts, nudge_parts};
use crate::v1;
use crate::v1::migration_place::Place;
use crate::v1::migration_spec::Population as PopulationMessage;
use crate::v1::wave_size::Size;

const NAME_PREFIX: &str = "migrations/";

/// The first page token of a listing in descending order, and the prefix of its later tokens. Only the console uses it.
pub const NEWEST_FIRST: &str = "newest/";

/// Returns a migration's resource name, such as `migrations/17`.
pub fn migration_name(no: MigrationNo) -> String {
    format!("{NAME_PREFIX}{no}")
}

/// Parses a migration's resource name. Rejects signs and leading zeros.
pub fn migration_no(name: &str) -> Result<MigrationNo, String> {
    let number = name.strip_prefix(NAME_PREFIX).and_then(|digits| {
        let is_canonical = !digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse().ok().filter(|_| is_canonical)
    });
    number.map(MigrationNo).ok_or_else(|| {
        let excerpt: String = name.chars().take(64).collect();
        format!("`{excerpt}` is not the name of a migration, such as `{NAME_PREFIX}17`")
    })
}

/// Builds a step for the migration `name`. An `expected_revision` of 0 means no precondition.
pub fn step_from(
    name: &str,
    expected_revision: u64,
    action: MigrationAction,
) -> Result<MigrationStep, ApiError> {
    let migration = migration_no(name).map_err(|problem| ApiError::invalid("name", problem))?;
    let expected = Some(Revision(expected_revision)).filter(|revision| revision.0 != 0);
    Ok(MigrationStep { migration, expected, action })
}

pub fn migration_spec_from(
    display_name: &str,
    message: Option<v1::MigrationSpec>,
) -> Result<MigrationSpec, ApiError> {
    let message = message.ok_or_else(|| ApiError::invalid("spec", "is missing"))?;
    let mut violations = Violations::default();
    let v = &mut violations;
    let name = name_from(v, display_name);
    let mode = v.check("spec.mode", mode_from(message.mode));
    let population = match message.population {
        None => {
            v.add("spec.population", "is missing; set `listed` or `selector`");
            None
        }
        Some(PopulationMessage::Listed(_)) => Some(Population::Listed),
        Some(PopulationMessage::Selector(selector)) => selector_from(v, selector).map(Population::Selected),
    };
    let target = place_from(v, "spec.target", message.target);
    let waves = waves_from(v, &message.waves);
    let routes = routes_from(v, "spec.routes", &message.routes);
    let traffic = traffic_from(v, "spec.traffic", &message.traffic);
    let ramp = ramp_from(v, message.ramp);
    let accepted = v.check("spec.accept", RiskKinds::parse(&message.accept));
    violations.finish()?;
    let spec = || {
        Some(MigrationSpec {
            name: name?,
            mode: mode?.unwrap_or(Mode::Handover),
            population: population?,
            target: target?,
            waves: waves?,
            routes: routes?,
            traffic: traffic?,
            cordons_source: message.cordon_source,
            overcommits: message.overcommit,
            is_automatic: message.automatic,
            ramp: ramp?,
            planned: None,
            is_source_lost: message.source_lost,
            accepted: accepted?,
        })
    };
    spec().ok_or_else(|| ApiError::invalid("spec", "is malformed"))
}

/// Builds the spec of an evacuation: an automatic cut-over of every device at the source, in one wave. The
/// request must include a reason.
pub fn evacuation_from(request: &v1::EvacuateRequest) -> Result<MigrationSpec, ApiError> {
    let mut violations = Violations::default();
    let v = &mut violations;
    if request.reason.trim().is_empty() {
        v.add("reason", "is missing; state why the source is being evacuated");
    }
    let source = place_from(v, "source", request.source.clone());
    let target = place_from(v, "target", request.target.clone());
    let routes = routes_from(v, "routes", &request.routes);
    let traffic = traffic_from(v, "traffic", &request.traffic);
    let name = name_from(v, &request.display_name);
    let nudge = spec_nudge(
        v,
        "",
        request.nudge_method.clone(),
        request.nudge_property.clone(),
        request.disconnect_seconds,
    );
    let accepted = v.check("accept", RiskKinds::parse(&request.accept));
    violations.finish()?;
    let (Some(source), Some(target), Some(routes), Some(traffic), Some(name)) =
        (source, target, routes, traffic, name)
    else {
        return Err(ApiError::invalid("request", "is malformed"));
    };
    let (source_name, selector) = match source {
        Target::Hub(hub) => (hub.to_string(), Selector { hub: Some(hub), ..Selector::default() }),
        Target::Stamp(stamp) => (stamp.to_string(), Selector { stamp: Some(stamp), ..Selector::default() }),
    };
    let name = if name.is_empty() { format!("evacuation of {source_name}") } else { name };
    Ok(MigrationSpec {
        name: name.chars().take(MIGRATION_NAME_BYTES_MAX).collect(),
        mode: Mode::CutOver,
        population: Population::Selected(selector),
        target,
        waves: vec![WaveSize::Rest],
        routes,
        traffic,
        cordons_source: true,
        overcommits: request.overcommit,
        is_automatic: true,
        ramp: Ramp { nudge, ..Ramp::default() },
        planned: None,
        is_source_lost: request.source_lost,
        accepted: accepted.unwrap_or_default(),
    })
}

fn ramp_from(violations: &mut Violations, message: Option<v1::MigrationRamp>) -> Option<Ramp> {
    let Some(message) = message else { return Some(Ramp::default()) };
    let share = |parts: u32| {
        let valid = u16::try_from(parts).ok().filter(|parts| *parts <= SHARE_PARTS);
        valid.ok_or_else(|| {
            format!("{parts} is out of range; expected 0 to {SHARE_PARTS} hundredths of a percent")
        })
    };
    let v = violations;
    let ready =
        v.check("spec.ramp.ready_basis_points", message.ready_basis_points.map_or(Ok(READY_PARTS), share));
    let abort = message.abort.map(|abort| abort_from(v, &abort, share));
    let nudge =
        spec_nudge(v, "spec.ramp.", message.nudge_method, message.nudge_property, message.disconnect_seconds);
    Some(Ramp {
        per_minute: Some(message.devices_per_minute).filter(|rate| *rate > 0),
        ready_parts: ready?,
        abort: match abort {
            Some(abort) => Some(abort?),
            None => None,
        },
        nudge,
    })
}

/// `prefix` is the path of the message that has the three fields.
fn spec_nudge(
    violations: &mut Violations,
    prefix: &str,
    method: String,
    property: String,
    seconds: u32,
) -> Option<Nudge> {
    if !method.is_empty() && !property.is_empty() {
        violations
            .add(format!("{prefix}nudge_property"), "cannot be combined with nudge_method; set one of them");
    }
    if seconds > 0 {
        let field = format!("{prefix}disconnect_seconds");
        if !method.is_empty() || !property.is_empty() {
            violations.add(field, "cannot be combined with another nudge; remove one");
        } else if let Some(problem) = Nudge::Disconnect(seconds).problem() {
            violations.add(field, problem);
        }
    }
    nudge_from_parts(method, property, seconds)
}

fn abort_from(
    violations: &mut Violations,
    message: &v1::AbortRule,
    share: impl Fn(u32) -> Result<u16, String>,
) -> Option<AbortRule> {
    let v = violations;
    let field = |name: &str| format!("spec.ramp.abort.{name}");
    let failed = message.failed_basis_points.map(|parts| v.check(field("failed_basis_points"), share(parts)));
    let late = message.late_basis_points.map(|parts| v.check(field("late_basis_points"), share(parts)));
    let after = message.late_after.map(|after| match (u32::try_from(after.seconds), after.nanos) {
        (Ok(seconds), 0) => Ok(seconds),
        _ => Err("is not a whole number of seconds"),
    });
    let after = after.map(|after| v.check(field("late_after"), after));
    let late = match (late, after) {
        (Some(parts), Some(seconds)) => Some((parts?, seconds?)),
        (None, None) => None,
        _ => {
            v.add(field("late_after"), "must be used with late_basis_points; set both or neither");
            return None;
        }
    };
    let failed_parts = match failed {
        Some(parts) => Some(parts?),
        None => None,
    };
    Some(AbortRule { failed_parts, late, rolls_back: message.roll_back })
}

pub fn ramp_message(ramp: &Ramp) -> v1::MigrationRamp {
    let abort = ramp.abort.map(|rule| v1::AbortRule {
        failed_basis_points: rule.failed_parts.map(u32::from),
        late_basis_points: rule.late.map(|(parts, _)| parts.into()),
        late_after: rule.late.map(|(_, seconds)| duration_message(Duration::from_secs(seconds.into()))),
        roll_back: rule.rolls_back,
    });
    let (nudge_method, nudge_property, disconnect_seconds) = nudge_parts(ramp.nudge.as_ref());
    v1::MigrationRamp {
        devices_per_minute: ramp.per_minute.unwrap_or(0),
        ready_basis_points: Some(ramp.ready_parts.into()),
        abort,
        nudge_method,
        nudge_property,
        disconnect_seconds,
    }
}

fn name_from(violations: &mut Violations, name: &str) -> Option<String> {
    let checked = match name.len() {
        0..=MIGRATION_NAME_BYTES_MAX if name.chars().any(char::is_control) => {
            Err("has control characters".to_owned())
        }
        0..=MIGRATION_NAME_BYTES_MAX => Ok(name.to_owned()),
        bytes => Err(format!("is {bytes} bytes long; at most {MIGRATION_NAME_BYTES_MAX} are allowed")),
    };
    violations.check("display_name", checked)
}

fn place_from(violations: &mut Violations, field: &str, place: Option<v1::MigrationPlace>) -> Option<Target> {
    match place.and_then(|place| place.place) {
        None => {
            violations.add(field, "is missing; name a hub or a stamp");
            None
        }
        Some(Place::Hub(name)) => {
            violations.check(format!("{field}.hub"), HubName::parse(&name)).map(Target::Hub)
        }
        Some(Place::Stamp(name)) => {
            violations.check(format!("{field}.stamp"), StampName::parse(&name)).map(Target::Stamp)
        }
    }
}

fn selector_from(violations: &mut Violations, selector: v1::DeviceSelector) -> Option<Selector> {
    let field = |name: &str| format!("spec.selector.{name}");
    let v = violations;
    let hub = parse_optional(v, &field("hub"), &selector.hub, HubName::parse);
    let stamp = parse_optional(v, &field("stamp"), &selector.stamp, StampName::parse);
    let scope = parse_optional(v, &field("scope"), &selector.scope, ScopeName::parse);
    let labels: Option<Labels> = v.check(field("labels"), labels_from(&selector.labels));
    let status = v.check(field("status"), status_from(selector.status));
    let parts = match selector.basis_points {
        0 => Some(None),
        parts => v.check(field("basis_points"), share_from(parts)).map(Some),
    };
    Some(Selector {
        hub: hub?,
        stamp: stamp?,
        scope: scope?,
        labels: labels?,
        status: status?,
        parts: parts?,
        is_everything: selector.everything,
    })
}

/// Returns `Some(None)` for an empty field. Records a violation and returns `None` for a malformed one.
fn parse_optional<T, E: Display>(
    violations: &mut Violations,
    field: &str,
    text: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Option<Option<T>> {
    if text.is_empty() { Some(None) } else { violations.check(field, parse(text)).map(Some) }
}

fn share_from(parts: u32) -> Result<u16, String> {
    u16::try_from(parts).ok().filter(|parts| (1..=SHARE_PARTS).contains(parts)).ok_or_else(|| {
        format!("{parts} is out of range; expected 1 to {SHARE_PARTS} hundredths of a percent")
    })
}

fn waves_from(violations: &mut Violations, waves: &[v1::WaveSize]) -> Option<Vec<WaveSize>> {
    if waves.is_empty() {
        return Some(vec![WaveSize::Rest]);
    }
    if waves.len() > WAVES_MAX {
        violations.add("spec.waves", format!("{} waves; at most {WAVES_MAX} are allowed", waves.len()));
        return None;
    }
    let read = |(n, wave): (usize, &v1::WaveSize)| {
        let size = match wave.size {
            None => Err("is missing; set `devices`, `basis_points` or `rest`".to_owned()),
            Some(Size::Devices(devices)) => Ok(WaveSize::Devices(devices)),
            Some(Size::BasisPoints(parts)) => share_from(parts).map(WaveSize::Parts),
            Some(Size::Rest(_)) => Ok(WaveSize::Rest),
        };
        violations.check(format!("spec.waves[{n}]"), size)
    };
    waves.iter().enumerate().map(read).collect::<Vec<_>>().into_iter().collect()
}

fn routes_from(violations: &mut Violations, field: &str, keys: &[String]) -> Option<Vec<RouteKey>> {
    let bytes: usize = keys.iter().map(String::len).sum();
    if keys.len() > ROUTES_MAX || bytes > ROUTES_BYTES_MAX {
        let problem = format!(
            "{} routes of {bytes} bytes in total; at most {ROUTES_MAX} routes and {ROUTES_BYTES_MAX} \
             bytes are allowed",
            keys.len()
        );
        violations.add(field, problem);
        return None;
    }
    let read = |(n, key): (usize, &String)| {
        violations.check(format!("{field}[{n}]"), super::topology::parse_caseless(key, RouteKey::parse))
    };
    keys.iter().enumerate().map(read).collect::<Vec<_>>().into_iter().collect()
}

/// Converts a spec. The message does not include the display name.
pub fn migration_spec_message(spec: &MigrationSpec) -> v1::MigrationSpec {
    let population = match &spec.population {
        Population::Listed => PopulationMessage::Listed(v1::ListedPopulation {}),
        Population::Selected(selector) => PopulationMessage::Selector(selector_message(selector)),
    };
    let target = match &spec.target {
        Target::Hub(name) => Place::Hub(name.to_string()),
        Target::Stamp(name) => Place::Stamp(name.to_string()),
    };
    v1::MigrationSpec {
        mode: mode_message(spec.mode) as i32,
        target: Some(v1::MigrationPlace { place: Some(target) }),
        waves: spec.waves.iter().map(wave_size_message).collect(),
        routes: spec.routes.iter().map(ToString::to_string).collect(),
        cordon_source: spec.cordons_source,
        overcommit: spec.overcommits,
        automatic: spec.is_automatic,
        source_lost: spec.is_source_lost,
        accept: spec.accepted.names(),
        ramp: (spec.ramp != Ramp::default()).then(|| ramp_message(&spec.ramp)),
        traffic: spec.traffic.iter().map(step_message).collect(),
        population: Some(population),
    }
}

fn selector_message(selector: &Selector) -> v1::DeviceSelector {
    let text = |name: Option<String>| name.unwrap_or_default();
    v1::DeviceSelector {
        hub: text(selector.hub.as_ref().map(ToString::to_string)),
        stamp: text(selector.stamp.as_ref().map(ToString::to_string)),
        scope: text(selector.scope.as_ref().map(ToString::to_string)),
        labels: labels_message(&selector.labels),
        status: selector.status.map_or(0, |status| status_message(status) as i32),
        basis_points: selector.parts.map_or(0, u32::from),
        everything: selector.is_everything,
    }
}

fn wave_size_message(size: &WaveSize) -> v1::WaveSize {
    let size = match size {
        WaveSize::Devices(devices) => Size::Devices(*devices),
        WaveSize::Parts(parts) => Size::BasisPoints((*parts).into()),
        WaveSize::Rest => Size::Rest(v1::WaveRest {}),
    };
    v1::WaveSize { size: Some(size) }
}

/// Converts a migration and resolves its object numbers to names.
pub fn migration_message(topology: &Topology, migration: &Migration) -> v1::Migration {
    let (head, spec) = (&migration.head, &migration.spec);
    let route_message = |(key, stamp): &(RouteKey, StampNo)| v1::TurnedRoute {
        key: key.to_string(),
        stamp: topology.stamp(*stamp).map(|stamp| stamp.name.to_string()).unwrap_or_default(),
    };
    let waves = migration.waves.iter().zip(&spec.waves).zip(0u16..);
    let disconnect_seconds = nudge_parts(migration.nudge()).2;
    let ramp =
        Ramp { nudge: migration.nudge().filter(|_| disconnect_seconds == 0).cloned(), ..spec.ramp.clone() };
    let pairs =
        migration.hub_pairs().filter(|_| spec.population == Population::Listed && !head.phase.is_terminal());
    let source_hubs = std::collections::BTreeSet::from_iter(
        pairs.filter_map(|(source, _)| Some(&topology.hub(source)?.name)),
    );
    let shows_returns = head.phase == Phase::RollingBack
        || head.phase == Phase::RolledBack && (head.confirms_returns || !migration.has_switched_lookups());
    v1::Migration {
        name: migration_name(head.no),
        display_name: spec.name.clone(),
        spec: Some(v1::MigrationSpec {
            ramp: (ramp != Ramp::default()).then(|| ramp_message(&ramp)),
            accept: head.accepted.unwrap_or_default().names(),
            ..migration_spec_message(spec)
        }),
        phase: phase_message(head.phase) as i32,
        paused_in: head.paused_in.map_or(0, |phase| phase_message(phase) as i32),
        population: migration.live_population(),
        members: Some(member_counts(&migration.tally(), spec.mode)),
        outcomes: Some(outcomes_message(&head.outcomes)),
        waves: waves
            .map(|((wave, size), index)| wave_message(wave, size, index < head.released, spec.mode))
            .collect(),
        chunks: head.chunks,
        folded_chunks: head.finalized_chunks,
        turned_routes: head.switched_routes.iter().map(route_message).collect(),
        returns_at_once: head.returns_at_once && !head.follows_devices,
        leaves_stragglers: head.leaves_stragglers,
        history: migration.history.values().map(phase_change_message).collect(),
        next_steps: next_steps(migration).iter().map(|action| *action as i32).collect(),
        revision: head.revision.0,
        traffic: traffic_messages(migration),
        without_lever: head.without_lever,
        unreachable: migration.unreachable(topology),
        not_returned: (shows_returns && topology.has_dps())
            .then(|| migration.tally().not_returned() + head.outcomes.stragglers()),
        follows_devices: head.follows_devices,
        disconnect_seconds,
        source_hubs: source_hubs.into_iter().map(|hub| hub.to_string()).collect(),
        source_cordoned: Some(
            spec.cordons_source && source_state(topology, spec) == Some(PlaceState::Cordoned),
        ),
        revoked: None,
    }
}

/// Returns the state of the selector's hub or, if it names none, of its stamp.
fn source_state(topology: &Topology, spec: &MigrationSpec) -> Option<PlaceState> {
    let Population::Selected(selector) = &spec.population else { return None };
    match &selector.hub {
        Some(hub) => Some(topology.hub_named(hub)?.state),
        None => Some(topology.stamp_named(selector.stamp.as_ref()?)?.state),
    }
}

fn member_counts(tally: &MemberTally, mode: Mode) -> v1::MemberCounts {
    let [staged, instructed, arrived, settled] = tally.by_phase(mode);
    v1::MemberCounts { staged, instructed, arrived, settled }
}

fn outcomes_message(outcomes: &OutcomeCounts) -> v1::MemberOutcomes {
    v1::MemberOutcomes {
        settled: outcomes.count(MemberOutcome::Settled),
        stragglers: outcomes.stragglers(),
        not_told: outcomes.count(MemberOutcome::StragglerUntold),
        not_come: outcomes.count(MemberOutcome::StragglerAway),
        not_agreed: outcomes.count(MemberOutcome::Straggler),
        diverted: outcomes.count(MemberOutcome::Diverted),
        changed_elsewhere: outcomes.count(MemberOutcome::ChangedElsewhere),
        removed: outcomes.count(MemberOutcome::Removed),
        cancelled: outcomes.count(MemberOutcome::Cancelled),
        rolled_back: outcomes.count(MemberOutcome::RolledBack),
    }
}

fn wave_message(wave: &Wave, size: &WaveSize, released: bool, mode: Mode) -> v1::MigrationWave {
    let state = wave.state;
    let sum = |count: fn(&PairCounts) -> u64| wave.pairs.values().map(count).fold(0, u64::saturating_add);
    let at_target = sum(|counts| counts.finalized_at_target);
    v1::MigrationWave {
        size: Some(wave_size_message(size)),
        released,
        members: Some(member_counts(&wave.tally(), mode)),
        let_go: sum(|counts| counts.finalized_at_source).saturating_add(at_target),
        let_go_at_target: at_target,
        without_dps: if mode == Mode::CutOver && released { wave.tally().settled_uninstructed() } else { 0 },
        // The counters do not describe finalized members. The server counts them in the member list.
        let_go_unsettled: 0,
        flips: state.flips.into(),
        flip_revision: if state.flips > 0 { state.flipped_revision.0 } else { 0 },
        flip_time: (state.flips > 0).then(|| time_message(state.flipped_at)),
    }
}

fn phase_change_message(change: &PhaseChange) -> v1::MigrationPhaseChange {
    v1::MigrationPhaseChange {
        phase: phase_message(change.phase) as i32,
        revision: change.revision.0,
        time: Some(time_message(change.at)),
        actor: change.actor.clone(),
        reason: change.reason.clone(),
    }
}

pub fn time_message(at: Timestamp) -> prost_types::Timestamp {
    prost_types::Timestamp {
        seconds: i64::try_from(at.0 / 1_000).unwrap_or(i64::MAX),
        nanos: i32::try_from(at.0 % 1_000 * 1_000_000).unwrap_or_default(),
    }
}

/// Returns the actions that an operator can take in the current phase.
fn next_steps(migration: &Migration) -> Vec<v1::MigrationVerb> {
    use v1::MigrationVerb as Action;
    let head = &migration.head;
    let is_selected = matches!(migration.spec.population, Population::Selected(_));
    match head.phase {
        // The leader advances an automatic migration.
        Phase::Planned if migration.spec.is_automatic && is_selected => vec![Action::Cancel],
        Phase::Staged if migration.spec.is_automatic => vec![Action::Cancel],
        Phase::Planned => vec![Action::Stage, Action::Cancel],
        // The leader selects the members and seals the member list.
        Phase::Staging if is_selected => vec![Action::Pause, Action::Cancel],
        Phase::Staging if head.population == 0 => vec![Action::Stage, Action::Pause, Action::Cancel],
        Phase::Staging => vec![Action::Stage, Action::Seal, Action::Pause, Action::Cancel],
        Phase::Staged => vec![Action::Start, Action::Cancel],
        // An automatic migration releases the next wave once enough members arrive. An operator can release
        // it earlier.
        Phase::Moving if !migration.is_all_released() => {
            vec![Action::Release, Action::Pause, Action::RollBack]
        }
        // A cut-over with traffic steps is excluded: it starts settling once Traffic Manager is updated.
        Phase::Moving if migration.spec.mode == Mode::Handover || migration.spec.traffic.is_empty() => {
            vec![Action::Complete, Action::Pause, Action::RollBack]
        }
        Phase::Moving => vec![Action::Pause, Action::RollBack],
        Phase::Paused if matches!(head.paused_in, Some(Phase::Planned | Phase::Staging | Phase::Staged)) => {
            vec![Action::Resume, Action::Cancel]
        }
        Phase::Paused if migration.spec.mode == Mode::Handover && migration.is_all_released() => {
            vec![Action::Resume, Action::Complete, Action::RollBack]
        }
        Phase::Paused => vec![Action::Resume, Action::RollBack],
        // Some members are still at the source, so there is work to pause.
        Phase::Settling if migration.spec.mode == Mode::Handover && migration.tally().at_source() > 0 => {
            vec![Action::Complete, Action::Pause, Action::RollBack]
        }
        Phase::Settling => vec![Action::Complete, Action::RollBack],
        Phase::RollingBack => vec![Action::Complete],
        // Completing again abandons the endpoints that cannot be updated.
        Phase::Completing if migration.is_blocked_by_traffic() => vec![Action::Complete],
        Phase::Completing | Phase::Cancelling => Vec::new(),
        Phase::Completed | Phase::RolledBack | Phase::Cancelled => vec![Action::Forget],
    }
}

/// Describes a device's move, or returns `None` if it is not in a migration.
///
/// `mapping` must be the effective mapping, with its wave's flips applied. `retry_after` is included only if
/// the device's hub can change at any moment.
pub fn move_message(
    topology: &Topology,
    migrations: &Migrations,
    mapping: &Mapping,
    retry_after: Option<Duration>,
) -> Option<v1::Move> {
    let member = mapping.member?;
    let migration = migrations.get(member.migration)?;
    let phase = member.phase(migration.spec.mode, mapping.hub?);
    let returning = migration.head.phase == Phase::RollingBack;
    let may_change = match phase {
        MemberPhase::Staged => false,
        MemberPhase::Instructed => true,
        MemberPhase::Arrived | MemberPhase::Settled => returning,
    };
    Some(v1::Move {
        migration: migration_name(member.migration),
        from: hub_text(topology, Some(member.source)),
        to: hub_text(topology, Some(member.target)),
        phase: member_phase_message(phase) as i32,
        retry_after: retry_after.filter(|_| may_change).map(duration_message),
        returning,
        holds_messages: migration.holds_messages(&member, mapping.hub?),
    })
}

/// Describes the member at `position` in `chunk`.
///
/// `mapping` is the device's effective mapping. `outcome` is the stored outcome, which exists only for
/// exceptions to the migration's usual outcome.
pub fn member_message(
    topology: &Topology,
    migration: &Migration,
    chunk: &Chunk,
    position: usize,
    mapping: Option<&Mapping>,
    outcome: Option<MemberOutcome>,
) -> Option<v1::MigrationMember> {
    let (device, wave) = chunk.members.get(position)?;
    let hub = mapping.and_then(|mapping| mapping.hub);
    let member = mapping.and_then(|mapping| mapping.member);
    let phase = match (member.filter(|member| member.migration == migration.head.no), hub) {
        (Some(member), Some(hub)) => Some(member.phase(migration.spec.mode, hub)),
        _ => None,
    };
    let final_outcome = match phase {
        Some(_) => None,
        None => outcome.or_else(|| migration.head.phase.usual_outcome()),
    };
    let final_outcome = final_outcome.map(outcome_message);
    let is_stuck =
        |mapping: &Mapping| is_without_lever(topology, device, mapping, (chunk.target, migration.spec.mode));
    let has_no_lever = phase == Some(MemberPhase::Staged) && mapping.is_some_and(is_stuck);
    let reason = match final_outcome {
        // `RolledBack` is stored only for members whose status changed. See `Member::came_online`.
        Some(_) if outcome == Some(MemberOutcome::RolledBack) => v1::StragglerReason::CameOnline,
        Some((_, reason)) => reason,
        None if has_no_lever => v1::StragglerReason::NoLever,
        None => v1::StragglerReason::Unspecified,
    };
    Some(v1::MigrationMember {
        device_id: device.to_string(),
        wave: wave.0.into(),
        from: hub_text(topology, Some(chunk.source)),
        to: hub_text(topology, Some(chunk.target)),
        phase: phase.map_or(0, |phase| member_phase_message(phase) as i32),
        outcome: final_outcome.map_or(0, |(outcome, _)| outcome as i32),
        straggler_reason: reason as i32,
        hub: hub_text(topology, hub),
        epoch: mapping.map_or(0, |mapping| mapping.epoch.0),
        // The node adds why a member is blocked, and the fate of its twin.
        ..Default::default()
    })
}

fn hub_text(topology: &Topology, hub: Option<HubNo>) -> String {
    hub.and_then(|no| topology.hub(no)).map(|hub| hub.name.to_string()).unwrap_or_default()
}
