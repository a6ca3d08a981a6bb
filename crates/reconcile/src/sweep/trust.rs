//! Detects incomplete listings.
//!
//! If a listing lacks implausibly many devices, the sweep reads a sample of them directly. It ignores the
//! listing if the sample contradicts it, which avoids one verification per missing device.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::{DeviceId, EvidenceSource, Revision};

use super::compare::expected_listings;
use super::names::{ListedNames, hash};
use super::report::SweepPlan;
use super::run::{SweepError, SweepRun, damaged};
use crate::azure::gate::Priority;
use crate::node::directory::{STEP_DEVICES, dps_address, is_in_transit};
use crate::term::sweep_results::SweepTarget;

/// A listing is suspicious if it lacks more than this many devices and more than [`MISSING_PERCENT_MAX`].
const MISSING_MAX: u64 = 100;
/// Far above the share that deletions since the last sweep, or query lag, can explain.
const MISSING_PERCENT_MAX: u64 = 10;
/// If half of the missing devices exist, a sample of this size misses that once in a thousand times.
const SAMPLE_SIZE: usize = 32;
/// A listing is wrong if at least one in this many sampled devices exists.
const PRESENT_ONE_IN: usize = 4;

/// Counts the devices that one listing should contain and those that it lacks.
#[derive(Debug, Default)]
struct MissingDevices {
    expected: u64,
    missing: u64,
    /// The missing devices whose mappings came from DPS.
    confirmed: u64,
    /// The missing devices with the smallest hashes: an unbiased sample of bounded size.
    sample: BTreeSet<(u64, DeviceId)>,
}

impl MissingDevices {
    fn add_missing(&mut self, hash: u64, device: &DeviceId) {
        self.missing += 1;
        if self.sample.len() >= SAMPLE_SIZE && self.sample.last().is_some_and(|(largest, _)| *largest <= hash)
        {
            return;
        }
        self.sample.insert((hash, device.clone()));
        if self.sample.len() > SAMPLE_SIZE {
            self.sample.pop_last();
        }
    }

    fn is_suspicious(&self) -> bool {
        let share = self.missing.saturating_mul(100) > self.expected.saturating_mul(MISSING_PERCENT_MAX);
        self.missing > MISSING_MAX && share
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct SampleResult {
    present: usize,
    absent: usize,
    unanswered: usize,
}

impl SampleResult {
    /// Returns the reason to distrust the listing, if any.
    fn distrust_reason(self) -> Option<String> {
        let Self { present, absent, unanswered } = self;
        let answered = present + absent;
        if unanswered > answered {
            return Some(format!(
                "{unanswered} of {} sampled devices could not be read",
                answered + unanswered
            ));
        }
        (present * PRESENT_ONE_IN >= answered && present > 0)
            .then(|| format!("{present} of {answered} sampled devices exist"))
    }
}

impl SweepRun {
    /// Removes the listings that a sample contradicts.
    pub(super) async fn drop_untrusted(
        &self,
        plans: &[SweepPlan],
        mut listed: ListedNames,
        start_revision: Revision,
    ) -> Result<ListedNames, SweepError> {
        let tallies;
        (listed, tallies) = self.count_missing(listed, start_revision).await?;
        for (target, tally) in tallies {
            if !tally.is_suspicious() {
                continue;
            }
            let Some(distrust_reason) = self.sample(target, &tally).await?.distrust_reason() else {
                continue;
            };
            listed.distrust(target);
            // A deleted group keeps its records, but no listing has them. The listings of the hubs still cover its devices.
            if matches!(target, SweepTarget::Scope(_))
                && tally.confirmed == tally.missing
                && tally.missing < tally.expected
            {
                continue;
            }
            if let Some(plan) = plans.iter().find(|plan| plan.target == target) {
                let (missing, expected) = (tally.missing, tally.expected);
                self.skip_target(
                    plan,
                    &format!("its listing lacks {missing} of {expected} devices, and {distrust_reason}"),
                );
                self.term.metrics.record_ignored_listing(&plan.name);
                self.update_report(|report| report.distrusted += 1);
            }
        }
        Ok(listed)
    }

    /// Scans the directory and counts the missing devices of each complete listing.
    async fn count_missing(
        &self,
        mut listed: ListedNames,
        start_revision: Revision,
    ) -> Result<(ListedNames, BTreeMap<SweepTarget, MissingDevices>), SweepError> {
        let (mut tallies, mut page) = (BTreeMap::<SweepTarget, MissingDevices>::new(), 0);
        loop {
            self.ensure_running()?;
            let snapshot = self.term.directory.newest();
            let mut scanned = 0;
            let (seed, end) = (self.seed, snapshot.device_pages());
            let step = berth_edge::scan_pool::run(move || {
                while page < snapshot.device_pages() && scanned < STEP_DEVICES {
                    // The comparison that follows reports damaged rows.
                    let _ = snapshot.devices_in_page(page, |device, mapping| {
                        scanned += 1;
                        let Ok(device) = DeviceId::parse(device) else { return };
                        if mapping.revision > start_revision || is_in_transit(&snapshot, &mapping) {
                            return;
                        }
                        for (target, name) in expected_listings(&device, &mapping) {
                            if !listed.has(target) {
                                continue;
                            }
                            let tally = tallies.entry(target).or_default();
                            tally.expected += 1;
                            if listed.lacks(target, &name) {
                                // The hash depends on the sweep and the target, so each gets a different sample.
                                tally.add_missing(hash(!seed, target, &name), &device);
                                tally.confirmed += u64::from(mapping.evidence.source == EvidenceSource::Dps);
                            }
                        }
                    });
                    page += 1;
                }
                (listed, tallies, page)
            });
            (listed, tallies, page) = step.await.map_err(damaged)?;
            if page >= end {
                return Ok((listed, tallies));
            }
        }
    }

    async fn sample(&self, target: SweepTarget, tally: &MissingDevices) -> Result<SampleResult, SweepError> {
        let mut sampled = SampleResult::default();
        for (_, device) in &tally.sample {
            match self.exists(target, device).await? {
                Some(true) => sampled.present += 1,
                Some(false) => sampled.absent += 1,
                None => sampled.unanswered += 1,
            }
        }
        Ok(sampled)
    }

    /// Reads a device directly. Returns `None` if that fails or the device no longer belongs to the target.
    async fn exists(&self, target: SweepTarget, device: &DeviceId) -> Result<Option<bool>, SweepError> {
        let snapshot = self.term.directory.newest();
        let Some(mapping) = snapshot.device(device).map_err(damaged)? else { return Ok(None) };
        Ok(match target {
            SweepTarget::Hub(no) => {
                let Some(hub) = snapshot.topology().hub(no) else { return Ok(None) };
                let identity = self
                    .retry(&[self.hub_cost(hub)], || {
                        self.term.azure.identity(hub, device, Priority::Immediate)
                    })
                    .await?;
                identity.ok().map(|identity| identity != ObservedIdentity::Missing)
            }
            SweepTarget::Scope(no) => {
                let address = dps_address(&snapshot, device, &mapping).ok();
                let Some((scope, id)) = address.filter(|(scope, _)| scope.no == no) else { return Ok(None) };
                let read = || self.term.azure.registration(scope, &id, Priority::Immediate);
                self.retry(&[self.dps_cost(scope)], read)
                    .await?
                    .ok()
                    .map(|state| state != ObservedRegistration::NotEnrolled)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(n: u64) -> DeviceId {
        format!("d-{n}").parse().unwrap()
    }

    fn tally(expected: u64, missing: u64) -> MissingDevices {
        let mut tally = MissingDevices { expected, ..MissingDevices::default() };
        (0..missing).for_each(|n| tally.add_missing(n, &device(n)));
        tally
    }

    #[test]
    fn suspicion_needs_large_count_and_large_share() {
        assert!(!tally(100, 100).is_suspicious(), "this many are verified individually");
        assert!(tally(101, 101).is_suspicious());
        assert!(tally(1_009, 101).is_suspicious());
        assert!(!tally(1_010, 101).is_suspicious(), "a tenth may be missing");
        assert!(!tally(0, 0).is_suspicious());
    }

    #[test]
    fn sample_is_bounded_and_independent_of_order() {
        let (mut one, mut other) = (MissingDevices::default(), MissingDevices::default());
        for n in 0..1_000 {
            one.add_missing(hash(1, SweepTarget::Hub(berth_core::HubNo(1)), &n.to_string()), &device(n));
        }
        for n in (0..1_000).rev() {
            other.add_missing(hash(1, SweepTarget::Hub(berth_core::HubNo(1)), &n.to_string()), &device(n));
        }
        assert_eq!((one.missing, one.sample.len()), (1_000, SAMPLE_SIZE));
        assert_eq!(one.sample, other.sample);
        let early = one.sample.iter().filter(|(_, sampled)| (0..500).any(|n| device(n) == *sampled)).count();
        assert!((4..=28).contains(&early), "{early} of the first half");
    }

    #[test]
    fn sample_objects_if_devices_exist_or_reads_fail() {
        let distrust_reason =
            |present, absent, unanswered| SampleResult { present, absent, unanswered }.distrust_reason();
        assert_eq!(distrust_reason(0, 32, 0), None);
        assert_eq!(distrust_reason(7, 25, 0), None, "a query may lag");
        assert_eq!(distrust_reason(8, 24, 0).unwrap(), "8 of 32 sampled devices exist");
        assert_eq!(distrust_reason(32, 0, 0).unwrap(), "32 of 32 sampled devices exist");
        assert_eq!(distrust_reason(0, 16, 16), None);
        assert_eq!(distrust_reason(0, 15, 17).unwrap(), "17 of 32 sampled devices could not be read");
        assert_eq!(distrust_reason(0, 0, 32).unwrap(), "32 of 32 sampled devices could not be read");
    }
}
