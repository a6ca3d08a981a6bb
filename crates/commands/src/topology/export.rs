//! Renders the whole topology as a file for `berth apply`.

use berth_client::{Client, v1};
use serde::Serialize;
use serde_json::Value;

use super::calls::ObjectApi;
use super::flags::StampFilterArgs;
use crate::failure::Failure;
use crate::options::ReadArgs;

/// Maximum number of rereads while the topology changes.
const REREADS_MAX: usize = 5;

#[derive(PartialEq, Serialize)]
pub(crate) struct TopologyExport {
    stamps: Vec<Value>,
    hubs: Vec<Value>,
    scopes: Vec<Value>,
    routes: Vec<Value>,
}

impl TopologyExport {
    /// Reads until two passes agree, because each page can come from a different revision.
    pub(crate) async fn read(client: &Client, read: ReadArgs) -> Result<Self, Failure> {
        let all = read.into();
        let mut previous = None;
        for _ in 0..=REREADS_MAX {
            let current = Self {
                stamps: entries::<v1::Stamp>(client, &all).await?,
                hubs: entries::<v1::Hub>(client, &all).await?,
                scopes: entries::<v1::Scope>(client, &all).await?,
                routes: entries::<v1::Route>(client, &all).await?,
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

    /// Writes one table for each object, with the name first and nested values inline.
    pub(crate) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        let mut text = "# Berth topology. Apply it with `berth apply -f FILE`.\n".to_owned();
        for (kind, entries) in self.tables() {
            for entry in entries {
                text += &format!("\n[[{kind}]]\n");
                let mut fields: Vec<_> = entry.as_object().into_iter().flatten().collect();
                fields.sort_by_key(|(key, _)| *key != "name");
                for (key, value) in fields {
                    text += &format!("{key} = {}\n", toml::Value::try_from(value)?);
                }
            }
        }
        Ok(text)
    }
}

async fn entries<K: ObjectApi>(client: &Client, all: &StampFilterArgs) -> Result<Vec<Value>, Failure> {
    let (mut entries, mut token) = (Vec::new(), String::new());
    loop {
        let (objects, next) = Box::pin(K::list_page(client, all, token)).await?;
        entries.extend(objects.into_iter().map(file_entry));
        if next.is_empty() {
            return Ok(entries);
        }
        token = next;
    }
}

/// Converts an object's JSON output to a file entry. Empty fields are explicit, so that `apply` resets them.
fn file_entry(object: Value) -> Value {
    let Value::Object(fields) = object else { return object };
    let convert = |(key, value): (String, Value)| {
        let value = match (key.as_str(), value) {
            ("revision", _) | ("tier" | "cost", Value::Null) => return None,
            ("capacity" | "cost", nested) => file_entry(nested),
            ("soft" | "hard", Value::Null) => "unlimited".into(),
            // TOML integers are signed.
            ("soft" | "hard", limit) if !limit.is_i64() => limit.to_string().into(),
            ("units", Value::Null) => 0.into(),
            ("state" | "tier" | "repair", Value::String(name)) => name.to_ascii_lowercase().into(),
            ("linked_hubs", Value::Array(mut hubs)) => {
                hubs.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
                hubs.into()
            }
            (_, Value::Null) => "".into(),
            (_, value) => value,
        };
        Some((key, value))
    };
    Value::Object(fields.into_iter().filter_map(convert).collect())
}
