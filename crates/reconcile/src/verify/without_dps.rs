//! Verifies the devices that do not use DPS. It reads them at the hubs, and lets [`locate`] decide.

use std::collections::BTreeMap;

use berth_core::doubt::Sighting;
use berth_core::reconcile::{
    CONFIRMED_TTL_MS, DRIFT_TTL_MS, Drift, DriftClass, DriftSide, Evidence, HubFact, HubReading, Movement,
    NEGATIVE_TTL_MS, NoHubReason, Source, VerifyTrigger, expected_move, locate, locate_beside,
};
use berth_core::{DeviceId, Hub, Mapping, Status};
use berth_store::machine::Snapshot;

use super::Verifier;
use super::absence::membership;
use super::check::Check;
use super::priority::priority_of;
use crate::azure::gate::Priority;
use crate::node::directory::directory_side;
use crate::outcome::{FailureCause, Finding, Proof, QueryError, QueryResult, Verification};
use crate::term::drift::list::{DriftAspect, is_second_identity};

impl Verifier {
    /// Records the move of a member, and lists any other difference as drift.
    ///
    /// An application that enables or disables such a device must update the directory itself.
    pub async fn verify_without_dps(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> QueryResult<Verification> {
        let mut check = Check::new(trigger, self.term.clock.now_ms());
        let verification = self.compare_with_hubs(device, mapping, &mut check).await?;
        self.schedule_repeat(device, &check, &verification);
        Ok(verification)
    }

    pub(super) async fn compare_with_hubs(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        check: &mut Check,
    ) -> QueryResult<Verification> {
        let trigger = check.trigger;
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let Some(hub) = mapping.hub.and_then(|no| topology.hub(no)) else {
            return Err(QueryError::permanent("the device is in no scope with a DPS host, and on no hub"));
        };
        // A migration polls its members many times, so a poll waits for spare budget.
        let priority = if trigger.is_full_check() {
            priority_of(trigger, &snapshot, Some(mapping))
        } else {
            Priority::Spare
        };
        let is_report = trigger.follows_hub_miss();
        let at_hub = if is_report {
            let presence = self.read_reported_presence(hub, device, mapping, check).await?;
            if presence.status() == Some(Status::Assigned) {
                self.term.absences.forget(device);
                let confirmed = Verification::new(Finding::Confirmed, CONFIRMED_TTL_MS);
                return Ok(self.cache_finding(device, mapping.epoch, confirmed));
            }
            Ok(presence)
        } else {
            let fact = self.read_confirmed_twin(hub, device, priority).await;
            if fact == Ok(HubFact::Lacks) {
                check.evidence.add_hub(hub.no, Source::Registry, HubFact::Lacks);
            }
            fact
        };
        check.hub_read_ms = self.term.clock.now_ms();
        let expected = expected_move(snapshot.migrations(), mapping);
        let presence = match at_hub.clone() {
            // An offline hub is expected to fail. That must not end the check, because the device can have left it.
            Err(_) if topology.is_offline(hub) => HubFact::Failed,
            presence => presence?,
        };
        let locate = |evidence: &Evidence| locate_beside(evidence, hub.no, presence, expected.is_some());

        // Two tenants can share an ID, so a mapping follows by itself only to the destination of its migration.
        // An offline destination may be a standby, whose copy shows no move. A report also skips a destination without
        // a credential, as every proof does, because that read would fail its whole check.
        if let Some((no, event)) = expected
            && let Some(destination) = topology.hub(no).filter(|hub| !topology.is_offline(hub))
            && let Some(member) = mapping.member
            && (!is_report || self.term.azure.has_credential(destination))
        {
            let fact = self.read_confirmed_twin(destination, device, priority).await?;
            check.evidence.add_hub(no, Source::Twin, fact);
            // The old identity is gone or disabled, but the device may have left for a third hub. Its unused copy at the
            // destination would then take the lookups and the twin writes.
            if locate(&check.evidence) == Some(no) && !fact.is_used_since(Some(mapping.evidence.at)) {
                let others = topology.hubs().filter(|other| other.no != hub.no);
                self.search_hubs(topology, device, Vec::from_iter(others), &mut check.evidence).await?;
            }
            if locate(&check.evidence) == Some(no) {
                return self
                    .record_move(member.migration, (device, mapping.epoch), event, trigger.evidence())
                    .await;
            }
        }
        if !trigger.is_full_check() {
            return Ok(Verification::new(Finding::Confirmed, 0));
        }
        let dps_priority = self.dps_priority(trigger, device, mapping);
        // An imported device has no scope, but may use DPS, so the scopes are asked when its hub lacks it. After a
        // report, that includes a hub that Berth cannot read, because the app has just got "not found" there.
        let is_missing = at_hub.as_ref().is_ok_and(|presence| presence.status().is_none());
        if is_missing
            && let Some(found) = self.search_for_missing(device, mapping, dps_priority, check).await?
        {
            match found.finding.drift().and_then(|drift| drift.theirs.hub.as_ref()) {
                // A scope names another hub, but the mapping cannot follow while its own hub is unread. An answer with
                // that drift would keep a gateway from searching the hubs itself, so the device counts only as seen
                // elsewhere.
                Some(other) if is_report && check.evidence.mapped_hub(mapping) != HubReading::Absent => {
                    check.evidence.add_named_hub(other)
                }
                _ => return Ok(found),
            }
        }
        // A disabled mapping never follows a copy, so no other hub needs to be read.
        if mapping.status == Status::Disabled {
            check.evidence.waive_search();
        } else {
            let others = topology.hubs().filter(|other| other.no != hub.no);
            self.search_for_proof(topology, device, Vec::from_iter(others), check).await?;
        }
        let location = locate(&check.evidence);
        let other_hub = location.filter(|no| *no != hub.no).and_then(|no| topology.hub(no));
        // The device uses another hub, although its old identity remains. A scope may have sent it there. That record
        // takes precedence, because an adoption must store the scope too.
        if !is_missing
            && other_hub.is_some()
            && let Some(found) = self.search_for_missing(device, mapping, dps_priority, check).await?
        {
            return Ok(found);
        }
        if !self.is_at_epoch(device, mapping.epoch) {
            return Err(QueryError::superseded());
        }
        // Two connections locate no device, but the leftover can show its own for five minutes, and no later check may come.
        if !is_report {
            let mut evidence = check.evidence.clone();
            let copies = evidence.twins().into_iter().filter(|(_, fact)| fact.status().is_some());
            let sightings = Vec::from_iter(copies.map(|(no, _)| Sighting::of_identity(no)));
            evidence.add_hub(hub.no, Source::Twin, presence);
            Box::pin(self.update_mark((device, mapping.epoch), &sightings, None, &evidence)).await?;
        }
        let ours = directory_side(&snapshot, mapping);
        let verification = match other_hub {
            Some(other) => self.list_wrong_hub(device, mapping, ours, other),
            None => {
                let verification = judge_at_mapped_hub(mapping, ours, at_hub?, location.is_some());
                self.list_at_mapped_hub(trigger, device, mapping, &verification);
                verification
            }
        };
        // The device may be at a hub that the search could not read. The answer names that hub, or the operator would
        // see only `MISSING`.
        if trigger.is_requested() && is_missing && other_hub.is_none() {
            return Ok(Verification { conclusion: check.failure(), ..verification });
        }
        if !is_report {
            return Ok(verification);
        }

        let verification = if let Some(destination) = awaiting_hub(&snapshot, mapping) {
            // An operator deletes or disables the old identity to move the device. The app must wait for its arrival,
            // and take neither "not found" nor "disabled" as final.
            let problem = format!(
                "the device is moving to hub `{}`, and Berth has not seen it there yet",
                destination.name
            );
            Verification::new(
                Finding::NotVerified { problem, cause: FailureCause::Unavailable },
                CONFIRMED_TTL_MS,
            )
        } else if is_missing || other_hub.is_some() {
            // A cut-over has switched the mapping, and the device may not have been reconfigured yet. Its absence from
            // the new hub must not become a final "not found".
            let is_expected = mapping.member.is_some() && mapping.is_switched();
            let movement = if is_expected { Movement::Expected } else { membership(mapping) };
            self.conclude_absence(device, mapping, movement, check, verification)
        } else {
            // The identity exists, but is disabled. A hub answers "not found" for that too.
            let drift = verification.finding.drift().cloned();
            Verification::new(Finding::Negative { kind: NoHubReason::Disabled, drift }, NEGATIVE_TTL_MS)
        };
        Ok(self.cache_finding(device, mapping.epoch, verification))
    }

    fn list_wrong_hub(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        ours: DriftSide,
        hub: &Hub,
    ) -> Verification {
        let theirs = DriftSide { hub: Some(hub.name.clone()), status: Some(Status::Assigned) };
        let drift = Drift { class: DriftClass::WrongHub, ours, theirs };
        self.term.drifts.retain(device, |aspect, _| !matches!(aspect, DriftAspect::StrayIdentity(_)));
        self.term.drifts.record(device, DriftAspect::Main, &drift, mapping.scope);
        Verification::new(Finding::Drift(drift), DRIFT_TTL_MS)
    }

    /// Updates the drift of a device that no other hub has taken.
    fn list_at_mapped_hub(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        mapping: &Mapping,
        verification: &Verification,
    ) {
        // The advice for a duplicate is to delete it. Such an entry ends unless the device is known not to use that
        // identity.
        if verification.proof != Proof::Full {
            self.term.drifts.retain(device, |aspect, drift| !is_second_identity(aspect, drift));
        }
        match verification.finding.drift() {
            // Apps report only failures, so no report says that the device is back. An entry from a report would
            // outlast a short absence.
            _ if trigger.follows_hub_miss() => {}
            Some(drift) => self.term.drifts.record(device, DriftAspect::Main, drift, mapping.scope),
            None => self.term.drifts.clear(device, DriftAspect::Main),
        }
    }

    /// Lists the identities of a device that neither the directory nor DPS knows. Returns the one that it uses.
    pub async fn search_for_orphan(&self, device: &DeviceId) -> QueryResult<Option<Drift>> {
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let mut evidence = Evidence::default();
        self.search_hubs(topology, device, Vec::from_iter(topology.hubs()), &mut evidence).await?;
        let presences = evidence.twins();
        let mut orphans = BTreeMap::new();
        for (no, presence) in &presences {
            let aspect = DriftAspect::StrayIdentity(*no);
            let hub = topology.hub(*no).map(|hub| hub.name.clone());
            let theirs = DriftSide { hub, status: presence.status() };
            if theirs.status.is_some() {
                let drift = Drift { class: DriftClass::Orphan, ours: DriftSide::default(), theirs };
                self.term.drifts.record(device, aspect, &drift, None);
                orphans.insert(*no, drift);
            } else if *presence == HubFact::Lacks {
                self.term.drifts.clear(device, aspect);
            }
        }
        // A sole identity is the device, even if it is disabled. Among several, only the one in use may be adopted.
        if orphans.len() == 1 {
            return Ok(orphans.into_values().next());
        }
        Ok(locate(&presences).and_then(|no| orphans.remove(&no)))
    }
}

/// Returns the destination of a member whose wave has started.
fn awaiting_hub<'a>(snapshot: &'a Snapshot, mapping: &Mapping) -> Option<&'a Hub> {
    if !snapshot.migrations().is_released(mapping) {
        return None;
    }
    let (no, _) = expected_move(snapshot.migrations(), mapping)?;
    snapshot.topology().hub(no)
}

/// Judges a device that no other hub has taken. `is_located` is true if it is known to use its mapped hub.
fn judge_at_mapped_hub(
    mapping: &Mapping,
    ours: DriftSide,
    presence: HubFact,
    is_located: bool,
) -> Verification {
    let status = presence.status();
    let drift = |class| Drift { class, ours, theirs: DriftSide { hub: None, status } };
    if status.is_none() {
        let finding =
            Finding::Negative { kind: NoHubReason::Missing, drift: Some(drift(DriftClass::Missing)) };
        return Verification::new(finding, NEGATIVE_TTL_MS);
    }
    let proof = match mapping.status {
        // A revoked device must use no identity, so each copy is a duplicate.
        Status::Disabled => Proof::Full,
        // A member needs both of its identities until its migration has ended.
        _ if mapping.member.is_some() => Proof::None,
        _ if is_located => Proof::Full,
        _ => Proof::Registry,
    };
    let verification = match mapping.status {
        _ if status != Some(mapping.status) => {
            Verification::new(Finding::Drift(drift(DriftClass::Disabled)), DRIFT_TTL_MS)
        }
        Status::Disabled => Verification::new(Finding::negative(NoHubReason::Disabled), 0),
        _ => Verification::new(Finding::Confirmed, 0),
    };
    Verification { proof, ..verification }
}
