//! The only ways in which a device may leave its hub at a loss.

use berth_core::migration::Phase;
use berth_core::risk::RiskKind;
use berth_store::machine::Snapshot;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// Opt-in: the migration accepts the loss, or members that Berth fails to read.
    Accepted,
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

impl Departure {
    /// Returns the reason why a device that registers at `hub` may have `loss`. `snapshot` precedes the registration.
    pub fn find(snapshot: &Snapshot, device: &str, hub: &str, loss: RiskKind) -> Option<Self> {
        let mapping = snapshot.device(&device.parse().unwrap()).unwrap();
        let Some(member) = mapping.and_then(|mapping| mapping.member) else { return Some(Self::Unannounced) };
        let migration = snapshot.migrations().get(member.migration).unwrap();
        let is_at = |no| snapshot.topology().hub(no).is_some_and(|found| found.name.as_str() == hub);
        let accepted = migration.head.accepted.unwrap();
        let is_ending = matches!(migration.head.phase, Phase::Completing | Phase::Cancelling);
        let is_sent = is_at(member.target) || (is_at(member.source) && migration.head.phase.is_undone());
        if is_ending || !is_sent {
            Some(Self::Unannounced)
        } else if accepted.has(loss) || accepted.has(RiskKind::NotChecked) {
            Some(Self::Accepted)
        } else if migration.spec.is_evacuation() && is_at(member.target) {
            Some(Self::Evacuation)
        } else if migration.head.returns_at_once && loss == RiskKind::QueuedMessages {
            Some(Self::UrgentRollback)
        } else {
            None
        }
    }
}
