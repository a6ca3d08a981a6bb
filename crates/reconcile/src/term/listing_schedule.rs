//! Decides when the leader lists a scope's groups for its backlog. A page costs as much as one single read.

use std::time::Duration;

use berth_core::Backoff;

/// The waits after full listings that have cost more than single reads would, as when apps call many deleted devices.
const FRUITLESS_DELAYS: Backoff = Backoff::new(Duration::from_mins(10), Duration::from_hours(24));
/// Fewer moves are read singly as fast as a listing would find them.
const PRICE_MIN: u64 = 10;
/// The pause after pages that do not show the moves yet.
const LAG_PAUSE: Duration = Duration::from_secs(2);
/// Samples miss a slow departure from a dead hub, so a listing that has found one is repeated after this time.
const REPEAT_DELAY: Duration = Duration::from_secs(30);
const REPEAT_DELAY_MAX: Duration = Duration::from_mins(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// All groups, because the backlog has a device for each of their pages.
    Full,
    /// As many pages as single reads have found moves. Each repair pays for another.
    Paid,
}

/// The expected pages of a scope's groups.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cost {
    pub(crate) all: u64,
    pub(crate) one_group: u64,
}

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Tally {
    pub(crate) pages: u64,
    pub(crate) repaired: u64,
    /// The repaired devices that have left a hub that is down.
    pub(crate) departed: u64,
    /// A page has lacked a move that a single read had found.
    pub(crate) lags: bool,
}

impl Tally {
    pub(crate) fn is_fruitful(&self) -> bool {
        self.repaired >= self.pages.max(1)
    }
}

/// All times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    is_running: bool,
    full_not_before: Duration,
    fruitless: u32,
    repeat_at: Option<Duration>,
    last_end: Option<Duration>,
    /// The moves that single reads have found since the backlog was last empty, less the pages that they have paid for.
    credit: u64,
    /// The paid listings in that time that have found too little. Each doubles the price, because the moves may be
    /// those of individually enrolled devices, which no page shows.
    unpaid: u32,
    paid_not_before: Duration,
}

impl Schedule {
    pub(crate) fn note_move(&mut self) {
        self.credit = self.credit.saturating_add(1);
    }

    /// Ends the wait after a fruitless listing, because a sample has shown that devices are leaving.
    pub(crate) fn note_departures(&mut self) {
        self.full_not_before = Duration::ZERO;
    }

    /// Returns true if a paid listing may read another page.
    pub(crate) fn can_pay(&self, tally: &Tally) -> bool {
        tally.pages < self.credit + tally.repaired && !(tally.lags && tally.repaired == 0)
    }

    /// Returns the listing that starts now, if any.
    pub(crate) fn start(&mut self, now: Duration, backlog: u64, cost: Cost) -> Option<Extent> {
        if self.is_running {
            return None;
        }
        if backlog == 0 {
            (self.credit, self.unpaid) = (0, 0);
        }
        let price = cost.one_group.max(PRICE_MIN);
        let is_paid = backlog >= price && self.credit >= price << self.unpaid.min(20);
        let is_repeat = self.repeat_at.take_if(|at| *at <= now).is_some();
        let extent = if is_repeat || (backlog >= cost.all && self.full_not_before <= now) {
            Some(Extent::Full)
        } else {
            (is_paid && self.paid_not_before <= now).then_some(Extent::Paid)
        };
        self.is_running = extent.is_some();
        extent
    }

    pub(crate) fn finish(&mut self, now: Duration, extent: Extent, tally: &Tally) {
        // The repeats of a slower departure are further apart, so that each page still finds about one device.
        // A listing just after another finds few devices however fast they leave, so the rate decides.
        let window =
            self.last_end.replace(now).map_or(REPEAT_DELAY, |end| now.saturating_sub(end).min(REPEAT_DELAY));
        if tally.departed > 0 {
            let delay = window.mul_f64(tally.pages as f64 / tally.departed as f64);
            self.repeat_at = Some(now + delay.clamp(REPEAT_DELAY, REPEAT_DELAY_MAX));
        }
        self.is_running = false;
        if tally.is_fruitful() {
            *self = Self { repeat_at: self.repeat_at, last_end: self.last_end, ..Self::default() };
        } else if extent == Extent::Full {
            self.full_not_before = now + FRUITLESS_DELAYS.delay(self.fruitless);
            self.fruitless = self.fruitless.saturating_add(1);
        } else {
            self.credit = self.credit.saturating_sub(tally.pages);
            self.unpaid += u32::from(!tally.lags);
            self.paid_not_before = now + LAG_PAUSE;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const COST: Cost = Cost { all: 300, one_group: 30 };

    /// Finds one move in each of `moves` seconds beside a backlog. Returns the pages of the paid listings.
    fn paid_pages(moves: u64, pages_max: u64, lags: bool) -> u64 {
        let mut schedule = Schedule::default();
        let mut pages = 0;
        for now in (0..moves).map(Duration::from_secs) {
            schedule.note_move();
            let Some(extent) = schedule.start(now, 100, COST) else { continue };
            let mut tally = Tally::default();
            while tally.pages < pages_max && schedule.can_pay(&tally) {
                tally = Tally { pages: tally.pages + 1, lags, ..tally };
            }
            pages += tally.pages;
            schedule.finish(now, extent, &tally);
        }
        pages
    }

    proptest! {
        #[test]
        fn paid_listings_cost_no_more_than_their_moves(moves in 0..2_000_u64, pages in 1..500_u64, lags: bool) {
            prop_assert!(paid_pages(moves, pages, lags) <= moves);
        }
    }

    #[test]
    fn moves_that_no_page_shows_cost_few_listings() {
        assert!(paid_pages(10_000, 1, false) < 10);
    }

    #[test]
    fn backlog_without_moves_starts_no_paid_listing() {
        assert_eq!(Schedule::default().start(Duration::ZERO, COST.all - 1, COST), None);
    }

    #[test]
    fn listing_just_after_another_does_not_postpone_the_repeat() {
        let mut schedule = Schedule::default();
        let second = Duration::from_secs(1);
        for (now, departed) in [(Duration::ZERO, 150), (second, 5)] {
            schedule.finish(
                now,
                Extent::Full,
                &Tally { pages: 40, repaired: departed, departed, lags: false },
            );
        }
        assert_eq!(schedule.start(second + REPEAT_DELAY, 0, COST), Some(Extent::Full));
    }

    #[test]
    fn slower_departure_is_listed_less_often() {
        for (departed, delay) in [(50, REPEAT_DELAY), (10, 4 * REPEAT_DELAY)] {
            let mut schedule = Schedule::default();
            let tally = Tally { pages: 40, repaired: departed, departed, lags: false };
            schedule.finish(Duration::ZERO, Extent::Full, &tally);
            assert_eq!(schedule.start(delay / 2, 0, COST), None);
            assert_eq!(schedule.start(delay, 0, COST), Some(Extent::Full));
        }
    }
}
