//! Limits the rate at which moves start.

use std::collections::BTreeMap;

use berth_core::HubNo;
use berth_core::disconnect::CALLS_PER_DISCONNECT;
use berth_core::member_check::MoveState;
use berth_core::migration::{Mode, Nudge};
use berth_core::token_bucket::{RefillRate, TokenBucket};
use berth_reconcile::{BULK_WRITE_MAX, Term, millis};

use crate::members::ActiveMigration;
use crate::status::quota_waits::Quota;

/// Bucket capacity, in milliseconds of refill.
const BURST_MS: u32 = 5_000;

/// Returns the limits on moves per minute for the chunk of `member`.
///
/// DPS creates each identity at the new hub. Devices that exceed the hub's quota would wait without any hub. The
/// hub limits do not apply to a cut-over without nudges, whose devices register at their own pace and whose
/// source may be down. A rollback has no limits.
pub(super) fn start_limits(
    term: &Term,
    migration: ActiveMigration,
    member: &MoveState,
) -> Vec<(StartLimit, u64)> {
    let snapshot = term.directory.newest();
    let Some(stored) = snapshot.migrations().get(migration.no) else { return Vec::new() };
    if migration.direction.is_rollback() {
        return Vec::new();
    }
    let spec = &stored.spec;
    let mut limits = Vec::new();
    if let Some(rate) = spec.ramp.per_minute {
        limits.push((StartLimit::Ramp(migration), u64::from(rate)));
    }
    if spec.mode == Mode::Handover || stored.nudge().is_some() {
        let hubs = [member.source, member.target].into_iter().filter_map(|no| snapshot.topology().hub(no));
        limits.extend(hubs.map(|hub| (StartLimit::Registry(hub.no), term.quotas.0.hub_registry(hub))));
    }
    // Members that wait for their disconnect would only cost polls, and count as late.
    if matches!(stored.nudge(), Some(Nudge::Disconnect(_)))
        && let Some(hub) = snapshot.topology().hub(member.source)
    {
        let rate = term.quotas.0.registry_budget(hub) / CALLS_PER_DISCONNECT;
        limits.push((StartLimit::Disconnects(hub.no), rate));
    }
    limits
}

/// A limit on the moves started per minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StartLimit {
    /// The migration's configured rate.
    Ramp(ActiveMigration),
    /// The registry quota of a source or target hub.
    Registry(HubNo),
    /// The disconnects at a source hub.
    Disconnects(HubNo),
}

/// The starts that the limits allow now.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) permits: usize,
    /// The time until `awaited` has permits again.
    pub(super) wait_ms: u64,
    /// The limit that has refused the request, if any.
    pub(super) awaited: Option<Quota>,
}

/// One token bucket per limit. A new leader's buckets start empty.
#[derive(Debug, Default)]
pub(super) struct StartLimiter {
    buckets: BTreeMap<StartLimit, TokenBucket>,
    /// The latest time seen. Workers can pass times out of order.
    now_ms: u64,
}

impl StartLimiter {
    /// Takes permits for up to `requested` devices from all `limits`, each given with its rate per minute.
    pub(super) fn take(&mut self, limits: &[(StartLimit, u64)], now_ms: u64, requested: usize) -> Grant {
        self.now_ms = self.now_ms.max(now_ms);
        let mut permits = requested as u64;
        for (limit, per_minute) in limits {
            let rate = RefillRate::new(*per_minute, BURST_MS, 1);
            let bucket = self.buckets.entry(*limit).or_insert(TokenBucket::empty(self.now_ms));
            bucket.refill(rate, self.now_ms);
            // To keep writes batched, wait for a full bulk write or half the capacity.
            let batch = (rate.capacity() / 2).clamp(1, BULK_WRITE_MAX as u64).min(permits);
            if let Some(wait) = bucket.wait(rate, batch) {
                let awaited = match *limit {
                    StartLimit::Ramp(_) => Quota::Rate(*per_minute),
                    StartLimit::Registry(hub) | StartLimit::Disconnects(hub) => Quota::Registry(hub),
                };
                return Grant { permits: 0, wait_ms: millis(wait), awaited: Some(awaited) };
            }
            permits = permits.min(bucket.available());
        }
        for (limit, _) in limits {
            self.buckets.entry(*limit).and_modify(|bucket| bucket.take(permits));
        }
        Grant { permits: permits as usize, ..Grant::default() }
    }

    /// Returns unused permits.
    pub(super) fn refund(&mut self, limits: &[(StartLimit, u64)], devices: usize) {
        for (limit, _) in limits {
            self.buckets.entry(*limit).and_modify(|bucket| bucket.refund(devices as u64));
        }
    }

    /// Drops the buckets of inactive migrations.
    pub(super) fn retain(&mut self, active: &[ActiveMigration]) {
        self.buckets
            .retain(|limit, _| !matches!(limit, StartLimit::Ramp(migration) if !active.contains(migration)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_start_in_batches_at_the_lowest_rate() {
        let limits = [(StartLimit::Registry(HubNo(1)), 600), (StartLimit::Registry(HubNo(2)), 100)];
        let mut limiter = StartLimiter::default();
        let mut now_ms = 1_000;
        let mut started = Vec::new();
        while now_ms < 601_000 {
            let grant = limiter.take(&limits, now_ms, 250);
            now_ms += grant.wait_ms;
            started.push(grant.permits);
        }
        assert!(started.iter().all(|permits| [0, 4].contains(permits)), "{started:?}");
        assert!(
            (990..=1_000).contains(&started.iter().sum::<usize>()),
            "ten minutes at a hundred: {started:?}"
        );
    }

    #[test]
    fn refunded_permits_are_available_again() {
        let limits = [(StartLimit::Registry(HubNo(1)), 100)];
        let mut limiter = StartLimiter::default();
        limiter.take(&limits, 0, 250);
        limiter.take(&limits, 60_000, 250);
        assert_eq!(limiter.take(&limits, 60_000, 1).awaited, Some(Quota::Registry(HubNo(1))));
        limiter.refund(&limits, 1);
        assert_eq!(limiter.take(&limits, 60_000, 1).permits, 1);
    }
}
