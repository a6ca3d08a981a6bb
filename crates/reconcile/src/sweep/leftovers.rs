//! Omits the suspects that show nothing new: members in transit, and leftovers that this term has verified.

use std::hash::{Hash, Hasher};

use berth_core::reconcile::DriftClass;
use berth_core::{Mapping, Status};
use berth_store::machine::Snapshot;
use xxhash_rust::xxh3::Xxh3;

use super::compare::Suspect;
use super::run::{Occasion, SweepRun};
use crate::node::directory::{has_dps, is_in_transit};
use crate::outcome::Finding;
use crate::term::drift::list::DriftAspect;

impl SweepRun {
    /// Returns true if a verification would only repeat what is known. The report still counts the suspect's drift.
    pub(super) async fn is_known(
        &self,
        snapshot: &Snapshot,
        suspect: &Suspect,
        mapping: Option<&Mapping>,
    ) -> bool {
        if mapping.is_some_and(|mapping| is_in_transit(snapshot, mapping) && fits_transit(suspect, mapping)) {
            // The member may now use an identity that was listed as a duplicate.
            if let Suspect::Identity(hub, row) = suspect {
                self.term.drifts.clear(&row.device, DriftAspect::StrayIdentity(*hub));
            }
            return true;
        }
        match (suspect, &self.occasion) {
            // An enrollment in another scope may be an unused copy. A hub's listing shows if it has caused an identity.
            (Suspect::OtherScope(.., None), Occasion::Count) => return true,
            (Suspect::OtherScope(.., None), Occasion::Requested(options)) if options.scope.is_some() => {
                return false;
            }
            // A row does not show that a retired device has begun to use a leftover.
            (Suspect::Identity(no, row), _) if mapping.is_some_and(Mapping::is_retired) => {
                if let Some(hub) = snapshot.topology().hub(*no)
                    && self.term.azure.is_connected(hub, &row.device).await
                {
                    return false;
                }
            }
            _ => {}
        }
        let Some((hash, aspect)) = self.fingerprint(suspect, mapping) else { return false };
        let Some(drift) = self.term.sweep_results.lock().leftover(hash) else { return false };
        let Some(class) = drift else { return true };
        if !self.connections_fit(snapshot, suspect, mapping, class).await {
            return false;
        }
        // A failed registration may have changed the entry since.
        let is_listed = self.term.drifts.renew(suspect.device(), aspect, class);
        if is_listed {
            self.update_report(|report| *report.found.entry(class).or_default() += 1);
        }
        is_listed
    }

    /// Returns false if the connections of a device no longer give `class`. No row shows them.
    async fn connections_fit(
        &self,
        snapshot: &Snapshot,
        suspect: &Suspect,
        mapping: Option<&Mapping>,
        class: DriftClass,
    ) -> bool {
        let (Suspect::Identity(other, row), Some(mapping)) = (suspect, mapping) else { return true };
        let has_dps = has_dps(snapshot, &row.device, mapping);
        // A device that was carried by hand in its sleep keeps its old record, and later uses the listed duplicate.
        if (has_dps && class != DriftClass::Duplicate) || row.identity.status() == Some(Status::Disabled) {
            return true;
        }
        let topology = snapshot.topology();
        let Some((own, other)) = mapping.hub.and_then(|no| topology.hub(no)).zip(topology.hub(*other)) else {
            return false;
        };
        let azure = &self.term.azure;
        !azure.is_connected(other, &row.device).await
            && (has_dps || azure.is_connected(own, &row.device).await == (class == DriftClass::Duplicate))
    }

    /// Remembers a finding that lasts until the suspect's row or mapping changes.
    pub(super) fn remember(&self, suspect: &Suspect, mapping: Option<&Mapping>, finding: &Finding) {
        let snapshot = self.term.directory.newest();
        // `is_known` reads the connections of such a device, so it notices the end of a pending state.
        let is_watched =
            |mapping: &Mapping| mapping.is_retired() || !has_dps(&snapshot, suspect.device(), mapping);
        let class = match finding {
            Finding::Drift(drift)
                if drift.class != DriftClass::Pending || mapping.is_some_and(is_watched) =>
            {
                Some(drift.class)
            }
            // A switched device has yet to register, and no row of an enrollment shows in which scope it does.
            Finding::Confirmed
                if matches!(suspect, Suspect::OtherScope(.., None))
                    && mapping.is_some_and(Mapping::is_switched) =>
            {
                return;
            }
            // A hub's row can lag, so the identity may exist again by the next sweep.
            Finding::Confirmed if !matches!(suspect, Suspect::Identity(..)) => None,
            _ => return,
        };
        if let Some((hash, _)) = self.fingerprint(suspect, mapping) {
            self.term.sweep_results.lock().add_leftover(hash, class);
        }
    }

    /// Hashes a suspect's row and mapping. Returns `None` if the row would not show a change.
    fn fingerprint(&self, suspect: &Suspect, mapping: Option<&Mapping>) -> Option<(u64, DriftAspect)> {
        let mut hasher = Xxh3::new();
        let aspect = match suspect {
            Suspect::Identity(hub, row) if !self.unknown.lock().contains(&row.device) => {
                row.identity.status()?.hash(&mut hasher);
                DriftAspect::StrayIdentity(*hub)
            }
            Suspect::OtherScope(_, _, scope, updated) => {
                (scope, updated).hash(&mut hasher);
                DriftAspect::OtherScope
            }
            Suspect::Unlisted(_) => DriftAspect::Main,
            _ => return None,
        };
        (aspect, suspect.device(), mapping.map(|mapping| mapping.revision)).hash(&mut hasher);
        Some((hasher.finish(), aspect))
    }
}

/// Returns true if a member that is in transit explains the suspect. A revocation or a third hub is news.
fn fits_transit(suspect: &Suspect, mapping: &Mapping) -> bool {
    match (suspect, mapping.member) {
        (Suspect::Identity(hub, row), Some(member)) => {
            let has_same_status =
                (row.identity.status() == Some(Status::Disabled)) == (mapping.status == Status::Disabled);
            has_same_status && [member.source, member.target].contains(hub)
        }
        _ => matches!(suspect, Suspect::Mismatch(..) | Suspect::Unlisted(_)),
    }
}
