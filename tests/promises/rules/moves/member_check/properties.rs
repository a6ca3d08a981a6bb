//! The properties that every run must have.

use berth_core::member_check::{MoveDirection, REVOKED};
use berth_core::migration::{MemberOutcome, Nudge, Phase};
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration, Verdict, VerifyTrigger};
use berth_core::{MemberEvent, Status};

use super::device::{EnrollmentKind, Firmware};
use super::directory::{DEVICES, MigrationKind, SOURCE, TARGET, THIRD};
use super::schedule::MemberModel;

impl MemberModel {
    /// Holds after every step, except while a restored directory is out of date.
    pub fn assert_safety(&self) {
        let counted = (0..DEVICES).filter(|index| self.is_counted(*index)).count();
        assert_eq!(self.cluster.migration().unreachable(&self.cluster.model.topology), counted as u64);
        for (index, device) in self.devices.iter().enumerate().filter(|_| !self.is_on_hold) {
            self.assert_reachable_or_counted(index);
            // Any leader must know where to search for markers.
            let is_known = self.cluster.migration().head.trial.is_some() || self.is_restored;
            assert!(is_known || !device.identities.has_marker(), "d{index}: disabled in silence");
            let Some(member) = self.cluster.mapping(index).and_then(|mapping| mapping.member) else {
                continue;
            };
            // This also covers the end of a rollback, which finalizes only uninstructed members.
            assert!(
                member.is_instructed || device.enrolled_hub != TARGET || self.phase() == Phase::Completing,
                "d{index}: uninstructed, but enrolled at the target"
            );
            if self.cluster.hub(index) == Some(TARGET)
                && (self.kind == MigrationKind::Handover || member.is_settled)
            {
                assert!(device.has_reached_target, "d{index}: arrived or settled before it registered");
            }
            if self.cluster.direction() == Some(MoveDirection::Rollback)
                && self.cluster.pending(index).is_none()
            {
                let is_on_target = device.assigning.unwrap_or(device.hub) == TARGET;
                assert!(
                    !is_on_target || device.has_untraced_move,
                    "d{index}: rolled back while the device is on the target"
                );
            }
        }
    }

    fn is_counted(&self, index: usize) -> bool {
        let (migration, mapping) = (self.cluster.migration(), self.cluster.mapping(index));
        let member = mapping.and_then(|mapping| mapping.member.zip(mapping.hub));
        member.is_some_and(|(member, hub)| migration.is_unreachable(&member, hub))
            || self.cluster.outcome(index).is_some_and(|outcome| migration.is_unreachable_outcome(outcome))
    }

    /// Lookups name the hub where Azure last saw the device, or the migration counts the device as unreachable.
    ///
    /// A device can move at any moment, so it is enough if the report of the first failed call repairs the mapping.
    fn assert_reachable_or_counted(&self, index: usize) {
        let device = &self.devices[index];
        let is_registered = matches!(device.registration(), ObservedRegistration::Assigned { .. });
        if self.cluster.hub(index).is_none_or(|hub| hub == device.hub)
            || !is_registered
            || self.is_counted(index)
        {
            return;
        }
        // The migration cannot know about these devices. The report lists drift instead, which also counts.
        let member = self.cluster.mapping(index).and_then(|mapping| mapping.member);
        let has_left_target = device.has_reached_target
            && self.phase() != Phase::RollingBack
            && (self.kind == MigrationKind::Handover || member.is_none_or(|member| member.is_settled))
            && self.cluster.hub(index) == Some(TARGET);
        let is_beyond_migration = device.was_reassigned
            || has_left_target
            || device.has_untraced_move
            || self.cluster.outcome(index).is_some_and(MemberOutcome::is_unconfirmed);
        let verdict = self.judge(index, VerifyTrigger::Report);
        let is_handled = match &verdict {
            Verdict::Moved(MemberEvent::Arrived | MemberEvent::Returned) | Verdict::Write(_) => true,
            Verdict::Moved(MemberEvent::Instructed) => is_beyond_migration,
            Verdict::Drift(drift) => is_beyond_migration && drift.is_elsewhere(),
            _ => false,
        };
        assert!(
            is_handled,
            "d{index}: on {}, but lookups name another hub and nothing counts it: {verdict:?}, {member:?}",
            device.hub
        );
    }

    /// Holds once the faults have stopped for a while.
    pub fn assert_progress(&self) {
        let migration = self.cluster.migration();
        let is_pending = (0..DEVICES).any(|index| self.cluster.pending(index).is_some());
        assert!(
            is_pending || !matches!(self.phase(), Phase::RollingBack | Phase::Cancelling),
            "the rollback did not end"
        );
        // No nudge reaches a member that was moved to a third hub after the backup.
        for (index, device) in self.devices.iter().enumerate().filter(|(_, device)| device.hub != THIRD) {
            let is_prompted = match migration.nudge() {
                // A new leader disconnects members of a group only after DPS has called the hook.
                Some(Nudge::Disconnect(_)) => {
                    device.firmware != Firmware::Stays
                        && !device.was_ever_disabled
                        && (device.kind != EnrollmentKind::GroupWithHook || self.leader[index].has_hook)
                }
                _ => device.firmware == Firmware::HandlesNudges,
            };
            if self.cluster.pending(index).is_some() {
                let is_revoked =
                    self.cluster.mapping(index).is_some_and(|mapping| mapping.status == Status::Disabled)
                        || device.identities.at(device.hub) == ObservedIdentity::Disabled;
                let is_held = is_revoked && self.leader[index].reason == Some(REVOKED);
                assert!(!device.is_movable() || !is_prompted || is_held, "d{index}: did not settle");
                assert!(
                    device.is_movable() || self.leader[index].reason.is_some(),
                    "d{index}: blocked without a reason"
                );
            }
            let has_returned = self.phase() == Phase::RolledBack && self.cluster.outcome(index).is_none();
            if has_returned && !device.has_untraced_move {
                assert_eq!(device.hub, SOURCE, "d{index}: rolled back, but stranded");
            }
        }
    }

    /// After a migration, no identity stays disabled by Berth, and no device that is at its hub counts as unreachable.
    pub fn assert_nothing_is_left(&self) {
        for (index, device) in self.devices.iter().enumerate() {
            assert!(!device.identities.has_marker(), "d{index}: left disabled: {:?}", device.identities);
            let is_confirmed = self.judge(index, VerifyTrigger::Background) == Verdict::Confirmed;
            assert!(!is_confirmed || !self.is_counted(index), "d{index}: confirmed, but still counted");
        }
    }

    /// After a migration, each enrollment names the directory's hub, or the device is listed as drift.
    pub fn assert_one_rule(&self) {
        for (index, device) in self.devices.iter().enumerate() {
            let outcome = self.cluster.outcome(index);
            let next_hub = match device.kind {
                // No hub list decides where these devices go.
                EnrollmentKind::GroupWithHook
                | EnrollmentKind::GroupWithoutHook
                | EnrollmentKind::KeepsHub => continue,
                // This enrollment differed before the migration. A later leader needs a sweep to list it.
                EnrollmentKind::ThirdHub if !outcome.is_some_and(MemberOutcome::is_unconfirmed) => continue,
                _ => device.enrolled_hub,
            };
            let expected = match (self.cluster.hub(index), self.cluster.mapping(index)) {
                (Some(hub), _) => hub,
                // A removed device must not be moved in silence either.
                (None, None) if next_hub == TARGET => device.hub,
                (None, _) => continue,
            };
            assert!(
                next_hub == expected || self.leader[index].is_drift,
                "d{index} ({outcome:?}): the enrollment names {next_hub}, not {expected}, and no drift is listed"
            );
        }
    }
}
