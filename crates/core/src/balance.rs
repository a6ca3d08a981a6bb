//! Plans moves that even out the hubs, or that empty a hub or stamp.
//!
//! The planner works on device counts and uses only integers. It counts the members of migrations at their
//! destination, so it never repeats a move that is already staged.

mod explain;
mod shortlist;
mod solver;

use std::collections::{BTreeMap, BTreeSet};

pub use self::explain::format_fill;
use self::solver::Solver;
use crate::limits::QuotaConfig;
use crate::migration::{Migrations, Phase};
use crate::plan::CostChange;
use crate::plan::estimate::estimate;
use crate::plan::workload::{EnrollmentMix, Workload};
use crate::{Hub, HubName, HubNo, Labels, Mapping, ScopeNo, Seats, StampNo, Status, Topology};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// No hub exceeds its capacity, and comparable hubs are equally full within the tolerance.
    Even,
    EmptyHub(HubNo),
    EmptyStamp(StampNo),
}

impl Goal {
    fn empties(self, hub: &Hub) -> bool {
        self == Self::EmptyHub(hub.no) || self == Self::EmptyStamp(hub.stamp)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalanceSpec {
    pub goal: Goal,
    /// Allowed difference between two hubs, in percentage points of their capacity.
    pub tolerance_points: u32,
    /// Keys of stamp labels that may differ between source and target.
    pub across: BTreeSet<String>,
    /// Only devices with these labels move.
    pub labels: Labels,
    /// Time limit for the moves and the open migrations, under Azure's throttles.
    pub within_seconds: u64,
}

impl Default for BalanceSpec {
    fn default() -> Self {
        let (across, labels) = Default::default();
        Self { goal: Goal::Even, tolerance_points: 10, across, labels, within_seconds: 24 * 3_600 }
    }
}

impl BalanceSpec {
    /// Returns true if devices with these labels may move. IoT Edge devices would lose their modules or parents,
    /// so they move only to empty a hub.
    pub fn selects(&self, labels: &Labels) -> bool {
        let is_edge = ["iot-edge", "iot-edge-child"].iter().any(|key| labels.get(key) == Some("true"));
        labels.contains_all(&self.labels) && !(is_edge && self.goal == Goal::Even)
    }
}

/// Devices that are interchangeable in a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cohort {
    pub hub: HubNo,
    pub scope: Option<ScopeNo>,
    pub mobility: Mobility,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mobility {
    Movable,
    Fixed,
    /// Like `Fixed`. The devices use capacity, although they have no identity.
    Retired,
    /// A migration is moving the devices to this hub.
    MovingTo(HubNo),
}

impl Cohort {
    /// Classifies a device that has a hub. `is_selected` is the result of [`BalanceSpec::selects`] for its labels.
    pub fn of(mapping: &Mapping, migrations: &Migrations, goal: Goal, is_selected: bool) -> Option<Self> {
        let hub = mapping.hub?;
        let destination = mapping.member.map(|member| {
            match migrations.get(member.migration).map(|migration| migration.head.phase) {
                Some(Phase::RollingBack) => member.source,
                Some(Phase::Cancelling | Phase::Completing) | None => hub,
                Some(_) => member.target,
            }
        });
        let mobility = match destination {
            Some(destination) if destination != hub => Mobility::MovingTo(destination),
            // A device with another status may never register at its target.
            None if is_selected && (mapping.status == Status::Assigned || goal != Goal::Even) => {
                Mobility::Movable
            }
            _ if mapping.is_retired() => Mobility::Retired,
            _ => Mobility::Fixed,
        };
        Some(Self { hub, scope: mapping.scope, mobility })
    }
}

/// The planner's input. All parts must come from one revision.
pub struct Fleet<'a> {
    pub topology: &'a Topology,
    pub quotas: &'a QuotaConfig,
    pub cohorts: &'a BTreeMap<Cohort, u64>,
    pub hub_seats: &'a dyn Fn(HubNo) -> Seats,
    pub stamp_seats: &'a dyn Fn(StampNo) -> Seats,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalanceMove {
    pub source: HubName,
    pub target: HubName,
    /// Number of devices to take from each cohort of the source.
    pub cohorts: BTreeMap<Cohort, u64>,
    pub reason: String,
    pub duration_ms: u64,
    /// Empty if the stamps have no cost per device, or if one of them has no cost at all.
    pub costs: Vec<CostChange>,
    workload: Workload,
}

impl BalanceMove {
    pub fn devices(&self) -> u64 {
        self.cohorts.values().sum()
    }
}

/// A hub's devices before and after the moves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubUsage {
    pub hub: HubName,
    pub capacity: Option<u64>,
    pub before: u64,
    pub after: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BalancePlan {
    /// Largest first.
    pub moves: Vec<BalanceMove>,
    pub hubs: Vec<HubUsage>,
    pub meets_goal: bool,
    /// Time for all moves, if they run together.
    pub duration_ms: u64,
    pub costs: Vec<CostChange>,
    /// Devices that open migrations have yet to move.
    pub pending: u64,
    /// Devices that do not fit into the time limit.
    pub deferred: u64,
    pub missing_seats: u64,
    /// Obstacles that an operator must remove.
    pub problems: Vec<String>,
    pub notes: Vec<String>,
    workload: Workload,
}

impl BalancePlan {
    /// Sets the durations, for devices with this mix of enrollments.
    pub fn estimate(&mut self, topology: &Topology, quotas: &QuotaConfig, mix: EnrollmentMix) {
        let duration_ms = |workload: &mut Workload| {
            workload.mix = mix;
            estimate(topology, quotas, workload).duration_ms()
        };
        self.duration_ms = duration_ms(&mut self.workload);
        for planned in &mut self.moves {
            planned.duration_ms = duration_ms(&mut planned.workload);
        }
    }
}

pub fn plan(fleet: &Fleet<'_>, spec: &BalanceSpec) -> BalancePlan {
    let mut solver = Solver::new(fleet, spec);
    solver.solve();
    // A second pass separates the devices that need more time from those that cannot move.
    let mut unhurried = solver.clone();
    unhurried.has_time_limit = false;
    unhurried.solve();
    explain::describe(fleet, &solver, &unhurried)
}
