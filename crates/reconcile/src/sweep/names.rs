//! The names in Azure's listings, stored as hashes so that millions of devices fit in little memory.

use std::collections::BTreeSet;

use berth_core::{HubNo, ScopeNo};
use xxhash_rust::xxh3::Xxh3;

use crate::term::sweep_results::SweepTarget;

/// Maximum hashes in memory (64 MiB). Any single target fits: Azure allows 1,000,000 devices per hub, and as
/// many enrollments and registrations per DPS instance.
pub const HASHES_MAX: usize = 8 * 1024 * 1024;

/// Hashes a name at a target. A collision can hide a missing device until the next sweep, which uses another
/// seed.
pub fn hash(seed: u64, target: SweepTarget, name: &str) -> u64 {
    let mut hasher = Xxh3::with_seed(seed);
    let (kind, no) = match target {
        SweepTarget::Scope(ScopeNo(no)) => (0u8, u32::from(no)),
        SweepTarget::Hub(HubNo(no)) => (1, no),
    };
    hasher.update(&[kind]);
    hasher.update(&no.to_le_bytes());
    hasher.update(name.as_bytes());
    hasher.digest()
}

/// The names at all targets that were listed completely.
#[derive(Debug)]
pub struct ListedNames {
    seed: u64,
    targets: BTreeSet<SweepTarget>,
    /// Sorted.
    hashes: Vec<u64>,
}

impl ListedNames {
    pub fn new(seed: u64, listings: impl IntoIterator<Item = (SweepTarget, Vec<u64>)>) -> Self {
        let (mut targets, mut hashes) = (BTreeSet::new(), Vec::new());
        for (target, mut listing) in listings {
            targets.insert(target);
            hashes.append(&mut listing);
        }
        hashes.sort_unstable();
        Self { seed, targets, hashes }
    }

    pub fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    pub fn has(&self, target: SweepTarget) -> bool {
        self.targets.contains(&target)
    }

    pub fn distrust(&mut self, target: SweepTarget) {
        self.targets.remove(&target);
    }

    /// Returns true if the target was listed completely and its listing lacks `name`.
    pub fn lacks(&self, target: SweepTarget, name: &str) -> bool {
        self.targets.contains(&target) && self.hashes.binary_search(&hash(self.seed, target, name)).is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_listings_report_missing_names() {
        let (a, b, other) =
            (SweepTarget::Hub(HubNo(1)), SweepTarget::Scope(ScopeNo(1)), SweepTarget::Hub(HubNo(2)));
        let listing =
            |target, names: &[&str]| (target, names.iter().map(|name| hash(9, target, name)).collect());
        let mut listed = ListedNames::new(9, [listing(a, &["d-1", "d-3"]), listing(b, &["d-2"])]);
        assert!(!listed.lacks(a, "d-1") && !listed.lacks(a, "d-3") && !listed.lacks(b, "d-2"));
        assert!(listed.lacks(a, "d-2") && listed.lacks(b, "d-1") && listed.lacks(a, "D-1"));
        assert!(!listed.lacks(other, "d-1"), "it was not listed");
        assert!(listed.has(a) && !listed.has(other));
        listed.distrust(a);
        assert!(!listed.has(a) && !listed.lacks(a, "d-2") && listed.lacks(b, "d-1"));
        assert!(ListedNames::new(9, []).is_empty());
    }
}
