//! The checker. It verifies real-time order first, then replays the events of each device.

use std::collections::{BTreeMap, BTreeSet};

use super::sources::{self, RevealedChange};
use super::{Device, HistorySummary, Hub, ObservedMapping, Op, OpKind, OpOutcome, REMOVED, Violation};

const VIOLATIONS_MAX: usize = 20;

/// A write or lookup of one device.
#[derive(Clone, Copy)]
enum DeviceEvent {
    /// The new hub and the `if_changed_in` condition.
    Write(Hub, Option<(u64, u64)>),
    Read(Option<ObservedMapping>),
}

pub(super) fn run(ops: &[Op]) -> Result<HistorySummary, Vec<Violation>> {
    let mut violations = Vec::new();
    let floors = RevisionFloors::new(ops);
    let external = ExternalChanges::new(ops, &floors);
    let mut events: BTreeMap<Device, Vec<(u64, DeviceEvent)>> = BTreeMap::new();
    let mut writes: BTreeMap<u64, &[(Device, Hub)]> = BTreeMap::new();
    let mut summary = HistorySummary::default();
    for op in ops {
        let floor = floors.at(op.invoked_ns);
        let invoked_ns = op.invoked_ns;
        match &op.kind {
            OpKind::Write { items, if_changed_in, outcome: OpOutcome::Accepted { revision } } => {
                summary.accepted += 1;
                if *revision <= floor {
                    violations.push(Violation::RealTime { at: *revision, floor, invoked_ns, write: true });
                }
                if writes.insert(*revision, items).is_some() {
                    violations.push(Violation::DuplicateRevision { revision: *revision });
                }
                for (device, hub) in items {
                    events
                        .entry(*device)
                        .or_default()
                        .push((*revision, DeviceEvent::Write(*hub, *if_changed_in)));
                }
            }
            OpKind::Write { outcome: OpOutcome::Unknown, .. } => summary.unknown += 1,
            OpKind::Write { outcome: OpOutcome::Refused, .. } | OpKind::ExternalChange { .. } => {}
            OpKind::Read { items, at, linearizable } => {
                summary.lookups += items.len();
                if *linearizable && *at < floor {
                    violations.push(Violation::RealTime { at: *at, floor, invoked_ns, write: false });
                }
                for (device, seen) in items {
                    match seen.filter(|seen| seen.revision > *at) {
                        Some(seen) => {
                            violations.push(Violation::FutureChange { device: *device, seen, at: *at });
                        }
                        None => events.entry(*device).or_default().push((*at, DeviceEvent::Read(*seen))),
                    }
                }
            }
        }
    }
    // Revision ranges `(from, until]` in which a device may have changed unobserved.
    let mut uncertain_spans = external.spans();
    // A removal with an unknown outcome excludes its device from the value check.
    let mut maybe_removed: BTreeSet<Device> = BTreeSet::new();
    let (revealed, external_changes) = find_revealed(ops, &writes, &external, &mut violations);
    for ((device, revision), hub) in external_changes {
        events.entry(device).or_default().push((revision, DeviceEvent::Write(hub, None)));
    }
    summary.revealed = revealed.len();
    match sources::match_writes(ops, &revealed, |ns| floors.at(ns)) {
        Err(revision) => violations.push(Violation::TooManyEffects { revision }),
        Ok(chosen) => {
            let identified: BTreeSet<usize> =
                chosen.iter().filter(|(_, certain)| *certain).map(|(write, _)| *write).collect();
            for (index, op) in ops.iter().enumerate() {
                if let OpKind::Write { items, outcome: OpOutcome::Unknown, .. } = &op.kind
                    && !identified.contains(&index)
                {
                    let floor = floors.at(op.invoked_ns);
                    for (device, hub) in items {
                        uncertain_spans.entry(*device).or_default().push((floor, u64::MAX));
                        if *hub == REMOVED {
                            maybe_removed.insert(*device);
                        }
                    }
                }
            }
            for (change, (write, certain)) in revealed.iter().zip(chosen) {
                let OpKind::Write { items, if_changed_in, .. } = &ops[write].kind else { continue };
                for (device, hub) in items {
                    // If several writes match, only the observed items are certain.
                    if certain || change.items.contains_key(device) {
                        events
                            .entry(*device)
                            .or_default()
                            .push((change.revision, DeviceEvent::Write(*hub, *if_changed_in)));
                    }
                }
            }
        }
    }
    for (device, events) in events.iter_mut().filter(|(device, _)| !maybe_removed.contains(device)) {
        // A lookup includes the write at its own revision, so writes sort first.
        events.sort_by_key(|(at, event)| (*at, matches!(event, DeviceEvent::Read(_))));
        check_device(
            *device,
            events,
            uncertain_spans.get(device).map_or(&[], Vec::as_slice),
            &mut violations,
        );
    }
    if violations.is_empty() {
        return Ok(summary);
    }
    violations.truncate(VIOLATIONS_MAX);
    Err(violations)
}

/// Maps a time to the highest revision returned before it.
struct RevisionFloors {
    /// Response times in ascending order, each with the highest revision so far.
    responses: Vec<(u64, u64)>,
}

impl RevisionFloors {
    fn new(ops: &[Op]) -> Self {
        let revision = |op: &Op| match &op.kind {
            OpKind::Write { outcome: OpOutcome::Accepted { revision }, .. } => Some(*revision),
            OpKind::Read { at, .. } => Some(*at),
            OpKind::Write { .. } | OpKind::ExternalChange { .. } => None,
        };
        let mut responses: Vec<(u64, u64)> =
            ops.iter().filter_map(|op| Some((op.returned_ns, revision(op)?))).collect();
        responses.sort_unstable();
        let mut highest = 0;
        for (_, revision) in &mut responses {
            highest = highest.max(*revision);
            *revision = highest;
        }
        Self { responses }
    }

    fn at(&self, ns: u64) -> u64 {
        let before = self.responses.partition_point(|(returned, _)| *returned < ns);
        before.checked_sub(1).map_or(0, |last| self.responses[last].1)
    }
}

/// The changes that are allowed without a recorded write.
struct ExternalChanges(BTreeMap<Device, Vec<AllowedChange>>);

struct AllowedChange {
    hub: Hub,
    /// Exclusive, while `until` is inclusive.
    from: u64,
    until: u64,
}

impl ExternalChanges {
    fn new(ops: &[Op], floors: &RevisionFloors) -> Self {
        let mut spans: BTreeMap<Device, Vec<AllowedChange>> = BTreeMap::new();
        for op in ops {
            let OpKind::ExternalChange { items, until } = &op.kind else { continue };
            let from = floors.at(op.invoked_ns);
            for (device, hub) in items {
                spans.entry(*device).or_default().push(AllowedChange { hub: *hub, from, until: *until });
            }
        }
        Self(spans)
    }

    fn allows(&self, device: Device, seen: ObservedMapping) -> bool {
        let fits = |span: &AllowedChange| {
            span.hub == seen.hub && (span.from + 1..=span.until).contains(&seen.revision)
        };
        self.0.get(&device).is_some_and(|spans| spans.iter().any(fits))
    }

    fn spans(&self) -> BTreeMap<Device, Vec<(u64, u64)>> {
        let ranges = |spans: &Vec<AllowedChange>| {
            let mut spans: Vec<_> = spans.iter().map(|span| (span.from, span.until)).collect();
            spans.dedup();
            spans
        };
        self.0.iter().map(|(device, spans)| (*device, ranges(spans))).collect()
    }
}

/// Finds observed changes that no acknowledged write accounts for.
///
/// Returns the changes that need a write of unknown outcome, and the allowed external changes.
fn find_revealed(
    ops: &[Op],
    writes: &BTreeMap<u64, &[(Device, Hub)]>,
    external: &ExternalChanges,
    violations: &mut Vec<Violation>,
) -> (Vec<RevealedChange>, BTreeMap<(Device, u64), Hub>) {
    let mut changes: BTreeMap<u64, RevealedChange> = BTreeMap::new();
    let mut external_changes: BTreeMap<(Device, u64), Hub> = BTreeMap::new();
    for op in ops {
        let OpKind::Read { items, .. } = &op.kind else { continue };
        for (device, seen) in items.iter().filter_map(|(device, seen)| Some((*device, (*seen)?))) {
            let before = match writes.get(&seen.revision) {
                Some(items) if items.contains(&(device, seen.hub)) => None,
                Some(_) => {
                    violations.push(Violation::UnrequestedChange { device, seen });
                    None
                }
                None if external.allows(device, seen) => {
                    external_changes.insert((device, seen.revision), seen.hub)
                }
                None => {
                    let change = changes.entry(seen.revision).or_insert_with(|| RevealedChange {
                        revision: seen.revision,
                        items: BTreeMap::new(),
                        first_returned_ns: op.returned_ns,
                    });
                    change.first_returned_ns = change.first_returned_ns.min(op.returned_ns);
                    change.items.insert(device, seen.hub)
                }
            };
            if before.is_some_and(|hub| hub != seen.hub) {
                violations.push(Violation::UnrequestedChange { device, seen });
            }
        }
    }
    (changes.into_values().collect(), external_changes)
}

/// The checker's model of a device at one revision.
struct ExpectedMapping {
    hub: Hub,
    /// Revision of its last change.
    revision: u64,
    /// Other valid values for `revision`: later writes of the same hub that may have followed an unobserved change.
    alt_revisions: Vec<u64>,
    /// `None` until the epoch is observed or can be derived.
    epoch: Option<u64>,
    epoch_min: u64,
}

impl ExpectedMapping {
    fn from_lookup(seen: ObservedMapping) -> Self {
        let ObservedMapping { hub, epoch, revision } = seen;
        Self { hub, revision, alt_revisions: Vec::new(), epoch: Some(epoch), epoch_min: epoch }
    }

    /// Returns whether the last change is in the range, or `None` if that is unknown.
    fn changed_in(&self, (from, to): (u64, u64), is_uncertain: bool) -> Option<bool> {
        let within = |revision: u64| (from..=to).contains(&revision);
        let is_certain = self.alt_revisions.iter().all(|other| within(*other) == within(self.revision));
        (is_certain && !is_uncertain).then(|| within(self.revision))
    }

    /// Applies a write at revision `at`. If `is_uncertain`, unobserved changes may precede it.
    fn after(before: Option<Self>, hub: Hub, at: u64, is_uncertain: bool) -> Self {
        let new = |epoch, epoch_min| Self { hub, revision: at, alt_revisions: Vec::new(), epoch, epoch_min };
        match before {
            // A write of the current hub changes nothing, not even the revision.
            Some(current) if current.hub == hub && !is_uncertain => current,
            Some(mut current) if current.hub == hub => {
                current.alt_revisions.push(at);
                Self { epoch: None, ..current }
            }
            Some(current) => {
                new(current.epoch.filter(|_| !is_uncertain).map(|e| e + 1), current.epoch_min + 1)
            }
            // A new device's epoch is its revision.
            None if is_uncertain => new(None, 1),
            None => new(Some(at), at),
        }
    }
}

/// Replays the sorted events of one device and compares each lookup with the model.
fn check_device(
    device: Device,
    events: &[(u64, DeviceEvent)],
    uncertain_spans: &[(u64, u64)],
    violations: &mut Vec<Violation>,
) {
    let mut known: Option<ExpectedMapping> = None;
    let mut last = 0;
    // Set if the effect of a conditional write is unknown. The next lookup then resets the model.
    let mut needs_resync = false;
    for (at, event) in events {
        let is_uncertain = uncertain_spans.iter().any(|(from, until)| from < at && *until > last);
        last = *at;
        let seen = match *event {
            DeviceEvent::Write(REMOVED, _) => {
                known = None;
                continue;
            }
            DeviceEvent::Write(hub, if_changed_in) => {
                match if_changed_in.map(|revisions| {
                    known.as_ref().and_then(|current| current.changed_in(revisions, is_uncertain))
                }) {
                    Some(None) if known.is_some() => needs_resync = true,
                    Some(None | Some(false)) => {}
                    None | Some(Some(true)) => {
                        known = Some(ExpectedMapping::after(known, hub, *at, is_uncertain))
                    }
                }
                continue;
            }
            DeviceEvent::Read(seen) => seen,
        };
        if std::mem::take(&mut needs_resync) {
            known = seen.map(ExpectedMapping::from_lookup);
            continue;
        }
        let agrees = match (&known, seen) {
            (None, None) => true,
            (Some(current), Some(seen)) => {
                current.hub == seen.hub
                    && (current.revision == seen.revision || current.alt_revisions.contains(&seen.revision))
            }
            _ => false,
        };
        if !agrees {
            let expected = known.as_ref().map(|current| (current.revision, current.hub));
            violations.push(Violation::Value { device, seen, at: *at, expected });
            continue;
        }
        let (Some(current), Some(seen)) = (&mut known, seen) else { continue };
        if current.epoch.is_some_and(|epoch| epoch != seen.epoch) || seen.epoch < current.epoch_min {
            let before = (current.revision, current.epoch.unwrap_or(current.epoch_min));
            violations.push(Violation::Epoch { device, before, after: (seen.revision, seen.epoch) });
        }
        (current.revision, current.alt_revisions) = (seen.revision, Vec::new());
        (current.epoch, current.epoch_min) = (Some(seen.epoch), current.epoch_min.max(seen.epoch));
    }
}
