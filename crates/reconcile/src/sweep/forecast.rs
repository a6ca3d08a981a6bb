//! Estimates the time that a sweep's listings still need.
//!
//! A listing does not state its length, so the estimate rests on the directory's device counts.

use super::report::SweepPlan;
use crate::term::sweep_results::SweepTarget;

/// The counts are of no use once Azure exceeds them by more than one in this many devices.
const EXCESS_ONE_IN: u64 = 10;

pub(super) struct Forecast {
    /// The unfinished listings, with their remaining pages and the rows read so far.
    listings: Vec<(SweepPlan, u64)>,
    /// The directory's devices at the targets.
    devices: u64,
}

impl Forecast {
    pub(super) fn new(plans: &[SweepPlan]) -> Self {
        let count =
            |is_hub| plans.iter().filter(|plan| plan.is_hub() == is_hub).map(|plan| plan.devices).sum();
        let devices = u64::max(count(true), count(false));
        Self { listings: plans.iter().map(|plan| (plan.clone(), 0)).collect(), devices }
    }

    /// Records a page that is not the last one. Later pages are expected to have as many rows.
    pub(super) fn add_page(&mut self, target: SweepTarget, rows: u64) {
        if let Some((plan, read)) = self.listings.iter_mut().find(|(plan, _)| plan.target == target) {
            *read += rows;
            plan.pages = plan.devices.saturating_sub(*read).div_ceil(rows.max(1));
        }
    }

    pub(super) fn finish(&mut self, target: SweepTarget) {
        self.listings.retain(|(plan, _)| plan.target != target);
    }

    /// Returns `None` if the directory is empty, or Azure has shown many more devices.
    pub(super) fn remaining_ms(&self, new_devices: u64) -> Option<u64> {
        let excess: u64 = self.listings.iter().map(|(plan, read)| read.saturating_sub(plan.devices)).sum();
        let has_count = self.devices > 0 && excess.max(new_devices) <= self.devices / EXCESS_ONE_IN;
        has_count.then(|| SweepPlan::total_ms(self.listings.iter().map(|(plan, _)| plan)))
    }
}

#[cfg(test)]
mod tests {
    use berth_core::{HubNo, ScopeNo};

    use super::*;

    const SCOPE: SweepTarget = SweepTarget::Scope(ScopeNo(1));
    const HUB: SweepTarget = SweepTarget::Hub(HubNo(1));

    /// Each target lists one page of 100 rows a second.
    fn forecast(devices: u64) -> Forecast {
        let plan =
            |target| SweepPlan { target, name: String::new(), devices, pages: devices / 100, per_minute: 60 };
        Forecast::new(&[plan(SCOPE), plan(HUB)])
    }

    #[test]
    fn hubs_take_their_time_after_scopes() {
        let mut forecast = forecast(10_000);
        assert_eq!(forecast.remaining_ms(0), Some(200_000));
        forecast.finish(SCOPE);
        assert_eq!(forecast.remaining_ms(0), Some(100_000));
    }

    #[test]
    fn estimate_follows_the_page_size() {
        let mut forecast = forecast(10_000);
        forecast.add_page(SCOPE, 1_000);
        assert_eq!(forecast.remaining_ms(0), Some(109_000));
    }

    #[test]
    fn empty_directory_gives_no_estimate() {
        assert_eq!(forecast(0).remaining_ms(0), None);
    }

    #[test]
    fn only_many_new_devices_end_the_estimate() {
        assert!(forecast(10_000).remaining_ms(1_000).is_some());
        assert_eq!(forecast(10_000).remaining_ms(1_001), None);
    }

    #[test]
    fn long_listing_ends_the_estimate() {
        let mut forecast = forecast(500);
        forecast.add_page(HUB, 1_000);
        assert_eq!(forecast.remaining_ms(0), None);
    }
}
