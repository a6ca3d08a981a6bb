//! Collects the readings of a check that has missed its device, and lets [`conclude`] decide whether it is gone.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_core::member_check::MoveState;
use berth_core::reconcile::{
    ASSIGNING_TTL_MS, Conclusion, DpsReading, Drift, DriftClass, HubReading, Identities, Movement,
    NoHubReason, ObservedIdentity, ObservedRegistration, Presence, Readings, VerifyTrigger, conclude,
};
use berth_core::{DeviceId, Epoch, EvidenceSource, HubName, HubNo, Mapping, Status, Timestamp};
use berth_proto::follow::MOVE_GRACE_PERIOD;

use super::Verifier;
use super::hub_search::{Presences, unread_hub};
use crate::ids::DeviceQuery;
use crate::node::budget::millis;
use crate::outcome::{FailureCause, Finding, QueryError, QueryResult, TOO_EARLY, Verification};
use crate::term::absences::lag_left;
use crate::term::drift::list::DriftAspect;

/// Cache time of a conclusion that lacks a reading.
const INCOMPLETE_TTL: Duration = Duration::from_secs(5);
/// The same if DPS has refused the credential. That lasts until an operator acts, and each check reads every hub.
const REFUSED_TTL: Duration = Duration::from_secs(30);

/// The readings of one verification.
pub(super) struct Check {
    pub(super) trigger: VerifyTrigger,
    pub(super) readings: Readings,
    /// The judges share these.
    pub(super) identities: Identities,
    /// The time by which the mapped hub has been read.
    pub(super) hub_read_ms: u64,
    /// The absence needs a second reading, even if DPS shows no record.
    pub(super) needs_second_reading: bool,
    /// The time of the newest registration in a required scope.
    registered: Option<Timestamp>,
    has_failed_registration: bool,
    /// Describes the first failed reading.
    failure: Option<String>,
    failure_ttl: Duration,
    other_hub: Option<HubName>,
    /// The linked hubs of the other scopes that could not be read.
    pub(super) unread_scope_hubs: BTreeSet<HubNo>,
}

impl Check {
    pub(super) fn new(trigger: VerifyTrigger, started_ms: u64) -> Self {
        Self {
            trigger,
            readings: Readings { started_ms, ..Readings::default() },
            identities: Identities::new(),
            hub_read_ms: started_ms,
            needs_second_reading: false,
            registered: None,
            has_failed_registration: false,
            failure: None,
            failure_ttl: INCOMPLETE_TTL,
            other_hub: None,
            unread_scope_hubs: BTreeSet::new(),
        }
    }

    pub(super) fn add_registration(&mut self, registration: &ObservedRegistration) {
        let reading = match registration {
            ObservedRegistration::Assigning => DpsReading::Assigning,
            ObservedRegistration::Assigned { .. } => DpsReading::Recorded,
            _ => DpsReading::Absent,
        };
        self.readings.dps = self.readings.dps.max(reading);
        self.registered = self.registered.max(registration.updated());
        self.has_failed_registration |= matches!(registration, ObservedRegistration::Failed { .. });
    }

    pub(super) fn add_failed_scope(&mut self, error: QueryError) {
        self.readings.dps = self.readings.dps.max(DpsReading::Failed);
        if error.cause == FailureCause::NoDpsAccess {
            self.failure_ttl = REFUSED_TTL;
        }
        self.failure.get_or_insert(error.problem);
    }

    pub(super) fn add_failed_mapped_hub(&mut self, error: QueryError) {
        self.readings.mapped_hub = HubReading::Failed;
        self.failure.get_or_insert(error.problem);
    }

    pub(super) fn add_failed_hub(&mut self, error: QueryError) {
        self.readings.other_hubs = HubReading::Failed;
        self.failure.get_or_insert(error.problem);
    }

    pub(super) fn add_presence(&mut self, hub: &HubName) {
        self.readings.is_seen_elsewhere = true;
        self.other_hub = Some(hub.clone());
    }

    /// Counts DPS as having a record, whatever it has shown. An absence then needs a second reading after DPS's lag.
    fn assume_late_record(&mut self) {
        self.readings.dps = self.readings.dps.max(DpsReading::Recorded);
    }

    /// Notes that the proof needs no further hub.
    pub(super) fn exempt_other_hubs(&mut self) {
        self.readings.other_hubs = self.readings.other_hubs.max(HubReading::Exempt);
    }

    /// Returns the first failed reading, for a caller that needs no proof of the absence.
    pub(super) fn failure(&self) -> Option<(Conclusion, String)> {
        Some((Conclusion::Unread, QueryError::temporary(self.failure.as_ref()?).problem))
    }

    fn problem(&self, conclusion: Conclusion) -> String {
        let problem = match (conclusion, &self.other_hub, &self.failure) {
            (_, Some(hub), Some(failure)) => {
                format!("hub `{hub}` has the device, but a check has failed: {failure}")
            }
            (_, Some(hub), None) => seen_at(hub),
            (_, None, Some(failure)) => failure.clone(),
            (Conclusion::Unread, ..) => "the check has omitted a required reading".to_owned(),
            (Conclusion::Expected, ..) => "the device has not arrived at its new hub".to_owned(),
            (Conclusion::TooEarly, ..) => TOO_EARLY.to_owned(),
            (Conclusion::Gone(gone), ..) if !gone.is_proven() => {
                "the device is in no scope with a DPS host, and Berth can read no hub".to_owned()
            }
            _ => String::new(),
        };
        QueryError::temporary(problem).problem
    }
}

impl Verifier {
    /// Adds the readings that the judge of a device with DPS has not needed.
    pub(super) async fn complete_readings(
        &self,
        query: &DeviceQuery,
        finding: &Finding,
        check: &mut Check,
    ) -> QueryResult<()> {
        let topology = query.snapshot.topology();
        check.readings.movement = movement(query, finding, &check.readings);
        self.note_mapped_hub(query, check);
        self.add_listed_presences(query, check);
        // The other hubs are searched only if DPS has no record. If DPS has failed or the device is expected, the app
        // waits anyway. For a retirement, the judge has read the linked hubs and their connections. An unconnected copy
        // must not prevent it, because a standby has one for every device.
        if check.readings.dps != DpsReading::Absent
            || check.readings.movement == Movement::Expected
            || query.trigger.may_retire()
        {
            check.exempt_other_hubs();
            return Ok(());
        }
        // A script can delete the record and the identity to move a device. DPS then shows the new registration late, so
        // one reading would answer "not found" for a device that works.
        check.needs_second_reading |= query.mapping.status == Status::Assigned
            && query.mapping.evidence.source != EvidenceSource::Operator;
        let mut presences = Presences::new();
        for hub in topology.hubs() {
            let is_needless = match check.identities.get(&hub.no) {
                // The judge has read this hub. Only an identity or a failure at another hub needs a second look.
                Some(identity) => *identity == ObservedIdentity::Missing || query.mapping.hub == Some(hub.no),
                // Apps can poll many unregistered devices, and each twin read costs a hub's daily quota.
                None => !query.trigger.follows_hub_miss(),
            };
            if is_needless {
                presences.insert(hub.no, Presence::Missing);
            }
        }
        self.search_hubs(topology, &query.device, &mut presences, check).await?;
        check.add_presences(topology, &query.mapping, &presences);
        Ok(())
    }

    /// Counts the device as seen at the hubs at which the drift list has it, without reading them.
    fn add_listed_presences(&self, query: &DeviceQuery, check: &mut Check) {
        // DPS still names the old hub of a device that an operator has carried to another one. A sweep has found it
        // connected there, so it must neither be retired nor get a final "not found".
        if let Some(hub) = self.term.drifts.connected_at(&query.device) {
            check.add_presence(&hub);
        }
        // The device may have registered through a scope that is down. A report does not wait for that scope's hubs, but
        // a sweep or an event may have found the identity at one. The app would otherwise get "not found" for that
        // device.
        if let Some(entry) = self.term.drifts.recorded(&query.device, DriftAspect::Main)
            && let Some(hub) =
                entry.drift.theirs.hub.and_then(|name| query.snapshot.topology().resolve_hub(&name))
            && entry.drift.class == DriftClass::Missing
            && check.unread_scope_hubs.contains(&hub.no)
        {
            check.add_presence(&hub.name);
        }
    }

    /// Turns the judge's reading of the mapped hub into one for [`conclude`].
    fn note_mapped_hub(&self, query: &DeviceQuery, check: &mut Check) {
        let topology = query.snapshot.topology();
        let Some(hub) = query.mapping.hub.and_then(|no| topology.hub(no)) else {
            check.readings.mapped_hub = HubReading::Exempt;
            return;
        };
        match check.identities.get(&hub.no) {
            // The proof needs no hub that is offline or has no configured credential. Any other unread hub proves
            // nothing, such as one that refuses its credential.
            Some(ObservedIdentity::Unknown) if self.is_exempt(topology, hub) => {
                check.readings.mapped_hub = HubReading::Exempt;
            }
            Some(ObservedIdentity::Unknown) => {
                check.add_failed_mapped_hub(unread_hub(
                    hub,
                    QueryError::temporary("its registry was not read"),
                ));
            }
            Some(_) => check.readings.mapped_hub = HubReading::Absent,
            // After a move, the judge reads only the former hub, which the record of a retired device still names.
            None if query.mapping.is_retired() => check.readings.mapped_hub = HubReading::Absent,
            None => {}
        }
    }

    /// Remembers that the mapped hub lacks the device. Returns the time to cache that.
    pub(super) fn note_miss(&self, device: &DeviceId, epoch: Epoch, check: &mut Check) -> Duration {
        let (first_miss_ms, ttl) =
            self.term.absences.add_miss(device, epoch, check.registered, check.hub_read_ms);
        check.readings.first_miss_ms = first_miss_ms;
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
        check.assume_late_record();
        verification.retry_after =
            verification.retry_after.min(self.time_until_next_reading(&check.readings));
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
        check: &mut Check,
        mut verification: Verification,
    ) -> Verification {
        let absences = &self.term.absences;
        let now_ms = self.term.clock.now_ms();
        let epoch = mapping.epoch;
        // DPS remembers the hub behind a failed registration, and removes the identity there when the device retries.
        // While DPS still shows the old failure, one reading would answer "not found" for a device that has just
        // registered.
        if check.has_failed_registration && mapping.hub.is_some() {
            check.assume_late_record();
        }
        // An evacuation switches a mapping without its device, which may still be at the lost hub. The search skips
        // offline hubs, so the device would look deleted. If another hub has it, the answer names that hub instead.
        let snapshot = self.term.directory.newest();
        if !check.readings.is_seen_elsewhere
            && snapshot.migrations().stranded_by(snapshot.topology(), mapping).is_some()
        {
            check.readings.movement = Movement::Expected;
        }
        if check.readings.dps == DpsReading::Assigning {
            absences.forget(device);
            verification.finding = Finding::negative(NoHubReason::Enrolling);
            verification.retry_after = Duration::from_millis(ASSIGNING_TTL_MS);
        } else if check.readings.has_failed() {
            // A failed check is no miss. It must neither count as a first reading nor prolong the cache time of a proof.
            verification.retry_after = check.failure_ttl;
        } else if check.readings.movement != Movement::Expected {
            verification.retry_after = self.note_miss(device, epoch, check);
        }
        // Berth cannot read the hub, so only the report shows this absence, and a hub also reports a disabled device as
        // missing. An operator can enable it without a trace in DPS, so the answer must not be cached for a minute.
        if check.readings.mapped_hub == HubReading::Exempt && check.readings.dps == DpsReading::Recorded {
            verification.retry_after = verification.retry_after.min(INCOMPLETE_TTL);
        }
        if check.needs_second_reading {
            check.assume_late_record();
        }
        let readings = &mut check.readings;
        if readings.is_seen_elsewhere {
            absences.forget_proof(device);
        }
        readings.proven_ms = absences.proven_ms(device, epoch);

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
        Verification { conclusion: Some((conclusion, check.problem(conclusion))), ..verification }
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

pub(super) fn seen_at(hub: &HubName) -> String {
    format!("hub `{hub}` has the device; see `berth reconcile device`")
}

pub(super) fn membership(mapping: &Mapping) -> Movement {
    if mapping.member.is_some() { Movement::Member } else { Movement::None }
}

fn movement(query: &DeviceQuery, finding: &Finding, readings: &Readings) -> Movement {
    let DeviceQuery { mapping, snapshot, .. } = query;
    let topology = snapshot.topology();
    let Some(hub) = mapping.hub.and_then(|no| topology.hub(no)) else { return Movement::None };
    // A lookup checks only a device that has no usable hub, so no migration explains its absence.
    if !query.trigger.follows_hub_miss() {
        return membership(mapping);
    }
    let is_pending = finding.drift().is_some_and(|drift| drift.class == DriftClass::Pending);
    let has_just_chosen = mapping.evidence.source == EvidenceSource::Operator
        && readings.started_ms < mapping.evidence.at.0 + millis(MOVE_GRACE_PERIOD);
    // The mapping is ahead of the device if an operator has just assigned it, or a cut-over has switched it. An offline
    // hub may be a standby that lacks the copy. In each case the hub's "not found" does not show that the device is gone.
    let is_ahead = is_pending && (has_just_chosen || mapping.is_switched() || topology.is_offline(hub));
    let is_expected = is_ahead || snapshot.migrations().is_unreachable(mapping);
    // The app then waits for the device to register. An evacuation of a lost hub deletes the records, so without this
    // rule a device that has yet to follow would look deleted.
    if is_expected && readings.dps == DpsReading::Absent {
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
