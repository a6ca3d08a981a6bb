//! Finds the devices that DPS has on an evacuated hub or sends there, and that no migration moves.
//!
//! It uses the drift list, the first page of each listing in DPS, and the registrations of unconfirmed devices.

use std::collections::BTreeSet;

use berth_core::member_check::EnrollmentPolicy;
use berth_core::migration::Migration;
use berth_core::reconcile::DriftClass;
use berth_core::risk::Affected;
use berth_core::{DeviceId, EvidenceSource, Hub, HubName, Origin, Scope};
use berth_reconcile::{DriftAspect, Pages, Priority, QueryResult};
use futures_util::future::join_all;

use super::MoveSurvey;
use crate::unreachable::is_counted;

/// Maximum registrations of individual enrollments that a plan reads in one scope.
const RECORDS_MAX: usize = 16;
/// Maximum groups of a scope whose devices are listed.
const GROUPS_LISTED_MAX: usize = 8;
/// These calls go ahead of the sample, which would otherwise take all spare budget.
const PRIORITY: Priority = Priority::Urgent;

impl MoveSurvey<'_> {
    pub(super) async fn find_left_behind(&self) -> Affected {
        let hubs = self.hubs(&self.request.evacuated);
        let is_evacuated = |name: &HubName| hubs.iter().any(|hub| hub.name.same_hub(name));
        if hubs.is_empty() {
            return Affected::default();
        }
        let mut devices = self.drifted_to(is_evacuated);
        for scope in self.snapshot.topology().scopes() {
            if scope.has_dps() && hubs.iter().any(|hub| scope.linked_hubs.contains(&hub.no)) {
                let (enrolled, registered) = tokio::join!(
                    self.enrolled_at(scope, is_evacuated),
                    self.registered_at(scope, is_evacuated)
                );
                devices.extend(enrolled);
                devices.extend(registered);
            }
        }
        devices.retain(|device| !self.is_accounted_for(device));
        Affected {
            devices: devices.len() as u64,
            examples: devices.into_iter().collect(),
            origins: hubs.iter().map(|hub| hub.name.clone()).collect(),
            ..Affected::default()
        }
    }

    /// Returns true if the evacuation takes the device, or names the migration that has it.
    fn is_accounted_for(&self, device: &DeviceId) -> bool {
        let Ok(Some(mapping)) = self.snapshot.device(device) else { return false };
        let moves_between = mapping.member.map(|member| [member.source, member.target]);
        let mut own_hubs = moves_between.into_iter().flatten().chain(mapping.hub);
        let is_evacuated = |hub: &Hub| self.request.evacuated.iter().any(|name| name == hub.name.as_str());
        own_hubs.any(|no| self.snapshot.topology().hub(no).is_some_and(is_evacuated))
    }

    fn drifted_to(&self, is_evacuated: impl Fn(&HubName) -> bool) -> BTreeSet<DeviceId> {
        self.term.drifts.recorded_devices(|aspect, drift| {
            matches!(aspect, DriftAspect::Main | DriftAspect::EnrolledHub)
                && drift.class != DriftClass::Duplicate
                && drift.theirs.hub.as_ref().is_some_and(&is_evacuated)
        })
    }

    /// Returns the devices whose individual enrollments allow only evacuated hubs, or whose registrations name one.
    async fn enrolled_at(&self, scope: &Scope, is_evacuated: impl Fn(&HubName) -> bool) -> Vec<DeviceId> {
        let azure = &self.term.azure;
        let mut rows = self.first_rows(scope, azure.list_enrollments(scope, PRIORITY)).await;
        rows.retain(|row| !row.is_disabled && !self.is_accounted_for(&row.device));
        let (sent_there, mut others): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|row| allows_only(&row.policy, &is_evacuated));
        let mut devices = Vec::from_iter(sent_there.into_iter().map(|row| row.device));

        // The listing omits the registrations.
        let migrations = self.snapshot.migrations().iter();
        let ended = Vec::from_iter(migrations.filter(|migration| migration.unreachable_stragglers() > 0));
        others.retain(|row| self.is_unconfirmed(&row.device, &ended));
        if others.len() > RECORDS_MAX {
            // Most devices without a mapping have never registered.
            others.sort_by_key(|row| matches!(self.snapshot.device(&row.device), Ok(None)));
            others.truncate(RECORDS_MAX);
            self.note_unlisted(scope, "it has more unconfirmed devices than a plan reads");
        }
        let reads = others
            .iter()
            .map(|row| self.read(scope, azure.registration_record(scope, &row.registration, PRIORITY)));
        let records = join_all(reads).await;
        for (row, record) in others.into_iter().zip(records) {
            let hub = record.flatten().and_then(|record| record.recorded_hub());
            if hub.as_ref().is_some_and(&is_evacuated) {
                devices.push(row.device);
            }
        }
        devices
    }

    /// Returns true if the device has no mapping, or Azure has not confirmed the hub that an operator or a cut-over chose.
    fn is_unconfirmed(&self, device: &DeviceId, ended: &[&Migration]) -> bool {
        let Ok(Some(mapping)) = self.snapshot.device(device) else { return true };
        let is_assigned =
            mapping.evidence.source == EvidenceSource::Operator && mapping.origin != Origin::Migrated;
        let has_drift = self.term.drifts.recorded(device, DriftAspect::Main).is_some();
        is_assigned || has_drift || is_counted(&self.snapshot, ended, device)
    }

    /// Returns the devices of groups that allow only evacuated hubs, and those whose registrations name one.
    async fn registered_at(&self, scope: &Scope, is_evacuated: impl Fn(&HubName) -> bool) -> Vec<DeviceId> {
        let azure = &self.term.azure;
        let mut groups = self.first_rows(scope, azure.list_groups(scope, PRIORITY)).await;
        if groups.len() > GROUPS_LISTED_MAX {
            groups.truncate(GROUPS_LISTED_MAX);
            self.note_unlisted(scope, "it has more groups than a plan lists");
        }
        let mut devices = Vec::new();
        for group in groups {
            let listing = azure.list_registrations(scope, &group.name, PRIORITY);
            let mut rows = self.first_rows(scope, listing).await;
            if group.is_disabled || !allows_only(&group.policy, &is_evacuated) {
                rows.retain(|row| row.recorded_hub.as_ref().is_some_and(&is_evacuated));
            }
            devices.extend(rows.into_iter().map(|row| row.device));
        }
        devices
    }

    async fn first_rows<T>(&self, scope: &Scope, listing: Pages<'_, T>) -> Vec<T> {
        let Some(page) = self.read(scope, listing.page_at(None)).await else { return Vec::new() };
        if page.next.is_some() {
            self.note_unlisted(scope, "it has more devices than a plan lists");
        }
        page.rows
    }

    async fn read<T>(&self, scope: &Scope, read: impl Future<Output = QueryResult<T>>) -> Option<T> {
        self.in_time(read).await.inspect_err(|error| self.note_unlisted(scope, &error.problem)).ok()
    }

    fn note_unlisted(&self, scope: &Scope, cause: &str) {
        let facts =
            format!("the other enrollments of scope {} for devices that the evacuation omits", scope.name);
        self.note_gap(facts, &format!("{cause}; a sweep lists such devices as drift"));
    }
}

fn allows_only(policy: &EnrollmentPolicy, is_evacuated: impl Fn(&HubName) -> bool) -> bool {
    !policy.hubs.is_empty() && policy.hubs.iter().all(is_evacuated)
}
