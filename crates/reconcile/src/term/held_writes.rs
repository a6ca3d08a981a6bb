//! Caches the checks of writes to mappings in doubt, so that a rollout costs few twin reads.

use std::collections::BTreeMap;

use berth_core::doubt::Doubt;
use berth_core::token_bucket::{RefillRate, TokenBucket};
use berth_core::{Backoff, DeviceId, Epoch, HubNo};

use super::cache::NEGATIVE_TTLS;
use super::epoch_cache::EpochCache;

const KEPT_MS: u64 = 3_600_000;
/// Repeated refusals may use one in this many of a hub's daily messages.
const DAILY_ONE_IN: u64 = 20;
/// They may use one in this many at once.
const BURST_ONE_IN: u64 = 100;
const MINUTES_PER_DAY: u64 = 24 * 60;

/// The last check of one device's writes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteCheck {
    pub(crate) doubt: Doubt,
    pub(crate) passes: bool,
    /// Whether the mapped hub had the twin, once it has answered.
    pub(crate) has_twin: Option<bool>,
    /// The twin shows no connection and no recent activity.
    pub(crate) is_idle: bool,
    /// The twin reads lacked budget, so the refusal says nothing about the device.
    pub(crate) is_postponed: bool,
    /// The result stands until this time. A pass that does not expire has 0.
    pub(crate) until_ms: u64,
    pub(crate) delays: Backoff,
    pub(crate) next_dps_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct HeldWrites {
    checks: EpochCache<DeviceId, WriteCheck>,
    allowances: BTreeMap<HubNo, TokenBucket>,
}

impl HeldWrites {
    /// Returns the last check, or one that is due.
    pub(crate) fn last(&self, device: &DeviceId, epoch: Epoch, doubt: Doubt, now_ms: u64) -> WriteCheck {
        let last = self.checks.get(device, epoch, now_ms).map(|(check, _)| check);
        last.filter(|check| check.doubt == doubt).unwrap_or(WriteCheck {
            doubt,
            passes: false,
            has_twin: None,
            is_idle: false,
            is_postponed: false,
            until_ms: 0,
            delays: NEGATIVE_TTLS,
            next_dps_ms: 0,
        })
    }

    pub(crate) fn put(&mut self, device: &DeviceId, epoch: Epoch, check: WriteCheck, now_ms: u64) {
        self.checks.put(device.clone(), epoch, check, KEPT_MS, now_ms);
    }

    /// Charges the read of a twin that has refused a write before. Returns false if the hub's allowance is spent.
    pub(crate) fn charge_repeat(&mut self, hub: HubNo, daily_messages: u64, now_ms: u64) -> bool {
        let per_minute = (daily_messages / DAILY_ONE_IN).div_ceil(MINUTES_PER_DAY);
        let rate = RefillRate::new(per_minute, 0, daily_messages / BURST_ONE_IN);
        let bucket = self.allowances.entry(hub).or_insert(TokenBucket::full(rate, now_ms));
        bucket.refill(rate, now_ms);
        let is_available = bucket.available() > 0;
        bucket.take(is_available.into());
        is_available
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_use_about_six_percent_of_the_daily_messages() {
        let mut held = HeldWrites::default();
        let reads =
            (0..86_400_000).step_by(30).filter(|now_ms| held.charge_repeat(HubNo(1), 400_000, *now_ms));
        assert_eq!(reads.count(), 24_159);
    }
}
