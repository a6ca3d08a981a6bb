//! Decides between an import and an older record that names another hub.
//!
//! Usually the list is stale, and the record is right. But a device that was carried to its hub by hand keeps the record
//! of its former hub. Following that record would send its twin writes to a leftover identity, or retire it.

use super::KnownDevice;
use crate::migration::MoveKind;
use crate::reconcile::HubFact;
use crate::reconcile::registry::Unread;
use crate::{EvidenceSource, HubNo, Origin, RepairRule, Timestamp};

impl KnownDevice<'_> {
    /// Returns the mapped hub if the hubs show that the record, which names `hub`, is outdated.
    pub(super) fn outranking_import(
        &self,
        hub: HubNo,
        updated: Option<Timestamp>,
    ) -> Result<Option<HubNo>, Unread> {
        let Some(mapped) = self.mapping.hub else { return Ok(None) };
        if mapped == hub || !self.is_older_than_import(hub, updated) {
            return Ok(None);
        }
        // A hub may hide the twin of a disabled device, so its registry confirms the absence.
        if self.input.twin(hub)? == HubFact::Lacks && self.input.identity(hub)?.status().is_none() {
            return Ok(Some(mapped));
        }
        Ok(self.input.twin(mapped)?.is_used_since(updated).then_some(mapped))
    }

    fn is_older_than_import(&self, hub: HubNo, updated: Option<Timestamp>) -> bool {
        let mapping = self.mapping;
        // A device that was retired and has returned has the evidence of DPS, although DPS has not confirmed its hub.
        let is_imported = mapping.evidence.source == EvidenceSource::Import
            || (mapping.evidence.source == EvidenceSource::Dps && mapping.origin == Origin::Imported);
        // A mapping that gives apps no hub has nothing to lose, and a scope that enforces follows no record.
        if !is_imported
            || mapping.status.awaits_registration()
            || self.input.scope.repair == RepairRule::Enforce
        {
            return false;
        }
        // A move can begin seconds after the import. With the margin for clock skew, its arrivals would wait for a source
        // that is down.
        if self.arrival_event(hub).is_some() || self.input.move_kind == Some(MoveKind::Late) {
            return !self.input.registration.follows(mapping);
        }
        !self.is_newer(updated)
    }
}
