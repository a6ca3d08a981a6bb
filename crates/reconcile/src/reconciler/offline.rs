//! Checks a few of the devices that are reported as offline, in the background.
//!
//! DPS can leave an identity at a device's former hub, which then answers "offline" instead of "not found".
//! Nearly all offline devices are only asleep, so most reports are dropped.

use std::collections::BTreeMap;

use berth_core::member_check::MoveState;
use berth_core::reconcile::{VerifyTrigger, expected_move};
use berth_core::token_bucket::{RefillRate, TokenBucket};
use berth_core::{DeviceId, Epoch, Mapping, ScopeNo};
use berth_edge::audit::side_effect;
use berth_proto::internal as peer;
use berth_proto::v1::ReportRequest;
use berth_store::machine::Snapshot;

use super::Reconciler;
use crate::azure::gate::Priority;
use crate::leader::Leader;
use crate::node::directory::served_scope;
use crate::outcome::{Finding, QueryResult};
use crate::term::epoch_cache::EpochCache;
use crate::term::repeats::backlog::MoveSign;
use crate::verify::backlog::RecordCheck;

pub(super) const READS_PER_MINUTE: u64 = 1;
/// This exceeds the leader's rate, because a follower does not know which reads the leader skips or refunds.
pub(super) const FORWARDS_PER_MINUTE: u64 = 60;
const BURST: u64 = 20;
/// A device is skipped for this long after it has had its turn.
const TURN_TTL_MS: u64 = 30_000;
/// A device is skipped for this long after DPS has named its hub.
const CHECKED_TTL_MS: u64 = 3_600_000;

/// Chooses the reports to act on. It outlasts terms, so that elections add no bursts.
pub(super) struct OfflineLimit {
    rate: RefillRate,
    /// The devices without DPS share the key `None`.
    buckets: BTreeMap<Option<ScopeNo>, TokenBucket>,
    skipped: EpochCache<DeviceId, ()>,
}

impl OfflineLimit {
    pub(super) fn new(per_minute: u64) -> Self {
        Self {
            rate: RefillRate::new(per_minute, 0, BURST),
            buckets: BTreeMap::new(),
            skipped: EpochCache::default(),
        }
    }

    fn admit(&mut self, scope: Option<ScopeNo>, device: &DeviceId, epoch: Epoch, now_ms: u64) -> bool {
        if self.bucket(scope, now_ms).available() == 0 || self.skipped.get(device, epoch, now_ms).is_some() {
            return false;
        }
        self.bucket(scope, now_ms).take(1);
        self.skipped.put(device.clone(), epoch, (), TURN_TTL_MS, now_ms);
        true
    }

    fn bucket(&mut self, scope: Option<ScopeNo>, now_ms: u64) -> &mut TokenBucket {
        let bucket = self.buckets.entry(scope).or_insert(TokenBucket::full(self.rate, now_ms));
        bucket.refill(self.rate, now_ms);
        bucket
    }
}

impl Reconciler {
    /// On the leader, may start one read of the device's registration, or of its two hubs if it moves without DPS.
    pub fn check_offline(&self, snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) {
        if !needs_check(snapshot, mapping) {
            return;
        }
        let Some(leader) = self.leader() else { return };
        let scope = served_scope(snapshot, mapping).ok();
        if scope.is_some_and(|scope| leader.term.azure.dps_gate(scope).is_nearly_spent()) {
            return;
        }
        let scope = scope.map(|scope| scope.no);
        if !self.offline_reads.lock().admit(scope, device, mapping.epoch, self.clock.now_ms()) {
            return;
        }
        let reconciler = self.clone();
        let device = device.clone();
        let mapping = mapping.clone();
        self.spawn(
            "offline-check",
            side_effect(async move {
                // The gate logs a failed read, and a later report repeats it.
                let _ = match scope {
                    Some(scope) => reconciler.compare_offline(&leader, scope, &device, mapping.epoch).await,
                    None => reconciler.check_arrival(&leader, &device, &mapping).await,
                };
            }),
        );
    }

    /// On a follower, may pass the report to the leader, without waiting for it.
    pub fn forward_offline(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
        report: ReportRequest,
    ) {
        let scope = served_scope(snapshot, mapping).ok().map(|scope| scope.no);
        if !needs_check(snapshot, mapping)
            || !self.offline_forwards.lock().admit(scope, device, mapping.epoch, self.clock.now_ms())
        {
            return;
        }
        let reconciler = self.clone();
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::Report(report)) };
        self.spawn("offline-report", side_effect(async move { drop(reconciler.forward(call).await) }));
    }

    async fn check_arrival(&self, leader: &Leader, device: &DeviceId, mapping: &Mapping) -> QueryResult<()> {
        let verification = leader.verifier.verify_without_dps(VerifyTrigger::Poll, device, mapping).await?;
        if verification.finding == Finding::Changed {
            self.offline_reads.lock().bucket(None, self.clock.now_ms()).refund(1);
        }
        Ok(())
    }

    async fn compare_offline(
        &self,
        leader: &Leader,
        scope: ScopeNo,
        device: &DeviceId,
        epoch: Epoch,
    ) -> QueryResult<()> {
        let check =
            leader.verifier.follow_record(device, epoch, MoveSign::Report, Priority::Immediate).await?;
        let mut reads = self.offline_reads.lock();
        let now_ms = self.clock.now_ms();
        match check {
            RecordCheck::Repaired => reads.bucket(Some(scope), now_ms).refund(1),
            RecordCheck::Kept => reads.skipped.put(device.clone(), epoch, (), CHECKED_TTL_MS, now_ms),
            RecordCheck::Assigning | RecordCheck::NoHub => {}
        }
        Ok(())
    }
}

/// A migration polls DPS for its own members. Without DPS, only a member's mapping follows its device.
fn needs_check(snapshot: &Snapshot, mapping: &Mapping) -> bool {
    if served_scope(snapshot, mapping).is_err() {
        return expected_move(snapshot.migrations(), mapping).is_some();
    }
    MoveState::pending(snapshot.migrations(), mapping).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleeping_fleet_costs_at_most_1500_reads_a_day() {
        let mut limit = OfflineLimit::new(READS_PER_MINUTE);
        let reads = (0..86_400_000).step_by(250).filter(|now_ms| {
            let device = format!("d-{}", now_ms / 250 % 100_000).parse().unwrap();
            limit.admit(Some(ScopeNo(1)), &device, Epoch(1), *now_ms)
        });
        assert_eq!(reads.count(), 1_459);
    }
}
