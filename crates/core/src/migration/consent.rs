//! Decides what a migration may do to its members. It loses only what its operator has accepted.

use super::{Member, Migration, Mode, Phase};
use crate::history::OWN_ACTOR;
use crate::risk::{RiskKind, RiskKinds};
use crate::{HubNo, MigrationNo};

impl Migration {
    /// Returns the risks that the operator has not accepted.
    ///
    /// Returns `None` if the move needs no consent: it predates [`crate::levels::CONSENT`], or is an evacuation. The
    /// rollback of an evacuation is an ordinary move.
    pub fn unaccepted(&self) -> Option<RiskKinds> {
        if self.spec.is_evacuation() && self.head.phase != Phase::RollingBack {
            return None;
        }
        Some(RiskKinds::ALL - self.head.accepted?)
    }

    /// Returns the risks for which a member waits now. See [`Self::unaccepted`].
    pub fn guarded(&self) -> Option<RiskKinds> {
        let unaccepted = self.unaccepted()?;
        Some(if self.is_urgent_rollback() { unaccepted - RiskKinds::DELAYS } else { unaccepted })
    }

    /// Quotes the command that makes this open migration accept `kinds`, and says if it would end a pause.
    pub fn accept_advice(&self, kinds: RiskKinds) -> String {
        format!("`{}`{}", accept_command(self.head.no, kinds), self.pause_caveat())
    }

    pub(crate) fn pause_caveat(&self) -> &'static str {
        if self.head.phase == Phase::Paused { ", which also ends the pause" } else { "" }
    }

    /// Returns true during a rollback that has `--now`, or that an abort rule has started. Its target may be broken.
    fn is_urgent_rollback(&self) -> bool {
        if self.head.phase != Phase::RollingBack {
            return false;
        }
        let start = self.history.values().find(|change| change.phase == Phase::RollingBack);
        self.head.returns_at_once || start.is_some_and(|change| change.actor == OWN_ACTOR)
    }

    /// Returns the outages during which the next wave must not switch.
    pub fn guarded_outages(&self) -> RiskKinds {
        match self.spec.mode {
            Mode::CutOver => self.unaccepted().unwrap_or_default() & RiskKinds::OUTAGES,
            Mode::Handover => RiskKinds::NONE,
        }
    }

    /// Returns true if a message to this member needs a connected device. `hub` is its mapped hub.
    ///
    /// The device can leave that hub whenever it registers, and DPS does not move its queue.
    pub fn holds_messages(&self, member: &Member, hub: HubNo) -> bool {
        let may_leave = match self.head.phase {
            Phase::RollingBack => true,
            Phase::Completing | Phase::Cancelling => false,
            _ => hub != member.target,
        };
        may_leave
            && member.is_instructed
            && !member.is_retired
            && self.unaccepted().is_some_and(|kinds| kinds.has(RiskKind::QueuedMessages))
    }
}

/// See [`Migration::accept_advice`].
pub(crate) fn accept_command(no: MigrationNo, kinds: RiskKinds) -> String {
    format!("berth migrate resume {no} --accept {kinds}")
}
