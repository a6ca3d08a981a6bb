//! The steps of a check that delete a registration record, because it names a lost hub.

use super::reasons::{REGISTERING, REGISTRATION_FAILED};
use super::{CachedEnrollment, CheckAction, CheckRequest, GroupLever, MemberCheck, MoveDirection};
use crate::reconcile::ObservedRegistration;
use crate::{HubName, Topology};

impl MemberCheck {
    /// Deletes a record that would make DPS call a lost hub. Without a record, DPS knows no previous hub.
    pub(super) fn on_registration(
        &mut self,
        topology: &Topology,
        state: &ObservedRegistration,
        hub: Option<&HubName>,
    ) {
        let recorded = hub.and_then(|name| topology.resolve_hub(name)).map(|hub| hub.no);
        let names_lost_hub = recorded.is_some_and(|hub| self.guard.is_lost(hub));
        match state {
            // The lost hub works again, so DPS can carry the device's twin. Deleting the record would lose that twin.
            ObservedRegistration::Assigned { .. }
                if names_lost_hub && recorded.is_some_and(|hub| self.guard.has_returned(hub)) =>
            {
                self.show(None);
                self.nudge(false);
            }
            // The record is gone, so the device only has to register. If a rollback's lookups name the source, the
            // member needs a poll instead, because only that can end its rollback.
            ObservedRegistration::Unassigned if !self.member.is_back_at_source() => {
                self.show(None);
                self.nudge(false);
            }
            ObservedRegistration::Assigned { .. } | ObservedRegistration::Failed { .. } if names_lost_hub => {
                self.show(None);
                self.emit(CheckAction::CountProgress);
                self.send(CheckRequest::DeleteRegistration);
            }
            // The record of a failure may omit the previous hub. If the member's own origin is lost, that hub is the
            // likely cause, and each further registration would fail in the same way.
            ObservedRegistration::Failed { .. } if hub.is_none() && self.guard.hop.deletes_record => {
                self.show(Some(REGISTRATION_FAILED));
                self.send(CheckRequest::DeleteRegistration);
            }
            // The registration in progress may fail at the source, so the next check must not back off.
            ObservedRegistration::Assigning => {
                self.show(Some(REGISTERING));
                self.check_again();
            }
            _ => self.send(CheckRequest::Poll),
        }
    }

    /// True if the origin is lost, and DPS would send a device without a registration record to the destination.
    ///
    /// A deletion frees the device to register at another hub. Berth therefore deletes nothing while the member is held
    /// or the move is paused, or before the enrollment or the group leads to the destination.
    pub(super) fn may_need_deletion(&self) -> bool {
        let is_directed = match self.enrollment {
            Some(CachedEnrollment::UpToDate | CachedEnrollment::Webhook) => true,
            Some(CachedEnrollment::Group) => self.group == Some(GroupLever::Directed),
            Some(CachedEnrollment::NoLever(_)) | None => false,
        };
        self.guard.may_be_on_lost_hub()
            && !self.guard.is_held()
            && self.member.direction != MoveDirection::Paused
            && is_directed
    }

    /// The instruction must be recorded first, so that a rollback knows of the deletion.
    pub(super) fn may_delete_registration(&self) -> bool {
        self.member.is_instructed && self.may_need_deletion()
    }
}
