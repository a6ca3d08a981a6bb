//! Verifies reports about devices whose mappings name no DPS instance.
//!
//! A handover member has moved when its new hub has an enabled identity and its old hub does not. The leader
//! queries both, because identities can be created long in advance and a report is not evidence.

use berth_core::migration::MoveKind;
use berth_core::reconcile::{CONFIRMED_TTL_MS, ObservedIdentity, VerifyTrigger};
use berth_core::{DeviceId, Epoch, EvidenceSource, HubNo, Mapping, MemberEvent, MigrationNo, ScopeNo};
use berth_store::machine::Snapshot;
use tokio::time::Instant;

use super::Verifier;
use super::flights::FlightKey;
use super::priority::report_rank;
use crate::azure::gate::Priority;
use crate::budget::ReportRank;
use crate::directory::{has_dps, move_kind};
use crate::outcome::{Finding, QueryError, QueryResult, Verification};

/// The hub to which a member may have moved, and the event to record if it has.
pub struct OtherHub {
    hub: HubNo,
    /// The hub in the mapping.
    current: HubNo,
    event: MemberEvent,
    migration: MigrationNo,
}

/// Returns `None` unless the device is a released handover member without DPS.
pub(crate) fn other_hub(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> Option<OtherHub> {
    let member = mapping.member.filter(|_| !has_dps(snapshot, device, mapping))?;
    let is_at_target = mapping.hub == Some(member.target);
    let (hub, event) =
        match move_kind(snapshot, mapping).filter(|_| snapshot.migrations().is_released(mapping))? {
            MoveKind::Handover | MoveKind::Return if !is_at_target => (member.target, MemberEvent::Arrived),
            MoveKind::Return => (member.source, MemberEvent::Returned),
            MoveKind::Handover | MoveKind::CutOver | MoveKind::Staged | MoveKind::Late => return None,
        };
    Some(OtherHub { hub, current: mapping.hub?, event, migration: member.migration })
}

impl Verifier {
    /// Verifies a reported member at both hubs. Returns `None` if this check does not apply to the device.
    pub(crate) async fn verify_at_both_hubs(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        deadline: Instant,
    ) -> Option<Verification> {
        let snapshot = self.term.directory.newest();
        let mapping = snapshot.device(device).ok().flatten().filter(|mapping| mapping.epoch == epoch)?;
        let other = other_hub(&snapshot, device, &mapping)?;
        drop(snapshot);

        let owned_id = device.clone();
        let run = |verifier: Self| async move { verifier.query_both_hubs(&owned_id, epoch, &other).await };
        Some(self.run_shared(device_key(device), (device, epoch), deadline, VerifyTrigger::Report, run).await)
    }

    /// Looks for a reported device in all scopes. Returns `None` unless it has no scope, its hub lacks it, and a scope has it.
    pub(super) async fn verify_without_scope(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        deadline: Instant,
    ) -> Option<Verification> {
        let snapshot = self.term.directory.newest();
        let mapping = snapshot.device(device).ok()??;
        if mapping.epoch != epoch || mapping.scope.is_some() || !snapshot.topology().has_dps() {
            return None;
        }
        let hub = snapshot.topology().hub(mapping.hub?)?.clone();
        self.term.azure.check_credential(&hub).await.ok()?;
        let priority = Priority::Report(report_rank(&snapshot, &mapping));
        let id = device.clone();
        let run = |verifier: Self| async move {
            let is_missing =
                verifier.term.azure.identity(&hub, &id, priority).await? == ObservedIdentity::Missing;
            let found =
                if is_missing { verifier.search_for_missing(&id, &mapping, priority).await? } else { None };
            found.ok_or_else(QueryError::superseded)
        };
        let verification =
            self.run_shared(device_key(device), (device, epoch), deadline, VerifyTrigger::Report, run).await;
        verification.into_result().ok()
    }

    async fn query_both_hubs(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        other: &OtherHub,
    ) -> QueryResult<Verification> {
        if let Some(cached) = self.cached_finding(VerifyTrigger::Report, device, epoch) {
            return Ok(cached);
        }
        let snapshot = self.term.directory.newest();
        let hubs = snapshot.topology().hub(other.current).zip(snapshot.topology().hub(other.hub));
        let (old_hub, new_hub) = hubs.ok_or_else(QueryError::superseded)?;
        let identity_at = |hub| async move {
            self.term
                .azure
                .identity(hub, device, Priority::Report(ReportRank::First))
                .await
                .inspect_err(|error| self.cache_failure(device, epoch, error))
        };
        let result = if identity_at(old_hub).await? == ObservedIdentity::Enabled {
            Verification::new(Finding::Confirmed, CONFIRMED_TTL_MS)
        } else if identity_at(new_hub).await? == ObservedIdentity::Enabled {
            return self
                .record_move(other.migration, (device, epoch), other.event, EvidenceSource::Gateway)
                .await;
        } else {
            let problem =
                format!("the device is moving to hub `{}`, which does not have it yet", new_hub.name);
            QueryError::temporary(problem).into()
        };
        self.term.cache.put_finding(device, epoch, result.finding.clone(), CONFIRMED_TTL_MS);
        Ok(result)
    }
}

/// The key cannot collide with a registration ID, which has no spaces.
fn device_key(device: &DeviceId) -> FlightKey {
    (ScopeNo(0), format!("device {device}"))
}
