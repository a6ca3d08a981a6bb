//! Locates a device that does not use DPS. Only its identities and their connections show where it is.

use std::collections::BTreeMap;

use super::Evidence;
use crate::migration::{Migrations, Mode, MoveKind};
use crate::{HubNo, Mapping, MemberEvent, Status};

/// The state of a device at one hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Connected,
    /// The identity is enabled, and the hub shows no connection.
    Enabled,
    Disabled,
    /// The identity is disabled, with a status reason.
    Revoked,
    Missing,
    /// The hub has not answered.
    Unread,
}

impl Presence {
    /// Returns `None` if there may be no identity.
    pub fn status(self) -> Option<Status> {
        match self {
            Self::Connected | Self::Enabled => Some(Status::Assigned),
            Self::Disabled | Self::Revoked => Some(Status::Disabled),
            Self::Missing | Self::Unread => None,
        }
    }
}

/// Returns the only hub that shows the device connected, or else the only hub that admits it.
///
/// A connection state can lag by five minutes, so two connections decide nothing.
pub fn locate(presences: &BTreeMap<HubNo, Presence>) -> Option<HubNo> {
    let hubs = |wanted| Vec::from_iter(presences.iter().filter(|(_, presence)| **presence == wanted));
    let mut candidates = hubs(Presence::Connected);
    // A device that sleeps or uses HTTPS shows no connection, so the operator disables its old identity after a move. A
    // hub that has not answered may have the identity in use, and a sole enabled one elsewhere may be its copy.
    if candidates.is_empty() && hubs(Presence::Unread).is_empty() {
        candidates = hubs(Presence::Enabled);
    }
    match candidates[..] {
        [(hub, _)] => Some(*hub),
        _ => None,
    }
}

/// Like [`locate`], with the mapped hub's own reading. `may_move` says whether an [`expected_move`] exists.
pub fn locate_beside(
    evidence: &Evidence,
    (hub, presence): (HubNo, Presence),
    may_move: bool,
) -> Option<HubNo> {
    let is_revoked = match presence {
        Presence::Revoked => true,
        // Only in a handover or its rollback does an operator disable the old identity to move a device.
        Presence::Disabled => !may_move,
        _ => false,
    };
    // Only a connection elsewhere then shows a move. An enabled copy must not count as the new home, or a stolen device
    // would be mapped to an identity that admits it.
    let mut presences = evidence.presences();
    presences.insert(hub, if is_revoked { Presence::Unread } else { presence });
    locate(&presences)
}

/// Returns the one hub to which a mapping follows its device by itself, with the event that records the move.
///
/// Two tenants can share an ID, so an operator decides any other change.
pub fn expected_move(migrations: &Migrations, mapping: &Mapping) -> Option<(HubNo, MemberEvent)> {
    let member = mapping.member?;
    // A revoked device can have an enabled copy at the target. Following it there would end the revocation.
    if mapping.status == Status::Disabled {
        return None;
    }
    let is_handover = migrations.get(member.migration)?.spec.mode == Mode::Handover;
    let is_at_target = mapping.hub == Some(member.target);
    match migrations.move_kind(mapping)? {
        // The operator reconfigures these devices, and can do so before their wave starts. A cut-over switches their
        // mappings by itself, so only a handover follows them.
        MoveKind::Handover | MoveKind::Staged if is_handover && !is_at_target => {
            Some((member.target, MemberEvent::Arrived))
        }
        MoveKind::Return if is_at_target => Some((member.source, MemberEvent::Returned)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::Presence::{Connected, Disabled, Enabled, Missing, Unread};
    use super::*;

    #[test]
    fn one_connection_or_one_enabled_identity_decides() {
        for (presences, expected) in [
            ([Enabled, Connected, Unread], Some(1)),
            ([Disabled, Missing, Enabled], Some(2)),
            ([Connected, Connected, Enabled], None),
            ([Enabled, Enabled, Missing], None),
            ([Missing, Enabled, Unread], None),
            ([Missing, Disabled, Missing], None),
        ] {
            assert_eq!(
                locate(&(0..).map(HubNo).zip(presences).collect()),
                expected.map(HubNo),
                "{presences:?}"
            );
        }
    }
}
