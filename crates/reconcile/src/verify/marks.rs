//! Sets and ends the [`Mark`] of a device that a check has seen at another hub than its mapped one.

use berth_core::doubt::{Mark, Sighting, admits_no_device};
use berth_core::reconcile::{DriftClass, Evidence, HubFact, ObservedRegistration, Verdict};
use berth_core::{Command, DeviceId, Epoch, HubName, HubNo, Mapping, SetMark, Timestamp};

use super::Verifier;
use super::hub_search::HUB_WAIT_MAX;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::budget::ReportRank;
use crate::outcome::QueryResult;

impl Verifier {
    /// Updates the mark after a reading of the device's own scope.
    pub(super) async fn mark_by_record(
        &self,
        query: &DeviceQuery,
        record: &ObservedRegistration,
        verdict: &Verdict,
        evidence: &Evidence,
    ) -> QueryResult<()> {
        let DeviceQuery { device, mapping, trigger, .. } = query;
        let confirmed = self.confirmed_at(device, mapping, record);
        // Apps wait for reports and lookups, whose mapped hub lacks the device anyway. A poll must cost no twin read.
        let reads_hubs = trigger.may_retire();
        let named = match verdict {
            // A duplicate's record belongs to another device.
            Verdict::Drift(drift) if reads_hubs && drift.class != DriftClass::Duplicate => {
                drift.theirs.hub.as_ref()
            }
            _ => None,
        };
        let sighting = named.map(|hub| self.sighting(device, hub, record));
        if sighting.is_some()
            || mapping.standing_mark().is_some_and(|mark| reads_hubs || confirmed > Some(mark.since))
        {
            Box::pin(self.update_mark((device, mapping.epoch), sighting.as_slice(), confirmed, evidence))
                .await?;
        }
        Ok(())
    }

    /// Describes the hub that a drift names, and that `record` may name too.
    pub(super) fn sighting(
        &self,
        device: &DeviceId,
        hub: &HubName,
        record: &ObservedRegistration,
    ) -> Sighting {
        let snapshot = self.term.directory.newest();
        let hub = snapshot.topology().resolve_hub(hub).map(|hub| hub.no);
        let is_named = matches!(record, ObservedRegistration::Assigned { device: named, .. } if named == device)
            && record.assigned_hub(snapshot.topology(), device) == hub;
        Sighting { hub, registered: if is_named { record.updated() } else { None }, has_changed_scope: false }
    }

    /// Returns the time of a record that names the mapped hub.
    pub(super) fn confirmed_at(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        record: &ObservedRegistration,
    ) -> Option<Timestamp> {
        let hub = record.assigned_hub(self.term.directory.newest().topology(), device)?;
        if mapping.hub == Some(hub) { record.updated() } else { None }
    }

    /// Weighs `sightings` and the present mark against the mapped hub, and stores the result.
    ///
    /// `confirmed` is the time of a record that names the mapped hub. A hub that has answered in `evidence` is not read.
    pub(super) async fn update_mark(
        &self,
        (device, epoch): (&DeviceId, Epoch),
        sightings: &[Sighting],
        confirmed: Option<Timestamp>,
        evidence: &Evidence,
    ) -> QueryResult<()> {
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let Some(mapping) = self.term.mapping(device)?.filter(|mapping| mapping.epoch == epoch) else {
            return Ok(());
        };
        let now = Timestamp(self.term.clock.now_ms());
        let is_offline = |hub: Option<HubNo>| {
            hub.and_then(|no| topology.hub(no)).is_some_and(|hub| topology.is_offline(hub))
        };
        let fact_at = async |hub: Option<HubNo>| match hub
            .and_then(|no| evidence.hub(no))
            .filter(|fact| fact.is_answer())
        {
            Some(fact) => fact,
            None => self.read_for_doubt(hub, device).await,
        };
        let is_unreachable = snapshot.counted_unreachable_by(device.as_str(), &mapping).is_some();
        let may_take_writes = mapping.hub.is_some_and(|hub| evidence.hub(hub) != Some(HubFact::Lacks));
        let mut seen: Option<Mark> = None;
        for &sighting in sightings {
            let needs_mark = if is_unreachable {
                // A switch explains that the device is elsewhere, and its migration decides when that doubt ends. But it
                // reads only the device's own scope, so a rollback would return the writes to a leftover at the source.
                sighting.has_changed_scope
            } else {
                may_take_writes && sighting.hub != mapping.hub
            };
            if needs_mark && !is_offline(sighting.hub) {
                let mark = Mark::for_sighting(&mapping, sighting, fact_at(sighting.hub).await, now);
                seen = seen.into_iter().chain(mark).max_by_key(|mark| mark.since);
            }
        }
        let dismissed = mapping.mark.filter(|mark| mark.is_dismissed);
        let mut kept = mapping.mark.filter(|mark| !mark.is_dismissed && confirmed <= Some(mark.since));
        let known = kept.or(dismissed).map(|mark| mark.since);
        seen = seen.filter(|mark| confirmed <= Some(mark.since) && known < Some(mark.since));
        if seen.or(kept).is_some() {
            let mapped = fact_at(mapping.hub).await;
            let stands = |mark: &Mark| !mark.is_ended_by_mapped_hub(&mapping, mapped, now);
            // Without a credential, Berth cannot distinguish a leftover from another tenant's device. No twin could end the mark.
            seen = seen.filter(|mark| mapped != HubFact::Exempt && stands(mark));
            kept = kept.filter(stands);
        }
        if let (None, Some(mark)) = (seen, kept)
            && admits_no_device(fact_at(mark.hub).await)
        {
            kept = None;
        }
        let mark = seen.or(kept).or(dismissed);
        if mark != mapping.mark {
            let reason = if mark.is_some() {
                "seen at another hub"
            } else {
                "Azure no longer shows it at another hub"
            };
            // A rejection means that the mapping has changed, which the next check sees.
            let _ = self
                .term
                .propose(reason, Command::SetMark(SetMark { device: device.clone(), epoch, mark }))
                .await?;
        }
        Ok(())
    }

    /// Reads a twin briefly. A hub that is closed to Berth is exempt.
    pub(super) async fn read_for_doubt(&self, hub: Option<HubNo>, device: &DeviceId) -> HubFact {
        let snapshot = self.term.directory.newest();
        let hub = hub.and_then(|no| snapshot.topology().hub(no));
        let Some(hub) = hub.filter(|hub| self.term.azure.has_credential(hub)) else { return HubFact::Exempt };
        match self.read_twin_within(hub, device, Priority::Report(ReportRank::Last), HUB_WAIT_MAX).await {
            Ok(fact) => fact,
            Err(error) if error.cause.is_closed_hub() => HubFact::Exempt,
            Err(_) => HubFact::Failed,
        }
    }
}
