//! Finds the devices that the directory did not know when a move emptied their hub, such as those in boxes.
//!
//! The sweep lists only DPS, because the hub may be lost. It maps these devices to that hub, so a second move takes them.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_core::member_check::EnrollmentPolicy;
use berth_core::migration::{Member, Migration, Phase, Population};
use berth_core::reconcile::{Drift, DriftClass, DriftSide};
use berth_core::{
    Assign, Backoff, DeviceId, EvidenceSource, Hub, HubName, Mapping, Origin, Precondition, RegistrationId,
    Scope, ScopeNo, Status, Topology,
};
use berth_store::machine::Snapshot;

use super::add::Addition;
use super::compare::Suspect;
use super::report::SweepState;
use super::run::{Occasion, SweepError, SweepRun, damaged, run_early_sweep};
use crate::azure::gate::Priority;
use crate::azure::listing::EnrollmentRow;
use crate::leader::Leader;
use crate::node::directory::directory_side;
use crate::term::Term;
use crate::term::drift::list::DriftAspect;
use crate::term::sweep_results::SweepTarget;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Each leader searches again until this long after a move has ended.
const SEARCHED_FOR_MS: u64 = 86_400_000;
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_hours(6));

/// Returns the closed hubs that a migration has begun to empty. A list of devices may empty any of its sources.
pub fn closed_sources<'t>(topology: &'t Topology, migration: &Migration) -> Vec<&'t Hub> {
    let has_started = matches!(
        migration.head.phase,
        Phase::Moving | Phase::Settling | Phase::Completing | Phase::Completed
    );
    if !has_started && !migration.was_empty() {
        return Vec::new();
    }
    let is_source = |hub: &Hub| match migration.spec.population {
        Population::Selected(_) => migration.spec.selects_all_of(topology, hub),
        Population::Listed => migration.hub_pairs().any(|(source, _)| source == hub.no),
    };
    topology.hubs().filter(|hub| !topology.accepts_new_devices(hub) && is_source(hub)).collect()
}

/// Returns the hubs of a migration for whose unknown devices this leader has yet to search DPS.
pub fn hubs_to_search<'s>(term: &Term, snapshot: &'s Snapshot, migration: &Migration) -> Vec<&'s Hub> {
    if !migration.is_recent(term.clock.now_ms(), SEARCHED_FOR_MS)
        || term.sweep_results.lock().searched_moves.contains(&migration.head.no)
    {
        return Vec::new();
    }
    let mut hubs = closed_sources(snapshot.topology(), migration);
    hubs.retain(|hub| !scopes_of(snapshot.topology(), &[hub]).is_empty());
    if migration.spec.population == Population::Listed {
        hubs.retain(|hub| {
            snapshot.hub_seats(hub.no).devices <= snapshot.migrations().members_at_source(hub.no)
        });
    }
    hubs
}

fn scopes_of(topology: &Topology, hubs: &[&Hub]) -> BTreeSet<SweepTarget> {
    let is_linked =
        |scope: &&Scope| scope.has_dps() && hubs.iter().any(|hub| scope.linked_hubs.contains(&hub.no));
    topology.scopes().filter(is_linked).map(|scope| SweepTarget::Scope(scope.no)).collect()
}

/// Sweeps the scopes of each move that empties a hub. Never returns.
pub(crate) async fn watch_emptied_hubs(leader: &Leader) {
    // An evacuation does not wait for the search of another move.
    tokio::join!(Box::pin(search_after_moves(leader, true)), Box::pin(search_after_moves(leader, false)));
}

async fn search_after_moves(leader: &Leader, is_evacuation: bool) {
    let term = &leader.term;
    let mut failed = BTreeSet::new();
    let mut delays = RETRY_DELAYS;
    let mut retry_at = Duration::ZERO;
    loop {
        term.clock.idle(POLL_INTERVAL).await;
        let snapshot = term.directory.newest();
        let topology = snapshot.topology();
        let mut numbers = BTreeSet::new();
        let mut hubs = Vec::new();
        for migration in
            snapshot.migrations().iter().filter(|migration| migration.spec.is_evacuation() == is_evacuation)
        {
            for hub in hubs_to_search(term, &snapshot, migration) {
                numbers.insert(migration.head.no);
                hubs.push(hub);
            }
        }
        if hubs.is_empty() || (numbers == failed && term.clock.monotonic() < retry_at) {
            continue;
        }
        let scopes = scopes_of(topology, &hubs);
        let occasion =
            Occasion::Emptying { hubs: hubs.iter().map(|hub| hub.name.clone()).collect(), is_evacuation };
        drop(snapshot);
        if run_early_sweep(leader, &scopes, occasion).await.state == SweepState::Completed {
            term.sweep_results.lock().searched_moves.extend(numbers);
            delays.reset();
        } else {
            failed = numbers;
            retry_at = term.clock.monotonic() + delays.next_delay();
        }
    }
}

impl SweepRun {
    /// Returns the topology's name for the hub if this sweep serves the move that empties it.
    pub(super) fn emptied_hub(&self, name: Option<&HubName>) -> Option<&HubName> {
        let Occasion::Emptying { hubs, .. } = &self.occasion else { return None };
        hubs.iter().find(|hub| name.is_some_and(|name| name.same_hub(hub)))
    }

    /// Returns the emptied hub if the enrollment allows no other.
    fn enrolled_hub(&self, policy: &EnrollmentPolicy) -> Option<&HubName> {
        if policy.hubs.iter().any(|hub| self.emptied_hub(Some(hub)).is_none()) {
            return None;
        }
        self.emptied_hub(policy.hubs.first())
    }

    /// Returns true if a device may depend on an emptied hub that no migration takes it from. `may_be_there` describes its record.
    pub(super) fn may_be_stranded(
        &self,
        policy: &EnrollmentPolicy,
        mapping: Option<&Mapping>,
        may_be_there: bool,
    ) -> bool {
        let Occasion::Emptying { is_evacuation, .. } = self.occasion else { return false };
        // The listing of a working hub shows its other devices, so they cost no DPS read.
        if !is_evacuation {
            return mapping.is_none() && self.enrolled_hub(policy).is_some();
        }
        let is_evacuated = |no| {
            self.emptied_hub(self.term.directory.newest().topology().hub(no).map(|hub| &hub.name)).is_some()
        };
        let is_covered =
            |member: Member| member.is_settled || is_evacuated(member.source) || is_evacuated(member.target);
        let is_free = |mapping: &Mapping| !mapping.member.is_some_and(is_covered);
        mapping.is_none_or(is_free) && (may_be_there || self.enrolled_hub(policy).is_some())
    }

    /// Adds an unknown device if its registration or its enrollment names only an emptied hub. Lists a mapped one.
    pub(super) async fn verify_stranded(
        &self,
        snapshot: &Snapshot,
        scope: ScopeNo,
        row: &EnrollmentRow,
    ) -> Result<(), SweepError> {
        let Some(scope) = snapshot.topology().scope(scope) else { return Ok(()) };
        let read = || self.term.azure.registration_record(scope, &row.registration, Priority::Immediate);
        let record = self
            .retry(&[self.dps_cost(scope)], read)
            .await?
            .map_err(|error| SweepError::Skipped(error.problem))?;
        let recorded = record.and_then(|record| record.recorded_hub());
        let registered = self.emptied_hub(recorded.as_ref());
        let enrolled = self.enrolled_hub(&row.policy);
        let is_mapped = self.term.directory.newest().device(&row.device).map_err(damaged)?.is_some();
        let (hub, status) = match (registered, enrolled) {
            _ if is_mapped => return self.list_stranded(scope, &row.device, registered, enrolled),
            (Some(hub), _) => (hub, Status::Assigned),
            (None, Some(hub)) if recorded.is_none() => (hub, Status::Unassigned),
            // The device works at another hub.
            (None, Some(_)) => {
                self.search(&row.device, scope, Some(row.registration.clone())).await?;
                return self.list_stranded(scope, &row.device, None, enrolled);
            }
            (None, None) => return Ok(()),
        };
        if !self
            .add(vec![self.strand(scope, (&row.device, &row.registration), hub, status)])
            .await?
            .is_empty()
        {
            return Err(SweepError::Skipped(format!("device `{}` could not be added", row.device)));
        }
        Ok(())
    }

    /// Lists a device that is mapped to another hub, if DPS has it on an emptied hub or sends it there.
    fn list_stranded(
        &self,
        scope: &Scope,
        device: &DeviceId,
        registered: Option<&HubName>,
        enrolled: Option<&HubName>,
    ) -> Result<(), SweepError> {
        let snapshot = self.term.directory.newest();
        let Some(mapping) = snapshot.device(device).map_err(damaged)? else { return Ok(()) };
        let ours = directory_side(&snapshot, &mapping);
        let Some(hub) = registered.or(enrolled).and_then(|name| snapshot.topology().hub_named(name)) else {
            return Ok(());
        };
        if mapping.scope != Some(scope.no) || mapping.hub == Some(hub.no) {
            return Ok(());
        }
        let (aspect, class) = match registered {
            Some(_) => (DriftAspect::StrayIdentity(hub.no), DriftClass::Pending),
            None => (DriftAspect::EnrolledHub, DriftClass::Enrollment),
        };
        let drift = Drift { class, ours, theirs: DriftSide { hub: Some(hub.name.clone()), status: None } };
        self.term.drifts.record(device, aspect, &drift, Some(scope.no));
        Ok(())
    }

    /// Returns the mapping of an unknown device at an emptied hub.
    pub(super) fn strand(
        &self,
        scope: &Scope,
        (device, id): (&DeviceId, &RegistrationId),
        hub: &HubName,
        status: Status,
    ) -> Addition {
        let assign = Assign {
            device: device.clone(),
            hub: Some(hub.clone()),
            status: Some(status),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(scope.name.clone()),
            registration: Some(id.clone()),
            precondition: Precondition::Absent,
            origin: Origin::Adopted,
            evidence: EvidenceSource::Dps,
        };
        // With the evidence of DPS, a boxed device counts as retired, so no move waits for it.
        let assign = if status == Status::Unassigned { assign } else { self.as_import(assign) };
        (assign, Suspect::Unmapped(device.clone(), id.clone(), scope.no))
    }
}
