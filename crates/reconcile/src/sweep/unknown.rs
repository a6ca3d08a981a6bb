//! Finds the hubs of unknown devices that have individual enrollments.
//!
//! A page of enrollments does not say where a device has registered. The sweep therefore keeps these enrollments until
//! it has listed the hubs. It adds a device if the listings leave only one hub, and asks DPS about the others.
//!
//! An operator's sweep of one scope finds the scopes of imported devices in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::{
    Assign, DeviceId, EvidenceSource, HubNo, Mapping, RegistrationId, Scope, ScopeNo, Status, Topology,
};
use berth_store::machine::Snapshot;

use super::compare::Suspect;
use super::report::SweepPhase;
use super::run::{Occasion, SweepError, SweepRun};
use crate::azure::listing::{EnrollmentRow, IdentityRow};
use crate::ids::UNKNOWN_IDS_MAX;
use crate::term::sweep_results::SweepTarget;

/// Twice Azure's limit for one DPS instance.
const ENROLLMENTS_MAX: usize = 2_000_000;
/// Devices per commit.
const BATCH_DEVICES: usize = 1_000;

#[derive(Clone)]
struct UnknownEnrollment {
    scope: ScopeNo,
    /// `None` if several enrollments of the scope name the device.
    registration: Option<RegistrationId>,
    /// The hubs at which a listing is enough to add the device. Empty if DPS must decide.
    hubs: Arc<[HubNo]>,
    /// The first hub that has listed an enabled identity.
    listed_at: Option<HubNo>,
}

/// The individual enrollments whose devices are not in the directory, or have no scope there.
#[derive(Default)]
pub(super) struct UnknownEnrollments {
    devices: BTreeMap<DeviceId, UnknownEnrollment>,
    /// Most enrollments allow the same hubs, so they share one list.
    hub_lists: BTreeSet<Arc<[HubNo]>>,
    has_overflowed: bool,
}

impl UnknownEnrollments {
    pub(super) fn count(&self) -> u64 {
        self.devices.len() as u64
    }

    pub(super) fn contains(&self, device: &DeviceId) -> bool {
        self.devices.contains_key(device)
    }

    /// Removes the device's enrollment if it is in another scope, because only DPS can show which of the two it uses.
    pub(super) fn take_rival(&mut self, scope: ScopeNo, device: &DeviceId) -> Option<Suspect> {
        let rival = self.devices.get(device).filter(|enrollment| enrollment.scope != scope)?;
        let suspect = Suspect::Unmapped(device.clone(), rival.registration.clone()?, rival.scope);
        self.devices.remove(device);
        Some(suspect)
    }

    pub(super) fn insert(&mut self, topology: &Topology, scope: &Scope, row: &EnrollmentRow) {
        if let Some(first) = self.devices.get_mut(&row.device) {
            if first.scope != scope.no {
                first.hubs = Arc::default();
            } else if first.registration.as_ref() != Some(&row.registration) {
                first.registration = None;
            }
            return;
        }
        if self.devices.len() >= ENROLLMENTS_MAX {
            self.has_overflowed = true;
            return;
        }
        let named = &row.policy.hubs;
        let linked = scope.linked_hubs.iter().filter_map(|no| topology.hub(*no));
        let allowed =
            linked.filter(|hub| named.is_empty() || named.iter().any(|name| name.same_hub(&hub.name)));
        let hubs: Arc<[HubNo]> =
            if row.is_disabled { Arc::default() } else { allowed.map(|hub| hub.no).collect() };
        let hubs = self.hub_lists.get(&hubs).cloned().unwrap_or(hubs);
        self.hub_lists.insert(hubs.clone());
        let registration = Some(row.registration.clone());
        let enrollment = UnknownEnrollment { scope: scope.no, registration, hubs, listed_at: None };
        self.devices.insert(row.device.clone(), enrollment);
    }

    /// Notes that `hub` lists an unknown device. Returns false if the caller must verify the row now.
    pub(super) fn defer(&mut self, hub: HubNo, row: &IdentityRow) -> bool {
        let Some(enrollment) = self.devices.get_mut(&row.device) else { return false };
        if row.identity == ObservedIdentity::Enabled && enrollment.listed_at.is_none_or(|first| first == hub)
        {
            enrollment.listed_at = Some(hub);
            return true;
        }
        enrollment.hubs = Arc::default();
        false
    }

    pub(super) fn registration(&self, scope: ScopeNo, device: &DeviceId) -> Option<RegistrationId> {
        self.devices.get(device).filter(|enrollment| enrollment.scope == scope)?.registration.clone()
    }

    /// Returns the suspect that asks DPS whether a mapped device uses its enrollment.
    pub(super) fn scope_suspect(&self, device: &DeviceId) -> Option<Suspect> {
        let enrollment = self.devices.get(device)?;
        Some(Suspect::OtherScope(device.clone(), enrollment.registration.clone()?, enrollment.scope, None))
    }

    pub(super) fn remove(&mut self, device: &DeviceId) {
        self.devices.remove(device);
    }

    fn first_batch(&self) -> Vec<(DeviceId, UnknownEnrollment)> {
        let first = self.devices.iter().take(BATCH_DEVICES);
        first.map(|(device, enrollment)| (device.clone(), enrollment.clone())).collect()
    }
}

impl SweepRun {
    /// Adds or verifies each unknown device that a hub has listed. Call this after the last listing.
    pub(super) async fn add_unknown(&self) -> Result<(), SweepError> {
        self.update_report(|report| report.phase = SweepPhase::Listing);
        loop {
            let batch = self.unknown.lock().first_batch();
            if batch.is_empty() {
                return Ok(());
            }
            let snapshot = self.term.directory.newest();
            let mut additions = Vec::new();
            let mut suspects = Vec::new();
            for (device, enrollment) in &batch {
                let Some(hub) = enrollment.listed_at else { continue };
                let row = IdentityRow { device: device.clone(), identity: ObservedIdentity::Enabled };
                match self.infer_mapping(&snapshot, device, enrollment) {
                    Some(assign) => additions.push((assign, Suspect::Identity(hub, row))),
                    None => suspects.push(Suspect::Identity(hub, row)),
                }
            }
            drop(snapshot);
            suspects.extend(self.add(additions).await?);
            // The verifications need the registration IDs, so the batch is removed after them.
            self.verify_suspects(suspects).await?;
            for _ in &batch {
                self.unknown.lock().devices.pop_first();
            }
            tokio::task::yield_now().await;
            self.ensure_running()?;
        }
    }

    /// Keeps the enrollment of an imported device until the hubs are listed. Returns false if DPS must decide now.
    pub(super) fn defer_scope(
        &self,
        topology: &Topology,
        scope: &Scope,
        row: &EnrollmentRow,
        mapping: Option<&Mapping>,
    ) -> bool {
        let Some(hub) = mapping.filter(|mapping| may_infer_scope(mapping)).and_then(|mapping| mapping.hub)
        else {
            return false;
        };
        if row.is_disabled || !self.infers_scopes_at(topology, hub) {
            return false;
        }
        let mut unscoped = self.unscoped.lock();
        if unscoped.contains(&row.device) {
            return false;
        }
        unscoped.insert(topology, scope, row);
        // A full list ignores the row.
        unscoped.contains(&row.device)
    }

    /// An unused enrollment misleads the listings, so an operator must ask for them by naming the scope. That cannot
    /// work at a hub that several scopes link, because only a sweep of all scopes lists each of them.
    fn infers_scopes_at(&self, topology: &Topology, hub: HubNo) -> bool {
        let Occasion::Requested(options) = &self.occasion else { return false };
        options.infers_scopes && (options.scope.is_some() || linking_scopes(topology, hub).count() > 1)
    }

    /// Stores or verifies each deferred scope. Call this after the last listing.
    pub(super) async fn add_scopes(&self) -> Result<(), SweepError> {
        loop {
            let batch = self.unscoped.lock().first_batch();
            if batch.is_empty() {
                return Ok(());
            }
            let snapshot = self.term.directory.newest();
            let mut additions = Vec::new();
            let mut suspects = Vec::new();
            for (device, enrollment) in &batch {
                let suspect = self.unscoped.lock().scope_suspect(device);
                self.unscoped.lock().remove(device);
                let Some(suspect) = suspect else { continue };
                match self.infer_scope(&snapshot, device, enrollment) {
                    Some(assign) => additions.push((assign, suspect)),
                    None => suspects.push(suspect),
                }
            }
            drop(snapshot);
            suspects.extend(self.add(additions).await?);
            self.verify_suspects(suspects).await?;
            tokio::task::yield_now().await;
            self.ensure_running()?;
        }
    }

    /// Returns the assignment that sets a first scope, if the listings leave only the mapped hub.
    fn infer_scope(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        enrollment: &UnknownEnrollment,
    ) -> Option<Assign> {
        let mapping = snapshot.device(device).ok()??;
        if !may_infer_scope(&mapping) || mapping.hub != enrollment.listed_at {
            return None;
        }
        self.infer_mapping(snapshot, device, enrollment)
    }

    /// Returns the assignment that adds a device, if the listings leave no other hub or scope for it.
    fn infer_mapping(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        enrollment: &UnknownEnrollment,
    ) -> Option<Assign> {
        let topology = snapshot.topology();
        let scope = topology.scope(enrollment.scope)?;
        let hub = topology.hub(enrollment.listed_at?)?;
        if !enrollment.hubs.contains(&hub.no) {
            return None;
        }
        let has_all_hubs = scope.linked_hubs.iter().all(|no| self.is_complete(SweepTarget::Hub(*no)));
        if !has_all_hubs || !self.has_listed_scopes_of(topology, hub.no) {
            return None;
        }
        let state =
            ObservedRegistration::Assigned { hub: hub.name.clone(), device: device.clone(), updated: None };
        let assign = self.judge_new_row(snapshot, scope, enrollment.registration.as_ref()?, &state)?;
        Some(self.as_import(assign))
    }

    fn has_listed_scopes_of(&self, topology: &Topology, hub: HubNo) -> bool {
        linking_scopes(topology, hub).all(|scope| self.is_complete(SweepTarget::Scope(scope.no)))
    }

    /// Returns true if a device of `hub` may be enrolled under an ID for which the leader had no room.
    pub(super) fn may_lack_ids(&self, topology: &Topology, hub: HubNo) -> bool {
        let has_overflowed = self.unknown.lock().has_overflowed;
        let cached = self.ids.count_unstored();
        cached >= UNKNOWN_IDS_MAX && (has_overflowed || !self.has_listed_scopes_of(topology, hub))
    }
}

fn linking_scopes(topology: &Topology, hub: HubNo) -> impl Iterator<Item = &Scope> {
    topology.scopes().filter(move |scope| scope.has_dps() && scope.linked_hubs.contains(&hub))
}

/// A scope changes how a migration moves a device, so only DPS may give one to a member.
fn may_infer_scope(mapping: &Mapping) -> bool {
    mapping.scope.is_none()
        && mapping.evidence.source == EvidenceSource::Import
        && mapping.status == Status::Assigned
        && mapping.member.is_none()
}
