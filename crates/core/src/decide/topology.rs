//! Applies a topology edit atomically, by validating its patches and deletions on a copy.

pub(super) mod fields;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use self::fields::{
    check_credential_ref, check_endpoint, check_host, differences, hub_fields, redact_hub, route_fields,
    scope_fields, stamp_fields,
};
use super::DecideResult;
use crate::migration::Migration;
use crate::topology::edit::{
    HubPatch, ObjectPatch, ObjectPrecondition, ObjectRef, RoutePatch, ScopePatch, StampPatch, TopologyEdit,
};
use crate::{
    Capacity, Cost, Delta, DiffAction, DiffEntry, FieldChange, Hub, HubNo, Labels, ObjectKind, Outcome,
    PlaceState, Rejection, RepairRule, Revision, Route, Scope, ScopeNo, Seats, SoftLimit, Stamp, StampName,
    StampNo, Tier, Topology, TopologyChange, View, levels,
};

const LINKED_HUBS_MAX: usize = 100;
/// Default share of a DPS instance's quotas that Berth may use.
const BUDGET_PERCENT_DEFAULT: u8 = 60;

pub(super) fn edit(view: &impl View, edit: &TopologyEdit, revision: Revision) -> DecideResult {
    let named = edit.patches.len() + edit.deletes.len();
    if named > TopologyEdit::OBJECTS_MAX {
        return Err(Rejection::BatchSize { count: named as u64, max: TopologyEdit::OBJECTS_MAX as u64 });
    }
    check_named_once(edit)?;
    let mut draft = TopologyDraft {
        view,
        topology: view.topology().clone(),
        revision,
        changes: Vec::new(),
        diff: Vec::new(),
        open: view.migrations().open().collect(),
        migrating_hubs: OnceCell::new(),
    };
    // Patch referenced objects first: stamps before their hubs, and hubs before their scopes.
    for kind in [ObjectKind::Stamp, ObjectKind::Hub, ObjectKind::Scope, ObjectKind::Route] {
        for (expect, patch) in edit.patches.iter().filter(|(_, patch)| patch.object().kind() == kind) {
            draft.patch(*expect, patch)?;
        }
    }
    let mut deletes: Vec<(ObjectPrecondition, ObjectRef)> = edit.deletes.clone();
    if edit.prune {
        deletes
            .extend(draft.objects_to_prune(edit).into_iter().map(|object| (ObjectPrecondition::Any, object)));
    }
    // Delete in the opposite order, so that no remaining object refers to a deleted one.
    deletes.sort_by(|a, b| b.1.cmp(&a.1));
    for same_kind in deletes.chunk_by(|a, b| a.1.kind() == b.1.kind()) {
        // Objects never refer to their own kind, so one count serves all deletions of a kind.
        let uses = ReferenceCounts::new(&draft.topology);
        for (expect, object) in same_kind {
            draft.delete(*expect, object, &uses)?;
        }
    }
    draft.check_counts()?;
    let over = draft.over_capacity();
    let TopologyDraft { changes, diff, .. } = draft;
    Ok((
        Outcome::TopologyEdited { revision, diff, over_capacity: over },
        Delta { topology: changes, ..Delta::default() },
    ))
}

/// Rejects an edit that names an object twice, because the result would depend on the order.
fn check_named_once(edit: &TopologyEdit) -> Result<(), Rejection> {
    let mut named = BTreeSet::new();
    let patched = edit.patches.iter().map(|(_, patch)| patch.object());
    for object in patched.chain(edit.deletes.iter().map(|(_, object)| object.clone())) {
        if named.contains(&object) {
            return Err(invalid(
                object.kind(),
                object.name(),
                "is named twice; name each object once in an edit",
            ));
        }
        named.insert(object);
    }
    Ok(())
}

/// Counts the hubs and routes that refer to each stamp, and the scopes that link each hub.
#[derive(Default)]
struct ReferenceCounts {
    hubs: BTreeMap<StampNo, u64>,
    routes: BTreeMap<StampNo, u64>,
    scopes: BTreeMap<HubNo, u64>,
}

impl ReferenceCounts {
    fn new(topology: &Topology) -> Self {
        let mut uses = Self::default();
        topology.hubs().for_each(|hub| *uses.hubs.entry(hub.stamp).or_default() += 1);
        topology.routes().for_each(|route| *uses.routes.entry(route.stamp).or_default() += 1);
        for hub in topology.scopes().flat_map(|scope| &scope.linked_hubs) {
            *uses.scopes.entry(*hub).or_default() += 1;
        }
        uses
    }
}

struct TopologyDraft<'v, V> {
    view: &'v V,
    topology: Topology,
    revision: Revision,
    changes: Vec<TopologyChange>,
    diff: Vec<DiffEntry>,
    /// Migrations that have not ended.
    open: Vec<&'v Migration>,
    /// Cache for `is_in_migration`.
    migrating_hubs: OnceCell<BTreeSet<HubNo>>,
}

impl<V: View> TopologyDraft<'_, V> {
    fn patch(&mut self, expect: ObjectPrecondition, patch: &ObjectPatch) -> Result<(), Rejection> {
        match patch {
            ObjectPatch::Stamp(patch) => self.patch_stamp(expect, patch),
            ObjectPatch::Hub(patch) => self.patch_hub(expect, patch),
            ObjectPatch::Scope(patch) => self.patch_scope(expect, patch),
            ObjectPatch::Route(patch) => self.patch_route(expect, patch),
        }
    }

    fn patch_stamp(&mut self, expect: ObjectPrecondition, patch: &StampPatch) -> Result<(), Rejection> {
        let (kind, name) = (ObjectKind::Stamp, patch.name.as_str());
        let before = self.topology.stamp_named(&patch.name).cloned();
        check_expected(expect, kind, name, before.as_ref().map(|s| s.revision))?;
        let mut stamp = match &before {
            Some(stamp) => stamp.clone(),
            None => Stamp {
                no: StampNo(next_number(
                    kind,
                    self.topology.next_numbers().0.into(),
                    Topology::STAMP_NO_MAX.into(),
                )?),
                name: patch.name.clone(),
                state: PlaceState::Active,
                labels: Labels::default(),
                capacity: Capacity::default(),
                app_endpoint: String::new(),
                cost: Cost::default(),
                revision: self.revision,
            },
        };
        set(&mut stamp.state, &patch.state);
        set(&mut stamp.labels, &patch.labels);
        set(&mut stamp.capacity.soft, &patch.capacity_soft);
        set(&mut stamp.capacity.hard, &patch.capacity_hard);
        set(&mut stamp.app_endpoint, &patch.app_endpoint);
        set(&mut stamp.cost, &patch.cost);
        stamp.capacity.check().map_err(|e| invalid(kind, name, e.to_string()))?;
        check_endpoint(kind, name, &stamp.app_endpoint)?;
        let currency = &stamp.cost.currency;
        if !(currency.is_empty() || currency.len() == 3 && currency.bytes().all(|b| b.is_ascii_uppercase())) {
            return Err(invalid(
                kind,
                name,
                format!("currency {currency:?} is not three capital letters (ISO 4217)"),
            ));
        }
        let fields = differences(before.as_ref(), &stamp, &stamp_fields, Stamp::redacted);
        stamp.revision = self.revision;
        let created = before.is_none();
        self.put(kind, name, created, fields, TopologyChange::PutStamp(stamp));
        Ok(())
    }

    fn patch_hub(&mut self, expect: ObjectPrecondition, patch: &HubPatch) -> Result<(), Rejection> {
        let (kind, name) = (ObjectKind::Hub, patch.name.as_str());
        let before = self.topology.hub_named(&patch.name).cloned();
        check_expected(expect, kind, name, before.as_ref().map(|h| h.revision))?;
        let stamp = match (&patch.stamp, &before) {
            (Some(stamp), _) => self.stamp_no(stamp)?,
            (None, Some(hub)) => hub.stamp,
            (None, None) => return Err(invalid(kind, name, "needs a stamp to be created in")),
        };
        let mut hub = match &before {
            Some(hub) => hub.clone(),
            None => Hub {
                no: HubNo(next_number(
                    kind,
                    self.topology.next_numbers().1.into(),
                    Topology::HUB_NO_MAX.into(),
                )?),
                name: patch.name.clone(),
                stamp,
                state: PlaceState::Active,
                capacity: Capacity::default(),
                tier: Tier::Unknown,
                units: 0,
                routing: BTreeMap::new(),
                revision: self.revision,
            },
        };
        if hub.stamp != stamp {
            let seats = self.view.hub_seats(hub.no);
            // Stamp reservations depend on the stamps of both the source and the target.
            if self.is_in_migration(hub.no) {
                let problem = "cannot change its stamp while a migration from or to it is open".to_owned();
                return Err(invalid(kind, name, problem));
            }
            if seats.taken() > 0 {
                let problem = format!(
                    "cannot change its stamp while it has {} devices and reservations",
                    seats.taken()
                );
                return Err(invalid(kind, name, problem));
            }
            hub.stamp = stamp;
        }
        set(&mut hub.state, &patch.state);
        set(&mut hub.capacity.soft, &patch.capacity_soft);
        set(&mut hub.capacity.hard, &patch.capacity_hard);
        set(&mut hub.tier, &patch.tier);
        set(&mut hub.units, &patch.units);
        if self.view.feature_level() >= levels::ROUTING {
            set(&mut hub.routing, &patch.routing);
            crate::check_routing(&hub.routing).map_err(|e| invalid(kind, name, e.to_string()))?;
        }
        hub.capacity.check().map_err(|e| invalid(kind, name, e.to_string()))?;
        if hub.units > 200 {
            return Err(invalid(kind, name, format!("{} units; a hub has at most 200", hub.units)));
        }
        let fields = differences(before.as_ref(), &hub, &|hub| hub_fields(&self.topology, hub), redact_hub);
        hub.revision = self.revision;
        let created = before.is_none();
        self.put(kind, name, created, fields, TopologyChange::PutHub(hub));
        Ok(())
    }

    fn patch_scope(&mut self, expect: ObjectPrecondition, patch: &ScopePatch) -> Result<(), Rejection> {
        let (kind, name) = (ObjectKind::Scope, patch.name.as_str());
        let before = self.topology.scope_named(&patch.name).cloned();
        check_expected(expect, kind, name, before.as_ref().map(|s| s.revision))?;
        let mut scope = match &before {
            Some(scope) => scope.clone(),
            None => {
                let no =
                    next_number(kind, self.topology.next_numbers().2.into(), Topology::SCOPE_NO_MAX.into())?;
                Scope {
                    no: ScopeNo(u16::try_from(no).unwrap_or(u16::MAX)),
                    name: patch.name.clone(),
                    service_host: String::new(),
                    credential_ref: String::new(),
                    linked_hubs: Vec::new(),
                    budget_percent: BUDGET_PERCENT_DEFAULT,
                    repair: RepairRule::Adopt,
                    read_through: self.view.feature_level() >= levels::READ_THROUGH_DEFAULT,
                    revision: self.revision,
                }
            }
        };
        if let Some(names) = &patch.linked_hubs {
            let mut hubs = BTreeSet::new();
            for hub in names {
                match self.topology.hub_named(hub) {
                    Some(hub) => hubs.insert(hub.no),
                    None => return Err(Rejection::Unknown { kind: ObjectKind::Hub, name: hub.to_string() }),
                };
            }
            if hubs.len() > LINKED_HUBS_MAX {
                return Err(invalid(
                    kind,
                    name,
                    format!("{} linked hubs; at most {LINKED_HUBS_MAX}", hubs.len()),
                ));
            }
            scope.linked_hubs = hubs.into_iter().collect();
        }
        set(&mut scope.service_host, &patch.service_host);
        set(&mut scope.credential_ref, &patch.credential_ref);
        set(&mut scope.budget_percent, &patch.budget_percent);
        set(&mut scope.repair, &patch.repair);
        set(&mut scope.read_through, &patch.read_through);
        check_host(kind, name, &scope.service_host)?;
        check_credential_ref(kind, name, &scope.credential_ref)?;
        if !(1..=100).contains(&scope.budget_percent) {
            let problem = format!("budget of {} %; 1 to 100 are allowed", scope.budget_percent);
            return Err(invalid(kind, name, problem));
        }
        let fields = differences(
            before.as_ref(),
            &scope,
            &|scope| scope_fields(&self.topology, scope),
            Scope::redacted,
        );
        scope.revision = self.revision;
        let created = before.is_none();
        self.put(kind, name, created, fields, TopologyChange::PutScope(scope));
        Ok(())
    }

    fn patch_route(&mut self, expect: ObjectPrecondition, patch: &RoutePatch) -> Result<(), Rejection> {
        let (kind, name) = (ObjectKind::Route, patch.key.as_str());
        let before = self.topology.route(&patch.key).cloned();
        check_expected(expect, kind, name, before.as_ref().map(|r| r.revision))?;
        let stamp = match (&patch.stamp, &before) {
            (Some(stamp), _) => self.stamp_no(stamp)?,
            (None, Some(route)) => route.stamp,
            (None, None) => return Err(invalid(kind, name, "needs a stamp to point at")),
        };
        let route = Route { key: patch.key.clone(), stamp, revision: self.revision };
        let fields =
            differences(before.as_ref(), &route, &|route| route_fields(&self.topology, route), Route::clone);
        let created = before.is_none();
        self.put(kind, name, created, fields, TopologyChange::PutRoute(route));
        Ok(())
    }

    /// Records a created or updated object. Skips an update that changes no field.
    fn put(
        &mut self,
        kind: ObjectKind,
        name: &str,
        created: bool,
        fields: Vec<FieldChange>,
        change: TopologyChange,
    ) {
        if !created && fields.is_empty() {
            return;
        }
        let action = if created { DiffAction::Created } else { DiffAction::Updated };
        self.diff.push(DiffEntry { kind, name: name.to_owned(), action, fields });
        self.topology.apply(&change);
        self.changes.push(change);
    }

    fn stamp_no(&self, name: &StampName) -> Result<StampNo, Rejection> {
        match self.topology.stamp_named(name) {
            Some(stamp) => Ok(stamp.no),
            None => Err(Rejection::Unknown { kind: ObjectKind::Stamp, name: name.to_string() }),
        }
    }

    fn objects_to_prune(&self, edit: &TopologyEdit) -> Vec<ObjectRef> {
        let patched = edit.patches.iter().map(|(_, patch)| patch.object());
        let named: BTreeSet<ObjectRef> =
            patched.chain(edit.deletes.iter().map(|(_, object)| object.clone())).collect();
        let stamps = self.topology.stamps().map(|s| ObjectRef::Stamp(s.name.clone()));
        let hubs = self.topology.hubs().map(|h| ObjectRef::Hub(h.name.clone()));
        let scopes = self.topology.scopes().map(|s| ObjectRef::Scope(s.name.clone()));
        let routes = self.topology.routes().map(|r| ObjectRef::Route(r.key.clone()));
        stamps.chain(hubs).chain(scopes).chain(routes).filter(|object| !named.contains(object)).collect()
    }

    fn delete(
        &mut self,
        expect: ObjectPrecondition,
        object: &ObjectRef,
        uses: &ReferenceCounts,
    ) -> Result<(), Rejection> {
        let (kind, name) = (object.kind(), object.name());
        let topology = &self.topology;
        let entry = match object {
            ObjectRef::Stamp(name) => topology.stamp_named(name).map(|s| {
                let seats = self.view.stamp_seats(s.no);
                let (hubs, routes) = (count(&uses.hubs, s.no), count(&uses.routes, s.no));
                (
                    s.revision,
                    [seats.devices, seats.reserved, hubs, routes, 0, self.migration_references(object)],
                    TopologyChange::DropStamp(s.no),
                )
            }),
            ObjectRef::Hub(name) => topology.hub_named(name).map(|h| {
                let seats = self.view.hub_seats(h.no);
                let scopes = count(&uses.scopes, h.no);
                let migrations = self.migration_references(object).max(u64::from(self.is_in_migration(h.no)));
                let uses = [seats.devices, seats.reserved, 0, 0, scopes, migrations];
                (h.revision, uses, TopologyChange::DropHub(h.no))
            }),
            ObjectRef::Scope(name) => topology.scope_named(name).map(|s| {
                let uses = [self.view.scope_devices(s.no), 0, 0, 0, 0, self.migration_references(object)];
                (s.revision, uses, TopologyChange::DropScope(s.no))
            }),
            ObjectRef::Route(key) => {
                let uses = [0, 0, 0, 0, 0, self.migration_references(object)];
                topology.route(key).map(|r| (r.revision, uses, TopologyChange::DropRoute(key.clone())))
            }
        };
        let Some((revision, uses, change)) = entry else {
            return Err(Rejection::Unknown { kind, name: name.to_owned() });
        };
        check_expected(expect, kind, name, Some(revision))?;
        let [devices, reserved, hubs, routes, scopes, migrations] = uses;
        if uses.iter().any(|&count| count > 0) {
            return Err(Rejection::InUse {
                kind,
                name: name.to_owned(),
                devices,
                reserved,
                hubs,
                routes,
                scopes,
                migrations,
            });
        }
        self.diff.push(DiffEntry {
            kind,
            name: name.to_owned(),
            action: DiffAction::Deleted,
            fields: Vec::new(),
        });
        self.topology.apply(&change);
        self.changes.push(change);
        Ok(())
    }

    /// Counts the open migrations whose spec names the object.
    fn migration_references(&self, object: &ObjectRef) -> u64 {
        self.open.iter().filter(|migration| migration.spec.refers_to(object)).count() as u64
    }

    /// Returns true if an open migration has reservations for moves from or to this hub.
    fn is_in_migration(&self, hub: HubNo) -> bool {
        let migrating_hubs = || {
            let waves = self.open.iter().flat_map(|migration| &migration.waves);
            let pairs = waves.flat_map(|wave| &wave.pairs);
            let reserving = pairs.filter(|(_, counts)| counts.reserved() != (0, 0));
            reserving.flat_map(|((source, target), _)| [*source, *target]).collect()
        };
        self.migrating_hubs.get_or_init(migrating_hubs).contains(&hub)
    }

    fn check_counts(&self) -> Result<(), Rejection> {
        let counts = [
            (ObjectKind::Stamp, self.topology.stamps().count(), Topology::STAMPS_MAX),
            (ObjectKind::Hub, self.topology.hubs().count(), Topology::HUBS_MAX),
            (ObjectKind::Scope, self.topology.scopes().count(), Topology::SCOPES_MAX),
            (ObjectKind::Route, self.topology.routes().count(), Topology::ROUTES_MAX),
        ];
        match counts.into_iter().find(|(_, count, max)| count > max) {
            None => Ok(()),
            Some((kind, count, max)) => {
                Err(invalid(kind, "*", format!("{count} of this kind; at most {max} are allowed")))
            }
        }
    }

    /// Returns the edited hubs and stamps whose usage exceeds their hard limit.
    fn over_capacity(&self) -> Vec<SoftLimit> {
        let place = |kind, name: &str, capacity: Capacity, seats: Seats| {
            let limit = capacity.hard.filter(|&hard| seats.taken() > hard)?;
            Some(SoftLimit { kind, name: name.to_owned(), used: seats.taken(), limit })
        };
        let over = self.changes.iter().filter_map(|change| match change {
            TopologyChange::PutStamp(s) => {
                place(ObjectKind::Stamp, s.name.as_str(), s.capacity, self.view.stamp_seats(s.no))
            }
            TopologyChange::PutHub(h) => {
                place(ObjectKind::Hub, h.name.as_str(), h.capacity, self.view.hub_seats(h.no))
            }
            _ => None,
        });
        over.collect()
    }
}

fn count<K: Ord>(counts: &BTreeMap<K, u64>, key: K) -> u64 {
    counts.get(&key).copied().unwrap_or(0)
}

fn check_expected(
    expect: ObjectPrecondition,
    kind: ObjectKind,
    name: &str,
    actual: Option<Revision>,
) -> Result<(), Rejection> {
    let name = || name.to_owned();
    match (expect, actual) {
        (ObjectPrecondition::Any, _)
        | (ObjectPrecondition::Absent, None)
        | (ObjectPrecondition::Present, Some(_)) => Ok(()),
        (ObjectPrecondition::Absent, Some(_)) => Err(Rejection::Exists { kind, name: name() }),
        (ObjectPrecondition::Present | ObjectPrecondition::At(_), None) => {
            Err(Rejection::Unknown { kind, name: name() })
        }
        (ObjectPrecondition::At(expected), Some(actual)) if expected != actual => {
            Err(Rejection::EtagMismatch { kind, name: name(), expected, actual })
        }
        (ObjectPrecondition::At(_), Some(_)) => Ok(()),
    }
}

fn next_number(kind: ObjectKind, next: u64, max: u64) -> Result<u32, Rejection> {
    match u32::try_from(next) {
        Ok(no) if next < max => Ok(no),
        _ => Err(Rejection::NumbersExhausted { kind }),
    }
}

fn set<T: Clone>(field: &mut T, patch: &Option<T>) {
    if let Some(value) = patch {
        field.clone_from(value);
    }
}

fn invalid(kind: ObjectKind, name: &str, problem: impl Into<String>) -> Rejection {
    Rejection::Invalid { kind, name: name.to_owned(), problem: problem.into() }
}
