//! The check of a retired member. It redirects the enrollment, and neither nudges nor waits for the device.

use super::reasons::REGISTERING;
use super::{
    CachedEnrollment, CheckAction, CheckFailure, CheckObservation, CheckRequest, MemberCheck,
    ObservedEnrollment, RETRY_DELAY, RequiredChange,
};
use crate::reconcile::{ObservedRegistration, Verdict};
use crate::{MemberEvent, Topology};

impl MemberCheck {
    pub(super) fn start_retired(&mut self) {
        match self.enrollment {
            Some(CachedEnrollment::NoLever(_)) => self.end_retired(),
            Some(CachedEnrollment::UpToDate) => self.leave_lost_hub(),
            _ => self.send(CheckRequest::ReadEnrollment),
        }
    }

    pub(super) fn observe_retired(
        &mut self,
        topology: &Topology,
        request: CheckRequest,
        observation: CheckObservation,
    ) {
        use CheckObservation::{Done, Enrollment, Failed, NoEnrollment, NotLinked, Registration};
        use CheckRequest::{DeleteRegistration, PrepareWrite, Record, WriteEnrollment};

        match (request, observation) {
            (_, Enrollment(observed)) => self.direct_retired(topology, *observed),
            // The device may belong to a group. Berth has nothing to write, but the record may name a lost hub.
            (_, NoEnrollment) => self.leave_lost_hub(),
            // Berth can do nothing more for this enrollment. A retired device may never return, so an obstacle that
            // would block a live member must not keep the migration open.
            (_, NotLinked | Failed { failure: CheckFailure::Permanent, .. }) | (DeleteRegistration, Done) => {
                self.end_retired()
            }
            (_, Failed { failure, problem, retry_after }) => {
                self.on_failure(request, &failure, problem, retry_after)
            }
            (PrepareWrite { .. }, Done) => self.on_prepared(),
            (Record(MemberEvent::Instructed), Done) if self.is_prepared => self.send(WriteEnrollment),
            // The write ends the member's move, unless its record may name a lost hub. The next check deletes such a
            // record, because DPS could not register the device when it returns.
            (WriteEnrollment, Done) if !self.guard.may_be_on_lost_hub() => {
                self.member.is_instructed = true;
                self.enrollment = Some(CachedEnrollment::UpToDate);
                self.end_retired();
            }
            (_, Registration { state, hub, .. }) => {
                let hub = hub.and_then(|name| topology.resolve_hub(&name));
                // A device that returns cannot register while its record names a lost hub. The record of a failure may
                // omit the previous hub, so Berth deletes that one too.
                let has_failed = matches!(state, ObservedRegistration::Failed { .. });
                if hub.map_or(has_failed, |hub| self.guard.is_lost(hub.no)) {
                    self.send(DeleteRegistration);
                } else {
                    self.end_retired();
                }
            }
            _ => self.check_again(),
        }
    }

    fn direct_retired(&mut self, topology: &Topology, observed: ObservedEnrollment) {
        let ObservedEnrollment { mut policy, registration, recorded_hub, verdict } = observed;
        // The policy "never reprovision" keeps a device at the hub in its record. A device without a record has no hub
        // to keep, so DPS follows the enrollment, and Berth must redirect it.
        policy.keeps_hub &= recorded_hub.is_some();
        match (verdict, &registration) {
            // The device is back. Its next check is that of a live member.
            (Verdict::Moved(event), _) => self.send(CheckRequest::Record(event)),
            (Verdict::Write(_), _) => self.send(CheckRequest::Poll),
            (_, ObservedRegistration::Assigning) => self.defer(REGISTERING, RETRY_DELAY),
            (_, ObservedRegistration::Disabled) => self.end_retired(),
            _ => match self.required_change(topology, &policy, &registration) {
                RequiredChange::Write => {
                    self.send(CheckRequest::PrepareWrite { reserves_registration: false })
                }
                RequiredChange::Nothing if self.needs_rewrite(topology, &policy) => self.rewrite(),
                RequiredChange::Impossible(_) => self.end_retired(),
                RequiredChange::Nothing | RequiredChange::Webhook => {
                    self.enrollment = Some(CachedEnrollment::UpToDate);
                    self.leave_lost_hub();
                }
            },
        }
    }

    /// DPS cannot register a device while its record names a lost hub.
    fn leave_lost_hub(&mut self) {
        if self.guard.may_be_on_lost_hub() {
            self.send(CheckRequest::ReadRegistration);
        } else {
            self.end_retired();
        }
    }

    /// A retired member counts as skipped unless it settles as instructed.
    fn end_retired(&mut self) {
        self.show(None);
        if self.member.direction.is_rollback() {
            return self.finish(MemberEvent::Uninstructed);
        }
        let is_redirected = self.enrollment == Some(CachedEnrollment::UpToDate);
        if is_redirected != self.member.is_instructed {
            let event = if is_redirected { MemberEvent::Instructed } else { MemberEvent::Uninstructed };
            self.emit(CheckAction::Record(event));
        }
        self.finish(MemberEvent::Settled);
    }
}
