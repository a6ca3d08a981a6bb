//! Collects the readings of a check that has missed its device, and lets [`conclude`] decide whether it is gone.

use std::time::Duration;

use berth_core::member_check::MoveState;
use berth_core::reconcile::{
    ASSIGNING_TTL_MS, Conclusion, DpsReading, Drift, DriftClass, HubReading, Movement, NoHubReason,
    ObservedIdentity, Readings, conclude,
};
use berth_core::{DeviceId, Epoch, EvidenceSource, Mapping, Status};
use berth_proto::follow::MOVE_GRACE_PERIOD;

use super::Verifier;
use super::check::{Check, INCOMPLETE_TTL};
use super::hub_search::unread_hub;
use crate::ids::DeviceQuery;
use crate::node::budget::millis;
use crate::outcome::{Finding, QueryError, QueryResult, Verification};
use crate::term::absences::lag_left;
use crate::term::drift::list::DriftAspect;

impl Verifier {
    /// Adds the readings that the judge of a device with DPS has not needed, and then concludes.
    pub(super) async fn complete_absence(
        &self,
        query: &DeviceQuery,
        check: &mut Check,
        verification: Verification,
    ) -> QueryResult<Verification> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let topology = snapshot.topology();
        let movement = movement(query, &verification.finding, check);
        if check.evidence.mapped_hub(mapping) == HubReading::Failed
            && let Some(hub) = mapping.hub.and_then(|no| topology.hub(no))
        {
            check.describe_failure(unread_hub(hub, QueryError::temporary("its registry was not read")));
        }
        self.add_listed_hubs(query, check);
        // The other hubs are searched only if DPS has no record. If DPS has failed or the device is expected, the app
        // waits anyway. For a retirement, the judge has read the linked hubs and their connections. An unconnected copy
        // must not prevent it, because a standby has one for every device.
        if check.evidence.dps() != DpsReading::Absent
            || movement == Movement::Expected
            || query.trigger.may_retire()
        {
            check.evidence.waive_search();
            return Ok(self.conclude_absence(device, mapping, movement, check, verification));
        }
        // A script can delete the record and the identity to move a device. DPS then shows the new registration late, so
        // one reading would answer "not found" for a device that works.
        if mapping.status == Status::Assigned && mapping.evidence.source != EvidenceSource::Operator {
            check.evidence.require_second_reading();
        }
        let hubs = topology.hubs().filter(|hub| match check.evidence.identity(hub.no) {
            // The judge has read this hub. Only an identity or a failure at another hub needs a second look.
            Some(identity) => identity != ObservedIdentity::Missing && mapping.hub != Some(hub.no),
            // Apps can poll many unregistered devices, and each twin read costs a hub's daily quota.
            None => query.trigger.follows_hub_miss(),
        });
        self.search_for_proof(topology, device, Vec::from_iter(hubs), check).await?;
        Ok(self.conclude_absence(device, mapping, movement, check, verification))
    }

    /// Counts the device as seen at the hubs at which the drift list has it, without reading them.
    fn add_listed_hubs(&self, query: &DeviceQuery, check: &mut Check) {
        // DPS still names the old hub of a device that an operator has carried to another one. A sweep has found it
        // connected there, so it must neither be retired nor get a final "not found".
        if let Some(hub) = self.term.drifts.connected_at(&query.device) {
            check.evidence.add_named_hub(&hub);
        }
        // The device may have registered through a scope that is down. A report does not wait for that scope's hubs, but
        // a sweep or an event may have found the identity at one. The app would otherwise get "not found" for that
        // device.
        if let Some(entry) = self.term.drifts.recorded(&query.device, DriftAspect::Main)
            && let Some(hub) =
                entry.drift.theirs.hub.and_then(|name| query.snapshot.topology().resolve_hub(&name))
            && entry.drift.class == DriftClass::Missing
            && check.evidence.unread_scope_hubs().contains(&hub.no)
            && check.evidence.identity(hub.no) != Some(ObservedIdentity::Missing)
        {
            check.evidence.add_named_hub(&hub.name);
        }
    }

    /// Remembers that the mapped hub lacks the device. Returns the time to cache that.
    pub(super) fn note_miss(&self, device: &DeviceId, epoch: Epoch, check: &mut Check) -> Duration {
        let (first_miss_ms, ttl) =
            self.term.absences.add_miss(device, epoch, check.evidence.registered(), check.hub_read_ms);
        check.first_miss_ms = first_miss_ms;
        ttl
    }

    /// Handles a device that has neither a record nor an identity at its mapped hub.
    ///
    /// A script may have deleted both to move it. It can connect to its new hub before DPS shows that. The drift must then
    /// not be cached beyond DPS's lag, or apps would miss a working device for half a minute.
    pub(super) fn await_late_record(
        &self,
        query: &DeviceQuery,
        check: &mut Check,
        verification: &mut Verification,
    ) {
        if !verification.finding.drift().is_some_and(Drift::is_elsewhere) {
            return;
        }
        self.note_miss(&query.device, query.mapping.epoch, check);
        check.evidence.require_second_reading();
        let readings = check.readings(query.snapshot.topology(), &query.mapping);
        verification.retry_after = verification.retry_after.min(self.time_until_next_reading(&readings));
    }

    /// Returns the rest of DPS's lag, or no limit if this check has outlasted it.
    pub(super) fn time_until_next_reading(&self, readings: &Readings) -> Duration {
        if readings.outlasts_lag() {
            return Duration::MAX;
        }
        // A slow check can end after the lag. A delay of zero would tell its caller that no further check is possible.
        lag_left(readings.first_miss_ms, self.term.clock.now_ms()).max(Duration::from_millis(1))
    }

    /// Adds the conclusion to a verification that has missed the device, and chooses its cache time.
    pub(super) fn conclude_absence(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        movement: Movement,
        check: &mut Check,
        mut verification: Verification,
    ) -> Verification {
        let absences = &self.term.absences;
        let now_ms = self.term.clock.now_ms();
        let epoch = mapping.epoch;
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let readings = check.readings(topology, mapping);
        // An evacuation switches a mapping without its device, which may still be at the lost hub. The search skips
        // offline hubs, so the device would look deleted. If another hub has it, the answer names that hub instead.
        let is_stranded =
            !readings.is_seen_elsewhere && snapshot.migrations().stranded_by(topology, mapping).is_some();
        let movement = if is_stranded { Movement::Expected } else { movement };
        if readings.dps == DpsReading::Assigning {
            absences.forget(device);
            verification.finding = Finding::negative(NoHubReason::Enrolling);
            verification.retry_after = Duration::from_millis(ASSIGNING_TTL_MS);
        } else if readings.has_failed() {
            // A failed check is no miss. It must neither count as a first reading nor prolong the cache time of a proof.
            verification.retry_after = check.failure_ttl;
        } else if movement != Movement::Expected {
            verification.retry_after = self.note_miss(device, epoch, check);
        }
        // Berth cannot read the hub, so only the report shows this absence, and a hub also reports a disabled device as
        // missing. An operator can enable it without a trace in DPS, so the answer must not be cached for a minute.
        if readings.mapped_hub == HubReading::Exempt && readings.dps == DpsReading::Recorded {
            verification.retry_after = verification.retry_after.min(INCOMPLETE_TTL);
        }
        if readings.is_seen_elsewhere {
            absences.forget_proof(device);
        }

        let proven_ms = absences.proven_ms(device, epoch);
        let readings = &Readings { movement, proven_ms, ..check.readings(topology, mapping) };
        let conclusion = conclude(readings, now_ms);
        match conclusion {
            // Only two successful readings renew the proof. Otherwise failed checks could keep an old one alive.
            Conclusion::Gone(gone) if gone.is_repeated() => absences.put_proof(device, epoch),
            Conclusion::Gone(_) => {}
            _ => {
                verification.retry_after =
                    verification.retry_after.min(self.time_until_next_reading(readings))
            }
        }
        let problem = check.problem(conclusion, check.evidence.seen_at(topology, mapping));
        Verification { conclusion: Some((conclusion, problem)), ..verification }
    }

    /// Returns the answer that an earlier proof gives if the next check fails.
    pub(super) fn standing_proof(&self, device: &DeviceId, epoch: Epoch) -> Option<Verification> {
        let mapping = self.term.mapping(device).ok()??;
        let readings = Readings {
            dps: DpsReading::Failed,
            movement: membership(&mapping),
            proven_ms: self.term.absences.proven_ms(device, epoch),
            ..Readings::default()
        };
        let conclusion @ Conclusion::Gone(_) = conclude(&readings, self.term.clock.now_ms()) else {
            return None;
        };
        let missing = Verification::new(Finding::negative(NoHubReason::Missing), 0);
        Some(Verification { conclusion: Some((conclusion, String::new())), ..missing })
    }
}

pub(super) fn membership(mapping: &Mapping) -> Movement {
    if mapping.member.is_some() { Movement::Member } else { Movement::None }
}

fn movement(query: &DeviceQuery, finding: &Finding, check: &Check) -> Movement {
    let DeviceQuery { mapping, snapshot, .. } = query;
    let topology = snapshot.topology();
    let Some(hub) = mapping.hub.and_then(|no| topology.hub(no)) else { return Movement::None };
    // A lookup checks only a device that has no usable hub, so no migration explains its absence.
    if !query.trigger.follows_hub_miss() {
        return membership(mapping);
    }
    let is_pending = finding.drift().is_some_and(|drift| drift.class == DriftClass::Pending);
    let has_just_chosen = mapping.evidence.source == EvidenceSource::Operator
        && check.started_ms < mapping.evidence.at.0 + millis(MOVE_GRACE_PERIOD);
    // The mapping is ahead of the device if an operator has just assigned it, or a cut-over has switched it. An offline
    // hub may be a standby that lacks the copy. In each case the hub's "not found" does not show that the device is gone.
    let is_ahead = is_pending && (has_just_chosen || mapping.is_switched() || topology.is_offline(hub));
    let is_expected = is_ahead || snapshot.migrations().is_unreachable(mapping);
    // The app then waits for the device to register. An evacuation of a lost hub deletes the records, so without this
    // rule a device that has yet to follow would look deleted.
    if is_expected && check.evidence.dps() == DpsReading::Absent {
        return Movement::Expected;
    }
    // DPS deletes a member's old identity before it shows the new hub, so that absence is temporary. This includes a
    // member whose wave has not started, because the operator may have pointed its group at the target already.
    let is_unsettled = mapping.member.is_some_and(|member| !member.is_settled);
    if is_unsettled || MoveState::pending(snapshot.migrations(), mapping).is_some() {
        return Movement::BetweenHubs;
    }
    membership(mapping)
}
