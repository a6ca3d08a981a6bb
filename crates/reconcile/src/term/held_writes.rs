//! Caches the checks of writes to mappings in doubt, so that a rollout costs few twin reads.

pub(crate) mod sleepers;

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::doubt::{CONNECTION_LAG_MS, Doubt};
use berth_core::reconcile::HubFact;
use berth_core::token_bucket::{RefillRate, TokenBucket};
use berth_core::{Backoff, DeviceId, Epoch, HubNo, Timestamp};

use self::sleepers::Sleepers;
use super::cache::NEGATIVE_TTLS;
use super::epoch_cache::EpochCache;

const KEPT_MS: u64 = 3_600_000;
/// A migration's status counts a device for this long after its last refusal.
const REFUSAL_KEPT_MS: u64 = 5 * 60_000;
/// Repeated refusals may use one in this many of a hub's daily messages.
const DAILY_ONE_IN: u64 = 20;
/// They may use one in this many at once.
const BURST_ONE_IN: u64 = 100;
/// A device that a query has shown awake may use the allowance this far in advance.
const ADVANCE_MAX: Duration = Duration::from_mins(10);
/// A hub whose reads have failed for this long counts as down.
const BLIP_MS: u64 = 2_000;
/// A failure after this long without one begins a new series.
const FAILURE_KEPT_MS: u64 = 60_000;
const MINUTES_PER_DAY: u64 = 24 * 60;

/// The last check of one device's writes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteCheck {
    pub(crate) doubt: Doubt,
    pub(crate) passes: bool,
    /// The mapped hub's last answer, and its time.
    pub(crate) answer: Option<(HubFact, u64)>,
    /// It is set if the check has lacked a twin, so that its refusal says nothing new about the device.
    pub(crate) unread: Option<Unread>,
    /// The result stands until this time. A pass that does not expire has 0.
    pub(crate) until_ms: u64,
    pub(crate) delays: Backoff,
    pub(crate) next_dps_ms: u64,
}

/// A twin that a check has needed and not read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unread {
    pub(crate) hub: Option<HubNo>,
    pub(crate) cause: UnreadCause,
    /// When Berth can read it. `None` for a sleeper or a hub that is down, for which no sender should wait.
    pub(crate) ready_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UnreadCause {
    Throttled,
    NoBudget,
    /// The leader has too many checks, or this one has not ended in time.
    Busy,
    Failed,
    /// The hub refuses twin reads, and its registry's budget is spent.
    Refused,
    /// Repeated refusals have used their share of the hub's daily messages.
    NoAllowance,
}

/// The recent refusals of one device's writes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Refusals {
    pub(crate) last: WriteCheck,
    pub(crate) count: u64,
}

#[derive(Debug, Default)]
pub(crate) struct HeldWrites {
    checks: EpochCache<DeviceId, WriteCheck>,
    allowances: BTreeMap<HubNo, TokenBucket>,
    /// The times of the first and the last failed read since each hub's last answer.
    failures: BTreeMap<HubNo, (u64, u64)>,
    pub(crate) refusals: EpochCache<DeviceId, Refusals>,
    pub(crate) sleepers: Sleepers,
}

impl WriteCheck {
    /// Returns whether the mapped hub had the twin, once it has answered.
    pub(crate) fn has_twin(&self) -> Option<bool> {
        self.answer.map(|(fact, _)| fact != HubFact::Lacks)
    }

    /// Returns true if the twin has shown no connection and no recent activity.
    pub(crate) fn is_idle(&self) -> bool {
        self.answer.is_some_and(|(fact, at_ms)| {
            let recently = Timestamp(at_ms.saturating_sub(CONNECTION_LAG_MS));
            fact != HubFact::Lacks && !fact.is_used_since(Some(recently))
        })
    }
}

impl HeldWrites {
    /// Returns the last check, or one that is due.
    pub(crate) fn last(&self, device: &DeviceId, epoch: Epoch, doubt: Doubt, now_ms: u64) -> WriteCheck {
        let last = self.checks.get(device, epoch, now_ms).map(|(check, _)| check);
        last.filter(|check| check.doubt == doubt).unwrap_or(WriteCheck {
            doubt,
            passes: false,
            answer: None,
            unread: None,
            until_ms: 0,
            delays: NEGATIVE_TTLS,
            next_dps_ms: 0,
        })
    }

    pub(crate) fn put(&mut self, device: &DeviceId, epoch: Epoch, check: WriteCheck, now_ms: u64) {
        self.checks.put(device.clone(), epoch, check, KEPT_MS, now_ms);
        if check.passes {
            self.refusals.remove(device);
        }
    }

    pub(crate) fn count_refusal(&mut self, device: &DeviceId, epoch: Epoch, last: WriteCheck, now_ms: u64) {
        let count = self.refusals.get(device, epoch, now_ms).map_or(0, |(earlier, _)| earlier.count) + 1;
        self.refusals.put(device.clone(), epoch, Refusals { last, count }, REFUSAL_KEPT_MS, now_ms);
    }

    pub(crate) fn record_answer(&mut self, hub: HubNo) {
        self.failures.remove(&hub);
    }

    /// Returns true if the hub has only just begun to fail.
    pub(crate) fn record_failure(&mut self, hub: HubNo, now_ms: u64) -> bool {
        let series = self.failures.get(&hub).filter(|(_, last_ms)| now_ms < last_ms + FAILURE_KEPT_MS);
        let first_ms = series.map_or(now_ms, |(first_ms, _)| *first_ms);
        self.failures.insert(hub, (first_ms, now_ms));
        now_ms < first_ms + BLIP_MS
    }

    /// Charges the read of a twin that has refused a write before. Returns false if the hub's allowance is spent.
    pub(crate) fn charge_repeat(
        &mut self,
        hub: HubNo,
        device: &DeviceId,
        daily_messages: u64,
        now_ms: u64,
    ) -> bool {
        let rate = RefillRate::new(repeats_per_minute(daily_messages), 0, daily_messages / BURST_ONE_IN);
        let bucket = self.allowances.entry(hub).or_insert(TokenBucket::full(rate, now_ms));
        bucket.refill(rate, now_ms);
        let is_available = bucket
            .wait(rate, 1)
            .is_none_or(|wait| wait <= ADVANCE_MAX && self.sleepers.has_sign(hub, device));
        bucket.take(is_available.into());
        is_available
    }

    /// Returns the charge of a repeat that has read nothing, or whose write has passed.
    pub(crate) fn refund_repeat(&mut self, hub: HubNo) {
        self.allowances.entry(hub).and_modify(|bucket| bucket.refund(1));
    }
}

pub(crate) fn repeats_per_minute(daily_messages: u64) -> u64 {
    (daily_messages / DAILY_ONE_IN).div_ceil(MINUTES_PER_DAY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HubRow;

    fn reads_in_a_day(mut held: HeldWrites, device: &DeviceId) -> usize {
        let times = (0..86_400_000).step_by(30);
        times.filter(|now_ms| held.charge_repeat(HubNo(1), device, 400_000, *now_ms)).count()
    }

    #[test]
    fn repeats_use_about_six_percent_of_the_daily_messages() {
        assert_eq!(reads_in_a_day(HeldWrites::default(), &"d".parse().unwrap()), 24_159);
    }

    #[test]
    fn misleading_queries_add_only_ten_minutes_of_repeats() {
        let (mut held, device) = (HeldWrites::default(), "d".parse().unwrap());
        held.sleepers.watch(HubNo(1), &device, 0);
        held.sleepers.record_row(HubNo(1), &device, HubRow::Connected, 0);
        assert_eq!(reads_in_a_day(held, &device), 24_159 + 140);
    }
}
