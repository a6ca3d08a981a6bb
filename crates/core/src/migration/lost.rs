//! Finds the lost hub at which a device may still be, although lookups have switched to another.
//!
//! A cut-over and an immediate rollback change a mapping without its device. A device that sleeps stays behind, through any
//! number of such switches. No check reads an offline hub, so without this rule the device would count as gone.
//!
//! A member that has settled leaves no outcome. The search therefore follows the migrations' hubs, and not their members.

use std::collections::BTreeSet;

use super::{Migration, Migrations, Mode, Phase};
use crate::{EvidenceSource, Hub, HubNo, Mapping, MigrationNo, Origin, Status, Topology};

impl Migrations {
    /// Returns the migration that has set an unconfirmed mapping, if the device may still be at a lost hub.
    ///
    /// A hub is lost while it is offline, if an evacuation has left it, or a rollback that found it unreadable. After a
    /// planned move, operators also mark the emptied hub offline, and its deleted devices must still be "not found".
    pub fn stranded_by(&self, topology: &Topology, mapping: &Mapping) -> Option<MigrationNo> {
        let mapped = mapping.hub?;
        let is_confirmed = mapping.evidence.source != EvidenceSource::Operator
            || mapping.member.is_some_and(|member| member.is_settled && member.is_instructed);
        let offline = Vec::from_iter(topology.hubs().filter(|hub| topology.is_offline(hub)));
        if is_confirmed || mapping.status != Status::Assigned || offline.is_empty() {
            return None;
        }
        let mut lost = BTreeSet::new();
        let mut path = BTreeSet::new();
        let mut set_by = None;
        // Newest first. A hub that was given up before a migration had returned by then, so it does not count for it.
        for migration in self.iter().rev() {
            lost.extend(offline.iter().filter(|hub| migration.has_given_up(topology, hub)).map(|hub| hub.no));
            let may_have_set = migration.may_have_set(mapping);
            let mut origins = Vec::new();
            for (origin, destination) in migration.switches() {
                if may_have_set && destination == mapped {
                    set_by.get_or_insert(migration.head.no);
                    origins.push(origin);
                    // After a rollback, the device can also be where it was before the migration.
                    origins.extend(migration.head.phase.is_undone().then_some(destination));
                } else if path.contains(&destination) {
                    origins.push(origin);
                }
            }
            if origins.iter().any(|hub| *hub != mapped && lost.contains(hub)) {
                return set_by;
            }
            path.extend(origins);
        }
        None
    }

    /// Returns the migrations, other than its open one, that may have left the device a copy at another hub.
    ///
    /// These are evacuations, and `unconfirmed_by`, which counts the device as unreachable. Only their chunks show whether
    /// it was a member.
    pub fn leaving_copies(&self, mapping: &Mapping, unconfirmed_by: Option<MigrationNo>) -> Vec<MigrationNo> {
        let keeps_copies = |migration: &&Migration| {
            let no = migration.head.no;
            mapping.member.is_none_or(|member| member.migration != no)
                && (migration.spec.is_evacuation() || unconfirmed_by == Some(no))
                && migration.may_have_set(mapping)
                && migration.switches().any(|(_, destination)| mapping.hub == Some(destination))
        };
        self.iter().filter(keeps_copies).map(|migration| migration.head.no).collect()
    }
}

impl Migration {
    /// Returns true during and after a rollback that has changed lookups without evidence from Azure.
    pub fn has_switched_back(&self) -> bool {
        self.has_switched_lookups() && matches!(self.head.phase, Phase::RollingBack | Phase::RolledBack)
    }

    /// Returns the hubs from and to which the migration has last switched lookups.
    fn switches(&self) -> impl Iterator<Item = (HubNo, HubNo)> {
        let is_back = self.has_switched_back();
        let has_switched = is_back || (self.spec.mode == Mode::CutOver && self.head.released > 0);
        let pairs = has_switched.then(|| self.hub_pairs()).into_iter().flatten();
        pairs.map(move |(source, target)| if is_back { (target, source) } else { (source, target) })
    }

    /// Returns true if the mapping got its evidence while this migration was switching lookups.
    fn may_have_set(&self, mapping: &Mapping) -> bool {
        let is_back = self.has_switched_back();
        // A rollback restores the former origin, so only the time shows its mappings.
        if !is_back && mapping.origin != Origin::Migrated {
            return false;
        }
        let created = self.history.values().next().map(|change| change.at);
        let Some(start) = self.rollback_start().or(created) else { return false };
        let set_at = mapping.evidence.at.seconds();
        start.seconds() <= set_at && self.ended_at().is_none_or(|end| set_at <= end.seconds())
    }

    fn has_given_up(&self, topology: &Topology, hub: &Hub) -> bool {
        if !self.has_switched_back() {
            return self.spec.evacuates(topology, hub) && (self.was_empty() || !self.head.phase.is_undone());
        }
        let was_unreadable = self.head.unreadable_hubs.as_ref().is_none_or(|hubs| hubs.contains(&hub.no));
        was_unreadable && self.hub_pairs().any(|(_, target)| target == hub.no)
    }
}
