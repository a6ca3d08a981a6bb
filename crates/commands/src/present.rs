//! Converts API messages to JSON values. Tables are rendered from the same values.

use std::collections::BTreeMap;

use berth_client::v1;
pub(crate) use berth_json::format::millis;
pub use berth_json::names::*;
use berth_json::{common, device, format, topology};
use serde_json::{Value, json};

use crate::screen::Column;

pub(crate) fn header(header: Option<&v1::ResponseHeader>) -> Value {
    json!(header.map(common::Header::new))
}

pub(crate) fn mapping(mapping: &v1::Mapping) -> Value {
    json!(device::Mapping::new(mapping))
}

pub(crate) fn warnings(warnings: &[v1::CapacityWarning]) -> Value {
    json!(format::each(warnings, common::CapacityWarning::new))
}

pub(crate) fn stamp(stamp: &v1::Stamp) -> Value {
    json!(topology::Stamp::new(stamp))
}

pub(crate) fn hub(hub: &v1::Hub, routing: &BTreeMap<String, v1::Routing>) -> Value {
    json!(topology::Hub::new(hub, routing))
}

pub(crate) fn scope(scope: &v1::Scope) -> Value {
    json!(topology::Scope::new(scope))
}

pub(crate) fn route(route: &v1::Route) -> Value {
    json!(topology::Route::new(route))
}

/// Converts an empty string to `null`.
pub(crate) fn text(text: &str) -> Value {
    format::text(text).into()
}

pub fn revision(header: Option<&v1::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision)
}

/// Drops the trailing migration columns unless a row is in a migration.
pub(crate) fn with_moves<'a>(columns: &'a [Column], rows: &[Value]) -> &'a [Column] {
    let is_move = |column: &Column| column.1.starts_with("/move/");
    match rows.iter().any(|row| row["move"].is_object()) {
        true => columns,
        false => columns.split_at(columns.iter().position(is_move).unwrap_or(columns.len())).0,
    }
}

pub(crate) fn describe_warning(warning: &v1::CapacityWarning) -> String {
    let kind = object(warning.kind).to_ascii_lowercase();
    format!("{kind} `{}` holds {} devices, above its limit of {}", warning.name, warning.used, warning.limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_omits_prefixes_and_uses_null_for_absent_fields() {
        let json = mapping(&v1::Mapping {
            device_id: "pump-17".into(),
            hub: "h1.example".into(),
            status: v1::MappingStatus::Assigned.into(),
            epoch: 4,
            origin: v1::Origin::Imported.into(),
            evidence: Some(v1::Evidence {
                source: v1::EvidenceSource::Import.into(),
                time: Some(prost_types::Timestamp { seconds: 1_700_000_000, nanos: 0 }),
            }),
            ..Default::default()
        });
        assert_eq!(json["status"], "ASSIGNED");
        assert_eq!(json["origin"], "IMPORTED");
        assert_eq!(json["evidence"], json!({"source": "IMPORT", "time": "2023-11-14T22:13:20Z"}));
        assert_eq!(json["scope"], Value::Null);
    }
}
