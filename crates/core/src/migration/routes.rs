//! The hubs between which a migration moves devices now.

use std::collections::BTreeSet;

use super::{MemberTally, Migration, Migrations, Phase};
use crate::{Hub, HubNo, Mapping, Topology};

impl Migration {
    /// Returns the origin, the destination and the members of each wave's hub pairs. A rollback swaps the hubs.
    pub fn routes(&self) -> impl Iterator<Item = (HubNo, HubNo, &MemberTally)> {
        let pairs =
            self.waves.iter().flat_map(|wave| &wave.pairs).filter(|(_, counts)| counts.active.total() > 0);
        pairs.map(|(&(source, target), counts)| match self.head.phase {
            Phase::RollingBack => (target, source, &counts.active),
            _ => (source, target, &counts.active),
        })
    }

    /// Returns the source and the target of each wave's hub pairs, even after the migration has ended.
    pub fn hub_pairs(&self) -> impl Iterator<Item = (HubNo, HubNo)> {
        self.waves.iter().flat_map(|wave| wave.pairs.keys().copied())
    }

    /// Returns true if the migration is cancelled without a member. The leader does that if its selector finds no device.
    pub fn was_empty(&self) -> bool {
        matches!(self.head.phase, Phase::Cancelling | Phase::Cancelled) && self.head.population == 0
    }

    fn unsettled(&self, members: &MemberTally) -> u64 {
        match self.head.phase {
            Phase::RollingBack => members.not_returned(),
            _ => members.total() - members.settled(),
        }
    }

    /// Returns both hubs of each member that has yet to move.
    pub fn pending_hubs(&self) -> BTreeSet<HubNo> {
        let mut hubs = BTreeSet::new();
        for (origin, destination, members) in self.routes() {
            if self.unsettled(members) > 0 {
                hubs.extend([origin, destination]);
            }
        }
        hubs
    }
}

impl Migrations {
    /// Counts the members that have yet to move from or to `hub`.
    pub fn unsettled_at(&self, hub: HubNo) -> u64 {
        let mut count = 0;
        for migration in self.open() {
            for (origin, destination, members) in migration.routes() {
                if origin == hub || destination == hub {
                    count += migration.unsettled(members);
                }
            }
        }
        count
    }

    /// Counts the members that are still mapped to their source `hub`.
    pub fn members_at_source(&self, hub: HubNo) -> u64 {
        let pairs = self.open().flat_map(|migration| &migration.waves).flat_map(|wave| &wave.pairs);
        pairs.filter(|((source, _), _)| *source == hub).map(|(_, counts)| counts.all().at_source()).sum()
    }

    /// Returns true if the device is a member that its migration counts as unreachable.
    pub fn is_unreachable(&self, mapping: &Mapping) -> bool {
        let Some((member, hub)) = mapping.member.zip(mapping.hub) else { return false };
        self.get(member.migration).is_some_and(|migration| migration.is_unreachable(&member, hub))
    }

    /// Returns true if another migration has evacuated the hub as lost while `migration` was open, and the hub is still closed.
    pub fn is_declared_lost(&self, topology: &Topology, hub: &Hub, migration: Option<&Migration>) -> bool {
        !topology.accepts_new_devices(hub)
            && self.evacuations(topology, hub, migration).any(|evacuation| evacuation.spec.is_source_lost)
    }

    /// Returns true if a member of a move without [consent](Migration::unaccepted) must wait while `hub` refuses to show
    /// whether it is revoked.
    ///
    /// Nothing delays an evacuation. If the hub was unreadable when the move started, the operator has had a warning.
    pub fn requires_identities(&self, topology: &Topology, hub: &Hub, migration: &Migration) -> bool {
        let was_readable =
            migration.head.unreadable_hubs.as_ref().is_some_and(|hubs| !hubs.contains(&hub.no));
        let is_evacuating = migration.spec.is_evacuation() && migration.head.phase != Phase::RollingBack;
        was_readable && !is_evacuating && !self.is_evacuated(topology, hub, migration)
    }

    /// Returns true if another migration has evacuated the hub while `migration` was open.
    pub fn is_evacuated(&self, topology: &Topology, hub: &Hub, migration: &Migration) -> bool {
        self.evacuations(topology, hub, Some(migration)).next().is_some()
    }
}
