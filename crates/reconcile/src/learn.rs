//! Learns registration IDs from DPS.
//!
//! A hub export has no registration IDs, so the directory guesses that they equal the device IDs. DPS cannot look up
//! an enrollment by device ID. When DPS does not confirm a guess, the leader scans the scope's enrollments and stores
//! every ID that differs. Sweeps and the allocation hook store IDs in the same way.
//!
//! An ID that cannot be stored stays in a bounded cache for the leader's term. This covers devices that are not in the
//! directory and, at feature level 1, migration members.

mod hook;
pub mod pass;
mod scan;

use berth_core::migration::Phase;
use berth_core::reconcile::{ObservedRegistration, VerifyTrigger};
use berth_core::{
    Assign, Command, DeviceId, EvidenceSource, Learn, Mapping, Precondition, RegistrationId, Scope, ScopeNo,
};
use berth_store::machine::Snapshot;

use self::scan::ScanFreshness;
use super::azure::authority::EnrollmentRecord;
use super::outcome::{QueryError, QueryResult};
use super::reconciler::{Reconciler, served_scope};
use super::state::scans::feature_level;

/// Maximum number of cached IDs.
const CACHE_MAX: usize = 200_000;
/// The part of the cache that devices outside the directory may fill.
pub(crate) const UNKNOWN_IDS_MAX: usize = CACHE_MAX / 2;

impl Reconciler {
    /// Returns the best known registration ID of a device: stored, cached or guessed.
    pub(crate) fn known_registration(
        &self,
        term: u64,
        scope: ScopeNo,
        device: &DeviceId,
        mapping: Option<&Mapping>,
    ) -> Option<RegistrationId> {
        let stored = || mapping.map_or_else(|| device.as_registration(), |m| m.registration.resolve(device));
        if mapping.is_some_and(|mapping| !mapping.registration_is_guess()) {
            return stored();
        }
        let cached = self.with_term(term, |state| state.ids.get(&(scope, device.clone())).cloned());
        cached.flatten().map(|(id, _)| id).or_else(stored)
    }

    /// Returns the best known registration ID of a device after a scan of the scope.
    pub(crate) async fn find_registration(
        &self,
        term: u64,
        scope: &Scope,
        device: &DeviceId,
        freshness: ScanFreshness,
    ) -> QueryResult<Option<RegistrationId>> {
        self.await_scan(term, scope, freshness, self.mapping(device)?.as_ref()).await?;
        Ok(self.known_registration(term, scope.no, device, self.mapping(device)?.as_ref()))
    }

    /// Returns whether DPS can be queried about a device. Scans its scope if the device has no registration ID.
    pub(crate) async fn ensure_registration(&self, term: u64, device: &DeviceId) -> QueryResult<bool> {
        let Some(mapping) = self.mapping(device)? else { return Ok(false) };
        let Ok(scope) = served_scope(&self.directory.newest(), &mapping).cloned() else { return Ok(false) };
        if self.known_registration(term, scope.no, device, Some(&mapping)).is_some() {
            return Ok(true);
        }
        Ok(self.find_registration(term, &scope, device, ScanFreshness::Recent).await?.is_some())
    }

    /// Reads a device's registration, first under `id` and then under the ID that a scan finds, if that differs.
    ///
    /// Returns the ID that was read last, with the result.
    pub(crate) async fn read_registration(
        &self,
        term: u64,
        purpose: VerifyTrigger,
        scope: &Scope,
        device: &DeviceId,
        id: Option<&RegistrationId>,
    ) -> QueryResult<(Option<RegistrationId>, ObservedRegistration)> {
        let read = |id: Option<RegistrationId>| async move {
            let dps_state = match &id {
                Some(id) => self.get_registration(term, purpose, scope, id).await?,
                None => ObservedRegistration::NotEnrolled,
            };
            self.remember_failure(term, device, &dps_state);
            Ok::<_, QueryError>((id, dps_state))
        };
        let first = read(id.cloned()).await?;
        let mapping = self.mapping(device)?;
        let is_guess = mapping.as_ref().is_none_or(Mapping::registration_is_guess);
        let freshness = match &first.1 {
            ObservedRegistration::Assigned { device: named, .. } if named == device => {
                if let Some(id) = id.filter(|_| mapping.is_some()) {
                    // Stores an ID that came from the cache. The result is valid even if this fails.
                    let _ = self.store_ids(term, scope, vec![(device.clone(), id.clone())]).await;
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
        let scanned_id = self.find_registration(term, scope, device, freshness).await?;
        if scanned_id == first.0 { Ok(first) } else { read(scanned_id).await }
    }

    /// Reads a device's individual enrollment, first under `id` and then under the ID that a scan finds.
    ///
    /// Never returns an enrollment that names another device.
    pub(crate) async fn find_enrollment(
        &self,
        term: u64,
        scope: &Scope,
        device: &DeviceId,
        id: &RegistrationId,
    ) -> QueryResult<Option<EnrollmentRecord>> {
        let read = |id: RegistrationId| async move {
            let gate = self.dps_gate(term, scope);
            let record = gate.call("get enrollment", || self.authority.read_enrollment(scope, &id)).await;
            record.map(|record| record.filter(|record| record.belongs_to(device)))
        };
        if let Some(record) = read(id.clone()).await? {
            return Ok(Some(record));
        }
        match self.find_registration(term, scope, device, ScanFreshness::ThisTerm).await? {
            Some(other) if other != *id => read(other).await,
            _ => Ok(None),
        }
    }

    /// Stores registration IDs in the directory, and caches those that it does not accept.
    pub(crate) async fn store_ids(
        &self,
        term: u64,
        scope: &Scope,
        mut ids: Vec<(DeviceId, RegistrationId)>,
    ) -> QueryResult<()> {
        let snapshot = self.directory.newest();
        ids.retain(|(device, id)| {
            holder(&snapshot, scope.no, id).is_none_or(|(holder, _)| holder != *device)
        });
        let result = match learn_command(&snapshot, scope, &ids) {
            Some(command) => self.propose("registration IDs read from DPS", command).await.map(drop),
            None => Ok(()),
        };
        let (snapshot, now_ms) = (self.directory.newest(), self.clock.now_ms());
        for (device, id) in ids {
            let mapping = snapshot.device(&device).ok().flatten();
            let is_stored = holder(&snapshot, scope.no, &id).is_some_and(|(holder, _)| holder == device);
            let limit = if mapping.is_some() { CACHE_MAX } else { UNKNOWN_IDS_MAX };
            self.with_term(term, |state| {
                let key = (scope.no, device);
                let cached = state.ids.remove(&key);
                if cached.as_ref().is_none_or(|(cached, _)| *cached != id) {
                    // These results were read under another ID.
                    state.findings.remove(&key.1);
                    state.enrollments.remove(&key.1);
                    state.absent.remove(&key);
                }
                if !is_stored && (cached.is_some() || state.ids.len() < limit) {
                    state.ids.insert(key, (id, now_ms));
                }
            });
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
    if feature_level(snapshot) >= 2 {
        let effective = ids.iter().filter(|(device, id)| match holder(snapshot, scope.no, id) {
            Some((_, holder)) => holder.registration_is_guess(),
            None => mapping(device).is_some(),
        });
        let devices: Vec<_> = effective.cloned().collect();
        return (!devices.is_empty()).then(|| Command::Learn(Learn { scope: scope.name.clone(), devices }));
    }
    // Level 1 has only assignments, which remove a device from its migration. Any device may join one during staging.
    let mut phases = snapshot.migrations().open().map(|migration| migration.head.phase);
    if phases.any(|phase| matches!(phase, Phase::Planned | Phase::Staging)) {
        return None;
    }
    let free = ids.iter().filter(|(_, id)| holder(snapshot, scope.no, id).is_none());
    let assigns = free.filter_map(|(device, id)| {
        let mapping = mapping(device).filter(|mapping| mapping.member.is_none())?;
        Some(Assign {
            device: device.clone(),
            hub: None,
            status: None,
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: None,
            registration: Some(id.clone()),
            precondition: Precondition::Epoch(mapping.epoch),
            origin: mapping.origin,
            evidence: EvidenceSource::Dps,
        })
    });
    Some(assigns.collect::<Vec<_>>()).filter(|assigns| !assigns.is_empty()).map(Command::BatchAssign)
}
