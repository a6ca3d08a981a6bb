//! The steps of a check that hold a member until its losses are accepted, or their cause has ended.

use std::time::Duration;

use super::reasons::{self, QUEUE_NOT_EMPTY};
use super::{CheckAction, CheckObservation, CheckRequest, Hindrance, HubReadings, MemberCheck, RETRY_DELAY};
use crate::risk::{RiskKind, RiskKinds};
use crate::{MemberEvent, Topology};

/// A queue that is draining, or a read that has failed, needs an operator only after this time.
pub const HOLD_PATIENCE: Duration = Duration::from_secs(60);

/// The reason why Berth does not redirect a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// Accepting these releases the member, unless they are `REVOKED`.
    pub kinds: RiskKinds,
    /// The hold usually ends by itself within [`HOLD_PATIENCE`].
    pub is_brief: bool,
    pub is_in_group: bool,
}

impl MemberCheck {
    /// Returns the hold with which the check has ended, if any.
    pub fn hold(&self) -> Option<Hold> {
        let is_revoked = self.guard.hop.has(RiskKind::Revoked);
        let kinds = if is_revoked { RiskKind::Revoked.into() } else { self.guard.awaited };
        if kinds.is_empty() {
            return None;
        }
        let is_brief = !is_revoked && (kinds & self.guard.hop.losses()).is_empty();
        Some(Hold { kinds, is_brief, is_in_group: self.group.is_some() })
    }

    /// Returns true if the identity that was just read leaves a loss open.
    pub(super) fn needs_losses(&self) -> bool {
        !self.guard.guarded.is_empty() && self.guard.hop.can_lose() && !self.guard.is_held()
    }

    pub(super) fn on_hubs(&mut self, topology: &Topology, readings: HubReadings) {
        readings.add_to(&mut self.guard.hop);
        self.guard.awaited = self.guard.hop.awaited(self.guard.guarded, readings.unread.is_some());
        self.unread = readings.unread;
        self.direct(topology);
    }

    /// Shows why the member waits for consent. A hub that is down has its own reason.
    pub(super) fn explain_hold(&mut self, of_hub: Option<Hindrance>) {
        let Some(hold) = self.hold() else { return };
        let lasting = hold.kinds & self.guard.hop.losses();
        let reason = match (lasting.iter().next(), of_hub) {
            (Some(kind), _) => reasons::loss(kind),
            (None, Some(reason)) => reasons::with_failure(reason, self.unread.as_ref()),
            (None, None) if hold.kinds.has(RiskKind::QueuedMessages) => QUEUE_NOT_EMPTY,
            (None, None) => self.unread.clone().unwrap_or(reasons::IDENTITY_UNREAD),
        };
        if Hindrance::is_transient(reason.kind) && self.held_for < HOLD_PATIENCE {
            return self.defer(reason, RETRY_DELAY.max(self.held_for / 2));
        }
        self.block(reasons::until_accepted(reason, self.member.migration, hold.kinds));
    }

    /// Continues after the instruction is recorded. From then on, Berth refuses messages to a disconnected member.
    pub(super) fn on_instructed(&mut self) {
        let hop = &self.guard.hop;
        // A message that has arrived since the twin was read would be lost. After a switch, none goes to the origin.
        let may_have_messages = self.guard.guarded.has(RiskKind::QueuedMessages)
            && hop.can_lose()
            && hop.origin.identity.status().is_some()
            && !hop.origin.lacks_twins
            && !hop.belongings.is_connected
            && !hop.switches_first;
        if may_have_messages {
            return self.send(CheckRequest::ConfirmEmptyQueue(self.guard.origin));
        }
        self.send(CheckRequest::WriteEnrollment);
    }

    pub(super) fn on_queue(&mut self, observation: &CheckObservation) {
        match observation {
            CheckObservation::Done => self.send(CheckRequest::WriteEnrollment),
            // The next check reads the member again, and holds it if need be.
            _ => {
                self.emit(CheckAction::RetryAfter(RETRY_DELAY));
                self.send(CheckRequest::Record(MemberEvent::Uninstructed));
            }
        }
    }
}
