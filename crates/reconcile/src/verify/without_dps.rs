//! Verifies the devices that do not use DPS. It reads them at the hubs, and lets [`locate`] decide.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::reconcile::{
    CONFIRMED_TTL_MS, DRIFT_TTL_MS, Drift, DriftClass, DriftSide, NEGATIVE_TTL_MS, NoHubReason, Presence,
    VerifyTrigger, expected_move, locate,
};
use berth_core::{DeviceId, Epoch, Hub, HubNo, Mapping, ScopeNo, Status, Topology};
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::Verifier;
use super::priority::priority_of;
use crate::azure::gate::Priority;
use crate::directory::{directory_side, feature_level};
use crate::drift::list::{DriftAspect, is_second_identity};
use crate::outcome::{Finding, Proof, QueryError, QueryResult, Verification};

/// A search waits this long for a hub at which the device is not expected.
const HUB_WAIT_MAX: Duration = Duration::from_secs(2);

type Presences = BTreeMap<HubNo, Presence>;

impl Verifier {
    /// Verifies a reported device. Returns `None` unless it is moving, or a scope has it.
    ///
    /// The caller does not learn of other drift, because a gateway searches the hubs itself after an unverified report.
    pub(super) async fn verify_report_without_dps(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        deadline: Instant,
    ) -> Option<Verification> {
        let snapshot = self.term.directory.newest();
        let mapping = snapshot.device(device).ok()?.filter(|mapping| mapping.epoch == epoch)?;
        let expected = expected_move(snapshot.migrations(), &mapping, feature_level(&snapshot));
        let destination =
            expected.and_then(|(no, _)| snapshot.topology().hub(no)).map(|hub| hub.name.clone());
        let is_moving = destination.is_some() && snapshot.migrations().is_released(&mapping);
        if !is_moving {
            self.term.azure.check_credential(snapshot.topology().hub(mapping.hub?)?).await.ok()?;
        }
        drop(snapshot);

        let id = device.clone();
        let run = |verifier: Self| async move {
            let result = verifier.verify_without_dps(VerifyTrigger::Report, &id, &mapping).await;
            let mut verification = result.unwrap_or_else(Verification::from);
            if is_moving
                && let Some(hub) = destination
                && matches!(verification.finding, Finding::Negative { .. } | Finding::Drift(_))
            {
                verification = QueryError::temporary(format!(
                    "the device is moving to hub `{hub}`, which does not have it yet"
                ))
                .into();
            }
            if is_moving && !matches!(verification.finding, Finding::Changed | Finding::Superseded) {
                verifier.term.cache.put_finding(&id, epoch, verification.finding.clone(), CONFIRMED_TTL_MS);
            }
            Ok(verification)
        };
        // The key cannot collide with a registration ID, which has no spaces.
        let key = (ScopeNo(0), format!("device {device}"));
        let verification = self.run_shared(key, (device, epoch), deadline, VerifyTrigger::Report, run).await;
        let is_found = match &verification.finding {
            Finding::Drift(_) => self.term.drifts.recorded(device, DriftAspect::OtherScope).is_some(),
            finding => *finding == Finding::Changed,
        };
        (is_moving || is_found).then_some(verification)
    }

    /// Records the move of a member, and lists any other difference as drift.
    ///
    /// An application that enables or disables such a device must update the directory itself.
    pub async fn verify_without_dps(
        &self,
        purpose: VerifyTrigger,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> QueryResult<Verification> {
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let Some(hub) = mapping.hub.and_then(|no| topology.hub(no)) else {
            return Err(QueryError::permanent("the device is in no scope with a DPS host, and on no hub"));
        };
        let priority = match purpose {
            VerifyTrigger::Move => Priority::Spare,
            _ => priority_of(purpose, &snapshot, Some(mapping)),
        };
        let at_hub = match purpose {
            // The registry's small budget also limits the searches that reports cause.
            VerifyTrigger::Report => match self.term.azure.registry_presence(hub, device, priority).await? {
                Presence::Enabled => return Ok(Verification::new(Finding::Confirmed, CONFIRMED_TTL_MS)),
                presence => Ok(presence),
            },
            _ => self.term.azure.presence(hub, device, priority).await,
        };
        let presence = match at_hub.clone() {
            // A revocation does not show that the device has left. Only a connection elsewhere does.
            Ok(Presence::Revoked) => Presence::Unread,
            // A device can leave a hub that is known to be lost.
            Err(_) if topology.is_offline(hub) => Presence::Unread,
            presence => presence?,
        };
        let mut presences = Presences::from([(hub.no, presence)]);

        if let Some((no, event)) = expected_move(snapshot.migrations(), mapping, feature_level(&snapshot))
            && let Some(destination) = topology.hub(no).filter(|hub| !topology.is_offline(hub))
            && let Some(member) = mapping.member
        {
            presences.insert(no, self.term.azure.presence(destination, device, priority).await?);
            if locate(&presences) == Some(no) {
                return self
                    .record_move(member.migration, (device, mapping.epoch), event, purpose.evidence())
                    .await;
            }
        }
        if purpose == VerifyTrigger::Move {
            return Ok(Verification::new(Finding::Confirmed, 0));
        }
        if mapping.status != Status::Disabled {
            self.search_hubs(topology, device, &mut presences).await?;
        }
        let location = locate(&presences);
        let other_hub = location.filter(|no| *no != hub.no).and_then(|no| topology.hub(no));
        if (presence == Presence::Missing || other_hub.is_some())
            && let Some(found) = self.search_for_missing(device, mapping, priority).await?
        {
            return Ok(found);
        }
        if self.term.mapping(device)?.map(|now| now.epoch) != Some(mapping.epoch) {
            return Err(QueryError::superseded());
        }
        let ours = directory_side(&snapshot, mapping);
        if let Some(other) = other_hub {
            let theirs = DriftSide { hub: Some(other.name.clone()), status: Some(Status::Assigned) };
            let drift = Drift { class: DriftClass::WrongHub, ours, theirs };
            self.term.drifts.retain(device, |aspect, _| !matches!(aspect, DriftAspect::StrayIdentity(_)));
            self.term.drifts.record(device, DriftAspect::Main, &drift, mapping.scope);

            return Ok(Verification::new(Finding::Drift(drift), DRIFT_TTL_MS));
        }
        let verification = judge_at_mapped_hub(mapping, ours, at_hub?, location.is_some());
        if verification.proof != Proof::Full {
            self.term.drifts.retain(device, |aspect, drift| !is_second_identity(aspect, drift));
        }
        match &verification.finding {
            // No later report says that the device is back, so an entry would outlast the absence.
            _ if purpose == VerifyTrigger::Report => {}
            Finding::Drift(drift) | Finding::Negative { drift: Some(drift), .. } => {
                self.term.drifts.record(device, DriftAspect::Main, drift, mapping.scope);
            }
            _ => self.term.drifts.clear(device, DriftAspect::Main),
        }
        Ok(verification)
    }

    /// Lists the identities of a device that neither the directory nor DPS knows. Returns the one that it uses.
    pub async fn search_for_orphan(&self, device: &DeviceId) -> QueryResult<Option<Drift>> {
        let snapshot = self.term.directory.newest();
        let mut presences = Presences::new();
        self.search_hubs(snapshot.topology(), device, &mut presences).await?;
        let mut orphans = BTreeMap::new();
        for (no, presence) in &presences {
            let aspect = DriftAspect::StrayIdentity(*no);
            let hub = snapshot.topology().hub(*no).map(|hub| hub.name.clone());
            let theirs = DriftSide { hub, status: presence.status() };
            if theirs.status.is_some() {
                let drift = Drift { class: DriftClass::Orphan, ours: DriftSide::default(), theirs };
                self.term.drifts.record(device, aspect, &drift, None);
                orphans.insert(*no, drift);
            } else if *presence == Presence::Missing {
                self.term.drifts.clear(device, aspect);
            }
        }
        if orphans.len() == 1 {
            return Ok(orphans.into_values().next());
        }
        Ok(locate(&presences).and_then(|no| orphans.remove(&no)))
    }

    /// Reads the remaining hubs on spare budget. Offline hubs do not count, because a standby has a copy of every identity.
    async fn search_hubs(
        &self,
        topology: &Topology,
        device: &DeviceId,
        presences: &mut Presences,
    ) -> QueryResult<()> {
        let hubs = Vec::from_iter(
            topology.hubs().filter(|hub| !presences.contains_key(&hub.no) && !topology.is_offline(hub)),
        );
        let results = join_all(hubs.iter().map(|hub| self.search_hub(hub, device))).await;
        for (hub, result) in hubs.into_iter().zip(results) {
            presences.insert(hub.no, result?);
        }
        Ok(())
    }

    async fn search_hub(&self, hub: &Hub, device: &DeviceId) -> QueryResult<Presence> {
        let azure = &self.term.azure;
        let is_listed = self.term.drifts.of_device(device).iter().any(|(_, entry)| {
            let drift = &entry.drift;
            (drift.is_elsewhere() || drift.is_unknown_identity())
                && drift.theirs.hub.as_ref() == Some(&hub.name)
        });
        if is_listed {
            // A failed read must not end the entry.
            return azure.presence(hub, device, Priority::Spare).await;
        }
        if azure.check_credential(hub).await.is_err() {
            return Ok(Presence::Missing);
        }
        let result = timeout(HUB_WAIT_MAX, azure.twin_presence(hub, device, Priority::Spare)).await;
        Ok(result.ok().and_then(Result::ok).unwrap_or(Presence::Unread))
    }
}

/// Judges a device that no other hub has taken. `is_located` is true if it is known to use its mapped hub.
fn judge_at_mapped_hub(
    mapping: &Mapping,
    ours: DriftSide,
    presence: Presence,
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
