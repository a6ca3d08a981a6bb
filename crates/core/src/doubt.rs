//! Decides whether a device's mapped hub could lose a twin write or a message.
//!
//! A hub accepts both at any identity, also at a copy that the device does not use. A mapping is therefore *in doubt* while
//! its migration counts the device as unreachable, or while it has a [`Mark`]. Only the mark is stored.

use crate::migration::{MemberOutcome, Migration, Migrations, Phase};
use crate::reconcile::HubFact;
use crate::{EvidenceSource, HubNo, Mapping, MigrationNo, Status, Timestamp, Topology};

/// A hub can show a connection for this long after it has ended (IoT Hub, "Monitor device connection status").
pub const CONNECTION_LAG_MS: u64 = 5 * 60_000;

/// Records that a device has registered or connected at another hub, while its mapped hub keeps an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Mark {
    /// `None` if the topology lacks that hub.
    pub hub: Option<HubNo>,
    /// The time of the registration or the last activity there.
    pub since: Timestamp,
    /// An operator has dismissed the sighting. The mark holds no write, and only keeps that sighting from counting again.
    pub is_dismissed: bool,
}

impl Mapping {
    /// Returns the mark, unless it is dismissed or a migration has since switched lookups to its hub.
    pub fn standing_mark(&self) -> Option<Mark> {
        self.mark.filter(|mark| !mark.is_dismissed && mark.hub != self.hub)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Doubt {
    /// The migration has switched lookups, and Azure has not confirmed the device.
    Switched {
        migration: MigrationNo,
        since: Timestamp,
    },
    /// The migration is rolling back. The device may be at `target`, or may still leave for it.
    Returning {
        migration: MigrationNo,
        since: Timestamp,
        target: HubNo,
    },
    Marked(Mark),
    /// The device uses its mapped hub, but this migration has redirected it. Only messages are at risk, so
    /// [`Doubt::of`] never returns this.
    Leaving {
        migration: MigrationNo,
        since: Timestamp,
    },
}

impl Doubt {
    /// Returns the doubt about a mapping. `outcome` reads how the device has left a migration.
    #[inline]
    pub fn of(
        topology: &Topology,
        migrations: &Migrations,
        mapping: &Mapping,
        outcome: impl Fn(MigrationNo) -> Option<MemberOutcome>,
    ) -> Option<Self> {
        // An offline hub is lost or is a standby, so no device works there.
        let is_online = |mark: &Mark| {
            mark.hub.is_none_or(|no| topology.hub(no).is_some_and(|hub| !topology.is_offline(hub)))
        };
        let switch = migrations.counting_as_unreachable(topology, mapping, outcome);
        let doubt = switch.and_then(|migration| migration.doubt(mapping));
        doubt.or_else(|| mapping.standing_mark().filter(is_online).map(Self::Marked))
    }

    /// Returns the doubt that concerns only messages. See [`Migration::holds_messages`].
    #[inline]
    pub fn of_messages(migrations: &Migrations, mapping: &Mapping) -> Option<Self> {
        let member = mapping.member?;
        let migration = migrations.get(member.migration)?;
        if !migration.holds_messages(&member, mapping.hub?) {
            return None;
        }
        let since = match migration.head.phase {
            Phase::RollingBack => migration.rollback_start()?,
            _ => migration.wave(member.wave)?.state.flipped_at,
        };
        Some(Self::Leaving { migration: member.migration, since })
    }

    /// Returns the migration that causes the doubt.
    pub fn migration(self) -> Option<MigrationNo> {
        match self {
            Self::Switched { migration, .. }
            | Self::Leaving { migration, .. }
            | Self::Returning { migration, .. } => Some(migration),
            Self::Marked(_) => None,
        }
    }

    pub fn since(self) -> Timestamp {
        match self {
            Self::Switched { since, .. }
            | Self::Leaving { since, .. }
            | Self::Returning { since, .. }
            | Self::Marked(Mark { since, .. }) => since,
        }
    }
}

impl Migrations {
    /// Returns the migration that counts this member or straggler as unreachable.
    #[inline]
    pub fn counting_as_unreachable(
        &self,
        topology: &Topology,
        mapping: &Mapping,
        outcome: impl Fn(MigrationNo) -> Option<MemberOutcome>,
    ) -> Option<&Migration> {
        // A switch leaves the evidence of an operator, so most lookups read no migration.
        if mapping.member.is_none() && mapping.evidence.source != EvidenceSource::Operator {
            return None;
        }
        // Nothing confirms a device without DPS, so its writes would be held for ever.
        mapping.scope.and_then(|no| topology.scope(no)).filter(|scope| scope.has_dps())?;
        if self.is_unreachable(mapping) {
            return self.get(mapping.member?.migration);
        }
        let switched_at =
            (mapping.evidence.source == EvidenceSource::Operator).then_some(mapping.evidence.at)?;
        self.with_stragglers_from(switched_at).find(|migration| {
            outcome(migration.head.no).is_some_and(|outcome| migration.is_unreachable_outcome(outcome))
        })
    }
}

impl Migration {
    /// Returns the doubt about a device that this migration counts as unreachable.
    fn doubt(&self, mapping: &Mapping) -> Option<Doubt> {
        let migration = self.head.no;
        let member = mapping.member.filter(|member| member.migration == migration);
        match (self.head.phase, member) {
            // The operator has given up the source. A standby can then queue writes for the devices that still sleep.
            (Phase::Completing | Phase::Completed, _) if self.spec.is_source_lost => None,
            (Phase::RollingBack, Some(member)) => {
                let since = self.rollback_start().unwrap_or(mapping.evidence.at);
                Some(Doubt::Returning { migration, since, target: member.target })
            }
            _ => Some(Doubt::Switched { migration, since: mapping.evidence.at }),
        }
    }
}

impl HubFact {
    /// Returns true if the device has used this identity after `since`. A connection may be older, unless it has outlasted
    /// [`CONNECTION_LAG_MS`].
    pub fn is_active_since(self, since: Timestamp, now: Timestamp) -> bool {
        let Self::Has(identity) = self else { return false };
        identity.last_active > Some(since)
            || (self.is_connected() && now.0 >= since.0.saturating_add(CONNECTION_LAG_MS))
    }
}

/// A hub at which the device has an identity or a registration that its mapping does not follow.
#[derive(Debug, Clone, Copy)]
pub struct Sighting {
    /// `None` if the topology lacks the hub.
    pub hub: Option<HubNo>,
    /// The time of a record that names the hub.
    pub registered: Option<Timestamp>,
    /// That record is in another scope, and is newer than the device's own.
    pub has_changed_scope: bool,
}

impl Sighting {
    pub fn of_identity(hub: HubNo) -> Self {
        Self { hub: Some(hub), registered: None, has_changed_scope: false }
    }
}

impl Mark {
    /// Returns the mark that a sighting justifies. `fact` is from the sighting's hub.
    pub fn for_sighting(
        mapping: &Mapping,
        sighting: Sighting,
        fact: HubFact,
        now: Timestamp,
    ) -> Option<Self> {
        let Sighting { hub, registered, has_changed_scope } = sighting;
        let last_active = match fact {
            HubFact::Has(identity) => identity.last_active.or(fact.is_connected().then_some(now)),
            _ => None,
        };
        let since = registered.max(last_active)?.min(now);
        // A move or an operator has chosen the mapped hub after the device was at the other one, which keeps a leftover.
        // An import can be of any age.
        let chosen_at = mapping.evidence.at;
        // A move and its rollback renew that time without the device, so they must not outdate its newest registration.
        let is_set_by_hand = mapping.evidence.source == EvidenceSource::Operator
            && mapping.member.is_none()
            && !mapping.is_switched();
        let is_news = mapping.evidence.source == EvidenceSource::Import
            || (has_changed_scope && !is_set_by_hand)
            || since.seconds() > chosen_at.seconds()
            || (mapping.evidence.source.is_observer() && since > chosen_at)
            || (fact.is_connected() && now.0 >= chosen_at.0.saturating_add(CONNECTION_LAG_MS));
        (mapping.status == Status::Assigned && is_news && !admits_no_device(fact)).then_some(Self {
            hub,
            since,
            is_dismissed: false,
        })
    }

    /// Returns true if the mapped hub shows that it loses no write: the device is back, or the hub would refuse the write.
    pub fn is_ended_by_mapped_hub(self, mapping: &Mapping, fact: HubFact, now: Timestamp) -> bool {
        if self.hub == mapping.hub || fact == HubFact::Lacks {
            // A rollback would return lookups to the leftover. Until then, only use of a third hub shows anything new.
            let may_roll_back = mapping.member.is_some() && mapping.is_switched();
            return !may_roll_back;
        }
        fact.is_active_since(self.since, now)
    }
}

/// Returns true if no device can use this identity, as after a test was cleaned up.
pub fn admits_no_device(fact: HubFact) -> bool {
    fact.is_answer() && fact.status() != Some(Status::Assigned)
}
