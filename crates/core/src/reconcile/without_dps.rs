//! Locates a device that does not use DPS. Only its identities and their connections show where it is.

use std::collections::BTreeMap;

use super::{Evidence, HubFact, IdentityStatus};
use crate::migration::{Migrations, Mode, MoveKind};
use crate::{HubNo, Mapping, MemberEvent, Status};

/// Returns the only hub that shows the device connected, or else the only hub that admits it.
///
/// A connection state can lag by five minutes, so two connections decide nothing.
pub fn locate(facts: &BTreeMap<HubNo, HubFact>) -> Option<HubNo> {
    let hubs =
        |is_wanted: fn(HubFact) -> bool| Vec::from_iter(facts.iter().filter(|(_, fact)| is_wanted(**fact)));
    let mut candidates = hubs(HubFact::is_connected);
    // A device that sleeps or uses HTTPS shows no connection, so the operator disables its old identity after a move. A
    // hub that has not answered may have the identity in use, and a sole enabled one elsewhere may be its copy.
    if candidates.is_empty() && facts.values().all(|fact| fact.is_answer()) {
        candidates = hubs(|fact| fact.status() == Some(Status::Assigned));
    }
    match candidates[..] {
        [(hub, _)] => Some(*hub),
        _ => None,
    }
}

/// Like [`locate`], with the mapped hub's own reading. `may_move` says whether an [`expected_move`] exists.
pub fn locate_beside(evidence: &Evidence, hub: HubNo, fact: HubFact, may_move: bool) -> Option<HubNo> {
    // Only in a handover or its rollback does an operator disable the old identity to move a device.
    let is_revoked = matches!(fact, HubFact::Has(identity) if identity.status == IdentityStatus::Revoked)
        || (fact.status() == Some(Status::Disabled) && !may_move);
    // Only a connection elsewhere then shows a move. An enabled copy must not count as the new home, or a stolen device
    // would be mapped to an identity that admits it.
    let mut facts = evidence.twins();
    facts.insert(hub, fact);
    locate(&facts).filter(|found| !is_revoked || facts[found].is_connected())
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
    use super::HubFact::{Failed, Lacks};
    use super::*;
    use crate::reconcile::HubIdentity;

    #[test]
    fn one_connection_or_one_enabled_identity_decides() {
        let has =
            |status, is_connected| HubFact::Has(HubIdentity { is_connected, last_active: None, status });
        let connected = has(IdentityStatus::Enabled, true);
        let enabled = has(IdentityStatus::Enabled, false);
        let disabled = has(IdentityStatus::Disabled, false);
        for (facts, expected) in [
            ([enabled, connected, Failed], Some(1)),
            ([disabled, Lacks, enabled], Some(2)),
            ([connected, connected, enabled], None),
            ([enabled, enabled, Lacks], None),
            ([Lacks, enabled, Failed], None),
            ([Lacks, disabled, Lacks], None),
        ] {
            assert_eq!(locate(&(0..).map(HubNo).zip(facts).collect()), expected.map(HubNo), "{facts:?}");
        }
    }
}
