//! Matches observed changes to writes of unknown outcome.

use std::collections::BTreeMap;

use super::{Device, Hub, Op, OpKind, OpOutcome};

/// A change that lookups showed but no acknowledged write accounts for.
pub(super) struct RevealedChange {
    pub revision: u64,
    /// The observed part of the change.
    pub items: BTreeMap<Device, Hub>,
    /// Response time of the first lookup that showed the change.
    pub first_returned_ns: u64,
}

/// Matches each change to a distinct write.
///
/// Returns, for each change, the write's index in `ops` and whether it was the only candidate. Fails with the
/// revision of a change that has no match.
pub(super) fn match_writes(
    ops: &[Op],
    revealed: &[RevealedChange],
    floor: impl Fn(u64) -> u64,
) -> Result<Vec<(usize, bool)>, u64> {
    let unknown: Vec<usize> = (0..ops.len()).filter(|&index| is_unknown_write(&ops[index])).collect();
    // Index the writes by item to avoid a full scan for each change.
    let mut by_item: BTreeMap<(Device, Hub), Vec<usize>> = BTreeMap::new();
    for &index in &unknown {
        if let OpKind::Write { items, .. } = &ops[index].kind {
            items.iter().for_each(|item| by_item.entry(*item).or_default().push(index));
        }
    }
    let candidates: Vec<Vec<usize>> = revealed
        .iter()
        .map(|change| {
            let Some((device, hub)) = change.items.iter().next() else { return Vec::new() };
            let writes = by_item.get(&(*device, *hub)).map_or(&[][..], Vec::as_slice);
            let fits = |index: &usize| {
                let op = &ops[*index];
                let OpKind::Write { items, .. } = &op.kind else { return false };
                let covers = change.items.iter().all(|(d, h)| items.contains(&(*d, *h)));
                covers && op.invoked_ns < change.first_returned_ns && floor(op.invoked_ns) < change.revision
            };
            writes.iter().copied().filter(fits).collect()
        })
        .collect();
    // Bipartite matching with Kuhn's algorithm. The graph is small and sparse.
    let mut owner: BTreeMap<usize, usize> = BTreeMap::new();
    for (index, change) in revealed.iter().enumerate() {
        let mut tried = BTreeMap::new();
        if !augment(index, &candidates, &mut owner, &mut tried) {
            return Err(change.revision);
        }
    }
    let mut chosen: Vec<(usize, bool)> = candidates.iter().map(|c| (0, c.len() == 1)).collect();
    for (write, index) in owner {
        chosen[index].0 = write;
    }
    Ok(chosen)
}

fn augment(
    index: usize,
    candidates: &[Vec<usize>],
    owner: &mut BTreeMap<usize, usize>,
    tried: &mut BTreeMap<usize, ()>,
) -> bool {
    for &write in &candidates[index] {
        if tried.insert(write, ()).is_some() {
            continue;
        }
        let free = match owner.get(&write).copied() {
            None => true,
            Some(other) => augment(other, candidates, owner, tried),
        };
        if free {
            owner.insert(write, index);
            return true;
        }
    }
    false
}

fn is_unknown_write(op: &Op) -> bool {
    matches!(op.kind, OpKind::Write { outcome: OpOutcome::Unknown, .. })
}
