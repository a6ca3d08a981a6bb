//! Plans the way back: a rollback, or a move to a hub that was lost.

use super::estimate::{MoveCounts, MovesByPair, Rates, UpdatesByScope, estimate};
use super::messages::{format_count, format_duration, pluralize};
use crate::limits::QuotaConfig;
use crate::migration::{Migration, Migrations, Mode, Nudge, Phase, Rollback};
use crate::{Hub, Topology, WaveNo};

/// Starts the warning of [`surviving_twins`], so that clients can recognize it.
pub const SURVIVING_TWINS: &str = "twins that survived an outage will be overwritten";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RollbackPlan {
    /// Members that have to return, or whose enrollment has to be restored.
    pub devices: u64,
    /// Members that will count as unreachable when the rollback starts.
    pub unreachable: u64,
    /// Time until the last device has returned, if devices register again when they are nudged. `None` without a nudge.
    pub duration_ms: Option<u64>,
    pub warnings: Vec<String>,
}

/// Predicts the effects of a rollback from the migration's counters.
pub fn plan_rollback(
    (topology, migrations): (&Topology, &Migrations),
    migration: &Migration,
    quotas: &QuotaConfig,
    rollback: &Rollback,
) -> RollbackPlan {
    let (mut moves, mut scopes) = (MovesByPair::new(), UpdatesByScope::new());
    for (&(source, target), counts) in migration.waves.iter().flat_map(|wave| &wave.pairs) {
        let devices = counts.active.instructed();
        let entry: &mut MoveCounts = moves.entry((WaveNo(0), target, source)).or_default();
        (entry.devices, entry.enrollment_updates) = (entry.devices + devices, entry.devices + devices);
        // The counters do not show the members' scopes, so assume that one scope serves each pair.
        if let Some(scope) =
            topology.scopes().find(|scope| [source, target].iter().all(|hub| scope.linked_hubs.contains(hub)))
        {
            *scopes.entry((WaveNo(0), scope.no)).or_default() += devices;
        }
    }
    let (tally, nudge) = (migration.tally(), rollback.nudge.as_ref().or(migration.nudge()));
    let disconnects = matches!(nudge, Some(Nudge::Disconnect(_)));
    let rates = Rates { quotas, per_minute: None, is_source_lost: false, disconnects };
    let waves = estimate(topology, rates, &[tally.instructed()], &moves, &scopes).waves;
    let duration_ms = nudge.and(waves.first()).map(|wave| wave.duration_ms);

    let (no, is_cut_over) = (migration.head.no, migration.spec.mode == Mode::CutOver);
    let is_immediate = rollback.at_once || is_cut_over && !rollback.follows;
    let unreachable = match migration.head.phase {
        _ if is_immediate => tally.instructed(),
        Phase::RollingBack => tally.unconfirmed_at_source(),
        _ if is_cut_over => tally.unconfirmed(),
        _ => 0,
    };
    let mut warnings = Vec::new();
    let devices = format!("{} {}", format_count(unreachable), pluralize("device", unreachable));
    if unreachable > 0 && is_immediate {
        let period = duration_ms.map_or("until each registers again".to_owned(), |ms| {
            format!("for about {}", format_duration(ms))
        });
        warnings.push(format!(
            "up to {devices} will be unreachable {period}; `berth migrate rollback {no} --follow` keeps them reachable"
        ));
    } else if unreachable > 0 {
        warnings.push(format!("{devices} will count as unreachable until the leader has found each in DPS"));
    }
    if nudge.is_none() && tally.instructed() > 0 {
        warnings.push(format!(
            "the migration has no nudge, so a device that is connected to the target may stay there; set one with \
             `berth migrate nudge {no} --method METHOD` or `--disconnect 60s`"
        ));
    }
    let is_source =
        |hub: &Hub| moves.iter().any(|((.., source), counts)| *source == hub.no && counts.devices > 0);
    warnings.extend(surviving_twins(topology, migrations, is_source));
    RollbackPlan { devices: tally.not_returned(), unreachable, duration_ms, warnings }
}

/// Warns of a move to hubs that kept their twins when a stored migration evacuated them as lost.
pub fn surviving_twins(
    topology: &Topology,
    migrations: &Migrations,
    is_destination: impl Fn(&Hub) -> bool,
) -> Option<String> {
    let has_left_twins = |migration: &&Migration| {
        migration.spec.is_source_lost
            && migration.head.released > 0
            && migration.head.phase != Phase::RolledBack
    };
    let evacuations: Vec<_> = migrations.iter().filter(has_left_twins).collect();
    let was_lost = |hub: &&Hub| evacuations.iter().any(|migration| migration.spec.evacuates(topology, hub));
    let hubs: Vec<_> = topology.hubs().filter(was_lost).filter(|hub| is_destination(hub)).collect();
    let name = hubs.first()?.name.as_str();
    let others = if hubs.len() > 1 { format!(" and {} more", hubs.len() - 1) } else { String::new() };
    Some(format!(
        "{SURVIVING_TWINS}: `{name}`{others} kept the twins of the devices that were evacuated with --source-lost, and \
         DPS replaces each with the current twin when its device returns; save them first with `az iot hub query \
         --hub-name {} --query-command 'SELECT * FROM devices' > twins.json`",
        name.split('.').next().unwrap_or(name)
    ))
}
