//! Renders the whole topology as a file for `berth apply`.

use berth_client::{Client, v1};
use berth_json::common::Capacity;
use berth_json::format::each;
use berth_json::topology::{Hub, Price, Route, Scope, Stamp};
use serde::Serialize;
use serde_json::{Value, json};

use super::all_pages;
use crate::failure::Failure;
use crate::options::ReadArgs;
use crate::table::limit;

/// Maximum number of rereads while the topology changes.
const REREADS_MAX: usize = 5;
const HEADING: &str = "# Berth topology. Apply it with `berth apply -f FILE`.\n";

/// The entries of a topology file. An export has explicit empty fields, so that `apply` resets them.
#[derive(PartialEq, Serialize)]
pub(crate) struct TopologyExport {
    pub stamps: Vec<Value>,
    pub hubs: Vec<Value>,
    pub scopes: Vec<Value>,
    pub routes: Vec<Value>,
}

impl TopologyExport {
    /// Reads until two passes agree, because each page can come from a different revision.
    pub(crate) async fn read(client: &Client, read: ReadArgs) -> Result<Self, Failure> {
        let all = read.into();
        let mut previous = None;
        for _ in 0..=REREADS_MAX {
            let current = Self {
                stamps: each(&all_pages::<v1::Stamp>(client, &all).await?, stamp_entry),
                hubs: each(&all_pages::<v1::Hub>(client, &all).await?, hub_entry),
                scopes: each(&all_pages::<v1::Scope>(client, &all).await?, scope_entry),
                routes: each(&all_pages::<v1::Route>(client, &all).await?, route_entry),
            };
            if previous.as_ref() == Some(&current) {
                return Ok(current);
            }
            previous = Some(current);
        }
        Err(Failure::refused("the topology kept changing during the export; try again"))
    }

    fn tables(&self) -> [(&'static str, &[Value]); 4] {
        [("stamps", &self.stamps), ("hubs", &self.hubs), ("scopes", &self.scopes), ("routes", &self.routes)]
    }

    pub(crate) fn object_count(&self) -> usize {
        self.tables().iter().map(|(_, entries)| entries.len()).sum()
    }

    /// Counts the routes whose key the cluster hides. `apply` cannot create them.
    pub(crate) fn hidden_routes(&self) -> usize {
        self.routes.iter().filter(|route| route["key"] == berth_core::secret::HIDDEN).count()
    }

    /// Writes one table for each object, with the name first and nested values inline.
    pub(crate) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        let mut text = HEADING.to_owned();
        for (kind, entries) in self.tables() {
            for entry in entries {
                text += &format!("\n[[{kind}]]\n");
                for (key, value) in fields(entry) {
                    text += &format!("{key} = {}\n", toml::Value::try_from(value)?);
                }
            }
        }
        Ok(text)
    }

    /// Writes one line for each field. The values are JSON, which is also YAML.
    pub(crate) fn to_yaml(&self) -> String {
        let mut text = HEADING.to_owned();
        for (kind, entries) in self.tables() {
            text += &format!("{kind}:{}\n", if entries.is_empty() { " []" } else { "" });
            for (index, (key, value)) in
                entries.iter().flat_map(|entry| fields(entry).into_iter().enumerate())
            {
                text += &format!("{} {key}: {value}\n", if index == 0 { '-' } else { ' ' });
            }
        }
        // YAML allows these characters only as escapes.
        ['\u{2028}', '\u{2029}', '\u{feff}', '\u{fffe}', '\u{ffff}']
            .into_iter()
            .fold(text, |text, special| text.replace(special, &format!("\\u{:04x}", u32::from(special))))
    }
}

/// Omits an active state, so that a file in version control does not reopen a place that was closed later.
fn fields(entry: &Value) -> Vec<(&String, &Value)> {
    let mut fields: Vec<_> = entry.as_object().into_iter().flatten().collect();
    fields.retain(|(key, value)| *key != "state" || *value != "active");
    fields.sort_by_key(|(key, _)| *key != "name");
    fields
}

fn stamp_entry(stamp: &Stamp) -> Value {
    without_nulls(json!({
        "name": stamp.name,
        "state": stamp.state.as_str().to_ascii_lowercase(),
        "labels": stamp.labels,
        "capacity": capacity_entry(&stamp.capacity),
        "app_endpoint": stamp.app_endpoint.as_deref().unwrap_or_default(),
        "cost": stamp.cost.clone().map(|cost| Price { currency: Some(cost.currency.unwrap_or_default()), ..cost }),
    }))
}

fn hub_entry(hub: &Hub) -> Value {
    let Hub { name, stamp, state, capacity, tier, units, routing, revision: _, down: _ } = hub;
    without_nulls(json!({
        "name": name,
        "stamp": stamp,
        "state": state.as_str().to_ascii_lowercase(),
        "capacity": capacity_entry(capacity),
        "tier": tier.map(|tier| tier.as_str().to_ascii_lowercase()),
        "units": units.unwrap_or(0),
        "routing": routing,
    }))
}

fn scope_entry(scope: &Scope) -> Value {
    let mut linked_hubs = scope.linked_hubs.clone();
    linked_hubs.sort();
    json!({
        "name": scope.name,
        "service_host": scope.service_host.as_deref().unwrap_or_default(),
        "credential_ref": scope.credential_ref.as_deref().unwrap_or_default(),
        "linked_hubs": linked_hubs,
        "budget_percent": scope.budget_percent,
        "repair": scope.repair.as_str().to_ascii_lowercase(),
        "read_through": scope.read_through,
    })
}

fn route_entry(route: &Route) -> Value {
    json!({ "key": route.key, "stamp": route.stamp })
}

fn capacity_entry(capacity: &Capacity) -> Value {
    // TOML integers are signed, so a larger limit is a string.
    let entry = |devices: Option<u64>| match devices.map(i64::try_from) {
        Some(Ok(devices)) => json!(devices),
        _ => json!(limit(devices)),
    };
    json!({ "soft": entry(capacity.soft), "hard": entry(capacity.hard) })
}

/// TOML has no null.
pub(crate) fn without_nulls(mut entry: Value) -> Value {
    if let Some(fields) = entry.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    entry
}
