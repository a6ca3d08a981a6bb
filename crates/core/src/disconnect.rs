//! The rules of the disconnect nudge, which disables an identity for a short time so that its device registers again.
//!
//! ```text
//! Read(Old) ─► Disable ─► Wait ─► Read(New) ─► Enable(New), if it has the marker
//!                                     └──────► Enable(Old) ─► Read(Old) after a conflict
//! ```
//!
//! Two rules keep it safe. Every write is conditional on an identity that was enabled or had the marker, so Berth never
//! enables a device that someone else disabled. And the marker is in the hub, so any leader can find and release an
//! identity after a [`Disconnect`] was dropped.

use std::ops::RangeInclusive;

use crate::member_check::{MoveDirection, MoveState};
use crate::migration::{Migration, Migrations, Nudge, Phase};
use crate::reconcile::ObservedIdentity::{self, Disabled, Enabled, Marked};
use crate::{DeviceId, HubNo, Mapping, Timestamp};

/// The allowed length of a disconnect.
pub const DISCONNECT_SECONDS: RangeInclusive<u32> = 10..=1_800;
/// The registry calls at the hub that a device leaves: read, disable and enable.
pub const CALLS_PER_DISCONNECT: u64 = 3;
/// Time after a migration's end in which a write can still land or appear in a query.
const LINGER_MS: u64 = 10 * 60_000;

/// Tests on one device at a time that DPS does not leave a moved identity disabled without the marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trial {
    Pending,
    /// The next leader finishes the check of this device at its destination.
    Running {
        device: DeviceId,
        to: HubNo,
    },
    Passed,
}

impl Migration {
    /// Returns true if the migration's hubs may have identities with the marker.
    pub fn may_have_disabled(&self, now: Timestamp) -> bool {
        self.head.trial.is_some() && self.is_recent(now.0, LINGER_MS)
    }
}

impl Migrations {
    /// Returns the member's destination if its migration wants it disconnected from `hub` now.
    pub fn disconnect_destination(&self, mapping: &Mapping, hub: HubNo) -> Option<HubNo> {
        let (migration, state) = (self.get(mapping.member?.migration)?, MoveState::pending(self, mapping)?);
        // The enrollments of a paused cut-over are still updated, but its devices are left alone.
        let is_wanted = matches!(migration.nudge(), Some(Nudge::Disconnect(_)))
            && (state.direction != MoveDirection::Forward || migration.head.phase != Phase::Paused);
        (is_wanted && state.hub_to_leave() == Some(hub)).then_some(state.destination)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The hub that the device should leave.
    Old,
    New,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisconnectStep {
    /// Read the identity.
    Read(Side),
    /// Disable the identity that was read at the old hub and set the marker, if its etag is unchanged.
    Disable,
    /// Wait for the device to leave.
    Wait,
    /// Enable the identity that was last read or written and remove the marker, if its etag is unchanged.
    Enable(Side),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepResult {
    /// The result of a read. A write also yields `Missing`.
    Found(ObservedIdentity),
    Done,
    /// The etag has changed, so nothing was written.
    Conflict,
    /// A write may have been applied.
    Failed,
}

/// One disconnect of one device.
#[derive(Debug, Clone, Default)]
pub struct Disconnect {
    step: Option<DisconnectStep>,
    is_releasing: bool,
    has_conflict: bool,
    /// The hubs at which the identity may still have the marker.
    pub unreleased: Vec<Side>,
    /// The hub at which the identity is disabled without the marker, after Berth had disabled it.
    pub left_disabled: Option<Side>,
}

impl Disconnect {
    pub fn start() -> Self {
        Self { step: Some(DisconnectStep::Read(Side::Old)), ..Self::default() }
    }

    /// Only releases the identity at the old hub, if it has the marker.
    pub fn release() -> Self {
        Self { is_releasing: true, ..Self::start() }
    }

    /// Returns the step to perform next, or `None` if the disconnect has ended.
    pub fn step(&self) -> Option<DisconnectStep> {
        self.step
    }

    /// Returns true once the identity may have been disabled.
    pub fn is_releasing(&self) -> bool {
        self.is_releasing
    }

    /// Handles the result of the current step.
    pub fn observe(&mut self, result: StepResult) {
        use DisconnectStep::{Disable, Enable, Read, Wait};
        use Side::{New, Old};
        use StepResult::{Conflict, Done, Failed, Found};

        let Some(step) = self.step else { return };
        self.is_releasing |= step == Disable && matches!(result, Done | Failed);
        let may_retry =
            step == Enable(Old) && result == Conflict && !std::mem::replace(&mut self.has_conflict, true);
        match (step, result) {
            _ if !self.is_releasing || may_retry => {}
            (Read(side), Found(Disabled)) => self.left_disabled = self.left_disabled.or(Some(side)),
            (Read(side) | Enable(side), Failed | Conflict) => self.unreleased.push(side),
            (Disable, Failed) => self.unreleased.push(Old),
            _ => {}
        }
        self.step = match (step, result) {
            (Read(Old), Found(Enabled | Marked)) if !self.is_releasing => Some(Disable),
            (Disable, Done) => Some(Wait),
            // A device that has moved waits at its new hub, so that comes first.
            (Wait, _) => Some(Read(New)),
            (Read(side), Found(Marked)) => Some(Enable(side)),
            // The device has left. If DPS has kept its old identity, the search for markers releases it.
            (Enable(New), Done) => None,
            (Read(New) | Enable(New), _) => Some(Enable(Old)),
            _ if may_retry => Some(Read(Old)),
            _ => None,
        };
    }
}
