//! Learns registration IDs from DPS.
//!
//! A hub export has no registration IDs, so the directory guesses that they equal the device IDs. DPS cannot look up
//! an enrollment by device ID. When DPS does not confirm a guess, the leader scans the scope's enrollments and stores
//! every ID that differs. Sweeps and the allocation hook store IDs in the same way.
//!
//! An ID that cannot be stored stays in a bounded cache for the leader's term. This covers devices that are not in the
//! directory.

mod coverage;
pub mod pass;
pub mod scan;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use berth_core::reconcile::{ObservedRegistration, VerifyTrigger};
use berth_core::{Command, DeviceId, Epoch, Learn, Mapping, RegistrationId, Scope, ScopeNo};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use self::coverage::ScanState;
use self::scan::ScanFreshness;
use crate::azure::api::EnrollmentRecord;
use crate::azure::gate::Priority;
use crate::node::directory::{NO_REGISTRATION, served_scope};
use crate::outcome::{QueryError, QueryResult};
use crate::term::Term;

/// Maximum number of cached IDs.
const CACHE_MAX: usize = 200_000;
/// The part of the cache that devices outside the directory may fill.
pub(crate) const UNKNOWN_IDS_MAX: usize = CACHE_MAX / 2;

/// A device's state at the start of a query.
pub struct DeviceQuery {
    pub trigger: VerifyTrigger,
    pub device: DeviceId,
    pub mapping: Mapping,
    pub scope: Scope,
    pub registration: RegistrationId,
    pub snapshot: Snapshot,
}

impl DeviceQuery {
    /// Returns true if DPS and the mapping name the same hub for this device, or if both name none.
    pub(crate) fn is_at_mapped_hub(&self, registration: &ObservedRegistration) -> bool {
        registration.assigned_hub(self.snapshot.topology(), &self.device) == self.mapping.hub
    }
}

/// The IDs that the directory does not store, each with the time at which it was read.
type UnstoredIds = HashMap<(ScopeNo, DeviceId), (RegistrationId, u64)>;

#[derive(Clone)]
pub struct RegistrationIds {
    term: Arc<Term>,
    unstored: Arc<Mutex<UnstoredIds>>,
    scans: Arc<Mutex<BTreeMap<ScopeNo, ScanState>>>,
}

impl RegistrationIds {
    pub(crate) fn new(term: Arc<Term>) -> Self {
        Self { term, unstored: Arc::default(), scans: Arc::default() }
    }

    pub(crate) fn count_unstored(&self) -> usize {
        self.unstored.lock().len()
    }

    /// Returns the best known registration ID of a device: stored, cached or guessed.
    pub fn known_registration(
        &self,
        scope: ScopeNo,
        device: &DeviceId,
        mapping: Option<&Mapping>,
    ) -> Option<RegistrationId> {
        let stored = || mapping.map_or_else(|| device.as_registration(), |m| m.registration.resolve(device));
        if mapping.is_some_and(|mapping| !mapping.registration_is_guess()) {
            return stored();
        }
        let cached = self.unstored.lock().get(&(scope, device.clone())).cloned();
        cached.map(|(id, _)| id).or_else(stored)
    }

    /// Reads a device's state. Fails if its epoch has changed or it has no DPS.
    pub fn device_query(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
    ) -> QueryResult<DeviceQuery> {
        let snapshot = self.term.directory.newest();
        let mapping = snapshot.device(device).map_err(QueryError::temporary)?;
        let mapping = mapping.filter(|mapping| mapping.epoch == epoch).ok_or_else(QueryError::superseded)?;
        let scope = served_scope(&snapshot, &mapping).map_err(QueryError::permanent)?.clone();
        let registration = self.known_registration(scope.no, device, Some(&mapping));
        let registration = registration.ok_or_else(|| QueryError::permanent(NO_REGISTRATION))?;
        Ok(DeviceQuery { trigger, device: device.clone(), mapping, scope, registration, snapshot })
    }

    /// Returns the best known registration ID of a device after a scan of the scope.
    pub(crate) async fn find_registration(
        &self,
        scope: &Scope,
        device: &DeviceId,
        freshness: ScanFreshness,
    ) -> QueryResult<Option<RegistrationId>> {
        self.await_scan(scope, freshness, self.term.mapping(device)?.as_ref()).await?;
        Ok(self.known_registration(scope.no, device, self.term.mapping(device)?.as_ref()))
    }

    /// Returns whether DPS can be queried about a device. Scans its scope if the device has no registration ID.
    pub(crate) async fn ensure_registration(&self, device: &DeviceId) -> QueryResult<bool> {
        let Some(mapping) = self.term.mapping(device)? else { return Ok(false) };
        let Ok(scope) = served_scope(&self.term.directory.newest(), &mapping).cloned() else {
            return Ok(false);
        };
        if self.known_registration(scope.no, device, Some(&mapping)).is_some() {
            return Ok(true);
        }
        Ok(self.find_registration(&scope, device, ScanFreshness::Recent).await?.is_some())
    }

    /// Reads a device's registration, first under `id` and then under the ID that a scan finds, if that differs.
    ///
    /// Returns the ID that was read last, with the result.
    pub async fn read_registration(
        &self,
        scope: &Scope,
        device: &DeviceId,
        id: Option<&RegistrationId>,
        priority: Priority,
    ) -> QueryResult<(Option<RegistrationId>, ObservedRegistration)> {
        let read = |id: Option<RegistrationId>| async move {
            let dps_state = match &id {
                Some(id) => self.term.azure.registration(scope, id, priority).await?,
                None => ObservedRegistration::NotEnrolled,
            };
            self.term.cache.remember_failure(device, &dps_state);
            Ok::<_, QueryError>((id, dps_state))
        };
        let first = read(id.cloned()).await?;
        if let (Some(id), ObservedRegistration::Assigned { device: named, .. }) = &first {
            self.release_misspelled_guess(scope, named, id).await;
        }
        let mapping = self.term.mapping(device)?;
        let is_guess = mapping.as_ref().is_none_or(Mapping::registration_is_guess);
        let freshness = match &first.1 {
            ObservedRegistration::Assigned { device: named, .. } if named == device => {
                if let Some(id) = id.filter(|_| mapping.is_some()) {
                    // Stores an ID that came from the cache. The result is valid even if this fails.
                    let _ = self.store_ids(scope, vec![(device.clone(), id.clone())]).await;
                }
                return Ok(first);
            }
            ObservedRegistration::Assigned { .. } | ObservedRegistration::NotEnrolled => {
                ScanFreshness::Recent
            }
            // The other states name no device, so a guessed ID may have matched another device's enrollment.
            _ if is_guess => ScanFreshness::ThisTerm,
            _ => return Ok(first),
        };
        let scanned_id = self.find_registration(scope, device, freshness).await?;
        // A device that has just lost its ID to another spelling has no other. Its operator needs the record's device ID.
        let names_other_spelling = matches!(&first.1, ObservedRegistration::Assigned { device: named, .. }
            if named.as_str().eq_ignore_ascii_case(device.as_str()));
        if scanned_id == first.0 || (scanned_id.is_none() && names_other_spelling) {
            return Ok(first);
        }
        read(scanned_id).await
    }

    /// Takes `id` from a device whose ID differs only in letter case from the one that the record of `id` names.
    ///
    /// Registration IDs ignore case, so the guess of a device that was imported in capitals locks out the real one. A
    /// scan cannot settle that: an enrollment without a device ID does not show how its device spells it.
    async fn release_misspelled_guess(&self, scope: &Scope, named: &DeviceId, id: &RegistrationId) {
        let holder = holder(&self.term.directory.newest(), scope.no, id);
        if holder.is_some_and(|(holder, _)| {
            holder != *named && holder.as_str().eq_ignore_ascii_case(named.as_str())
        }) {
            // If the write fails, the next check repeats it.
            let _ = self.store_ids(scope, vec![(named.clone(), id.clone())]).await;
        }
    }

    /// Reads a device's individual enrollment, first under `id` and then under the ID that a scan finds.
    ///
    /// Never returns an enrollment that names another device.
    pub async fn find_enrollment(
        &self,
        scope: &Scope,
        device: &DeviceId,
        id: &RegistrationId,
        priority: Priority,
    ) -> QueryResult<Option<EnrollmentRecord>> {
        let read = |id: RegistrationId| async move {
            let record = self.term.azure.enrollment(scope, &id, priority).await;
            record.map(|record| record.filter(|record| record.belongs_to(device)))
        };
        if let Some(record) = read(id.clone()).await? {
            return Ok(Some(record));
        }
        match self.find_registration(scope, device, ScanFreshness::ThisTerm).await? {
            Some(other) if other != *id => read(other).await,
            _ => Ok(None),
        }
    }

    /// Stores registration IDs in the directory, and caches those that it does not accept.
    pub(crate) async fn store_ids(
        &self,
        scope: &Scope,
        mut ids: Vec<(DeviceId, RegistrationId)>,
    ) -> QueryResult<()> {
        let snapshot = self.term.directory.newest();
        ids.retain(|(device, id)| {
            holder(&snapshot, scope.no, id).is_none_or(|(holder, _)| holder != *device)
        });
        let result = match learn_command(&snapshot, scope, &ids) {
            Some(command) => self.term.propose("registration IDs read from DPS", command).await.map(drop),
            None => Ok(()),
        };
        let snapshot = self.term.directory.newest();
        let now_ms = self.term.clock.now_ms();
        for (device, id) in ids {
            let mapping = snapshot.device(&device).ok().flatten();
            let is_stored = holder(&snapshot, scope.no, &id).is_some_and(|(holder, _)| holder == device);
            let limit = if mapping.is_some() { CACHE_MAX } else { UNKNOWN_IDS_MAX };
            let key = (scope.no, device.clone());
            let mut unstored = self.unstored.lock();
            let cached = unstored.remove(&key);
            if cached.as_ref().is_none_or(|(cached, _)| *cached != id) {
                // These results were read under another ID.
                self.term.cache.forget_finding(&device);
                self.term.cache.forget_enrollment(&device);
                self.term.cache.forget_search(scope.no, &device);
            }
            if !is_stored && (cached.is_some() || unstored.len() < limit) {
                unstored.insert(key, (id, now_ms));
            }
        }
        result
    }
}

/// Returns the device that the directory stores under a registration ID.
pub(crate) fn holder(
    snapshot: &Snapshot,
    scope: ScopeNo,
    id: &RegistrationId,
) -> Option<(DeviceId, Mapping)> {
    snapshot.registered(id, Some(scope)).ok()?.pop().map(|(_, device, mapping)| (device, mapping))
}

/// Builds the command that stores `ids`. Returns `None` if it would change nothing.
fn learn_command(snapshot: &Snapshot, scope: &Scope, ids: &[(DeviceId, RegistrationId)]) -> Option<Command> {
    let mapping = |device: &DeviceId| snapshot.device(device).ok()?.filter(|m| m.scope == Some(scope.no));
    let effective = ids.iter().filter(|(device, id)| match holder(snapshot, scope.no, id) {
        Some((_, holder)) => holder.registration_is_guess(),
        None => mapping(device).is_some(),
    });
    let devices: Vec<_> = effective.cloned().collect();
    (!devices.is_empty())
        .then(|| Command::Learn(Learn { scope: scope.name.clone(), devices, overrides: false }))
}
