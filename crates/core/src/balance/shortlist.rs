//! Orders the targets for devices without a scope, which can move to any hub of their pool.
//!
//! Among targets of one class, the emptiest accepts a step if any does. The solver therefore compares only the
//! emptiest of each class, instead of all hubs.

use std::collections::BTreeSet;

/// A target that can take a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Candidate {
    pub(super) class: i64,
    pub(super) fill: i64,
    /// The position in the solver's list.
    pub(super) hub: usize,
}

type Groups = BTreeSet<(usize, Candidate)>;

#[derive(Clone, Default)]
pub(super) struct Shortlist {
    by_stamp: Groups,
    /// The leading candidates of each stamp that has free seats.
    by_pool: Groups,
}

/// Returns the emptiest candidate of each class in `group`.
fn leading(groups: &Groups, group: usize) -> impl Iterator<Item = Candidate> {
    let first = move |class| {
        let (found, candidate) =
            groups.range((group, Candidate { class, ..Candidate::default() })..).next()?;
        (*found == group).then_some(*candidate)
    };
    std::iter::successors(first(0), move |previous| first(previous.class + 1))
}

impl Shortlist {
    /// Replaces a hub's entry. `is_open` is true if the stamp now accepts devices from other stamps.
    pub(super) fn replace(
        &mut self,
        (pool, stamp): (usize, usize),
        (old, new): (Option<Candidate>, Option<Candidate>),
        is_open: bool,
    ) {
        leading(&self.by_stamp, stamp).for_each(|candidate| _ = self.by_pool.remove(&(pool, candidate)));
        if let Some(old) = old {
            self.by_stamp.remove(&(stamp, old));
        }
        self.by_stamp.extend(new.map(|new| (stamp, new)));
        if is_open {
            self.by_pool.extend(leading(&self.by_stamp, stamp).map(|candidate| (pool, candidate)));
        }
    }

    /// Returns the positions of the hubs that can be the best target for a source in this stamp.
    pub(super) fn targets(&self, pool: usize, stamp: usize) -> impl Iterator<Item = usize> {
        leading(&self.by_pool, pool).chain(leading(&self.by_stamp, stamp)).map(|candidate| candidate.hub)
    }
}
