//! Conversions for stamps, hubs, scopes and routes.
//!
//! Create and update requests are first turned into `v1::Desired*` messages, so they share the validation of
//! `Apply`.

use std::fmt::Display;

use berth_core::secret::{HIDDEN, looks_secret, redact};
use berth_core::{
    Cost, DiffAction, DiffEntry, Hub, HubName, HubPatch, ObjectPatch, ObjectPrecondition, Revision, Route,
    RouteKey, RoutePatch, SECRET_PROBLEM, Scope, ScopeName, ScopePatch, Stamp, StampName, StampPatch,
    Topology, TopologyEdit,
};

use super::enums::{repair_from, repair_message, state_from, state_message, tier_from, tier_message};
use super::{Violations, kind_message, labels_from, labels_message};
use crate::error::ApiError;
use crate::v1;

/// Maximum number of objects in one `Apply` request.
const DESIRED_OBJECTS_MAX: usize = TopologyEdit::OBJECTS_MAX;
/// Maximum length of a text field, such as a URL or host name.
const TEXT_BYTES_MAX: usize = 1_024;
/// Maximum number of hubs linked to a scope. Mirrors the core's limit to reject a request early.
const LINKED_HUBS_MAX: usize = 100;

/// A patch and the precondition on its object.
pub type ExpectedPatch = (ObjectPrecondition, ObjectPatch);

pub fn stamp_message(stamp: &Stamp) -> v1::Stamp {
    let stamp = stamp.redacted();
    v1::Stamp {
        name: stamp.name.to_string(),
        state: state_message(stamp.state) as i32,
        labels: labels_message(&stamp.labels),
        capacity: Some(v1::Capacity { soft: stamp.capacity.soft, hard: stamp.capacity.hard }),
        app_endpoint: stamp.app_endpoint,
        cost: cost_message(&stamp.cost),
        revision: stamp.revision.0,
    }
}

/// Returns `None` if no cost is set.
pub fn cost_message(cost: &Cost) -> Option<v1::Cost> {
    (*cost != Cost::default()).then(|| v1::Cost {
        currency: cost.currency.clone(),
        fixed_micros_per_month: cost.fixed_micros,
        device_micros_per_month: cost.per_device_micros,
    })
}

pub fn hub_message(topology: &Topology, hub: &Hub) -> v1::Hub {
    v1::Hub {
        name: hub.name.to_string(),
        stamp: topology.stamp(hub.stamp).map(|stamp| stamp.name.to_string()).unwrap_or_default(),
        state: state_message(hub.state) as i32,
        capacity: Some(v1::Capacity { soft: hub.capacity.soft, hard: hub.capacity.hard }),
        tier: tier_message(hub.tier) as i32,
        units: hub.units,
        revision: hub.revision.0,
    }
}

pub fn scope_message(topology: &Topology, scope: &Scope) -> v1::Scope {
    let scope = scope.redacted();
    let linked = scope.linked_hubs.iter().filter_map(|no| topology.hub(*no));
    v1::Scope {
        name: scope.name.to_string(),
        service_host: scope.service_host,
        credential_ref: scope.credential_ref,
        linked_hubs: linked.map(|hub| hub.name.to_string()).collect(),
        budget_percent: u32::from(scope.budget_percent),
        repair: repair_message(scope.repair) as i32,
        read_through: scope.read_through,
        revision: scope.revision.0,
    }
}

pub fn route_message(topology: &Topology, route: &Route) -> v1::Route {
    v1::Route {
        key: redact(route.key.as_str()).to_owned(),
        stamp: topology.stamp(route.stamp).map(|stamp| stamp.name.to_string()).unwrap_or_default(),
        revision: route.revision.0,
    }
}

pub fn change_message(entry: &DiffEntry) -> v1::TopologyChange {
    let kind = match entry.action {
        DiffAction::Created => v1::ChangeKind::Create,
        DiffAction::Updated => v1::ChangeKind::Update,
        DiffAction::Deleted => v1::ChangeKind::Delete,
    };
    let field = |change: &berth_core::FieldChange| v1::FieldChange {
        field: change.field.clone(),
        before: change.before.clone(),
        after: change.after.clone(),
    };
    v1::TopologyChange {
        kind: kind as i32,
        object: kind_message(entry.kind) as i32,
        name: redact(&entry.name).to_owned(),
        fields: entry.fields.iter().map(field).collect(),
    }
}

pub fn new_stamp(message: Option<v1::Stamp>) -> Result<ExpectedPatch, ApiError> {
    let desired = desired_stamp(required("stamp", message)?, &UpdateMask::NonDefault);
    build_patch(ObjectPrecondition::Absent, |violations| {
        stamp_patch(violations, "stamp", desired).map(ObjectPatch::Stamp)
    })
}

pub fn stamp_update(
    message: Option<v1::Stamp>,
    mask: Option<prost_types::FieldMask>,
    revision: u64,
) -> Result<ExpectedPatch, ApiError> {
    const FIELDS: &[&str] =
        &["state", "labels", "capacity", "capacity.soft", "capacity.hard", "app_endpoint", "cost"];
    let mask = UpdateMask::parse(mask, FIELDS)?;
    let desired = desired_stamp(required("stamp", message)?, &mask);
    build_patch(update_precondition(revision), |violations| {
        stamp_patch(violations, "stamp", desired).map(ObjectPatch::Stamp)
    })
}

pub fn new_hub(message: Option<v1::Hub>) -> Result<ExpectedPatch, ApiError> {
    let desired = desired_hub(required("hub", message)?, &UpdateMask::NonDefault);
    build_patch(ObjectPrecondition::Absent, |violations| {
        if desired.stamp.is_none() {
            violations.add("hub.stamp", "is empty; name the stamp that the hub is in");
        }
        hub_patch(violations, "hub", desired).map(ObjectPatch::Hub)
    })
}

pub fn hub_update(
    message: Option<v1::Hub>,
    mask: Option<prost_types::FieldMask>,
    revision: u64,
) -> Result<ExpectedPatch, ApiError> {
    let mask = UpdateMask::parse(mask, HUB_PATHS)?;
    let desired = desired_hub(required("hub", message)?, &mask);
    build_patch(update_precondition(revision), |violations| {
        hub_patch(violations, "hub", desired).map(ObjectPatch::Hub)
    })
}

/// `disable_read_through` needs no feature level. A node that ignores it runs at a level whose default is the same.
pub fn new_scope(message: Option<v1::Scope>, disable_read_through: bool) -> Result<ExpectedPatch, ApiError> {
    let mut desired = desired_scope(required("scope", message)?, &UpdateMask::NonDefault);
    build_patch(ObjectPrecondition::Absent, |violations| {
        if disable_read_through {
            if desired.read_through == Some(true) {
                violations
                    .add("disable_read_through", "contradicts `scope.read_through`; set only one of them");
            }
            desired.read_through = Some(false);
        }
        scope_patch(violations, "scope", desired).map(ObjectPatch::Scope)
    })
}

pub fn scope_update(
    message: Option<v1::Scope>,
    mask: Option<prost_types::FieldMask>,
    revision: u64,
) -> Result<ExpectedPatch, ApiError> {
    const FIELDS: &[&str] =
        &["service_host", "credential_ref", "linked_hubs", "budget_percent", "repair", "read_through"];
    let mask = UpdateMask::parse(mask, FIELDS)?;
    let desired = desired_scope(required("scope", message)?, &mask);
    build_patch(update_precondition(revision), |violations| {
        scope_patch(violations, "scope", desired).map(ObjectPatch::Scope)
    })
}

pub fn new_route(message: Option<v1::Route>) -> Result<ExpectedPatch, ApiError> {
    let route = required("route", message)?;
    build_patch(ObjectPrecondition::Absent, |violations| {
        route_patch(violations, "route", route).map(ObjectPatch::Route)
    })
}

pub fn route_update(
    message: Option<v1::Route>,
    mask: Option<prost_types::FieldMask>,
    revision: u64,
) -> Result<ExpectedPatch, ApiError> {
    UpdateMask::parse(mask, &["stamp"])?;
    let route = required("route", message)?;
    build_patch(update_precondition(revision), |violations| {
        route_patch(violations, "route", route).map(ObjectPatch::Route)
    })
}

/// Builds the edit for an `Apply` request. With `prune`, it also deletes unlisted objects.
pub fn desired_edit(message: Option<v1::DesiredTopology>, prune: bool) -> Result<TopologyEdit, ApiError> {
    let desired = required("desired", message)?;
    let count = desired.stamps.len() + desired.hubs.len() + desired.scopes.len() + desired.routes.len();
    if count > DESIRED_OBJECTS_MAX {
        let problem = format!("{count} objects; at most {DESIRED_OBJECTS_MAX} are allowed in one call");
        return Err(ApiError::invalid("desired", problem));
    }
    let mut violations = Violations::default();
    let v = &mut violations;
    let mut patches = Vec::with_capacity(count);
    for (n, stamp) in desired.stamps.into_iter().enumerate() {
        patches.extend(stamp_patch(v, &format!("desired.stamps[{n}]"), stamp).map(ObjectPatch::Stamp));
    }
    for (n, hub) in desired.hubs.into_iter().enumerate() {
        patches.extend(hub_patch(v, &format!("desired.hubs[{n}]"), hub).map(ObjectPatch::Hub));
    }
    for (n, scope) in desired.scopes.into_iter().enumerate() {
        patches.extend(scope_patch(v, &format!("desired.scopes[{n}]"), scope).map(ObjectPatch::Scope));
    }
    // An export lists a route with a hidden key, but cannot name it.
    for (n, route) in desired.routes.into_iter().enumerate().filter(|(_, route)| route.key != HIDDEN) {
        patches.extend(route_patch(v, &format!("desired.routes[{n}]"), route).map(ObjectPatch::Route));
    }
    violations.finish()?;
    let patches = patches.into_iter().map(|patch| (ObjectPrecondition::Any, patch)).collect();
    Ok(TopologyEdit { patches, deletes: Vec::new(), prune })
}

/// The fields that an update changes.
enum UpdateMask {
    /// The request has no mask, so every field with a non-default value changes.
    NonDefault,
    Paths(Vec<String>),
}

impl UpdateMask {
    fn parse(mask: Option<prost_types::FieldMask>, allowed: &[&str]) -> Result<Self, ApiError> {
        let paths = match mask {
            None => return Ok(Self::NonDefault),
            Some(mask) => mask.paths,
        };
        match paths.iter().find(|path| !allowed.contains(&path.as_str())) {
            None => Ok(Self::Paths(paths)),
            Some(path) => {
                let path: String = path.chars().take(64).collect();
                let problem =
                    format!("`{path}` cannot be changed; allowed fields are {}", allowed.join(", "));
                Err(ApiError::invalid("update_mask", problem))
            }
        }
    }

    /// Returns true if the update changes the field at `path`.
    fn includes(&self, path: &str, has_value: bool) -> bool {
        match self {
            Self::NonDefault => has_value,
            Self::Paths(paths) => paths.iter().any(|p| p == path),
        }
    }
}

fn required<T>(field: &str, message: Option<T>) -> Result<T, ApiError> {
    message.ok_or_else(|| ApiError::invalid(field, "is missing"))
}

fn update_precondition(revision: u64) -> ObjectPrecondition {
    if revision == 0 { ObjectPrecondition::Present } else { ObjectPrecondition::At(Revision(revision)) }
}

fn build_patch(
    expect: ObjectPrecondition,
    patch: impl FnOnce(&mut Violations) -> Option<ObjectPatch>,
) -> Result<ExpectedPatch, ApiError> {
    let mut violations = Violations::default();
    let patch = patch(&mut violations);
    violations.finish()?;
    patch.map(|patch| (expect, patch)).ok_or_else(|| ApiError::invalid("request", "is malformed"))
}

fn desired_capacity(mask: &UpdateMask, capacity: Option<v1::Capacity>) -> Option<v1::DesiredCapacity> {
    let both_limits = mask.includes("capacity", false);
    let capacity = capacity.unwrap_or_default();
    let limit = |path: &str, devices: Option<u64>| {
        (both_limits || mask.includes(path, devices.is_some())).then_some(v1::DesiredLimit { devices })
    };
    let soft = limit("capacity.soft", capacity.soft);
    let hard = limit("capacity.hard", capacity.hard);
    (soft.is_some() || hard.is_some()).then_some(v1::DesiredCapacity { soft, hard })
}

fn desired_stamp(stamp: v1::Stamp, mask: &UpdateMask) -> v1::DesiredStamp {
    let labels = mask.includes("labels", !stamp.labels.is_empty());
    let endpoint = mask.includes("app_endpoint", !stamp.app_endpoint.is_empty());
    let cost = mask.includes("cost", stamp.cost.is_some());
    v1::DesiredStamp {
        name: stamp.name,
        state: mask.includes("state", stamp.state != 0).then_some(stamp.state),
        labels: labels.then_some(v1::DesiredLabels { labels: stamp.labels }),
        capacity: desired_capacity(mask, stamp.capacity),
        app_endpoint: endpoint.then_some(stamp.app_endpoint),
        cost: cost.then(|| stamp.cost.unwrap_or_default()),
    }
}

const HUB_PATHS: &[&str] = &["stamp", "state", "capacity", "capacity.soft", "capacity.hard", "tier", "units"];

fn desired_hub(hub: v1::Hub, mask: &UpdateMask) -> v1::DesiredHub {
    // A new field also needs its path in `HUB_PATHS`.
    let v1::Hub { name, stamp, state, capacity, tier, units, revision: _ } = hub;
    v1::DesiredHub {
        name,
        stamp: mask.includes("stamp", !stamp.is_empty()).then_some(stamp),
        state: mask.includes("state", state != 0).then_some(state),
        capacity: desired_capacity(mask, capacity),
        tier: mask.includes("tier", tier != 0).then_some(tier),
        units: mask.includes("units", units != 0).then_some(units),
    }
}

fn desired_scope(scope: v1::Scope, mask: &UpdateMask) -> v1::DesiredScope {
    let host = mask.includes("service_host", !scope.service_host.is_empty());
    let credential = mask.includes("credential_ref", !scope.credential_ref.is_empty());
    let linked = mask.includes("linked_hubs", !scope.linked_hubs.is_empty());
    v1::DesiredScope {
        name: scope.name,
        service_host: host.then_some(scope.service_host),
        credential_ref: credential.then_some(scope.credential_ref),
        linked_hubs: linked.then_some(v1::DesiredLinkedHubs { hubs: scope.linked_hubs }),
        budget_percent: mask
            .includes("budget_percent", scope.budget_percent != 0)
            .then_some(scope.budget_percent),
        repair: mask.includes("repair", scope.repair != 0).then_some(scope.repair),
        read_through: mask.includes("read_through", scope.read_through).then_some(scope.read_through),
    }
}

/// Parses the fields of the object at `path` and records their violations.
struct FieldParser<'a> {
    violations: &'a mut Violations,
    path: &'a str,
    is_valid: bool,
}

impl<'a> FieldParser<'a> {
    fn new(violations: &'a mut Violations, path: &'a str) -> Self {
        Self { violations, path, is_valid: true }
    }

    fn check<T, E: Display>(&mut self, name: &str, value: Result<T, E>) -> Option<T> {
        let value = self.violations.check(format!("{}.{name}", self.path), value);
        self.is_valid &= value.is_some();
        value
    }

    fn optional<V, T, E: Display>(
        &mut self,
        name: &str,
        value: Option<V>,
        parse: impl FnOnce(V) -> Result<T, E>,
    ) -> Option<T> {
        value.and_then(|value| self.check(name, parse(value)))
    }

    /// A field that was read as [`HIDDEN`] and is written back keeps its value.
    fn text(&mut self, name: &str, value: Option<String>) -> Option<String> {
        self.optional(name, value.filter(|text| text != HIDDEN), |text| {
            if text.len() > TEXT_BYTES_MAX {
                return Err(format!("is {} bytes long; at most {TEXT_BYTES_MAX} are allowed", text.len()));
            }
            if text.chars().any(char::is_control) {
                return Err("has control characters".to_owned());
            }
            Ok(text)
        })
    }
}

fn stamp_patch(violations: &mut Violations, path: &str, stamp: v1::DesiredStamp) -> Option<StampPatch> {
    let mut fields = FieldParser::new(violations, path);
    let name = fields.check("name", StampName::parse(&stamp.name));
    let capacity = stamp.capacity.unwrap_or_default();
    let patch = StampPatch {
        name: name?,
        state: fields.optional("state", stamp.state, required_state),
        labels: fields.optional("labels", stamp.labels, |set| labels_from(&set.labels)),
        capacity_soft: capacity.soft.map(|limit| limit.devices),
        capacity_hard: capacity.hard.map(|limit| limit.devices),
        app_endpoint: fields.text("app_endpoint", stamp.app_endpoint),
        cost: fields.optional("cost", stamp.cost, cost_from),
    };
    fields.is_valid.then_some(patch)
}

/// Parses a name that is stored in lower case, where a key is harder to recognize.
///
/// [`Topology::check_no_secret`] checks the stored form, and admits the names of existing objects.
pub(super) fn parse_caseless<T>(
    text: &str,
    parse: fn(&str) -> Result<T, berth_core::IdError>,
) -> Result<T, String> {
    if text == HIDDEN || looks_secret(text) && !looks_secret(&text.to_ascii_lowercase()) {
        return Err(SECRET_PROBLEM.to_owned());
    }
    parse(text).map_err(|error| error.to_string())
}

/// Requires a dot in the name, because every IoT hub has a public DNS name.
fn parse_hub_name(text: &str) -> Result<HubName, String> {
    let name = parse_caseless(text, HubName::parse)?;
    match name.as_str().contains('.') {
        true => Ok(name),
        false if looks_secret(text) => Err(SECRET_PROBLEM.to_owned()),
        false => Err(format!(
            "hub name `{name}` is not a full host name; use a name such as {name}.azure-devices.net"
        )),
    }
}

fn hub_patch(violations: &mut Violations, path: &str, hub: v1::DesiredHub) -> Option<HubPatch> {
    let mut fields = FieldParser::new(violations, path);
    let name = fields.check("name", parse_hub_name(&hub.name));
    let capacity = hub.capacity.unwrap_or_default();
    let patch = HubPatch {
        name: name?,
        stamp: fields.optional("stamp", hub.stamp, |name| StampName::parse(&name)),
        state: fields.optional("state", hub.state, required_state),
        capacity_soft: capacity.soft.map(|limit| limit.devices),
        capacity_hard: capacity.hard.map(|limit| limit.devices),
        tier: fields.optional("tier", hub.tier, tier_from).map(Option::unwrap_or_default),
        units: hub.units,
        routing: None,
    };
    fields.is_valid.then_some(patch)
}

fn scope_patch(violations: &mut Violations, path: &str, scope: v1::DesiredScope) -> Option<ScopePatch> {
    let mut fields = FieldParser::new(violations, path);
    let name = fields.check("name", ScopeName::parse(&scope.name));
    let patch = ScopePatch {
        name: name?,
        service_host: fields.text("service_host", scope.service_host),
        credential_ref: fields.text("credential_ref", scope.credential_ref),
        linked_hubs: fields.optional("linked_hubs", scope.linked_hubs, linked_hubs_from),
        budget_percent: fields.optional("budget_percent", scope.budget_percent, percent_from),
        repair: fields.optional("repair", scope.repair, repair_from).map(Option::unwrap_or_default),
        read_through: scope.read_through,
    };
    fields.is_valid.then_some(patch)
}

fn route_patch(violations: &mut Violations, path: &str, route: v1::Route) -> Option<RoutePatch> {
    let mut fields = FieldParser::new(violations, path);
    let key = fields.check("key", parse_caseless(&route.key, RouteKey::parse));
    let stamp = fields.check("stamp", StampName::parse(&route.stamp));
    Some(RoutePatch { key: key?, stamp: Some(stamp?) })
}

fn required_state(number: i32) -> Result<berth_core::PlaceState, String> {
    state_from(number)?
        .ok_or_else(|| "is missing; expected one of ACTIVE, CORDONED, DRAINING, OFFLINE".to_owned())
}

fn cost_from(cost: v1::Cost) -> Result<Cost, String> {
    let is_valid = cost.currency.is_empty()
        || cost.currency.len() == 3 && cost.currency.bytes().all(|byte| byte.is_ascii_uppercase());
    if !is_valid {
        let excerpt: String = redact(&cost.currency).chars().take(16).collect();
        return Err(format!("currency `{excerpt}` is not an ISO 4217 code such as EUR"));
    }
    Ok(Cost {
        currency: cost.currency,
        fixed_micros: cost.fixed_micros_per_month,
        per_device_micros: cost.device_micros_per_month,
    })
}

fn linked_hubs_from(linked: v1::DesiredLinkedHubs) -> Result<Vec<HubName>, String> {
    if linked.hubs.len() > LINKED_HUBS_MAX {
        return Err(format!("{} hubs; at most {LINKED_HUBS_MAX} are allowed", linked.hubs.len()));
    }
    linked.hubs.iter().map(|hub| parse_caseless(hub, HubName::parse)).collect()
}

fn percent_from(percent: u32) -> Result<u8, String> {
    match u8::try_from(percent) {
        // Zero means unset.
        Ok(0) => Ok(BUDGET_PERCENT_DEFAULT),
        Ok(percent @ 1..=100) => Ok(percent),
        _ => Err(format!("{percent} is not a percentage from 1 to 100")),
    }
}

/// Default share of a scope's DPS quota that Berth may use. Device registrations need the rest.
const BUDGET_PERCENT_DEFAULT: u8 = 60;
