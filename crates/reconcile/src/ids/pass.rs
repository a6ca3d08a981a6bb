//! Compares a scope's enrollments with the stored registration IDs, one page at a time.

use std::collections::HashSet;

use berth_core::reconcile::{Drift, DriftClass, DriftSide, ObservedRegistration};
use berth_core::{DeviceId, RegistrationId, Scope, Status, Timestamp};
use xxhash_rust::xxh3::xxh3_64;

use super::RegistrationIds;
use super::coverage::ScanCoverage;
use crate::azure::gate::Priority;
use crate::node::directory::directory_side;
use crate::outcome::QueryResult;
use crate::term::Term;
use crate::term::drift::list::DriftAspect;

/// Maximum number of devices tracked for duplicates. DPS allows 1,000,000 individual enrollments.
const TRACKED_MAX: usize = 1_500_000;

/// One pass over a scope's enrollments, made by a scan or a sweep.
pub struct EnrollmentPass<'a> {
    ids: &'a RegistrationIds,
    term: &'a Term,
    scope: &'a Scope,
    started_ms: u64,
    coverage: ScanCoverage,
    /// Hashes of the device IDs seen so far.
    devices: HashSet<u64>,
}

/// How well a registration matches a device, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RegistrationMatch {
    None,
    Enrolled,
    Registered(Option<Timestamp>),
}

impl<'a> EnrollmentPass<'a> {
    pub(crate) fn new(ids: &'a RegistrationIds, scope: &'a Scope) -> Self {
        let term = &ids.term;
        let coverage = ScanCoverage::new(&term.directory.newest(), scope.no);
        Self { ids, term, scope, started_ms: term.clock.now_ms(), coverage, devices: HashSet::new() }
    }

    /// Stores the IDs of one page. Returns the number of devices listed as duplicates.
    pub(crate) async fn add_page(&mut self, rows: Vec<(DeviceId, RegistrationId)>) -> QueryResult<u64> {
        self.coverage.pages += 1;
        let (mut learned, mut conflicts) = (Vec::new(), Vec::new());
        for (device, id) in rows {
            let is_repeat =
                self.devices.len() < TRACKED_MAX && !self.devices.insert(xxh3_64(device.as_str().as_bytes()));
            let mapping = self.term.mapping(&device)?;
            let stored = mapping
                .as_ref()
                .map_or_else(|| device.as_registration(), |m| m.registration.resolve(&device));
            match mapping {
                Some(mapping) if mapping.scope != Some(self.scope.no) => {
                    // The cache keeps the ID for a search of this scope.
                    if !id.same_as(device.as_str()) {
                        learned.push((device, id));
                    }
                }
                _ if is_repeat || self.is_duplicate(&device) => conflicts.push((device, id)),
                _ if stored.is_some_and(|stored| stored.same_as(id.as_str())) => {}
                Some(mapping) if !mapping.registration_is_guess() => conflicts.push((device, id)),
                _ => learned.push((device, id)),
            }
        }
        self.ids.store_ids(self.scope, learned).await?;
        let mut duplicates = 0;
        for (device, id) in conflicts {
            // A registration that cannot be read must not block the rest of the scope. The next pass retries it.
            duplicates += u64::from(self.resolve_conflict(device, id).await.unwrap_or(false));
        }
        Ok(duplicates)
    }

    /// Records that all individual enrollments were read, and drops cached IDs that DPS no longer lists.
    pub(crate) fn finish(&self) {
        let no = self.scope.no;
        let now_ms = self.term.clock.now_ms();
        self.ids
            .unstored
            .lock()
            .retain(|(scope, _), (_, read_ms)| *scope != no || *read_ms >= self.started_ms);
        self.ids.scans.lock().entry(no).or_default().completed = Some((self.coverage, now_ms));
    }

    fn is_duplicate(&self, device: &DeviceId) -> bool {
        self.term.drifts.recorded(device, DriftAspect::SecondEnrollment).is_some()
    }

    /// Keeps the better of a device's current ID and `other`. Lists a duplicate and returns true if both are in use.
    async fn resolve_conflict(&self, device: DeviceId, other: RegistrationId) -> QueryResult<bool> {
        let scope = self.scope;
        let mapping = self.term.mapping(&device)?;
        let current = match self.ids.known_registration(scope.no, &device, mapping.as_ref()) {
            Some(current) if current.same_as(other.as_str()) => return Ok(false),
            Some(current) => self.read(&device, &current).await?,
            None => (RegistrationMatch::None, DriftSide::default()),
        };
        let mut worse = self.read(&device, &other).await?;
        if worse.0 > current.0 {
            self.ids.store_ids(scope, vec![(device.clone(), other)]).await?;
            worse = current;
        }
        let Some(mapping) = mapping.filter(|_| worse.0 != RegistrationMatch::None) else { return Ok(false) };
        let ours = directory_side(&self.term.directory.newest(), &mapping);
        let drift = Drift { class: DriftClass::Duplicate, ours, theirs: worse.1 };
        self.term.drifts.record(&device, DriftAspect::SecondEnrollment, &drift, Some(scope.no));
        Ok(true)
    }

    async fn read(
        &self,
        device: &DeviceId,
        id: &RegistrationId,
    ) -> QueryResult<(RegistrationMatch, DriftSide)> {
        Ok(match self.term.azure.registration(self.scope, id, Priority::Spare).await? {
            ObservedRegistration::Assigned { hub, device: named, updated } if named == *device => (
                RegistrationMatch::Registered(updated),
                DriftSide { hub: Some(hub), status: Some(Status::Assigned) },
            ),
            ObservedRegistration::Assigned { .. }
            | ObservedRegistration::NotEnrolled
            | ObservedRegistration::Disabled => (RegistrationMatch::None, DriftSide::default()),
            _ => (RegistrationMatch::Enrolled, DriftSide { hub: None, status: Some(Status::Unassigned) }),
        })
    }
}
