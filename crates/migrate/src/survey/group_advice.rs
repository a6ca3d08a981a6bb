//! Tells the operator how to point the groups of a planned move at their destinations.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::hop::Record;

use super::{Member, MoveSurvey};
use crate::member::groups::point_advice;

impl MoveSurvey<'_> {
    /// Returns `None` if no sampled member waits for a change of its group.
    pub(super) fn advise_on_groups(&self, members: &[Member<'_>]) -> Option<String> {
        let mut steps = BTreeMap::<_, BTreeSet<String>>::new();
        for member in members {
            let Some(group) = &member.group_to_point else { continue };
            let Some(scope) = member.mapping.scope.and_then(|no| self.snapshot.topology().scope(no)) else {
                continue;
            };
            let destination = &member.destination.name;
            // A device that is at its destination needs no change, unless the group would take it away again.
            let has_arrived = member.hop.record == Record::Destination;
            let would_leave = group.policy.hub_instead_of(destination).is_some();
            if !has_arrived || would_leave {
                let step = point_advice(scope, group, destination);
                steps.entry((scope.no, &group.name)).or_default().insert(step);
            }
        }
        let sentences = Vec::from_iter(steps.iter().map(|((_, group), steps)| advice(group, steps)));
        if sentences.is_empty() {
            return None;
        }
        Some(sentences.join("; "))
    }
}

fn advice(group: &str, steps: &BTreeSet<String>) -> String {
    match Vec::from_iter(steps)[..] {
        [step] => format!(
            "the enrollment group `{group}` does not name only the destination; to point it there, {step}; that \
             redirects the whole group, including disabled devices and those outside this move, which only the \
             allocation hook can leave in place"
        ),
        _ => format!(
            "the devices of the enrollment group `{group}` have several destinations, but a group can direct them to only \
             one; move them to one hub, or use the allocation hook"
        ),
    }
}
