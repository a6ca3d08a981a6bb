//! Names and short texts for the parts of API messages.

use berth_client::v1;
pub(crate) use berth_json::format::millis;
pub use berth_json::names::*;

pub fn revision(header: Option<&v1::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision)
}

pub(crate) fn describe_warning(warning: &v1::CapacityWarning) -> String {
    let kind = object(warning.kind).to_ascii_lowercase();
    format!("{kind} `{}` holds {} devices, above its limit of {}", warning.name, warning.used, warning.limit)
}
