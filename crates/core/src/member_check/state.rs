//! The inputs of a check: the member's replicated state and its enrollment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::reasons::{HUB_NOT_OFFERED, Hindrance, KEEPS_HUB};
use crate::hop::Health;
use crate::migration::{Migration, Migrations, Mode, Phase};
use crate::risk::RiskKinds;
use crate::{HubName, HubNo, Mapping, MigrationNo, Status};

/// The direction in which a migration moves its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveDirection {
    Forward,
    /// A paused handover, or any migration after a restore. No enrollment changes, but instructed members can still arrive.
    Paused,
    /// Each mapping returns after the device has registered at the source.
    Rollback,
    /// Mappings return first, wherever the devices are. DPS is updated afterwards.
    ImmediateRollback,
}

impl MoveDirection {
    /// Returns `None` if the migration moves no devices in its current phase.
    pub fn from_migration(migration: &Migration) -> Option<Self> {
        let (head, is_cut_over) = (&migration.head, migration.spec.mode == Mode::CutOver);
        Some(match (head.phase, head.paused_in) {
            (Phase::Moving | Phase::Settling, _) => Self::Forward,
            // The operator has completed the move early. Retired devices must still be redirected, or they would return
            // to the source.
            _ if migration.is_completing_retired() => Self::Forward,
            // In a cut-over, lookups already return the target, so DPS must follow even during a pause. Otherwise the
            // devices would stay unreachable. Only the pause after a restore also stops those updates, because the
            // restored migration may be behind Azure.
            (Phase::Paused, Some(Phase::Moving)) if is_cut_over && !head.is_frozen => Self::Forward,
            (Phase::Paused, Some(Phase::Moving)) => Self::Paused,
            _ if migration.is_immediate_rollback() => Self::ImmediateRollback,
            (Phase::RollingBack, _) => Self::Rollback,
            _ => return None,
        })
    }

    pub fn is_rollback(self) -> bool {
        matches!(self, Self::Rollback | Self::ImmediateRollback)
    }
}

/// The replicated state of a member that needs a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MoveState {
    pub migration: MigrationNo,
    pub direction: MoveDirection,
    /// The hub that lookups return.
    pub hub: HubNo,
    /// The hub at which the device should register next.
    pub destination: HubNo,
    pub source: HubNo,
    pub target: HubNo,
    pub is_instructed: bool,
    /// The mapping is disabled.
    pub is_disabled: bool,
    pub is_retired: bool,
    /// See [`Migration::is_unreachable`].
    pub is_unreachable: bool,
    pub is_evacuation: bool,
    pub is_source_lost: bool,
}

impl MoveState {
    /// Returns `None` if the device needs no check now.
    pub fn pending(migrations: &Migrations, mapping: &Mapping) -> Option<Self> {
        let member = mapping.member?;
        let migration = migrations.get(member.migration)?;
        let state = Self {
            migration: member.migration,
            direction: MoveDirection::from_migration(migration)?,
            hub: mapping.hub?,
            destination: migrations.hub_to_register_at(mapping)?,
            source: member.source,
            target: member.target,
            is_instructed: member.is_instructed,
            is_disabled: mapping.status == Status::Disabled,
            is_retired: member.is_retired,
            is_unreachable: migration.is_unreachable(&member, mapping.hub?),
            is_evacuation: migration.spec.is_evacuation(),
            is_source_lost: migration.spec.is_source_lost,
        };
        let is_released = migrations.is_released(mapping);
        let is_pending = match state.direction {
            // A rollback must restore the enrollment of an instructed member, and bring back one that is mapped to the
            // target. The move has not touched any other member.
            MoveDirection::Rollback | MoveDirection::ImmediateRollback => {
                state.is_instructed || state.is_at_target()
            }
            // A retired member needs only an enrollment write. A pause forbids that write, and an early completion
            // waits for nothing else.
            MoveDirection::Paused if state.is_retired => false,
            MoveDirection::Forward if migration.head.phase == Phase::Completing && !state.is_retired => false,
            // An instructed device can still arrive during a pause, and lookups must follow it. Once it is at the
            // target, it waits: a member settles only after its enrollment has been checked, which a pause prevents.
            MoveDirection::Paused => is_released && state.is_instructed && !state.is_at_target(),
            // A cut-over maps a member to the target before the device is there, so its checks go on until it settles.
            MoveDirection::Forward => is_released && !(state.is_at_target() && member.is_settled),
        };
        is_pending.then_some(state)
    }

    pub(super) fn is_at_target(&self) -> bool {
        self.hub == self.target
    }

    pub(super) fn needs_instruction(&self) -> bool {
        !self.direction.is_rollback() && !self.is_instructed
    }

    /// True during a rollback if lookups return the source. The device itself may be on either hub.
    pub fn is_back_at_source(&self) -> bool {
        self.direction.is_rollback() && !self.is_at_target()
    }

    /// Returns the hub from which the migration takes its members now.
    pub fn origin(&self) -> HubNo {
        if self.direction.is_rollback() { self.target } else { self.source }
    }

    /// Returns the hub at which the device is expected. Unlike `destination`, this stays the same during a pause.
    pub fn arrival_hub(&self) -> HubNo {
        if self.direction.is_rollback() { self.source } else { self.target }
    }

    /// Returns the hub that the device may still be connected to and has to leave.
    pub fn hub_to_leave(&self) -> Option<HubNo> {
        match self.direction {
            MoveDirection::Forward => Some(self.source),
            MoveDirection::Paused => None,
            // Here the mapping follows the device, so one that is mapped to the source has returned. An immediate
            // rollback resets the mapping first, so the device may be at the target whatever lookups say.
            MoveDirection::Rollback => self.is_at_target().then_some(self.target),
            MoveDirection::ImmediateRollback => Some(self.target),
        }
    }
}

/// The leader's cached state of a member. It lasts for one term.
#[derive(Debug, Clone, Default)]
pub struct LeaderKnowledge {
    /// The cached enrollment with its age.
    pub enrollment: Option<(CachedEnrollment, Duration)>,
    /// True if DPS has called the allocation hook for the member's scope.
    pub has_hook: bool,
    pub hubs: KnownHubs,
    /// The time until DPS must show each registration that began before the member was last redirected.
    pub lag_left: Duration,
    /// True after a [`CheckAction::MarkRestored`](super::CheckAction::MarkRestored) in this migration.
    pub is_restored: bool,
    /// True if the leader has just written another hub to the enrollment, and DPS has not acknowledged that.
    pub has_unconfirmed_write: bool,
    /// See [`Migration::guarded`].
    pub guarded: RiskKinds,
    /// The time for which the member's checks have ended with a [`Hold`](super::Hold).
    pub held_for: Duration,
}

/// The hubs that a migration depends on.
pub type KnownHubs = Arc<BTreeMap<HubNo, KnownHub>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownHub {
    pub name: HubName,
    pub health: Health,
    /// Another migration has evacuated the hub as lost, and it is not known to respond.
    pub is_lost: bool,
    /// This migration evacuates the hub as lost. The hub was unreadable at the start, and is readable now.
    pub has_returned: bool,
}

/// The leader's cached knowledge of an enrollment. It is valid for one term, epoch and destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CachedEnrollment {
    /// The individual enrollment names the destination.
    UpToDate,
    /// The individual enrollment uses a webhook, which may be Berth's.
    Webhook,
    /// The device has no individual enrollment. Its group decides where it goes.
    Group,
    /// Berth cannot make DPS assign the destination, for this reason.
    NoLever(Hindrance),
}

/// Where the enrollment group of a member sends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupLever {
    /// The group names only the destination, or uses the allocation hook.
    Directed,
    /// The group is unknown, or uses a webhook that is not known to be Berth's.
    NeedsHook,
    /// An operator must change the group, for this reason. The hub is set if the group names no other.
    Blocked(Hindrance, Option<HubNo>),
}

/// The fields of an enrollment that determine the device's hub.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EnrollmentPolicy {
    /// The allowed hubs. An empty list allows every linked hub.
    pub hubs: Vec<HubName>,
    /// True if the enrollment has the form that Berth writes: a hub list with the static allocation policy.
    pub is_static: bool,
    pub uses_webhook: bool,
    /// True if the reprovisioning policy forbids a change of hub.
    pub keeps_hub: bool,
    /// True if the reprovisioning policy gives a moved device its initial twin.
    pub resets_twin: bool,
    /// True if the reprovisioning policy is unset. Devices with old SDKs then stay on their hub.
    pub lacks_policy: bool,
}

/// The change that makes an enrollment assign its device to a given hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequiredChange {
    Nothing,
    Write,
    /// The enrollment's webhook must return the hub.
    Webhook,
    Impossible(Hindrance),
}

impl EnrollmentPolicy {
    pub fn required_change(&self, hub: &HubName) -> RequiredChange {
        if self.keeps_hub {
            // DPS offers no other hub to a webhook either (DPS, custom allocation).
            RequiredChange::Impossible(KEEPS_HUB)
        } else if self.hides_from_webhook(hub) {
            RequiredChange::Impossible(HUB_NOT_OFFERED)
        } else if self.uses_webhook {
            RequiredChange::Webhook
        } else if self.names_only(hub) && self.is_static && !self.lacks_policy {
            // Naming the hub is not enough. Without a reprovisioning policy, a device with an old SDK stays on its hub,
            // so Berth writes an enrollment that lacks one.
            RequiredChange::Nothing
        } else {
            RequiredChange::Write
        }
    }

    /// Returns true if the enrollment's webhook cannot choose `hub`.
    ///
    /// DPS offers a webhook only the listed hubs, or all linked hubs if the list is empty. Without this test, the
    /// member would wait for a hook that cannot move it, and show no reason.
    pub fn hides_from_webhook(&self, hub: &HubName) -> bool {
        self.uses_webhook && !self.hubs.is_empty() && !self.hubs.iter().any(|named| named.same_hub(hub))
    }

    pub(crate) fn names_only(&self, hub: &HubName) -> bool {
        self.only_hub().is_some_and(|named| named.same_hub(hub))
    }

    /// Returns the first listed hub if the list would move a device away from `hub`.
    pub fn hub_instead_of(&self, hub: &HubName) -> Option<&HubName> {
        // The list does not decide if the policy forbids moves, or if a webhook chooses the hub. A list that includes
        // `hub` lets DPS assign it again.
        let may_stay =
            self.keeps_hub || self.uses_webhook || self.hubs.iter().any(|named| named.same_hub(hub));
        self.hubs.first().filter(|_| !may_stay)
    }

    /// Returns the hub if all listed host names address the same one.
    pub fn only_hub(&self) -> Option<&HubName> {
        self.hubs.first().filter(|first| self.hubs.iter().all(|hub| hub.same_hub(first)))
    }
}
