//! Reports a history that fails the check: saves it, and prints its smallest violating part.

use std::collections::BTreeSet;
use std::io::{BufWriter, Write};
use std::path::PathBuf;

use super::{Device, HistorySummary, Op, OpKind, OpOutcome, Violation, check};

/// Shrinking a long history can take quadratic time, so it ends after checking this many operations.
const SHRINK_OPS_MAX: usize = 3_000_000;

/// Checks a history.
///
/// # Panics
/// If the history is not linearizable. The message holds the smallest violating part and the path of the full history.
pub fn assert_linearizable(ops: &[Op], seed: u64) -> HistorySummary {
    let violations = match check(ops) {
        Ok(summary) => return summary,
        Err(violations) => violations,
    };
    violations.iter().for_each(|violation| eprintln!("{violation}"));
    let path = save(ops, seed).expect("cannot save the history");
    let part: Vec<String> = smallest_part(ops, &violations[0]).iter().map(|op| format!("{op:?}")).collect();
    panic!(
        "the history is not linearizable, seed {seed}; saved to {}\nsmallest violating part:\n{}",
        path.display(),
        part.join("\n")
    );
}

fn save(ops: &[Op], seed: u64) -> std::io::Result<PathBuf> {
    let prefix = format!("berth-history-{seed}-");
    let (file, path) = tempfile::Builder::new().prefix(&prefix).suffix(".txt").tempfile()?.keep()?;
    let mut file = BufWriter::new(file);
    ops.iter().try_for_each(|op| writeln!(file, "{op:?}"))?;
    file.flush()?;
    Ok(path)
}

/// Removes operations for as long as the same violation remains (delta debugging).
///
/// A change that a remaining lookup shows keeps its write. Otherwise the part would show violations that never happened.
pub fn smallest_part(ops: &[Op], violation: &Violation) -> Vec<Op> {
    let still_fails = |part: &[Op]| check(part).is_err_and(|found| found.contains(violation));
    let mut part = ops.to_vec();
    part.sort_by_key(|op| op.invoked_ns);
    if let Some(device) = device_of(ops, violation) {
        let projected: Vec<Op> = part.iter().filter_map(|op| project(op, device)).collect();
        if still_fails(&projected) {
            part = projected;
        }
    }
    let written = revisions_written(&part);
    let is_explained = |part: &[Op]| {
        let kept = revisions_written(part);
        changes_seen(part).all(|(_, revision)| kept.contains(&revision) || !written.contains(&revision))
    };
    let mut size = part.len().div_ceil(2);
    let mut checked = 0;
    while size > 0 {
        let before = part.len();
        for start in (0..before).step_by(size).rev() {
            checked += part.len();
            if checked > SHRINK_OPS_MAX {
                return part;
            }
            let shorter = [&part[..start], &part[part.len().min(start + size)..]].concat();
            if is_explained(&shorter) && still_fails(&shorter) {
                part = shorter;
            }
        }
        if part.len() == before {
            size /= 2;
        }
    }
    part
}

fn revisions_written(ops: &[Op]) -> BTreeSet<u64> {
    let revision = |op: &Op| match op.kind {
        OpKind::Write { outcome: OpOutcome::Accepted { revision }, .. } => Some(revision),
        _ => None,
    };
    ops.iter().filter_map(revision).collect()
}

/// The device and revision of every change that a lookup shows.
fn changes_seen(ops: &[Op]) -> impl Iterator<Item = (Device, u64)> {
    let items = ops.iter().flat_map(|op| match &op.kind {
        OpKind::Read { items, .. } => items.as_slice(),
        _ => &[],
    });
    items.filter_map(|(device, seen)| Some((*device, (*seen)?.revision)))
}

fn device_of(ops: &[Op], violation: &Violation) -> Option<Device> {
    match violation {
        Violation::FutureChange { device, .. }
        | Violation::UnrequestedChange { device, .. }
        | Violation::Value { device, .. }
        | Violation::Epoch { device, .. } => Some(*device),
        Violation::TooManyEffects { revision } => {
            changes_seen(ops).find(|(_, at)| at == revision).map(|(device, _)| device)
        }
        Violation::RealTime { .. } | Violation::DuplicateRevision { .. } => None,
    }
}

/// Restricts an operation to one device.
fn project(op: &Op, device: Device) -> Option<Op> {
    fn retain<T>(items: &mut Vec<(Device, T)>, device: Device) -> bool {
        items.retain(|(other, _)| *other == device);
        !items.is_empty()
    }
    let mut op = op.clone();
    let is_relevant = match &mut op.kind {
        OpKind::Write { items, .. } | OpKind::ExternalChange { items, .. } => retain(items, device),
        OpKind::Read { items, .. } => retain(items, device),
    };
    is_relevant.then_some(op)
}
