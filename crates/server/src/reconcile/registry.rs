//! Detects the moves of handover members that have no DPS.
//!
//! Such a member has moved when its new hub has an enabled identity and its old hub does not. The leader
//! queries both, because identities can be created long in advance and a report is not evidence.

use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::Way;
use berth_core::reconcile::{IdentitySeen, REMEMBER_CONFIRMED_MS, Why};
use berth_core::{DeviceId, Epoch, Hub, HubNo, Mapping, MemberEvent, MemberNotes, MigrationNo, ScopeNo};
use berth_store::machine::Snapshot;
use tokio::time::Instant;

use super::ask::NoAnswer;
use super::finding::{Finding, Found};
use super::{Inner, RETRY_DELAY, Reconciler, has_dps};

/// The hub to which a member may have moved, and the event to record if it has.
pub(super) struct OtherHub {
    hub: HubNo,
    /// The hub in the mapping.
    current: HubNo,
    event: MemberEvent,
    migration: MigrationNo,
}

/// Returns `None` unless the device is a released handover member without DPS.
pub(super) fn other_hub(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> Option<OtherHub> {
    let member = mapping.member.filter(|_| !has_dps(snapshot, device, mapping))?;
    let is_at_target = mapping.hub == Some(member.target);
    let (hub, event) = match snapshot.migrations().way_of(mapping)? {
        Way::Handover | Way::Return if !is_at_target => (member.target, MemberEvent::Arrived),
        Way::Return => (member.source, MemberEvent::Returned),
        Way::Handover | Way::CutOver => return None,
    };
    Some(OtherHub { hub, current: mapping.hub?, event, migration: member.migration })
}

impl Reconciler {
    /// Verifies a reported member at both hubs. Returns `None` if this check does not apply to the device.
    pub(super) async fn verify_at_both_hubs(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
        deadline: Instant,
    ) -> Option<Found> {
        let snapshot = self.inner.directory.newest();
        let mapping = snapshot.device(device).ok().flatten().filter(|mapping| mapping.epoch == epoch)?;
        let other = other_hub(&snapshot, device, &mapping)?;
        drop(snapshot);
        // The key cannot collide with a registration ID, which has no spaces.
        let key = (term, ScopeNo(0), format!("device {device}"));
        let owned_id = device.clone();
        let run =
            |inner: Arc<Inner>| async move { inner.query_both_hubs(term, &owned_id, epoch, &other).await };
        Some(self.run_shared(key, (device, epoch), deadline, Why::Report, run).await)
    }
}

impl Inner {
    async fn query_both_hubs(&self, term: u64, device: &DeviceId, epoch: Epoch, other: &OtherHub) -> Found {
        if let Some(found) = self.cached_finding(term, Why::Report, device, epoch) {
            return found;
        }
        let snapshot = self.directory.newest();
        let hubs = (snapshot.topology().hub(other.hub), snapshot.topology().hub(other.current));
        let (Some(hub), Some(current)) = hubs else { return Found::superseded() };
        let (found, ttl_ms) = match self.read_move_progress(term, device, current, hub).await {
            Ok(MoveProgress::OnOldHub) => {
                let again_after = Duration::from_millis(REMEMBER_CONFIRMED_MS);
                (Found { finding: Finding::Confirmed, again_after }, Some(REMEMBER_CONFIRMED_MS))
            }
            Ok(MoveProgress::Moved) => {
                let members = vec![(device.clone(), epoch)];
                let notes = MemberNotes { event: other.event, evidence: Why::Report.evidence(), members };
                let reason = "a reported member was found on its other hub";
                return self.record_member_event(term, other.migration, notes, reason).await;
            }
            Ok(MoveProgress::OnNeitherHub) => {
                let problem =
                    format!("the device is moving to hub `{}`, which does not have it yet", hub.name);
                (Found::not_verified(problem, RETRY_DELAY), Some(REMEMBER_CONFIRMED_MS))
            }
            Err(no_answer) => no_answer.told(),
        };
        if let Some(ttl_ms) = ttl_ms {
            let now_ms = self.clock.now_ms();
            self.with_term(term, |state| {
                state.memory.put(device.clone(), epoch, found.finding.clone(), ttl_ms, now_ms);
            });
        }
        found
    }

    async fn read_move_progress(
        &self,
        term: u64,
        device: &DeviceId,
        current: &Hub,
        hub: &Hub,
    ) -> Result<MoveProgress, NoAnswer> {
        if self.get_identity(term, current, device).await? == IdentitySeen::Enabled {
            return Ok(MoveProgress::OnOldHub);
        }
        match self.get_identity(term, hub, device).await? {
            IdentitySeen::Enabled => Ok(MoveProgress::Moved),
            IdentitySeen::Disabled | IdentitySeen::Missing => Ok(MoveProgress::OnNeitherHub),
        }
    }
}

enum MoveProgress {
    OnOldHub,
    OnNeitherHub,
    Moved,
}
