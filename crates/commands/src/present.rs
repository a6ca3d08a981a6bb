//! Names and short texts for the parts of API messages.

use berth_client::v1;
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
            "warning: {kind} `{name}` holds {used} devices, above its limit of {limit}"
        ));
    }
}
