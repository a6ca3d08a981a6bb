//! Validates the text fields of topology objects and formats fields for diffs.
//!
//! Errors quote no text, because it could be a secret.

use super::invalid;
use crate::secret::HIDDEN;
use crate::{FieldChange, Hub, Labels, ObjectKind, Rejection, RepairRule, Route, Scope, Stamp, Topology};

/// Maximum length of a URL, host or credential reference, so that an object fits in one stored value.
const TEXT_BYTES_MAX: usize = 1_024;

fn check_text(kind: ObjectKind, name: &str, field: &str, text: &str) -> Result<(), Rejection> {
    if text.len() > TEXT_BYTES_MAX || !text.bytes().all(|b| b.is_ascii_graphic()) {
        let problem = format!(
            "{field} has {} bytes; up to {TEXT_BYTES_MAX} printable ASCII characters without spaces are allowed",
            text.len()
        );
        return Err(invalid(kind, name, problem));
    }
    Ok(())
}

pub(crate) fn check_endpoint(kind: ObjectKind, name: &str, url: &str) -> Result<(), Rejection> {
    check_text(kind, name, "app_endpoint", url)?;
    let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    if !url.is_empty() && host.is_none_or(str::is_empty) {
        return Err(invalid(kind, name, "app_endpoint is not a URL; write https://host/…"));
    }
    Ok(())
}

pub(crate) fn check_host(kind: ObjectKind, name: &str, host: &str) -> Result<(), Rejection> {
    check_text(kind, name, "service_host", host)?;
    if !host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.:".contains(&b)) {
        return Err(invalid(kind, name, "service_host is not a host name; leave out scheme and path"));
    }
    Ok(())
}

/// Old logs must replay identically, so newer rules belong in [`Topology::check_no_secret`].
pub(crate) fn check_credential_ref(kind: ObjectKind, name: &str, reference: &str) -> Result<(), Rejection> {
    check_text(kind, name, "credential_ref", reference)?;
    let lower = reference.to_ascii_lowercase();
    if lower.contains("sharedaccesskey") || lower.contains("sig=") || lower.ends_with('=') {
        let problem = "credential_ref holds what looks like a secret; name the file or environment variable that holds it";
        return Err(invalid(kind, name, problem));
    }
    Ok(())
}

/// A field's name and its formatted value.
type Field = (&'static str, String);
pub(super) type Fields = Vec<Field>;

fn format_limit(limit: Option<u64>) -> String {
    limit.map_or_else(String::new, |limit| limit.to_string())
}

/// Formats labels unambiguously. An update is skipped if its diff is empty, so different labels must differ
/// here.
fn format_labels(labels: &Labels) -> String {
    let format_label = |(key, value): (&str, &str)| match value.contains([',', '=', '"']) {
        true => format!("{key}={value:?}"),
        false => format!("{key}={value}"),
    };
    labels.iter().map(format_label).collect::<Vec<_>>().join(",")
}

pub(super) fn stamp_fields(stamp: &Stamp) -> Fields {
    vec![
        ("state", stamp.state.to_string()),
        ("labels", format_labels(&stamp.labels)),
        ("capacity.soft", format_limit(stamp.capacity.soft)),
        ("capacity.hard", format_limit(stamp.capacity.hard)),
        ("app_endpoint", stamp.app_endpoint.clone()),
        ("cost.currency", stamp.cost.currency.clone()),
        ("cost.fixed_micros", stamp.cost.fixed_micros.to_string()),
        ("cost.per_device_micros", stamp.cost.per_device_micros.to_string()),
    ]
}

pub(super) fn hub_fields(topology: &Topology, hub: &Hub) -> Fields {
    let Hub { no: _, name: _, stamp, state, capacity, tier, units, routing, revision: _ } = hub;
    vec![
        ("stamp", topology.stamp(*stamp).map_or_else(String::new, |s| s.name.to_string())),
        ("state", state.to_string()),
        ("capacity.soft", format_limit(capacity.soft)),
        ("capacity.hard", format_limit(capacity.hard)),
        ("tier", tier.to_string()),
        ("units", units.to_string()),
        ("routing", routing.iter().map(|(name, url)| format!("{name}={url}")).collect::<Vec<_>>().join(",")),
    ]
}

pub(super) fn scope_fields(topology: &Topology, scope: &Scope) -> Fields {
    let hubs = scope.linked_hubs.iter().filter_map(|no| topology.hub(*no)).map(|h| h.name.as_str());
    vec![
        ("service_host", scope.service_host.clone()),
        ("credential_ref", scope.credential_ref.clone()),
        ("linked_hubs", hubs.collect::<Vec<_>>().join(",")),
        ("budget_percent", scope.budget_percent.to_string()),
        ("repair", if scope.repair == RepairRule::Adopt { "adopt" } else { "enforce" }.to_owned()),
        ("read_through", scope.read_through.to_string()),
    ]
}

pub(super) fn route_fields(topology: &Topology, route: &Route) -> Fields {
    vec![("stamp", topology.stamp(route.stamp).map_or_else(String::new, |s| s.name.to_string()))]
}

pub(super) fn redact_hub(hub: &Hub) -> Hub {
    Hub { routing: crate::redact_routing(&hub.routing), ..hub.clone() }
}

/// Compares the stored values, but reports them as readers see them.
pub(super) fn differences<T>(
    before: Option<&T>,
    after: &T,
    fields: &dyn Fn(&T) -> Fields,
    redacted: fn(&T) -> T,
) -> Vec<FieldChange> {
    let views = |object: &T| [fields(object), fields(&redacted(object))];
    compare(before.map(views), views(after))
}

fn compare(before: Option<[Fields; 2]>, [stored, shown]: [Fields; 2]) -> Vec<FieldChange> {
    let unset = || stored.iter().map(|(field, _)| (*field, String::new())).collect();
    let [old_stored, old_shown] = before.unwrap_or_else(|| [unset(), unset()]);
    let changes = old_shown.into_iter().zip(shown).zip(old_stored.into_iter().zip(stored));
    let change = |(((field, before), (_, after)), ((_, old), (_, new))): ((Field, Field), (Field, Field))| {
        // Removing a secret must not read as a change from one value to the same value.
        let before = if before == after && before != old { HIDDEN.to_owned() } else { before };
        (old != new).then(|| FieldChange { field: field.to_owned(), before, after })
    };
    changes.filter_map(change).collect()
}
