//! Remembers what sweeps could not read, so that an empty drift list is not taken for agreement.

use berth_core::risk::{Risk, RiskKind};
use berth_core::{Topology, counted};

use crate::outcome::FailureCause;
use crate::term::Term;
use crate::term::sweep_results::{Gaps, SweepTarget};

/// The remaining warnings are only counted.
const WARNINGS_MAX: usize = 16;

impl Gaps {
    pub(super) fn add_unverified(&mut self, term: &Term, cause: &FailureCause, problem: &str) {
        let is_gap = match cause {
            FailureCause::Permanent | FailureCause::Superseded => false,
            // Hub credentials are optional.
            FailureCause::NoHubAccess => {
                let snapshot = term.directory.newest();
                let topology = snapshot.topology();
                topology.hubs().all(|hub| topology.is_offline(hub) || term.azure.has_credential(hub))
            }
            _ => true,
        };
        if is_gap {
            self.unread.get_or_insert_with(|| (0, problem.to_owned())).0 += 1;
        }
    }

    /// Takes the results of a sweep of `targets`, and keeps those of other targets.
    pub(super) fn update(&mut self, newer: Self, targets: &[SweepTarget], is_whole: bool) {
        for target in targets {
            self.skipped.remove(target);
            self.silent.remove(target);
            self.malformed_rows.remove(target);
        }
        self.skipped.extend(newer.skipped);
        self.silent.extend(newer.silent);
        self.malformed_rows.extend(newer.malformed_rows);
        if is_whole || newer.unread.is_some() {
            self.unread = newer.unread;
        }
    }
}

/// Returns a warning for each part of Azure that its last sweep could not compare.
pub fn sweep_gaps(term: &Term, topology: &Topology) -> Vec<Risk> {
    let gaps = term.sweep_results.lock().gaps.clone();
    let mut problems = Vec::new();
    for (target, cause) in gaps.skipped {
        let Some(name) = watched_name(term, topology, target) else { continue };
        problems.push(format!("compare {name} ({cause})"));
    }
    for (target, rows) in gaps.malformed_rows {
        let Some(name) = watched_name(term, topology, target) else { continue };
        problems.push(format!("parse {} of {name} (the leader's log names the field)", counted(rows, "row")));
    }
    if problems.len() > WARNINGS_MAX {
        let omitted = problems.split_off(WARNINGS_MAX).len();
        problems.push(format!("compare {}", counted(omitted as u64, "more listing")));
    }
    if let Some((devices, cause)) = gaps.unread {
        problems.push(format!("check {} ({cause})", counted(devices, "device")));
    }
    let advice = "so drift may be missing; fix the cause, and run `berth reconcile sweep`";
    let warn =
        |problem| Risk::new(RiskKind::SweepGap, format!("the last sweep could not {problem}, {advice}"));
    problems.into_iter().map(warn).collect()
}

/// Returns `None` if the operator does not expect Berth to read the target.
fn watched_name(term: &Term, topology: &Topology, target: SweepTarget) -> Option<String> {
    match target {
        SweepTarget::Scope(no) => {
            let scope = topology.scope(no)?;
            scope.has_dps().then(|| format!("scope {}", scope.name))
        }
        SweepTarget::Hub(no) => {
            let hub = topology.hub(no)?;
            let is_watched = !topology.is_offline(hub) && term.azure.has_credential(hub);
            is_watched.then(|| format!("hub {}", hub.name))
        }
    }
}
