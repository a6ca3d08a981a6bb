//! The properties that every run must have.

use berth_core::member_check::MoveDirection;
use berth_core::migration::{MemberOutcome, Phase};

use super::cluster::{MigrationKind, SOURCE, TARGET, THIRD};
use super::device::EnrollmentKind;
use super::simulation::Simulation;

impl Simulation {
    /// Holds after every step, except while a restored directory is out of date.
    pub fn assert_safety(&self) {
        for (index, device) in self.devices.iter().enumerate().filter(|_| !self.is_on_hold) {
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
                assert!(!is_on_target, "d{index}: rolled back while the device is on the target");
            }
        }
    }

    /// Holds once the faults have stopped for a while.
    pub fn assert_progress(&self) {
        assert!(!matches!(self.phase(), Phase::RollingBack | Phase::Cancelling), "the rollback did not end");
        let is_immediate =
            self.kind != MigrationKind::Handover || self.cluster.migration().head.returns_at_once;
        // No nudge reaches a member that was moved to a third hub after the backup.
        for (index, device) in self.devices.iter().enumerate().filter(|(_, device)| device.hub != THIRD) {
            if self.cluster.pending(index).is_some() {
                assert!(!device.is_movable(), "d{index}: did not settle");
                assert!(self.leader[index].reason.is_some(), "d{index}: blocked without a reason");
            }
            // Berth does not nudge a device whose enrollment is disabled.
            let has_returned = self.phase() == Phase::RolledBack && self.cluster.outcome(index).is_none();
            if has_returned && !device.was_ever_disabled && !(is_immediate && device.has_untraced_move) {
                assert_eq!(device.hub, SOURCE, "d{index}: rolled back, but stranded");
            }
        }
    }

    /// After a migration, each enrollment names the directory's hub, or the device is listed as drift.
    pub fn assert_one_rule(&self) {
        // At level 1, a report can undo an immediate rollback after its end.
        if self.cluster.model.feature_level < 2 {
            return;
        }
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
