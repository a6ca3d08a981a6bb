//! Estimates the size and duration of a rollback from the migration's counters.

use super::PlannedMove;
use super::estimate::estimate;
use super::messages::counted;
use super::workload::{EnrollmentMix, MoveCounts, MovesByPair, UpdatesByScope, Workload};
use crate::limits::QuotaConfig;
use crate::migration::{Migration, Mode, Nudge, Phase, Rollback};
use crate::risk::{Risk, RiskKind, Switch};
use crate::{Topology, WaveNo};

#[derive(Debug, Clone)]
pub struct RollbackEstimate {
    /// The instructed members, each from its target to its source.
    pub pairs: Vec<PlannedMove>,
    pub advice: Vec<Risk>,
    /// [`Self::estimate`] sets its duration.
    pub switch: Switch,
    workload: Workload,
}

impl RollbackEstimate {
    pub fn new(topology: &Topology, migration: &Migration, rollback: &Rollback) -> Self {
        let tally = migration.tally();
        let nudge = rollback.nudge.as_ref().or(migration.nudge());
        let workload = return_workload(topology, migration, nudge);

        let no = migration.head.no;
        let is_cut_over = migration.spec.mode == Mode::CutOver;
        let is_first = rollback.at_once || (is_cut_over && !migration.rollback_follows(rollback));
        let devices = match migration.head.phase {
            _ if is_first => tally.instructed(),
            Phase::RollingBack => tally.unconfirmed_at_source(),
            _ if is_cut_over => tally.unconfirmed(),
            _ => 0,
        };
        let switch =
            Switch { devices, is_first, duration_ms: 0, has_nudge: nudge.is_some(), rollback: Some(no) };

        let mut advice = Vec::new();
        if nudge.is_none() && tally.instructed() > 0 {
            let text = format!(
                "the migration has no nudge, so a device that is connected to the target may stay there; set one with \
                 `berth migrate nudge {no} --method METHOD` or `--disconnect 60s`"
            );
            advice.push(Risk::new(RiskKind::NoNudge, text));
        }
        let without_dps = if is_cut_over { tally.settled_uninstructed() } else { 0 };
        if without_dps > 0 {
            let text = format!(
                "lookups return at once for {} without DPS; any that uses the target is unreachable until you give it \
                 the source's host name",
                counted(without_dps, "member")
            );
            advice.push(Risk { devices: without_dps, ..Risk::new(RiskKind::Unreachable, text) });
        }
        let retired = migration.retired_tally().not_returned();
        if retired > 0 {
            let text = format!("the rollback also redirects {}", counted(retired, "retired device"));
            advice.push(Risk { devices: retired, ..Risk::new(RiskKind::Retired, text) });
        }
        let name = |no| topology.hub(no).map(|hub| hub.name.clone());
        let pairs = workload.moves.iter().filter_map(|(&(_, origin, destination), counts)| {
            Some(PlannedMove { source: name(origin)?, target: name(destination)?, devices: counts.devices })
        });
        Self { pairs: pairs.take(super::PLAN_PAIRS_MAX).collect(), advice, switch, workload }
    }

    /// Sets the duration of the switch, for members with this mix of enrollments.
    pub fn estimate(&mut self, topology: &Topology, quotas: &QuotaConfig, mix: EnrollmentMix) {
        self.workload.mix = mix;
        self.switch.duration_ms = estimate(topology, quotas, &self.workload).duration_ms();
    }
}

/// Returns the work of moving all instructed members back to their sources, in one wave.
fn return_workload(topology: &Topology, migration: &Migration, nudge: Option<&Nudge>) -> Workload {
    let mut moves = MovesByPair::new();
    let mut scopes = UpdatesByScope::new();
    for (&(source, target), counts) in migration.waves.iter().flat_map(|wave| &wave.pairs) {
        let devices = counts.active.instructed();
        let entry: &mut MoveCounts = moves.entry((WaveNo(0), target, source)).or_default();
        entry.devices += devices;
        entry.enrollment_updates += devices;
        // The counters do not show the members' scopes, so assume that one scope serves each pair.
        if let Some(scope) =
            topology.scopes().find(|scope| [source, target].iter().all(|hub| scope.linked_hubs.contains(hub)))
        {
            *scopes.entry((WaveNo(0), scope.no)).or_default() += devices;
        }
    }
    let by_wave = vec![migration.tally().instructed()];
    let disconnects = matches!(nudge, Some(Nudge::Disconnect(_)));
    Workload { by_wave, moves, scopes, disconnects, ..Workload::default() }
}
