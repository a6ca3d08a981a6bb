//! Invariant checks that are independent of `decide`.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::model::Model;
use berth_core::{
    Assign, BATCH_DEVICES_MAX, Command, DeviceId, Epoch, EvidenceSource, Hub, HubNo, LabelSetNo, Labels,
    Mapping, ObjectKind, Outcome, PlaceState, Precondition, Proposal, Registration, RegistrationId,
    Rejection, ScopeNo, Stamp, Status, Timestamp, Topology, View,
};

/// A [`Model`] that checks all invariants after each proposal.
pub struct CheckedModel {
    pub model: Model,
    /// The highest epoch that each device has had.
    epochs: BTreeMap<DeviceId, Epoch>,
    /// Every object number ever allocated, with the object's name.
    numbers: BTreeMap<(ObjectKind, u32), String>,
    pub rejections: Vec<Rejection>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepResult {
    Accepted(Outcome),
    Repeated(Outcome),
    Rejected(Rejection),
}

impl CheckedModel {
    pub fn new(replies_max: u64) -> Self {
        Self {
            model: Model::with_replies_max(replies_max),
            epochs: BTreeMap::new(),
            numbers: BTreeMap::new(),
            rejections: Vec::new(),
        }
    }

    /// Applies a proposal and panics if it violates an invariant.
    pub fn step(&mut self, proposal: &Proposal, now: Timestamp) -> StepResult {
        let before = self.model.clone();
        let result = self.model.propose(proposal, now);
        let after = &self.model;
        let step = match result {
            Err(rejection) => {
                assert_eq!(&before, after, "a rejection changed the state");
                check_rejection(&before, proposal, &rejection, now);
                self.rejections.push(rejection.clone());
                StepResult::Rejected(rejection)
            }
            Ok(outcome) if after.revision == before.revision => {
                assert_eq!(&before, after, "a repeat changed something");
                let id = proposal.request_id.unwrap();
                assert_eq!(before.replies[&id].outcome, outcome);
                assert_eq!(before.replies[&id].payload_hash, proposal.payload_hash);
                StepResult::Repeated(outcome)
            }
            Ok(outcome) => {
                assert_eq!(after.revision, before.revision.next(), "revisions are dense");
                assert_eq!(outcome.revision(), after.revision);
                check_rows(&before, after, proposal, now);
                check_placement(&before, after, proposal);
                check_replies(&before, after, proposal);
                check_label_numbers(&before, after);
                StepResult::Accepted(outcome)
            }
        };
        self.check_epochs();
        self.check_numbers();
        check_state(&self.model);
        step
    }

    fn check_epochs(&mut self) {
        for (device, mapping) in &effective_mappings(&self.model) {
            let highest = self.epochs.entry(device.clone()).or_insert(mapping.epoch);
            assert!(
                mapping.epoch >= *highest,
                "the epoch of {device} fell from {highest} to {}",
                mapping.epoch
            );
            *highest = mapping.epoch;
            assert!(mapping.epoch.0 <= self.model.revision.0, "an epoch runs ahead of the revision");
        }
    }

    fn check_numbers(&mut self) {
        let topology = &self.model.topology;
        let stamps = topology.stamps().map(|s| ((ObjectKind::Stamp, s.no.0), s.name.to_string()));
        let hubs = topology.hubs().map(|h| ((ObjectKind::Hub, h.no.0), h.name.to_string()));
        let scopes = topology.scopes().map(|s| ((ObjectKind::Scope, s.no.0.into()), s.name.to_string()));
        let current: BTreeMap<_, _> = stamps.chain(hubs).chain(scopes).collect();
        for (key, name) in &current {
            match self.numbers.get(key) {
                Some(owner) => assert_eq!(owner, name, "number {key:?} was reused"),
                None => assert!(
                    self.numbers.keys().all(|known| known.0 != key.0 || known.1 < key.1),
                    "number {key:?} of `{name}` is not above all former ones"
                ),
            }
        }
        // Mark deleted objects, to detect reuse of a number even under the same name.
        for (key, name) in &mut self.numbers {
            if !current.contains_key(key) && !name.ends_with('\0') {
                name.push('\0');
            }
        }
        self.numbers.extend(
            current.into_iter().filter(|(key, _)| !self.numbers.contains_key(key)).collect::<Vec<_>>(),
        );
    }
}

pub fn effective_mappings(model: &Model) -> BTreeMap<DeviceId, Mapping> {
    let entry = |device: &DeviceId| (device.clone(), model.device(device).unwrap());
    model.devices.keys().map(entry).collect()
}

/// Checks the invariants that hold in every state.
pub fn check_state(model: &Model) {
    let rows = effective_mappings(model);
    let topology = &model.topology;
    let mut hubs: BTreeMap<HubNo, u64> = BTreeMap::new();
    let mut scopes: BTreeMap<ScopeNo, u64> = BTreeMap::new();
    let mut sets: BTreeMap<LabelSetNo, u64> = BTreeMap::new();
    let mut explicit: BTreeMap<(ScopeNo, String), DeviceId> = BTreeMap::new();
    let mut registered: BTreeMap<(ScopeNo, String), &DeviceId> = BTreeMap::new();
    for (device, mapping) in &rows {
        if let Some(hub) = mapping.hub {
            assert!(topology.hub(hub).is_some(), "{device} is on an unknown hub");
            *hubs.entry(hub).or_default() += 1;
        }
        assert!(
            mapping.status != Status::Assigned || mapping.hub.is_some(),
            "{device} is assigned to no hub"
        );
        if mapping.labels != LabelSetNo::EMPTY {
            *sets.entry(mapping.labels).or_default() += 1;
        }
        let id = match (&mapping.registration, mapping.scope) {
            (Registration::None, _) => None,
            (_, None) => panic!("{device} is registered without a scope"),
            (Registration::SameAsDevice, Some(_)) => Some(device.as_registration().unwrap()),
            (Registration::Explicit(id), Some(scope)) => {
                assert!(!id.same_as(device.as_str()), "{device} has a redundant registration row");
                explicit.insert((scope, id.to_lowercase()), device.clone());
                Some(id.clone())
            }
        };
        if let Some(scope) = mapping.scope {
            assert!(topology.scope(scope).is_some(), "{device} is in an unknown scope");
            *scopes.entry(scope).or_default() += 1;
            if let Some(id) = id {
                let holder = registered.insert((scope, id.to_lowercase()), device);
                assert_eq!(holder, None, "`{id}` names two devices of one scope, {device} is the second");
                for text in [id.to_string(), id.to_lowercase(), id.to_string().to_ascii_uppercase()] {
                    let id = RegistrationId::parse(&text).unwrap();
                    assert_eq!(
                        model.registration(scope, &id).as_ref(),
                        Some(device),
                        "`{text}` finds its device"
                    );
                }
            }
        }
    }
    assert_eq!(model.hub_devices, hubs, "devices per hub equal a recount");
    assert_eq!(model.scope_devices, scopes, "devices per scope equal a recount");
    assert_eq!(model.label_set_devices, sets, "devices per label set equal a recount");
    assert_eq!(model.registrations, explicit, "the registration index matches the mappings");
    for stamp in topology.stamps() {
        let recount = rows.values().filter(|m| stamp_of(topology, m.hub) == Some(stamp.no)).count() as u64;
        assert_eq!(model.stamp_seats(stamp.no).devices, recount, "devices per stamp equal a recount");
    }
    let used: BTreeSet<LabelSetNo> = sets.keys().copied().collect();
    let interned: BTreeSet<LabelSetNo> = model.label_sets.keys().copied().collect();
    assert_eq!(interned, used, "exactly the label sets in use are interned");
    let distinct: BTreeSet<&Labels> = model.label_sets.values().collect();
    assert_eq!(distinct.len(), interned.len(), "no label set is interned twice");
    assert!(model.label_sets.values().all(|labels| !labels.is_empty()), "the empty set is not interned");
    assert!(topology.hubs().all(|hub| topology.stamp(hub.stamp).is_some()), "hubs are in stamps that exist");
    assert!(
        topology.routes().all(|route| topology.stamp(route.stamp).is_some()),
        "routes lead to stamps that exist"
    );
    let mut case_variants: BTreeMap<String, usize> = BTreeMap::new();
    for device in model.devices.keys() {
        *case_variants.entry(device.as_str().to_ascii_lowercase()).or_default() += 1;
    }
    assert!(
        case_variants.values().all(|&count| count <= berth_core::CASE_VARIANTS_MAX),
        "too many case variants of one ID"
    );
    let linked = |no: &HubNo| topology.hub(*no).is_some();
    assert!(
        topology.scopes().all(|scope| scope.linked_hubs.iter().all(linked)),
        "scopes link hubs that exist"
    );
    assert!(
        topology.stamps().all(|s| s.capacity.check().is_ok())
            && topology.hubs().all(|h| h.capacity.check().is_ok())
    );
    assert!(model.replies.len() as u64 <= model.replies_max, "the reply table exceeds its limit");
}

/// Checks that the mappings changed only as the command requested.
fn check_rows(before: &Model, after: &Model, proposal: &Proposal, now: Timestamp) {
    let assigns: BTreeMap<&DeviceId, &Assign> = match &proposal.command {
        Command::Assign(assign) => [(&assign.device, assign)].into(),
        Command::BatchAssign(batch) => {
            assert!(
                (1..=BATCH_DEVICES_MAX).contains(&batch.len()),
                "a batch of {} was accepted",
                batch.len()
            );
            let named: BTreeMap<_, _> = batch.iter().map(|assign| (&assign.device, assign)).collect();
            assert_eq!(named.len(), batch.len(), "a batch that names a device twice was accepted");
            named
        }
        Command::Remove(_) | Command::BatchRemove(_) => BTreeMap::new(),
        Command::Topology(_) => {
            assert_eq!(before.devices, after.devices, "a topology edit touches no device");
            BTreeMap::new()
        }
        Command::ClearScope(request) => {
            let mut expected = effective_mappings(before);
            if let Some(row) = expected.get_mut(&request.device).filter(|row| row.scope.is_some()) {
                *row = Mapping {
                    scope: None,
                    registration: Registration::None,
                    revision: after.revision,
                    ..row.clone()
                };
            }
            assert_eq!(expected, effective_mappings(after), "only the scope and the registration ID change");
            return;
        }
        Command::SetMark(request) => {
            let mut expected = effective_mappings(before);
            expected.get_mut(&request.device).unwrap().mark = request.mark;
            assert_eq!(expected, effective_mappings(after), "only the mark changes");
            return;
        }
        Command::Learn(_) => {
            let without_ids = |model| {
                let mut rows = effective_mappings(model);
                for row in rows.values_mut() {
                    (row.registration, row.revision) = (Registration::None, before.revision);
                    row.member.iter_mut().for_each(|member| member.is_settled = false);
                }
                rows
            };
            assert_eq!(without_ids(before), without_ids(after), "only registration IDs change");
            return;
        }
        // The `moves` module checks migration commands.
        Command::CreateMigration(_) | Command::Migration(_) => return,
    };
    let (old, new) = (effective_mappings(before), effective_mappings(after));
    if !matches!(proposal.command, Command::Topology(_)) {
        assert_eq!(before.topology, after.topology, "only topology edits change the topology");
    }
    for (device, assign) in &assigns {
        let row = new.get(*device).unwrap();
        check_precondition(before, device, assign.precondition);
        check_assigned(before, after, assign, row, now);
    }
    let removed = match &proposal.command {
        Command::Remove(remove) => std::slice::from_ref(remove),
        Command::BatchRemove(batch) => batch,
        _ => &[],
    };
    for remove in removed {
        assert!(before.devices.contains_key(&remove.device) && !after.devices.contains_key(&remove.device));
        check_precondition(before, &remove.device, remove.precondition);
    }
    for device in before.devices.keys().chain(after.devices.keys()) {
        if removed.iter().all(|remove| remove.device != *device) && !assigns.contains_key(device) {
            assert_eq!(old.get(device), new.get(device), "{device} changed, but is not in the command");
        }
    }
}

fn check_assigned(before: &Model, after: &Model, assign: &Assign, row: &Mapping, now: Timestamp) {
    let previous = before.device(&assign.device);
    let previous = previous.as_ref();
    let topology = &after.topology;
    let hub = match &assign.hub {
        Some(name) => Some(topology.hub_named(name).unwrap().no),
        None => previous.and_then(|m| m.hub),
    };
    assert_eq!(row.hub, hub, "the hub is the requested one, or unchanged");
    if let Some(status) = assign.status {
        assert_eq!(row.status, status, "the status is the requested one");
    } else if let Some(previous) = previous.filter(|m| m.hub == hub || m.status == Status::Disabled) {
        assert_eq!(row.status, previous.status, "the status is unchanged");
    } else {
        let default = if hub.is_some() { Status::Assigned } else { Status::Unassigned };
        assert_eq!(row.status, default, "the status follows from the hub");
    }
    let empty = Labels::default();
    let labels = |model: &Model, no: LabelSetNo| model.label_set(no).unwrap().clone();
    let previous_labels = previous.map_or(empty, |m| labels(before, m.labels));
    assert_eq!(labels(after, row.labels), assign.labels.clone().unwrap_or(previous_labels));
    let previous_scope = previous.and_then(|m| m.scope);
    let requested_scope = assign.scope.as_ref().map(|name| topology.scope_named(name).unwrap().no);
    assert_eq!(row.scope, requested_scope.or(previous_scope));
    let is_undo = matches!(assign.precondition, Precondition::UnchangedSince(_));
    let may_change_scope = before.feature_level >= 8 && (assign.evidence.is_observer() || is_undo);
    assert!(
        previous_scope.is_none() || previous_scope == row.scope || may_change_scope,
        "only Azure or an undo changes a scope"
    );
    let is_guess_taken = || {
        let holder = |model: &Model| model.registration(row.scope?, &assign.device.as_registration()?);
        [before, after].into_iter().filter_map(holder).any(|holder| holder != assign.device)
    };
    let registration = match (&assign.registration, previous.filter(|m| m.scope == row.scope)) {
        _ if row.scope.is_none() => Registration::None,
        (Some(id), _) if id.same_as(assign.device.as_str()) => Registration::SameAsDevice,
        (Some(id), _) => Registration::Explicit(id.clone()),
        (None, Some(previous)) => previous.registration.clone(),
        (None, None) if assign.evidence == EvidenceSource::Import && is_guess_taken() => Registration::None,
        (None, None) if assign.device.as_registration().is_some() => Registration::SameAsDevice,
        (None, None) => Registration::None,
    };
    assert_eq!(row.registration, registration);
    match previous {
        None => {
            assert_eq!(
                (row.epoch.0, row.revision),
                (after.revision.0, after.revision),
                "a row starts at its revision"
            );
            assert_eq!((row.origin, row.evidence.source), (assign.origin, assign.evidence));
        }
        Some(previous) if (previous.hub, previous.status) != (row.hub, row.status) => {
            assert_eq!(
                (row.epoch.0, row.revision),
                (previous.epoch.0 + 1, after.revision),
                "an effective change adds one"
            );
            let is_observed = matches!(assign.evidence, EvidenceSource::Dps | EvidenceSource::Gateway);
            let retires = before.feature_level >= 8
                && (assign.evidence, row.status) == (EvidenceSource::Dps, Status::Unassigned);
            if is_observed && previous.hub == row.hub && !retires {
                assert_eq!(
                    (row.origin, row.evidence),
                    (previous.origin, previous.evidence),
                    "an observed status change keeps the evidence"
                );
            } else {
                let is_marked =
                    retires && before.feature_level >= 10 && assign.origin == berth_core::Origin::Migrated;
                let origin = if is_marked { berth_core::Origin::Adopted } else { assign.origin };
                assert_eq!((row.origin, row.evidence.source), (origin, assign.evidence));
                assert_eq!(row.evidence.at, Timestamp::from_seconds(now.seconds()));
            }
        }
        Some(previous) => {
            assert_eq!(
                (row.epoch, row.origin, row.evidence),
                (previous.epoch, previous.origin, previous.evidence)
            );
            let revision =
                if equal_ignoring_revision(previous, row) { previous.revision } else { after.revision };
            assert_eq!(row.revision, revision, "the revision is that of the last change");
        }
    }
}

fn equal_ignoring_revision(a: &Mapping, b: &Mapping) -> bool {
    Mapping { revision: b.revision, ..a.clone() } == *b
}

fn check_precondition(before: &Model, device: &DeviceId, precondition: Precondition) {
    let epoch = before.device(device).map(|m| m.epoch);
    match precondition {
        Precondition::None => {}
        Precondition::Absent => assert_eq!(epoch, None, "{device} violates its absence precondition"),
        Precondition::UnchangedSince(since) => {
            assert!(
                before.device(device).is_some_and(|m| m.revision <= since),
                "{device} changed after {since}"
            )
        }
        Precondition::Epoch(expected) => {
            assert_eq!(epoch, Some(expected), "{device} violates its epoch precondition")
        }
    }
}

/// Checks that devices are placed only on active hubs and stamps, within their hard limits. An observation is no placement.
fn check_placement(before: &Model, after: &Model, proposal: &Proposal) {
    let topology = &before.topology;
    let is_migration = matches!(proposal.command, Command::CreateMigration(_) | Command::Migration(_));
    let mut arrivals = effective_mappings(after);
    arrivals.retain(|device, row| row.hub.is_some() && before.device(device).and_then(|m| m.hub) != row.hub);
    let is_observed =
        |row: &Mapping| !is_migration && before.feature_level >= 7 && row.evidence.source.is_observer();
    if !arrivals.is_empty() && arrivals.values().all(is_observed) {
        return;
    }
    for (device, row) in arrivals.iter().filter(|(_, row)| !is_observed(row)) {
        // Members are exempt, because their capacity was reserved while the hub was active.
        let Some(hub) = row.hub.filter(|_| !is_migration) else { continue };
        let hub = topology.hub(hub).unwrap();
        let stamp = topology.stamp(hub.stamp).unwrap();
        assert_eq!(
            (hub.state, stamp.state),
            (PlaceState::Active, PlaceState::Active),
            "{device} was placed on an inactive hub or stamp"
        );
    }
    for hub in topology.hubs() {
        let (old, new) = (before.hub_seats(hub.no).taken(), after.hub_seats(hub.no).taken());
        assert!(
            new <= old || within(hub.capacity.hard, new) || overcommits(before, proposal),
            "{} went from {old} to {new} past its capacity",
            hub.name
        );
    }
    for stamp in topology.stamps() {
        let (old, new) = (before.stamp_seats(stamp.no).taken(), after.stamp_seats(stamp.no).taken());
        let is_allowed = within(stamp.capacity.hard, new) || overcommits(before, proposal);
        // Only an empty hub can change its stamp, so that does not affect usage.
        assert!(new <= old || is_allowed, "{} went from {old} to {new}", stamp.name);
    }
}

fn overcommits(model: &Model, proposal: &Proposal) -> bool {
    let Command::Migration(step) = &proposal.command else { return false };
    model.migrations.get(step.migration).is_some_and(|migration| migration.spec.overcommits)
}

fn within(hard: Option<u64>, seats: u64) -> bool {
    hard.is_none_or(|hard| seats <= hard)
}

fn check_replies(before: &Model, after: &Model, proposal: &Proposal) {
    assert!(after.evicted_until >= before.evicted_until, "the eviction time never decreases");
    match proposal.request_id {
        None => assert_eq!(before.replies, after.replies),
        Some(id) => {
            assert!(!before.replies.contains_key(&id), "an accepted command had not run before");
            assert!(before.evicted_until.is_none_or(|until| id.time() > until), "{id} may have run before");
            assert_eq!(after.replies[&id].outcome.revision(), after.revision);
            let evicted: Vec<_> =
                before.replies.iter().filter(|(id, _)| !after.replies.contains_key(id)).collect();
            let full = before.replies.len() as u64 == before.replies_max;
            assert_eq!(
                evicted.len(),
                usize::from(full),
                "one reply is evicted exactly when the table is full"
            );
            for (id, reply) in evicted {
                assert!(after.evicted_until.is_some_and(|until| until >= id.time()));
                let oldest = before.replies.values().map(|r| r.outcome.revision()).min();
                assert_eq!(Some(reply.outcome.revision()), oldest, "the oldest reply is evicted first");
            }
        }
    }
}

/// Checks that new label sets get the lowest free numbers.
fn check_label_numbers(before: &Model, after: &Model) {
    let new: Vec<LabelSetNo> = after
        .label_sets
        .iter()
        .filter(|(no, labels)| before.label_sets.get(no) != Some(labels))
        .map(|(no, _)| *no)
        .collect();
    let free = (1..=u16::MAX).map(LabelSetNo).filter(|no| !before.label_sets.contains_key(no));
    assert_eq!(new, free.take(new.len()).collect::<Vec<_>>(), "lowest free numbers first");
}

/// Checks that the facts in a rejection match the state.
fn check_rejection(before: &Model, proposal: &Proposal, rejection: &Rejection, now: Timestamp) {
    let topology = &before.topology;
    let row = |device: &str| before.device(&DeviceId::parse(device).unwrap());
    assert!(!rejection.to_string().is_empty());
    match rejection {
        Rejection::DeviceUnknown { device } => assert_eq!(row(device), None),
        Rejection::DeviceExists { device, actual } => assert_eq!(row(device).map(|m| m.epoch), Some(*actual)),
        Rejection::EpochMismatch { device, expected, actual } => {
            assert_eq!(row(device).map(|m| m.epoch), Some(*actual));
            assert_ne!(expected, actual);
        }
        Rejection::Closed { hub, .. } => {
            let hub = topology.hub_named(hub).unwrap();
            let stamp = topology.stamp(hub.stamp).unwrap();
            assert!(hub.state != PlaceState::Active || stamp.state != PlaceState::Active);
        }
        Rejection::Full { kind, name, asked, used, reserved, hard } => {
            assert!(*asked > 0 && used + reserved + asked > *hard, "{kind} `{name}` is not full");
            let places = match kind {
                ObjectKind::Hub => topology
                    .hubs()
                    .map(|h: &Hub| (h.name.to_string(), h.capacity, before.hub_seats(h.no)))
                    .collect::<Vec<_>>(),
                _ => topology
                    .stamps()
                    .map(|s: &Stamp| (s.name.to_string(), s.capacity, before.stamp_seats(s.no)))
                    .collect(),
            };
            let (_, capacity, seats) = places.into_iter().find(|p| p.0 == *name).unwrap();
            assert_eq!((capacity.hard, seats.devices, seats.reserved), (Some(*hard), *used, *reserved));
        }
        Rejection::Unknown { kind, name } => {
            let edit = matches!(proposal.command, Command::Topology(_));
            let known = match kind {
                ObjectKind::Stamp => topology.stamps().any(|s| s.name.as_str() == name),
                ObjectKind::Hub => topology.hubs().any(|h| h.name.as_str() == name),
                ObjectKind::Scope => topology.scopes().any(|s| s.name.as_str() == name),
                ObjectKind::Route => topology.routes().any(|r| r.key.as_str() == name),
                ObjectKind::Device => true,
                ObjectKind::Migration => before.migrations.iter().any(|m| m.head.no.to_string() == *name),
            };
            assert!(!known || edit, "{kind} `{name}` is known");
        }
        Rejection::ScopeConflict { device, held, asked } => {
            let scope = row(device).and_then(|m| m.scope).and_then(|no| topology.scope(no)).unwrap();
            assert_eq!(scope.name.as_str(), held);
            assert_ne!(held, asked);
        }
        Rejection::RegistrationTaken { holder, registration, .. } => {
            let named = |assign: &Assign| assign.device.as_str() == holder;
            let in_command = match &proposal.command {
                Command::BatchAssign(batch) => batch.iter().any(named),
                _ => false,
            };
            assert!(row(holder).is_some() || in_command, "`{registration}` is taken by an unknown device");
        }
        Rejection::Batch { items } => {
            let batch: Vec<_> = match &proposal.command {
                Command::BatchAssign(batch) => batch.iter().map(|assign| &assign.device).collect(),
                Command::BatchRemove(batch) => batch.iter().map(|remove| &remove.device).collect(),
                Command::Migration(_) => return assert!(!items.is_empty()),
                _ => panic!("not a batch"),
            };
            assert!(
                !items.is_empty() && items.array_windows().all(|[item, next]| item.index < next.index),
                "items are ordered and unique"
            );
            for item in items {
                let named = batch[item.index as usize];
                if let Rejection::DuplicateInBatch { device, first } = &item.rejection {
                    assert_eq!(named.as_str(), device);
                    assert!(*first < item.index && batch[*first as usize] == named);
                } else {
                    check_rejection(before, proposal, &item.rejection, now);
                }
            }
        }
        Rejection::TooManyTwins { device, max } => {
            let in_command = match &proposal.command {
                Command::BatchAssign(batch) => {
                    batch.iter().filter(|a| a.device.as_str().eq_ignore_ascii_case(device)).count()
                }
                _ => 1,
            };
            let existing = before.devices.keys().filter(|d| d.as_str().eq_ignore_ascii_case(device)).count();
            assert!((existing + in_command) as u64 > *max, "`{device}` is within the case variant limit");
        }
        Rejection::BatchSize { count, max } => assert!(*count == 0 || count > max),
        Rejection::RequestIdReused { .. } => {
            let id = proposal.request_id.unwrap();
            assert_ne!(before.replies[&id].payload_hash, proposal.payload_hash);
        }
        Rejection::RequestIdExpired { made, kept_since, .. } => {
            assert!(made <= kept_since && before.evicted_until == Some(*kept_since));
            assert!(!before.replies.contains_key(&proposal.request_id.unwrap()));
        }
        Rejection::RequestIdAhead { made, now: reported, .. } => {
            assert!(*reported == now && made.0 > now.0 + berth_core::REQUEST_ID_AHEAD_MS_MAX);
        }
        Rejection::InUse { devices, reserved, hubs, routes, scopes, migrations, .. } => {
            assert!(devices + reserved + hubs + routes + scopes + migrations > 0);
        }
        Rejection::HubRequired { .. }
        | Rejection::ScopeRequired { .. }
        | Rejection::DuplicateInBatch { .. }
        | Rejection::LabelSetsFull { .. }
        | Rejection::Exists { .. }
        | Rejection::EtagMismatch { .. }
        | Rejection::Invalid { .. }
        | Rejection::NumbersExhausted { .. }
        | Rejection::WrongPhase { .. }
        | Rejection::BadMigration { .. }
        | Rejection::TargetIsSource { .. }
        | Rejection::InMigration { .. }
        | Rejection::NotOnSource { .. }
        | Rejection::NotSelected { .. }
        | Rejection::OutOfTurn { .. }
        | Rejection::WaveUnknown { .. }
        | Rejection::PopulationEmpty { .. }
        | Rejection::NoLever { .. }
        | Rejection::Stragglers { .. }
        | Rejection::NotReturned { .. }
        | Rejection::TrafficPending { .. }
        | Rejection::TooManyMigrations { .. } => {}
    }
}

fn stamp_of(topology: &Topology, hub: Option<HubNo>) -> Option<berth_core::StampNo> {
    topology.hub(hub?).map(|hub| hub.stamp)
}
