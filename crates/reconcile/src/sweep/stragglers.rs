//! Lists the drift of stragglers from the listings alone, unless those show an arrival.
//!
//! A straggler differs from Azure until it returns, which some never do. A read for each would slow every sweep for
//! years. The leader's turns still read them.

use std::collections::BTreeMap;

use berth_core::reconcile::{Drift, DriftClass, DriftSide, ObservedIdentity};
use berth_core::{DeviceId, Epoch, HubNo, Mapping, RepairRule, Status};
use berth_store::machine::Snapshot;

use super::compare::Suspect;
use super::names::ListedNames;
use super::run::SweepRun;
use crate::node::directory::{directory_side, is_awaited_at, served_scope};
use crate::outcome::{Finding, Verification};
use crate::term::drift::list::{DRIFTS_MAX, DriftAspect, DriftKey};
use crate::term::sweep_results::SweepTarget;

/// A sweep reads this many stragglers all the same, because a hub's listing can lag behind an arrival.
const READS_MAX: usize = 10;

#[derive(Default)]
pub(super) struct Stragglers {
    reads: usize,
    deferred: BTreeMap<DriftKey, Deferred>,
}

struct Deferred {
    epoch: Epoch,
    /// The hub at which the device is awaited.
    destination: HubNo,
    drift: Drift,
    suspects: Vec<Suspect>,
}

impl Stragglers {
    /// Returns the suspects of the devices that no listing has settled.
    pub(super) fn into_suspects(self) -> Vec<Suspect> {
        self.deferred.into_values().flat_map(|deferred| deferred.suspects).collect()
    }
}

impl SweepRun {
    /// Returns true if the enrollment is that of a handover's straggler, and waits for the listing of the hub that it names.
    pub(super) fn defer_redirected(
        &self,
        snapshot: &Snapshot,
        suspect: &Suspect,
        mapping: &Mapping,
        drift: Drift,
    ) -> bool {
        let Some(hub) = drift.theirs.hub.as_ref().and_then(|name| snapshot.topology().resolve_hub(name))
        else {
            return false;
        };
        is_awaited_at(snapshot, suspect.device(), mapping, hub.no)
            && self.defer(snapshot, (suspect, mapping), (DriftAspect::EnrolledHub, drift), hub.no)
    }

    /// Returns true if a row shows a cut-over's straggler at the hub that it has not left, and waits for its mapped hub's listing.
    pub(super) fn defer_switched(&self, snapshot: &Snapshot, suspect: &Suspect) -> bool {
        let (Suspect::Mismatch(_, Some(listed)) | Suspect::Identity(listed, _)) = suspect else {
            return false;
        };
        if matches!(suspect, Suspect::Identity(_, row) if row.identity != ObservedIdentity::Enabled) {
            return false;
        }
        let mapping = snapshot.device(suspect.device()).ok().flatten().filter(Mapping::is_unconfirmed);
        let Some((mapping, mapped)) = mapping.and_then(|mapping| mapping.hub.map(|hub| (mapping, hub)))
        else {
            return false;
        };
        // The listing of a lost hub that has returned must still locate the devices of its evacuation.
        let mut planned = snapshot
            .migrations()
            .iter()
            .filter(|migration| migration.unreachable_stragglers() > 0 && !migration.spec.is_evacuation());
        let is_straggler = planned.any(|migration| {
            let outcome = snapshot.member_outcome(migration.head.no, suspect.device()).ok().flatten();
            outcome.is_some_and(|outcome| migration.is_unreachable_outcome(outcome))
                && migration.hub_pairs().any(|pair| pair == (*listed, mapped) || pair == (mapped, *listed))
        });
        let hub = snapshot.topology().hub(*listed).map(|hub| hub.name.clone());
        let theirs = DriftSide { hub, status: Some(Status::Assigned) };
        let drift = Drift { class: DriftClass::Pending, ours: directory_side(snapshot, &mapping), theirs };
        is_straggler && self.defer(snapshot, (suspect, &mapping), (DriftAspect::Main, drift), mapped)
    }

    fn defer(
        &self,
        snapshot: &Snapshot,
        (suspect, mapping): (&Suspect, &Mapping),
        (aspect, drift): (DriftAspect, Drift),
        destination: HubNo,
    ) -> bool {
        // Only a read can lead to the write that enforces a mapping.
        if !served_scope(snapshot, mapping).is_ok_and(|scope| scope.repair != RepairRule::Enforce) {
            return false;
        }
        let mut stragglers = self.stragglers.lock();
        if stragglers.reads < READS_MAX || stragglers.deferred.len() >= DRIFTS_MAX {
            stragglers.reads += 1;
            return false;
        }
        let new = Deferred { epoch: mapping.epoch, destination, drift, suspects: Vec::new() };
        stragglers
            .deferred
            .entry((suspect.device().clone(), aspect))
            .or_insert(new)
            .suspects
            .push(suspect.clone());
        true
    }

    /// Lists the drift of the deferred devices that the listing of their destination lacks.
    pub(super) fn settle_stragglers(&self, listed: &ListedNames) {
        self.stragglers.lock().deferred.retain(|(device, aspect), deferred| {
            !(listed.lacks(SweepTarget::Hub(deferred.destination), device.as_str())
                && self.list_drift(device, *aspect, deferred))
        });
    }

    /// Returns false if the device has changed, or a read has found other drift.
    fn list_drift(&self, device: &DeviceId, aspect: DriftAspect, deferred: &Deferred) -> bool {
        let Ok(Some(mapping)) = self.term.mapping(device) else { return false };
        let Deferred { epoch, drift, suspects, .. } = deferred;
        if mapping.epoch != *epoch {
            return false;
        }
        if self.term.drifts.recorded(device, aspect).is_none() {
            self.term.drifts.record(device, aspect, drift, mapping.scope);
        } else if !self.term.drifts.renew(device, aspect, drift.class) {
            return false;
        }
        // The scan for unlisted devices would read a cut-over's straggler, because its mapped hub lacks it.
        if let (DriftAspect::Main, Some(suspect)) = (aspect, suspects.first()) {
            self.is_first_visit(suspect);
        }
        self.count(device, None, &Verification::new(Finding::Drift(drift.clone()), 0));
        true
    }
}
