//! Selects a uniform, deterministic sample of members whose enrollments a plan can inspect.

use std::collections::BTreeMap;

use super::Sample;

/// Sample size. If no sampled member has a problem, fewer than 6% of all members have it, with 95%
/// confidence.
pub const PLAN_ENROLLMENTS_MAX: usize = 50;

/// A sample of the members whose enrollments Berth can read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
// RENAME Drawn=EnrollmentSample
pub struct Drawn {
    /// Number of members from which the sample is taken.
    // RENAME of=population
    pub of: u64,
    /// The members with the lowest digests, which is a pseudorandom choice.
    lowest: BTreeMap<u64, Sample>,
}

impl Drawn {
    /// Returns the sampled members. Any prefix is also a uniform sample.
    pub fn samples(&self) -> impl Iterator<Item = &Sample> {
        self.lowest.values()
    }

    /// Counts a member, and keeps it if its digest is among the lowest.
    pub(super) fn offer(&mut self, digest: u64, sample: &Sample) {
        self.of += 1;
        let is_full = self.lowest.len() >= PLAN_ENROLLMENTS_MAX;
        if is_full && self.lowest.last_key_value().is_some_and(|(highest, _)| digest >= *highest) {
            return;
        }
        self.lowest.insert(digest, sample.clone());
        if self.lowest.len() > PLAN_ENROLLMENTS_MAX {
            self.lowest.pop_last();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::digest_of;
    use super::*;

    fn sample_from(ordinals: impl Iterator<Item = u64>) -> Drawn {
        let mut sample = Drawn::default();
        for ordinal in ordinals {
            let device = crate::DeviceId::parse(&format!("unit-{ordinal:06}")).unwrap();
            sample.offer(digest_of(&device), &Sample { ordinal, device });
        }
        sample
    }

    #[test]
    fn sample_is_uniform_and_order_independent() {
        let all = sample_from(0..10_000);
        assert_eq!((all.of, all.samples().count()), (10_000, PLAN_ENROLLMENTS_MAX));
        assert_eq!(all, sample_from((0..10_000).rev()));
        let in_first_half = all.samples().filter(|sample| sample.ordinal < 5_000).count();
        assert!((12..=38).contains(&in_first_half), "{in_first_half} of 50 are from the first half");
        assert_eq!(sample_from(0..7).samples().count(), 7, "a small population is sampled in full");
    }
}
