//! The model of a device and its records in DPS.

use std::collections::BTreeSet;

use berth_core::member_check::EnrollmentPolicy;
use berth_core::reconcile::ObservedRegistration;

use super::directory::{SOURCE, TARGET, THIRD, device_id};
use super::disconnect::Identities;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnrollmentKind {
    Individual,
    GroupWithHook,
    // Berth cannot move devices of the remaining kinds.
    GroupWithoutHook,
    KeepsHub,
    ThirdHub,
    RefusesWrites,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firmware {
    HandlesNudges,
    /// Registers again only if its hub refuses it.
    IgnoresNudges,
    /// Never registers again once the faults have stopped, and rarely before.
    Stays,
}

#[derive(Debug)]
pub struct Device {
    pub index: usize,
    pub kind: EnrollmentKind,
    pub enrolled_hub: &'static str,
    pub enrollment_etag: u32,
    pub is_disabled: bool,
    pub was_ever_disabled: bool,
    /// The hub of the last successful registration.
    pub hub: &'static str,
    /// False once the registration record is deleted. Otherwise the record names `hub`.
    pub has_record: bool,
    pub record_etag: u32,
    pub has_failed: bool,
    /// The hub chosen for a registration in progress.
    pub assigning: Option<&'static str>,
    pub is_nudged: bool,
    pub firmware: Firmware,
    pub identities: Identities,
    /// A write outside the migration has changed its mapped hub.
    pub was_reassigned: bool,
    pub has_reached_target: bool,
    /// At a restore, the device was on the target, but no enrollment showed that. An immediate rollback can miss it.
    pub has_untraced_move: bool,
}

impl Device {
    pub fn new(index: usize, kind: EnrollmentKind, firmware: Firmware, identities: Identities) -> Self {
        Self {
            index,
            kind,
            enrolled_hub: if kind == EnrollmentKind::ThirdHub { THIRD } else { SOURCE },
            enrollment_etag: 0,
            is_disabled: false,
            was_ever_disabled: false,
            hub: SOURCE,
            has_record: true,
            record_etag: 0,
            has_failed: false,
            assigning: None,
            is_nudged: false,
            firmware,
            identities,
            was_reassigned: false,
            has_reached_target: false,
            has_untraced_move: false,
        }
    }

    pub fn is_movable(&self) -> bool {
        matches!(self.kind, EnrollmentKind::Individual | EnrollmentKind::GroupWithHook)
    }

    /// Ends the registration in progress. It fails if DPS has to call a hub that is down.
    pub fn finish_registration(&mut self, hubs_down: &BTreeSet<&str>) {
        let Some(hub) = self.assigning.take() else { return };
        self.has_failed = hubs_down.contains(hub) || self.has_record && hubs_down.contains(self.hub);
        self.record_etag += 1;
        if !self.has_failed {
            self.identities.follow_move(self.hub, hub);
            (self.hub, self.has_record) = (hub, true);
            self.has_reached_target |= hub == TARGET;
        }
    }

    pub fn registration(&self) -> ObservedRegistration {
        match self {
            Self { assigning: Some(_), .. } => ObservedRegistration::Assigning,
            Self { has_failed: true, .. } => ObservedRegistration::Failed { updated: None, code: None },
            Self { has_record: false, .. } => ObservedRegistration::Unassigned,
            Self { hub, index, .. } => ObservedRegistration::Assigned {
                hub: hub.parse().unwrap(),
                device: device_id(*index),
                updated: None,
            },
        }
    }

    /// Returns the individual enrollment with the registration that it contains.
    pub fn enrollment(&self) -> Option<(EnrollmentPolicy, ObservedRegistration)> {
        let is_group = matches!(self.kind, EnrollmentKind::GroupWithHook | EnrollmentKind::GroupWithoutHook);
        let policy = EnrollmentPolicy {
            hubs: vec![self.enrolled_hub.parse().unwrap()],
            is_static: true,
            keeps_hub: self.kind == EnrollmentKind::KeepsHub,
            ..EnrollmentPolicy::default()
        };
        let registration =
            if self.is_disabled { ObservedRegistration::Disabled } else { self.registration() };
        (!is_group).then_some((policy, registration))
    }
}
