//! Rate limits for Azure calls: one token bucket per quota of each DPS instance and hub.
//!
//! Three priorities share a DPS or registry bucket. Reports may empty it, at up to half of its rate. Migrations and
//! sweeps leave half of it. Further reports leave three quarters, so they get only what nothing else uses.
//!
//! Each stamp owns half the rate of the reports' share at a scope. It gets more only while a reserve remains for other stamps.
//!
//! The hub limits come from "IoT Hub quotas and throttling". A hub of unknown tier counts as the smallest.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::limits::{HUB_PERCENT, QuotaConfig, hub_units};
use berth_core::token_bucket::{RefillRate, TokenBucket};
use berth_core::{Backoff, Hub, HubNo, Scope, ScopeNo, StampNo, Tier};

/// Per unit, in tiers F1 to S1: 160 KB, metered in steps of 4 KB.
const METHODS_PER_SECOND: u64 = 40;
const METHODS_PER_SECOND_TIER_2: u64 = 120;
const METHODS_PER_SECOND_TIER_3: u64 = 6_000;
/// Twin updates per hub in tiers F1 to S1, and the minimum in B2 and S2.
const TWINS_PER_SECOND: u64 = 50;
/// Per unit.
const TWINS_PER_SECOND_TIER_2: u64 = 5;
/// Per unit.
const TWINS_PER_SECOND_TIER_3: u64 = 250;
/// Reports have priority for one in this many operations of a budget.
const REPORTS_ONE_IN: u32 = 2;
/// A stamp owns one in this many operations of a share that all stamps use.
const STAMP_ONE_IN: u64 = 2;
/// Beyond those, it leaves one in this many tokens of each bucket to other stamps. That is a second of a scope's budget.
const STAMP_RESERVE_ONE_IN: u64 = 5;
/// The stamp can still pay one charge of its own from the reserve, so that must hold two.
const STAMP_RESERVE_MIN: u64 = 2 * OPERATIONS_MAX;
/// Early reads may take one in this many operations from the reserve for reports.
const EARLY_READS_ONE_IN: u32 = 100;
/// While reports need the budget, one second reading may start for this many operations. It costs two of them.
const SECOND_READINGS_ONE_IN: u64 = 20;
/// While no budget is left over, the checks of held writes may use one in this many operations.
const WRITE_POLLS_ONE_IN: u64 = 20;
/// The share of a scope's budget that read-through may use while other work needs the rest.
const READ_THROUGH_PERCENT: u64 = 20;
/// Beyond its share, a lookup leaves this much refill on top of what the backlog needs. That is two of the backlog's rounds.
const BACKLOG_LEAD_MS: u64 = 400;
/// The share of a scope's budget that clients may be granted for direct DPS calls.
const GRANTS_PERCENT: u64 = 10;
/// Lifetime of a grant. All valid grants add up to one minute of the scope's budget. Clients use them only
/// when they reach no node, and the cluster then uses little itself.
pub const GRANT_TTL: Duration = Duration::from_secs(60 * 100 / GRANTS_PERCENT);
/// Bucket capacity, in milliseconds of refill.
const BURST_MS: u32 = 5_000;
/// Initial content in a cluster's first term, in milliseconds of refill. Later terms start empty, because the previous
/// leader may have just emptied its own buckets.
const FIRST_TERM_MS: u32 = 1_000;
/// For this long after an empty start, a query about one device waits for its tokens. A report waits longer than this.
const WARM_UP_MS: u64 = 3_000;
/// Back-off after throttling without `Retry-After`.
const THROTTLED_DEFAULT: Duration = Duration::from_secs(10);
/// The same for twins. Apps' writes wait for these reads, so a single 429 must cost little.
const TWIN_PAUSES: Backoff = Backoff::new(THROTTLED_MIN, THROTTLED_DEFAULT);
/// Lower bound for `Retry-After`.
const THROTTLED_MIN: Duration = Duration::from_secs(1);
/// Upper bound for `Retry-After`.
const THROTTLED_MAX: Duration = Duration::from_secs(3_600);
/// Maximum operations per charge, and the minimum capacity of a bucket.
const OPERATIONS_MAX: u64 = 2;
/// A plan sends up to this many queries to an origin, and cannot wait for a small hub's budget.
const PLAN_QUERIES_MAX: u64 = 5;

/// Identifies a token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BudgetKey {
    /// All operations at a DPS instance.
    Scope(ScopeNo),
    /// Device registrations that migrations cause at a DPS instance.
    Registrations(ScopeNo),
    /// A hub's registry operations.
    Hub(HubNo),
    HubQueries(HubNo),
    HubMethods(HubNo),
    HubTwins(HubNo),
    /// The disconnects that start at a hub. Their calls count against `Hub`.
    Disconnects(HubNo),
    /// The part of a scope's budget for which reports have priority.
    Reports(ScopeNo),
    /// The same for a hub's registry budget.
    HubReports(HubNo),
    /// The same for a hub's twin budget. The checks of held writes use it.
    TwinReports(HubNo),
    /// The part of `Reports` that one stamp owns. This bucket starts full in every term.
    StampReports(ScopeNo, Reporter),
    /// The same for `ReadThrough`.
    StampReadThrough(ScopeNo, Reporter),
    /// The part of the reserve for reports that early reads may use. This bucket starts full in every term.
    EarlyReads(ScopeNo),
    /// The second readings of devices without a record, while other reports need the budget.
    SecondReadings(ScopeNo),
    /// The reads of records for held writes, while no budget is left over.
    WritePolls(ScopeNo),
    /// The part of a scope's budget that read-through may use beside other work.
    ReadThrough(ScopeNo),
    /// The part of a scope's budget for checks of devices that show no sign of a move.
    Polls(ScopeNo),
    /// The part of a scope's budget that sweeps may use beside an evacuation.
    Sweeps(ScopeNo),
    /// The part of a scope's budget that confirms the placements of the allocation hook.
    Placements(ScopeNo),
    /// The part of a scope's budget that clients may be granted.
    Grants(ScopeNo),
    /// Enrollment writes, which also count against `Scope`. This bucket starts empty in every term.
    Writes(ScopeNo),
}

/// Berth's share of each Azure quota. All rates are operations per minute.
#[derive(Debug, Default)]
pub struct Quotas(pub QuotaConfig);

impl Quotas {
    pub fn scope_rate(&self, scope: &Scope) -> u64 {
        self.0.operation_budget(scope)
    }

    pub fn read_through_rate(&self, scope: &Scope) -> u64 {
        self.scope_rate(scope) * READ_THROUGH_PERCENT / 100
    }

    pub(crate) fn early_read_bucket(&self, scope: &Scope) -> Rate {
        (BudgetKey::EarlyReads(scope.no), self.scope_rate(scope) / u64::from(EARLY_READS_ONE_IN))
    }

    pub(crate) fn second_reading_bucket(&self, scope: &Scope) -> Rate {
        (BudgetKey::SecondReadings(scope.no), self.scope_rate(scope).div_ceil(SECOND_READINGS_ONE_IN))
    }

    pub(crate) fn write_poll_bucket(&self, scope: &Scope) -> Rate {
        (BudgetKey::WritePolls(scope.no), self.scope_rate(scope).div_ceil(WRITE_POLLS_ONE_IN))
    }

    fn grant_rate(&self, scope: &Scope) -> u64 {
        self.scope_rate(scope) * GRANTS_PERCENT / 100
    }

    /// Returns the bucket that limits the registrations that migrations cause in a scope.
    pub fn registration_bucket(&self, scope: &Scope) -> Rate {
        (BudgetKey::Registrations(scope.no), self.0.registration_budget(scope))
    }

    pub fn query_rate(&self, hub: &Hub) -> u64 {
        self.0.query_budget(hub)
    }

    pub fn method_rate(&self, hub: &Hub) -> u64 {
        let per_unit = match hub.tier {
            Tier::B3 | Tier::S3 => METHODS_PER_SECOND_TIER_3,
            Tier::B2 | Tier::S2 => METHODS_PER_SECOND_TIER_2,
            _ => METHODS_PER_SECOND,
        };
        self.0.hub_factor(hub) * 60 * per_unit * hub_units(hub) * HUB_PERCENT / 100
    }

    pub fn twin_rate(&self, hub: &Hub) -> u64 {
        let units = hub_units(hub);
        let per_second = match hub.tier {
            Tier::B3 | Tier::S3 => TWINS_PER_SECOND_TIER_3 * units,
            Tier::B2 | Tier::S2 => TWINS_PER_SECOND.max(TWINS_PER_SECOND_TIER_2 * units),
            _ => TWINS_PER_SECOND,
        };
        self.0.hub_factor(hub) * 60 * per_second * HUB_PERCENT / 100
    }

    pub fn registry_rate(&self, hub: &Hub) -> u64 {
        self.0.registry_budget(hub)
    }
}

/// A bucket and its operations per minute.
pub type Rate = (BudgetKey, u64);

/// Returns the part of a budget for which reports have priority.
pub(crate) fn report_share((key, per_minute): Rate) -> Option<Rate> {
    let share = match key {
        BudgetKey::Scope(no) => BudgetKey::Reports(no),
        BudgetKey::Hub(no) => BudgetKey::HubReports(no),
        BudgetKey::HubTwins(no) => BudgetKey::TwinReports(no),
        _ => return None,
    };
    Some((share, per_minute / u64::from(REPORTS_ONE_IN)))
}

/// Returns the part of a share that `reporter` owns, or `None` if stamps do not compete for that share.
pub(crate) fn stamp_share((key, per_minute): Rate, reporter: Reporter) -> Option<Rate> {
    let own = match key {
        _ if reporter == Reporter::Fleet => return None,
        BudgetKey::Reports(no) => BudgetKey::StampReports(no, reporter),
        BudgetKey::ReadThrough(no) => BudgetKey::StampReadThrough(no, reporter),
        _ => return None,
    };
    Some((own, per_minute / STAMP_ONE_IN))
}

/// The stamp on whose behalf a check spends a scope's budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reporter {
    /// The check leaves no reserve for other stamps, as in a fleet that has only one.
    Fleet,
    /// The stamp of the device's mapped hub.
    Stamp(StampNo),
    /// The devices without a mapped hub count as one more stamp.
    Unmapped,
}

/// Whether a report may go before migrations and sweeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportRank {
    First(Reporter),
    Last,
}

/// The bucket that refused a charge, and the time until it can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BudgetError {
    Spent(BudgetKey, Duration),
    Throttled(BudgetKey, Duration),
}

impl BudgetKey {
    /// Returns the refill rate of a bucket that holds `burst_ms` of its budget.
    ///
    /// The buckets for reports refill more slowly than that of the whole budget, but have the same capacity.
    fn refill_rate(self, per_minute: u64, burst_ms: u32) -> RefillRate {
        let burst_ms = match self {
            Self::Reports(_) | Self::HubReports(_) | Self::TwinReports(_) => burst_ms * REPORTS_ONE_IN,
            Self::EarlyReads(_) => burst_ms * EARLY_READS_ONE_IN,
            Self::HubQueries(_) => return RefillRate::new(per_minute, burst_ms, PLAN_QUERIES_MAX),
            _ => burst_ms,
        };
        RefillRate::new(per_minute, burst_ms, OPERATIONS_MAX)
    }

    fn starts_full(self) -> bool {
        matches!(self, Self::EarlyReads(_) | Self::StampReports(..) | Self::StampReadThrough(..))
    }

    /// Returns the scope if this bucket limits all calls to it.
    pub fn scope(self) -> Option<ScopeNo> {
        match self {
            Self::Scope(no) => Some(no),
            Self::Hub(_)
            | Self::HubQueries(_)
            | Self::HubMethods(_)
            | Self::HubTwins(_)
            | Self::Disconnects(_)
            | Self::Reports(_)
            | Self::HubReports(_)
            | Self::TwinReports(_)
            | Self::StampReports(..)
            | Self::StampReadThrough(..)
            | Self::EarlyReads(_)
            | Self::SecondReadings(_)
            | Self::WritePolls(_)
            | Self::ReadThrough(_)
            | Self::Polls(_)
            | Self::Sweeps(_)
            | Self::Placements(_)
            | Self::Grants(_)
            | Self::Registrations(_)
            | Self::Writes(_) => None,
        }
    }
}

impl BudgetError {
    pub fn wait(&self) -> Duration {
        let (Self::Spent(_, wait) | Self::Throttled(_, wait)) = self;
        *wait
    }
}

/// The buckets of one term, and the back-offs, which outlast it. The topology bounds their number.
#[derive(Debug, Default)]
pub struct Budgets {
    buckets: BTreeMap<BudgetKey, TokenBucket>,
    /// The time at which each back-off ends.
    throttled_until_ms: BTreeMap<BudgetKey, u64>,
    twin_pauses: BTreeMap<HubNo, Backoff>,
    started_ms: u64,
    started_empty: bool,
}

impl Budgets {
    /// Returns the budgets of a new term. They keep the back-offs.
    pub fn into_term(self, term: u64, now_ms: u64) -> Self {
        Self { buckets: BTreeMap::new(), started_ms: now_ms, started_empty: term > 1, ..self }
    }

    /// Returns true if the caller should wait instead of failing with `error`, because the term has just begun.
    pub fn is_warming_up(&self, error: BudgetError, now_ms: u64) -> bool {
        let BudgetError::Spent(_, wait) = error else { return false };
        let term_age_ms = now_ms.checked_sub(self.started_ms).filter(|_| self.started_empty);
        term_age_ms.is_some_and(|age_ms| age_ms.saturating_add(millis(wait)) <= WARM_UP_MS)
    }

    /// Charges all buckets or none. Returns the operations left in the first.
    pub fn take(&mut self, rates: &[Rate], operations: u64, now_ms: u64) -> Result<u64, BudgetError> {
        if let Some(error) = self.refusal(rates, operations, now_ms) {
            return Err(error);
        }
        let cost = operations.min(OPERATIONS_MAX);
        for (key, _) in rates {
            if let Some(bucket) = self.buckets.get_mut(key) {
                bucket.take(cost);
            }
        }
        let first = rates.first().and_then(|(key, _)| self.buckets.get(key));
        Ok(first.map_or(0, TokenBucket::available))
    }

    /// Returns the error that [`Self::take`] would return, without charging.
    pub fn refusal(&mut self, rates: &[Rate], operations: u64, now_ms: u64) -> Option<BudgetError> {
        let cost = operations.min(OPERATIONS_MAX);
        let refusals = rates.iter().filter_map(|(key, per_minute)| {
            let bucket = self.refill(*key, *per_minute, now_ms);
            if let Some(wait) = self.throttled_for(*key, now_ms) {
                return Some(BudgetError::Throttled(*key, wait));
            }
            Some(BudgetError::Spent(*key, bucket.wait(key.refill_rate(*per_minute, BURST_MS), cost)?))
        });
        refusals.max_by_key(BudgetError::wait)
    }

    /// Grants up to `requested` DPS operations to a client from spare budget. Returns the number granted and,
    /// if that is fewer, a retry delay.
    pub fn grant(
        &mut self,
        quotas: &Quotas,
        scope: &Scope,
        requested: u32,
        now_ms: u64,
    ) -> (u32, Option<Duration>) {
        let all = (BudgetKey::Scope(scope.no), quotas.scope_rate(scope));
        let rates = [all, (BudgetKey::Grants(scope.no), quotas.grant_rate(scope))];
        for granted in 0..requested {
            let result = self.spare(all, 1, now_ms);
            let result = result.and_then(|()| self.take(&rates, 1, now_ms).map_err(|error| error.wait()));
            if let Err(wait) = result {
                return (granted, Some(wait));
            }
        }
        (requested, None)
    }

    /// Returns one unused operation to each bucket.
    pub fn refund(&mut self, rates: &[Rate]) {
        for (key, _) in rates {
            self.buckets.entry(*key).and_modify(|bucket| bucket.refund(1));
        }
    }

    /// Returns the remaining back-off. Ignores one above the maximum, which only a clock step backwards can cause.
    pub fn throttled_for(&self, key: BudgetKey, now_ms: u64) -> Option<Duration> {
        let remaining_ms = self.throttled_until_ms.get(&key)?.saturating_sub(now_ms);
        (1..=millis(THROTTLED_MAX)).contains(&remaining_ms).then(|| Duration::from_millis(remaining_ms))
    }

    /// Returns the remaining back-offs, those of scopes first.
    pub fn back_offs(&self, now_ms: u64) -> impl Iterator<Item = (BudgetKey, Duration)> {
        self.throttled_until_ms.keys().filter_map(move |key| Some((*key, self.throttled_for(*key, now_ms)?)))
    }

    /// Returns the available operations and the end of any back-off.
    pub fn left(&self, key: BudgetKey, per_minute: u64, now_ms: u64) -> (u64, Option<u64>) {
        match self.throttled_for(key, now_ms) {
            Some(pause) => (0, Some(now_ms.saturating_add(millis(pause)))),
            None => (self.bucket_at(key, per_minute, now_ms).available(), None),
        }
    }

    /// Checks that the bucket has `operations` on top of the reserve for reports. Otherwise returns the time
    /// to wait.
    pub fn spare(&mut self, (key, per_minute): Rate, operations: u64, now_ms: u64) -> Result<(), Duration> {
        let rate = key.refill_rate(per_minute, BURST_MS);
        let wait = self.refill(key, per_minute, now_ms).wait_for_spare(rate, operations);
        self.throttled_for(key, now_ms).or(wait).map_or(Ok(()), Err)
    }

    /// Returns true if `operations` can be paid from budget that even the backlog leaves unused.
    ///
    /// A very small budget never has a surplus. Otherwise a flood of unknown IDs would take each token before the backlog.
    pub fn has_surplus(&self, (key, per_minute): Rate, operations: u64, now_ms: u64) -> bool {
        let capacity = key.refill_rate(per_minute, BURST_MS).capacity();
        let lead = (per_minute * BACKLOG_LEAD_MS).div_ceil(60_000);
        self.left(key, per_minute, now_ms).0 >= (capacity * 3).div_ceil(4) + operations + lead
    }

    /// Returns the buckets besides `budget` from which a report can be paid now, without charging them. There are none
    /// while the budget has leftover tokens.
    pub fn admit_report(
        &mut self,
        budget: Rate,
        rank: ReportRank,
        operations: u64,
        now_ms: u64,
    ) -> Result<Vec<Rate>, BudgetError> {
        let (key, per_minute) = budget;
        if let Some(wait) = self.throttled_for(key, now_ms) {
            return Err(BudgetError::Throttled(key, wait));
        }
        let rate = key.refill_rate(per_minute, BURST_MS);
        let Some(wait) = self.refill(key, per_minute, now_ms).wait_for_leftover(rate, operations) else {
            return Ok(Vec::new());
        };
        let (ReportRank::First(reporter), Some(share)) = (rank, report_share(budget)) else {
            return Err(BudgetError::Spent(key, wait));
        };
        match self.admit_to_share([budget, share], reporter, operations, now_ms) {
            Ok(own) => Ok([share].into_iter().chain(own).collect()),
            Err(error) => Err(BudgetError::Spent(key, wait.min(error.wait()))),
        }
    }

    /// Checks that a budget and its share can pay for `reporter` now. Returns the stamp's own bucket if that must pay too.
    pub fn admit_to_share(
        &mut self,
        shared @ [_, share]: [Rate; 2],
        reporter: Reporter,
        operations: u64,
        now_ms: u64,
    ) -> Result<Option<Rate>, BudgetError> {
        let refusal = self.refusal(&shared, operations, now_ms);
        if let Some(error) = refusal.filter(|error| !self.is_warming_up(*error, now_ms)) {
            return Err(error);
        }
        let Some(own) = stamp_share(share, reporter) else { return Ok(None) };
        let Some(error) = self.refusal(&[own], operations, now_ms) else { return Ok(Some(own)) };
        match shared.into_iter().filter_map(|rate| self.wait_for_reserve(rate, operations, now_ms)).max() {
            Some(wait) => Err(BudgetError::Spent(share.0, wait.min(error.wait()))),
            None => Ok(None),
        }
    }

    /// Returns the time until a bucket has `operations` on top of the reserve for other stamps.
    fn wait_for_reserve(&self, (key, per_minute): Rate, operations: u64, now_ms: u64) -> Option<Duration> {
        let rate = key.refill_rate(per_minute, BURST_MS);
        let reserve = (rate.capacity() / STAMP_RESERVE_ONE_IN).max(STAMP_RESERVE_MIN);
        self.bucket_at(key, per_minute, now_ms).wait(rate, (reserve + operations).min(rate.capacity()))
    }

    /// Starts or extends a back-off after throttling, and returns its length.
    pub fn back_off(&mut self, key: BudgetKey, retry_after: Option<Duration>, now_ms: u64) -> Duration {
        if let Some(bucket) = self.buckets.get_mut(&key) {
            bucket.clear();
        }
        let pause = retry_after.unwrap_or_else(|| self.default_pause(key, now_ms));
        // Callers treat a zero delay as a permanent failure.
        self.extend_back_off(key, pause.max(THROTTLED_MIN), now_ms)
    }

    fn default_pause(&mut self, key: BudgetKey, now_ms: u64) -> Duration {
        let BudgetKey::HubTwins(hub) = key else { return THROTTLED_DEFAULT };
        // The calls that were in flight together are no repeats. Eight of them would reach the longest pause at once.
        if let Some(remaining) = self.throttled_for(key, now_ms) {
            return remaining;
        }
        let pauses = self.twin_pauses.entry(hub).or_insert(TWIN_PAUSES);
        if self.throttled_until_ms.get(&key).is_none_or(|end_ms| now_ms >= end_ms + millis(THROTTLED_DEFAULT))
        {
            pauses.reset();
        }
        pauses.next_delay()
    }

    /// Makes a back-off last for at least `pause`, and returns its length.
    pub fn extend_back_off(&mut self, key: BudgetKey, pause: Duration, now_ms: u64) -> Duration {
        let pause = self.throttled_for(key, now_ms).unwrap_or_default().max(pause.min(THROTTLED_MAX));
        self.throttled_until_ms.insert(key, now_ms.saturating_add(millis(pause)));
        pause
    }

    /// Returns a refilled copy of a bucket. An unused one has been filling since the term began, so a new leader has
    /// write budget when its fence opens.
    fn bucket_at(&self, key: BudgetKey, per_minute: u64, now_ms: u64) -> TokenBucket {
        let mut bucket = match self.buckets.get(&key) {
            Some(bucket) => *bucket,
            None if key.starts_full() => {
                TokenBucket::full(key.refill_rate(per_minute, BURST_MS), self.started_ms)
            }
            None if self.started_empty || matches!(key, BudgetKey::Writes(_)) => {
                TokenBucket::empty(self.started_ms)
            }
            None => TokenBucket::full(key.refill_rate(per_minute, FIRST_TERM_MS), self.started_ms),
        };
        bucket.refill(key.refill_rate(per_minute, BURST_MS), now_ms);
        bucket
    }

    /// Refills a bucket and returns a copy.
    fn refill(&mut self, key: BudgetKey, per_minute: u64, now_ms: u64) -> TokenBucket {
        let bucket = self.bucket_at(key, per_minute, now_ms);
        self.buckets.insert(key, bucket);
        bucket
    }
}

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
