//! The states that a long run must reach. Passing cases prove little if their faults miss the moves.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;

use super::case::{Kind, name};
use super::record::{Record, Report};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum State {
    /// A fault is active within `WRITE_TIMEOUT` after a write to Azure, and members have not settled.
    FaultMeetsWrite,
    LeaderChange,
    /// The leader changes between a write to Azure and the settling of the members.
    LeaderChangeBeforeSettling,
    /// A leader loses its node or its quorum within a second after a write to Azure, and is replaced.
    LeaderChangeAtWrite,
    /// The leader has purged entries that a follower lacks.
    Snapshot,
    RollbackAfterWrite,
    /// A rollback follows a write to Azure, and starts during a partition.
    RollbackInPartition,
}

impl Record {
    pub fn reach(&self, state: State) {
        let mut seen = self.lock();
        if seen.reached.insert(state) {
            seen.headlines.push(format!("({})", name(&state)));
        }
    }
}

/// Returns the number of cases that have reached each state.
pub fn count(reports: &[Report]) -> BTreeMap<State, usize> {
    let cases = |state| reports.iter().filter(|report| report.reached.contains(state)).count();
    State::value_variants().iter().map(|state| (*state, cases(state))).collect()
}

pub fn check(reports: &[Report]) {
    let effective = BTreeSet::from_iter(reports.iter().flat_map(|report| &report.effective));
    let unused = Vec::from_iter(Kind::all().filter(|kind| !effective.contains(kind)));
    assert!(unused.is_empty(), "these kinds of step never had an effect: {unused:?}");
    let counts = count(reports);
    assert!(counts.values().all(|cases| *cases > 0), "a state was never reached: {counts:?}");
    let met = counts[&State::FaultMeetsWrite];
    assert!(2 * met >= reports.len(), "a fault met a write in only {met} of {} cases", reports.len());
}
