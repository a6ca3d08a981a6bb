//! Validates the text fields of topology objects and formats fields for diffs.

use super::invalid;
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

pub(super) fn check_endpoint(kind: ObjectKind, name: &str, url: &str) -> Result<(), Rejection> {
    check_text(kind, name, "app_endpoint", url)?;
    let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    if !url.is_empty() && host.is_none_or(str::is_empty) {
        return Err(invalid(kind, name, format!("app_endpoint `{url}` is not a URL; write https://host/…")));
    }
    Ok(())
}

pub(super) fn check_host(kind: ObjectKind, name: &str, host: &str) -> Result<(), Rejection> {
    check_text(kind, name, "service_host", host)?;
    if !host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.:".contains(&b)) {
        return Err(invalid(
            kind,
            name,
            format!("service_host `{host}` is not a host name; leave out scheme and path"),
        ));
    }
    Ok(())
}

/// Rejects a reference that looks like a secret. The error does not include the value.
pub(super) fn check_credential_ref(kind: ObjectKind, name: &str, reference: &str) -> Result<(), Rejection> {
    check_text(kind, name, "credential_ref", reference)?;
    let lower = reference.to_ascii_lowercase();
    if lower.contains("sharedaccesskey") || lower.contains("sig=") || lower.ends_with('=') {
        let problem = "credential_ref holds what looks like a secret; name the file or environment variable that holds it";
        return Err(invalid(kind, name, problem));
    }
    Ok(())
}

/// Field names with their formatted values.
pub(super) type Fields = Vec<(&'static str, String)>;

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
    vec![
        ("stamp", topology.stamp(hub.stamp).map_or_else(String::new, |s| s.name.to_string())),
        ("state", hub.state.to_string()),
        ("capacity.soft", format_limit(hub.capacity.soft)),
        ("capacity.hard", format_limit(hub.capacity.hard)),
        ("tier", hub.tier.to_string()),
        ("units", hub.units.to_string()),
        (
            "routing",
            hub.routing.iter().map(|(name, url)| format!("{name}={url}")).collect::<Vec<_>>().join(","),
        ),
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

pub(super) fn differences(before: Option<Fields>, after: Fields) -> Vec<FieldChange> {
    let before = before.unwrap_or_else(|| after.iter().map(|(field, _)| (*field, String::new())).collect());
    let pairs = before.into_iter().zip(after).filter(|(before, after)| before.1 != after.1);
    pairs
        .map(|((field, before), (_, after))| FieldChange { field: field.to_owned(), before, after })
        .collect()
}
