//! Names and short texts for the parts of API messages.

use std::collections::BTreeMap;

use berth_client::v1;
use berth_core::counted;
use berth_json::device::departure_warning;
pub(crate) use berth_json::format::millis;
pub use berth_json::names::*;

use crate::screen::Screen;

pub fn revision(header: Option<&v1::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision)
}

pub(crate) fn print_warnings(warnings: &[v1::CapacityWarning], screen: &mut Screen) {
    for v1::CapacityWarning { kind, name, used, limit } in warnings {
        let kind = object(*kind).to_ascii_lowercase();
        screen.print_diagnostic(&format!(
            "warning: {kind} `{name}` holds {used}, above its limit of {limit}",
            used = counted(*used, "device")
        ));
    }
}

pub(crate) fn print_azure_warning(warning: Option<&str>, screen: &mut Screen) {
    if let Some(warning) = warning {
        screen.print_diagnostic(&format!("warning: {warning}"));
    }
}

/// Warns if a write took `device` out of a migration.
pub(crate) fn print_departure(device: &str, migration: &str, dry_run: bool, screen: &mut Screen) {
    if !migration.is_empty() {
        screen.print_diagnostic(&format!(
            "warning: {}",
            departure_warning(&format!("`{device}`"), migration, dry_run)
        ));
    }
}

/// Returns one sentence for each migration that devices have left.
pub(crate) fn departures(counts: &BTreeMap<String, u64>, dry_run: bool) -> impl Iterator<Item = String> {
    counts.iter().map(move |(migration, count)| {
        let subject = counted(*count, "device");
        departure_warning(&subject, migration, dry_run) + "."
    })
}
