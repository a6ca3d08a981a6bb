//! Listings that are not to be gone by: one that lacks an implausible share of a place's devices is compared with what the
//! place says of some of them, one by one, before each of the others is asked about.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::reconcile::{IdentitySeen, RegistrationSeen, Why};
use berth_core::{DeviceId, Revision};

use super::super::whom_to_ask;
use super::compare;
use super::list::{at_scope, damaged};
use super::pace::Stop;
use super::report::SweepPlan;
use super::run::{Run, STEP_DEVICES};
use super::seen::{Listed, Seen, hash};
use super::settle::{READS_OF_DPS, TRIES_MAX, worth_a_try};

/// A listing that lacks more devices than this, and the share below, is looked into. Fewer are sooner asked about one by
/// one.
const LACKING_MAX: u64 = 100;
/// Share of a place's devices, in percent, that may be missing from a listing that is taken as it is: far more than devices
/// that were removed unseen since the last sweep, or than those that a query does not show yet.
const LACKING_PERCENT_MAX: u64 = 10;
/// Devices of a doubtful listing that are looked for one by one: with a listing that is wrong about half of what it lacks,
/// one such sample in a thousand would not tell.
const SAMPLE: usize = 32;
/// A listing is wrong where one in so many of the devices that it lacks is there all the same.
const THERE_ONE_IN: usize = 4;

/// Devices that a place should have shown, and how many of them it did not.
#[derive(Debug, Default)]
struct Tally {
    expected: u64,
    lacking: u64,
    /// Those with the smallest hashes: a sample that nothing about the devices has a part in, and that needs no more room.
    sample: BTreeSet<(u64, DeviceId)>,
}

impl Tally {
    fn lacks(&mut self, hash: u64, device: &DeviceId) {
        self.lacking += 1;
        if self.sample.len() >= SAMPLE && self.sample.last().is_some_and(|(largest, _)| *largest <= hash) {
            return;
        }
        self.sample.insert((hash, device.clone()));
        if self.sample.len() > SAMPLE {
            self.sample.pop_last();
        }
    }

    fn is_doubtful(&self) -> bool {
        let share = self.lacking.saturating_mul(100) > self.expected.saturating_mul(LACKING_PERCENT_MAX);
        self.lacking > LACKING_MAX && share
    }
}

/// What was found of a sample.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Sampled {
    there: usize,
    absent: usize,
    unanswered: usize,
}

impl Sampled {
    /// What speaks against going by the listing.
    fn objection(self) -> Option<String> {
        let Self { there, absent, unanswered } = self;
        let answered = there + absent;
        if unanswered > answered {
            return Some(format!(
                "{unanswered} of {} that were looked for got no answer",
                answered + unanswered
            ));
        }
        (there * THERE_ONE_IN >= answered && there > 0)
            .then(|| format!("{there} of {answered} that were looked for are there"))
    }
}

impl Run {
    /// What was seen, without the listings that their place's own word on single devices contradicts.
    pub(super) async fn trusted(
        &self,
        places: &[SweepPlan],
        mut seen: Seen,
        began: Revision,
    ) -> Result<Seen, Stop> {
        for (place, tally) in self.tally(&seen, began).await? {
            if !tally.is_doubtful() {
                continue;
            }
            let Some(objection) = self.sample(place, &tally).await?.objection() else { continue };
            seen.distrust(place);
            if let Some(at) = places.iter().find(|at| at.place == place) {
                let (lacking, expected) = (tally.lacking, tally.expected);
                self.gap(at, &format!("its listing lacks {lacking} of {expected} devices, and {objection}"));
                self.inner.metrics.distrusted(&at.name);
                self.tell(|report| report.distrusted += 1);
            }
        }
        Ok(seen)
    }

    /// Walks over all devices and counts, for each place that was listed to its end, what it did not show.
    async fn tally(&self, seen: &Seen, began: Revision) -> Result<BTreeMap<Listed, Tally>, Stop> {
        let (mut tallies, mut page) = (BTreeMap::<Listed, Tally>::new(), 0);
        loop {
            self.check()?;
            let (snapshot, mut looked) = (self.inner.directory.newest(), 0);
            while page < snapshot.device_pages() && looked < STEP_DEVICES {
                // Damaged rows are told of by the walk that follows.
                let _ = snapshot.devices_in_page(page, |device, mapping| {
                    looked += 1;
                    let Ok(device) = DeviceId::parse(device) else { return };
                    if mapping.revision > began {
                        return;
                    }
                    for (place, name) in compare::shown_by(&device, &mapping) {
                        if !seen.has(place) {
                            continue;
                        }
                        let tally = tallies.entry(place).or_default();
                        tally.expected += 1;
                        if seen.lacks(place, &name) {
                            // Another hash than that of the listing: two sweeps have two samples, and so have two places.
                            tally.lacks(hash(!self.seed, place, &name), &device);
                        }
                    }
                });
                page += 1;
            }
            if page >= snapshot.device_pages() {
                return Ok(tallies);
            }
            drop(snapshot);
            tokio::task::yield_now().await;
        }
    }

    async fn sample(&self, place: Listed, tally: &Tally) -> Result<Sampled, Stop> {
        let mut sampled = Sampled::default();
        for (_, device) in &tally.sample {
            match self.is_there(place, device).await? {
                Some(true) => sampled.there += 1,
                Some(false) => sampled.absent += 1,
                None => sampled.unanswered += 1,
            }
        }
        Ok(sampled)
    }

    /// Whether a place has a device, by its own word on it; none where it does not say, or is no longer to be asked.
    async fn is_there(&self, place: Listed, device: &DeviceId) -> Result<Option<bool>, Stop> {
        for _ in 0..TRIES_MAX {
            let snapshot = self.inner.directory.newest();
            let Some(mapping) = snapshot.device(device).map_err(damaged)? else { return Ok(None) };
            let answer = match place {
                Listed::Hub(no) => {
                    let Some(hub) = snapshot.topology().hub(no) else { return Ok(None) };
                    self.leave_of_hub(hub).await?;
                    let identity = self.inner.ask_identity(self.term, hub, device).await;
                    identity.map(|seen| seen != IdentitySeen::Missing)
                }
                Listed::Scope(no) => {
                    let Ok((scope, registration)) = whom_to_ask(&snapshot, device, &mapping) else {
                        return Ok(None);
                    };
                    if scope.no != no {
                        return Ok(None);
                    }
                    self.inner.spare(self.term, at_scope(&self.inner.quotas, scope), READS_OF_DPS).await?;
                    let record = self.inner.ask_dps(self.term, Why::Sweep, scope, &registration).await;
                    record.map(|seen| seen != RegistrationSeen::NotEnrolled)
                }
            };
            match answer {
                Ok(is_there) => return Ok(Some(is_there)),
                Err(no_answer) => match worth_a_try(&no_answer.told().0) {
                    Some(wait) => self.inner.wait(self.term, wait).await?,
                    None => return Ok(None),
                },
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(n: u64) -> DeviceId {
        format!("d-{n}").parse().unwrap()
    }

    fn tally(expected: u64, lacking: u64) -> Tally {
        let mut tally = Tally { expected, ..Tally::default() };
        (0..lacking).for_each(|n| tally.lacks(n, &device(n)));
        tally
    }

    #[test]
    fn only_a_large_number_and_a_large_share_are_in_doubt() {
        assert!(!tally(100, 100).is_doubtful(), "so many are asked about one by one");
        assert!(tally(101, 101).is_doubtful());
        assert!(tally(1_009, 101).is_doubtful());
        assert!(!tally(1_010, 101).is_doubtful(), "a tenth may be");
        assert!(!tally(0, 0).is_doubtful());
    }

    #[test]
    fn a_sample_is_bounded_and_depends_on_hashes_alone() {
        let (mut one, mut other) = (Tally::default(), Tally::default());
        for n in 0..1_000 {
            one.lacks(hash(1, Listed::Hub(berth_core::HubNo(1)), &n.to_string()), &device(n));
        }
        for n in (0..1_000).rev() {
            other.lacks(hash(1, Listed::Hub(berth_core::HubNo(1)), &n.to_string()), &device(n));
        }
        assert_eq!((one.lacking, one.sample.len()), (1_000, SAMPLE));
        assert_eq!(one.sample, other.sample);
        let early = one.sample.iter().filter(|(_, of)| (0..500).any(|n| device(n) == *of)).count();
        assert!((4..=28).contains(&early), "{early} of the first half");
    }

    #[test]
    fn a_sample_objects_where_devices_are_there_or_nobody_answers() {
        let told = |there, absent, unanswered| Sampled { there, absent, unanswered }.objection();
        assert_eq!(told(0, 32, 0), None);
        assert_eq!(told(7, 25, 0), None, "a query may lag");
        assert_eq!(told(8, 24, 0).unwrap(), "8 of 32 that were looked for are there");
        assert_eq!(told(32, 0, 0).unwrap(), "32 of 32 that were looked for are there");
        assert_eq!(told(0, 16, 16), None);
        assert_eq!(told(0, 15, 17).unwrap(), "17 of 32 that were looked for got no answer");
        assert_eq!(told(0, 0, 32).unwrap(), "32 of 32 that were looked for got no answer");
    }
}
