//! Assigns one device or a batch.

use std::collections::BTreeMap;

use super::DecideResult;
use super::ledger::{Ledger, bump, nonzero};
use crate::migration::{Member, MemberOutcome};
use crate::{
    Assign, BATCH_DEVICES_MAX, CASE_VARIANTS_MAX, Delta, DeviceId, Epoch, Evidence, EvidenceSource, HubName,
    HubNo, ItemRejection, LabelSetNo, Labels, Mapping, ObjectKind, Origin, Outcome, PlaceState, Precondition,
    Registration, RegistrationId, Rejection, Revision, ScopeNo, SoftLimit, Status, Timestamp, View, levels,
};

/// Label set numbers have 16 bits. Number 0 is the empty set.
const LABEL_SETS_MAX: usize = 65_536;

pub(super) fn one(view: &impl View, assign: &Assign, revision: Revision, now: Timestamp) -> DecideResult {
    let mut pending = AssignBatch::new(view, revision, now);
    let change = pending.add(assign)?;
    let (delta, over_soft) = pending.finish()?;
    let (epoch, created, moved) =
        (change.epoch, change.kind == ChangeKind::Created, change.kind <= ChangeKind::Moved);
    Ok((Outcome::Assigned { revision, epoch, created, moved, over_soft }, delta))
}

/// Assigns all devices, or none if any item is rejected.
pub(super) fn batch(view: &impl View, batch: &[Assign], revision: Revision, now: Timestamp) -> DecideResult {
    if batch.is_empty() || batch.len() > BATCH_DEVICES_MAX {
        return Err(Rejection::BatchSize { count: batch.len() as u64, max: BATCH_DEVICES_MAX as u64 });
    }
    let mut items = find_duplicates(view, batch);
    let mut pending = AssignBatch::new(view, revision, now);
    pending.devices.reserve(batch.len());
    let mut counts = [0u32; 4];
    for (index, assign) in (0u32..).zip(batch) {
        match pending.add(assign) {
            Ok(change) => counts[change.kind as usize] += 1,
            Err(rejection) => items.push(ItemRejection { index, rejection }),
        }
    }
    if !items.is_empty() {
        items.sort_by_key(|item| item.index);
        items.dedup_by_key(|item| item.index);
        return Err(Rejection::Batch { items });
    }
    let (delta, over_soft) = pending.finish()?;
    let [created, moved, touched, unchanged] = counts;
    Ok((Outcome::BatchAssigned { revision, created, moved, touched, unchanged, over_soft }, delta))
}

/// Ordered from the largest change to the smallest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ChangeKind {
    Created = 0,
    /// The hub or status changed.
    Moved = 1,
    /// Only the labels, scope or registration ID changed.
    Touched = 2,
    Unchanged = 3,
}

struct DeviceChange {
    epoch: Epoch,
    kind: ChangeKind,
}

/// Accumulates the effects of a command's assignments. A rejected item adds nothing.
struct AssignBatch<'v, V> {
    view: &'v V,
    revision: Revision,
    now: Timestamp,
    devices: Vec<(DeviceId, Option<Mapping>)>,
    registrations: Vec<(ScopeNo, RegistrationId, Option<DeviceId>)>,
    ledger: Ledger<'v, V>,
    scope_devices: BTreeMap<ScopeNo, i64>,
    label_devices: BTreeMap<LabelSetNo, i64>,
    /// Label sets that this command interns.
    new_sets: BTreeMap<Labels, LabelSetNo>,
    /// Unused label set numbers. Finding them may need a scan, so each fetch doubles the count.
    free_sets: Vec<LabelSetNo>,
    /// Cached rejection for a full label set table. Building it scans all sets.
    sets_full: Option<Rejection>,
    /// Registration IDs that this command claims, in lower case.
    claims: BTreeMap<(ScopeNo, String), DeviceId>,
    /// Caches the previous item's hub, because most batches name few hubs.
    last_hub: Option<(HubName, HubNo)>,
    /// Whether every device that joins a hub is already there. `None` until one joins.
    only_records: Option<bool>,
}

impl<'v, V: View> AssignBatch<'v, V> {
    fn new(view: &'v V, revision: Revision, now: Timestamp) -> Self {
        Self {
            view,
            revision,
            now,
            devices: Vec::with_capacity(1),
            registrations: Vec::new(),
            ledger: Ledger::new(view, revision),
            scope_devices: BTreeMap::new(),
            label_devices: BTreeMap::new(),
            new_sets: BTreeMap::new(),
            free_sets: Vec::new(),
            sets_full: None,
            claims: BTreeMap::new(),
            last_hub: None,
            only_records: None,
        }
    }

    /// Validates one assignment and adds its effects.
    fn add(&mut self, assign: &Assign) -> Result<DeviceChange, Rejection> {
        let current = self.view.device(&assign.device);
        check_precondition(&assign.device, assign.precondition, current.as_ref())?;
        if current.is_none() && self.view.case_variant_count(&assign.device) >= CASE_VARIANTS_MAX {
            return Err(too_many_case_variants(&assign.device));
        }
        let hub = match &assign.hub {
            Some(name) => Some(self.hub_no(name)?),
            None => current.as_ref().and_then(|m| m.hub),
        };
        let new_hub = hub.filter(|&hub| current.as_ref().and_then(|m| m.hub) != Some(hub));
        let provenance = assign.provenance.filter(|_| self.view.feature_level() >= levels::PROVENANCE);
        let is_recreated = provenance.is_some() && current.is_none();
        let is_observed = assign.evidence.is_observer() && self.view.feature_level() >= levels::OBSERVED_HUBS;
        // States and limits restrict the hubs that Berth chooses. They do not restrict the facts that it records.
        let is_fact = is_recreated || is_observed;
        if let Some(hub) = new_hub
            && !is_fact
        {
            check_open(self.view, hub)?;
        }
        let status = resolve_status(assign.status, current.as_ref(), hub);
        if status == Status::Assigned && hub.is_none() {
            return Err(Rejection::HubRequired { device: assign.device.to_string() });
        }
        let may_guess = provenance.is_none_or(|provenance| !provenance.had_scope);
        let (scope, registration) = self.resolve_identity(assign, current.as_ref(), may_guess)?;
        let labels = match (&assign.labels, &current) {
            (None, _) => current.as_ref().map_or(LabelSetNo::EMPTY, |m| m.labels),
            (Some(added), Some(current)) if assign.merge_labels => self.merge_labels(current, added)?,
            (Some(labels), _) => self.label_set(labels)?,
        };

        let kind = match &current {
            None => ChangeKind::Created,
            Some(m) if m.hub != hub || m.status != status => ChangeKind::Moved,
            Some(m) if m.scope != scope || m.registration != registration || m.labels != labels => {
                ChangeKind::Touched
            }
            Some(_) => ChangeKind::Unchanged,
        };
        let now = Timestamp::from_seconds(self.now.seconds());
        let (new_origin, new_evidence) = match provenance {
            // Evidence from the future would outrank every later response from DPS.
            Some(kept) => (kept.origin, Evidence { at: kept.evidence.at.min(now), ..kept.evidence }),
            None => (assign.origin, Evidence { source: assign.evidence, at: now }),
        };
        if new_hub.is_some() {
            *self.only_records.get_or_insert(true) &= is_fact;
        }
        let is_retirement = status == Status::Unassigned
            && assign.evidence == EvidenceSource::Dps
            && self.view.feature_level() >= levels::RETIREMENT;
        let (epoch, origin, evidence) = match (&current, kind) {
            // An observed status says nothing about the hub. Keep the evidence, or a stale DPS response could
            // later override an operator's assignment.
            (Some(m), ChangeKind::Moved)
                if m.hub == hub && assign.evidence.is_observer() && !is_retirement =>
            {
                (m.epoch.next(), m.origin, m.evidence)
            }
            (Some(m), ChangeKind::Moved) => (m.epoch.next(), new_origin, new_evidence),
            (Some(m), _) => (m.epoch, m.origin, m.evidence),
            (None, _) => (Epoch(self.revision.0), new_origin, new_evidence),
        };
        if kind != ChangeKind::Unchanged {
            let mut mapping = Mapping {
                hub,
                status,
                epoch,
                revision: self.revision,
                origin,
                evidence,
                scope,
                registration,
                labels,
                member: None,
                mark: current.as_ref().filter(|m| m.hub == hub && !is_retirement).and_then(|m| m.mark),
            };
            if let Some(current) = &current {
                self.update_membership(assign, current, &mut mapping);
                if is_retirement
                    && kind == ChangeKind::Moved
                    && self.view.feature_level() >= levels::RETIRED_ELSEWHERE
                {
                    mark_retirement(&mut mapping);
                }
            }
            self.write(&assign.device, current.as_ref(), mapping);
        }
        Ok(DeviceChange { epoch, kind })
    }

    /// Removes the device from its migration if its hub changes. Below feature level 5, any change does.
    fn update_membership(&mut self, assign: &Assign, current: &Mapping, after: &mut Mapping) {
        let (Some(member), Some(old_hub)) = (&current.member, current.hub) else { return };
        if after.is_retired() && self.view.feature_level() == levels::RETIREMENT {
            return self.ledger.leave(&assign.device, member, old_hub, MemberOutcome::Removed);
        }
        if after.hub == current.hub && self.view.feature_level() >= levels::LASTING_MEMBERSHIP {
            let source_origin = if old_hub == member.source { after.origin } else { member.source_origin };
            let is_retired = after.is_retired() && self.view.feature_level() >= levels::RETIRED_MEMBERS;
            let is_settled = member.is_settled && is_retired == member.is_retired;
            after.member = Some(Member { source_origin, is_retired, is_settled, ..*member });
            // An update without a change would still write the counters, which earlier levels did not do.
            if is_retired != member.is_retired {
                self.ledger.update_member(current, after);
            }
            return super::learn::update_member(self.view, &mut self.ledger, &assign.device, current, after);
        }
        let is_third_hub = after.hub.is_some_and(|hub| hub != member.source && hub != member.target);
        let outcome = if is_third_hub && assign.evidence.is_observer() {
            MemberOutcome::Diverted
        } else {
            MemberOutcome::ChangedElsewhere
        };
        self.ledger.leave(&assign.device, member, old_hub, outcome);
    }

    /// Adds the row and updates the counters and the registration index.
    fn write(&mut self, device: &DeviceId, current: Option<&Mapping>, mapping: Mapping) {
        let before = current.and_then(|m| m.hub);
        if before != mapping.hub {
            before.into_iter().for_each(|hub| self.ledger.add_devices(hub, -1));
            mapping.hub.into_iter().for_each(|hub| self.ledger.add_devices(hub, 1));
        }
        let labels_before = current.map_or(LabelSetNo::EMPTY, |m| m.labels);
        if labels_before != mapping.labels {
            bump(&mut self.label_devices, labels_before, -1);
            bump(&mut self.label_devices, mapping.labels, 1);
        }
        if let Some(scope) = mapping.scope {
            let scope_before = current.and_then(|m| m.scope);
            if scope_before != mapping.scope {
                scope_before.into_iter().for_each(|old| bump(&mut self.scope_devices, old, -1));
                bump(&mut self.scope_devices, scope, 1);
            }
            let registered_before = current.map_or(&Registration::None, |m| &m.registration);
            if *registered_before != mapping.registration || scope_before != mapping.scope {
                if let Registration::Explicit(old) = registered_before {
                    self.registrations.push((scope_before.unwrap_or(scope), old.clone(), None));
                }
                if let Registration::Explicit(new) = &mapping.registration {
                    self.registrations.push((scope, new.clone(), Some(device.clone())));
                }
                if let Some(id) = mapping.registration.resolve(device) {
                    self.claims.insert((scope, id.to_lowercase()), device.clone());
                }
            }
        }
        self.devices.push((device.clone(), Some(mapping)));
    }

    fn hub_no(&mut self, name: &HubName) -> Result<HubNo, Rejection> {
        if let Some((_, no)) = self.last_hub.as_ref().filter(|(last, _)| last == name) {
            return Ok(*no);
        }
        let Some(hub) = self.view.topology().hub_named(name) else {
            return Err(Rejection::Unknown { kind: ObjectKind::Hub, name: name.to_string() });
        };
        self.last_hub = Some((name.clone(), hub.no));
        Ok(hub.no)
    }

    /// Returns the scope and registration that the device will have.
    fn resolve_identity(
        &self,
        assign: &Assign,
        current: Option<&Mapping>,
        may_guess: bool,
    ) -> Result<(Option<ScopeNo>, Registration), Rejection> {
        let device = &assign.device;
        let current_scope = current.and_then(|m| m.scope);
        let requested = match &assign.scope {
            None => None,
            Some(name) => match self.view.topology().scope_named(name) {
                Some(scope) => Some(scope.no),
                None => return Err(Rejection::Unknown { kind: ObjectKind::Scope, name: name.to_string() }),
            },
        };
        if let (Some(current), Some(requested)) = (current_scope, requested)
            && current != requested
            && !self.may_change_scope(assign)
        {
            return Err(Rejection::ScopeConflict {
                device: device.to_string(),
                held: self.scope_name(current),
                asked: self.scope_name(requested),
            });
        }
        let Some(scope) = requested.or(current_scope) else {
            return match assign.registration {
                Some(_) => Err(Rejection::ScopeRequired { device: device.to_string() }),
                None => Ok((None, Registration::None)),
            };
        };
        let registration = match &assign.registration {
            Some(id) => Registration::new(device, id),
            None => match current.filter(|m| m.scope == Some(scope)) {
                Some(m) => m.registration.clone(),
                None if may_guess && device.as_registration().is_some() => Registration::SameAsDevice,
                None => Registration::None,
            },
        };
        let unchanged = current.is_some_and(|m| m.scope == Some(scope) && m.registration == registration);
        if !unchanged && let Some(id) = registration.resolve(device) {
            let holder = self.view.registration(scope, &id).filter(|holder| holder != device);
            let holder = holder
                .or_else(|| self.claims.get(&(scope, id.to_lowercase())).filter(|h| *h != device).cloned());
            if let Some(holder) = holder {
                // The import named no ID, and the guess belongs to another device. The real ID is learned later.
                let is_guess = assign.registration.is_none() && assign.evidence == EvidenceSource::Import;
                if is_guess && self.view.feature_level() >= levels::LEARNED_IDS {
                    return Ok((Some(scope), Registration::None));
                }
                return Err(Rejection::RegistrationTaken {
                    registration: id.to_string(),
                    scope: self.scope_name(scope),
                    holder: holder.to_string(),
                });
            }
        }
        Ok((Some(scope), registration))
    }

    /// Two tenants can share a device ID, so only Azure's evidence or an undo takes a device from its scope.
    fn may_change_scope(&self, assign: &Assign) -> bool {
        let is_undo = matches!(assign.precondition, Precondition::UnchangedSince(_));
        (assign.evidence.is_observer() || is_undo) && self.view.feature_level() >= levels::SCOPE_CHANGES
    }

    fn scope_name(&self, no: ScopeNo) -> String {
        self.view.topology().scope(no).map_or_else(|| no.to_string(), |s| s.name.to_string())
    }

    /// Adds labels to a device, unless they do not fit or the change would remove it from a migration.
    fn merge_labels(&mut self, current: &Mapping, added: &Labels) -> Result<LabelSetNo, Rejection> {
        let existing = self.view.label_set(current.labels).into_iter().flat_map(Labels::iter);
        match Labels::parse(existing.chain(added.iter())) {
            Ok(merged)
                if current.member.is_none() || self.view.feature_level() >= levels::LASTING_MEMBERSHIP =>
            {
                self.label_set(&merged)
            }
            _ => Ok(current.labels),
        }
    }

    /// Returns the number of `labels`, and interns them if they are new.
    fn label_set(&mut self, labels: &Labels) -> Result<LabelSetNo, Rejection> {
        if let Some(no) = self.view.label_set_no(labels).or_else(|| self.new_sets.get(labels).copied()) {
            return Ok(no);
        }
        let at = self.new_sets.len();
        if at >= self.free_sets.len() {
            self.free_sets = self.view.free_label_sets((at + 1).next_power_of_two());
        }
        match self.free_sets.get(at) {
            Some(&no) => {
                self.new_sets.insert(labels.clone(), no);
                Ok(no)
            }
            None => {
                let full = self.sets_full.take().unwrap_or_else(|| self.label_sets_full(labels));
                self.sets_full = Some(full.clone());
                Err(full)
            }
        }
    }

    /// Builds a rejection that names the label key with the most distinct values.
    fn label_sets_full(&self, requested: &Labels) -> Rejection {
        let mut values: BTreeMap<&str, BTreeMap<&str, ()>> = BTreeMap::new();
        let known =
            (1..LABEL_SETS_MAX).filter_map(|no| self.view.label_set(LabelSetNo(u16::try_from(no).ok()?)));
        for (key, value) in known.chain(self.new_sets.keys()).chain([requested]).flat_map(Labels::iter) {
            values.entry(key).or_default().insert(value, ());
        }
        let largest = values.iter().max_by_key(|(_, values)| values.len());
        let (key, values) =
            largest.map_or((String::new(), 0), |(key, values)| ((*key).to_owned(), values.len() as u64));
        Rejection::LabelSetsFull { key, values }
    }

    /// Checks capacity for the whole command and builds the delta.
    fn finish(self) -> Result<(Delta, Vec<SoftLimit>), Rejection> {
        let over_soft = self.ledger.check_capacity(self.only_records == Some(true))?;
        let mut delta = Delta {
            devices: self.devices,
            registrations: deletes_first(self.registrations),
            scope_devices: nonzero(self.scope_devices),
            label_set_devices: nonzero(self.label_devices),
            ..Delta::default()
        };
        self.ledger.write_to(&mut delta);
        delta.label_set_devices.retain(|(no, _)| *no != LabelSetNo::EMPTY);
        for (labels, no) in self.new_sets {
            // Intern only the sets that a device uses.
            let used = delta.label_set_devices.binary_search_by_key(&no, |(used, _)| *used);
            if used.is_ok() {
                delta.label_sets.push((no, Some(labels)));
            }
        }
        for &(no, change) in delta.label_set_devices.iter().filter(|(_, change)| *change < 0) {
            if self.view.label_set_devices(no).saturating_add_signed(change) == 0 {
                delta.label_sets.push((no, None));
            }
        }
        delta.label_sets.sort_by_key(|(no, _)| *no);
        Ok((delta, over_soft))
    }
}

/// Makes the origin `MIGRATED` mean that the device was retired at another hub, also after a rollback.
fn mark_retirement(mapping: &mut Mapping) {
    if mapping.origin == Origin::Migrated {
        mapping.origin = Origin::Adopted;
    }
    if let Some(member) = &mut mapping.member {
        member.source_origin =
            if mapping.hub == Some(member.source) { mapping.origin } else { Origin::Migrated };
    }
}

/// Checks that the hub and its stamp are both active.
pub(super) fn check_open(view: &impl View, hub: HubNo) -> Result<(), Rejection> {
    let topology = view.topology();
    let Some(hub) = topology.hub(hub) else { return Ok(()) };
    let closed =
        |kind, name: String, state| Err(Rejection::Closed { hub: hub.name.clone(), kind, name, state });
    if hub.state != PlaceState::Active {
        return closed(ObjectKind::Hub, hub.name.to_string(), hub.state);
    }
    match topology.stamp(hub.stamp) {
        Some(stamp) if stamp.state != PlaceState::Active => {
            closed(ObjectKind::Stamp, stamp.name.to_string(), stamp.state)
        }
        _ => Ok(()),
    }
}

/// Checks a precondition against the current mapping of a device.
pub fn check_precondition(
    device: &DeviceId,
    precondition: Precondition,
    current: Option<&Mapping>,
) -> Result<(), Rejection> {
    match (precondition, current) {
        (Precondition::None, _) | (Precondition::Absent, None) => Ok(()),
        (Precondition::Absent, Some(m)) => {
            Err(Rejection::DeviceExists { device: device.to_string(), actual: m.epoch })
        }
        (_, None) => Err(Rejection::DeviceUnknown { device: device.to_string() }),
        (Precondition::UnchangedSince(expected), Some(m)) if m.revision > expected => {
            let (kind, name) = (ObjectKind::Device, device.to_string());
            Err(Rejection::EtagMismatch { kind, name, expected, actual: m.revision })
        }
        (Precondition::Epoch(expected), Some(m)) if m.epoch != expected => {
            Err(Rejection::EpochMismatch { device: device.to_string(), expected, actual: m.epoch })
        }
        (Precondition::Epoch(_) | Precondition::UnchangedSince(_), Some(_)) => Ok(()),
    }
}

/// Returns the requested status or the default. A device that gets a hub is assigned, unless it is disabled.
pub fn resolve_status(requested: Option<Status>, current: Option<&Mapping>, hub: Option<HubNo>) -> Status {
    let moved = current.is_none_or(|m| m.hub != hub);
    match (requested, current) {
        (Some(status), _) => status,
        (None, Some(m)) if m.status == Status::Disabled || !moved => m.status,
        (None, _) if hub.is_some() => Status::Assigned,
        (None, Some(m)) => m.status,
        (None, None) => Status::Unassigned,
    }
}

/// Orders deletes before puts, so that a registration ID that changes only in case stays in the index.
fn deletes_first(
    mut registrations: Vec<(ScopeNo, RegistrationId, Option<DeviceId>)>,
) -> Vec<(ScopeNo, RegistrationId, Option<DeviceId>)> {
    registrations.sort_by_key(|(_, _, device)| device.is_some());
    registrations
}

fn too_many_case_variants(device: &DeviceId) -> Rejection {
    Rejection::TooManyTwins { device: device.to_string(), max: CASE_VARIANTS_MAX as u64 }
}

/// Rejects items that repeat a device or exceed the limit on case variants.
fn find_duplicates(view: &impl View, batch: &[Assign]) -> Vec<ItemRejection> {
    // Sorting hashes is several times faster than sorting strings. Only IDs with equal hashes are compared.
    let mut order: Vec<(u64, u32)> =
        batch.iter().zip(0u32..).map(|(a, i)| (case_insensitive_hash(a.device.as_str()), i)).collect();
    order.sort_unstable();
    let device = |at: u32| batch.get(at as usize).map(|a| &a.device);
    let mut rejections = Vec::new();
    for group in order.chunk_by(|a, b| a.0 == b.0).filter(|group| group.len() > 1) {
        let mut first: BTreeMap<&DeviceId, u32> = BTreeMap::new();
        let mut case_variants: BTreeMap<String, usize> = BTreeMap::new();
        for &(_, index) in group {
            let Some(id) = device(index) else { continue };
            if let Some(&first) = first.get(id) {
                let rejection = Rejection::DuplicateInBatch { device: id.to_string(), first };
                rejections.push(ItemRejection { index, rejection });
                continue;
            }
            first.insert(id, index);
            if view.device(id).is_none() {
                let folded = id.as_str().to_ascii_lowercase();
                let count = case_variants.entry(folded).or_insert_with(|| view.case_variant_count(id));
                *count += 1;
                if *count > CASE_VARIANTS_MAX {
                    rejections.push(ItemRejection { index, rejection: too_many_case_variants(id) });
                }
            }
        }
    }
    rejections
}

/// A fast unkeyed hash, used only to group equal IDs.
fn case_insensitive_hash(text: &str) -> u64 {
    let (words, rest) = text.as_bytes().as_chunks::<8>();
    let mut tail = [0u8; 8];
    tail[..rest.len()].copy_from_slice(rest);
    let mut hash = text.len() as u64;
    for mut word in words.iter().copied().chain([tail]) {
        word.make_ascii_lowercase();
        hash = (hash.rotate_left(5) ^ u64::from_le_bytes(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    hash ^ (hash >> 32)
}
