//! The only ways in which a device may leave its hub at a loss.

use berth_core::Timestamp;
use berth_core::migration::{Migration, Phase};
use berth_core::risk::RiskKind;
use berth_store::machine::Snapshot;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// Opt-in: the migration accepts the loss.
    Accepted,
    /// Opt-in: the migration accepts members that Berth fails to read, and one of the device's two hubs has failed.
    Unread,
    /// Opt-in: an evacuation is its own consent.
    Evacuation,
    /// Opt-in: a rollback with `--now` waits for no queue.
    UrgentRollback,
    /// No open migration has sent the device there. That includes stragglers.
    Unannounced,
    /// Opt-in: the reset policy empties the queue even if the device stays at its hub.
    Reset,
    /// Inherent: Berth cannot hold the devices of a pointed group.
    PointedGroup,
}

/// A device's way to another hub.
pub struct Trip<'a> {
    pub device: &'a str,
    pub to: &'a str,
    /// The last time at which the emulator refused all reads at that hub or at the one that the device has left.
    pub last_outage: Option<Timestamp>,
}

impl Departure {
    /// Returns the reason why a device may have `loss` on its trip. `snapshot` precedes the registration.
    pub fn find(snapshot: &Snapshot, trip: &Trip, loss: RiskKind) -> Option<Self> {
        let mapping = snapshot.device(&trip.device.parse().unwrap()).unwrap();
        let Some(member) = mapping.and_then(|mapping| mapping.member) else { return Some(Self::Unannounced) };
        let migration = snapshot.migrations().get(member.migration).unwrap();
        let is_at = |no| snapshot.topology().hub(no).is_some_and(|found| found.name.as_str() == trip.to);
        let is_ending = matches!(migration.head.phase, Phase::Completing | Phase::Cancelling);
        let is_sent = is_at(member.target) || (is_at(member.source) && migration.head.phase.is_undone());
        if is_ending || !is_sent {
            return Some(Self::Unannounced);
        }
        Self::with_consent(migration, trip, is_at(member.target), loss)
    }

    /// Like [`Self::find`], for a member that `migration` has sent to its target, or else back to its source.
    pub fn with_consent(
        migration: &Migration,
        trip: &Trip,
        is_to_target: bool,
        loss: RiskKind,
    ) -> Option<Self> {
        let accepted = migration.head.accepted.unwrap();
        let created = migration.history.values().next().unwrap().at;
        if accepted.has(loss) {
            Some(Self::Accepted)
        } else if accepted.has(RiskKind::NotChecked) && trip.last_outage >= Some(created) {
            Some(Self::Unread)
        } else if migration.spec.is_evacuation() && is_to_target {
            Some(Self::Evacuation)
        } else if migration.head.returns_at_once && loss == RiskKind::QueuedMessages {
            Some(Self::UrgentRollback)
        } else {
            None
        }
    }
}
