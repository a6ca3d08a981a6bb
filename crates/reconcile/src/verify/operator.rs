//! Verifications that bypass the cache, for operators and background work.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_core::reconcile::{CONFIRMED_TTL_MS, Conclusion, NoHubReason, VerifyTrigger};
use berth_core::{DeviceId, Epoch, Hub, Mapping, Status};
use futures_util::future::BoxFuture;

use super::Verifier;
use super::device::VERIFY_WAIT_MAX;
use super::priority::priority_of;
use super::secondary::stray_class;
use crate::azure::gate::Priority;
use crate::outcome::{Finding, QueryError, QueryResult, Verification};
use crate::term::drift::list::DriftAspect;

impl Verifier {
    /// Verifies a device without using the cache. A device without DPS is compared with the hubs.
    pub async fn verify_now(&self, trigger: VerifyTrigger, device: &DeviceId, epoch: Epoch) -> Verification {
        // A retirement needs a second reading after DPS's lag. A move sends two events, and callers repeat them, so
        // further requests arrive within that time. They could prove nothing, and must not postpone the second reading.
        if trigger.may_retire()
            && let Some(lag_left) = self.time_until_proof(device, epoch)
        {
            self.queue_repeat(device, trigger, Some(lag_left));
            return Verification::awaiting_proof(lag_left);
        }
        self.term.cache.forget_finding(device);
        let has_id = match self.ids.ensure_registration(device).await {
            Ok(has_id) => has_id,
            Err(error) => return error.into(),
        };
        match self.term.directory.newest().device(device) {
            // DPS cannot be asked about a device that lacks a scope or a registration ID, so the hubs decide.
            // `verify_for` rejects an outdated epoch.
            Ok(Some(mapping)) if mapping.epoch == epoch && !has_id => {
                self.verify_without_dps(trigger, device, &mapping).await.unwrap_or_else(Verification::from)
            }
            _ => self.verify_for(trigger, device, epoch, VERIFY_WAIT_MAX).await,
        }
    }

    /// Verifies a device at the hub that DPS names, and stores its status. If that fails, the next sweep does it.
    pub async fn verify_identity(&self, device: &DeviceId) {
        if let Ok(Some(mapping)) = self.term.mapping(device) {
            self.verify_now(VerifyTrigger::Revocation, device, mapping.epoch).await;
        }
    }

    /// Verifies a device for an operator or an event, whether or not it has a mapping.
    pub fn verify_device<'a>(&'a self, device: &'a DeviceId) -> BoxFuture<'a, Verification> {
        Box::pin(async move {
            let verify = async || match self.term.mapping(device) {
                Ok(Some(mapping)) => {
                    let verification = self.verify_now(VerifyTrigger::Reconcile, device, mapping.epoch).await;
                    self.defer_if_unchecked(VerifyTrigger::Reconcile, device, &verification);
                    verification
                }
                Ok(None) => self.search_all_scopes(device).await,
                Err(error) => error.into(),
            };
            let first = verify().await;
            if first.finding == Finding::Confirmed {
                return self.find_newer_scope(device).await.unwrap_or(first);
            }
            if first.finding != Finding::Changed {
                return first;
            }
            // The new hub came from DPS alone, whose record outlives a disabled or deleted identity. One registry read
            // shows whether the device needs a second check, so the event of a normal move costs one DPS call.
            if !self.contradicts_repair(device).await {
                return first;
            }
            let second = verify().await;
            // The caller normally learns that the mapping has changed. But that answer would hide drift, a failed
            // check or an absence that needs a second reading, and an event's consumer would not ask again.
            if second.awaits_proof
                || matches!(second.finding, Finding::Drift(_) | Finding::NotVerified { .. })
            {
                second
            } else {
                Verification { proof: second.proof, ..first }
            }
        })
    }

    /// Events can cause as many requests as reports, so both have the same share of the budgets.
    fn event_priority(&self, device: &DeviceId) -> Priority {
        let mapping = self.term.mapping(device).ok().flatten();
        priority_of(VerifyTrigger::Reconcile, &self.term.directory.newest(), mapping.as_ref())
    }

    /// Returns true if the hub of a repaired mapping shows no enabled identity.
    async fn contradicts_repair(&self, device: &DeviceId) -> bool {
        let snapshot = self.term.directory.newest();
        let Ok(Some(mapping)) = snapshot.device(device) else { return false };
        let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)) else { return false };
        if mapping.status != Status::Assigned {
            return false;
        }
        self.term.cache.put_followed(device, mapping.epoch);
        let identity = self.term.azure.identity(hub, device, self.event_priority(device)).await;
        identity.is_ok_and(|identity| identity.status() != Some(Status::Assigned))
    }

    /// Returns false for a group's member, which has no enrollment of its own, and for a device that its enrollment
    /// has just sent to its hub. Reading either enrollment would double the DPS calls for the events of a move.
    fn may_be_enrolled_elsewhere(&self, device: &DeviceId) -> bool {
        let Ok(Some(mapping)) = self.term.mapping(device) else { return false };
        let Ok(query) = self.ids.device_query(VerifyTrigger::Reconcile, device, mapping.epoch) else {
            return false;
        };
        !self.term.cache.is_followed(device, mapping.epoch) && !self.ids.is_unenrolled(&query)
    }

    /// Repeats the checks that can have set a mark, which lists their drift again.
    pub async fn recheck_mark(&self, device: &DeviceId, mapping: &Mapping) -> QueryResult<()> {
        let snapshot = self.term.directory.newest();
        match mapping.standing_mark().and_then(|mark| snapshot.topology().hub(mark.hub?)) {
            Some(hub) => self.recheck_stray_identity(device, hub).await.map(drop),
            None => {
                self.verify_now(VerifyTrigger::Reconcile, device, mapping.epoch).await.into_result().map(drop)
            }
        }
    }

    /// Rechecks a device's secondary drift. If its registration is confirmed, also checks the hubs of its enrollment.
    pub fn recheck_secondary_drift<'a>(
        &'a self,
        device: &'a DeviceId,
        is_confirmed: bool,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let reads_enrollment = is_confirmed && self.may_be_enrolled_elsewhere(device);
            let listed = self.term.drifts.of_device(device);
            let mut aspects: BTreeSet<_> = listed.into_iter().map(|(aspect, _)| aspect).collect();
            // After an election, only the mark remembers the other hub.
            if aspects.is_empty()
                && let Ok(Some(mapping)) = self.term.mapping(device)
                && let Some(hub) = mapping.standing_mark().and_then(|mark| mark.hub)
            {
                aspects.insert(DriftAspect::StrayIdentity(hub));
            }
            if reads_enrollment {
                aspects.insert(DriftAspect::EnrolledHub);
            }
            for aspect in aspects {
                self.check_aspect(device, aspect).await;
            }
        })
    }

    /// Rechecks one drift entry, and removes it if it no longer applies.
    pub fn verify_drift<'a>(
        &'a self,
        device: &'a DeviceId,
        epoch: Epoch,
        aspect: DriftAspect,
    ) -> BoxFuture<'a, Verification> {
        Box::pin(async move {
            if aspect == DriftAspect::Main {
                return self
                    .verify_now(VerifyTrigger::Reconcile, device, epoch)
                    .await
                    .unless_awaiting_proof();
            }
            self.check_aspect(device, aspect).await
        })
    }

    /// Searches every scope that has a DPS host for an unmapped device, and then the hubs. It does not use the cache.
    ///
    /// Stops when the device is adopted. Otherwise returns the most informative result.
    async fn search_all_scopes(&self, device: &DeviceId) -> Verification {
        let snapshot = self.term.directory.newest();
        let deadline = self.term.clock.instant() + VERIFY_WAIT_MAX;
        let mut best: Option<Verification> = None;
        let scopes = snapshot.topology().scopes().filter(|scope| scope.has_dps());
        for scope in self.term.azure.dps_failures.in_turn(scopes).concat() {
            self.term.cache.forget_search(scope.no, device);
            let verification =
                self.search_scope(VerifyTrigger::Reconcile, device, None, scope, deadline).await;
            if rank(&verification.finding) == RANK_CONCLUSIVE {
                return verification;
            }
            if best.as_ref().is_none_or(|best| rank(&best.finding) < rank(&verification.finding)) {
                best = Some(verification);
            }
        }
        // No scope knows the device, but an application can create an identity without DPS. Listing it as an orphan
        // lets the operator adopt it. After any other finding, the device may belong to a scope.
        if best.as_ref().is_none_or(|best| rank(&best.finding) == RANK_UNKNOWN)
            && let Ok(Some(orphan)) = self.search_for_orphan(device).await
        {
            return Verification::new(Finding::Drift(orphan), 0);
        }
        best.unwrap_or_else(|| QueryError::permanent("no scope has a DPS host").into())
    }

    /// Records that an operator has resolved a drift in Azure's favour, which produced `epoch`.
    pub fn record_adoption(&self, device: &DeviceId, aspect: DriftAspect, epoch: Epoch) {
        self.term.cache.put_finding(device, epoch, Finding::Confirmed, CONFIRMED_TTL_MS);
        self.term.cache.forget_enrollment(device);
        self.term.drifts.clear(device, aspect);
    }

    /// Rechecks one secondary drift entry.
    async fn check_aspect(&self, device: &DeviceId, aspect: DriftAspect) -> Verification {
        let snapshot = self.term.directory.newest();
        let priority = self.event_priority(device);
        let result = match (aspect, snapshot.device(device)) {
            (DriftAspect::StrayIdentity(no), _) => match snapshot.topology().hub(no) {
                Some(hub) => self.recheck_stray_identity(device, hub).await,
                None => Ok(self.term.drifts.update(device, aspect, None, None)),
            },
            (DriftAspect::OtherScope, _) => self.recheck_other_scope(device, priority).await,
            (DriftAspect::DisabledEnrollment, Ok(Some(mapping))) => {
                self.check_disabled_enrollment(device, mapping.epoch, priority).await
            }
            (DriftAspect::EnrolledHub, Ok(Some(mapping))) => {
                let result = self.check_enrolled_hub(device, mapping.epoch, priority).await;
                result.map(|verification| verification.unwrap_or(Verification::new(Finding::Confirmed, 0)))
            }
            _ => Ok(Verification::new(Finding::Confirmed, 0)),
        };
        self.term.unless_ended(result.unwrap_or_else(Verification::from))
    }

    async fn recheck_stray_identity(&self, device: &DeviceId, hub: &Hub) -> QueryResult<Verification> {
        let mapping = self.term.mapping(device)?;
        let mut is_elsewhere = false;
        let class = match &mapping {
            Some(mapping) => {
                let verification = self.verify_now(VerifyTrigger::Reconcile, device, mapping.epoch).await;
                is_elsewhere = matches!(verification.conclusion, Some((Conclusion::Elsewhere { .. }, _)));
                stray_class(&verification.into_result()?)
            }
            None => {
                let aspect = DriftAspect::StrayIdentity(hub.no);
                self.term.drifts.recorded(device, aspect).map(|entry| entry.drift.class)
            }
        };
        let priority = self.event_priority(device);
        let found = self.check_stray_identity((device, mapping.as_ref()), hub, class, priority).await?;
        // A device that was carried to this hub by hand is not retired while it is listed as connected there. That entry
        // has just ended, as after the identity's deletion, so a further check can retire the device.
        if is_elsewhere && self.term.drifts.connected_at(device).is_none() {
            self.queue_repeat(device, VerifyTrigger::Reconcile, Some(Duration::ZERO));
        }
        Ok(found)
    }
}

/// The rank of a scope that does not know the device.
const RANK_UNKNOWN: u8 = 0;
/// The rank of a finding that ends the search.
const RANK_CONCLUSIVE: u8 = 4;

/// Ranks the finding of one scope by how much it reveals about the device.
fn rank(finding: &Finding) -> u8 {
    match finding {
        Finding::Negative { kind: NoHubReason::Unknown, drift: None } => RANK_UNKNOWN,
        Finding::Negative { .. } => 1,
        // A failure outranks an absence, because that scope may have the device.
        Finding::NotVerified { .. } => 2,
        Finding::Drift(_) => 3,
        Finding::Changed | Finding::Confirmed | Finding::Superseded => RANK_CONCLUSIVE,
    }
}
