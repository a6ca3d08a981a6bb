//! The token bucket behind every rate limit. The caller supplies the time and the rate, which may change.

use std::time::Duration;

/// Units per token. At this scale, a rate of N tokens per minute adds N units per millisecond.
const TOKEN: i128 = 60_000;

/// The refill rate and capacity of a [`TokenBucket`].
#[derive(Debug, Clone, Copy)]
pub struct RefillRate {
    per_minute: i128,
    /// In units.
    capacity: i128,
}

impl RefillRate {
    /// The capacity is `burst_ms` of refill, but at least `tokens_min`.
    pub fn new(per_minute: u64, burst_ms: u32, tokens_min: u64) -> Self {
        let per_minute = i128::from(per_minute);
        Self { per_minute, capacity: (per_minute * i128::from(burst_ms)).max(units(tokens_min)) }
    }

    /// Returns the capacity in whole tokens.
    pub fn capacity(self) -> u64 {
        saturate(self.capacity / TOKEN)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct TokenBucket {
    /// Negative if tokens were taken in advance.
    units: i128,
    refilled_ms: u64,
}

impl TokenBucket {
    pub fn empty(now_ms: u64) -> Self {
        Self { units: 0, refilled_ms: now_ms }
    }

    pub fn full(rate: RefillRate, now_ms: u64) -> Self {
        Self { units: rate.capacity, refilled_ms: now_ms }
    }

    /// Adds the tokens gained since the last refill. A clock step backwards adds none.
    pub fn refill(&mut self, rate: RefillRate, now_ms: u64) {
        let gained = rate.per_minute.saturating_mul(now_ms.saturating_sub(self.refilled_ms).into());
        self.units = self.units.saturating_add(gained).min(rate.capacity);
        self.refilled_ms = now_ms;
    }

    pub fn available(&self) -> u64 {
        saturate(self.units / TOKEN)
    }

    /// Returns the time until `tokens` are available, or `None` if they are.
    pub fn wait(&self, rate: RefillRate, tokens: u64) -> Option<Duration> {
        self.wait_for_units(rate, units(tokens))
    }

    /// Like [`Self::wait`], but leaves half of the capacity for more urgent work.
    pub fn wait_for_spare(&self, rate: RefillRate, tokens: u64) -> Option<Duration> {
        self.wait_for_units(rate, (rate.capacity / 2 + units(tokens)).min(rate.capacity))
    }

    /// Like [`Self::wait`], but leaves three quarters of the capacity, so that spare tokens are used first.
    pub fn wait_for_leftover(&self, rate: RefillRate, tokens: u64) -> Option<Duration> {
        self.wait_for_units(rate, (rate.capacity * 3 / 4 + units(tokens)).min(rate.capacity))
    }

    /// Takes `tokens`, going into debt if necessary.
    pub fn take(&mut self, tokens: u64) {
        self.units -= units(tokens);
    }

    /// Returns unused tokens. The next refill drops any excess.
    pub fn refund(&mut self, tokens: u64) {
        self.units += units(tokens);
    }

    pub fn clear(&mut self) {
        self.units = 0;
    }

    /// Scales any debt so that a change of rate does not change when it is paid off.
    pub fn rescale_debt(&mut self, old: RefillRate, new: RefillRate) {
        if self.units < 0 {
            self.units = self.units.saturating_mul(new.per_minute) / old.per_minute.max(1);
        }
    }

    fn wait_for_units(&self, rate: RefillRate, needed: i128) -> Option<Duration> {
        let missing = saturate(needed - self.units);
        (missing > 0).then(|| Duration::from_millis(missing.div_ceil(saturate(rate.per_minute).max(1))))
    }
}

fn units(tokens: u64) -> i128 {
    i128::from(tokens) * TOKEN
}

fn saturate(value: i128) -> u64 {
    u64::try_from(value.max(0)).unwrap_or(u64::MAX)
}
