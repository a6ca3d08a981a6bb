//! Advises a sweep if an import creates devices without a scope on hubs that a DPS instance links.

use std::collections::BTreeMap;

use berth_client::{Client, v1};
use berth_core::counted;

/// The largest page. It holds all scopes of a topology.
const PAGE_SCOPES: u32 = 1_000;

#[derive(Default)]
struct LinkedHub {
    scopes: Vec<String>,
    unscoped_rows: u64,
}

#[derive(Default)]
struct ScopeRows {
    at_own_hubs: u64,
    at_shared_hubs: u64,
}

#[derive(Default)]
pub(super) struct UnscopedRows {
    default_hub: String,
    /// The keys come from [`short_name`].
    hubs: BTreeMap<String, LinkedHub>,
    all_rows: u64,
}

impl UnscopedRows {
    pub(super) async fn new(client: &Client, start: &v1::ImportStart) -> Self {
        let mut rows = Self { default_hub: start.default_hub.clone(), ..Self::default() };
        if !start.default_scope.is_empty() {
            return rows;
        }
        let request = v1::ListScopesRequest { page_size: PAGE_SCOPES, ..Default::default() };
        // The import works without the advice.
        let page = client.list_scopes(request).await.unwrap_or_default();
        for scope in page.scopes.iter().filter(|scope| !scope.service_host.is_empty()) {
            for hub in &scope.linked_hubs {
                rows.hubs.entry(short_name(hub)).or_default().scopes.push(scope.name.clone());
            }
        }
        rows
    }

    pub(super) fn count(&mut self, chunk: &v1::ImportChunk) {
        if self.hubs.is_empty() {
            return;
        }
        self.all_rows += chunk.rows.len() as u64;
        for row in chunk.rows.iter().filter(|row| row.scope.is_empty()) {
            self.add(&row.hub, 1);
        }
        let mut packed_rows = 0;
        let mut offset = 0;
        while let Some(length) = chunk.packed_device_ids.get(offset) {
            offset += 1 + usize::from(*length);
            packed_rows += 1;
        }
        self.all_rows += packed_rows;
        self.add("", packed_rows);
    }

    fn add(&mut self, hub: &str, rows: u64) {
        let name = short_name(if hub.is_empty() { &self.default_hub } else { hub });
        if let Some(hub) = self.hubs.get_mut(&name) {
            hub.unscoped_rows += rows;
        }
    }

    /// Only new devices count, because an existing one keeps its scope. The node does not say which rows were new.
    pub(super) fn advice(&self, created: u64) -> Option<String> {
        let rows: u64 = self.hubs.values().map(|hub| hub.unscoped_rows).sum();
        if rows == 0 || created == 0 {
            return None;
        }
        let is_exact = rows == self.all_rows || created == self.all_rows;
        let bound = if is_exact { "" } else { "up to " };
        let devices = counted(rows.min(created), "device");
        let sweeps = self.sweeps();
        Some(format!(
            "the import creates {bound}{devices} without a scope on hubs that are linked to DPS; afterwards, \
             {sweeps} gives each enrolled device its scope; first disable the enrollment of any device that does \
             not use DPS, or it gets that scope too; a sweep without --scope avoids that at a hub that only one \
             scope links"
        ))
    }

    /// Returns the commands that find the scopes with the fewest reads of DPS.
    ///
    /// A sweep of one scope reads DPS for each device at a shared hub. A sweep of all scopes does so at the other hubs.
    fn sweeps(&self) -> String {
        let mut scopes = BTreeMap::<&str, ScopeRows>::new();
        for hub in self.hubs.values().filter(|hub| hub.unscoped_rows > 0) {
            for scope in &hub.scopes {
                let rows = scopes.entry(scope).or_default();
                if hub.scopes.len() == 1 {
                    rows.at_own_hubs += hub.unscoped_rows;
                } else {
                    rows.at_shared_hubs += hub.unscoped_rows;
                }
            }
        }
        let separate = scopes.iter().filter(|(_, rows)| rows.at_own_hubs > rows.at_shared_hubs);
        let mut flags = Vec::from_iter(separate.map(|(scope, _)| format!(" --scope {scope}")));
        // The sweep of all scopes comes last, so that it skips the devices that have a scope by then.
        if scopes.values().any(|rows| rows.at_shared_hubs > 0) {
            flags.push(String::new());
        }
        // Only one sweep runs at a time.
        let watch = if flags.len() > 1 { " --watch" } else { "" };
        let commands = flags.iter().map(|flag| format!("`berth reconcile sweep{flag}{watch}`"));
        Vec::from_iter(commands).join(" followed by ")
    }
}

/// Returns the hub's name in Azure, which all its host names share.
fn short_name(hub: &str) -> String {
    hub.split('.').next().unwrap_or(hub).to_ascii_lowercase()
}
